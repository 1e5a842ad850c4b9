//! The two names of a stream.

/// The on-disk id of a stream of records, such as one Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// A stream's dense handle in this open log: no hashing after [`Wal::stream`](crate::Wal::stream).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamSlot(pub u32);
