//! The snapshot from which a group starts a new log: after a recovery or a restore, or for the jump before a merge.
//!
//! It is written like any other, but under the index that the group's last entry names. Only a jump keeps the sessions. The state in memory is
//! already what it holds. A machine on disk loads it back, which moves the store's record to the new index. Ordered rows jump,
//! and are restored, without a snapshot (`jump.rs`).

use logdrive_shard::SnapshotMeta;

use super::handler::InstallHandler;
use crate::activities::snapshots::queries::due_jump;
use crate::activities::snapshots::queue::want_snapshot;
use crate::base::slot::SlotFlags;
use crate::consensus::step::end_step;
use crate::owners::machine::outcomes::GroupOutcomes;

impl InstallHandler<'_> {
    /// Asks for the snapshot, and restarts the log once it is durable. The entry that asks for it has been applied.
    pub(crate) fn restart_from_snapshot(&mut self, slot: u32) {
        let raft = &self.rafts[slot as usize];
        let (jump, carried) = due_jump(self.parts, raft, slot, self.parts.groups[slot].applied).unzip();
        let Some(meta) = jump.or_else(|| raft.refounded_at()) else { return };
        let is_stopped = self.parts.groups[slot].flags.has(SlotFlags::STOPPED);
        // A refill ends only with a peer's state.
        let awaits_peer = carried.is_some() && self.snapshots.awaits_refill(slot);
        if self.snapshots.groups[slot as usize].is_busy || is_stopped || awaits_peer {
            return;
        }
        if self.backend.hands_data_over() && (carried.is_some() || self.refounds_in_place(slot, &meta)) {
            return self.begin_jump(slot, meta.index);
        }
        let (group, life) = (self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        let newest = self.snapshots.store.newest(group, life).ok().flatten();
        let Some(header) = newest.filter(|header| header.index == meta.index).cloned() else {
            if self.backend.restarts_from_snapshots() {
                return want_snapshot(self.snapshots, slot, carried.is_some());
            }
            return self.store_handler().queue_export(slot);
        };
        let outcomes = carried.map(|carried| GroupOutcomes::carrying(meta.index, carried));
        if !self.can_move_log(slot) {
            return;
        }
        self.restart_log(slot, meta, outcomes, header.file_bytes());
        if self.backend.loads_by_jobs() {
            self.store_handler().begin_restore(slot, header);
        }
        end_step(self.parts, self.rafts, slot);
    }

    /// If other members are to copy this replica, its snapshot shows first that all rows can be read.
    fn refounds_in_place(&self, slot: u32, meta: &SnapshotMeta) -> bool {
        let is_suspect = self.parts.problems.is_store_damaged(slot) || self.snapshots.awaits_refill(slot);
        self.backend.disk.as_ref().is_some_and(|disk| disk.jumps.contains_key(&slot))
            || (meta.membership.intent().is_none() && !is_suspect)
    }

    /// Begins the log after a durable state. Only a jump has `outcomes`. The caller ends the step.
    pub(super) fn restart_log(
        &mut self,
        slot: u32,
        meta: SnapshotMeta,
        outcomes: Option<GroupOutcomes>,
        file_bytes: u64,
    ) {
        let last = self.rafts[slot as usize].last_index();
        let decision = self.rafts.step(self.parts, slot, |group, env| match outcomes {
            Some(_) => group.end_jump(env, &meta),
            None => group.end_refounding(env, &meta),
        });
        self.move_log(slot, meta.index, last, decision);
        tracing::info!(group = %self.parts.groups.id(slot), index = %meta.index, "the group starts a new log");
        let sessions = outcomes.map(|outcomes| self.sessions.saved_with(slot, outcomes)).unwrap_or_default();
        self.swap_state(slot, file_bytes, meta, sessions);
    }
}
