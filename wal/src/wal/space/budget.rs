//! The space budget: how many bytes entries, states and reclaim may each still use.

use super::Segments;
use super::segment::capacity;
use crate::disk::Disk;
use crate::format::BLOCK;
use crate::wal::{Health, Wal};

/// Segments that entries may not use: one for what was let in already, one for votes, states and compactions, one for reclaim,
/// which has to move what is live before anything becomes free.
const RESERVE_SEGMENTS: u64 = 3;
/// Segments at least: one that is written, one ahead, and the reserve.
pub(in crate::wal) const SEGMENTS_MIN: u64 = 2 + RESERVE_SEGMENTS;

impl Segments {
    /// All segments that were there are in the list: if they are more than the budget, there is a reserve beyond them. One more than the budget may be
    /// of a start that found it used up, which is no reason for more.
    pub(in crate::wal) fn allow_existing_segments(&mut self) {
        if self.used_bytes > self.budget_bytes + self.segment_bytes {
            self.over_bytes = self.used_bytes + self.reserve_bytes();
        }
    }

    /// What all segments may take together, the reserve included.
    pub(super) fn limit_bytes(&self) -> u64 {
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

    /// Bytes for batches within a limit: what is left of the active segment and whole segments beside it. On a full disk
    /// there is no more than the files that are there, of which so many quarters of a segment are kept back.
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

    /// What nobody but the log itself may use: the record that frees segments, and what is lost where a batch does not fit
    /// into the rest of a segment.
    fn own_bytes(&self, batch_bytes_max: u32) -> u64 {
        (u64::from(batch_bytes_max) + 16 * BLOCK).min(capacity(self.segment_bytes) / 2)
    }
}

impl<D: Disk> Wal<D> {
    /// Computes anew what may be appended, and whether the log is out of space.
    pub(in crate::wal) fn update_room(&mut self) {
        if matches!(self.health, Health::Poisoned(_)) {
            return;
        }
        let backlog = self.closed_bytes + self.open.as_ref().map_or(0, |b| b.padded());
        let budget = self.segments.budget_bytes;
        let own = self.segments.own_bytes(self.options.batch_bytes_max);
        let reserve = self.segments.reserve_bytes();
        self.entry_room = self.segments.room(budget - reserve, 4).saturating_sub(backlog + own);
        let segment = self.segments.segment_bytes;
        self.append_room = self.segments.room(budget - 2 * segment, 3).saturating_sub(backlog);
        // A start at the budget adds a segment over it rather than leave the node without a vote.
        let used = self.segments.used_bytes();
        let limit = self.segments.limit_bytes();
        self.reserve_room = self.segments.room((limit - segment).max(used), 2).saturating_sub(backlog + own);
        // What frees segments may always begin another one, up to a reserve over the budget: where the last blocks are used nothing else makes room.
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
