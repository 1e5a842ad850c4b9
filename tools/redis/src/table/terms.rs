//! The terms that the rows use: flags, families, kinds of key access, and tips.

/// A set of the flags below.
pub(crate) type Flags = u16;

/// The flags that `COMMAND` shows, from the lowest bit up.
pub(super) const FLAG_NAMES: &str =
    "write readonly denyoom pubsub noscript blocking loading stale fast no_auth no_mandatory_keys allow_busy";

pub(super) const WRITE: Flags = 1 << 0;
pub(super) const READONLY: Flags = 1 << 1;
pub(super) const DENYOOM: Flags = 1 << 2;
pub(super) const PUBSUB: Flags = 1 << 3;
pub(super) const NOSCRIPT: Flags = 1 << 4;
pub(super) const BLOCKING: Flags = 1 << 5;
pub(super) const LOADING: Flags = 1 << 6;
pub(super) const STALE: Flags = 1 << 7;
pub(super) const FAST: Flags = 1 << 8;
pub(super) const NO_AUTH: Flags = 1 << 9;
pub(super) const NO_MANDATORY_KEYS: Flags = 1 << 10;
pub(super) const ALLOW_BUSY: Flags = 1 << 11;
/// A script may call it even if it has no keys.
pub(super) const IN_SCRIPTS: Flags = 1 << 12;
/// A subscriber may send it in RESP2.
pub(crate) const WHILE_SUBSCRIBED: Flags = 1 << 13;
/// The error for a missing right names it as `command|subcommand`.
pub(crate) const FULL_NAME_IF_DENIED: Flags = 1 << 14;
/// The error for a subscriber names it as `command|subcommand`.
pub(crate) const FULL_NAME_IF_SUBSCRIBED: Flags = 1 << 15;

pub(super) const FULL_NAME: Flags = FULL_NAME_IF_DENIED | FULL_NAME_IF_SUBSCRIBED;
pub(super) const ANY_STATE: Flags = LOADING | STALE;
pub(super) const FIRST_CONTACT: Flags = NOSCRIPT | ANY_STATE | FAST | NO_AUTH | ALLOW_BUSY;

/// The ACL categories that a flag or a family implies, in the order of `COMMAND`.
pub(super) const CATEGORIES: &str = "@keyspace @read @write @set @sortedset @list @hash @string @bitmap @stream \
    @pubsub @fast @slow @blocking @connection @transaction @scripting";

/// What `COMMAND DOCS` calls a group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Family {
    pub(crate) name: &'static str,
    pub(super) category: Option<&'static str>,
}

pub(super) const GENERIC: Family = Family { name: "generic", category: Some("@keyspace") };
pub(super) const STRING: Family = Family { name: "string", category: Some("@string") };
pub(super) const BITMAP: Family = Family { name: "bitmap", category: Some("@bitmap") };
pub(super) const HASH: Family = Family { name: "hash", category: Some("@hash") };
pub(super) const SET: Family = Family { name: "set", category: Some("@set") };
pub(super) const LIST: Family = Family { name: "list", category: Some("@list") };
pub(super) const SORTED_SET: Family = Family { name: "sorted-set", category: Some("@sortedset") };
pub(super) const STREAM: Family = Family { name: "stream", category: Some("@stream") };
pub(super) const CONNECTION: Family = Family { name: "connection", category: Some("@connection") };
pub(super) const TRANSACTIONS: Family = Family { name: "transactions", category: Some("@transaction") };
pub(super) const SCRIPTING: Family = Family { name: "scripting", category: Some("@scripting") };
pub(super) const CHANNELS: Family = Family { name: "pubsub", category: None };
pub(super) const SERVER: Family = Family { name: "server", category: None };
pub(super) const CLUSTER: Family = Family { name: "cluster", category: None };

// What a command does with its keys.
pub(super) const NOT_KEY: &[&str] = &["not_key"];
pub(super) const OW_INSERT: &[&str] = &["OW", "insert"];
pub(super) const OW_UPDATE: &[&str] = &["OW", "update"];
pub(super) const RM_DELETE: &[&str] = &["RM", "delete"];
pub(super) const RO: &[&str] = &["RO"];
pub(super) const RO_ACCESS: &[&str] = &["RO", "access"];
pub(super) const RW_ACCESS_DELETE: &[&str] = &["RW", "access", "delete"];
pub(super) const RW_ACCESS_UPDATE: &[&str] = &["RW", "access", "update"];
pub(super) const RW_DELETE: &[&str] = &["RW", "delete"];
pub(super) const RW_INSERT: &[&str] = &["RW", "insert"];
pub(super) const RW_UPDATE: &[&str] = &["RW", "update"];
pub(super) const RW_VARIABLE: &[&str] = &["RW", "access", "update", "variable_flags"];

// Tips for cluster clients.
pub(super) const ANY_OUTPUT: &str = "nondeterministic_output";
pub(super) const ANY_ORDER: &str = "nondeterministic_output_order";
pub(super) const ALL_NODES: &str = "request_policy:all_nodes";
pub(super) const ALL_SHARDS: &str = "request_policy:all_shards";
pub(super) const MULTI_SHARD: &str = "request_policy:multi_shard";
pub(super) const SPECIAL_REQUEST: &str = "request_policy:special";
pub(super) const AGG_MIN: &str = "response_policy:agg_min";
pub(super) const AGG_SUM: &str = "response_policy:agg_sum";
pub(super) const ALL_SUCCEEDED: &str = "response_policy:all_succeeded";
pub(super) const SPECIAL_RESPONSE: &str = "response_policy:special";
