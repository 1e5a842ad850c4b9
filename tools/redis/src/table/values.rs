//! The entries of the operations that are not on a collection: renaming and copying a key, and the bit commands.

use logdrive::kv::Operation;

use super::command::{Command, Id};

/// `None` for any other operation.
pub(super) fn describe(operation: Operation) -> Option<Command> {
    let command = |group, since, summary| {
        Command::new(Id::Call(operation), operation.name(), operation.arity(), group, summary)
            .since(since)
            .needs_level(operation.level())
    };
    let write_bits =
        |since, summary| {
            command("bitmap", since, summary)
                .flags(&["write", "denyoom"], &["@write", "@bitmap", "@slow"])
                .keys(1, 1, 1, &["RW", "access", "update"])
        };
    let read_bits = |since, summary| {
        command("bitmap", since, summary).flags(&["readonly"], &["@read", "@bitmap", "@slow"]).keys(
            1,
            1,
            1,
            &["RO", "access"],
        )
    };
    let fast = |read: Command| read.flags(&["readonly", "fast"], &["@read", "@bitmap", "@fast"]);
    Some(match operation {
        Operation::Rename => command("generic", "1.0.0", "Rename a key, replacing the destination")
            .flags(&["write"], &["@keyspace", "@write", "@slow"])
            .keys(1, 2, 1, &["RW", "access", "delete"]),
        Operation::RenameNx => command("generic", "1.0.0", "Rename a key unless the destination exists")
            .flags(&["write", "fast"], &["@keyspace", "@write", "@fast"])
            .keys(1, 2, 1, &["RW", "access", "delete"]),
        Operation::Copy => command("generic", "6.2.0", "Copy a key with its expiry")
            .flags(&["write", "denyoom"], &["@keyspace", "@write", "@slow"])
            .keys(1, 2, 1, &["RW", "access", "update"]),
        Operation::SetBit => write_bits("2.2.0", "Set or clear one bit of a string"),
        Operation::BitField => write_bits("3.2.0", "Get, set and increment integers within a string"),
        Operation::BitOp => write_bits("2.6.0", "Store the bitwise combination of strings").keys(
            2,
            -1,
            1,
            &["RW", "access", "update"],
        ),
        Operation::GetBit => fast(read_bits("2.2.0", "Get one bit of a string")),
        Operation::BitFieldRo => fast(read_bits("6.0.0", "Get integers within a string")),
        Operation::BitCount => read_bits("2.6.0", "Count the bits of a string that are set"),
        Operation::BitPos => read_bits("2.8.7", "Find the first bit of a string that is set or clear"),
        _ => return None,
    })
}
