//! Reply encoding: a tag byte followed by its data.
//!
//! Replies have no version, but they are stored: a session table keeps them to answer retries, and is part of
//! each snapshot. Another release may therefore decode them, so existing tags and failure codes must not change.

use super::encoding::Malformed;
use super::reply_limit::{limit, note_oversized, note_workspace};

const OK: u8 = 0;
const NIL: u8 = 1;
const INTEGER: u8 = 2;
const VALUE: u8 = 3;
const VALUES: u8 = 4;
const FAILED: u8 = 5;

/// The length that encodes a missing value.
const ABSENT: u32 = u32::MAX;

/// The maximum total size of the values in one reply. A short request can ask for any amount.
pub(super) const VALUES_BYTES_MAX: usize = 64 << 20;

/// Why a command or query had no effect. The messages match those of Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// INCRBY on a value that is not an integer.
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    /// INCRBY beyond 64 bits.
    #[error("ERR increment or decrement would overflow")]
    Overflow,
    /// The payload is not a command or query that this build knows. Nothing was changed.
    #[error("ERR malformed command")]
    Malformed,
    /// The requested values are too large for one reply.
    #[error(
        "ERR the values are over the limit of {} bytes for one reply; ask for fewer keys",
        VALUES_BYTES_MAX
    )]
    ReplyTooLarge,
    /// The key and value would exceed [`KEY_BYTES_MAX`](super::KEY_BYTES_MAX).
    #[error("ERR string exceeds maximum allowed size (proto-max-bulk-len)")]
    TooLarge,
    /// INCRBYFLOAT with a value or increment that is not a number.
    #[error("ERR value is not a valid float")]
    NotADecimal,
    /// INCRBYFLOAT beyond the supported range.
    #[error("ERR increment would produce NaN or Infinity")]
    DecimalOverflow,
    /// The key has the wrong type for the command.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// Unknown or incompatible options.
    #[error("ERR syntax error")]
    Syntax,
    /// HINCRBY on a field that is not an integer.
    #[error("ERR hash value is not an integer")]
    FieldNotAnInteger,
    /// HINCRBYFLOAT on a field that is not a number.
    #[error("ERR hash value is not a float")]
    FieldNotADecimal,
    /// LSET of a key that does not exist.
    #[error("ERR no such key")]
    NoSuchKey,
    /// LSET with an index out of range.
    #[error("ERR index out of range")]
    IndexOutOfRange,
    /// A negative count.
    #[error("ERR value is out of range, must be positive")]
    NotPositive,
    /// A key count of 0 or less.
    #[error("ERR numkeys should be greater than 0")]
    NoKeys,
    /// A count of 0 or less.
    #[error("ERR count should be greater than 0")]
    CountNotPositive,
    /// LPOS with a negative COUNT.
    #[error("ERR COUNT can't be negative")]
    NegativeCount,
    /// LPOS with a negative MAXLEN.
    #[error("ERR MAXLEN can't be negative")]
    NegativeLength,
    /// A negative LIMIT.
    #[error("ERR LIMIT can't be negative")]
    NegativeLimit,
    /// LPOS with RANK 0.
    #[error(
        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list"
    )]
    RankIsZero,
    /// HSCAN, SSCAN or ZSCAN with a non-numeric cursor.
    #[error("ERR invalid cursor")]
    Cursor,
    /// A pattern over the limit.
    #[error("ERR the pattern is over the limit of {} bytes", super::PATTERN_BYTES_MAX)]
    PatternTooLong,
    /// ZINCRBY would produce NaN.
    #[error("ERR resulting score is not a number (NaN)")]
    NotANumber,
    /// Invalid bounds for a score range.
    #[error("ERR min or max is not a float")]
    NotAScoreRange,
    /// Invalid bounds for a lexicographic range.
    #[error("ERR min or max not valid string range item")]
    NotANameRange,
    /// Non-numeric WEIGHTS.
    #[error("ERR weight value is not a float")]
    NotAWeight,
    /// ZADD with NX and XX.
    #[error("ERR XX and NX options at the same time are not compatible")]
    AbsentAndPresent,
    /// ZADD with options that exclude each other.
    #[error("ERR GT, LT, and/or NX options at the same time are not compatible")]
    GreaterAndLess,
    /// ZADD with INCR and several members.
    #[error("ERR INCR option supports a single increment-element pair")]
    IncrementsOne,
    /// ZRANGE with LIMIT, but without BYSCORE and BYLEX.
    #[error("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")]
    LimitOfPositions,
    /// ZRANGE with WITHSCORES and BYLEX.
    #[error("ERR syntax error, WITHSCORES not supported in combination with BYLEX")]
    ScoresOfNames,
    /// The key would hold more than [`OBJECT_BYTES_MAX`](super::OBJECT_BYTES_MAX).
    #[error("ERR the key would hold more than {} bytes", super::OBJECT_BYTES_MAX)]
    KeyFull,
    /// The command's collections are too large in total.
    #[error("ERR the keys hold too much for one command")]
    KeysTooLarge,
    /// The entry may take more memory or work than any [limited](super::limit_entry) entry may.
    #[error(
        "ERR the command, transaction or script may copy or examine too much data at once; nothing was written: use fewer or smaller keys"
    )]
    EntryTooLarge,
    /// The entry may take more memory than it was [allowed](super::limit_entry).
    #[error(
        "OOM the command, transaction or script may need more memory (clients.memory_bytes_max) or disk space than the nodes can spare; nothing was written: delete keys, or use fewer or smaller ones"
    )]
    NoRoom,
    /// A script's command would hold up its core. Only a draft answers this.
    #[error(
        "ERR the command would take too long for a script; send it by itself, or in a transaction without scripts"
    )]
    TooLongForScript,
    /// A nested reply would take too long to build.
    #[error("ERR the reply would have more than 2097152 elements; ask for fewer with COUNT")]
    TooManyElements,
    /// A command names more ids or streams than it may.
    #[error("ERR a command may name at most 10000 IDs or streams; send several commands")]
    TooManyIds,
    /// The name of a new group or consumer is over the limit.
    #[error("ERR the name of a consumer group or a consumer may have at most 1024 bytes")]
    NameTooLong,
    /// XADD would leave too little of [`OBJECT_BYTES_MAX`](super::OBJECT_BYTES_MAX) for pending entries.
    #[error(
        "ERR the stream would hold more than 60 MiB; remove entries with XTRIM, or pending ones with XACK"
    )]
    StreamFull,
    /// An invalid stream id.
    #[error("ERR Invalid stream ID specified as stream command argument")]
    NotAnId,
    /// An interval that begins after the highest id.
    #[error("ERR invalid start ID for the interval")]
    IntervalStart,
    /// An interval that ends before the lowest id.
    #[error("ERR invalid end ID for the interval")]
    IntervalEnd,
    /// XADD without a field, or without a value for its last one.
    #[error("ERR wrong number of arguments for 'xadd' command")]
    FieldWithoutValue,
    /// XADD with the id 0-0.
    #[error("ERR The ID specified in XADD must be greater than 0-0")]
    IdIsZero,
    /// XADD with an id that is not above the last.
    #[error("ERR The ID specified in XADD is equal or smaller than the target stream top item")]
    IdTooLow,
    /// XADD after the highest id.
    #[error("ERR The stream has exhausted the last possible ID, unable to add more items")]
    IdsExhausted,
    /// Trimming with a negative MAXLEN.
    #[error("ERR The MAXLEN argument must be >= 0.")]
    NegativeTrimLength,
    /// Trimming with a negative LIMIT.
    #[error("ERR The LIMIT argument must be >= 0.")]
    NegativeTrimLimit,
    /// Trimming with two thresholds.
    #[error("ERR syntax error, MAXLEN and MINID options at the same time are not compatible")]
    LengthAndId,
    /// Trimming with nothing but a LIMIT.
    #[error("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")]
    LimitWithoutThreshold,
    /// XTRIM without MAXLEN or MINID.
    #[error("ERR syntax error, XTRIM must be called with a trimming strategy")]
    NoThreshold,
    /// Trimming with LIMIT, but without `~`.
    #[error("ERR syntax error, LIMIT cannot be used without the special ~ option")]
    LimitOfExactTrim,
    /// XSETID with a negative ENTRIESADDED.
    #[error("ERR entries_added must be positive")]
    NegativeEntriesAdded,
    /// XSETID with an ENTRIESADDED below the length.
    #[error("ERR The entries_added specified in XSETID is smaller than the target stream length")]
    EntriesAddedTooLow,
    /// XSETID with an id below its MAXDELETEDID.
    #[error("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id")]
    IdBelowDeleted,
    /// XSETID with an id below that of an entry.
    #[error("ERR The ID specified in XSETID is smaller than the target stream top item")]
    IdBelowTop,
    /// A BLOCK that is not an integer.
    #[error("ERR timeout is not an integer or out of range")]
    BlockNotAnInteger,
    /// A negative BLOCK.
    #[error("ERR timeout is negative")]
    NegativeBlock,
    /// A read with more keys than ids, or fewer.
    #[error("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")]
    UnbalancedStreams,
    /// XREAD with GROUP.
    #[error("ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.")]
    GroupInRead,
    /// XREAD with NOACK.
    #[error("ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.")]
    NoAckInRead,
    /// XREAD with the id `>`.
    #[error(
        "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
    )]
    UndeliveredInRead,
    /// XREADGROUP without GROUP.
    #[error("ERR Missing GROUP option for XREADGROUP")]
    NoGroupOption,
    /// XREADGROUP with the id `$`.
    #[error(
        "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set."
    )]
    LastIdInGroup,
    /// XGROUP on a key that does not exist.
    #[error(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically."
    )]
    NoStream,
    /// XGROUP CREATE with a name that is taken.
    #[error("BUSYGROUP Consumer Group name already exists")]
    GroupExists,
    /// XGROUP with an ENTRIESREAD below -1.
    #[error("ERR value for ENTRIESREAD must be positive or -1")]
    NegativeEntriesRead,
    /// XCLAIM with a minimum idle time that is not an integer.
    #[error("ERR Invalid min-idle-time argument for XCLAIM")]
    ClaimMinIdle,
    /// XCLAIM with an IDLE that is not an integer.
    #[error("ERR Invalid IDLE option argument for XCLAIM")]
    ClaimIdle,
    /// XCLAIM with a TIME that is not an integer.
    #[error("ERR Invalid TIME option argument for XCLAIM")]
    ClaimTime,
    /// XCLAIM with a RETRYCOUNT that is not an integer.
    #[error("ERR Invalid RETRYCOUNT option argument for XCLAIM")]
    ClaimRetryCount,
    /// XAUTOCLAIM with a minimum idle time that is not an integer.
    #[error("ERR Invalid min-idle-time argument for XAUTOCLAIM")]
    AutoClaimMinIdle,
    /// XAUTOCLAIM with a COUNT that is not a positive integer.
    #[error("ERR COUNT must be > 0")]
    AutoClaimCount,
    /// COPY onto its own source.
    #[error("ERR source and destination objects are the same")]
    SameKey,
    /// COPY to a database other than 0.
    #[error("ERR Copying to another database is not allowed in cluster mode")]
    OtherDatabase,
    /// COPY to a database that Redis does not have either.
    #[error("ERR DB index is out of range")]
    NoSuchDatabase,
    /// A bit offset that is no integer from 0 to 2^32 - 1.
    #[error("ERR bit offset is not an integer or out of range")]
    NotABitOffset,
    /// SETBIT with a value other than 0 or 1.
    #[error("ERR bit is not an integer or out of range")]
    NotABit,
    /// BITPOS with a number other than 0 or 1.
    #[error("ERR The bit argument must be 1 or 0.")]
    NotZeroOrOne,
    /// BITOP NOT with several sources.
    #[error("ERR BITOP NOT must be called with a single source key.")]
    NegatesOne,
    /// BITFIELD with an unknown type.
    #[error(
        "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
    )]
    NotAFieldType,
    /// BITFIELD with an unknown OVERFLOW.
    #[error("ERR Invalid OVERFLOW type specified")]
    NotAnOverflow,
    /// BITFIELD_RO with SET or INCRBY.
    #[error("ERR BITFIELD_RO only supports the GET subcommand")]
    OnlyGet,
    /// The key would exceed the limit that [its entry carries](super::limit_collections).
    #[error(
        "ERR the key is at the size limit of a collection (clients.collection_bytes_max); remove elements, acknowledge pending entries, or raise the limit"
    )]
    CollectionFull,
}

