//! How commands are encoded.
//!
//! ```text
//! byte 0   version: 1, or 2 and 3 with a time
//! byte 1   operation
//! byte 2   flags of the operation
//! not 1    time (u64): milliseconds since 1970, written by the leader as it appends the entry; until then 0
//! then     strings: length (u32) and bytes; they fill the rest exactly
//! ```
//!
//! Integers are little-endian. A list of keys has no count: it is the strings up to the end. Encoded commands live in the log for as long
//! as it is kept, so that operations and flags are never reused for something else, and none ever changes what it does.
//!
//! Version 1 (first: 251487c) has operations 1 to 4 only. Version 2 (first: ef663d2) needs level 2 of a cluster: below it nothing of
//! version 2 is appended (see [`StateMachine::time_at`](crate::api::StateMachine::time_at)). Version 3 (first: 1832d61) has the operations on types beside
//! strings ([`Operation`], which are numbered there) and transactions, and needs level 3.
//!
//! A transaction (operation 0 of version 3) begins with a string that has pairs of strings: watched keys, and the version of each (u64). Then come its
//! steps: encoded commands, and encoded queries, whose numbers are permanent for this reason.

use super::basic::{Command, CommandView};
use super::encoding::{Malformed, Pairs, Strings, number, put_pairs, put_string};
use super::expiry::{ExpireIf, Expiry};
use super::operations::Operation;

const UNTIMED: u8 = 1;
const TIMED: u8 = 2;
const TYPED: u8 = 3;

/// Where the time of version 2 lies, and the strings behind it.
const TIME_AT: usize = 3;
const TIMED_STRINGS_AT: usize = TIME_AT + 8;

const SET: u8 = 1;
const DELETE: u8 = 2;
const INCREMENT: u8 = 3;
const SET_MANY: u8 = 4;
/// The last one of version 1.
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

/// Of version 3; all others are numbers of [`Operation`].
const TRANSACTION: u8 = 0;

const FLAG_IF_ABSENT: u8 = 1;
const FLAG_IF_PRESENT: u8 = 2;
const FLAG_GET: u8 = 4;

/// When a SET takes effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// Always.
    #[default]
    Always,
    /// NX: only if the key does not exist.
    IfAbsent,
    /// XX: only if the key exists.
    IfPresent,
}

/// A change of one group's state, with the semantics of the Redis command named. All keys belong to the same group.
///
/// All but [`AnyCommand::Basic`] need level 2 of the cluster, and so does whatever [`AnyCommand::encode_timed`] encodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AnyCommand<'a> {
    /// What the first release had.
    Basic(Command<'a>),
    /// `SET key value` with EX, PX, EXAT, PXAT or KEEPTTL. Replies as [`Command::Set`].
    SetFor {
        /// Key.
        key: &'a [u8],
        /// Value.
        value: &'a [u8],
        /// NX, XX or neither.
        condition: Condition,
        /// Reply with the value before.
        get: bool,
        /// When the key ends.
        expiry: Expiry,
    },
    /// PEXPIRE, PEXPIREAT and PERSIST. Replies 1 if the key's end is another one now, or the key has ended by it; 0 if not.
    Expire {
        /// Key.
        key: &'a [u8],
        /// When it ends.
        expiry: Expiry,
        /// NX, XX, GT, LT.
        condition: ExpireIf,
    },
    /// GETEX with an option. Replies with the value, or `Nil`.
    GetExpire {
        /// Key.
        key: &'a [u8],
        /// When it ends.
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
        /// What is added.
        value: &'a [u8],
    },
    /// SETRANGE. Replies with the length of the new value.
    SetRange {
        /// Key.
        key: &'a [u8],
        /// Where in the value; bytes that are missing before it are 0.
        offset: u64,
        /// What is written there.
        value: &'a [u8],
    },
    /// MSETNX. Replies 1, or 0 if one of the keys exists: then nothing is set.
    SetManyIfAbsent {
        /// Keys and values.
        pairs: &'a [(&'a [u8], &'a [u8])],
    },
    /// INCRBYFLOAT. Replies with the new value.
    IncrementDecimal {
        /// Key.
        key: &'a [u8],
        /// By how much, as it was written.
        by: &'a [u8],
    },
    /// FLUSHALL, of this group. Replies `Ok`. Takes the same short time whatever the group holds.
    Clear,
    /// An operation on a hash, a set, a list or a sorted set. Needs level 3 of the cluster.
    Call {
        /// Which.
        operation: Operation,
        /// Its arguments, from the key on.
        arguments: &'a [&'a [u8]],
    },
    /// Several commands and queries that take effect together, if no watched key has changed. Replies `Nil` if one has, and otherwise
    /// `Values`: the encoded reply to each. Replies after the first 32 MiB are failures, although their commands took effect. Needs level 3 of the cluster.
    Transaction {
        /// Keys, and the version that each must have: see [`AnyQuery::Versions`](super::AnyQuery::Versions).
        watched: &'a [(&'a [u8], u64)],
        /// Encoded commands and queries, none of them a transaction or [`AnyCommand::Clear`].
        steps: &'a [&'a [u8]],
    },
}

