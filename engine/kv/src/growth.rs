//! Which commands a full node still accepts, and which need room to be set aside.

use super::basic::CommandView;
use super::codec::{AnyCommandView, allowance, may_build, size_limit};
use super::compression::expanded;
use super::expiry::Expiry;
use super::keyspace::Step;
use super::operations::{OBJECT_BYTES_MAX, Operation, extended_len};
use super::record::KEY_BYTES_MAX;

/// The most memory that a byte of an entry becomes. The engine counts that only for the bytes that it sees.
const BYTES_PER_CARRIED_BYTE: u64 = 16;

/// How much data an encoded command may add beyond its own size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Growth {
    /// The zeros that SETRANGE, SETBIT and BITFIELD may pad strings with.
    pub padding_bytes: u64,
    /// The commands that store a value which they build from others. Only [`limit_entry`](super::limit_entry) bounds what they
    /// take below [`ENTRY_MEMORY_BYTES_MAX`](super::ENTRY_MEMORY_BYTES_MAX) each.
    pub stores: u64,
    /// Whether it should be limited.
    pub wants_limit: bool,
}

impl Growth {
    /// Examines a command. This is quick for those that have no growth.
    #[inline]
    pub fn of(payload: &[u8]) -> Growth {
        let mut growth = Growth::default();
        if may_build(payload)
            && let Ok(command) = AnyCommandView::decode(payload)
        {
            growth.add(command);
        }
        growth
    }

    /// Whether an encoded command can take more memory at all. Beyond what [`may_grow`](logdrive_api::StateMachine::may_grow) reports,
    /// that is true of some commands that help to empty a node, or do little harm one at a time.
    pub fn is_possible(payload: &[u8]) -> bool {
        any_command(payload, |command| adds(command) || adds_by_the_way(command))
    }

    fn add(&mut self, command: AnyCommandView<'_>) {
        match command {
            AnyCommandView::SetRange { offset, .. } => self.padding_bytes += offset.min(KEY_BYTES_MAX as u64),
            AnyCommandView::Call {
                operation: operation @ (Operation::SetBit | Operation::BitField),
                arguments,
            } => {
                let len = extended_len(&arguments.collect::<Vec<_>>(), operation == Operation::BitField);
                self.padding_bytes += len.min(KEY_BYTES_MAX as u64);
            }
            AnyCommandView::Call { operation, .. } if operation.is_on_value() => {
                self.stores += 1;
                self.wants_limit = true;
            }
            AnyCommandView::Call { operation, .. } => {
                self.stores += u64::from(operation.is_store());
                self.wants_limit |= operation.is_store() || operation == Operation::ZRemRangeByLex;
            }
            AnyCommandView::Transaction { steps, .. } => {
                self.wants_limit = true;
                for step in steps.filter(|step| may_build(step)) {
                    if let Some(Step::Command(command)) = Step::decode(step) {
                        self.add(command);
                    }
                }
            }
            _ => {}
        }
    }
}

/// The most that an encoded command builds in a group of `state_bytes`. A stored result has no member that the group lacks, but may
/// take twice the space for each.
pub(super) fn built_bytes_max(payload: &[u8], state_bytes: u64) -> u64 {
    let entry = &*expanded(payload);
    let Growth { padding_bytes, stores, .. } = Growth::of(entry);
    let stored = stores * 2 * state_bytes.min(size_limit(entry).bytes().max(OBJECT_BYTES_MAX) as u64);
    let built =
        (padding_bytes + stored).min(allowance(entry).map_or(u64::MAX, |allowance| allowance.memory_bytes));
    built + entry.len().saturating_sub(payload.len()) as u64 * BYTES_PER_CARRIED_BYTE
}

/// Whether an encoded command can add data. As in Redis, overwriting a value counts as adding one, and setting an expiry does not.
pub(super) fn may_grow(payload: &[u8]) -> bool {
    any_command(payload, adds)
}

