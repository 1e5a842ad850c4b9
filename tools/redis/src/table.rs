//! The commands, as `COMMAND` describes them. Names, arities, flags, key positions and categories are those of Redis 7.0.

mod blocking;
mod collections;
mod command;
mod streams;
mod values;

use std::sync::LazyLock;

use logdrive::node::LEVEL_WITH_LIMITS;

pub(crate) use self::command::{Command, Id, Unit};
use crate::pubsub::Kind;

const FAST_CONNECTION: &[&str] = &["@fast", "@connection"];
const ANY_STATE: &[&str] = &["loading", "stale", "fast"];
const FIRST_CONTACT: &[&str] = &["noscript", "loading", "stale", "fast", "no_auth", "allow_busy"];
const SHARDS_SUM: &[&str] = &["request_policy:multi_shard", "response_policy:agg_sum"];

/// A command that queries a key's expiry.
const fn lifetime(name: &'static str, unit: Unit, since: &'static str) -> Command {
    Command::new(Id::Ttl(unit), name, 2, "generic", "Get the time to live or the expiry time of a key")
        .flags(&["readonly", "fast"], &["@keyspace", "@read", "@fast"])
        .keys(1, 1, 1, &["RO", "access"])
        .since(since)
}

/// A command that sets a key's expiry.
const fn expire(name: &'static str, unit: Unit, since: &'static str) -> Command {
    Command::new(Id::Expire(unit), name, -3, "generic", "Set the time to live or the expiry time of a key")
        .flags(&["write", "fast"], &["@keyspace", "@write", "@fast"])
        .keys(1, 1, 1, &["RW", "update"])
        .since(since)
        .needs_time()
}

/// A command that changes strings.
const fn string(
    id: Id,
    name: &'static str,
    arity: i64,
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::new(id, name, arity, "string", summary)
        .flags(&["write", "denyoom"], &["@write", "@string", "@slow"])
        .keys(1, 1, 1, &["RW", "update"])
        .since(since)
        .needs_time()
}

const fn script(id: Id, name: &'static str, since: &'static str, summary: &'static str) -> Command {
    Command::new(id, name, -3, "scripting", summary)
        .flags(&["noscript", "stale", "no_mandatory_keys"], &["@slow", "@scripting"])
        .counted_keys(2)
        .since(since)
        .needs_types()
}

const fn transaction(
    id: Id,
    name: &'static str,
    arity: i64,
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::new(id, name, arity, "transactions", summary)
        .flags(&["noscript", "loading", "stale", "fast", "allow_busy"], &["@fast", "@transaction"])
        .since(since)
        .needs_types()
}

const NOT_KEY: &[&str] = &["not_key"];

const fn subscription(id: Id, name: &'static str, arity: i64, summary: &'static str) -> Command {
    Command::new(id, name, arity, "pubsub", summary)
        .flags(&["pubsub", "noscript", "loading", "stale"], &["@pubsub", "@slow"])
        .since("2.0.0")
        .needs_level(LEVEL_WITH_LIMITS)
}

const fn publish(id: Id, name: &'static str, summary: &'static str) -> Command {
    subscription(id, name, 3, summary).flags(&["pubsub", "loading", "stale", "fast"], &["@pubsub", "@fast"])
}

const fn flush(name: &'static str) -> Command {
    Command::new(Id::Flush, name, -1, "server", "Remove all keys of the groups that this node leads")
        .flags(&["write"], &["@keyspace", "@write", "@slow", "@dangerous"])
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .needs_time()
}

