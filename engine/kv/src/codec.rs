//! Command encoding.
//!
//! ```text
//! byte 0   version: 1 to 5
//! byte 1   operation
//! byte 2   flags
//! then     from version 2: time (u64), milliseconds since 1970; 0 until the leader appends the entry
//! then     strings, each a length (u32) and bytes; they fill the rest exactly
//! ```
//!
//! Integers are little-endian. A key list has no count and runs to the end. Encoded commands persist in the
//! log, so operation numbers and flags are never reused and never change meaning.
//!
//! - Version 1 (since 251487c) has only operations 1 to 4.
//! - Version 2 (since ef663d2) needs feature level 2 and is never appended below it; see
//!   [`StateMachine::time_at`](logdrive_api::StateMachine::time_at).
//! - Version 3 (since 1832d61) needs level 3. It has transactions and the collection operations numbered in
//!   [`Operation`].
//! - Version 4 (since 3f80705) needs level 6. It is version 3 with [limits](super::limit_entry). In place of the flags, it has the
//!   memory that the entry may take: `(8 + n % 8) << (n / 8)` bytes. The steps of a transaction never have this version.
//! - Version 5 (not released yet) needs level 7. It is version 4 with a second, measured estimate of the cost.
//!
//! From level 7 (not released yet), a time entry with the flag 2 or 4 also drops the marks of watched keys: see [`Aging`].
//!
//! A transaction is operation 0 of version 3. Its first string holds pairs of strings: each watched key and
//! its version (u64). Its steps follow as encoded commands and queries, so query numbers are permanent too.

use logdrive_api::levels;

use super::basic::{Command, CommandView, Condition};
use super::encoding::{Malformed, Pairs, Strings, number, put_pairs, put_string};
use super::expiry::{ExpireIf, Expiry};
use super::operations::Operation;
use super::watches::Aging;

const UNTIMED: u8 = 1;
const TIMED: u8 = 2;
const TYPED: u8 = 3;
const LIMITED: u8 = 4;
const MEASURED: u8 = 5;

/// The offsets of the timestamp and of the strings that follow it.
const TIME_AT: usize = 3;
const TIMED_STRINGS_AT: usize = TIME_AT + 8;

const SET: u8 = 1;
const DELETE: u8 = 2;
const INCREMENT: u8 = 3;
const SET_MANY: u8 = 4;
/// The highest operation in version 1.
const UNTIMED_MAX: u8 = SET_MANY;
const SET_FOR: u8 = 5;
const EXPIRE: u8 = 6;
const GET_EXPIRE: u8 = 7;
const GET_DELETE: u8 = 8;
const APPEND: u8 = 9;
const SET_RANGE: u8 = 10;
const SET_MANY_IF_ABSENT: u8 = 11;
const INCREMENT_DECIMAL: u8 = 12;
const CLEAR: u8 = 13;
const TIME: u8 = 14;
/// From feature level 6 on.
const WATCH: u8 = 180;

/// In version 3, every other number is an [`Operation`].
const TRANSACTION: u8 = 0;

const FLAG_IF_ABSENT: u8 = 1;
const FLAG_IF_PRESENT: u8 = 2;
const FLAG_GET: u8 = 4;
/// Makes [`TIME`] a correction, from feature level 6 on (since 5ad0fa5).
const FLAG_CORRECTION: u8 = 1;
/// Make [`TIME`] drop marks, from feature level 7 on.
const FLAG_AGING: u8 = 2;
const FLAG_EARLY_AGING: u8 = 4;