/// Indexed by failure code minus 1.
const FAILURES: &[Failure] = &[
    Failure::NotAnInteger,
    Failure::Overflow,
    Failure::Malformed,
    Failure::ReplyTooLarge,
    Failure::TooLarge,
    Failure::NotADecimal,
    Failure::DecimalOverflow,
    Failure::WrongType,
    Failure::Syntax,
    Failure::FieldNotAnInteger,
    Failure::FieldNotADecimal,
    Failure::NoSuchKey,
    Failure::IndexOutOfRange,
    Failure::NotPositive,
    Failure::NoKeys,
    Failure::CountNotPositive,
    Failure::NegativeCount,
    Failure::NegativeLength,
    Failure::NegativeLimit,
    Failure::RankIsZero,
    Failure::Cursor,
    Failure::PatternTooLong,
    Failure::NotANumber,
    Failure::NotAScoreRange,
    Failure::NotANameRange,
    Failure::NotAWeight,
    Failure::AbsentAndPresent,
    Failure::GreaterAndLess,
    Failure::IncrementsOne,
    Failure::LimitOfPositions,
    Failure::ScoresOfNames,
    Failure::KeyFull,
    Failure::KeysTooLarge,
    Failure::EntryTooLarge,
    Failure::NoRoom,
    Failure::TooLongForScript,
    Failure::TooManyElements,
    Failure::TooManyIds,
    Failure::NameTooLong,
    Failure::StreamFull,
    Failure::NotAnId,
    Failure::IntervalStart,
    Failure::IntervalEnd,
    Failure::FieldWithoutValue,
    Failure::IdIsZero,
    Failure::IdTooLow,
    Failure::IdsExhausted,
    Failure::NegativeTrimLength,
    Failure::NegativeTrimLimit,
    Failure::LengthAndId,
    Failure::LimitWithoutThreshold,
    Failure::NoThreshold,
    Failure::LimitOfExactTrim,
    Failure::NegativeEntriesAdded,
    Failure::EntriesAddedTooLow,
    Failure::IdBelowDeleted,
    Failure::IdBelowTop,
    Failure::BlockNotAnInteger,
    Failure::NegativeBlock,
    Failure::UnbalancedStreams,
    Failure::GroupInRead,
    Failure::NoAckInRead,
    Failure::UndeliveredInRead,
    Failure::NoGroupOption,
    Failure::LastIdInGroup,
    Failure::NoStream,
    Failure::GroupExists,
    Failure::NegativeEntriesRead,
    Failure::ClaimMinIdle,
    Failure::ClaimIdle,
    Failure::ClaimTime,
    Failure::ClaimRetryCount,
    Failure::AutoClaimMinIdle,
    Failure::AutoClaimCount,
    Failure::SameKey,
    Failure::OtherDatabase,
    Failure::NoSuchDatabase,
    Failure::NotABitOffset,
    Failure::NotABit,
    Failure::NotZeroOrOne,
    Failure::NegatesOne,
    Failure::NotAFieldType,
    Failure::NotAnOverflow,
    Failure::OnlyGet,
    Failure::CollectionFull,
];

