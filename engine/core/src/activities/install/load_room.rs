//! Installing a snapshot on a node that is short of room.
//!
//! A new state is normally built beside the old one. If both do not fit, the old one goes first: a full node that refused the snapshot
//! would never learn of the deletes that empty it. The core does nothing else until the new state is complete, so that nothing sees the
//! group without one. If the new state does not fit even alone, the snapshot is refused.

use logdrive_shard::{Membership, SnapshotMeta};

use super::handler::InstallHandler;
use super::load::fail_install;
use crate::activities::snapshots::claims::room_to_load;
use crate::activities::snapshots::compaction::COMPACTION_RETRY;
use crate::activities::snapshots::queries::is_getting_snapshot;
use crate::activities::store::damage::is_refill;
use crate::activities::store::faults::state_bytes_in;
use crate::api::{Shortage, StateMachine, is_system_group};
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::snapshots::jobs::{Install, Origin, SliceProgress};
use crate::snapshot::{ReadId, SnapshotHeader, StoreEvent};

/// The most calls of [`StateMachine::tidy`] that free an old state.
const TIDY_CALLS_MAX: usize = 1 << 20;
/// The most bytes in one call of [`StateMachine::load_part`].
const PART_BYTES: usize = 1 << 20;
/// How much the memory in use varies by itself, in thousandths of the limit.
const NOISE_PERMILLE: u32 = 10;
const REMEDY: &str = "delete data, move groups away, or give the node more";