/// A write to one group, with the semantics of the named Redis command. All keys must belong to that group.
///
/// Every variant except [`AnyCommand::Basic`] needs at least feature level 2, as does anything encoded with
/// [`AnyCommand::encode_timed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AnyCommand<'a> {
    /// A basic command, available at every feature level.
    Basic(Command<'a>),
    /// `SET key value` with EX, PX, EXAT, PXAT or KEEPTTL. Replies as [`Command::Set`].
    SetFor {
        /// Key.
        key: &'a [u8],
        /// Value.
        value: &'a [u8],
        /// NX, XX or neither.
        condition: Condition,
        /// Reply with the old value.
        get: bool,
        /// The new expiry.
        expiry: Expiry,
    },
    /// PEXPIRE, PEXPIREAT and PERSIST. Replies 1 if the expiry changed or the key expired as a result,
    /// otherwise 0.
    Expire {
        /// Key.
        key: &'a [u8],
        /// The new expiry.
        expiry: Expiry,
        /// NX, XX, GT, LT.
        condition: ExpireIf,
    },
    /// GETEX with an option. Replies with the value, or `Nil`.
    GetExpire {
        /// Key.
        key: &'a [u8],
        /// The new expiry.
        expiry: Expiry,
    },
    /// GETDEL. Replies with the value, or `Nil`.
    GetDelete {
        /// Key.
        key: &'a [u8],
    },
    /// APPEND. Replies with the length of the new value.
    Append {
        /// Key.
        key: &'a [u8],
        /// The bytes to append.
        value: &'a [u8],
    },
    /// SETRANGE. Replies with the length of the new value.
    SetRange {
        /// Key.
        key: &'a [u8],
        /// The offset in the value. A shorter value is padded with zeros.
        offset: u64,
        /// The bytes to write.
        value: &'a [u8],
    },
    /// MSETNX. Replies 1, or sets nothing and replies 0 if any key exists.
    SetManyIfAbsent {
        /// Keys and values.
        pairs: &'a [(&'a [u8], &'a [u8])],
    },
    /// INCRBYFLOAT. Replies with the new value.
    IncrementDecimal {
        /// Key.
        key: &'a [u8],
        /// The increment, as text.
        by: &'a [u8],
    },
    /// FLUSHALL for this group. Replies `Ok`. Takes constant time.
    Clear,
    /// An operation on a hash, set, list or sorted set. Needs feature level 3.
    Call {
        /// The operation.
        operation: Operation,
        /// Its arguments, starting with the key.
        arguments: &'a [&'a [u8]],
    },
    /// Runs commands and queries atomically. Replies `Nil` and does nothing if a watched key has changed.
    /// Otherwise replies `Values` with each step's encoded reply. Replies beyond the first 32 MiB become
    /// failures, although their commands take effect. Needs feature level 3.
    Transaction {
        /// Keys, and the version that each must have: see [`AnyCommand::Watch`] and
        /// [`AnyQuery::Versions`](super::AnyQuery::Versions).
        watched: &'a [(&'a [u8], u64)],
        /// Encoded commands and queries, none of them a transaction, [`AnyCommand::Clear`] or [`AnyCommand::Watch`].
        steps: &'a [&'a [u8]],
    },
    /// WATCH. Replies with a little-endian u64 for each key: a version that a transaction accepts until the key is next written or
    /// expires, even if it then gets its old value back. Needs feature level 6.
    ///
    /// A group remembers the last 65,536 keys that were watched, each for at least ten minutes. It treats others as changed. The server
    /// forgets them sooner if they take much of its memory.
    Watch {
        /// Keys.
        keys: &'a [&'a [u8]],
    },
}

