//! Keeping a restart within the node's memory.
//!
//! A restart loads each group's snapshot and replays its log, so the group passes through the largest state that it has had since the
//! snapshot. Other groups may have taken the memory that it freed, and they load theirs at the same time. So groups that have shrunk take
//! a snapshot before the difference exceeds the node's room.

use std::cmp::Reverse;
use std::time::Duration;

use logdrive_shard::LogIndex;

use super::claims::room_per_core;
use super::handler::SnapshotHandler;
use super::queue::want_snapshot;
use crate::api::StateMachine;

/// The least time between two checks. Each group adds to it, so that measuring takes a small share of the core.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
const CHECK_INTERVAL_PER_GROUP: Duration = Duration::from_micros(50);
/// A group must have shrunk by its present size divided by this. That bounds the bytes written for each byte deleted.
const SHRINKAGE_DIVISOR: u64 = 16;
/// Less is not worth the syncs of a snapshot.
const SHRINKAGE_BYTES_MIN: u64 = 16 << 10;
/// The most groups that one check queues.
const SNAPSHOTS_MAX: usize = 256;

impl SnapshotHandler<'_> {
    /// Records the sizes of the groups during recovery, by slot: as loaded from their snapshots, and at their largest.
    pub(crate) fn note_sizes(&mut self, loaded: &[Option<(LogIndex, u64)>], peaks: &[u64]) {
        for (slot, group) in self.snapshots.groups.iter_mut().enumerate() {
            group.measured = loaded.get(slot).copied().flatten();
            if self.parts.groups[slot as u32].applied > LogIndex(0) && self.backend.restarts_from_snapshots()
            {
                group.peak_bytes =
                    self.machine.state_bytes(slot as u32).max(peaks.get(slot).copied().unwrap_or(0));
            }
        }
    }

    #[inline]
    pub(crate) fn watch_shrinkage(&mut self) {
        let (next, applied) = self.snapshots.shrinkage_check;
        if self.parts.now >= next && self.parts.counters.applied != applied {
            self.check_shrinkage();
        }
    }

    #[cold]
    fn check_shrinkage(&mut self) {
        let interval = CHECK_INTERVAL + CHECK_INTERVAL_PER_GROUP * self.rafts.len() as u32;
        self.snapshots.shrinkage_check = (self.parts.now.after(interval), self.parts.counters.applied);
        if self.parts.settings.snapshots.are_on_order_only() {
            return;
        }
        let Some(room) = room_per_core(&self.parts.dynamic) else { return };
        let (mut total, mut shrunk) = (0_u64, Vec::new());
        // All groups that have shrunk by less make up a quarter of the room at most.
        let by_min = (room / (4 * self.rafts.len().max(1) as u64)).max(SHRINKAGE_BYTES_MIN);
        for slot in 0..self.rafts.len() as u32 {
            let state = &mut self.snapshots.groups[slot as usize];
            if self.parts.groups[slot].applied <= state.index || self.guard.is_behind(slot) {
                continue;
            }
            let bytes = self.machine.state_bytes(slot);
            state.peak_bytes = state.peak_bytes.max(bytes);
            let by = state.peak_bytes - bytes;
            total = total.saturating_add(by);
            if by > by_min.max(bytes / SHRINKAGE_DIVISOR) && !state.is_busy && !state.is_due {
                shrunk.push((Reverse(by), slot));
            }
        }
        if total > room / 2 {
            shrunk.sort_unstable();
            shrunk
                .into_iter()
                .take(SNAPSHOTS_MAX)
                .for_each(|(_, slot)| want_snapshot(self.snapshots, slot, false));
        }
    }
}
