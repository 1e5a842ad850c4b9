//! The commands, as `COMMAND` describes them. Names, arities, flags, key positions and categories are those of Redis 7.0.

mod command;
mod rows;
mod terms;

use std::sync::LazyLock;

pub(crate) use self::command::{Command, Id, Role, Unit};
use self::rows::ROWS;
pub(crate) use self::terms::{FULL_NAME_IF_DENIED, FULL_NAME_IF_SUBSCRIBED, WHILE_SUBSCRIBED};

/// All commands, at a fixed address for [`number_of`].
pub(crate) static ALL: [Command; ROWS.len()] = *ROWS.first_chunk().expect("the lengths are equal");

/// The number of buckets in [`INDEX`]. Up to twenty names share a first letter, but few also share the last.
const BUCKETS: usize = 256;

/// The commands by [`bucket`].
static INDEX: LazyLock<Vec<Vec<&'static Command>>> = LazyLock::new(|| {
    let mut drawers = vec![Vec::new(); BUCKETS];
    ALL.iter().for_each(|command| drawers[bucket(command.name.as_bytes())].push(command));
    drawers
});

/// A case-insensitive hash of a command name.
fn bucket(name: &[u8]) -> usize {
    let letter = |letter: Option<&u8>| letter.map_or(0, |letter| usize::from(letter & 0x1f));
    (letter(name.first()) * 31 + letter(name.last()) * 7 + name.len()) % BUCKETS
}

/// A command by its name, any case.
pub(crate) fn find(name: &[u8]) -> Option<&'static Command> {
    let bucket = &INDEX[bucket(name)];
    bucket.iter().copied().find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
}

/// The position of a command in [`ALL`].
pub(crate) fn number_of(command: &'static Command) -> usize {
    (std::ptr::from_ref(command).addr() - ALL.as_ptr().addr()) / size_of::<Command>()
}

/// Whether a request of `len` arguments, the name included, fits an arity.
pub(crate) fn fits(arity: i64, len: usize) -> bool {
    let len = len as i64;
    if arity < 0 { len >= -arity } else { len == arity }
}

#[cfg(test)]
mod tests {
    use logdrive::kv::Operation;

    use super::*;

    #[test]
    fn popped_keys_are_not_read_only() {
        for name in [b"lmpop", b"zmpop"] {
            assert_eq!(find(name).unwrap().keys.unwrap().access, ["RW", "access", "delete"]);
        }
    }

    #[test]
    fn every_public_operation_has_a_row() {
        for &operation in Operation::ALL {
            let row = find(operation.name().as_bytes()).map(|command| (command.id, command.is_write()));
            assert_eq!(
                row,
                (!operation.is_internal()).then_some((Id::Call(operation), operation.is_write()))
            );
        }
    }
}