impl AnyCommand<'_> {
    /// Appends the encoded command to `out`. Basic commands get no timestamp, as in the first release, so
    /// they run at the group's current clock, however old that is.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.put(if matches!(self, AnyCommand::Basic(_)) { UNTIMED } else { TIMED }, out);
    }

    /// Appends the encoded command to `out` with room for a timestamp, so that it does not see keys that have
    /// expired by then. Needs feature level 2.
    pub fn encode_timed(&self, out: &mut Vec<u8>) {
        self.put(TIMED, out);
    }

    fn put(&self, version: u8, out: &mut Vec<u8>) {
        let is_typed = matches!(self, AnyCommand::Call { .. } | AnyCommand::Transaction { .. });
        let version = if is_typed { TYPED } else { version };
        let begin = |out: &mut Vec<u8>, operation, flags, strings: &[&[u8]]| {
            out.extend_from_slice(&[version, operation, flags]);
            if version != UNTIMED {
                // Room for the time.
                out.extend_from_slice(&[0; TIMED_STRINGS_AT - TIME_AT]);
            }
            strings.iter().for_each(|string| put_string(out, string));
        };
        match *self {
            AnyCommand::Basic(Command::Set { key, value, condition, get }) => {
                out.reserve(TIMED_STRINGS_AT + 8 + key.len() + value.len());
                begin(out, SET, set_flags(condition, get), &[key, value]);
            }
            AnyCommand::Basic(Command::Delete { keys }) => begin(out, DELETE, 0, keys),
            AnyCommand::Basic(Command::Increment { key, by }) => {
                begin(out, INCREMENT, 0, &[key, &by.to_le_bytes()])
            }
            AnyCommand::Basic(Command::SetMany { pairs }) => {
                begin(out, SET_MANY, 0, &[]);
                put_pairs(out, pairs);
            }
            AnyCommand::SetFor { key, value, condition, get, expiry } => {
                out.reserve(TIMED_STRINGS_AT + 24 + key.len() + value.len());
                begin(out, SET_FOR, set_flags(condition, get), &[key, value]);
                expiry.put(out);
            }
            AnyCommand::Expire { key, expiry, condition } => {
                begin(out, EXPIRE, condition.to_flags(), &[key]);
                expiry.put(out);
            }
            AnyCommand::GetExpire { key, expiry } => {
                begin(out, GET_EXPIRE, 0, &[key]);
                expiry.put(out);
            }
            AnyCommand::GetDelete { key } => begin(out, GET_DELETE, 0, &[key]),
            AnyCommand::Append { key, value } => begin(out, APPEND, 0, &[key, value]),
            AnyCommand::SetRange { key, offset, value } => {
                begin(out, SET_RANGE, 0, &[key, &offset.to_le_bytes(), value]);
            }
            AnyCommand::SetManyIfAbsent { pairs } => {
                begin(out, SET_MANY_IF_ABSENT, 0, &[]);
                put_pairs(out, pairs);
            }
            AnyCommand::IncrementDecimal { key, by } => begin(out, INCREMENT_DECIMAL, 0, &[key, by]),
            AnyCommand::Clear => begin(out, CLEAR, 0, &[]),
            AnyCommand::Watch { keys } => begin(out, WATCH, 0, keys),
            AnyCommand::Call { operation, arguments } => begin(out, operation as u8, 0, arguments),
            AnyCommand::Transaction { watched, steps } => {
                let mut pairs = Vec::new();
                for (key, version) in watched {
                    put_string(&mut pairs, key);
                    put_string(&mut pairs, &version.to_le_bytes());
                }
                begin(out, TRANSACTION, 0, &[&pairs]);
                steps.iter().for_each(|step| put_string(out, step));
            }
        }
    }
}

/// A decoded [`AnyCommand`] that borrows from the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
#[non_exhaustive]
pub enum AnyCommandView<'a> {
    /// A basic command, available at every feature level.
    Basic(CommandView<'a>),
    SetFor {
        key: &'a [u8],
        value: &'a [u8],
        condition: Condition,
        get: bool,
        expiry: Expiry,
    },
    Expire {
        key: &'a [u8],
        expiry: Expiry,
        condition: ExpireIf,
    },
    GetExpire {
        key: &'a [u8],
        expiry: Expiry,
    },
    GetDelete {
        key: &'a [u8],
    },
    Append {
        key: &'a [u8],
        value: &'a [u8],
    },
    SetRange {
        key: &'a [u8],
        offset: u64,
        value: &'a [u8],
    },
    SetManyIfAbsent {
        pairs: Pairs<'a>,
    },
    IncrementDecimal {
        key: &'a [u8],
        by: &'a [u8],
    },
    Clear,
    Call {
        operation: Operation,
        arguments: Strings<'a>,
    },
    Transaction {
        watched: Pairs<'a>,
        steps: Strings<'a>,
    },
    /// Only advances or corrects the group's clock.
    Time,
    Watch {
        keys: Strings<'a>,
    },
}