impl InstallHandler<'_> {
    /// Whether an offered snapshot must be refused, because its state would not fit even in place of the present one.
    pub(crate) fn refuses_for_room(&mut self, slot: u32, header: &SnapshotHeader) -> bool {
        let free = room_to_load(&self.parts.dynamic).saturating_add(self.machine.state_bytes(slot));
        if header.content_bytes <= free
            || self.frees_disk_space(slot, header)
            || self.backend.has_reserve_for(header.content_bytes)
            || is_system_group(header.group)
            || header.index <= self.parts.groups[slot].applied
            || is_getting_snapshot(self.parts, self.snapshots, slot)
        {
            return false;
        }
        let why = describe_lack(self.backend, header.content_bytes, free);
        if self.parts.problems.set_snapshot_failure(slot, Some(why.as_str().into())).is_none() {
            tracing::warn!(group = %header.group, why, "refusing the leader's snapshot; the group lags on this node");
        }
        true
    }

    /// Whether a snapshot is smaller than the group's state on disk, or than the file that the store has had no room to load.
    pub(super) fn frees_disk_space(&self, slot: u32, header: &SnapshotHeader) -> bool {
        let file =
            self.backend.disk.as_ref().map(|disk| disk.faults.waiting.get(&slot).and_then(Option::as_ref));
        file.is_some_and(|file| {
            state_bytes_in(header) < file.map_or(self.machine.state_bytes(slot), state_bytes_in)
        })
    }

    /// What a received file must leave the store. Nothing while that has room, because the snapshots may have a drive of their own.
    pub(super) fn deleting_bytes_beside(&self, header: &SnapshotHeader) -> u64 {
        let Some(store) = self.backend.disk.as_ref().map(|disk| &disk.store) else { return 0 };
        let is_tight = self.parts.shortage == Some(Shortage::Disk)
            || store.machine().headroom_bytes() < header.file_bytes();
        if is_tight { store.settings().deleting_bytes } else { 0 }
    }

    /// Checks that the rest of a state fits beside the old one. If not, deals with the installation and returns false.
    fn may_load_beside(&mut self, at: usize) -> bool {
        let Install { header, origin, loaded_bytes, .. } = &self.snapshots.installs[at];
        if self.backend.loads_by_jobs() || is_system_group(header.group) {
            return true;
        }
        let rest = state_bytes_in(header).saturating_sub(*loaded_bytes);
        let room = room_to_load(&self.parts.dynamic);
        if rest <= room {
            return true;
        }
        let free = room.saturating_add(self.machine.state_bytes(origin.slot));
        if rest <= free {
            self.install_in_place(at);
        } else {
            self.reject_install(at, &describe_lack(self.backend, rest, free));
        }
        false
    }

    fn install_in_place(&mut self, at: usize) {
        let Install { header, origin: Origin { slot, from, leader_term, .. }, read, .. } =
            &self.snapshots.installs[at];
        let (slot, read, index) = (*slot, *read, header.index);
        let is_refill =
            is_refill(self.rafts, &self.parts.problems, self.backend, self.snapshots, slot, header);
        let is_wanted = index > self.parts.groups[slot].applied
            && Membership::decode(&header.membership).is_ok_and(|membership| {
                let membership_index = header.membership_index;
                let meta = SnapshotMeta { index, term: header.term, membership, membership_index };
                self.would_install(slot, *from, *leader_term, &meta)
            });
        if !self.can_move_log(slot) {
            self.snapshots.installs[at].not_before = self.parts.now.after(COMPACTION_RETRY);
            return;
        }
        if !is_wanted && !is_refill {
            self.snapshots.store.end_read(read);
            return self.finish_install(at);
        }
        tracing::warn!(
            group = %self.parts.groups.id(slot),
            "no memory to load the leader's snapshot beside the group's state; pausing this core to load it in its place"
        );
        let overdraft_permille = self.machine.memory_overdraft_permille();
        free_states(self.machine, [slot]);
        self.load_to_end(read, overdraft_permille);
        if self.parts.groups[slot].applied != index || self.snapshots.awaits_refill(slot) {
            // The group's own snapshot and log are untouched.
            self.abandon_all_states().into_iter().for_each(|view| self.machine.release(view));
            let table = self.parts.groups.table();
            free_states(
                self.machine,
                (0..self.rafts.len() as u32).filter(|slot| !table.is_free(*slot)).collect::<Vec<_>>(),
            );
            self.rebuild_states();
        }
    }

    /// Blocks on the disk until an installation has ended. The store's other events wait. A node that was above its limit by
    /// `overdraft_permille` may get as far again, or one whose limit was lowered could never replace a state by a smaller one.
    fn load_to_end(&mut self, read: ReadId, overdraft_permille: u32) {
        while let Some(at) = self.snapshots.install(read) {
            if self.snapshots.installs[at].is_built {
                return self.finish_install(at);
            }
            // A state can be far larger than its file.
            let is_no_worse = overdraft_permille > 0
                && self.machine.memory_overdraft_permille()
                    <= overdraft_permille.saturating_add(NOISE_PERMILLE);
            if room_to_load(&self.parts.dynamic) == 0 && !is_no_worse {
                let loaded = self.snapshots.installs[at].loaded_bytes;
                let why =
                    format!("no memory is left after {loaded} bytes of the leader's snapshot: {REMEDY}");
                return self.reject_install(at, &why);
            }
            if std::mem::take(&mut self.snapshots.installs[at].is_stuck) {
                self.snapshots.store.wait(self.parts.now, &mut self.snapshots.events);
            }
            let is_failure = |event: &mut StoreEvent| matches!(event, StoreEvent::ReadFailed { read: of, .. } if *of == read);
            let failure = self.snapshots.events.extract_if(.., is_failure).next();
            match failure {
                Some(StoreEvent::ReadFailed { failure, .. }) => {
                    fail_install(self.parts, self.snapshots, at, &failure.to_string())
                }
                _ => _ = self.load_next(at, PART_BYTES),
            }
        }
    }

    /// Builds the next part of a state.
    pub(crate) fn load_step(&mut self, at: usize, bytes_max: usize) -> SliceProgress {
        self.snapshots.more = true;
        let install = &self.snapshots.installs[at];
        if install.is_built {
            self.finish_install(at);
            return SliceProgress::Over;
        }
        if install.from == install.rest.len() && !self.may_load_beside(at) {
            return SliceProgress::Over;
        }
        self.load_next(at, bytes_max)
    }
}

fn describe_lack(backend: &Backend, needed: u64, free: u64) -> String {
    let kind = backend.medium_name();
    format!(
        "the leader's snapshot needs at least {needed} bytes of {kind}, and this node has {free}: {REMEDY}"
    )
}

fn free_states(machine: &mut ErasedMachine, slots: impl IntoIterator<Item = u32>) {
    slots.into_iter().for_each(|slot| machine.forget(slot));
    for _ in 0..TIDY_CALLS_MAX {
        if !machine.tidy() {
            return;
        }
    }
}
