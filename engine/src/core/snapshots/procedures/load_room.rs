//! Installing a snapshot on a node that is short of room.
//!
//! A new state is normally built beside the old one. If both do not fit, the old one goes first: a full node that refused the snapshot
//! would never learn of the deletes that empty it. The core does nothing else until the new state is complete, so that nothing sees the
//! group without one. If the new state does not fit even alone, the snapshot is refused.

use logdrive_shard::{Membership, SnapshotMeta};
use logdrive_wal::Disk;

use super::triggers::COMPACTION_RETRY;
use crate::api::{StateMachine, is_system_group};
use crate::core::snapshots::jobs::{Install, Origin};
use crate::core::state::Core;
use crate::snapshot::{ReadId, SnapshotHeader, StoreEvent};

/// The most calls of [`StateMachine::tidy`] that free an old state.
const TIDY_CALLS_MAX: usize = 1 << 20;
/// The most bytes in one call of [`StateMachine::load_part`].
const PART_BYTES: usize = 1 << 20;
/// A store's reserve has room for a snapshot of this size, as it has for a log entry.
const SMALL_BYTES: u64 = 1 << 20;
const REMEDY: &str = "delete data, move groups away, or give the node more";

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Whether an offered snapshot must be refused, because its state would not fit even in place of the present one.
    pub(super) fn refuses_for_room(&mut self, slot: u32, header: &SnapshotHeader) -> bool {
        let free = self.room_to_load().saturating_add(self.machine.state_bytes(slot));
        if header.content_bytes <= free
            || (self.disk.is_some() && header.content_bytes <= SMALL_BYTES)
            || is_system_group(header.group)
            || header.index <= self.parts.groups[slot].applied
            || self.is_getting_snapshot(slot)
        {
            return false;
        }
        let why = self.describe_lack(header.content_bytes, free);
        if self.snapshots.groups[slot as usize].failure.replace(why.as_str().into()).is_none() {
            tracing::warn!(group = %header.group, why, "refusing the leader's snapshot; the group lags on this node");
        }
        true
    }

    fn describe_lack(&self, needed: u64, free: u64) -> String {
        let kind = if self.disk.is_some() { "disk space" } else { "memory" };
        format!(
            "the leader's snapshot needs at least {needed} bytes of {kind}, and this node has {free}: {REMEDY}"
        )
    }

    /// Checks that the rest of a state fits beside the old one. If not, deals with the installation and returns false.
    pub(super) fn may_load_beside(&mut self, at: usize) -> bool {
        let Install { header, origin, loaded_bytes, .. } = &self.snapshots.installs[at];
        if self.disk.is_some() || is_system_group(header.group) {
            return true;
        }
        let rest = header.content_bytes.saturating_sub(header.sessions_bytes).saturating_sub(*loaded_bytes);
        let room = self.room_to_load();
        if rest <= room {
            return true;
        }
        let free = room.saturating_add(self.machine.state_bytes(origin.slot));
        if rest <= free {
            self.install_in_place(at);
        } else {
            self.reject_install(at, &self.describe_lack(rest, free));
        }
        false
    }

    fn install_in_place(&mut self, at: usize) {
        let Install { header, origin: Origin { slot, from, leader_term, .. }, read, .. } =
            &self.snapshots.installs[at];
        let (slot, read, index) = (*slot, *read, header.index);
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
        if !is_wanted {
            self.snapshots.store.end_read(read);
            return self.finish_install(at);
        }
        tracing::warn!(
            group = %self.parts.groups.id(slot),
            "no memory to load the leader's snapshot beside the group's state; pausing this core to load it in its place"
        );
        self.free_states([slot]);
        self.load_to_end(read);
        if self.parts.groups[slot].applied != index {
            // The group's own snapshot and log are untouched.
            self.abandon_all_states().into_iter().for_each(|view| self.machine.release(view));
            let table = self.parts.groups.table();
            self.free_states(
                (0..self.raft.len() as u32).filter(|slot| !table.is_free(*slot)).collect::<Vec<_>>(),
            );
            self.rebuild_states();
        }
    }

    fn free_states(&mut self, slots: impl IntoIterator<Item = u32>) {
        slots.into_iter().for_each(|slot| self.machine.forget(slot));
        for _ in 0..TIDY_CALLS_MAX {
            if !self.machine.tidy() {
                return;
            }
        }
    }

    /// Blocks on the disk until an installation has ended. The store's other events wait.
    fn load_to_end(&mut self, read: ReadId) {
        while let Some(at) = self.snapshots.install(read) {
            if self.snapshots.installs[at].is_built {
                return self.finish_install(at);
            }
            // A state can be far larger than its file.
            if self.room_to_load() == 0 {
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
                Some(StoreEvent::ReadFailed { failure, .. }) => self.fail_install(at, &failure.to_string()),
                _ => _ = self.load_next(at, PART_BYTES),
            }
        }
    }
}
