//! The names, numbers and handlers of the operations on collections, on whole values and on bits.
//!
//! An operation takes the same arguments as in Redis, starting with the key. Its number is stored in the log,
//! so it is never reused and its behaviour never changes, bugs included. A fix gets a new number.
//!
//! A new operation needs a feature level that is not released yet, even if it only reads: transactions log their reads.
//! `CONTRIBUTING.md` lists the steps.

use super::read_context::ReadContext;
use super::reply::{Failure, Reply};
use super::table::Table;
use logdrive_api::levels;

mod bit_fields;
mod bits;
mod combining;
mod hashes;
pub(super) mod limits;
mod lists;
mod options;
mod outcome;
mod popping;
pub(super) mod reach;
mod renaming;
mod sets;
mod sorted;
mod sorted_algebra;
mod sorted_ranges;
pub(super) mod streams;

pub(super) use bit_fields::{extended_len, is_in_place};
pub(super) use combining::SEARCHED_FROM;
pub(super) use limits::KEYS_BYTES_MAX;
pub use limits::OBJECT_BYTES_MAX;
pub(super) use options::Scan;
use outcome::Outcome;
use reach::{Gauge, Measure};
pub(super) use sorted_ranges::{range_len, range_size};

/// Looking an argument up takes far longer than copying it, so it counts as this many bytes towards the turn's budget.
const ARGUMENT_COST_BYTES: u64 = 256;

/// How an operation is carried out.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    Read(fn(&ReadContext<'_>, &[&[u8]], &mut Vec<u8>) -> Outcome),
    Write(fn(&mut Table, &[&[u8]], &mut Vec<u8>) -> Outcome),
    /// A write that may return or remove a lot of data.
    Take(fn(&mut Table, &[&[u8]], &mut Vec<u8>) -> Outcome),
    /// A write that may examine far more data than its arguments.
    LongWrite(fn(&mut Table, &[&[u8]], &mut Vec<u8>) -> Outcome),
}

macro_rules! operations {
    ($($number:literal $variant:ident $name:literal $arity:literal $act:ident($handler:path) $usage:literal;)*) => {
        /// An operation on a hash, a set, a list, a sorted set or a stream, with the semantics of the Redis command of the same name.
        ///
        /// Replies match those of Redis, except that a score is a little-endian `f64`. Lists of pairs are
        /// flattened, except for streams, which have [nested replies](Operation::has_nested_reply).
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        #[repr(u8)]
        pub enum Operation {
            $(#[doc = concat!("`", $usage, "`.")] $variant = $number,)*
        }

        impl Operation {
            /// All operations.
            pub const ALL: &[Operation] = &[$(Operation::$variant),*];

            /// The command's name.
            pub const fn name(self) -> &'static str {
                match self { $(Operation::$variant => $name,)* }
            }

            /// The number of arguments, including the command name. A negative value gives a minimum.
            pub const fn arity(self) -> i64 {
                match self { $(Operation::$variant => $arity,)* }
            }

            pub(super) fn numbered(number: u8) -> Option<Operation> {
                match number { $($number => Some(Operation::$variant),)* _ => None }
            }

            pub(super) const fn handler(self) -> Handler {
                match self { $(Operation::$variant => Handler::$act($handler),)* }
            }
        }
    };
}

