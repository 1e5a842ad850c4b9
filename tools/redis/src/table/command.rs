//! What is known about one command: its identity, flags, keys and rights.

use logdrive::kv::Operation;
use logdrive::node::LEVEL_MIN;
use logdrive_port::resp::request::{Arguments, decimal, is};
use logdrive_port::security::Right;

use super::terms::*;
use crate::pubsub::Kind;

/// Where a command's keys are, and what it does with them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys {
    /// 0 if the command has only counted keys, or keys that follow the word STREAMS.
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

/// How a command takes part in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// It is a step of the entry.
    Step,
    /// It runs on a draft, along with the steps.
    Script,
    /// It uses no keys, and runs after the commit.
    Later,
    /// It reads keys in a way that no step can. It also runs after the commit, so no write may follow it.
    Survey,
}

type Names = &'static [&'static str];

/// One command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Command {
    pub(crate) id: Id,
    pub(crate) name: &'static str,
    /// The number of arguments including the name. A negative value means at least that many.
    pub(crate) arity: i64,
    flags: Flags,
    /// The minimum feature level.
    pub(crate) level: u16,
    pub(crate) keys: Option<Keys>,
    /// Names and arities, if they are checked before the command runs or is queued.
    pub(crate) subcommands: &'static [(&'static str, i64)],
    /// By default, a write needs the write right, another command with keys the read right, and the rest the admin right.
    rights: Option<&'static [Right]>,
    /// The subcommands that need other rights, and those rights.
    subcommand_rights: (Names, &'static [Right]),
    /// By default, a command with keys is a step, and a transaction refuses the rest.
    role: Option<Role>,
    /// The ACL categories. By default, they follow from the flags and the family.
    acl: Option<Names>,
    pub(crate) tips: Names,
    pub(crate) summary: &'static str,
    pub(crate) since: &'static str,
    pub(crate) family: Family,
}

/// Starts a row.
pub(super) const fn row(
    id: Id,
    name: &'static str,
    arity: i64,
    family: Family,
    flags: Flags,
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command {
        id,
        name,
        arity,
        flags,
        level: LEVEL_MIN,
        keys: None,
        subcommands: &[],
        rights: None,
        subcommand_rights: (&[], &[]),
        role: None,
        acl: None,
        tips: &[],
        summary,
        since,
        family,
    }
}

/// Starts the row of an operation of the state machine.
pub(super) const fn call(
    operation: Operation,
    family: Family,
    flags: Flags,
    since: &'static str,
    summary: &'static str,
) -> Command {
    row(Id::Call(operation), operation.name(), operation.arity(), family, flags, since, summary)
        .level(operation.level())
}

/// The optional parts of a row.
impl Command {
    /// Declares that the first argument is a key.
    pub(super) const fn key(self, access: Names) -> Command {
        self.keys(1, 1, 1, access)
    }

    pub(super) const fn keys(self, first: i64, last: i64, step: i64, access: Names) -> Command {
        Command { keys: Some(Keys { first, last, step, access, counted_at: None }), ..self }
    }

    /// Declares that argument `at` is a key count, followed by that many keys.
    pub(super) const fn counted_keys(self, at: usize, access: Names) -> Command {
        let keys = match self.keys {
            Some(keys) => Keys { access, counted_at: Some(at), ..keys },
            None => Keys { first: 0, last: 0, step: 0, access, counted_at: Some(at) },
        };
        Command { keys: Some(keys), ..self }
    }

    /// The same under another name.
    pub(super) const fn named(self, id: Id, name: &'static str) -> Command {
        Command { id, name, ..self }
    }

    pub(super) const fn level(self, level: u16) -> Command {
        Command { level, ..self }
    }

    pub(super) const fn subcommands(self, subcommands: &'static [(&'static str, i64)]) -> Command {
        Command { subcommands, ..self }
    }

    pub(super) const fn rights(self, rights: &'static [Right]) -> Command {
        Command { rights: Some(rights), ..self }
    }

    pub(super) const fn rights_of(self, subcommands: Names, rights: &'static [Right]) -> Command {
        Command { subcommand_rights: (subcommands, rights), ..self }
    }

    pub(super) const fn role(self, role: Role) -> Command {
        Command { role: Some(role), ..self }
    }

    pub(super) const fn acl(self, categories: Names) -> Command {
        Command { acl: Some(categories), ..self }
    }

    pub(super) const fn tips(self, tips: Names) -> Command {
        Command { tips, ..self }
    }
}

impl Command {
    pub(crate) fn has(&self, flag: Flags) -> bool {
        self.flags & flag != 0
    }

    /// Its flags, as `COMMAND` shows them.
    pub(crate) fn flag_names(&self) -> impl Iterator<Item = &'static str> {
        FLAG_NAMES.split(' ').enumerate().filter(|(bit, _)| self.has(1 << bit)).map(|(_, name)| name)
    }

    /// Its ACL categories.
    pub(crate) fn categories(&self) -> Vec<&'static str> {
        let is_implied = |category: &&str| match *category {
            "@read" => self.has(READONLY),
            "@write" => self.has(WRITE),
            "@pubsub" => self.has(PUBSUB),
            "@fast" => self.has(FAST),
            "@slow" => !self.has(FAST),
            "@blocking" => self.has(BLOCKING),
            other => self.family.category == Some(other),
        };
        self.acl.map_or_else(|| CATEGORIES.split(' ').filter(is_implied).collect(), <[_]>::to_vec)
    }

    /// The rights that a request needs beyond being admitted.
    pub(crate) fn needed_rights(&self, arguments: Arguments<'_>) -> &'static [Right] {
        let (subcommands, their_rights) = self.subcommand_rights;
        match self.rights {
            _ if subcommands.iter().any(|name| arguments.len() > 1 && is(arguments.get(1), name)) => {
                their_rights
            }
            Some(rights) => rights,
            None if self.is_write() => &[Right::Write],
            // This includes EVAL: without the write right a script runs read-only.
            None if self.has_keys() => &[Right::Read],
            None => &[Right::Admin],
        }
    }

    /// `None` if a transaction cannot contain it.
    pub(crate) fn transaction_role(&self) -> Option<Role> {
        // Shard channels are only routed like keys.
        self.role.or((self.has_keys() && !self.has(PUBSUB)).then_some(Role::Step))
    }

    /// Whether it may change something.
    pub(crate) fn is_write(&self) -> bool {
        self.has(WRITE)
    }

    /// Whether a script may call it.
    pub(crate) fn is_for_scripts(&self) -> bool {
        self.has(IN_SCRIPTS) || self.has_keys() && !self.has(NOSCRIPT)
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
        self.has(DENYOOM)
    }

    /// The first of its keys.
    pub(crate) fn first_key<'a>(&self, arguments: Arguments<'a>) -> Option<&'a [u8]> {
        self.keys_of(arguments).next()
    }
}
