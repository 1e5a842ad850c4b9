//! Reacting to a log that fills up.
//!
//! The log asks groups to discard old entries that pin segments, and `snapshots::reclaim` decides how. If a group can do nothing, and has not compacted after
//! [`reclaim_patience_ms`](logdrive_wal::Options::reclaim_patience_ms), the log rewrites its entries at the head, or asks again if they are too many.
//!
//! If the log fills up anyway, the core tells its peers at once, and sheds its leaders a little later.

use super::handler::LogHandler;
use crate::consensus::fitness::shed_leaders;
use crate::consensus::pulses::pulse_all;
use crate::mutant;
use crate::owners::log::lives::LEVEL_WITHOUT_OLD_LIVES;

impl LogHandler<'_> {
    /// Handles the log's requests for compaction, once per turn.
    pub(crate) fn poll_log_pressure(&mut self) {
        if self.parts.level >= LEVEL_WITHOUT_OLD_LIVES {
            self.parts.log.forget_old_lives(&self.parts.groups);
        }
        while let Some((slot, bytes)) = self.parts.log.poll_pressure(&self.parts.groups) {
            self.on_log_pressure(slot, bytes);
        }
        self.snapshot_handler().reclaim_when_due();
    }

    /// A group pins old segments with about `bytes` of entries. Unless it compacts in time, the log moves them itself.
    fn on_log_pressure(&mut self, slot: u32, bytes: u64) {
        self.parts.counters.log_pressure += 1;
        tracing::debug!(group = %self.parts.groups.id(slot), bytes, "the log asks the group to discard old entries");
        self.snapshot_handler().on_log_request(slot);
    }

    /// Tells all peers at once when this log fills up or has room again.
    pub(crate) fn report_log_full(&mut self) {
        let full = self.parts.log.is_full();
        if self.parts.eligibility.set_log_full(full) {
            pulse_all(self.parts);
        }
        self.watch_room();
    }

    /// Decides once per turn whether to shed leaders for lack of room, or to accept them again.
    fn watch_room(&mut self) {
        if mutant::FULL_LEADS.on() {
            return;
        }
        if !self.parts.eligibility.watch_room(self.parts.now, || self.parts.log.has_ample_room()) {
            return;
        }
        let (core, space) = (self.parts.core_id.0, self.parts.log.wal().space());
        if self.parts.eligibility.is_out_of_room() {
            tracing::warn!(
                core,
                used_bytes = space.used_bytes,
                budget_bytes = space.budget_bytes,
                "the log is full; moving leaders to nodes with room, if there are any"
            );
            shed_leaders(self.parts, self.rafts);
        } else {
            tracing::info!(core, "the log has room again: leaders may come back");
            pulse_all(self.parts);
        }
    }
}
