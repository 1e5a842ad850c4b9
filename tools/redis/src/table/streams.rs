//! The entries of the commands on streams.

use logdrive::kv::Operation::{self, *};

use super::command::{Command, Id};

const READS: &[&str] = &["readonly"];
const WRITES: &[&str] = &["write"];
const WRITES_FAST: &[&str] = &["write", "fast"];
const ADDS_FAST: &[&str] = &["write", "denyoom", "fast"];

const ACCESS: &[&str] = &["RO", "access"];
const UPDATE: &[&str] = &["RW", "update"];
const DELETE: &[&str] = &["RW", "delete"];

pub(super) fn describe(operation: Operation) -> Command {
    let (flags, access, summary): (&[&str], _, _) = match operation {
        XAdd => (ADDS_FAST, UPDATE, "Append an entry to a stream"),
        XLen => (&["readonly", "fast"], ACCESS, "Get the number of entries of a stream"),
        XRange => (READS, ACCESS, "Get the entries of a stream within a range of IDs"),
        XRevRange => (READS, ACCESS, "Get the entries of a stream within a range of IDs, newest first"),
        XDel => (WRITES_FAST, DELETE, "Remove entries from a stream"),
        XTrim => (WRITES, DELETE, "Remove the oldest entries of a stream"),
        XRead => (&["readonly", "blocking"], ACCESS, "Get the entries of streams after the given IDs"),
        XSetId => (ADDS_FAST, UPDATE, "Set the last ID and the counters of a stream"),
        XGroup => (
            &["write", "denyoom"],
            UPDATE,
            "CREATE, SETID, DESTROY, CREATECONSUMER and DELCONSUMER: the consumer groups of a stream",
        ),
        XReadGroup => (&["write", "blocking"], UPDATE, "Deliver new or pending entries to a consumer"),
        XAck => (WRITES_FAST, UPDATE, "Acknowledge entries that a consumer group has delivered"),
        XPending => (READS, ACCESS, "Get the entries that were delivered and not acknowledged"),
        XClaim => (WRITES_FAST, UPDATE, "Hand the given pending entries to another consumer"),
        XAutoClaim => (WRITES_FAST, DELETE, "Hand idle pending entries to another consumer"),
        _ => (READS, ACCESS, "STREAM, GROUPS and CONSUMERS: the state of a stream"),
    };
    let categories: &[&str] = match (operation, operation.is_write(), flags.contains(&"fast")) {
        (XRead, ..) => &["@read", "@stream", "@slow", "@blocking"],
        (XReadGroup, ..) => &["@write", "@stream", "@slow", "@blocking"],
        (_, true, true) => &["@write", "@stream", "@fast"],
        (_, true, false) => &["@write", "@stream", "@slow"],
        (_, false, true) => &["@read", "@stream", "@fast"],
        (_, false, false) => &["@read", "@stream", "@slow"],
    };
    let command = Command::new(Id::Call(operation), operation.name(), operation.arity(), "stream", summary)
        .flags(flags, categories)
        .since(if operation == XAutoClaim { "6.2.0" } else { "5.0.0" })
        .needs_level(operation.level());
    match operation {
        // Their keys follow the word STREAMS.
        XRead | XReadGroup => command.keys(0, 0, 0, access),
        XGroup | XInfo => command.keys(2, 2, 1, access),
        _ => command.keys(1, 1, 1, access),
    }
}