operations! {
    1 HSet "hset" -4 Write(hashes::set) "HSET key field value...";
    2 HSetNx "hsetnx" 4 Write(hashes::set_if_absent) "HSETNX key field value";
    3 HGet "hget" 3 Read(hashes::get) "HGET key field";
    4 HMGet "hmget" -3 Read(hashes::get_many) "HMGET key field...";
    5 HGetAll "hgetall" 2 Read(hashes::get_all) "HGETALL key";
    6 HKeys "hkeys" 2 Read(hashes::fields) "HKEYS key";
    7 HVals "hvals" 2 Read(hashes::values) "HVALS key";
    8 HDel "hdel" -3 Write(hashes::delete) "HDEL key field...";
    9 HLen "hlen" 2 Read(hashes::len) "HLEN key";
    10 HExists "hexists" 3 Read(hashes::exists) "HEXISTS key field";
    11 HStrLen "hstrlen" 3 Read(hashes::value_len) "HSTRLEN key field";
    12 HIncrBy "hincrby" 4 Write(hashes::increment) "HINCRBY key field by";
    13 HIncrByFloat "hincrbyfloat" 4 Write(hashes::increment_decimal) "HINCRBYFLOAT key field by";
    14 HRandField "hrandfield" -2 Read(hashes::random) "HRANDFIELD key [count [WITHVALUES]]";
    15 HScan "hscan" -3 Read(hashes::scan) "HSCAN key cursor [MATCH pattern] [COUNT count]";

    20 SAdd "sadd" -3 Write(sets::add) "SADD key member...";
    21 SRem "srem" -3 Write(sets::remove) "SREM key member...";
    22 SMembers "smembers" 2 Read(sets::members) "SMEMBERS key";
    23 SIsMember "sismember" 3 Read(sets::is_member) "SISMEMBER key member";
    24 SMIsMember "smismember" -3 Read(sets::are_members) "SMISMEMBER key member...";
    25 SCard "scard" 2 Read(sets::len) "SCARD key";
    26 SPop "spop" -2 Take(sets::pop) "SPOP key [count]";
    27 SRandMember "srandmember" -2 Read(sets::random) "SRANDMEMBER key [count]";
    28 SMove "smove" 4 Write(sets::move_member) "SMOVE source destination member";
    29 SInter "sinter" -2 Read(sets::intersection) "SINTER key...";
    30 SUnion "sunion" -2 Read(sets::union) "SUNION key...";
    31 SDiff "sdiff" -2 Read(sets::difference) "SDIFF key...";
    32 SInterStore "sinterstore" -3 LongWrite(sets::store_intersection) "SINTERSTORE destination key...";
    33 SUnionStore "sunionstore" -3 LongWrite(sets::store_union) "SUNIONSTORE destination key...";
    34 SDiffStore "sdiffstore" -3 LongWrite(sets::store_difference) "SDIFFSTORE destination key...";
    35 SInterCard "sintercard" -3 Read(sets::intersection_len) "SINTERCARD numkeys key... [LIMIT limit]";
    36 SScan "sscan" -3 Read(sets::scan) "SSCAN key cursor [MATCH pattern] [COUNT count]";

    40 LPush "lpush" -3 Write(lists::push_first) "LPUSH key element...";
    41 RPush "rpush" -3 Write(lists::push_last) "RPUSH key element...";
    42 LPushX "lpushx" -3 Write(lists::push_first_if_present) "LPUSHX key element...";
    43 RPushX "rpushx" -3 Write(lists::push_last_if_present) "RPUSHX key element...";
    44 LPop "lpop" -2 Take(popping::first) "LPOP key [count]";
    45 RPop "rpop" -2 Take(popping::last) "RPOP key [count]";
    46 LLen "llen" 2 Read(lists::len) "LLEN key";
    47 LIndex "lindex" 3 Read(lists::index) "LINDEX key index";
    48 LRange "lrange" 4 Read(lists::range) "LRANGE key start stop";
    49 LSet "lset" 4 Write(lists::set) "LSET key index element";
    50 LInsert "linsert" 5 LongWrite(lists::insert) "LINSERT key BEFORE | AFTER pivot element";
    51 LRem "lrem" 4 LongWrite(lists::remove) "LREM key count element";
    52 LTrim "ltrim" 4 Write(lists::trim) "LTRIM key start stop";
    53 LPos "lpos" -3 Read(lists::positions) "LPOS key element [RANK rank] [COUNT matches] [MAXLEN len]";
    54 LMove "lmove" 5 Take(popping::move_element) "LMOVE source destination LEFT | RIGHT LEFT | RIGHT";
    55 RPopLPush "rpoplpush" 3 Take(popping::rotate) "RPOPLPUSH source destination";
    56 LMPop "lmpop" -4 Take(popping::first_of_lists) "LMPOP numkeys key... LEFT | RIGHT [COUNT count]";

    60 ZAdd "zadd" -4 Write(sorted::add) "ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member...";
    61 ZRem "zrem" -3 Write(sorted::remove) "ZREM key member...";
    62 ZScore "zscore" 3 Read(sorted::score) "ZSCORE key member";
    63 ZMScore "zmscore" -3 Read(sorted::scores) "ZMSCORE key member...";
    64 ZIncrBy "zincrby" 4 Write(sorted::increment) "ZINCRBY key by member";
    65 ZCard "zcard" 2 Read(sorted::len) "ZCARD key";
    66 ZRank "zrank" -3 Read(sorted::rank) "ZRANK key member [WITHSCORE]";
    67 ZRevRank "zrevrank" -3 Read(sorted::rank_from_end) "ZREVRANK key member [WITHSCORE]";
    68 ZRandMember "zrandmember" -2 Read(sorted::random) "ZRANDMEMBER key [count [WITHSCORES]]";
    69 ZScan "zscan" -3 Read(sorted::scan) "ZSCAN key cursor [MATCH pattern] [COUNT count]";
    70 ZPopMin "zpopmin" -2 Take(popping::lowest) "ZPOPMIN key [count]";
    71 ZPopMax "zpopmax" -2 Take(popping::highest) "ZPOPMAX key [count]";
    72 ZMPop "zmpop" -4 Take(popping::first_of_sorted) "ZMPOP numkeys key... MIN | MAX [COUNT count]";
    73 ZCount "zcount" 4 Read(sorted_ranges::count) "ZCOUNT key min max";
    74 ZLexCount "zlexcount" 4 Read(sorted_ranges::count_names) "ZLEXCOUNT key min max";
    75 ZRange "zrange" -4 Read(sorted_ranges::range) "ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]";
    76 ZRevRange "zrevrange" -4 Read(sorted_ranges::range_from_end) "ZREVRANGE key start stop [WITHSCORES]";
    77 ZRangeByScore "zrangebyscore" -4 Read(sorted_ranges::by_score) "ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]";
    78 ZRevRangeByScore "zrevrangebyscore" -4 Read(sorted_ranges::by_score_from_end) "ZREVRANGEBYSCORE key max min [WITHSCORES] [LIMIT offset count]";
    79 ZRangeByLex "zrangebylex" -4 Read(sorted_ranges::by_name) "ZRANGEBYLEX key min max [LIMIT offset count]";
    80 ZRevRangeByLex "zrevrangebylex" -4 Read(sorted_ranges::by_name_from_end) "ZREVRANGEBYLEX key max min [LIMIT offset count]";
    81 ZRangeStore "zrangestore" -5 LongWrite(sorted_ranges::store) "ZRANGESTORE destination source start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]";
    82 ZRemRangeByRank "zremrangebyrank" 4 Take(sorted_ranges::remove) "ZREMRANGEBYRANK key start stop";
    83 ZRemRangeByScore "zremrangebyscore" 4 Take(sorted_ranges::remove_by_score) "ZREMRANGEBYSCORE key min max";
    84 ZRemRangeByLex "zremrangebylex" 4 Take(sorted_ranges::remove_by_name) "ZREMRANGEBYLEX key min max";
    85 ZUnion "zunion" -3 Read(sorted_algebra::union) "ZUNION numkeys key... [WEIGHTS weight...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]";
    86 ZInter "zinter" -3 Read(sorted_algebra::intersection) "ZINTER numkeys key... [WEIGHTS weight...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]";
    87 ZDiff "zdiff" -3 Read(sorted_algebra::difference) "ZDIFF numkeys key... [WITHSCORES]";
    88 ZUnionStore "zunionstore" -4 LongWrite(sorted_algebra::store_union) "ZUNIONSTORE destination numkeys key... [WEIGHTS weight...] [AGGREGATE SUM | MIN | MAX]";
    89 ZInterStore "zinterstore" -4 LongWrite(sorted_algebra::store_intersection) "ZINTERSTORE destination numkeys key... [WEIGHTS weight...] [AGGREGATE SUM | MIN | MAX]";
    90 ZDiffStore "zdiffstore" -4 LongWrite(sorted_algebra::store_difference) "ZDIFFSTORE destination numkeys key...";
    91 ZInterCard "zintercard" -3 Read(sorted_algebra::intersection_len) "ZINTERCARD numkeys key... [LIMIT limit]";

    100 XAdd "xadd" -5 Write(streams::entries::add) "XADD key [NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] * | id field value...";
    101 XLen "xlen" 2 Read(streams::entries::len) "XLEN key";
    102 XRange "xrange" -4 Read(streams::entries::range) "XRANGE key start end [COUNT count]";
    103 XRevRange "xrevrange" -4 Read(streams::entries::range_from_end) "XREVRANGE key end start [COUNT count]";
    104 XDel "xdel" -3 Write(streams::entries::delete) "XDEL key id...";
    105 XTrim "xtrim" -4 Take(streams::entries::trim) "XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count]";
    106 XRead "xread" -4 Read(streams::reading::read) "XREAD [COUNT count] STREAMS key... id...";
    107 XSetId "xsetid" -3 Write(streams::entries::set_id) "XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]";
    108 XGroup "xgroup" -2 Take(streams::groups::manage) "XGROUP CREATE | SETID | DESTROY | CREATECONSUMER | DELCONSUMER key group ...";
    109 XReadGroup "xreadgroup" -7 Take(streams::reading::read_group) "XREADGROUP GROUP group consumer [COUNT count] [NOACK] STREAMS key... id...";
    110 XAck "xack" -4 Write(streams::groups::acknowledge) "XACK key group id...";
    111 XPending "xpending" -3 Read(streams::info::pending) "XPENDING key group [[IDLE millis] start end count [consumer]]";
    112 XClaim "xclaim" -6 Take(streams::claims::claim) "XCLAIM key group consumer min-idle id... [IDLE millis] [TIME millis] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]";
    113 XAutoClaim "xautoclaim" -6 Take(streams::claims::claim_idle) "XAUTOCLAIM key group consumer min-idle start [COUNT count] [JUSTID]";
    114 XInfo "xinfo" -2 Read(streams::info::describe) "XINFO STREAM key [FULL [COUNT count]] | GROUPS key | CONSUMERS key group";
    115 XPeek "xpeek" -2 Read(streams::reading::peek) "XPEEK key [group] (internal: what a waiting read depends on)";
    116 XAt "xat" -4 Take(streams::pinned::repeat) "XAT key clock command argument... (internal: XADD, XCLAIM or XAUTOCLAIM at a fixed time)";

    130 Rename "rename" 3 LongWrite(renaming::rename) "RENAME source destination";
    131 RenameNx "renamenx" 3 LongWrite(renaming::rename_if_absent) "RENAMENX source destination";
    132 Copy "copy" -3 LongWrite(renaming::copy) "COPY source destination [DB 0] [REPLACE]";
    133 SetBit "setbit" 4 LongWrite(bits::set) "SETBIT key offset 0 | 1";
    134 GetBit "getbit" 3 Read(bits::get) "GETBIT key offset";
    135 BitCount "bitcount" -2 Read(bits::count) "BITCOUNT key [start stop [BYTE | BIT]]";
    136 BitPos "bitpos" -3 Read(bits::position) "BITPOS key 0 | 1 [start [stop [BYTE | BIT]]]";
    137 BitOp "bitop" -4 LongWrite(bits::combine) "BITOP AND | OR | XOR | NOT destination key...";
    138 BitField "bitfield" -2 LongWrite(bit_fields::write) "BITFIELD key [GET type offset | SET type offset value | INCRBY type offset by | OVERFLOW WRAP | SAT | FAIL]...";
    139 BitFieldRo "bitfield_ro" -2 Read(bit_fields::read) "BITFIELD_RO key [GET type offset]...";
}

