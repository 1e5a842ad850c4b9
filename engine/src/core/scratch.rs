//! Temporary buffers, kept to avoid allocations.

use crate::api::Replies;
use crate::wire::PayloadChecksums;

/// A core's buffers. Nothing in them outlasts the procedure that uses them.
#[derive(Default)]
pub(super) struct Scratch {
    pub(super) memberships: Vec<(logdrive_shard::LogIndex, logdrive_shard::Membership)>,
    pub(super) slots: Vec<u32>,
    pub(super) replies: Replies,
    pub(super) reply: Vec<u8>,
    /// An entry under construction.
    pub(super) entry: Vec<u8>,
    /// Of the frame being handled.
    pub(super) checksums: PayloadChecksums,
    pub(super) ranges: Vec<ApplyRange>,
    pub(super) entries: Vec<crate::api::ApplyEntry<'static>>,
}

/// Entries of one slot that are applied in a turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApplyRange {
    pub(super) slot: u32,
    pub(super) first: u64,
    pub(super) last: u64,
    /// Their approximate size in the log.
    pub(super) bytes: u64,
}
