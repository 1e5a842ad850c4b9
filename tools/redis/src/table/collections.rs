//! The entries of the commands on hashes, sets, lists and sorted sets.

use logdrive::kv::Operation;

use super::command::{Command, Id};

pub(super) fn commands() -> impl Iterator<Item = Command> {
    let hmset = describe(Operation::HSet).named(Id::HMSet, "hmset");
    Operation::ALL
        .iter()
        .filter(|operation| !operation.is_internal())
        .map(|operation| describe(*operation))
        .chain([hmset])
}

fn describe(operation: Operation) -> Command {
    if operation.is_on_streams() {
        return super::streams::describe(operation);
    }
    if let Some(command) = super::values::describe(operation) {
        return command;
    }
    let name = operation.name();
    let (group, categories): (_, &[&str]) = match (name.as_bytes()[0], operation.is_write()) {
        (b'h', true) => ("hash", &["@write", "@hash", "@slow"]),
        (b'h', false) => ("hash", &["@read", "@hash", "@slow"]),
        (b's', true) => ("set", &["@write", "@set", "@slow"]),
        (b's', false) => ("set", &["@read", "@set", "@slow"]),
        (b'z', true) => ("sorted-set", &["@write", "@sortedset", "@slow"]),
        (b'z', false) => ("sorted-set", &["@read", "@sortedset", "@slow"]),
        (_, true) => ("list", &["@write", "@list", "@slow"]),
        (_, false) => ("list", &["@read", "@list", "@slow"]),
    };
    let (flags, access): (&[&str], &[&str]) = match operation {
        _ if !operation.is_write() => (&["readonly"], &["RO", "access"]),
        _ if only_removes(operation) => (&["write"], &["RW", "delete"]),
        _ => (&["write", "denyoom"], &["RW", "update"]),
    };
    let (since, summary) = since_and_summary(operation);
    let command = Command::new(Id::Call(operation), name, operation.arity(), group, summary)
        .flags(flags, categories)
        .since(since)
        .needs_level(operation.level());
    match operation {
        Operation::SInterCard
        | Operation::LMPop
        | Operation::ZMPop
        | Operation::ZUnion
        | Operation::ZInter
        | Operation::ZDiff
        | Operation::ZInterCard => command.counted_keys(1),
        Operation::ZUnionStore | Operation::ZInterStore | Operation::ZDiffStore => {
            command.keys(1, 1, 1, access).counted_keys(2)
        }
        Operation::SInter
        | Operation::SUnion
        | Operation::SDiff
        | Operation::SInterStore
        | Operation::SUnionStore
        | Operation::SDiffStore => command.keys(1, -1, 1, access),
        Operation::SMove | Operation::LMove | Operation::RPopLPush | Operation::ZRangeStore => {
            command.keys(1, 2, 1, access)
        }
        _ => command.keys(1, 1, 1, access),
    }
}

/// Whether a command never needs more memory, and is therefore allowed when memory is full.
fn only_removes(operation: Operation) -> bool {
    matches!(
        operation,
        Operation::HDel
            | Operation::SRem
            | Operation::SPop
            | Operation::LPop
            | Operation::RPop
            | Operation::LMPop
            | Operation::LRem
            | Operation::LTrim
            | Operation::ZRem
            | Operation::ZPopMin
            | Operation::ZPopMax
            | Operation::ZMPop
            | Operation::ZRemRangeByRank
            | Operation::ZRemRangeByScore
            | Operation::ZRemRangeByLex
    )
}