/// The result of a command or query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply<'a> {
    /// Done.
    Ok,
    /// No value, or the condition did not hold.
    Nil,
    /// A number.
    Integer(i64),
    /// A value.
    Value(&'a [u8]),
    /// An optional value for each requested key.
    Values(Values<'a>),
    /// Nothing was changed.
    Failed(Failure),
}

impl<'a> Reply<'a> {
    /// Reads an encoded reply.
    pub fn decode(bytes: &'a [u8]) -> Result<Reply<'a>, Malformed> {
        let (tag, rest) = bytes.split_first().ok_or(Malformed)?;
        match (*tag, rest) {
            (OK, []) => Ok(Reply::Ok),
            (NIL, []) => Ok(Reply::Nil),
            (INTEGER, _) => Ok(Reply::Integer(i64::from_le_bytes(rest.try_into().map_err(|_| Malformed)?))),
            (VALUE, value) => Ok(Reply::Value(value)),
            (VALUES, rest) => Values::read(rest).map(Reply::Values),
            (FAILED, [number]) => {
                let failure = usize::from(*number).checked_sub(1).and_then(|at| FAILURES.get(at));
                failure.map(|failure| Reply::Failed(*failure)).ok_or(Malformed)
            }
            _ => Err(Malformed),
        }
    }

    /// Appends the encoded reply to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Reply::Ok => out.push(OK),
            Reply::Nil => out.push(NIL),
            Reply::Integer(number) => {
                out.push(INTEGER);
                out.extend_from_slice(&number.to_le_bytes());
            }
            Reply::Value(value) if value.len() >= limit() => {
                note_oversized(1 + value.len(), std::iter::empty(), usize::MAX);
                Reply::Failed(Failure::ReplyTooLarge).encode(out);
            }
            Reply::Value(value) => {
                out.push(VALUE);
                out.extend_from_slice(value);
            }
            Reply::Values(values) => put_values(out, values.clone()),
            Reply::Failed(failure) => {
                let number =
                    FAILURES.iter().position(|other| other == failure).expect("every failure has a code");
                out.extend_from_slice(&[FAILED, number as u8 + 1]);
            }
        }
    }
}