/// All commands except those on collections.
const COMMANDS: &[Command] = &[
    Command::new(Id::Get, "get", 2, "string", "Get the value of a key")
        .flags(&["readonly", "fast"], &["@read", "@string", "@fast"])
        .keys(1, 1, 1, &["RO", "access"]),
    Command::new(Id::Set, "set", -3, "string", "Set the string value of a key")
        .flags(&["write", "denyoom"], &["@write", "@string", "@slow"])
        .keys(1, 1, 1, &["RW", "access", "update", "variable_flags"]),
    Command::new(Id::Del, "del", -2, "generic", "Delete a key")
        .flags(&["write"], &["@keyspace", "@write", "@slow"])
        .keys(1, -1, 1, &["RM", "delete"])
        .tips(SHARDS_SUM),
    Command::new(Id::Exists, "exists", -2, "generic", "Determine if a key exists")
        .flags(&["readonly", "fast"], &["@keyspace", "@read", "@fast"])
        .keys(1, -1, 1, &["RO"])
        .tips(SHARDS_SUM),
    Command::new(Id::MGet, "mget", -2, "string", "Get the values of all the given keys")
        .flags(&["readonly", "fast"], &["@read", "@string", "@fast"])
        .keys(1, -1, 1, &["RO", "access"])
        .tips(&["request_policy:multi_shard"]),
    Command::new(Id::MSet, "mset", -3, "string", "Set multiple keys to multiple values")
        .flags(&["write", "denyoom"], &["@write", "@string", "@slow"])
        .keys(1, -1, 2, &["OW", "update"])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .since("1.0.1"),
    Command::new(Id::Incr, "incr", 2, "string", "Increment the integer value of a key by one")
        .flags(&["write", "denyoom", "fast"], &["@write", "@string", "@fast"])
        .keys(1, 1, 1, &["RW", "access", "update"]),
    Command::new(
        Id::IncrBy,
        "incrby",
        3,
        "string",
        "Increment the integer value of a key by the given amount",
    )
    .flags(&["write", "denyoom", "fast"], &["@write", "@string", "@fast"])
    .keys(1, 1, 1, &["RW", "access", "update"]),
    Command::new(Id::Decr, "decr", 2, "string", "Decrement the integer value of a key by one")
        .flags(&["write", "denyoom", "fast"], &["@write", "@string", "@fast"])
        .keys(1, 1, 1, &["RW", "access", "update"]),
    Command::new(Id::DecrBy, "decrby", 3, "string", "Decrement a number from the integer value of a key")
        .flags(&["write", "denyoom", "fast"], &["@write", "@string", "@fast"])
        .keys(1, 1, 1, &["RW", "access", "update"]),
    Command::new(
        Id::SetNx,
        "setnx",
        3,
        "string",
        "Set the string value of a key only when the key doesn't exist",
    )
    .flags(&["write", "denyoom", "fast"], &["@write", "@string", "@fast"])
    .keys(1, 1, 1, &["OW", "insert"]),
    Command::new(Id::GetSet, "getset", 3, "string", "Set the string value of a key and return its old value")
        .flags(&["write", "denyoom", "fast"], &["@write", "@string", "@fast"])
        .keys(1, 1, 1, &["RW", "access", "update"]),
    Command::new(Id::StrLen, "strlen", 2, "string", "Get the length of the value of a key")
        .flags(&["readonly", "fast"], &["@read", "@string", "@fast"])
        .keys(1, 1, 1, &["RO"])
        .since("2.2.0"),
    Command::new(Id::GetRange, "getrange", 4, "string", "Get a part of the value of a key")
        .flags(&["readonly"], &["@read", "@string", "@slow"])
        .keys(1, 1, 1, &["RO", "access"])
        .since("2.4.0"),
    Command::new(Id::GetRange, "substr", 4, "string", "Get a part of the value of a key")
        .flags(&["readonly"], &["@read", "@string", "@slow"])
        .keys(1, 1, 1, &["RO", "access"]),
    Command::new(Id::Del, "unlink", -2, "generic", "Delete a key")
        .flags(&["write", "fast"], &["@keyspace", "@write", "@fast"])
        .keys(1, -1, 1, &["RM", "delete"])
        .tips(SHARDS_SUM)
        .since("4.0.0"),
    Command::new(Id::Exists, "touch", -2, "generic", "Count which of the given keys exist")
        .flags(&["readonly", "fast"], &["@keyspace", "@read", "@fast"])
        .keys(1, -1, 1, &["RO"])
        .tips(SHARDS_SUM)
        .since("3.2.1"),
    Command::new(Id::Type, "type", 2, "generic", "Determine the type of a key")
        .flags(&["readonly", "fast"], &["@keyspace", "@read", "@fast"])
        .keys(1, 1, 1, &["RO"]),
    Command::new(Id::SlowLog, "slowlog", -2, "server", "GET, LEN and RESET: the log of slow commands")
        .since("2.2.12"),
    Command::new(Id::Time, "time", 1, "server", "Get the server's time")
        .flags(&["loading", "stale", "fast"], &["@fast"])
        .since("2.6.0"),
    Command::new(Id::Memory, "memory", -2, "server", "USAGE key: estimate the memory that a key uses")
        .flags(&["readonly"], &["@slow"])
        .keys(2, 2, 1, &["RO"])
        .since("4.0.0"),
    script(Id::Eval(false, false), "eval", "2.6.0", "Run a script"),
    script(Id::Eval(true, false), "evalsha", "2.6.0", "Run a script by its SHA-1 digest"),
    script(Id::Eval(false, true), "eval_ro", "7.0.0", "Run a read-only script"),
    script(Id::Eval(true, true), "evalsha_ro", "7.0.0", "Run a read-only script by its SHA-1 digest"),
    Command::new(Id::Script, "script", -2, "scripting", "LOAD, EXISTS and FLUSH: this node's script cache")
        .flags(&["noscript"], &["@slow", "@scripting"])
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .since("2.6.0"),
    transaction(Id::Multi, "multi", 1, "1.2.0", "Start a transaction"),
    transaction(Id::Exec, "exec", 1, "1.2.0", "Execute all commands of a transaction"),
    transaction(Id::Discard, "discard", 1, "2.0.0", "Discard a transaction"),
    transaction(
        Id::Watch,
        "watch",
        -2,
        "2.2.0",
        "Monitor changes to keys to determine the execution of a transaction",
    )
    .keys(1, -1, 1, &["RO"]),
    transaction(Id::Unwatch, "unwatch", 1, "2.2.0", "Forget about watched keys"),
    lifetime("ttl", Unit::Seconds, "1.0.0"),
    lifetime("pttl", Unit::Millis, "2.6.0"),
    lifetime("expiretime", Unit::SecondsAt, "7.0.0"),
    lifetime("pexpiretime", Unit::MillisAt, "7.0.0"),
    expire("expire", Unit::Seconds, "1.0.0"),
    expire("pexpire", Unit::Millis, "2.6.0"),
    expire("expireat", Unit::SecondsAt, "1.2.0"),
    expire("pexpireat", Unit::MillisAt, "2.6.0"),
    string(Id::SetEx(Unit::Seconds), "setex", 4, "2.0.0", "Set a value and its time to live in seconds")
        .keys(1, 1, 1, &["OW", "update"]),
    string(Id::SetEx(Unit::Millis), "psetex", 4, "2.6.0", "Set a value and its time to live in milliseconds")
        .keys(1, 1, 1, &["OW", "update"]),
    Command::new(Id::GetEx, "getex", -2, "string", "Get a value and set or remove its time to live")
        .flags(&["write", "fast"], &["@write", "@string", "@fast"])
        .keys(1, 1, 1, &["RW", "access", "update"])
        .since("6.2.0")
        .needs_time(),
    Command::new(Id::GetDel, "getdel", 2, "string", "Get a value and delete its key")
        .flags(&["write", "fast"], &["@write", "@string", "@fast"])
        .keys(1, 1, 1, &["RW", "access", "delete"])
        .since("6.2.0")
        .needs_time(),
    string(Id::Append, "append", 3, "2.0.0", "Append a value to a key")
        .flags(&["write", "denyoom", "fast"], &["@write", "@string", "@fast"])
        .keys(1, 1, 1, &["RW", "insert"]),
    string(Id::SetRange, "setrange", 4, "2.2.0", "Overwrite part of a value, starting at an offset"),
    string(Id::IncrByFloat, "incrbyfloat", 3, "2.6.0", "Increment the decimal value of a key")
        .flags(&["write", "denyoom", "fast"], &["@write", "@string", "@fast"])
        .keys(1, 1, 1, &["RW", "access", "update"]),
    string(
        Id::MSetNx,
        "msetnx",
        -3,
        "1.0.1",
        "Set multiple keys to multiple values, only if none of them exists",
    )
    .keys(1, -1, 2, &["OW", "insert"]),
    Command::new(Id::Scan, "scan", -2, "generic", "Iterate over the keys of the groups that this node leads")
        .flags(&["readonly"], &["@keyspace", "@read", "@slow"])
        .tips(&["nondeterministic_output", "request_policy:special"])
        .since("2.8.0"),
    Command::new(Id::Keys, "keys", 2, "generic", "Find all keys of this node that match a pattern")
        .flags(&["readonly"], &["@keyspace", "@read", "@slow", "@dangerous"])
        .tips(&["request_policy:all_shards", "nondeterministic_output_order"]),
    flush("flushall"),
    flush("flushdb"),
    Command::new(Id::Persist, "persist", 2, "generic", "Remove the time to live of a key")
        .flags(&["write", "fast"], &["@keyspace", "@write", "@fast"])
        .keys(1, 1, 1, &["RW", "update"])
        .since("2.2.0"),
    Command::new(Id::DbSize, "dbsize", 1, "server", "Return the number of keys in the selected database")
        .flags(&["readonly", "fast"], &["@keyspace", "@read", "@fast"])
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"]),
    Command::new(
        Id::Wait,
        "wait",
        3,
        "generic",
        "Wait for the synchronous replication of all earlier writes",
    )
    .flags(&["noscript"], &["@slow", "@connection"])
    .tips(&["request_policy:all_shards", "response_policy:agg_min"])
    .since("3.0.0"),
    subscription(Id::Subscribe(Kind::Channel), "subscribe", -2, "Listen to channels"),
    subscription(Id::Unsubscribe(Kind::Channel), "unsubscribe", -1, "Stop listening to channels"),
    subscription(
        Id::Subscribe(Kind::Pattern),
        "psubscribe",
        -2,
        "Listen to the channels that match patterns",
    ),
    subscription(Id::Unsubscribe(Kind::Pattern), "punsubscribe", -1, "Stop listening to patterns"),
    subscription(Id::Subscribe(Kind::Shard), "ssubscribe", -2, "Listen to shard channels")
        .keys(1, -1, 1, NOT_KEY)
        .since("7.0.0"),
    subscription(Id::Unsubscribe(Kind::Shard), "sunsubscribe", -1, "Stop listening to shard channels")
        .keys(1, -1, 1, NOT_KEY)
        .since("7.0.0"),
    publish(Id::Publish(false), "publish", "Send a message to a channel's subscribers on all nodes"),
    publish(Id::Publish(true), "spublish", "Send a message to a shard channel's subscribers")
        .keys(1, 1, 1, NOT_KEY)
        .since("7.0.0"),
    Command::new(
        Id::PubSub,
        "pubsub",
        -2,
        "pubsub",
        "CHANNELS, NUMSUB, NUMPAT, SHARDCHANNELS and SHARDNUMSUB: this node's subscriptions",
    )
    .since("2.8.0")
    .needs_level(LEVEL_WITH_LIMITS),
    Command::new(Id::Reset, "reset", 1, "connection", "Return the connection to its initial state")
        .flags(FIRST_CONTACT, FAST_CONNECTION)
        .since("6.2.0"),
    Command::new(Id::Ping, "ping", -1, "connection", "Ping the server")
        .flags(&["fast"], FAST_CONNECTION)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    Command::new(Id::Echo, "echo", 2, "connection", "Echo the given string")
        .flags(ANY_STATE, FAST_CONNECTION),
    Command::new(
        Id::Hello,
        "hello",
        -1,
        "connection",
        "Select the protocol and get information about the server",
    )
    .flags(FIRST_CONTACT, FAST_CONNECTION)
    .since("6.0.0"),
    Command::new(Id::Auth, "auth", -2, "connection", "Log in").flags(FIRST_CONTACT, FAST_CONNECTION),
    Command::new(Id::Acl, "acl", -2, "server", "WHOAMI, CAT, USERS, LIST and GETUSER: the accounts")
        .since("6.0.0"),
    Command::new(Id::Quit, "quit", -1, "connection", "Close the connection")
        .flags(FIRST_CONTACT, FAST_CONNECTION),
    Command::new(Id::Select, "select", 2, "connection", "Change the selected database; only 0 exists")
        .flags(ANY_STATE, FAST_CONNECTION),
    Command::new(Id::Client, "client", -2, "connection", "Inspect and manage client connections")
        .since("2.4.0"),
    Command::new(Id::Command, "command", -1, "server", "Describe the commands")
        .flags(&["loading", "stale"], &["@slow", "@connection"])
        .tips(&["nondeterministic_output_order"])
        .since("2.8.13"),
    Command::new(Id::Config, "config", -2, "server", "Read the configuration").since("2.0.0"),
    Command::new(Id::Info, "info", -1, "server", "Get information and statistics about the server")
        .flags(&["loading", "stale"], &["@slow", "@dangerous"])
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]),
    Command::new(Id::Cluster, "cluster", -2, "cluster", "Nodes, slots and state of the cluster")
        .since("3.0.0"),
    Command::new(
        Id::ReadOnly,
        "readonly",
        1,
        "cluster",
        "Allow stale reads from groups that this node does not lead",
    )
    .flags(ANY_STATE, FAST_CONNECTION)
    .since("3.0.0"),
    Command::new(Id::ReadWrite, "readwrite", 1, "cluster", "End READONLY")
        .flags(ANY_STATE, FAST_CONNECTION)
        .since("3.0.0"),
    Command::new(
        Id::Logdrive,
        "logdrive",
        -2,
        "server",
        "STATUS: this node's counters as JSON; DIGEST group: a digest of its local state; GROUP, NODE: see `logdrive group`; MAINTAIN: for `logdrive backup` and `recover`",
    ),
];

/// All commands.
pub(crate) static ALL: LazyLock<Vec<Command>> = LazyLock::new(|| {
    COMMANDS.iter().chain(blocking::COMMANDS).copied().chain(collections::commands()).collect()
});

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