impl Operation {
    /// Whether it may change something.
    pub const fn is_write(self) -> bool {
        !matches!(self.handler(), Handler::Read(_))
    }

    /// The feature level from which all nodes know it.
    pub const fn level(self) -> u16 {
        if self as u8 <= Operation::ZInterCard as u8 { 3 } else { levels::STREAMS }
    }

    /// Whether its cost may far exceed the size of its arguments.
    pub(super) fn is_long(self) -> bool {
        matches!(self.handler(), Handler::LongWrite(_) | Handler::Take(_))
    }

    /// Whether it builds a collection from others.
    pub(super) fn is_store(self) -> bool {
        use Operation::*;
        matches!(
            self,
            SInterStore | SUnionStore | SDiffStore | ZRangeStore | ZUnionStore | ZInterStore | ZDiffStore
        )
    }

    /// Whether it works on a value of any type or on the bits of a string, instead of on a collection.
    pub(super) fn is_on_value(self) -> bool {
        (Operation::Rename as u8..=Operation::BitFieldRo as u8).contains(&(self as u8))
    }

    /// Whether it may examine far more data than it returns.
    pub(super) fn is_long_read(self) -> bool {
        matches!(
            self,
            Operation::LPos
                | Operation::BitCount
                | Operation::BitPos
                | Operation::HScan
                | Operation::SScan
                | Operation::ZScan
                | Operation::SInter
                | Operation::SDiff
                | Operation::SUnion
                | Operation::SInterCard
                | Operation::ZInter
                | Operation::ZDiff
                | Operation::ZUnion
                | Operation::ZInterCard
        )
    }

