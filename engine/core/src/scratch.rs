//! Temporary buffers, kept to avoid allocations.

use crate::api::Replies;
use crate::owners::apply::disk::reading::ReadyRead;
use crate::wire::PayloadChecksums;

/// A core's buffers. Nothing in them outlasts the procedure that uses them.
#[derive(Default)]
pub(crate) struct Scratch {
    pub(crate) memberships: Vec<(logdrive_shard::LogIndex, logdrive_shard::Membership)>,
    pub(crate) slots: Vec<u32>,
    pub(crate) replies: Replies,
    pub(crate) reply: Vec<u8>,
    pub(crate) reads: Vec<ReadyRead>,
    /// An entry under construction.
    pub(crate) entry: Vec<u8>,
    /// Of the frame being handled.
    pub(crate) checksums: PayloadChecksums,
    pub(crate) ranges: Vec<ApplyRange>,
    pub(crate) entries: Vec<crate::api::ApplyEntry<'static>>,
}

/// Entries of one slot that are applied in a turn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ApplyRange {
    pub(crate) slot: u32,
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// Their approximate size in the log.
    pub(crate) bytes: u64,
}
