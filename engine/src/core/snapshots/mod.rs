//! The snapshots of a core's groups.
//!
//! [`Snapshots`] owns the state: that of each group here, the files being written or installed in `jobs`, and the files being sent or received in
//! `transfers`. The files themselves belong to the [`SnapshotStore`]. The configurations are noted as they are applied, so that each snapshot
//! gets the one that belongs to its state.
//!
//! The code that drives this state is in `procedures`. It lives in this folder so that the rest of the core cannot reach the fields.

mod jobs;
pub(super) mod load;
pub(super) mod procedures;
mod schedule;
pub(super) mod status;
mod transfers;

use std::collections::VecDeque;

use logdrive_shard::{GroupId, LogIndex, Membership, Moment, NodeId};
use logdrive_wal::{Disk, Ticket};

use self::jobs::{Incoming, Install, InstallRefusal, Slices, Writing};
use self::schedule::{FailureBackoff, OVERLAPPING_MAX, check_shift};
use self::status::SnapshotCounters;
use self::transfers::Transfers;
use crate::api::{CoreSettings, StateMachine};
use crate::ids::PortId;
use crate::snapshot::{SnapshotFileSettings, SnapshotOpenError, SnapshotStore, StoreEvent};

/// Somebody who waits for a snapshot.
#[derive(Clone, Copy, Debug)]
struct SnapshotWaiter {
    port: PortId,
    token: u64,
    /// What was applied when it was asked for.
    index: LogIndex,
}

/// What is known of one group's snapshots.
#[derive(Debug, Default)]
struct GroupSnapshots {
    /// The newest durable one stands for the log up to here; 0 if there is none.
    index: LogIndex,
    /// Bytes of its file.
    file_bytes: u64,
    /// When it became durable; nothing of those that were there when the core opened.
    at: Option<Moment>,
    /// About how many bytes of entries were applied that it does not stand for.
    log_bytes: u64,
    /// About how many bytes an entry took between the last two snapshots.
    entry_bytes: u64,
    /// The configuration that was applied last, and the index of its entry.
    membership_index: LogIndex,
    membership: Membership,
    /// The one that the group was founded with, if this is another one: a state that is made anew may begin with it.
    founding: Option<Box<Membership>>,
    /// Waits for its turn.
    is_due: bool,
    /// Is being written, or installed.
    is_busy: bool,
    /// Is in [`Snapshots::uncompacted`].
    is_uncompacted: bool,
    /// The log asked for old entries: none are kept for slow followers.
    under_pressure: bool,
    /// Who waits for a snapshot, and of what at least.
    waiters: Vec<SnapshotWaiter>,
    /// Why the last one came to nothing.
    failure: Option<Box<str>>,
    /// The state machine could make nothing of one from another node.
    refusal: Option<InstallRefusal>,
}

/// See the module.
pub(super) struct Snapshots<D: Disk, M: StateMachine> {
    store: SnapshotStore<D>,
    groups: Vec<GroupSnapshots>,
    due: VecDeque<u32>,
    writings: Vec<Writing<M::View>>,
    incoming: Vec<Incoming>,
    installs: Vec<Install<M::Loading>>,
    slices: Slices,
    failures: FailureBackoff,
    /// Groups whose log could not be cut for want of room, to be tried again; each once.
    uncompacted: Vec<u32>,
    /// That there are some was logged.
    compaction_failure_logged: bool,
    next_compaction: Moment,
    /// The store has more to do at once.
    more: bool,
    events: Vec<StoreEvent>,
    /// Events of files that are sent or received.
    transfer_events: Vec<StoreEvent>,
    /// What is on its way to other nodes, or from them.
    transfers: Transfers,
    /// Lives of groups that are over: their files go when the log says so durably, which it does with these writes.
    ended_lives: Vec<(GroupId, u32, Ticket)>,
    /// When it is looked at next whether the log is half full.
    next_reclaim: Moment,
    /// Spreads the groups' thresholds.
    seed: u64,
    /// Entries of a group between two looks at its growth, as a power of two.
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
    // What is left to the log need not be more than the log may use, unless somebody wants it so.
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
    let (store, opened) = SnapshotStore::open(disk, files)?;
    for file in &opened.half_written {
        tracing::info!(file, "a snapshot that was not complete when the process ended is removed");
    }
    for file in &opened.half_received {
        tracing::info!(
            file,
            "a snapshot that was being received when the process ended is gone on with if it is offered again"
        );
    }
    for damage in &opened.damaged {
        tracing::error!(%damage, "a snapshot is not used; an older one and the log take its place, or the group's leader");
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
            uncompacted: Vec::new(),
            compaction_failure_logged: false,
            ended_lives: Vec::new(),
            next_compaction: Moment::NEVER,
            more: true,
            events: Vec::new(),
            transfer_events: Vec::new(),
            transfers: Transfers::new(settings.snapshots.transfer_bytes_per_s),
            next_reclaim: Moment(0),
            seed,
            check_shift: check_shift(settings.snapshots.every_entries),
            counters: SnapshotCounters::default(),
        }
    }

    /// Whether the group's last snapshot came to nothing.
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

    /// The nodes that are brought up, or wait for it. Who has refused what it was offered does not count: it may do so for ever.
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
