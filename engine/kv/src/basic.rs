//! The basic commands and queries. These enums never gain variants, so programs that match them exhaustively
//! keep compiling.

use super::encoding::{Pairs, Strings};

/// A write to one group, with the semantics of the named Redis command. All keys must belong to that group.
/// [`AnyCommand`](super::AnyCommand) has more commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    /// `SET key value [NX | XX] [GET]`. Replies `Ok`, or `Nil` if the condition fails. With `get`, replies
    /// with the old value or `Nil`, whether or not the key was set. Clears any expiry.
    Set {
        /// Key.
        key: &'a [u8],
        /// Value.
        value: &'a [u8],
        /// NX, XX or neither.
        condition: Condition,
        /// Reply with the old value.
        get: bool,
    },
    /// DEL key... Replies with the number of keys removed.
    Delete {
        /// Keys.
        keys: &'a [&'a [u8]],
    },
    /// INCRBY key by. Replies with the new value. Fails without effect if the value or the result is not a
    /// 64-bit integer.
    Increment {
        /// Key.
        key: &'a [u8],
        /// The increment, which may be negative.
        by: i64,
    },
    /// MSET key value... Replies `Ok`. A key that is named twice gets the last value.
    SetMany {
        /// Keys and values.
        pairs: &'a [(&'a [u8], &'a [u8])],
    },
}

/// A read of one group. [`AnyQuery`](super::AnyQuery) has more queries.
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
    /// DBSIZE for this group. Replies with the number of keys, including expired keys that have not been
    /// freed yet.
    Count,
    /// The digest of the whole group (see [`logdrive_api::StateMachine::digest`]), as the integer with the same bits.
    Digest,
}

/// A decoded [`Command`] that borrows from the payload. [`AnyCommandView`](super::AnyCommandView) covers all commands.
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
        /// Reply with the old value.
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
        /// The increment, which may be negative.
        by: i64,
    },
    /// See [`Command::SetMany`](super::Command::SetMany).
    SetMany {
        /// Keys and values.
        pairs: Pairs<'a>,
    },
}

/// A decoded [`Query`] that borrows from the request. [`AnyQueryView`](super::AnyQueryView) covers all queries.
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

#[cfg(test)]
mod tests {
    use crate::{AnyCommand, AnyQuery, Command, CommandView, Condition, Malformed, Query, QueryView, Reply};

    /// If this compiles, so do exhaustive matches written for the first release.
    #[test]
    fn exhaustive_matches_from_first_release_still_compile() {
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
