//! The commands and queries of the first release, for programs that match all of them: these enums never get another variant.

use super::codec::{AnyCommand, AnyCommandView, Condition};
use super::encoding::{Malformed, Pairs, Strings};
use super::query::{AnyQuery, AnyQueryView};

/// A change of one group's state, with the semantics of the Redis command named. All keys belong to the same group. [`AnyCommand`] has more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    /// `SET key value [NX | XX] [GET]`. Replies `Ok`, or `Nil` if the condition did not hold; with `get`: the value before, or
    /// `Nil`, whether or not it was set. The key has no end any more.
    Set {
        /// Key.
        key: &'a [u8],
        /// Value.
        value: &'a [u8],
        /// NX, XX or neither.
        condition: Condition,
        /// Reply with the value before.
        get: bool,
    },
    /// DEL key... Replies with the number of keys removed.
    Delete {
        /// Keys.
        keys: &'a [&'a [u8]],
    },
    /// INCRBY key by. Replies with the new value; a value that is not an integer of 64 bits, or a result that would not be
    /// one, is a failure and changes nothing.
    Increment {
        /// Key.
        key: &'a [u8],
        /// By how much; may be negative.
        by: i64,
    },
    /// MSET key value... Replies `Ok`. A key that is named twice gets the last value.
    SetMany {
        /// Keys and values.
        pairs: &'a [(&'a [u8], &'a [u8])],
    },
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

/// A question about one group's state. [`AnyQuery`] has more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query<'a> {
    /// GET key. Replies `Value` or `Nil`.
    Get {
        /// Key.
        key: &'a [u8],
    },
    /// MGET key... Replies `Values`, one per key.
    GetMany {
        /// Keys.
        keys: &'a [&'a [u8]],
    },
    /// EXISTS key... Replies with how many exist; a key that is named twice counts twice.
    Exists {
        /// Keys.
        keys: &'a [&'a [u8]],
    },
    /// DBSIZE, of this group. Replies with the number of keys; those that have ended count until their memory is free.
    Count,
    /// The digest of the whole group (see [`crate::api::StateMachine::digest`]), as the integer with the same bits.
    Digest,
}

impl<'a> From<Query<'a>> for AnyQuery<'a> {
    fn from(query: Query<'a>) -> AnyQuery<'a> {
        AnyQuery::Basic(query)
    }
}

impl Query<'_> {
    /// Appends the encoded query to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        AnyQuery::Basic(*self).encode(out);
    }
}

/// One of the commands of the first release as it was encoded, borrowed from the payload. [`AnyCommandView`] has the others, too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandView<'a> {
    /// See [`Command::Set`](super::Command::Set).
    Set {
        /// Key.
        key: &'a [u8],
        /// Value.
        value: &'a [u8],
        /// NX, XX or neither.
        condition: Condition,
        /// Reply with the value before.
        get: bool,
    },
    /// See [`Command::Delete`](super::Command::Delete).
    Delete {
        /// Keys.
        keys: Strings<'a>,
    },
    /// See [`Command::Increment`](super::Command::Increment).
    Increment {
        /// Key.
        key: &'a [u8],
        /// By how much.
        by: i64,
    },
    /// See [`Command::SetMany`](super::Command::SetMany).
    SetMany {
        /// Keys and values.
        pairs: Pairs<'a>,
    },
}

impl<'a> CommandView<'a> {
    /// Reads an encoded command. Any bytes give a command or an error, the same on every node; later commands are errors.
    pub fn decode(payload: &'a [u8]) -> Result<CommandView<'a>, Malformed> {
        match AnyCommandView::decode(payload)? {
            AnyCommandView::Basic(command) => Ok(command),
            _ => Err(Malformed),
        }
    }
}

/// One of the queries of the first release as it was encoded, borrowed from the request. [`AnyQueryView`] has the others, too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryView<'a> {
    /// See [`Query::Get`](super::Query::Get).
    Get {
        /// Key.
        key: &'a [u8],
    },
    /// See [`Query::GetMany`](super::Query::GetMany).
    GetMany {
        /// Keys.
        keys: Strings<'a>,
    },
    /// See [`Query::Exists`](super::Query::Exists).
    Exists {
        /// Keys.
        keys: Strings<'a>,
    },
    /// See [`Query::Count`](super::Query::Count).
    Count,
    /// See [`Query::Digest`](super::Query::Digest).
    Digest,
}

impl<'a> QueryView<'a> {
    /// Reads an encoded query; later ones are errors.
    pub fn decode(request: &'a [u8]) -> Result<QueryView<'a>, Malformed> {
        match AnyQueryView::decode(request)? {
            AnyQueryView::Basic(query) => Ok(query),
            _ => Err(Malformed),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::kv::{
        AnyCommand, AnyQuery, Command, CommandView, Condition, Malformed, Query, QueryView, Reply,
    };

    /// It compiles as long as a program of the first release does.
    #[test]
    fn programs_that_match_all_that_the_first_release_had_still_compile() {
        let name = |payload: &[u8]| match CommandView::decode(payload) {
            Ok(CommandView::Set { .. }) => "set",
            Ok(CommandView::Delete { .. }) => "delete",
            Ok(CommandView::Increment { .. }) => "increment",
            Ok(CommandView::SetMany { .. }) => "set many",
            Err(Malformed) => "none",
        };
        let asked = |request: &[u8]| match QueryView::decode(request) {
            Ok(QueryView::Get { .. } | QueryView::GetMany { .. } | QueryView::Exists { .. }) => "keys",
            Ok(QueryView::Count | QueryView::Digest) => "group",
            Err(Malformed) => "none",
        };
        let told = |reply: &[u8]| match Reply::decode(reply) {
            Ok(Reply::Ok | Reply::Nil | Reply::Integer(_) | Reply::Value(_) | Reply::Values(_)) => {
                "something"
            }
            Ok(Reply::Failed(_)) | Err(Malformed) => "nothing",
        };
        let encoded = |command: AnyCommand<'_>| {
            let mut payload = Vec::new();
            command.encode_timed(&mut payload);
            payload
        };
        let set = Command::Set { key: b"k", value: b"v", condition: Condition::Always, get: false };
        assert_eq!((name(&encoded(set.into())), name(&encoded(AnyCommand::Clear))), ("set", "none"));
        let mut request = Vec::new();
        AnyQuery::End { key: b"k" }.encode(&mut request);
        assert_eq!((asked(&request), told(&[])), ("none", "nothing"));
        let keys = |command: Command<'_>, query: Query<'_>| {
            let written = match command {
                Command::Set { .. } | Command::Increment { .. } => 1,
                Command::Delete { keys } => keys.len(),
                Command::SetMany { pairs } => pairs.len(),
            };
            let read = match query {
                Query::Get { .. } => 1,
                Query::GetMany { keys } | Query::Exists { keys } => keys.len(),
                Query::Count | Query::Digest => 0,
            };
            written + read
        };
        assert_eq!(keys(set, Query::Count), 1);
    }
}