fn any_command(payload: &[u8], test: fn(&AnyCommandView<'_>) -> bool) -> bool {
    match AnyCommandView::decode(&expanded(payload)) {
        Ok(AnyCommandView::Transaction { mut steps, .. }) => {
            steps.any(|step| AnyCommandView::decode(step).is_ok_and(|command| test(&command)))
        }
        Ok(command) => test(&command),
        Err(_) => false,
    }
}

/// Whether a command leaves a mark, a deadline, a consumer, a pending entry, a further key or a longer name.
fn adds_by_the_way(command: &AnyCommandView<'_>) -> bool {
    use Operation::*;
    match command.clone() {
        AnyCommandView::Call { operation: Rename | RenameNx, mut arguments } => {
            arguments.next().map(<[u8]>::len) < arguments.next().map(<[u8]>::len)
        }
        AnyCommandView::Call { operation, .. } => {
            matches!(operation, SMove | XReadGroup | XClaim | XAutoClaim | XAt)
        }
        AnyCommandView::Expire { expiry, .. } | AnyCommandView::GetExpire { expiry, .. } => {
            !matches!(expiry, Expiry::Never | Expiry::After(..=0))
        }
        command => matches!(command, AnyCommandView::Watch { .. }),
    }
}

fn adds(command: &AnyCommandView<'_>) -> bool {
    match command {
        AnyCommandView::Call { operation, arguments } => {
            operation.is_write() && !removes(*operation) && !operation.drains_stream(arguments.clone())
        }
        AnyCommandView::Basic(CommandView::Delete { .. })
        | AnyCommandView::Expire { .. }
        | AnyCommandView::GetExpire { .. }
        | AnyCommandView::GetDelete { .. }
        | AnyCommandView::Watch { .. }
        | AnyCommandView::Clear
        | AnyCommandView::Time => false,
        _ => true,
    }
}

fn removes(operation: Operation) -> bool {
    use Operation::*;
    matches!(
        operation,
        HDel | SRem
            | SPop
            | SMove
            | LPop
            | RPop
            | LRem
            | LTrim
            | LMPop
            | ZRem
            | ZPopMin
            | ZPopMax
            | ZMPop
            | ZRemRangeByRank
            | ZRemRangeByScore
            | ZRemRangeByLex
            | Rename
            | RenameNx
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AnyCommand, Command, Query};

    fn encoded(command: AnyCommand<'_>) -> Vec<u8> {
        let mut payload = Vec::new();
        command.encode_timed(&mut payload);
        payload
    }

    #[test]
    fn built_bytes_are_bounded_by_the_group_and_the_allowance() {
        let mut store =
            encoded(AnyCommand::Call { operation: Operation::SUnionStore, arguments: &[b"a", b"b"] });
        assert_eq!([1_000, u64::MAX].map(|state| built_bytes_max(&store, state)), [2_000, 128 << 20]);
        crate::limit_entry(&mut store, 4_096);
        assert_eq!(built_bytes_max(&store, u64::MAX), 4_096);
        assert_eq!(built_bytes_max(&encoded(AnyCommand::Append { key: b"k", value: b"v" }), u64::MAX), 0);
    }

    #[test]
    fn transaction_grows_if_any_step_does() {
        let delete = encoded(Command::Delete { keys: &[b"k"] }.into());
        let pop = encoded(AnyCommand::Call { operation: Operation::LPop, arguments: &[b"k"] });
        let append = encoded(AnyCommand::Append { key: b"k", value: b"v" });
        let mut get = Vec::new();
        Query::Get { key: b"k" }.encode(&mut get);
        let grows = |steps: &[&[u8]]| may_grow(&encoded(AnyCommand::Transaction { watched: &[], steps }));
        assert_eq!([&delete, &pop, &append].map(|payload| may_grow(payload)), [false, false, true]);
        assert!(!grows(&[&get, &delete, &pop]) && grows(&[&delete, &append]));
    }
}