impl AnyCommand<'_> {
    /// Appends the encoded command to `out`. The first four commands are encoded as the first release knew them: they take effect at the time
    /// that the group has come to, however long ago that was.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.put(if matches!(self, AnyCommand::Basic(_)) { UNTIMED } else { TIMED }, out);
    }

    /// Appends the encoded command to `out`, with room for the time at which it takes effect: keys that have ended by then are gone. Needs
    /// level 2 of the cluster.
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

/// Any command as it was encoded, borrowed from the payload. See [`AnyCommand`] for what each does.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
#[non_exhaustive]
pub enum AnyCommandView<'a> {
    /// What the first release had.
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
    /// Nothing but the time.
    Time,
}

impl<'a> AnyCommandView<'a> {
    /// Reads an encoded command. Any bytes give a command or an error, the same on every node.
    pub fn decode(payload: &'a [u8]) -> Result<AnyCommandView<'a>, Malformed> {
        AnyCommandView::decode_timed(payload).map(|(_, command)| command)
    }

    /// The same with the time that the leader wrote; 0 if there is none.
    pub fn decode_timed(payload: &'a [u8]) -> Result<(u64, AnyCommandView<'a>), Malformed> {
        let (time, operation, flags, strings) = split_timed(payload)?;
        let command = match payload[0] {
            TYPED => AnyCommandView::read_typed(operation, flags, strings),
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
        if flags != 0 && !matches!(operation, SET | SET_FOR | EXPIRE) {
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
            CLEAR | TIME => {
                let [] = strings.exactly()?;
                if operation == CLEAR { AnyCommandView::Clear } else { AnyCommandView::Time }
            }
            _ => return Err(Malformed),
        })
    }
}

/// An entry that does nothing but bring the time.
pub(super) const TIME_ENTRY: &[u8] = &[TIMED, TIME, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Whether a command answers with, copies or builds a value that may be far longer than the command.
pub(super) fn is_costly(payload: &[u8]) -> bool {
    match payload {
        [UNTIMED | TIMED, SET | SET_FOR, flags, ..] => flags & FLAG_GET != 0,
        [TIMED, EXPIRE | GET_EXPIRE | GET_DELETE | APPEND | SET_RANGE, ..] => true,
        [TYPED, operation, ..] => Operation::numbered(*operation).is_none_or(Operation::is_long),
        _ => false,
    }
}

/// Where in a payload the leader writes the time.
pub(super) fn time_at(payload: &[u8]) -> Option<usize> {
    (matches!(payload.first(), Some(&(TIMED | TYPED))) && payload.len() >= TIMED_STRINGS_AT)
        .then_some(TIME_AT)
}

fn split_timed(payload: &[u8]) -> Result<(u64, u8, u8, Strings<'_>), Malformed> {
    let Some(([version, operation, flags], rest)) = payload.split_first_chunk::<3>() else {
        return Err(Malformed);
    };
    match (*version, rest.split_first_chunk::<8>()) {
        // To the first release the others were not commands.
        (UNTIMED, _) if *operation <= UNTIMED_MAX => Ok((0, *operation, *flags, Strings::new(rest))),
        (TIMED | TYPED, Some((time, rest))) => {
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

#[cfg(test)]
#[path = "codec_tests.rs"]
mod tests;