/// The result of [`AnyQuery::Scan`](super::AnyQuery::Scan): a [`Reply::Values`] whose first value is the next
/// cursor, or nil at the end.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scanned<'a> {
    /// The next cursor, or `None` if the scan is complete.
    pub next: Option<u32>,
    /// The keys, in a stable order.
    pub keys: Values<'a>,
}

impl<'a> Scanned<'a> {
    /// Reads the encoded reply to a scan.
    pub fn decode(bytes: &'a [u8]) -> Result<Scanned<'a>, Malformed> {
        let Reply::Values(mut keys) = Reply::decode(bytes)? else { return Err(Malformed) };
        let next = match keys.next().ok_or(Malformed)? {
            Some(next) => Some(u32::from_le_bytes(next.try_into().map_err(|_| Malformed)?)),
            None => None,
        };
        Ok(Scanned { next, keys })
    }
}

/// Encodes a [`Scanned`].
pub(super) fn put_scanned(out: &mut Vec<u8>, next: Option<u32>, keys: &[&[u8]]) {
    let next = next.map(u32::to_le_bytes);
    let next = next.as_ref().map(|next| &next[..]);
    put_values(out, std::iter::once(next).chain(keys.iter().copied().map(Some)));
}

/// Encodes a [`Reply::Values`] directly from `values`, or a failure if they are too large.
pub(super) fn put_values<V: AsRef<[u8]>>(out: &mut Vec<u8>, mut values: impl Iterator<Item = Option<V>>) {
    let (start, bytes_max) = (out.len(), limit().min(VALUES_BYTES_MAX));
    out.push(VALUES);
    // The count, then each value's length and bytes.
    let count_at = out.len();
    out.extend_from_slice(&[0; 4]);
    let mut count = 0_u32;
    while let Some(value) = values.next() {
        count += 1;
        let value = value.as_ref().map(V::as_ref);
        out.extend_from_slice(&value.map_or(ABSENT, |value| value.len() as u32).to_le_bytes());
        let value = value.unwrap_or_default();
        let bytes = out.len() - start + value.len();
        if bytes > bytes_max {
            note_oversized(
                bytes,
                values.map(|value| 4 + value.map_or(0, |value| value.as_ref().len())),
                VALUES_BYTES_MAX,
            );
            out.truncate(start);
            return Reply::Failed(Failure::ReplyTooLarge).encode(out);
        }
        out.extend_from_slice(value);
    }
    out[count_at..count_at + 4].copy_from_slice(&count.to_le_bytes());
}

/// Whether an encoded reply is a [`Reply::Values`], without a look at them.
pub(super) fn is_values(reply: &[u8]) -> bool {
    reply.first() == Some(&VALUES)
}

/// Begins a [`Reply::Value`], whose bytes follow.
pub(super) fn begin_value(out: &mut Vec<u8>) {
    out.push(VALUE);
}

/// Begins a [`Reply::Values`]. Each of the `count` values must follow as a length (u32) and its bytes.
pub(super) fn begin_values(out: &mut Vec<u8>, count: usize) {
    out.push(VALUES);
    out.extend_from_slice(&(count as u32).to_le_bytes());
}

/// The values of a [`Reply::Values`], in the order of the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Values<'a> {
    left: u32,
    bytes: &'a [u8],
}

