//! Starting a group's snapshot state, noting its configurations, and giving up all work for a new state machine.

use logdrive_shard::{LogIndex, Membership, Start};
use logdrive_wal::ErasedDisk;

use super::applied::{on_intent_replaced, on_members_applied};
use super::handler::InstallHandler;
use crate::activities::backup::bases::close_bases;
use crate::activities::sending::outgoing::abort_transfers;
use crate::activities::snapshots::cancel::{abandon_installs, abandon_write};
use crate::activities::snapshots::queue::want_snapshot;
use crate::api::StateMachine;
use crate::base::erased_machine::Opaque;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::snapshot::SnapshotStore;

impl InstallHandler<'_> {
    /// Initialises a group's snapshot state from what recovery found.
    pub(crate) fn init_snapshots(
        &mut self,
        slot: u32,
        start: &Start,
        founding: Option<Membership>,
        log_bytes: u64,
    ) {
        let at = slot as usize;
        let applied = self.parts.groups[slot].applied;
        let newest =
            self.snapshots.store.newest(self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        // Without a file that loads, the group needs a leader or an operator, who must learn why.
        let unloadable =
            newest.as_ref().err().filter(|_| start.log_is_void).map(|why| why.to_string().into());
        let newest = newest.ok().flatten().map(|header| (header.index, header.file_bytes()));
        if let Some(before) = self.parts.log.generation(slot).number().checked_sub(1) {
            // Delete any files left over from earlier lives.
            self.snapshots.store.forget(self.parts.groups.id(slot), before);
        }
        let state = &mut self.snapshots.groups[at];
        (state.index, state.file_bytes) = newest.unwrap_or_default();
        state.log_bytes = log_bytes;
        self.parts.problems.set_snapshot_failure(slot, unloadable);
        let in_force =
            start.memberships.iter().filter(|known| known.0 <= applied).max_by_key(|known| known.0);
        if let Some((index, membership)) = in_force {
            (state.membership_index, state.membership) = (*index, membership.clone());
        }
        state.founding = founding.filter(|_| state.membership_index > LogIndex(0)).map(Box::new);
        if self.rafts[at].first_index() > state.index.next() {
            // The log was compacted for a snapshot that is now unusable. The state was recovered only from compacted entries, whose
            // segments can be recycled at any time.
            want_snapshot(self.snapshots, slot, true);
        }
        if self.backend.restarts_from_snapshots() {
            self.snapshot_handler().cut_skipped_damage(slot);
        }
    }

    /// Notes the size of a replica that has come from another core with its state at `index`.
    pub(crate) fn note_arrival(&mut self, slot: u32, index: LogIndex) {
        if self.backend.restarts_from_snapshots() {
            let (state, bytes) = (&mut self.snapshots.groups[slot as usize], self.machine.state_bytes(slot));
            (state.measured, state.peak_bytes) = (Some((index, bytes)), bytes);
        }
    }

    /// Cancels all writes and installations because the state machine is being replaced. Returns its frozen views.
    pub(super) fn abandon_all_states(&mut self) -> Vec<Opaque> {
        let mut views = Vec::from_iter(self.snapshots.digests.take_views());
        for writing in std::mem::take(&mut self.snapshots.writings) {
            views.extend(abandon_write(self.snapshots, writing));
        }
        // The rebuild needs the store's read capacity. The transfers restart soon.
        abort_transfers(self.parts, self.rafts, self.snapshots, |_| true);
        self.parts
            .rehoming
            .on_machine_replaced()
            .into_iter()
            .for_each(|read| self.snapshots.store.end_read(read));
        close_bases(&mut self.parts.requests, self.snapshots, |_, _| true);
        for slot in 0..self.rafts.len() as u32 {
            abandon_installs(self.snapshots, slot);
            let state = &mut self.snapshots.groups[slot as usize];
            state.log_bytes = 0;
        }
        views
    }
}

/// A configuration is applied.
#[cold]
pub(crate) fn note_membership(
    parts: &mut Parts,
    rafts: &mut Rafts,
    snapshots: &mut Snapshots,
    slot: u32,
    index: LogIndex,
    bytes: &[u8],
) {
    // It was decoded once before, when it was appended.
    if let Ok(membership) = Membership::decode(bytes) {
        let state = &snapshots.groups[slot as usize];
        if state.membership.intent().is_some() {
            on_intent_replaced(
                parts,
                rafts,
                snapshots,
                slot,
                (state.membership_index, &state.membership.clone()),
                &membership,
            );
        }
        on_members_applied(parts, rafts, slot, index, &membership);
        let state = &mut snapshots.groups[slot as usize];
        let before = std::mem::replace(&mut state.membership, membership);
        let is_founding = state.membership_index == LogIndex(0) && !before.is_empty();
        state.founding = is_founding.then(|| Box::new(before)).or(state.founding.take());
        state.membership_index = index;
    }
}

/// The disk of the snapshots, for operations specific to its type.
pub(crate) fn snapshot_disk(snapshots: &mut Snapshots) -> &mut ErasedDisk {
    snapshots.store.disk_mut()
}

/// The store of this core's snapshots, for their transfer, and for tests.
pub(crate) fn store_mut(snapshots: &mut Snapshots) -> &mut SnapshotStore<ErasedDisk> {
    snapshots.more = true;
    &mut snapshots.store
}

pub(crate) fn on_snapshot_disk(snapshots: &mut Snapshots) {
    snapshots.more = true;
}