/// The Redis version that introduced a command, and its summary.
fn since_and_summary(operation: Operation) -> (&'static str, &'static str) {
    match operation {
        Operation::HSet => ("2.0.0", "Set the values of fields of a hash"),
        Operation::HSetNx => {
            ("2.0.0", "Set the value of a field of a hash only when the field doesn't exist")
        }
        Operation::HGet => ("2.0.0", "Get the value of a field of a hash"),
        Operation::HMGet => ("2.0.0", "Get the values of fields of a hash"),
        Operation::HGetAll => ("2.0.0", "Get all fields and values of a hash"),
        Operation::HKeys => ("2.0.0", "Get all fields of a hash"),
        Operation::HVals => ("2.0.0", "Get all values of a hash"),
        Operation::HDel => ("2.0.0", "Delete fields of a hash"),
        Operation::HLen => ("2.0.0", "Get the number of fields of a hash"),
        Operation::HExists => ("2.0.0", "Determine if a field of a hash exists"),
        Operation::HStrLen => ("3.2.0", "Get the length of the value of a field"),
        Operation::HIncrBy => ("2.0.0", "Increment the integer value of a field of a hash"),
        Operation::HIncrByFloat => ("2.6.0", "Increment the decimal value of a field of a hash"),
        Operation::HRandField => ("6.2.0", "Get random fields of a hash"),
        Operation::HScan => ("2.8.0", "Iterate over the fields and values of a hash"),
        Operation::SAdd => ("1.0.0", "Add members to a set"),
        Operation::SRem => ("1.0.0", "Remove members from a set"),
        Operation::SMembers => ("1.0.0", "Get all members of a set"),
        Operation::SIsMember => ("1.0.0", "Determine if a value is a member of a set"),
        Operation::SMIsMember => ("6.2.0", "Determine which values are members of a set"),
        Operation::SCard => ("1.0.0", "Get the number of members of a set"),
        Operation::SPop => ("1.0.0", "Remove and return random members of a set"),
        Operation::SRandMember => ("1.0.0", "Get random members of a set"),
        Operation::SMove => ("1.0.0", "Move a member from one set to another"),
        Operation::SInter => ("1.0.0", "Get the intersection of sets"),
        Operation::SUnion => ("1.0.0", "Get the union of sets"),
        Operation::SDiff => ("1.0.0", "Get the difference of sets"),
        Operation::SInterStore => ("1.0.0", "Store the intersection of sets"),
        Operation::SUnionStore => ("1.0.0", "Store the union of sets"),
        Operation::SDiffStore => ("1.0.0", "Store the difference of sets"),
        Operation::SInterCard => ("7.0.0", "Count the members in the intersection of sets"),
        Operation::SScan => ("2.8.0", "Iterate over the members of a set"),
        Operation::LPush => ("1.0.0", "Add elements to the beginning of a list"),
        Operation::RPush => ("1.0.0", "Add elements to the end of a list"),
        Operation::LPushX => ("2.2.0", "Add elements to the beginning of a list only when it exists"),
        Operation::RPushX => ("2.2.0", "Add elements to the end of a list only when it exists"),
        Operation::LPop => ("1.0.0", "Remove and return the first elements of a list"),
        Operation::RPop => ("1.0.0", "Remove and return the last elements of a list"),
        Operation::LLen => ("1.0.0", "Get the length of a list"),
        Operation::LIndex => ("1.0.0", "Get an element of a list by its index"),
        Operation::LRange => ("1.0.0", "Get a range of elements of a list"),
        Operation::LSet => ("1.0.0", "Set the value of an element of a list by its index"),
        Operation::LInsert => ("2.2.0", "Insert an element before or after another in a list"),
        Operation::LRem => ("1.0.0", "Remove elements from a list"),
        Operation::LTrim => ("1.0.0", "Trim a list to a range"),
        Operation::LPos => ("6.0.6", "Get the index of matching elements of a list"),
        Operation::LMove => ("6.2.0", "Move an element from one list to another"),
        Operation::RPopLPush => ("1.2.0", "Move the last element of a list to the beginning of another one"),
        Operation::LMPop => ("7.0.0", "Remove and return elements of the first non-empty list"),
        Operation::ZAdd => ("1.2.0", "Add members to a sorted set, or update their scores"),
        Operation::ZRem => ("1.2.0", "Remove members from a sorted set"),
        Operation::ZScore => ("1.2.0", "Get the score of a member of a sorted set"),
        Operation::ZMScore => ("6.2.0", "Get the scores of members of a sorted set"),
        Operation::ZIncrBy => ("1.2.0", "Increment the score of a member of a sorted set"),
        Operation::ZCard => ("1.2.0", "Get the number of members of a sorted set"),
        Operation::ZRank => ("2.0.0", "Get the index of a member of a sorted set"),
        Operation::ZRevRank => ("2.0.0", "Get the index of a member of a sorted set, in descending order"),
        Operation::ZRandMember => ("6.2.0", "Get random members of a sorted set"),
        Operation::ZScan => ("2.8.0", "Iterate over the members and scores of a sorted set"),
        Operation::ZPopMin => ("5.0.0", "Remove and return the members with the lowest scores"),
        Operation::ZPopMax => ("5.0.0", "Remove and return the members with the highest scores"),
        Operation::ZMPop => ("7.0.0", "Remove and return members of the first non-empty sorted set"),
        Operation::ZCount => ("2.0.0", "Count the members of a sorted set within a range of scores"),
        Operation::ZLexCount => ("2.8.9", "Count the members of a sorted set within a lexicographical range"),
        Operation::ZRange => ("1.2.0", "Get a range of members of a sorted set"),
        Operation::ZRevRange => ("1.2.0", "Get a range of members of a sorted set, in descending order"),
        Operation::ZRangeByScore => ("1.0.5", "Get the members of a sorted set within a range of scores"),
        Operation::ZRevRangeByScore => {
            ("2.2.0", "Get the members of a sorted set within a range of scores, in descending order")
        }
        Operation::ZRangeByLex => ("2.8.9", "Get the members of a sorted set within a lexicographical range"),
        Operation::ZRevRangeByLex => {
            ("2.8.9", "Get the members of a sorted set within a lexicographical range, in descending order")
        }
        Operation::ZRangeStore => ("6.2.0", "Store a range of members of a sorted set"),
        Operation::ZRemRangeByRank => {
            ("2.0.0", "Remove the members of a sorted set within a range of indexes")
        }
        Operation::ZRemRangeByScore => {
            ("1.2.0", "Remove the members of a sorted set within a range of scores")
        }
        Operation::ZRemRangeByLex => {
            ("2.8.9", "Remove the members of a sorted set within a lexicographical range")
        }
        Operation::ZUnion => ("6.2.0", "Get the union of sorted sets"),
        Operation::ZInter => ("6.2.0", "Get the intersection of sorted sets"),
        Operation::ZDiff => ("6.2.0", "Get the difference of sorted sets"),
        Operation::ZUnionStore => ("2.0.0", "Store the union of sorted sets"),
        Operation::ZInterStore => ("2.0.0", "Store the intersection of sorted sets"),
        Operation::ZDiffStore => ("6.2.0", "Store the difference of sorted sets"),
        Operation::ZInterCard => ("7.0.0", "Count the members in the intersection of sorted sets"),
        _ => ("7.0.0", "An operation of a later version"),
    }
}
