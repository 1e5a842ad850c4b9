//! What is known about one command: its identity, its flags and its keys.

use logdrive::core::LEVEL_WITH_TIME;
use logdrive::kv::Operation;
use logdrive::node::{LEVEL_MIN, LEVEL_WITH_TYPES};

use crate::pubsub::Kind;
use crate::resp::request::{Arguments, decimal};

/// Where a command's keys are, and what it does with them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys {
    /// 0 if the command has only counted keys.
    pub(crate) first: i64,
    pub(crate) last: i64,
    pub(crate) step: i64,
    pub(crate) access: &'static [&'static str],
    /// The argument that says how many more keys follow it.
    pub(crate) counted_at: Option<usize>,
}

/// Which command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Id {
    Get,
    Set,
    Del,
    Exists,
    MGet,
    MSet,
    Incr,
    IncrBy,
    Decr,
    DecrBy,
    SetNx,
    GetSet,
    StrLen,
    GetRange,
    Type,
    /// A key's time to live or expiry time.
    Ttl(Unit),
    /// An operation on a collection.
    Call(Operation),
    /// The blocking form of a pop.
    Blocking(Operation),
    HMSet,
    Time,
    SlowLog,
    Memory,
    /// Whether the script is given by digest, and whether it is read-only.
    Eval(bool, bool),
    Script,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Persist,
    Expire(Unit),
    SetEx(Unit),
    GetEx,
    GetDel,
    Append,
    SetRange,
    IncrByFloat,
    MSetNx,
    Scan,
    Keys,
    Flush,
    DbSize,
    Wait,
    Subscribe(Kind),
    Unsubscribe(Kind),
    /// Whether it is SPUBLISH.
    Publish(bool),
    PubSub,
    Reset,
    Ping,
    Echo,
    Hello,
    Auth,
    Acl,
    Quit,
    Select,
    Client,
    Command,
    Config,
    Info,
    Cluster,
    ReadOnly,
    ReadWrite,
    Logdrive,
}

/// How a command expresses an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    /// Seconds from now.
    Seconds,
    Millis,
    /// Unix time in seconds.
    SecondsAt,
    MillisAt,
}

/// One command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Command {
    pub(crate) id: Id,
    pub(crate) name: &'static str,
    /// The number of arguments including the name. A negative value means at least that many.
    pub(crate) arity: i64,
    pub(crate) flags: &'static [&'static str],
    /// The minimum feature level.
    pub(crate) level: u16,
    pub(crate) keys: Option<Keys>,
    pub(crate) categories: &'static [&'static str],
    pub(crate) tips: &'static [&'static str],
    pub(crate) summary: &'static str,
    pub(crate) since: &'static str,
    pub(crate) group: &'static str,
}

impl Command {
    pub(crate) const fn new(
        id: Id,
        name: &'static str,
        arity: i64,
        group: &'static str,
        summary: &'static str,
    ) -> Command {
        Command {
            id,
            name,
            arity,
            flags: &[],
            level: LEVEL_MIN,
            keys: None,
            categories: &["@slow"],
            tips: &[],
            summary,
            since: "1.0.0",
            group,
        }
    }

    pub(crate) const fn flags(
        self,
        flags: &'static [&'static str],
        categories: &'static [&'static str],
    ) -> Command {
        Command { flags, categories, ..self }
    }

    pub(crate) const fn keys(
        self,
        first: i64,
        last: i64,
        step: i64,
        access: &'static [&'static str],
    ) -> Command {
        Command { keys: Some(Keys { first, last, step, access, counted_at: None }), ..self }
    }

    /// Declares that argument `at` is a key count, followed by that many keys.
    pub(crate) const fn counted_keys(self, at: usize) -> Command {
        let keys = match self.keys {
            Some(keys) => Keys { counted_at: Some(at), ..keys },
            None => Keys { first: 0, last: 0, step: 0, access: &["RO", "access"], counted_at: Some(at) },
        };
        Command { keys: Some(keys), ..self }
    }

    /// Whether it may change something.
    pub(crate) fn is_write(&self) -> bool {
        self.flags.contains(&"write")
    }

    /// Whether a script may call it.
    pub(crate) fn is_for_scripts(&self) -> bool {
        use Id::*;
        let is_offered =
            matches!(self.id, Ping | Echo | Select | Time | Info | Keys | Scan | DbSize | Publish(_));
        is_offered || self.has_keys() && !self.flags.contains(&"noscript")
    }

    /// Whether it takes keys.
    pub(crate) fn has_keys(&self) -> bool {
        self.keys.is_some()
    }

    /// All of its keys. As in Redis, a key count that is invalid or too large names none.
    pub(crate) fn keys_of<'a>(&self, arguments: Arguments<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let keys = self.keys.unwrap_or(Keys { first: 0, last: 0, step: 1, access: &[], counted_at: None });
        let len = arguments.len();
        let end = match keys.last {
            _ if keys.first == 0 => 0,
            last @ ..0 => (len as i64 + last + 1).max(0) as usize,
            last => last as usize + 1,
        };
        let listed = (keys.first as usize..end.min(len)).step_by(keys.step.max(1) as usize);
        let counted = keys.counted_at.map_or(0..0, |at| {
            let count = if at < len { decimal(arguments.get(at)).unwrap_or(0).max(0) as usize } else { 0 };
            if count < len.saturating_sub(at) { at + 1..at + 1 + count } else { 0..0 }
        });
        let streams = self.stream_list().map_or(0..0, |operation| operation.stream_keys(arguments.from(1)));
        listed.chain(counted).chain(streams.map(|at| at + 1)).map(move |at| arguments.get(at))
    }

    /// Its operation, if its keys follow the word STREAMS.
    pub(crate) fn stream_list(&self) -> Option<Operation> {
        match self.id {
            Id::Call(operation @ (Operation::XRead | Operation::XReadGroup)) => Some(operation),
            _ => None,
        }
    }

    /// Whether these arguments make it a command that a full node accepts, whatever its flags say.
    pub(crate) fn drains(&self, arguments: Arguments<'_>) -> bool {
        matches!(self.id, Id::Call(operation) if operation.drains_stream(arguments.from(1)))
    }

    /// Whether it may need more memory.
    pub(crate) fn needs_memory(&self) -> bool {
        self.flags.contains(&"denyoom")
    }

    /// The first of its keys.
    pub(crate) fn first_key<'a>(&self, arguments: Arguments<'a>) -> Option<&'a [u8]> {
        self.keys_of(arguments).next()
    }

    /// The same under another name.
    pub(crate) fn named(self, id: Id, name: &'static str) -> Command {
        Command { id, name, ..self }
    }

    pub(crate) const fn tips(self, tips: &'static [&'static str]) -> Command {
        Command { tips, ..self }
    }

    pub(crate) const fn needs_time(self) -> Command {
        Command { level: LEVEL_WITH_TIME, ..self }
    }

    pub(crate) const fn needs_types(self) -> Command {
        Command { level: LEVEL_WITH_TYPES, ..self }
    }

    pub(crate) const fn needs_level(self, level: u16) -> Command {
        Command { level, ..self }
    }

    pub(crate) const fn since(self, since: &'static str) -> Command {
        Command { since, ..self }
    }
}
