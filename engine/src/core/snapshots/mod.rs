//! The snapshots of a core's groups.
//!
//! [`Snapshots`] owns the state: that of each group here, the files being written or installed in `jobs`, and the files being sent or received in
//! `transfers`. The files themselves belong to the [`SnapshotStore`]. The configurations are noted as they are applied, so that each snapshot
//! gets the one that belongs to its state.
//!
//! The code that drives this state is in `procedures`. It lives in this folder so that the rest of the core cannot reach the fields.

mod disk_plan;
mod jobs;
pub(super) mod load;
pub(super) mod procedures;
mod schedule;
pub(super) mod status;
mod stored;
mod transfers;

use std::collections::VecDeque;

use logdrive_shard::{GroupId, LogIndex, Membership, Moment, NodeId};
use logdrive_wal::{Disk, Ticket};

use self::disk_plan::DiskPlan;
use self::jobs::{Incoming, Install, InstallRefusal, Slices, Writing};
use self::schedule::{FailureBackoff, OVERLAPPING_MAX, check_shift};
use self::status::SnapshotCounters;
use self::stored::StoreWork;
use self::transfers::Transfers;
use super::base::slot::put;
use crate::api::{CoreSettings, StateMachine};
use crate::ids::PortId;
use crate::snapshot::{SnapshotFileSettings, SnapshotOpenError, SnapshotStore, StoreEvent};

/// A request that waits for a snapshot.
#[derive(Clone, Copy, Debug)]
struct SnapshotWaiter {
    port: PortId,
    token: u64,
    /// The applied index when it arrived.
    index: LogIndex,
}

/// What is known of one group's snapshots.
#[derive(Debug, Default)]
struct GroupSnapshots {
    /// The last index that the newest durable snapshot covers; 0 if there is none.
    index: LogIndex,
    /// Bytes of its file.
    file_bytes: u64,
    /// The index of a snapshot, and the size that the state machine reported for that state.
    measured: Option<(LogIndex, u64)>,
    /// The same size for the snapshot being written.
    frozen_bytes: u64,
    /// The largest size that was seen since the newest snapshot.
    peak_bytes: u64,
    /// When it became durable; `None` if that was before the core opened.
    at: Option<Moment>,
    /// Approximate bytes of the entries applied after it.
    log_bytes: u64,
    /// About how many bytes an entry took between the last two snapshots.
    entry_bytes: u64,
    /// The configuration that was applied last, and the index of its entry.
    membership_index: LogIndex,
    membership: Membership,
    /// The founding configuration, once another has replaced it. A rebuilt state may start from it.
    founding: Option<Box<Membership>>,
    /// Waits for its turn.
    is_due: bool,
    /// Is being written, or installed.
    is_busy: bool,
    /// Is in [`Snapshots::uncompacted`].
    is_uncompacted: bool,
    /// A snapshot was due during a split.
    awaits_split: bool,
    /// The log has asked for old entries, so none are kept for slow followers.
    under_pressure: bool,
    /// The requests that wait for a snapshot.
    waiters: Vec<SnapshotWaiter>,
    /// Why the last snapshot failed, if it did.
    failure: Option<Box<str>>,
    /// Set if the state machine could not load a snapshot from another node.
    refusal: Option<Box<InstallRefusal>>,
}

/// The snapshot state of a core.
pub(super) struct Snapshots<D: Disk, M: StateMachine> {
    store: SnapshotStore<D>,
    groups: Vec<GroupSnapshots>,
    due: VecDeque<u32>,
    writings: Vec<Writing<M::View>>,
    incoming: Vec<Incoming>,
    installs: Vec<Install<M::Loading>>,
    slices: Slices,
    failures: FailureBackoff,
    plan: DiskPlan,
    /// Groups whose compaction failed for lack of room and must be retried. Each is here once.
    uncompacted: Vec<u32>,
    /// That failure has been logged.
    compaction_failure_logged: bool,
    next_compaction: Moment,
    /// The store has more to do at once.
    more: bool,
    events: Vec<StoreEvent>,
    /// Events of files that are sent or received.
    transfer_events: Vec<StoreEvent>,
    /// The snapshots being sent or received.
    transfers: Transfers,
    /// Unused unless the machine is on disk.
    stored: StoreWork,
    /// Lives that have ended. Their files are deleted once the ticket that records the end is durable.
    ended_lives: Vec<(GroupId, u32, Ticket)>,
    /// When to check next whether the log is half full.
    next_reclaim: Moment,
    /// When to look next for groups that have shrunk, and the count of applied entries at the last look.
    shrinkage_check: (Moment, u64),
    /// Spreads the groups' thresholds.
    seed: u64,
    /// The base-2 logarithm of the number of entries between two checks of a group's growth.
    check_shift: u32,
    counters: SnapshotCounters,
}

