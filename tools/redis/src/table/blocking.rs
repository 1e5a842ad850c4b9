//! The entries of the blocking pops.

use logdrive::kv::Operation;
use logdrive::node::LEVEL_WITH_LIMITS;

use super::command::{Command, Id};

const TAKES: &[&str] = &["RW", "access", "delete"];
const LIST: &[&str] = &["@write", "@list", "@slow", "@blocking"];
const MOVES: &[&str] = &["write", "denyoom", "noscript", "blocking"];

const fn blocking(operation: Operation, name: &'static str, arity: i64, summary: &'static str) -> Command {
    let group = if name.as_bytes()[1] == b'z' { "sorted-set" } else { "list" };
    Command::new(Id::Blocking(operation), name, arity, group, summary).needs_level(LEVEL_WITH_LIMITS)
}

const fn list_pop(operation: Operation, name: &'static str, summary: &'static str) -> Command {
    blocking(operation, name, -3, summary)
        .flags(&["write", "noscript", "blocking"], LIST)
        .keys(1, -2, 1, TAKES)
        .since("2.0.0")
}

const fn sorted_pop(operation: Operation, name: &'static str, summary: &'static str) -> Command {
    blocking(operation, name, -3, summary)
        .flags(&["write", "noscript", "blocking", "fast"], &["@write", "@sortedset", "@fast", "@blocking"])
        .keys(1, -2, 1, TAKES)
        .since("5.0.0")
}

pub(super) const COMMANDS: &[Command] = &[
    list_pop(Operation::LPop, "blpop", "Remove and return the first element of a list, or wait for one"),
    list_pop(Operation::RPop, "brpop", "Remove and return the last element of a list, or wait for one"),
    blocking(Operation::LMove, "blmove", 6, "Move an element from one list to another, or wait for one")
        .flags(MOVES, LIST)
        .keys(1, 2, 1, TAKES)
        .since("6.2.0"),
    blocking(
        Operation::RPopLPush,
        "brpoplpush",
        4,
        "Move the last element of a list to another, or wait for one",
    )
    .flags(MOVES, LIST)
    .keys(1, 2, 1, TAKES)
    .since("2.2.0"),
    blocking(
        Operation::LMPop,
        "blmpop",
        -5,
        "Remove and return elements of one of some lists, or wait for one",
    )
    .flags(&["write", "blocking"], LIST)
    .keys(0, 0, 0, TAKES)
    .counted_keys(2)
    .since("7.0.0"),
    sorted_pop(Operation::ZPopMin, "bzpopmin", "Remove and return the lowest member, or wait for one"),
    sorted_pop(Operation::ZPopMax, "bzpopmax", "Remove and return the highest member, or wait for one"),
    blocking(
        Operation::ZMPop,
        "bzmpop",
        -5,
        "Remove and return members of one of some sorted sets, or wait for one",
    )
    .flags(&["write", "blocking"], &["@write", "@sortedset", "@slow", "@blocking"])
    .keys(0, 0, 0, TAKES)
    .counted_keys(2)
    .since("7.0.0"),
];
