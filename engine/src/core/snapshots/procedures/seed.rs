//! The first snapshot of a split's child. It is written like the group's own, and then installed like one from no node.

use logdrive_shard::{LogIndex, Membership, NodeId};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::machine::split::{SEED_TERM, Seed};
use crate::core::snapshots::jobs::{Origin, Writing};
use crate::core::state::Core;
use crate::snapshot::{SnapshotId, SnapshotMeta};

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Begins to write the seed of an empty replica. Returns false if that has to wait.
    pub(in crate::core) fn begin_seeding(&mut self, slot: u32, seed: &Seed) -> bool {
        // The child serves nothing meanwhile, so it does not queue behind the snapshots of other groups.
        let seeding = self.snapshots.writings.iter().filter(|writing| self.is_seed(writing)).count();
        if self.snapshots.groups[slot as usize].is_busy
            || seeding >= self.parts.settings.snapshots.at_once.max(1) as usize
        {
            return false;
        }
        let founding =
            Membership::founding(seed.membership.voters()).expect("the voters of a valid configuration");
        let meta = SnapshotMeta {
            group: self.parts.groups.id(slot),
            life: self.parts.log.generation(slot).number(),
            index: if crate::mutant::CHILD_LOG_FROM_START.on() { LogIndex(1) } else { seed.index },
            term: SEED_TERM,
            membership_index: LogIndex(0),
            membership: founding.encode(),
            sessions: seed.sessions.clone(),
        };
        match self.snapshots.store.begin_write(meta, seed.state.len() as u64) {
            Ok(write) => {
                self.snapshots.groups[slot as usize].is_busy = true;
                self.snapshots.writings.push(Writing {
                    slot,
                    view: None,
                    is_streaming: false,
                    write,
                    index: seed.index,
                    log_bytes: 0,
                    uncounted_bytes: 0,
                    rest: seed.state.clone(),
                    from: 0,
                    is_stuck: false,
                    is_finished: false,
                });
            }
            Err(error) => self.on_snapshot_failed(slot, &error.to_string()),
        }
        true
    }

    /// Retries the snapshot that a parent had to put off.
    pub(in crate::core) fn resume_snapshot_after_split(&mut self, slot: u32) {
        if std::mem::take(&mut self.snapshots.groups[slot as usize].awaits_split) {
            self.want_snapshot(slot, true);
        }
    }

    pub(super) fn is_seed(&self, writing: &Writing<M::View>) -> bool {
        self.raft[writing.slot as usize].last_index() == LogIndex(0)
    }

    /// Whether a seed is being written or installed, so that the group needs no snapshot from its leader.
    pub(super) fn is_seeding(&self, slot: u32) -> bool {
        self.snapshots.writings.iter().any(|writing| writing.slot == slot && self.is_seed(writing))
            || self
                .snapshots
                .installs
                .iter()
                .any(|install| install.origin.slot == slot && install.origin.is_seed)
    }

    pub(super) fn on_seed_written(&mut self, at: usize, snapshot: SnapshotId) {
        let slot = self.snapshots.writings.swap_remove(at).slot;
        self.snapshots.groups[slot as usize].is_busy = false;
        let generation = self.parts.log.generation(slot);
        self.begin_install(
            Origin { slot, generation, from: NodeId::NONE, leader_term: SEED_TERM, is_seed: true },
            snapshot,
        );
    }
}