/// Opens the directory of snapshots.
pub(super) fn open_store<D: Disk>(
    disk: D,
    settings: &CoreSettings,
    seed: u64,
) -> Result<SnapshotStore<D>, SnapshotOpenError> {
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
        writes_max: snapshots.files.writes_max.max(snapshots.at_once.saturating_add(OVERLAPPING_MAX)),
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

impl<D: Disk, M: StateMachine> Snapshots<D, M> {
    pub(super) fn new(
        store: SnapshotStore<D>,
        slots: usize,
        seed: u64,
        settings: &CoreSettings,
    ) -> Snapshots<D, M> {
        Snapshots {
            store,
            groups: (0..slots).map(|_| GroupSnapshots::default()).collect(),
            due: VecDeque::new(),
            writings: Vec::new(),
            incoming: Vec::new(),
            installs: Vec::new(),
            slices: Slices::default(),
            failures: FailureBackoff::default(),
            plan: DiskPlan::default(),
            uncompacted: Vec::new(),
            compaction_failure_logged: false,
            ended_lives: Vec::new(),
            next_compaction: Moment::NEVER,
            more: true,
            events: Vec::new(),
            transfer_events: Vec::new(),
            transfers: Transfers::new(settings.snapshots.transfer_bytes_per_s),
            stored: StoreWork::default(),
            next_reclaim: Moment(0),
            shrinkage_check: (Moment(0), 0),
            seed,
            check_shift: check_shift(settings.snapshots.every_entries),
            counters: SnapshotCounters::default(),
        }
    }

    /// Starts the slot of a dynamic group.
    pub(super) fn add_slot(&mut self, slot: u32) {
        put(&mut self.groups, slot, GroupSnapshots::default());
        self.transfers.refused.retain(|(of, _), _| *of != slot);
        self.transfers.retentions.retain(|retention| retention.slot != slot);
    }

    /// Whether any work in progress refers to a slot.
    pub(super) fn uses_slot(&self, slot: u32) -> bool {
        let (state, transfers) = (&self.groups[slot as usize], &self.transfers);
        state.is_busy
            || state.is_due
            || state.is_uncompacted
            || self.incoming.iter().any(|incoming| incoming.origin.slot == slot)
            || transfers.outgoing.iter().any(|outgoing| outgoing.slot == slot)
            || transfers.queue.range((slot, NodeId(0))..=(slot, NodeId(u32::MAX))).next().is_some()
            || transfers.receiving.iter().any(|receiving| receiving.slot == slot)
    }

    /// Whether the group's last snapshot failed.
    pub(super) fn has_failed(&self, slot: u32) -> bool {
        self.groups[slot as usize].failure.is_some()
    }

    /// Whether there is nothing to do: the usual case, which costs a turn as little as possible.
    fn is_quiet(&self) -> bool {
        !self.more
            && self.due.is_empty()
            && self.uncompacted.is_empty()
            && self.installs.is_empty()
            && self.transfers.is_quiet()
            && self.transfer_events.is_empty()
            && self.store.is_idle()
    }

    /// The nodes that are being sent a snapshot, or wait for one. A node that refused its offer does not count: it may refuse
    /// forever.
    pub(super) fn snapshot_receivers(&self) -> impl Iterator<Item = NodeId> {
        let Transfers { outgoing, queue, refused, .. } = &self.transfers;
        let members = outgoing.iter().chain(queue.values()).map(|wanted| (wanted.slot, wanted.to));
        members.filter(|member| !refused.contains_key(member)).map(|(_, to)| to)
    }

    /// The store, for queries.
    pub(crate) fn store(&self) -> &SnapshotStore<D> {
        &self.store
    }

    pub(crate) fn close(self) {
        self.store.close();
    }
}
