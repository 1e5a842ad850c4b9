//! The snapshots of a core's groups.
//!
//! [`Snapshots`] owns the state: that of each group in `group`, the files being written or installed in `jobs`, and the files being sent or received in
//! `transfers`. The files themselves belong to the [`SnapshotStore`]. The configurations are noted as they are applied, so that each snapshot
//! gets the one that belongs to its state.
//!
//! The activities `snapshots`, `store`, `sending`, `receiving`, `install` and `files` drive this state.

pub(crate) mod digests;
pub(crate) mod disk_plan;
pub(crate) mod group;
pub(crate) mod jobs;
pub(crate) mod load;
pub(crate) mod pins;
pub(crate) mod reclaim;
pub(crate) mod schedule;
pub(crate) mod status;
pub(crate) mod stored;
pub(crate) mod transfers;

use std::collections::{BTreeMap, VecDeque};

use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};
use logdrive_wal::{ErasedDisk, Ticket};

use self::digests::{Digests, Refill, RefillStage};
use self::disk_plan::DiskPlan;
use self::group::GroupSnapshots;
use self::jobs::{Incoming, Install, Slices, Writing};
use self::pins::Pins;
use self::reclaim::Reclaim;
use self::schedule::{FailureBackoff, OVERLAPPING_MAX, Triggers, check_shift};
use self::status::SnapshotCounters;
use self::stored::StoreWork;
use self::transfers::Transfers;
use crate::api::{CoreSettings, SnapshotSettings};
use crate::base::slot::put;
use crate::snapshot::{SnapshotFileSettings, SnapshotOpenError, SnapshotStore, StoreEvent, WriteId};

/// The snapshot state of a core.
pub(crate) struct Snapshots {
    pub(crate) store: SnapshotStore<ErasedDisk>,
    pub(crate) groups: Vec<GroupSnapshots>,
    pub(crate) due: VecDeque<u32>,
    pub(crate) writings: Vec<Writing>,
    pub(crate) incoming: Vec<Incoming>,
    pub(crate) installs: Vec<Install>,
    pub(crate) digests: Digests,
    /// By slot.
    pub(crate) refills: BTreeMap<u32, Refill>,
    /// The quarantined replicas that were replaced and not compared since, with the path of their evidence.
    pub(crate) refilled: BTreeMap<u32, String>,
    /// The files that were set aside for a recovery, until it asks. Each comes with the applied index.
    pub(crate) set_aside: BTreeMap<u32, (LogIndex, String)>,
    /// When to look for the evidence on which states are about to be discarded.
    pub(crate) next_evidence_check: Moment,
    pub(crate) slices: Slices,
    /// Until then, small snapshots share bundles.
    pub(crate) crowded_until: Moment,
    pub(crate) failures: FailureBackoff,
    pub(crate) plan: DiskPlan,
    /// Groups whose compaction failed for lack of room and must be retried. Each is here once.
    pub(crate) uncompacted: Vec<u32>,
    /// That failure has been logged.
    pub(crate) compaction_failure_logged: bool,
    pub(crate) next_compaction: Moment,
    /// The number of the disk's oldest operation in flight, and since when it has been the oldest.
    pub(crate) oldest_operation: Option<(u64, Moment)>,
    /// The store has more to do at once.
    pub(crate) more: bool,
    pub(crate) events: Vec<StoreEvent>,
    /// Events of files that are sent or received.
    pub(crate) transfer_events: Vec<StoreEvent>,
    /// The snapshots being sent or received.
    pub(crate) transfers: Transfers,
    /// What is kept for backups.
    pub(crate) pins: Pins,
    /// Unused unless the machine is on disk.
    pub(crate) stored: StoreWork,
    /// Lives that have ended. Their files are deleted once the ticket that records the end is durable.
    pub(crate) ended_lives: Vec<(GroupId, u32, Ticket)>,
    pub(crate) triggers: Triggers,
    pub(crate) reclaim: Reclaim,
    /// When to look next for groups that have shrunk, and the count of applied entries at the last look.
    pub(crate) shrinkage_check: (Moment, u64),
    /// Spreads the groups' thresholds.
    pub(crate) seed: u64,
    /// The base-2 logarithm of the number of entries between two checks of a group's growth.
    pub(crate) check_shift: u32,
    pub(crate) counters: SnapshotCounters,
}

