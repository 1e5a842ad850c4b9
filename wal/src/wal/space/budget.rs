//! The space budget: how many bytes entries, states and reclaim may each still use.

use super::Segments;
use super::segment::capacity;
use crate::disk::Disk;
use crate::format::{BLOCK, RECORD_OVERHEAD_MAX};
use crate::wal::{Health, Wal};

/// Segments that new entries may not use. One is for entries already admitted, and one for votes, states and
/// compactions. The third is for reclaim, which must copy live data before it can free anything.
const RESERVE_SEGMENTS: u64 = 3;
/// The minimum budget: the active segment, one prepared segment and the reserve.
pub(in crate::wal) const SEGMENTS_MIN: u64 = 2 + RESERVE_SEGMENTS;

impl Segments {
    /// Grants a reserve on top of the recovered segments if they exceed the budget. One extra segment is
    /// normal after a restart at the budget, and earns none.
    pub(in crate::wal) fn allow_existing_segments(&mut self) {
        if self.used_bytes > self.budget_bytes + self.segment_bytes {
            self.over_bytes = self.used_bytes + self.reserve_bytes();
        }
    }

    /// The limit for all segments together, including the reserve.
    pub(in crate::wal) fn limit_bytes(&self) -> u64 {
        self.budget_bytes.max(self.over_bytes)
    }

    pub(in crate::wal) fn reserve_bytes(&self) -> u64 {
        RESERVE_SEGMENTS * self.segment_bytes
    }

    pub(super) fn files_bytes(&self) -> u64 {
        let prepared: u64 = self.prepared.iter().map(|p| p.bytes).sum();
        let spares: u64 = self.spares.iter().chain(&self.held).map(|s| s.bytes).sum();
        self.used_bytes() + prepared + spares
    }

    /// Bytes available for batches within a limit: the rest of the active segment plus whole further
    /// segments. On a full disk only existing files count, less `quarters` quarters of a segment.
    pub(in crate::wal) fn room(&self, limit_bytes: u64, quarters: u64) -> u64 {
        let used = self.used_bytes();
        if used > limit_bytes {
            return 0;
        }
        let allowed = (limit_bytes - used) / self.segment_bytes;
        let capacity = capacity(self.segment_bytes);
        if self.blocked_until.is_none() {
            return self.active_room() + allowed * capacity;
        }
        let ready = self.prepared.len() as u64 + self.spares.len() as u64;
        (self.active_room() + allowed.min(ready) * capacity).saturating_sub(capacity / 4 * quarters)
    }

    /// Bytes that the log keeps for itself: for the trim record, and for the waste when a batch does not fit
    /// in the rest of a segment.
    fn own_bytes(&self, batch_bytes_max: u32) -> u64 {
        (u64::from(batch_bytes_max) + 16 * BLOCK).min(capacity(self.segment_bytes) / 2)
    }
}

impl<D: Disk> Wal<D> {
    /// A log with one segment can free nothing, so an entry that it refused would never fit. Any valid entry fits the next segment.
    #[cold]
    pub(in crate::wal) fn admits_alone(&self, bytes: u64) -> bool {
        let entry_bytes_max = u64::from(self.options.payload_bytes_max) + RECORD_OVERHEAD_MAX as u64;
        self.segments.count() == 1
            && self.entry_room > 0
            && self.backlog_bytes() == 0
            && !self.is_disk_full()
            && bytes <= entry_bytes_max.min(self.append_room)
    }

    /// Recomputes the room for each class of record, and whether the log is out of space.
    pub(in crate::wal) fn update_room(&mut self) {
        if matches!(self.health, Health::Poisoned(_)) {
            return;
        }
        let backlog = self.closed_bytes + self.open.as_ref().map_or(0, |b| b.padded());
        let budget = self.segments.budget_bytes;
        let own = self.segments.own_bytes(self.batch_bytes_peak);
        let reserve = self.segments.reserve_bytes();
        self.entry_room = self.segments.room(budget - reserve, 4).saturating_sub(backlog + own);
        let segment = self.segments.segment_bytes;
        self.append_room = self.segments.room(budget - 2 * segment, 3).saturating_sub(backlog);
        // A restart at the budget adds one segment beyond it, so that the node can still vote.
        let used = self.segments.used_bytes();
        let limit = self.segments.limit_bytes();
        self.reserve_room = self.segments.room((limit - segment).max(used), 2).saturating_sub(backlog + own);
        // Reclaim may always start another segment, up to one reserve over the budget. Nothing else can make
        // room once the last blocks are used.
        let reclaim_limit = (used + segment).min(budget + reserve).max(limit).max(used);
        self.reclaim.room = self.segments.room(reclaim_limit, 0).saturating_sub(backlog + own / 2);
        if self.retry_at.is_some() {
            self.entry_room = 0;
        }
        let full = self.segments.blocked_until.is_some() && self.entry_room < BLOCK;
        if self.retry_at.is_some() || full {
            self.set_health(Health::OutOfSpace);
        } else {
            self.set_health(Health::Running);
        }
    }
}
