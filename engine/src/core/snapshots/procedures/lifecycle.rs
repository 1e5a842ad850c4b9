//! The entry points of the snapshot code: opening, each turn, events of the store, and resetting a group.

use logdrive_shard::{LogIndex, Membership, Moment, SnapshotMeta, Start};
use logdrive_wal::Disk;

use crate::api::{DiskFault, StateMachine};
use crate::core::disk::worker::failure::Failure;
use crate::core::snapshots::GroupSnapshots;
use crate::core::snapshots::status::{SnapshotCounters, SnapshotStatus};
use crate::core::state::Core;
use crate::ids::Slot;
use crate::snapshot::{SnapshotStore, StoreEvent};

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Initialises a group's snapshot state from what recovery found.
    pub(in crate::core) fn init_snapshots(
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
        (state.log_bytes, state.failure) = (log_bytes, unloadable);
        let in_force =
            start.memberships.iter().filter(|known| known.0 <= applied).max_by_key(|known| known.0);
        if let Some((index, membership)) = in_force {
            (state.membership_index, state.membership) = (*index, membership.clone());
        }
        state.founding = founding.filter(|_| state.membership_index > LogIndex(0)).map(Box::new);
        if self.raft[at].first_index() > state.index.next() {
            // The log was compacted for a snapshot that is now unusable. The state was recovered only from compacted entries, whose
            // segments can be recycled at any time.
            self.want_snapshot(slot, true);
        }
        if self.disk.is_none() {
            self.cut_skipped_damage(slot);
        }
    }

    /// At a start: discards the damaged entries that the group does without, so that they are not reported as awaiting repair.
    pub(super) fn cut_skipped_damage(&mut self, slot: u32) {
        if self.unreadable(Slot(slot)).is_some() {
            self.cut_skipped_entries(slot, self.snapshots.groups[slot as usize].index);
        }
    }

    /// Stops relying on a group's snapshot if the store has found it unusable.
    pub(super) fn forget_unusable_snapshot(&mut self, slot: u32) {
        let newest =
            self.snapshots.store.newest(self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        self.rely_on_snapshot_up_to(slot, newest.ok().flatten().map_or(LogIndex(0), |header| header.index));
    }

    /// If the group relied on a snapshot after `usable`, asks for another while the state is still there.
    pub(in crate::core) fn rely_on_snapshot_up_to(&mut self, slot: u32, usable: LogIndex) {
        let state = &mut self.snapshots.groups[slot as usize];
        // A machine on disk relies on its store instead.
        if usable < state.index && self.disk.is_none() {
            state.index = usable;
            self.want_snapshot(slot, true);
        }
    }

    /// A configuration is applied.
    #[cold]
    pub(in crate::core) fn note_membership(&mut self, slot: u32, index: LogIndex, bytes: &[u8]) {
        // It was decoded once before, when it was appended.
        if let Ok(membership) = Membership::decode(bytes) {
            let state = &self.snapshots.groups[slot as usize];
            if state.membership.intent().is_some() {
                self.on_intent_replaced(
                    slot,
                    (state.membership_index, &state.membership.clone()),
                    &membership,
                );
            }
            self.on_members_applied(slot, index, &membership);
            let state = &mut self.snapshots.groups[slot as usize];
            let before = std::mem::replace(&mut state.membership, membership);
            let is_founding = state.membership_index == LogIndex(0) && !before.is_empty();
            state.founding = is_founding.then(|| Box::new(before)).or(state.founding.take());
            state.membership_index = index;
        }
    }

    /// Resets the applied configuration to that of a rebuilt state, which is a snapshot or empty. Later configurations are noted
    /// again as they are applied.
    pub(in crate::core) fn reset_applied_membership(&mut self, slot: u32, loaded: Option<SnapshotMeta>) {
        let state = &mut self.snapshots.groups[slot as usize];
        match loaded {
            Some(meta) => {
                (state.membership_index, state.membership) = (meta.membership_index, meta.membership)
            }
            None if state.membership_index == LogIndex(0) => {}
            None => {
                state.membership_index = LogIndex(0);
                state.membership = state.founding.take().map(|founding| *founding).unwrap_or_default();
            }
        }
    }

    /// Cancels all writes and installations because the state machine is being replaced. Returns its frozen views.
    pub(in crate::core) fn abandon_all_states(&mut self) -> Vec<M::View> {
        let mut views = Vec::new();
        for writing in std::mem::take(&mut self.snapshots.writings) {
            views.extend(self.abandon(writing));
        }
        // The rebuild needs the store's read capacity. The transfers restart soon.
        self.abort_transfers();
        for slot in 0..self.raft.len() as u32 {
            self.abandon_installs(slot);
            let state = &mut self.snapshots.groups[slot as usize];
            state.log_bytes = 0;
        }
        views
    }

    /// Invalidates the snapshots of a group that starts a new life.
    pub(in crate::core) fn forget_snapshots(&mut self, slot: u32) {
        let at = slot as usize;
        if let Some(before) = self.parts.log.generation(slot).number().checked_sub(1)
            && !crate::mutant::SNAPSHOTS_OUTLIVE_REPLICA.on()
        {
            self.snapshots.ended_lives.push((
                self.parts.groups.id(slot),
                before,
                self.parts.log.wal().last_ticket(),
            ));
        }
        self.abandon_writing(slot);
        self.abandon_installs(slot);
        let state = &mut self.snapshots.groups[at];
        let waiters = std::mem::take(&mut state.waiters);
        // The group stays in its queues, where it will find nothing to do.
        *state = GroupSnapshots {
            is_due: state.is_due,
            is_uncompacted: state.is_uncompacted,
            ..GroupSnapshots::default()
        };
        for waiter in waiters {
            self.answer_snapshot(waiter, Err(crate::api::Error::NoSuchGroup));
        }
    }

    /// Deletes the files of lives whose end is durable. If they were deleted earlier, a start after a crash would report data loss.
    fn delete_ended_lives(&mut self) {
        let durable = self.parts.log.wal().durable();
        while let Some(at) =
            self.snapshots.ended_lives.iter().position(|ended_lives| ended_lives.2 <= durable)
        {
            let (group, life, _) = self.snapshots.ended_lives.swap_remove(at);
            self.snapshots.store.forget(group, life);
            self.snapshots.more = true;
        }
    }

    /// Does a turn's snapshot work, after everything that clients and peers wait for.
    pub(in crate::core) fn poll_snapshots(&mut self) {
        self.delete_ended_lives();
        if self.snapshots.is_quiet() && self.parts.snapshot_orders.is_empty() {
            return;
        }
        self.poll_transfers();
        self.retry_compactions();
        self.begin_due_snapshots();
        self.slice_in_turn();
        self.poll_store();
    }

    /// When snapshots next need a turn.
    pub(in crate::core) fn next_snapshot_work(&self) -> Moment {
        let snapshots = &self.snapshots;
        if snapshots.is_quiet() && self.parts.snapshot_orders.is_empty() {
            return Moment::NEVER;
        }
        if snapshots.more || !self.parts.snapshot_orders.is_empty() {
            return self.parts.now;
        }
        let mut next = snapshots.store.next_wake().min(snapshots.next_compaction);
        next = next.min(snapshots.next_slice(self.foreground_at));
        if !snapshots.due.is_empty() && self.may_begin_snapshot() {
            next = next.min(snapshots.failures.pause_until);
        }
        next.min(self.next_transfer_work()).max(self.parts.now)
    }

    /// The disk of the snapshots, for operations specific to its type.
    pub fn snapshot_disk(&mut self) -> &mut D {
        self.snapshots.store.disk_mut()
    }

    /// The store of this core's snapshots, for their transfer, and for tests.
    pub fn snapshots(&mut self) -> &mut SnapshotStore<D> {
        self.snapshots.more = true;
        &mut self.snapshots.store
    }

    pub(in crate::core) fn on_snapshot_disk(&mut self) {
        self.snapshots.more = true;
    }

    pub(super) fn poll_store(&mut self) {
        let snapshots = &mut self.snapshots;
        let mut events = std::mem::take(&mut snapshots.events);
        snapshots.more = snapshots.store.poll(self.parts.now, &mut events) || !events.is_empty();
        for event in events.drain(..) {
            self.on_store_event(event);
        }
        self.snapshots.events = events;
    }

    fn on_store_event(&mut self, event: StoreEvent) {
        match event {
            StoreEvent::Durable { write, snapshot } => match self.snapshots.writing(write) {
                Some(at) if self.is_seed(&self.snapshots.writings[at]) => self.on_seed_written(at, snapshot),
                Some(at) => self.on_written(at),
                None => self.on_received(write, snapshot),
            },
            StoreEvent::WriteFailed { write, ref failure } => match self.snapshots.writing(write) {
                Some(at) => self.on_write_failed(at, &failure.to_string()),
                None if self.snapshots.is_incoming(write) => {
                    self.snapshots.incoming.retain(|incoming| incoming.write != write);
                    self.snapshots.transfer_events.push(event);
                }
                // The write was aborted, and nothing waits for its result.
                None => {}
            },
            StoreEvent::Writable { write } => match self.snapshots.writing(write) {
                Some(at) => self.snapshots.writings[at].is_stuck = false,
                None if self.snapshots.is_incoming(write) => self.snapshots.transfer_events.push(event),
                None => {}
            },
            StoreEvent::Readable { read } => {
                if let Some(at) = self.snapshots.install(read) {
                    self.snapshots.installs[at].is_stuck = false;
                } else if let Some(slot) = self.restored_from(read) {
                    self.on_disk().wake(slot);
                }
            }
            StoreEvent::ReadFailed { read, ref failure, .. } => match self.snapshots.install(read) {
                Some(at) => self.fail_install(at, &failure.to_string()),
                None => match self.restored_from(read) {
                    Some(slot) => {
                        self.fail_restore(slot, Failure::new(DiskFault::Damaged, failure.to_string()))
                    }
                    None => self.snapshots.transfer_events.push(event),
                },
            },
            StoreEvent::Chunk { .. } => self.snapshots.transfer_events.push(event),
        }
    }

    /// A group's snapshots.
    pub fn snapshot_status(&self, slot: Slot) -> SnapshotStatus {
        let at = slot.0 as usize;
        let state = &self.snapshots.groups[at];
        SnapshotStatus {
            index: state.index,
            file_bytes: state.file_bytes,
            nanos_ago: state.at.map(|at| self.parts.now.since(at).as_nanos() as u64),
            log_bytes: state.log_bytes,
            log_first: self.raft[at].first_index(),
            is_busy: state.is_busy,
            failure: state.failure.as_deref().map(str::to_owned),
        }
    }

    /// Counters since the core opened.
    pub fn snapshot_counters(&self) -> SnapshotCounters {
        self.snapshots.counters
    }
}
