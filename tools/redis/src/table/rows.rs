//! One row per command, in the order of `COMMAND`.
//!
//! The columns are the id, name, arity, family, flags, first Redis version and summary. A `call` takes its name, arity and feature
//! level from its operation. The fields of [`Command`] give the defaults for what a row omits.

use logdrive::core::LEVEL_WITH_TIME;
use logdrive::kv::Operation::*;
use logdrive::levels;
use logdrive::node::LEVEL_WITH_TYPES;
use logdrive_port::security::Right::{Admin, Read, Write};

use super::command::{Command, Id, Role, Unit, call, row};
use super::terms::*;
use crate::pubsub::Kind;

#[rustfmt::skip]
pub(super) const ROWS: &[Command] = &[
    row(Id::Get, "get", 2, STRING, READONLY | FAST, "1.0.0", "Get the value of a key").key(RO_ACCESS),
    row(Id::Set, "set", -3, STRING, WRITE | DENYOOM, "1.0.0", "Set the string value of a key").key(RW_VARIABLE),
    row(Id::Del, "del", -2, GENERIC, WRITE, "1.0.0", "Delete a key").keys(1, -1, 1, RM_DELETE).tips(&[MULTI_SHARD, AGG_SUM]),
    row(Id::Exists, "exists", -2, GENERIC, READONLY | FAST, "1.0.0", "Determine if a key exists")
        .keys(1, -1, 1, RO).tips(&[MULTI_SHARD, AGG_SUM]),
    row(Id::MGet, "mget", -2, STRING, READONLY | FAST, "1.0.0", "Get the values of all the given keys")
        .keys(1, -1, 1, RO_ACCESS).tips(&[MULTI_SHARD]),
    row(Id::MSet, "mset", -3, STRING, WRITE | DENYOOM, "1.0.1", "Set multiple keys to multiple values")
        .keys(1, -1, 2, OW_UPDATE).tips(&[MULTI_SHARD, ALL_SUCCEEDED]),
    row(Id::Incr, "incr", 2, STRING, WRITE | DENYOOM | FAST, "1.0.0", "Increment the integer value of a key by one").key(RW_ACCESS_UPDATE),
    row(Id::IncrBy, "incrby", 3, STRING, WRITE | DENYOOM | FAST, "1.0.0", "Increment the integer value of a key by the given amount")
        .key(RW_ACCESS_UPDATE),
    row(Id::Decr, "decr", 2, STRING, WRITE | DENYOOM | FAST, "1.0.0", "Decrement the integer value of a key by one").key(RW_ACCESS_UPDATE),
    row(Id::DecrBy, "decrby", 3, STRING, WRITE | DENYOOM | FAST, "1.0.0", "Decrement a number from the integer value of a key")
        .key(RW_ACCESS_UPDATE),
    row(Id::SetNx, "setnx", 3, STRING, WRITE | DENYOOM | FAST, "1.0.0", "Set the string value of a key only when the key doesn't exist")
        .key(OW_INSERT),
    row(Id::GetSet, "getset", 3, STRING, WRITE | DENYOOM | FAST, "1.0.0", "Set the string value of a key and return its old value")
        .key(RW_ACCESS_UPDATE),
    row(Id::StrLen, "strlen", 2, STRING, READONLY | FAST, "2.2.0", "Get the length of the value of a key").key(RO),
    row(Id::GetRange, "getrange", 4, STRING, READONLY, "2.4.0", "Get a part of the value of a key").key(RO_ACCESS),
    row(Id::GetRange, "substr", 4, STRING, READONLY, "1.0.0", "Get a part of the value of a key").key(RO_ACCESS),
    row(Id::Del, "unlink", -2, GENERIC, WRITE | FAST, "4.0.0", "Delete a key").keys(1, -1, 1, RM_DELETE).tips(&[MULTI_SHARD, AGG_SUM]),
    row(Id::Exists, "touch", -2, GENERIC, READONLY | FAST, "3.2.1", "Count which of the given keys exist")
        .keys(1, -1, 1, RO).tips(&[MULTI_SHARD, AGG_SUM]),
    row(Id::Type, "type", 2, GENERIC, READONLY | FAST, "1.0.0", "Determine the type of a key").key(RO),
    row(Id::SlowLog, "slowlog", -2, SERVER, FULL_NAME_IF_SUBSCRIBED, "2.2.12", "GET, LEN and RESET: the log of slow commands")
        .role(Role::Later),
    row(Id::Time, "time", 1, SERVER, ANY_STATE | FAST | IN_SCRIPTS, "2.6.0", "Get the server's time").rights(&[]).role(Role::Later),
    row(Id::Memory, "memory", -2, SERVER, READONLY | FULL_NAME_IF_SUBSCRIBED, "4.0.0", "USAGE key: estimate the memory that a key uses")
        .keys(2, 2, 1, RO).acl(&["@slow"]).role(Role::Survey),

    row(Id::Eval(false, false), "eval", -3, SCRIPTING, NOSCRIPT | STALE | NO_MANDATORY_KEYS, "2.6.0", "Run a script")
        .counted_keys(2, RO_ACCESS).level(LEVEL_WITH_TYPES).role(Role::Script),
    row(Id::Eval(true, false), "evalsha", -3, SCRIPTING, NOSCRIPT | STALE | NO_MANDATORY_KEYS, "2.6.0", "Run a script by its SHA-1 digest")
        .counted_keys(2, RO_ACCESS).level(LEVEL_WITH_TYPES).role(Role::Script),
    row(Id::Eval(false, true), "eval_ro", -3, SCRIPTING, NOSCRIPT | STALE | NO_MANDATORY_KEYS, "7.0.0", "Run a read-only script")
        .counted_keys(2, RO_ACCESS).level(LEVEL_WITH_TYPES).role(Role::Script),
    row(Id::Eval(true, true), "evalsha_ro", -3, SCRIPTING, NOSCRIPT | STALE | NO_MANDATORY_KEYS, "7.0.0",
        "Run a read-only script by its SHA-1 digest").counted_keys(2, RO_ACCESS).level(LEVEL_WITH_TYPES).role(Role::Script),
    row(Id::Script, "script", -2, SCRIPTING, NOSCRIPT | FULL_NAME, "2.6.0", "LOAD, EXISTS and FLUSH: this node's script cache")
        .tips(&[ALL_NODES, ALL_SUCCEEDED]).rights_of(&["load", "exists"], &[Read]).role(Role::Later),

    row(Id::Multi, "multi", 1, TRANSACTIONS, NOSCRIPT | ANY_STATE | FAST | ALLOW_BUSY, "1.2.0", "Start a transaction")
        .level(LEVEL_WITH_TYPES).rights(&[]),
    row(Id::Exec, "exec", 1, TRANSACTIONS, NOSCRIPT | ANY_STATE | FAST | ALLOW_BUSY, "1.2.0", "Execute all commands of a transaction")
        .level(LEVEL_WITH_TYPES).rights(&[]),
    row(Id::Discard, "discard", 1, TRANSACTIONS, NOSCRIPT | ANY_STATE | FAST | ALLOW_BUSY, "2.0.0", "Discard a transaction")
        .level(LEVEL_WITH_TYPES).rights(&[]),
    row(Id::Watch, "watch", -2, TRANSACTIONS, NOSCRIPT | ANY_STATE | FAST | ALLOW_BUSY, "2.2.0",
        "Monitor changes to keys to determine the execution of a transaction").keys(1, -1, 1, RO).level(LEVEL_WITH_TYPES),
    row(Id::Unwatch, "unwatch", 1, TRANSACTIONS, NOSCRIPT | ANY_STATE | FAST | ALLOW_BUSY, "2.2.0", "Forget about watched keys")
        .level(LEVEL_WITH_TYPES).rights(&[]).role(Role::Later),

    row(Id::Ttl(Unit::Seconds), "ttl", 2, GENERIC, READONLY | FAST, "1.0.0", "Get the time to live or the expiry time of a key")
        .key(RO_ACCESS),
    row(Id::Ttl(Unit::Millis), "pttl", 2, GENERIC, READONLY | FAST, "2.6.0", "Get the time to live or the expiry time of a key")
        .key(RO_ACCESS),
    row(Id::Ttl(Unit::SecondsAt), "expiretime", 2, GENERIC, READONLY | FAST, "7.0.0", "Get the time to live or the expiry time of a key")
        .key(RO_ACCESS),
    row(Id::Ttl(Unit::MillisAt), "pexpiretime", 2, GENERIC, READONLY | FAST, "7.0.0", "Get the time to live or the expiry time of a key")
        .key(RO_ACCESS),
    row(Id::Expire(Unit::Seconds), "expire", -3, GENERIC, WRITE | FAST, "1.0.0", "Set the time to live or the expiry time of a key")
        .key(RW_UPDATE).level(LEVEL_WITH_TIME),
    row(Id::Expire(Unit::Millis), "pexpire", -3, GENERIC, WRITE | FAST, "2.6.0", "Set the time to live or the expiry time of a key")
        .key(RW_UPDATE).level(LEVEL_WITH_TIME),
    row(Id::Expire(Unit::SecondsAt), "expireat", -3, GENERIC, WRITE | FAST, "1.2.0", "Set the time to live or the expiry time of a key")
        .key(RW_UPDATE).level(LEVEL_WITH_TIME),
    row(Id::Expire(Unit::MillisAt), "pexpireat", -3, GENERIC, WRITE | FAST, "2.6.0", "Set the time to live or the expiry time of a key")
        .key(RW_UPDATE).level(LEVEL_WITH_TIME),
    row(Id::SetEx(Unit::Seconds), "setex", 4, STRING, WRITE | DENYOOM, "2.0.0", "Set a value and its time to live in seconds")
        .key(OW_UPDATE).level(LEVEL_WITH_TIME),
    row(Id::SetEx(Unit::Millis), "psetex", 4, STRING, WRITE | DENYOOM, "2.6.0", "Set a value and its time to live in milliseconds")
        .key(OW_UPDATE).level(LEVEL_WITH_TIME),
    row(Id::GetEx, "getex", -2, STRING, WRITE | FAST, "6.2.0", "Get a value and set or remove its time to live")
        .key(RW_ACCESS_UPDATE).level(LEVEL_WITH_TIME),
    row(Id::GetDel, "getdel", 2, STRING, WRITE | FAST, "6.2.0", "Get a value and delete its key")
        .key(RW_ACCESS_DELETE).level(LEVEL_WITH_TIME),
    row(Id::Append, "append", 3, STRING, WRITE | DENYOOM | FAST, "2.0.0", "Append a value to a key").key(RW_INSERT).level(LEVEL_WITH_TIME),
    row(Id::SetRange, "setrange", 4, STRING, WRITE | DENYOOM, "2.2.0", "Overwrite part of a value, starting at an offset")
        .key(RW_UPDATE).level(LEVEL_WITH_TIME),
    row(Id::IncrByFloat, "incrbyfloat", 3, STRING, WRITE | DENYOOM | FAST, "2.6.0", "Increment the decimal value of a key")
        .key(RW_ACCESS_UPDATE).level(LEVEL_WITH_TIME),
    row(Id::MSetNx, "msetnx", -3, STRING, WRITE | DENYOOM, "1.0.1", "Set multiple keys to multiple values, only if none of them exists")
        .keys(1, -1, 2, OW_INSERT).level(LEVEL_WITH_TIME),

    row(Id::Scan, "scan", -2, GENERIC, READONLY | IN_SCRIPTS, "2.8.0", "Iterate over the keys of the groups that this node leads")
        .tips(&[ANY_OUTPUT, SPECIAL_REQUEST]).rights(&[Read]).role(Role::Survey),
    row(Id::Keys, "keys", 2, GENERIC, READONLY | IN_SCRIPTS, "1.0.0", "Find all keys of this node that match a pattern")
        .acl(&["@keyspace", "@read", "@slow", "@dangerous"]).tips(&[ALL_SHARDS, ANY_ORDER]).rights(&[Read]).role(Role::Survey),
    row(Id::Flush, "flushall", -1, SERVER, WRITE, "1.0.0", "Remove all keys of the groups that this node leads")
        .level(LEVEL_WITH_TIME).acl(&["@keyspace", "@write", "@slow", "@dangerous"]).tips(&[ALL_SHARDS, ALL_SUCCEEDED])
        .rights(&[Write, Admin]),
    row(Id::Flush, "flushdb", -1, SERVER, WRITE, "1.0.0", "Remove all keys of the groups that this node leads")
        .level(LEVEL_WITH_TIME).acl(&["@keyspace", "@write", "@slow", "@dangerous"]).tips(&[ALL_SHARDS, ALL_SUCCEEDED])
        .rights(&[Write, Admin]),
    row(Id::Persist, "persist", 2, GENERIC, WRITE | FAST, "2.2.0", "Remove the time to live of a key").key(RW_UPDATE),
    row(Id::DbSize, "dbsize", 1, SERVER, READONLY | FAST | IN_SCRIPTS, "1.0.0", "Return the number of keys in the selected database")
        .acl(&["@keyspace", "@read", "@fast"]).tips(&[ALL_SHARDS, AGG_SUM]).rights(&[Read]).role(Role::Survey),
    row(Id::Wait, "wait", 3, GENERIC, NOSCRIPT, "3.0.0", "Wait for the synchronous replication of all earlier writes")
        .acl(&["@slow", "@connection"]).tips(&[ALL_SHARDS, AGG_MIN]).rights(&[]).role(Role::Later),

    row(Id::Subscribe(Kind::Channel), "subscribe", -2, CHANNELS, PUBSUB | NOSCRIPT | ANY_STATE | WHILE_SUBSCRIBED, "2.0.0",
        "Listen to channels").level(levels::MAIL).rights(&[Read]),
    row(Id::Unsubscribe(Kind::Channel), "unsubscribe", -1, CHANNELS, PUBSUB | NOSCRIPT | ANY_STATE | WHILE_SUBSCRIBED, "2.0.0",
        "Stop listening to channels").level(levels::MAIL).rights(&[]),
    row(Id::Subscribe(Kind::Pattern), "psubscribe", -2, CHANNELS, PUBSUB | NOSCRIPT | ANY_STATE | WHILE_SUBSCRIBED, "2.0.0",
        "Listen to the channels that match patterns").level(levels::MAIL).rights(&[Read]),
    row(Id::Unsubscribe(Kind::Pattern), "punsubscribe", -1, CHANNELS, PUBSUB | NOSCRIPT | ANY_STATE | WHILE_SUBSCRIBED, "2.0.0",
        "Stop listening to patterns").level(levels::MAIL).rights(&[]),
    row(Id::Subscribe(Kind::Shard), "ssubscribe", -2, CHANNELS, PUBSUB | NOSCRIPT | ANY_STATE | WHILE_SUBSCRIBED, "7.0.0",
        "Listen to shard channels").keys(1, -1, 1, NOT_KEY).level(levels::MAIL).rights(&[Read]),
    row(Id::Unsubscribe(Kind::Shard), "sunsubscribe", -1, CHANNELS, PUBSUB | NOSCRIPT | ANY_STATE | WHILE_SUBSCRIBED, "7.0.0",
        "Stop listening to shard channels").keys(1, -1, 1, NOT_KEY).level(levels::MAIL).rights(&[]),
    row(Id::Publish(false), "publish", 3, CHANNELS, PUBSUB | ANY_STATE | FAST | IN_SCRIPTS, "2.0.0",
        "Send a message to a channel's subscribers on all nodes").level(levels::MAIL).rights(&[Write]).role(Role::Later),
    row(Id::Publish(true), "spublish", 3, CHANNELS, PUBSUB | ANY_STATE | FAST | IN_SCRIPTS, "7.0.0",
        "Send a message to a shard channel's subscribers").key(NOT_KEY).level(levels::MAIL).rights(&[Write]).role(Role::Later),
    row(Id::PubSub, "pubsub", -2, CHANNELS, FULL_NAME_IF_SUBSCRIBED, "2.8.0",
        "CHANNELS, NUMSUB, NUMPAT, SHARDCHANNELS and SHARDNUMSUB: this node's subscriptions").level(levels::MAIL).rights(&[Read])
        .role(Role::Later),

    row(Id::Reset, "reset", 1, CONNECTION, FIRST_CONTACT | WHILE_SUBSCRIBED, "6.2.0", "Return the connection to its initial state")
        .rights(&[]),
    row(Id::Ping, "ping", -1, CONNECTION, FAST | IN_SCRIPTS | WHILE_SUBSCRIBED, "1.0.0", "Ping the server")
        .tips(&[ALL_SHARDS, ALL_SUCCEEDED]).rights(&[]).role(Role::Later),
    row(Id::Echo, "echo", 2, CONNECTION, ANY_STATE | FAST | IN_SCRIPTS, "1.0.0", "Echo the given string").rights(&[]).role(Role::Later),
    row(Id::Hello, "hello", -1, CONNECTION, FIRST_CONTACT, "6.0.0", "Select the protocol and get information about the server").rights(&[]),
    row(Id::Auth, "auth", -2, CONNECTION, FIRST_CONTACT, "1.0.0", "Log in").rights(&[]),
    row(Id::Acl, "acl", -2, SERVER, FULL_NAME, "6.0.0", "WHOAMI, CAT, USERS, LIST and GETUSER: the accounts")
        .rights_of(&["whoami", "cat", "help"], &[]).role(Role::Later),
    row(Id::Quit, "quit", -1, CONNECTION, FIRST_CONTACT | WHILE_SUBSCRIBED, "1.0.0", "Close the connection").rights(&[]),
    row(Id::Select, "select", 2, CONNECTION, ANY_STATE | FAST | IN_SCRIPTS, "1.0.0", "Change the selected database; only 0 exists")
        .rights(&[]).role(Role::Later),
    row(Id::Client, "client", -2, CONNECTION, FULL_NAME, "2.4.0", "Inspect and manage client connections")
        .acl(&["@slow"]).rights(&[]).rights_of(&["list", "kill", "unblock"], &[Admin]).role(Role::Later),
    row(Id::Command, "command", -1, SERVER, ANY_STATE, "2.8.13", "Describe the commands")
        .acl(&["@slow", "@connection"]).tips(&[ANY_ORDER]).rights(&[]).role(Role::Later),
    row(Id::Config, "config", -2, SERVER, FULL_NAME, "2.0.0", "Read the configuration").rights_of(&["get"], &[]).role(Role::Later),
    row(Id::Info, "info", -1, SERVER, ANY_STATE | IN_SCRIPTS, "1.0.0", "Get information and statistics about the server")
        .acl(&["@slow", "@dangerous"]).tips(&[ANY_OUTPUT, ALL_SHARDS, SPECIAL_RESPONSE]).rights(&[]).role(Role::Later),
    row(Id::Cluster, "cluster", -2, CLUSTER, FULL_NAME_IF_SUBSCRIBED, "3.0.0", "Nodes, slots and state of the cluster")
        .rights(&[]).role(Role::Later),
    row(Id::ReadOnly, "readonly", 1, CLUSTER, ANY_STATE | FAST, "3.0.0", "Allow stale reads from groups that this node does not lead")
        .acl(&["@fast", "@connection"]).rights(&[]).role(Role::Later),
    row(Id::ReadWrite, "readwrite", 1, CLUSTER, ANY_STATE | FAST, "3.0.0", "End READONLY")
        .acl(&["@fast", "@connection"]).rights(&[]).role(Role::Later),
    row(Id::Logdrive, "logdrive", -2, SERVER, FULL_NAME_IF_DENIED, "1.0.0",
        "STATUS: this node's counters as JSON; DIGEST group: a digest of its local state; GROUP, NODE: see `logdrive group`; MAINTAIN: for `logdrive backup` and `recover`")
        .rights_of(&["status", "report", "slow", "stages"], &[]),

    row(Id::Blocking(LPop), "blpop", -3, LIST, WRITE | NOSCRIPT | BLOCKING, "2.0.0",
        "Remove and return the first element of a list, or wait for one").keys(1, -2, 1, RW_ACCESS_DELETE).level(levels::BLOCKING_COMMANDS),
    row(Id::Blocking(RPop), "brpop", -3, LIST, WRITE | NOSCRIPT | BLOCKING, "2.0.0",
        "Remove and return the last element of a list, or wait for one").keys(1, -2, 1, RW_ACCESS_DELETE).level(levels::BLOCKING_COMMANDS),
    row(Id::Blocking(LMove), "blmove", 6, LIST, WRITE | DENYOOM | NOSCRIPT | BLOCKING, "6.2.0",
        "Move an element from one list to another, or wait for one").keys(1, 2, 1, RW_ACCESS_DELETE).level(levels::BLOCKING_COMMANDS),
    row(Id::Blocking(RPopLPush), "brpoplpush", 4, LIST, WRITE | DENYOOM | NOSCRIPT | BLOCKING, "2.2.0",
        "Move the last element of a list to another, or wait for one").keys(1, 2, 1, RW_ACCESS_DELETE).level(levels::BLOCKING_COMMANDS),
    row(Id::Blocking(LMPop), "blmpop", -5, LIST, WRITE | BLOCKING, "7.0.0",
        "Remove and return elements of one of some lists, or wait for one").counted_keys(2, RW_ACCESS_DELETE).level(levels::BLOCKING_COMMANDS),
    row(Id::Blocking(ZPopMin), "bzpopmin", -3, SORTED_SET, WRITE | NOSCRIPT | BLOCKING | FAST, "5.0.0",
        "Remove and return the lowest member, or wait for one").keys(1, -2, 1, RW_ACCESS_DELETE).level(levels::BLOCKING_COMMANDS),
    row(Id::Blocking(ZPopMax), "bzpopmax", -3, SORTED_SET, WRITE | NOSCRIPT | BLOCKING | FAST, "5.0.0",
        "Remove and return the highest member, or wait for one").keys(1, -2, 1, RW_ACCESS_DELETE).level(levels::BLOCKING_COMMANDS),
    row(Id::Blocking(ZMPop), "bzmpop", -5, SORTED_SET, WRITE | BLOCKING, "7.0.0",
        "Remove and return members of one of some sorted sets, or wait for one").counted_keys(2, RW_ACCESS_DELETE).level(levels::BLOCKING_COMMANDS),

    call(HSet, HASH, WRITE | DENYOOM, "2.0.0", "Set the values of fields of a hash").key(RW_UPDATE),
    call(HSetNx, HASH, WRITE | DENYOOM, "2.0.0", "Set the value of a field of a hash only when the field doesn't exist").key(RW_UPDATE),
    call(HGet, HASH, READONLY, "2.0.0", "Get the value of a field of a hash").key(RO_ACCESS),
    call(HMGet, HASH, READONLY, "2.0.0", "Get the values of fields of a hash").key(RO_ACCESS),
    call(HGetAll, HASH, READONLY, "2.0.0", "Get all fields and values of a hash").key(RO_ACCESS),
    call(HKeys, HASH, READONLY, "2.0.0", "Get all fields of a hash").key(RO_ACCESS),
    call(HVals, HASH, READONLY, "2.0.0", "Get all values of a hash").key(RO_ACCESS),
    call(HDel, HASH, WRITE, "2.0.0", "Delete fields of a hash").key(RW_DELETE),
    call(HLen, HASH, READONLY, "2.0.0", "Get the number of fields of a hash").key(RO_ACCESS),
    call(HExists, HASH, READONLY, "2.0.0", "Determine if a field of a hash exists").key(RO_ACCESS),
    call(HStrLen, HASH, READONLY, "3.2.0", "Get the length of the value of a field").key(RO_ACCESS),
    call(HIncrBy, HASH, WRITE | DENYOOM, "2.0.0", "Increment the integer value of a field of a hash").key(RW_UPDATE),
    call(HIncrByFloat, HASH, WRITE | DENYOOM, "2.6.0", "Increment the decimal value of a field of a hash").key(RW_UPDATE),
    call(HRandField, HASH, READONLY, "6.2.0", "Get random fields of a hash").key(RO_ACCESS),
    call(HScan, HASH, READONLY, "2.8.0", "Iterate over the fields and values of a hash").key(RO_ACCESS),

    call(SAdd, SET, WRITE | DENYOOM, "1.0.0", "Add members to a set").key(RW_UPDATE),
    call(SRem, SET, WRITE, "1.0.0", "Remove members from a set").key(RW_DELETE),
    call(SMembers, SET, READONLY, "1.0.0", "Get all members of a set").key(RO_ACCESS),
    call(SIsMember, SET, READONLY, "1.0.0", "Determine if a value is a member of a set").key(RO_ACCESS),
    call(SMIsMember, SET, READONLY, "6.2.0", "Determine which values are members of a set").key(RO_ACCESS),
    call(SCard, SET, READONLY, "1.0.0", "Get the number of members of a set").key(RO_ACCESS),
    call(SPop, SET, WRITE, "1.0.0", "Remove and return random members of a set").key(RW_DELETE),
    call(SRandMember, SET, READONLY, "1.0.0", "Get random members of a set").key(RO_ACCESS),
    call(SMove, SET, WRITE | DENYOOM, "1.0.0", "Move a member from one set to another").keys(1, 2, 1, RW_UPDATE),
    call(SInter, SET, READONLY, "1.0.0", "Get the intersection of sets").keys(1, -1, 1, RO_ACCESS),
    call(SUnion, SET, READONLY, "1.0.0", "Get the union of sets").keys(1, -1, 1, RO_ACCESS),
    call(SDiff, SET, READONLY, "1.0.0", "Get the difference of sets").keys(1, -1, 1, RO_ACCESS),
    call(SInterStore, SET, WRITE | DENYOOM, "1.0.0", "Store the intersection of sets").keys(1, -1, 1, RW_UPDATE),
    call(SUnionStore, SET, WRITE | DENYOOM, "1.0.0", "Store the union of sets").keys(1, -1, 1, RW_UPDATE),
    call(SDiffStore, SET, WRITE | DENYOOM, "1.0.0", "Store the difference of sets").keys(1, -1, 1, RW_UPDATE),
    call(SInterCard, SET, READONLY, "7.0.0", "Count the members in the intersection of sets").counted_keys(1, RO_ACCESS),
    call(SScan, SET, READONLY, "2.8.0", "Iterate over the members of a set").key(RO_ACCESS),

    call(LPush, LIST, WRITE | DENYOOM, "1.0.0", "Add elements to the beginning of a list").key(RW_UPDATE),
    call(RPush, LIST, WRITE | DENYOOM, "1.0.0", "Add elements to the end of a list").key(RW_UPDATE),
    call(LPushX, LIST, WRITE | DENYOOM, "2.2.0", "Add elements to the beginning of a list only when it exists").key(RW_UPDATE),
    call(RPushX, LIST, WRITE | DENYOOM, "2.2.0", "Add elements to the end of a list only when it exists").key(RW_UPDATE),
    call(LPop, LIST, WRITE, "1.0.0", "Remove and return the first elements of a list").key(RW_DELETE),
    call(RPop, LIST, WRITE, "1.0.0", "Remove and return the last elements of a list").key(RW_DELETE),
    call(LLen, LIST, READONLY, "1.0.0", "Get the length of a list").key(RO_ACCESS),
    call(LIndex, LIST, READONLY, "1.0.0", "Get an element of a list by its index").key(RO_ACCESS),
    call(LRange, LIST, READONLY, "1.0.0", "Get a range of elements of a list").key(RO_ACCESS),
    call(LSet, LIST, WRITE | DENYOOM, "1.0.0", "Set the value of an element of a list by its index").key(RW_UPDATE),
    call(LInsert, LIST, WRITE | DENYOOM, "2.2.0", "Insert an element before or after another in a list").key(RW_UPDATE),
    call(LRem, LIST, WRITE, "1.0.0", "Remove elements from a list").key(RW_DELETE),
    call(LTrim, LIST, WRITE, "1.0.0", "Trim a list to a range").key(RW_DELETE),
    call(LPos, LIST, READONLY, "6.0.6", "Get the index of matching elements of a list").key(RO_ACCESS),
    call(LMove, LIST, WRITE | DENYOOM, "6.2.0", "Move an element from one list to another").keys(1, 2, 1, RW_UPDATE),
    call(RPopLPush, LIST, WRITE | DENYOOM, "1.2.0", "Move the last element of a list to the beginning of another one")
        .keys(1, 2, 1, RW_UPDATE),
    call(LMPop, LIST, WRITE, "7.0.0", "Remove and return elements of the first non-empty list").counted_keys(1, RW_ACCESS_DELETE),

    call(ZAdd, SORTED_SET, WRITE | DENYOOM, "1.2.0", "Add members to a sorted set, or update their scores").key(RW_UPDATE),
    call(ZRem, SORTED_SET, WRITE, "1.2.0", "Remove members from a sorted set").key(RW_DELETE),
    call(ZScore, SORTED_SET, READONLY, "1.2.0", "Get the score of a member of a sorted set").key(RO_ACCESS),
    call(ZMScore, SORTED_SET, READONLY, "6.2.0", "Get the scores of members of a sorted set").key(RO_ACCESS),
    call(ZIncrBy, SORTED_SET, WRITE | DENYOOM, "1.2.0", "Increment the score of a member of a sorted set").key(RW_UPDATE),
    call(ZCard, SORTED_SET, READONLY, "1.2.0", "Get the number of members of a sorted set").key(RO_ACCESS),
    call(ZRank, SORTED_SET, READONLY, "2.0.0", "Get the index of a member of a sorted set").key(RO_ACCESS),
    call(ZRevRank, SORTED_SET, READONLY, "2.0.0", "Get the index of a member of a sorted set, in descending order").key(RO_ACCESS),
    call(ZRandMember, SORTED_SET, READONLY, "6.2.0", "Get random members of a sorted set").key(RO_ACCESS),
    call(ZScan, SORTED_SET, READONLY, "2.8.0", "Iterate over the members and scores of a sorted set").key(RO_ACCESS),
    call(ZPopMin, SORTED_SET, WRITE, "5.0.0", "Remove and return the members with the lowest scores").key(RW_DELETE),
    call(ZPopMax, SORTED_SET, WRITE, "5.0.0", "Remove and return the members with the highest scores").key(RW_DELETE),
    call(ZMPop, SORTED_SET, WRITE, "7.0.0", "Remove and return members of the first non-empty sorted set").counted_keys(1, RW_ACCESS_DELETE),
    call(ZCount, SORTED_SET, READONLY, "2.0.0", "Count the members of a sorted set within a range of scores").key(RO_ACCESS),
    call(ZLexCount, SORTED_SET, READONLY, "2.8.9", "Count the members of a sorted set within a lexicographical range").key(RO_ACCESS),
    call(ZRange, SORTED_SET, READONLY, "1.2.0", "Get a range of members of a sorted set").key(RO_ACCESS),
    call(ZRevRange, SORTED_SET, READONLY, "1.2.0", "Get a range of members of a sorted set, in descending order").key(RO_ACCESS),
    call(ZRangeByScore, SORTED_SET, READONLY, "1.0.5", "Get the members of a sorted set within a range of scores").key(RO_ACCESS),
    call(ZRevRangeByScore, SORTED_SET, READONLY, "2.2.0", "Get the members of a sorted set within a range of scores, in descending order")
        .key(RO_ACCESS),
    call(ZRangeByLex, SORTED_SET, READONLY, "2.8.9", "Get the members of a sorted set within a lexicographical range").key(RO_ACCESS),
    call(ZRevRangeByLex, SORTED_SET, READONLY, "2.8.9",
        "Get the members of a sorted set within a lexicographical range, in descending order").key(RO_ACCESS),
    call(ZRangeStore, SORTED_SET, WRITE | DENYOOM, "6.2.0", "Store a range of members of a sorted set").keys(1, 2, 1, RW_UPDATE),
    call(ZRemRangeByRank, SORTED_SET, WRITE, "2.0.0", "Remove the members of a sorted set within a range of indexes").key(RW_DELETE),
    call(ZRemRangeByScore, SORTED_SET, WRITE, "1.2.0", "Remove the members of a sorted set within a range of scores").key(RW_DELETE),
    call(ZRemRangeByLex, SORTED_SET, WRITE, "2.8.9", "Remove the members of a sorted set within a lexicographical range").key(RW_DELETE),
    call(ZUnion, SORTED_SET, READONLY, "6.2.0", "Get the union of sorted sets").counted_keys(1, RO_ACCESS),
    call(ZInter, SORTED_SET, READONLY, "6.2.0", "Get the intersection of sorted sets").counted_keys(1, RO_ACCESS),
    call(ZDiff, SORTED_SET, READONLY, "6.2.0", "Get the difference of sorted sets").counted_keys(1, RO_ACCESS),
    call(ZUnionStore, SORTED_SET, WRITE | DENYOOM, "2.0.0", "Store the union of sorted sets").key(RW_UPDATE).counted_keys(2, RW_UPDATE),
    call(ZInterStore, SORTED_SET, WRITE | DENYOOM, "2.0.0", "Store the intersection of sorted sets")
        .key(RW_UPDATE).counted_keys(2, RW_UPDATE),
    call(ZDiffStore, SORTED_SET, WRITE | DENYOOM, "6.2.0", "Store the difference of sorted sets").key(RW_UPDATE).counted_keys(2, RW_UPDATE),
    call(ZInterCard, SORTED_SET, READONLY, "7.0.0", "Count the members in the intersection of sorted sets").counted_keys(1, RO_ACCESS),

    call(XAdd, STREAM, WRITE | DENYOOM | FAST, "5.0.0", "Append an entry to a stream").key(RW_UPDATE),
    call(XLen, STREAM, READONLY | FAST, "5.0.0", "Get the number of entries of a stream").key(RO_ACCESS),
    call(XRange, STREAM, READONLY, "5.0.0", "Get the entries of a stream within a range of IDs").key(RO_ACCESS),
    call(XRevRange, STREAM, READONLY, "5.0.0", "Get the entries of a stream within a range of IDs, newest first").key(RO_ACCESS),
    call(XDel, STREAM, WRITE | FAST, "5.0.0", "Remove entries from a stream").key(RW_DELETE),
    call(XTrim, STREAM, WRITE, "5.0.0", "Remove the oldest entries of a stream").key(RW_DELETE),
    call(XRead, STREAM, READONLY | BLOCKING, "5.0.0", "Get the entries of streams after the given IDs").keys(0, 0, 0, RO_ACCESS),
    call(XSetId, STREAM, WRITE | DENYOOM | FAST, "5.0.0", "Set the last ID and the counters of a stream").key(RW_UPDATE),
    call(XGroup, STREAM, WRITE | DENYOOM, "5.0.0",
        "CREATE, SETID, DESTROY, CREATECONSUMER and DELCONSUMER: the consumer groups of a stream").keys(2, 2, 1, RW_UPDATE)
        .subcommands(&[("create", -5), ("setid", -5), ("destroy", 4), ("createconsumer", 5), ("delconsumer", 5), ("help", 2)]),
    call(XReadGroup, STREAM, WRITE | BLOCKING, "5.0.0", "Deliver new or pending entries to a consumer").keys(0, 0, 0, RW_UPDATE),
    call(XAck, STREAM, WRITE | FAST, "5.0.0", "Acknowledge entries that a consumer group has delivered").key(RW_UPDATE),
    call(XPending, STREAM, READONLY, "5.0.0", "Get the entries that were delivered and not acknowledged").key(RO_ACCESS),
    call(XClaim, STREAM, WRITE | FAST, "5.0.0", "Hand the given pending entries to another consumer").key(RW_UPDATE),
    call(XAutoClaim, STREAM, WRITE | FAST, "6.2.0", "Hand idle pending entries to another consumer").key(RW_DELETE),
    call(XInfo, STREAM, READONLY, "5.0.0", "STREAM, GROUPS and CONSUMERS: the state of a stream")
        .keys(2, 2, 1, RO_ACCESS).subcommands(&[("stream", -3), ("groups", 3), ("consumers", 4), ("help", 2)]),

    call(Rename, GENERIC, WRITE, "1.0.0", "Rename a key, replacing the destination").keys(1, 2, 1, RW_ACCESS_DELETE),
    call(RenameNx, GENERIC, WRITE | FAST, "1.0.0", "Rename a key unless the destination exists").keys(1, 2, 1, RW_ACCESS_DELETE),
    call(Copy, GENERIC, WRITE | DENYOOM, "6.2.0", "Copy a key with its expiry").keys(1, 2, 1, RW_ACCESS_UPDATE),
    call(SetBit, BITMAP, WRITE | DENYOOM, "2.2.0", "Set or clear one bit of a string").key(RW_ACCESS_UPDATE),
    call(GetBit, BITMAP, READONLY | FAST, "2.2.0", "Get one bit of a string").key(RO_ACCESS),
    call(BitCount, BITMAP, READONLY, "2.6.0", "Count the bits of a string that are set").key(RO_ACCESS),
    call(BitPos, BITMAP, READONLY, "2.8.7", "Find the first bit of a string that is set or clear").key(RO_ACCESS),
    call(BitOp, BITMAP, WRITE | DENYOOM, "2.6.0", "Store the bitwise combination of strings").keys(2, -1, 1, RW_ACCESS_UPDATE),
    call(BitField, BITMAP, WRITE | DENYOOM, "3.2.0", "Get, set and increment integers within a string").key(RW_ACCESS_UPDATE),
    call(BitFieldRo, BITMAP, READONLY | FAST, "6.0.0", "Get integers within a string").key(RO_ACCESS),
    call(HSet, HASH, WRITE | DENYOOM, "2.0.0", "Set the values of fields of a hash").key(RW_UPDATE).named(Id::HMSet, "hmset"),
];