    /// Whether it only looks up or changes the items that its arguments name.
    pub(super) fn is_lookup(self) -> bool {
        use Operation::*;
        matches!(self.handler(), Handler::Write(_)) && self != LTrim
            || matches!(self, HGet | HMGet | HLen | HExists | HStrLen | SIsMember | SMIsMember | SCard | LLen)
            || matches!(self, LIndex | ZScore | ZMScore | ZCard | ZRank | ZRevRank | ZCount | ZLexCount)
    }

    /// How to measure what it goes through, if its arguments can keep that small.
    pub(super) fn measure(self) -> Option<Measure> {
        use Operation::*;
        Some(match self {
            HScan | SScan | ZScan => Gauge::scan,
            LPos | LRem | LInsert => Gauge::search,
            LRange => Gauge::list_range,
            LMove | RPopLPush => Gauge::list_end,
            SInterCard | ZInterCard => Gauge::intersection,
            ZRange | ZRevRange | ZRangeByScore | ZRevRangeByScore | ZRangeByLex | ZRevRangeByLex
            | ZRangeStore | ZRemRangeByRank | ZRemRangeByScore | ZRemRangeByLex => Gauge::sorted_range,
            _ => return None,
        })
    }

    /// Whether it accepts this number of arguments, counting from the key.
    fn takes(self, arguments: usize) -> bool {
        let (len, arity) = (arguments as i64 + 1, self.arity());
        if arity < 0 { len >= -arity } else { len == arity }
    }
}

