//! The snapshot from which a recovered or restored group starts its new log.
//!
//! It is written like any other, but under the index that the group's last entry names, and without sessions. The state in memory is
//! already what it holds. A machine on disk loads it back, which moves the store's record to the new index.

use super::handler::InstallHandler;
use crate::activities::snapshots::queue::want_snapshot;
use crate::base::slot::SlotFlags;
use crate::consensus::step::end_step;

impl InstallHandler<'_> {
    /// Asks for the snapshot, and restarts the log once it is durable. The whole log has been applied.
    pub(crate) fn restart_from_snapshot(&mut self, slot: u32) {
        let Some(meta) = self.rafts[slot as usize].refounded_at() else { return };
        let is_stopped = self.parts.groups[slot].flags.has(SlotFlags::STOPPED);
        if self.snapshots.groups[slot as usize].is_busy || is_stopped {
            return;
        }
        let (group, life) = (self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        let newest = self.snapshots.store.newest(group, life).ok().flatten();
        let Some(header) = newest.filter(|header| header.index == meta.index).cloned() else {
            if self.backend.restarts_from_snapshots() {
                return want_snapshot(self.snapshots, slot, false);
            }
            return self.store_handler().queue_export(slot);
        };
        if !self.can_move_log(slot) {
            return;
        }
        let last = self.rafts[slot as usize].last_index();
        let decision = self.rafts.step(self.parts, slot, |group, env| group.end_refounding(env, &meta));
        self.move_log(slot, meta.index, last, decision);
        tracing::info!(%group, index = %meta.index, "the group starts a new log");
        self.swap_state(slot, header.file_bytes(), meta, Default::default());
        if self.backend.loads_by_jobs() {
            self.store_handler().begin_restore(slot, header);
        }
        end_step(self.parts, self.rafts, slot);
    }
}