impl<'a> AnyCommandView<'a> {
    /// Decodes a command. Any input gives a command or an error, and the same one on every node.
    pub fn decode(payload: &'a [u8]) -> Result<AnyCommandView<'a>, Malformed> {
        AnyCommandView::decode_timed(payload).map(|(_, command)| command)
    }

    /// Also returns the leader's timestamp, or 0 if there is none.
    pub fn decode_timed(payload: &'a [u8]) -> Result<(u64, AnyCommandView<'a>), Malformed> {
        let (time, operation, flags, strings) = split_timed(payload)?;
        let command = match payload[0] {
            TYPED => AnyCommandView::read_typed(operation, flags, strings),
            LIMITED | MEASURED => AnyCommandView::read_typed(operation, 0, strings),
            _ => AnyCommandView::read(operation, flags, strings),
        };
        Ok((time, command?))
    }

    fn read_typed(
        operation: u8,
        flags: u8,
        mut strings: Strings<'a>,
    ) -> Result<AnyCommandView<'a>, Malformed> {
        if flags != 0 {
            return Err(Malformed);
        }
        if operation == TRANSACTION {
            let watched = Pairs::checked(Strings::new(strings.next().ok_or(Malformed)?))?;
            return Ok(AnyCommandView::Transaction { watched, steps: strings.checked()?.0 });
        }
        let operation = Operation::numbered(operation).ok_or(Malformed)?;
        Ok(AnyCommandView::Call { operation, arguments: strings.checked()?.0 })
    }

