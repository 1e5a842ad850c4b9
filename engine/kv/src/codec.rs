//! Command encoding.
//!
//! ```text
//! byte 0   version: 1 to 6, or 84 to 96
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
//! - Version 5 (since 67823264) needs level 7. It is version 4 with a second, measured estimate of the cost.
//! - Version 6 (since 4ad38180) needs level 7. It is a [compressed](super::compression) entry.
//! - Versions 84 to 96 (since 4ad38180) need level 7. They [limit collections](super::limit_collections) to `1 << (version - 64)` bytes.
//!   Otherwise they are version 3 if byte 2 is 0, and version 5 if it is not. The steps of a transaction never have them either.
//!
//! From level 7 (since e0435759), a time entry with the flag 2 or 4 also drops the marks of watched keys: see [`Aging`](super::watches::Aging).
//!
//! A transaction is operation 0 of version 3. Its first string holds pairs of strings: each watched key and
//! its version (u64). Its steps follow as encoded commands and queries, so query numbers are permanent too.
//! The queries 45 and 46, for the length and a part of a string (since 8056f606, not released yet), need level 8.

mod header;
mod numbers;

pub(super) use self::header::{
    Allowance, CORRECTION_ENTRY, SHORT_BYTES_MAX, TIME_ENTRY, aging, allowance, is_correction, is_costly,
    is_from_level_7, is_step, may_build, size_limit, time_at, time_entry,
};
pub use self::header::{limit_collections, limit_entry, limit_entry_at};
use self::numbers::{
    APPEND, CLEAR, DELETE, EXPIRE, FLAG_AGING, FLAG_CORRECTION, FLAG_EARLY_AGING, FLAG_GET, FLAG_IF_ABSENT,
    FLAG_IF_PRESENT, GET_DELETE, GET_EXPIRE, INCREMENT, INCREMENT_DECIMAL, LIMITED, MEASURED, SET, SET_FOR,
    SET_MANY, SET_MANY_IF_ABSENT, SET_RANGE, SIZED_MAX, SIZED_MIN, TIME, TIMED, TRANSACTION, TYPED, UNTIMED,
    UNTIMED_MAX, WATCH, typed,
};
pub(super) use self::numbers::{COMPRESSED, TIME_AT, TIMED_STRINGS_AT};
use super::basic::{Command, CommandView, Condition};
use super::encoding::{Malformed, Pairs, Strings, number, put_pairs, put_string};
use super::expiry::{ExpireIf, Expiry};
use super::operations::Operation;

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
            LIMITED | MEASURED | SIZED_MIN..=SIZED_MAX => AnyCommandView::read_typed(operation, 0, strings),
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

fn split_timed(payload: &[u8]) -> Result<(u64, u8, u8, Strings<'_>), Malformed> {
    let Some(([version, operation, flags], rest)) = payload.split_first_chunk::<3>() else {
        return Err(Malformed);
    };
    match (*version, rest.split_first_chunk::<8>()) {
        // The first release rejects higher operations in version 1, so this build must too.
        (UNTIMED, _) if *operation <= UNTIMED_MAX => Ok((0, *operation, *flags, Strings::new(rest))),
        (TIMED | typed!(), Some((time, rest))) => {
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