/// Carries out an operation and appends its reply.
pub(super) fn execute(group: &mut Table, operation: Operation, arguments: &[&[u8]], reply: &mut Vec<u8>) {
    let start = reply.len();
    group.add_copied(arguments.len() as u64 * ARGUMENT_COST_BYTES);
    let outcome = match operation.handler() {
        _ if !operation.takes(arguments.len()) => Err(Failure::Malformed),
        Handler::Read(read) => read(&ReadContext::new(group, 0, group.index()), arguments, reply),
        Handler::Write(write) | Handler::Take(write) => write(group, arguments, reply),
        Handler::LongWrite(write) => {
            group.set_long(true);
            let outcome = write(group, arguments, reply);
            group.set_long(false);
            outcome
        }
    };
    end(outcome, start, reply);
}

/// Answers a read-only operation.
pub(super) fn answer(
    context: &ReadContext<'_>,
    operation: Operation,
    arguments: &[&[u8]],
    reply: &mut Vec<u8>,
) {
    let start = reply.len();
    let outcome = match operation.handler() {
        Handler::Read(read) if operation.takes(arguments.len()) => read(context, arguments, reply),
        _ => Err(Failure::Malformed),
    };
    end(outcome, start, reply);
}

fn end(outcome: Outcome, start: usize, reply: &mut Vec<u8>) {
    if let Err(failure) = outcome {
        reply.truncate(start);
        Reply::Failed(failure).encode(reply);
    }
}

#[cfg(test)]
mod long_tests;
#[cfg(test)]
mod tests;