    fn read(operation: u8, flags: u8, mut strings: Strings<'a>) -> Result<AnyCommandView<'a>, Malformed> {
        if flags != 0
            && !matches!(
                (operation, flags),
                (SET | SET_FOR | EXPIRE, _) | (TIME, FLAG_CORRECTION | FLAG_AGING | FLAG_EARLY_AGING)
            )
        {
            return Err(Malformed);
        }
        Ok(match operation {
            SET => {
                let [key, value] = strings.exactly()?;
                let (condition, get) = read_set_flags(flags)?;
                AnyCommandView::Basic(CommandView::Set { key, value, condition, get })
            }
            DELETE => AnyCommandView::Basic(CommandView::Delete { keys: strings.checked()?.0 }),
            INCREMENT => {
                let [key, by] = strings.exactly()?;
                AnyCommandView::Basic(CommandView::Increment { key, by: i64::from_le_bytes(number(by)?) })
            }
            SET_MANY => AnyCommandView::Basic(CommandView::SetMany { pairs: Pairs::checked(strings)? }),
            SET_FOR => {
                let [key, value, expiry] = strings.exactly()?;
                let (condition, get) = read_set_flags(flags)?;
                AnyCommandView::SetFor { key, value, condition, get, expiry: Expiry::read(expiry)? }
            }
            EXPIRE => {
                let [key, expiry] = strings.exactly()?;
                let condition = ExpireIf::from_flags(flags)?;
                AnyCommandView::Expire { key, expiry: Expiry::read(expiry)?, condition }
            }
            GET_EXPIRE => {
                let [key, expiry] = strings.exactly()?;
                AnyCommandView::GetExpire { key, expiry: Expiry::read(expiry)? }
            }
            GET_DELETE => {
                let [key] = strings.exactly()?;
                AnyCommandView::GetDelete { key }
            }
            APPEND => {
                let [key, value] = strings.exactly()?;
                AnyCommandView::Append { key, value }
            }
            SET_RANGE => {
                let [key, offset, value] = strings.exactly()?;
                AnyCommandView::SetRange { key, offset: u64::from_le_bytes(number(offset)?), value }
            }
            SET_MANY_IF_ABSENT => AnyCommandView::SetManyIfAbsent { pairs: Pairs::checked(strings)? },
            INCREMENT_DECIMAL => {
                let [key, by] = strings.exactly()?;
                AnyCommandView::IncrementDecimal { key, by }
            }
            WATCH => AnyCommandView::Watch { keys: strings.checked()?.0 },
            CLEAR | TIME => {
                let [] = strings.exactly()?;
                if operation == CLEAR { AnyCommandView::Clear } else { AnyCommandView::Time }
            }
            _ => return Err(Malformed),
        })
    }
}

/// An entry that only advances the clock.
pub(super) const TIME_ENTRY: &[u8] = &[TIMED, TIME, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// An entry that only corrects the clock.
pub(super) const CORRECTION_ENTRY: &[u8] = &[TIMED, TIME, FLAG_CORRECTION, 0, 0, 0, 0, 0, 0, 0, 0];

/// The time entry that a leader in this process appends now.
pub(super) fn time_entry(level: u16) -> &'static [u8] {
    match Aging::at(level) {
        Aging::None => TIME_ENTRY,
        Aging::Usual => &[TIMED, TIME, FLAG_AGING, 0, 0, 0, 0, 0, 0, 0, 0],
        Aging::Early => &[TIMED, TIME, FLAG_EARLY_AGING, 0, 0, 0, 0, 0, 0, 0, 0],
    }
}

/// Which marks an entry drops.
#[inline]
pub(super) fn aging(payload: &[u8]) -> Aging {
    match payload {
        [TIMED, TIME, FLAG_AGING, ..] => Aging::Usual,
        [TIMED, TIME, FLAG_EARLY_AGING, ..] => Aging::Early,
        _ => Aging::None,
    }
}

pub(super) fn is_correction(payload: &[u8]) -> bool {
    matches!(payload, [TIMED, TIME, FLAG_CORRECTION, ..])
}

/// A longer operation may have thousands of arguments to look up.
pub(super) const SHORT_BYTES_MAX: usize = 16 << 10;

/// Whether a command may take far longer than copying it.
pub(super) fn is_costly(payload: &[u8]) -> bool {
    match payload {
        [UNTIMED | TIMED, SET | SET_FOR, flags, ..] => flags & FLAG_GET != 0,
        [TIMED, EXPIRE | GET_EXPIRE | GET_DELETE | APPEND | SET_RANGE, ..] => true,
        [TIMED, TIME, FLAG_AGING | FLAG_EARLY_AGING, ..] => true,
        [TYPED | LIMITED | MEASURED, ..] if payload.len() > SHORT_BYTES_MAX => true,
        [TYPED | LIMITED | MEASURED, operation, ..] => {
            Operation::numbered(*operation).is_none_or(Operation::is_long)
        }
        _ => false,
    }
}

/// Makes an encoded [transaction](AnyCommand::Transaction) or [call](AnyCommand::Call) subject to limits. Needs feature level 6.
///
/// The entry fails and changes nothing if the sizes of its keys show that it may take more than `memory_bytes` ([`Failure::NoRoom`]),
/// or more memory or work than any entry may ([`Failure::EntryTooLarge`]). The amount is rounded down by up to an eighth. Other
/// commands are left as they are: they cost little more than one value at a time.
///
/// [`Failure::NoRoom`]: super::Failure::NoRoom
/// [`Failure::EntryTooLarge`]: super::Failure::EntryTooLarge
pub fn limit_entry(payload: &mut [u8], memory_bytes: u64) {
    limit_entry_at(payload, memory_bytes, levels::LIMITED_ENTRIES);
}

/// Like [`limit_entry`], with the closest estimate that the cluster's feature level allows.
pub fn limit_entry_at(payload: &mut [u8], memory_bytes: u64, level: u16) {
    if let [version @ (TYPED | LIMITED | MEASURED), _, code, ..] = payload {
        let bytes = memory_bytes.clamp(8, u32::MAX.into());
        let shift = bytes.ilog2() - 3;
        *version = if level >= levels::MEASURED_ENTRIES { MEASURED } else { LIMITED };
        *code = (shift << 3) as u8 | (bytes >> shift) as u8 & 7;
    }
}

/// What [`limit_entry`] has allowed an entry.
#[derive(Clone, Copy)]
pub(super) struct Allowance {
    pub(super) memory_bytes: u64,
    pub(super) is_measured: bool,
}

pub(super) fn allowance(payload: &[u8]) -> Option<Allowance> {
    let [LIMITED | MEASURED, _, code, ..] = *payload else { return None };
    Some(Allowance {
        memory_bytes: (8 + u64::from(code & 7)) << (code >> 3),
        is_measured: payload[0] == MEASURED,
    })
}

/// Whether a command may add far more data than it carries. False is certain.
#[inline]
pub(super) fn may_build(payload: &[u8]) -> bool {
    matches!(payload, [TIMED, SET_RANGE, ..])
        || matches!(payload, [TYPED | LIMITED | MEASURED, ..]) && is_costly(payload)
}

/// Where in a payload the leader writes the time.
pub(super) fn time_at(payload: &[u8]) -> Option<usize> {
    (matches!(payload.first(), Some(&(TIMED | TYPED | LIMITED | MEASURED)))
        && payload.len() >= TIMED_STRINGS_AT)
        .then_some(TIME_AT)
}

fn split_timed(payload: &[u8]) -> Result<(u64, u8, u8, Strings<'_>), Malformed> {
    let Some(([version, operation, flags], rest)) = payload.split_first_chunk::<3>() else {
        return Err(Malformed);
    };
    match (*version, rest.split_first_chunk::<8>()) {
        // The first release rejects higher operations in version 1, so this build must too.
        (UNTIMED, _) if *operation <= UNTIMED_MAX => Ok((0, *operation, *flags, Strings::new(rest))),
        (TIMED | TYPED | LIMITED | MEASURED, Some((time, rest))) => {
            Ok((u64::from_le_bytes(*time), *operation, *flags, Strings::new(rest)))
        }
        _ => Err(Malformed),
    }
}

fn set_flags(condition: Condition, get: bool) -> u8 {
    let condition = match condition {
        Condition::Always => 0,
        Condition::IfAbsent => FLAG_IF_ABSENT,
        Condition::IfPresent => FLAG_IF_PRESENT,
    };
    condition | if get { FLAG_GET } else { 0 }
}

fn read_set_flags(flags: u8) -> Result<(Condition, bool), Malformed> {
    let condition = match flags & !FLAG_GET {
        0 => Condition::Always,
        FLAG_IF_ABSENT => Condition::IfAbsent,
        FLAG_IF_PRESENT => Condition::IfPresent,
        _ => return Err(Malformed),
    };
    Ok((condition, flags & FLAG_GET != 0))
}

impl<'a> From<Command<'a>> for AnyCommand<'a> {
    fn from(command: Command<'a>) -> AnyCommand<'a> {
        AnyCommand::Basic(command)
    }
}

impl Command<'_> {
    /// Appends the encoded command to `out`; see [`AnyCommand::encode`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        AnyCommand::Basic(*self).encode(out);
    }
}

impl<'a> CommandView<'a> {
    /// Decodes a basic command; any other input is an error. The result is the same on every node.
    pub fn decode(payload: &'a [u8]) -> Result<CommandView<'a>, Malformed> {
        match AnyCommandView::decode(payload)? {
            AnyCommandView::Basic(command) => Ok(command),
            _ => Err(Malformed),
        }
    }
}

#[cfg(test)]
#[path = "codec_tests.rs"]
mod tests;