/// Opens the directory of snapshots.
pub(crate) fn open_store(
    disk: ErasedDisk,
    settings: &CoreSettings,
    seed: u64,
) -> Result<SnapshotStore<ErasedDisk>, SnapshotOpenError> {
    let snapshots = &settings.snapshots;
    // By default, reserve no more space for the log than its budget.
    let mut space_reserve_bytes = snapshots.files.space_reserve_bytes;
    if space_reserve_bytes == SnapshotFileSettings::default().space_reserve_bytes
        && settings.wal.budget_bytes > 0
        && !crate::mutant::RESERVE_FIXED.on()
    {
        space_reserve_bytes = space_reserve_bytes.min(settings.wal.budget_bytes);
    }
    let files = SnapshotFileSettings {
        id_seed: seed,
        space_reserve_bytes,
        writes_max: writes_max(snapshots),
        reads_max: snapshots.files.reads_max.max(snapshots.loads_at_once),
        ..snapshots.files.clone()
    };
    let (store, opened) = SnapshotStore::open_keeping_all(disk, files)?;
    for file in &opened.half_written {
        tracing::info!(file, "removing a snapshot that the previous run left incomplete");
    }
    for file in &opened.half_received {
        tracing::info!(file, "found a partly received snapshot; the transfer resumes if it is offered again");
    }
    for damage in &opened.damaged {
        tracing::error!(%damage, "ignoring a damaged snapshot; falling back to an older one and the log, or to the group's leader");
    }
    Ok(store)
}

/// The children of splits have `at_once` of their own.
fn writes_max(settings: &SnapshotSettings) -> u32 {
    settings.files.writes_max.max(settings.at_once.saturating_mul(2).saturating_add(OVERLAPPING_MAX))
}

impl Snapshots {
    pub(crate) fn retune(&mut self, settings: &SnapshotSettings, triggers: Triggers) {
        self.store
            .retune(&SnapshotFileSettings { writes_max: writes_max(settings), ..settings.files.clone() });
        self.transfers.set_rate(settings.transfer_bytes_per_s);
        (self.triggers, self.check_shift) = (triggers, check_shift(settings.every_entries));
        self.reclaim.next_check = Moment(0);
        self.more = true;
    }

    /// The files that were found damaged since the core opened.
    pub(crate) fn damaged_files(&self) -> u64 {
        self.store.stats().damaged
    }

    pub(crate) fn new(
        store: SnapshotStore<ErasedDisk>,
        slots: usize,
        seed: u64,
        settings: &CoreSettings,
        triggers: Triggers,
    ) -> Snapshots {
        Snapshots {
            store,
            groups: (0..slots).map(|_| GroupSnapshots::default()).collect(),
            due: VecDeque::new(),
            writings: Vec::new(),
            incoming: Vec::new(),
            installs: Vec::new(),
            digests: Digests::default(),
            refills: BTreeMap::new(),
            refilled: BTreeMap::new(),
            set_aside: BTreeMap::new(),
            next_evidence_check: Moment::NEVER,
            slices: Slices::default(),
            crowded_until: Moment(0),
            failures: FailureBackoff::default(),
            plan: DiskPlan::default(),
            uncompacted: Vec::new(),
            compaction_failure_logged: false,
            ended_lives: Vec::new(),
            next_compaction: Moment::NEVER,
            oldest_operation: None,
            more: true,
            events: Vec::new(),
            transfer_events: Vec::new(),
            transfers: Transfers::new(settings.snapshots.transfer_bytes_per_s),
            pins: Pins::default(),
            stored: StoreWork::default(),
            triggers,
            reclaim: Reclaim::default(),
            shrinkage_check: (Moment(0), 0),
            seed,
            check_shift: check_shift(settings.snapshots.every_entries),
            counters: SnapshotCounters::default(),
        }
    }

    /// Starts the slot of a dynamic group.
    pub(crate) fn add_slot(&mut self, slot: u32) {
        put(&mut self.groups, slot, GroupSnapshots::default());
        self.transfers.refused.retain(|(of, _), _| *of != slot);
        self.transfers.retentions.retain(|retention| retention.slot != slot);
        self.pins.logs.retain(|(of, _), _| *of != slot);
    }

