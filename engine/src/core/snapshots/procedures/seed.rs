//! The first snapshot of a split's child. It is written like any other, and the child's log then begins after it.

use logdrive_shard::{LogIndex, Membership};
use logdrive_wal::Disk;

use crate::api::{BadSnapshot, StateMachine};
use crate::core::machine::split::{SEED_TERM, Seed};
use crate::core::snapshots::Snapshots;
use crate::core::snapshots::jobs::Writing;
use crate::core::snapshots::load::decode_sessions;
use crate::core::state::Core;
use crate::snapshot::{SnapshotId, SnapshotMeta};

impl<D: Disk, M: StateMachine> Snapshots<D, M> {
    /// The last index that a group's newest snapshot covers.
    pub(in crate::core) fn newest_index(&self, slot: u32) -> LogIndex {
        self.groups[slot as usize].index
    }

    /// The room for more files. Those of a split replace the parent's, so they may use the space that is kept for snapshots.
    pub(in crate::core) fn free_file_bytes(&mut self, is_split: bool) -> u64 {
        let kept = if is_split { 0 } else { self.plan.node_claims() };
        self.store.available_bytes().saturating_sub(self.store.reserve_bytes()).saturating_sub(kept)
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(in crate::core) fn may_begin_seeding(&self, slot: u32) -> bool {
        // The child serves nothing meanwhile, so it does not queue behind the snapshots of other groups.
        let seeding = self.snapshots.writings.iter().filter(|writing| self.is_seed(writing)).count();
        !self.snapshots.groups[slot as usize].is_busy
            && seeding < self.parts.settings.snapshots.at_once.max(1) as usize
    }

    /// Begins to write the state of an empty replica, if the seed could be `placed` there.
    pub(in crate::core) fn begin_seeding(&mut self, slot: u32, seed: &Seed, placed: Result<(), BadSnapshot>) {
        if let Err(error) = placed {
            return self
                .on_snapshot_failed(slot, &format!("the part that was split off does not load: {error}"));
        }
        let base = base_of(seed);
        let meta = SnapshotMeta {
            group: self.parts.groups.id(slot),
            life: self.parts.log.generation(slot).number(),
            index: base.index,
            term: base.term,
            membership_index: base.membership_index,
            membership: base.membership.encode(),
            sessions: seed.sessions.clone(),
        };
        match self.snapshots.store.begin_write(meta, self.machine.state_bytes(slot)) {
            Ok(write) => {
                self.snapshots.groups[slot as usize].is_busy = true;
                self.snapshots.writings.push(Writing {
                    slot,
                    view: Some(self.machine.freeze(slot)),
                    is_streaming: false,
                    write,
                    index: seed.index,
                    log_bytes: 0,
                    uncounted_bytes: 0,
                    rest: Vec::new(),
                    from: 0,
                    is_stuck: false,
                    is_finished: false,
                });
            }
            Err(error) => self.on_snapshot_failed(slot, &error.to_string()),
        }
    }

    /// Asks for the snapshot that ends a parent's split. It begins once the child is safe.
    pub(in crate::core) fn want_snapshot_after_split(&mut self, slot: u32) {
        if !self.snapshots.groups[slot as usize].awaits_split {
            self.want_snapshot(slot, true);
        }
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

    pub(in crate::core) fn is_writing_seed(&self, slot: u32) -> bool {
        self.snapshots.writings.iter().any(|writing| writing.slot == slot && self.is_seed(writing))
    }

    pub(super) fn on_seed_written(&mut self, at: usize, file: SnapshotId) {
        let slot = self.snapshots.writings.swap_remove(at).slot;
        self.snapshots.groups[slot as usize].is_busy = false;
        self.on_seed_durable(slot, file);
    }

    /// Starts a child's log after the durable file of its seed. Returns false if that has to wait, or the file is gone.
    pub(in crate::core) fn adopt_seed(&mut self, slot: u32, seed: &mut Seed, file: SnapshotId) -> bool {
        let Some(file_bytes) = self.snapshots.store.header(file).map(|header| header.file_bytes()) else {
            seed.written = None;
            return false;
        };
        if !self.seed_log(slot, &base_of(seed)) {
            return false;
        }
        self.sessions.install(slot, decode_sessions(&seed.sessions).expect("this core has encoded them"));
        self.snapshots.groups[slot as usize].file_bytes = file_bytes;
        self.snapshots.counters.installed += 1;
        true
    }

    pub(in crate::core) fn discard_seed_file(&mut self, file: SnapshotId) {
        self.snapshots.store.remove(file);
        self.snapshots.more = true;
    }
}

fn base_of(seed: &Seed) -> logdrive_shard::SnapshotMeta {
    logdrive_shard::SnapshotMeta {
        index: if crate::mutant::CHILD_LOG_FROM_START.on() { LogIndex(1) } else { seed.index },
        term: SEED_TERM,
        membership: Membership::founding(seed.membership.voters())
            .expect("the voters of a valid configuration"),
        membership_index: LogIndex(0),
    }
}