impl<'a> Values<'a> {
    /// Values that fill the bytes exactly.
    fn read(bytes: &'a [u8]) -> Result<Values<'a>, Malformed> {
        let (count, bytes) = bytes.split_first_chunk::<4>().ok_or(Malformed)?;
        let values = Values { left: u32::from_le_bytes(*count), bytes };
        let mut check = values.clone();
        let is_complete = check.by_ref().count() as u64 == u64::from(values.left) && check.bytes.is_empty();
        if is_complete { Ok(values) } else { Err(Malformed) }
    }

    /// How many are left.
    pub fn left(&self) -> usize {
        self.left as usize
    }
}

impl<'a> Iterator for Values<'a> {
    type Item = Option<&'a [u8]>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return None;
        }
        let (len, rest) = self.bytes.split_first_chunk::<4>()?;
        let len = u32::from_le_bytes(*len);
        let (value, rest) = rest.split_at_checked(if len == ABSENT { 0 } else { len as usize })?;
        self.bytes = rest;
        self.left -= 1;
        Some((len != ABSENT).then_some(value))
    }
}

/// Checks the memory that a read needs on the way to its reply, which counts like the reply. It may need `bytes_max` in the end.
#[inline]
pub(super) fn check_workspace(bytes: usize, bytes_max: usize) -> Result<(), Failure> {
    if bytes <= limit() {
        return Ok(());
    }
    note_workspace(bytes, bytes_max);
    Err(Failure::ReplyTooLarge)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn check(reply: &Reply<'_>) {
        let mut bytes = Vec::new();
        reply.encode(&mut bytes);
        assert_eq!(Reply::decode(&bytes).as_ref(), Ok(reply));
    }

    proptest! {
        #[test]
        fn replies_round_trip(number in any::<i64>(), values in vec(prop::option::of(vec(any::<u8>(), 0..9)), 0..6)) {
            check(&Reply::Integer(number));
            let mut bytes = Vec::new();
            put_values(&mut bytes, values.iter().map(|value| value.as_deref()));
            let reply = Reply::decode(&bytes);
            match &reply {
                Ok(Reply::Values(read)) => {
                    prop_assert_eq!(read.left(), values.len());
                    prop_assert!(read.clone().eq(values.iter().map(|value| value.as_deref())));
                }
                other => prop_assert!(false, "{other:?}"),
            }
            check(&reply.unwrap());
            for value in values.iter().flatten() {
                check(&Reply::Value(value));
            }
        }

        #[test]
        fn reply_decode_never_panics(mut bytes in vec(any::<u8>(), 0..40), tag in 0..8_u8) {
            let _ = Reply::decode(&bytes);
            bytes.insert(0, tag);
            let _ = Reply::decode(&bytes);
        }
    }

    #[test]
    fn values_are_bounded_in_bytes() {
        let value = vec![7; 1 << 20];
        let ask = |count: usize| {
            let mut bytes = vec![1, 2, 3];
            put_values(&mut bytes, std::iter::repeat_n(Some(&value[..]), count));
            assert_eq!(bytes[..3], [1, 2, 3], "what was there before stays");
            match Reply::decode(&bytes[3..]) {
                Ok(Reply::Values(values)) => values.left(),
                Ok(Reply::Failed(Failure::ReplyTooLarge)) => 0,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!((ask(63), ask(64), ask(65_536)), (63, 0, 0));
    }

    #[test]
    fn plain_replies_round_trip() {
        for reply in [Reply::Ok, Reply::Nil] {
            check(&reply);
        }
        FAILURES.iter().for_each(|failure| check(&Reply::Failed(*failure)));
        assert_eq!(Reply::decode(&[]), Err(Malformed));
    }
}