    /// Whether any work in progress refers to a slot.
    pub(crate) fn uses_slot(&self, slot: u32) -> bool {
        self.works_on_slot(slot)
            || self.groups[slot as usize].is_due
            || self.transfers.queue.range((slot, NodeId(0))..=(slot, NodeId(u32::MAX))).next().is_some()
    }

    /// The same without the work that has not begun.
    pub(crate) fn works_on_slot(&self, slot: u32) -> bool {
        let (state, transfers) = (&self.groups[slot as usize], &self.transfers);
        state.is_busy
            || state.is_uncompacted
            || self.digests.position(slot).is_some()
            || self.incoming.iter().any(|incoming| incoming.origin.slot == slot)
            || transfers.outgoing.iter().any(|outgoing| outgoing.slot == slot)
            || transfers.receiving.iter().any(|receiving| receiving.slot == slot)
    }

    /// Whether a group's snapshot, or the sync that stands for it, is queued or has begun.
    pub(crate) fn is_under_way(&self, slot: u32) -> bool {
        let (state, stored) = (&self.groups[slot as usize], &self.stored);
        state.is_due
            || state.is_busy
            || stored.unsynced.contains(&slot)
            || stored.syncing.as_ref().is_some_and(|covered| covered.contains_key(&slot))
    }

    /// Whether there is nothing to do: the usual case, which costs a turn as little as possible.
    pub(crate) fn is_quiet(&self) -> bool {
        !self.more
            && self.due.is_empty()
            && self.uncompacted.is_empty()
            && self.installs.is_empty()
            && self.digests.owed.is_empty()
            && self.transfers.is_quiet()
            && self.transfer_events.is_empty()
            && self.store.is_idle()
    }

    /// The nodes that are being sent a snapshot, or wait for one. A node that refused its offer does not count: it may refuse
    /// forever.
    pub(crate) fn snapshot_receivers(&self) -> impl Iterator<Item = NodeId> {
        let Transfers { outgoing, queue, refused, .. } = &self.transfers;
        let members = outgoing.iter().chain(queue.values()).map(|wanted| (wanted.slot, wanted.to));
        members.filter(|member| !refused.contains_key(member)).map(|(_, to)| to)
    }

    pub(crate) fn refill_stage(&self, slot: u32) -> Option<RefillStage> {
        self.refills.get(&slot).map(|refill| refill.stage)
    }

    /// Whether a group waits for the snapshot that replaces its quarantined state.
    pub(crate) fn awaits_refill(&self, slot: u32) -> bool {
        self.refill_stage(slot) == Some(RefillStage::Fetching)
    }

    /// Whether a group's next file is set aside for a recovery. It frees no log, so it need not wait for the end of a split.
    pub(crate) fn sets_aside(&self, slot: u32) -> bool {
        self.refills.get(&slot).is_some_and(|it| it.is_for_recovery && it.stage == RefillStage::WantsEvidence)
    }

    /// Makes a file that has just begun the evidence of a refill, if one needs it. Returns whether it did.
    pub(crate) fn maybe_keep_as_evidence(&mut self, slot: u32, write: WriteId) -> bool {
        let refill = self.refills.get_mut(&slot).filter(|refill| refill.stage == RefillStage::WantsEvidence);
        let Some((name, refill)) =
            refill.and_then(|refill| Some((self.store.keep_as_evidence(write)?, refill)))
        else {
            return false;
        };
        let path = format!("{}/{name}", logdrive_wal::Disk::root(self.store.disk()));
        (refill.stage, refill.evidence) = (RefillStage::WritesEvidence(write), path);
        true
    }

    /// The path of the evidence that has this state already.
    pub(crate) fn evidence_of(&self, group: GroupId, life: u32, index: LogIndex) -> Option<String> {
        let name = self.store.evidence_of(group, life, index)?;
        Some(format!("{}/{name}", logdrive_wal::Disk::root(self.store.disk())))
    }

    /// The store, for queries.
    pub(crate) fn store(&self) -> &SnapshotStore<ErasedDisk> {
        &self.store
    }

    pub(crate) fn close(self) {
        self.store.close();
    }
}
