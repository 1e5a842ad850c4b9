//! The first snapshot of a split's child. It is written like any other, and the child's log then begins after it.

use logdrive_shard::{Group, LogIndex};

use super::handler::InstallHandler;
use crate::activities::snapshots::queries::is_seed;
use crate::activities::snapshots::queue::on_snapshot_failed;
use crate::api::{BadSnapshot, CoreSettings, StateMachine};
use crate::owners::machine::sessions::SavedSessions;
use crate::owners::machine::split::{SEED_TERM, Seed};
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::jobs::Writing;
use crate::snapshot::{SnapshotId, SnapshotMeta};

impl Snapshots {
    /// The last index that a group's newest snapshot covers.
    pub(crate) fn newest_index(&self, slot: u32) -> LogIndex {
        self.groups[slot as usize].index
    }

    /// The room for more files. Those of a split replace the parent's, so they may use the space that is kept for snapshots.
    pub(crate) fn free_file_bytes(&mut self, is_split: bool) -> u64 {
        let kept = if is_split { 0 } else { self.plan.node_claims() };
        self.store.available_bytes().saturating_sub(self.store.reserve_bytes()).saturating_sub(kept)
    }
}

impl InstallHandler<'_> {
    /// Begins to write the state of an empty replica, if the seed could be `placed` there.
    pub(crate) fn begin_seeding(&mut self, slot: u32, seed: &Seed, placed: Result<(), BadSnapshot>) {
        if let Err(error) = placed {
            return on_snapshot_failed(
                self.parts,
                self.rafts,
                self.snapshots,
                slot,
                &format!("the part that was split off does not load: {error}"),
            );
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
                    overdraft_permille: None,
                    is_streaming: false,
                    awaits_log: false,
                    is_evidence: false,
                    write,
                    index: seed.index,
                    log_bytes: 0,
                    uncounted_bytes: 0,
                    rest: Vec::new(),
                    from: 0,
                    taken_bytes: 0,
                    is_stuck: false,
                    is_finished: false,
                });
            }
            Err(error) => {
                on_snapshot_failed(self.parts, self.rafts, self.snapshots, slot, &error.to_string())
            }
        }
    }

    /// Starts a child's log after the durable file of its seed. Returns false if that has to wait, or the file is gone.
    pub(crate) fn adopt_seed(&mut self, slot: u32, seed: &mut Seed, file: SnapshotId) -> bool {
        let Some(file_bytes) = self.snapshots.store.header(file).map(|header| header.file_bytes()) else {
            seed.written = None;
            return false;
        };
        if !self.seed_log(slot, &base_of(seed)) {
            return false;
        }
        self.sessions.install(slot, seed.index, sessions_of(seed));
        self.snapshots.groups[slot as usize].file_bytes = file_bytes;
        self.snapshots.counters.installed += 1;
        true
    }
}

pub(crate) fn may_begin_seeding(
    rafts: &[Group],
    settings: &CoreSettings,
    snapshots: &Snapshots,
    slot: u32,
) -> bool {
    // The child serves nothing meanwhile, so it does not queue behind the snapshots of other groups.
    let seeding = snapshots.writings.iter().filter(|writing| is_seed(rafts, writing)).count();
    !snapshots.groups[slot as usize].is_busy && seeding < settings.snapshots.at_once.max(1) as usize
}

pub(crate) fn discard_seed_file(snapshots: &mut Snapshots, file: SnapshotId) {
    snapshots.store.remove(file);
    snapshots.more = true;
}

pub(crate) fn sessions_of(seed: &Seed) -> SavedSessions {
    SavedSessions::decode(&seed.sessions).expect("this core has encoded them")
}

pub(crate) fn base_of(seed: &Seed) -> logdrive_shard::SnapshotMeta {
    logdrive_shard::SnapshotMeta {
        index: if crate::mutant::CHILD_LOG_FROM_START.on() { LogIndex(1) } else { seed.index },
        term: SEED_TERM,
        membership: seed.membership.of_child(),
        membership_index: LogIndex(0),
    }
}
