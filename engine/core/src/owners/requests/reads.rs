//! Queueing, answering and failing reads. The caller counts a read with [`Requests::begin`] before it queues it here.

use std::time::Duration;

use logdrive_shard::{Group, LogIndex, Moment, NodeId};

use super::lease_and_local_reads::{LeaseReads, LocalRead};
use super::read_queue::{Echo, PendingRead};
use super::{ReadWatch, Requests};
use crate::api::Error;
use crate::base::slot::{SlotFlags, SlotState};
use crate::base::stages::Stamps;
use crate::ids::PortId;
use crate::owners::groups::Groups;

impl Requests {
    /// The number of linearizable reads that wait for a group.
    #[inline]
    pub(crate) fn reads_waiting(&self, slot: u32) -> u32 {
        self.reads.count(slot as usize)
    }

    /// Queues a read until a quorum, or the leader, confirms its round. The caller has the group flushed, or calls
    /// [`Requests::await_echoes`].
    #[inline]
    pub(crate) fn await_round(
        &mut self,
        groups: &mut Groups,
        now: Moment,
        slot: u32,
        from: (PortId, u64),
        round: u64,
        request: &[u8],
    ) {
        groups[slot].flags.set(SlotFlags::HAS_READS);
        if self.reads.push(slot as usize, from, round, request, now) {
            groups.queue_reads(slot);
        }
        self.watch_reads(groups, now, slot);
    }

    /// Lets echoes confirm the read that was just queued. `ask` asks for them if the group has not done so, and returns their number.
    #[inline]
    pub(crate) fn await_echoes(&mut self, slot: u32, echo: Echo, ask: impl FnOnce() -> u32) {
        self.reads.await_echoes(slot as usize, echo, ask);
    }

    /// Counts an echo that a link no longer awaits. Returns whether the group's reads depend on echoes.
    #[inline]
    pub(crate) fn end_echo(&mut self, slot: u32) -> bool {
        self.reads.end_echo(slot as usize)
    }

    /// Confirms the reads that arrived before `pulse` was sent.
    #[inline]
    pub(crate) fn confirm_echoed(&mut self, groups: &mut Groups, slot: u32, pulse: u64) {
        self.reads.confirm_echoed(slot as usize, pulse, self.admission.tracer.now);
        groups.queue_reads(slot);
    }

    /// Stops depending on echoes, unless they `may_confirm` and some are still to come. Returns whether reads need a round instead.
    #[inline]
    pub(crate) fn give_up_echoes(&mut self, slot: u32, may_confirm: bool) -> bool {
        self.reads.give_up_echoes(slot as usize, may_confirm)
    }

    /// Queues a read that a lease has confirmed until `index` is applied.
    #[inline]
    pub(crate) fn await_index(
        &mut self,
        groups: &mut Groups,
        now: Moment,
        slot: u32,
        from: (PortId, u64),
        index: LogIndex,
        request: &[u8],
    ) {
        groups[slot].flags.set(SlotFlags::HAS_READS);
        self.reads.push_confirmed(slot as usize, from, index, request, now);
        groups.queue_reads(slot);
        self.watch_reads(groups, now, slot);
    }

    /// Puts dequeued reads back in front, in their order, until the entry at `index` has advanced the state machine's clock to `time`.
    pub(crate) fn await_time<'r>(
        &mut self,
        groups: &mut Groups,
        now: Moment,
        slot: u32,
        (index, time): (LogIndex, u64),
        reads: impl DoubleEndedIterator<Item = ((PortId, u64), &'r [u8], Moment)>,
    ) {
        self.reads.share_time(slot as usize, index, time);
        for (from, request, arrived) in reads.rev() {
            self.reads.push_timed(slot as usize, from, index, request, (now, time)).stamps =
                Stamps::new(slot, arrived);
        }
        self.watch_reads(groups, now, slot);
    }

    /// Confirms the rounds up to `round`. Their reads now wait for `index` to be applied.
    #[inline]
    pub(crate) fn confirm_reads(
        &mut self,
        groups: &mut Groups,
        now: Moment,
        slot: u32,
        round: u64,
        index: LogIndex,
    ) {
        if !self.freshness.is_empty() {
            self.freshness.on_confirmed(slot, round, index, groups[slot].applied, now);
            self.local_reads.confirm(slot, round, index);
        }
        self.reads.confirm(slot as usize, round, index, now);
        groups.queue_reads(slot);
    }

    /// Call it before a group learns of a durable write. Reads of entries that only other members had have waited for this log.
    #[inline(always)]
    pub(crate) fn stamp_reads_behind_log(&mut self, hot: &SlotState, slot: u32, raft: &Group) {
        if hot.flags.has(SlotFlags::HAS_READS)
            && self.admission.tracer.is_on()
            && raft.commit() > raft.durable()
        {
            self.reads.visit(slot as usize, |index, read| {
                if index > Some(raft.durable().0) {
                    read.stamps.logged = self.admission.tracer.now;
                }
                index.is_some()
            });
        }
    }

    /// The requests of a group's ready reads.
    #[inline]
    pub(crate) fn ready_reads(&self, slot: u32, applied: LogIndex) -> impl Iterator<Item = &[u8]> {
        self.reads.ready(slot as usize, applied)
    }

    /// Dequeues a group's next ready read. Pass the handle to [`Requests::finish_read`] or [`Requests::take_read`].
    #[inline]
    pub(crate) fn pop_ready_read(&mut self, slot: u32, applied: LogIndex) -> Option<(u32, &PendingRead)> {
        let handle = self.reads.pop_ready(slot as usize, applied)?;
        Some((handle, self.reads.confirmed_by(handle, self.admission.tracer.now)))
    }

    /// [`Requests::pop_ready_read`] for a read that runs at once. It refuses those that their context stops.
    #[inline]
    pub(crate) fn pop_wanted_read(
        &mut self,
        slot: u32,
        applied: LogIndex,
        now: Moment,
    ) -> Option<(u32, &PendingRead)> {
        loop {
            let (handle, &PendingRead { port, token, stamps, .. }) = self.pop_ready_read(slot, applied)?;
            let context = self.admission.ports.context((port, token)).cloned();
            match context.map(|it| it.ready_since(stamps.confirmed).check(now, Duration::ZERO)) {
                Some(Err(error)) => self.finish_read(handle, Err(error), &[]),
                _ => return Some((handle, self.reads.get(handle))),
            }
        }
    }

    #[inline]
    pub(crate) fn finish_read(&mut self, handle: u32, result: Result<LogIndex, Error>, reply: &[u8]) {
        let read = self.reads.get(handle);
        self.admission.finish_read((read.port, read.token), (&read.request, &read.stamps), result, reply);
        self.reads.recycle(handle);
    }

    #[inline]
    pub(crate) fn dequeued_read(&self, handle: u32) -> &PendingRead {
        self.reads.get(handle)
    }

    /// Hands a dequeued read to the caller, who must queue it again or finish it.
    pub(crate) fn take_read(&mut self, handle: u32) -> PendingRead {
        let read = self.reads.get(handle).clone();
        self.reads.recycle(handle);
        read
    }

    /// Clears [`SlotFlags::HAS_READS`] if no read waits for the group.
    #[inline]
    pub(crate) fn update_has_reads(&self, groups: &mut Groups, slot: u32) {
        if self.reads_waiting(slot) == 0 && !self.local_reads.any_waiting(slot) {
            groups[slot].flags.clear(SlotFlags::HAS_READS);
        }
    }

    // -- lease reads and local reads ----------------------------------------------------------------------------------

    /// Holds a read until the turn has read the clock.
    #[inline]
    pub(crate) fn await_clock(
        &mut self,
        slot: u32,
        (port, token): (PortId, u64),
        max_age: Option<Duration>,
        request: &[u8],
    ) {
        self.lease_reads.push(port, token, slot, max_age, request);
    }

    /// Takes the reads that waited for the clock, if there are any.
    #[inline]
    pub(crate) fn take_lease_reads(&mut self) -> Option<LeaseReads> {
        (!self.lease_reads.is_empty()).then(|| std::mem::take(&mut self.lease_reads))
    }

    /// Keeps the buffers of decided lease reads for the next turn.
    pub(crate) fn recycle_lease_reads(&mut self, mut reads: LeaseReads) {
        reads.clear();
        self.lease_reads = reads;
    }

    /// Queues a local read until `index` is applied or the deadline `until` passes. A bounded read has its `age`.
    pub(crate) fn await_local(
        &mut self,
        groups: &mut Groups,
        (until, age): (Moment, Option<Duration>),
        slot: u32,
        from: (PortId, u64),
        index: LogIndex,
        request: &[u8],
    ) {
        self.local_reads.push(slot, index, (until, age), from, request, self.admission.tracer.now);
        groups[slot].flags.set(SlotFlags::HAS_READS);
    }

    /// Hands a group's next ready local read to the caller, who must finish it.
    #[inline]
    pub(crate) fn pop_ready_local_read(&mut self, slot: u32, applied: LogIndex) -> Option<LocalRead> {
        let mut read = self.local_reads.pop_ready(slot, applied)?;
        read.stamps.confirmed = self.admission.tracer.now;
        Some(read)
    }

    /// Fails the local reads whose deadline has passed.
    pub(crate) fn expire_local_reads(&mut self, groups: &mut Groups, now: Moment) {
        while let Some((slot, want, read)) = self.local_reads.pop_expired(now) {
            let error = read
                .age
                .map_or(Error::CommitLagging { have: groups[slot].applied, want }, |_| Error::TooStale);
            self.admission.finish_read(
                (read.port, read.token),
                (&read.request, &read.stamps),
                Err(error),
                &[],
            );
            self.update_has_reads(groups, slot);
        }
    }

    #[inline]
    pub(crate) fn next_local_read_deadline(&self) -> Moment {
        self.local_reads.next_deadline()
    }

    // -- reads that cannot complete -----------------------------------------------------------------------------------

    /// Fails the reads that a lost leader had yet to confirm, and refers their clients to `leader`.
    pub(crate) fn fail_unconfirmed_reads(&mut self, slot: u32, leader: NodeId) {
        self.trace_failing_reads(slot, Error::NotLeader { leader }, false);
        self.reads.cut_unconfirmed(slot as usize, |port, token, bytes| {
            self.admission.finish((port, token), bytes, Err(Error::NotLeader { leader }), &[]);
        });
    }

    /// Fails all linearizable reads of a group that will apply nothing more on this node.
    pub(crate) fn fail_all_reads(&mut self, groups: &mut Groups, slot: u32) {
        self.fail_queued_reads(groups, slot, Error::NotLeader { leader: NodeId::NONE });
    }

    /// Fails all waiting reads of a group, under any policy.
    pub(crate) fn refuse_reads(&mut self, groups: &mut Groups, slot: u32, error: Error) {
        while let Some(read) = self.local_reads.pop_ready(slot, LogIndex(u64::MAX)) {
            self.admission.finish_read(
                (read.port, read.token),
                (&read.request, &read.stamps),
                Err(error),
                &[],
            );
        }
        self.fail_queued_reads(groups, slot, error);
    }

    fn fail_queued_reads(&mut self, groups: &mut Groups, slot: u32, error: Error) {
        self.trace_failing_reads(slot, error, true);
        self.reads.cut_all(slot as usize, |port, token, bytes| {
            self.admission.finish((port, token), bytes, Err(error), &[]);
        });
        self.update_has_reads(groups, slot);
    }

    fn trace_failing_reads(&mut self, slot: u32, error: Error, includes_confirmed: bool) {
        self.reads.visit(slot as usize, |index, read| {
            if includes_confirmed || index.is_none() {
                self.admission.tracer.on_read(
                    (read.port, read.token),
                    &read.stamps,
                    &read.request,
                    Some(&error),
                );
            }
            true
        });
    }

    /// Starts to watch a group's reads for progress, unless they are watched already.
    #[inline]
    pub(crate) fn watch_reads(&mut self, groups: &mut Groups, now: Moment, slot: u32) {
        let hot = &mut groups[slot];
        if hot.flags.set(SlotFlags::WATCHED) {
            self.watched.push_back(ReadWatch { slot, since: now, applied: hot.applied });
        }
    }

    #[inline]
    pub(crate) fn watch_count(&self) -> usize {
        self.watched.len()
    }

    /// When the oldest watch began.
    #[inline]
    pub(crate) fn oldest_watch(&self) -> Option<Moment> {
        self.watched.front().map(|first| first.since)
    }

    /// Ends the oldest watch if it has lasted for `timeout`. Returns its slot and, if the group applied nothing meanwhile, when it began.
    pub(crate) fn pop_watch(
        &mut self,
        groups: &mut Groups,
        now: Moment,
        timeout: Duration,
    ) -> Option<(u32, Option<Moment>)> {
        let &ReadWatch { slot, since, applied } =
            self.watched.front().filter(|first| first.since.after(timeout) <= now)?;
        self.watched.pop_front();
        groups[slot].flags.clear(SlotFlags::WATCHED);
        Some((slot, (groups[slot].applied == applied).then_some(since)))
    }

    /// Fails the reads that arrived by `until`, and returns their number. A leader that has committed in its term keeps its
    /// unconfirmed reads: it will confirm them or step down. Its first commit may wait for a snapshot that it cannot make.
    pub(crate) fn fail_stalled_reads(
        &mut self,
        groups: &mut Groups,
        slot: u32,
        until: Moment,
        raft: &Group,
        not_leader: Error,
    ) -> u64 {
        let (have, mut failed) = (groups[slot].applied, 0);
        let will_confirm =
            raft.is_renewing() || (raft.is_leader() && raft.term_at(raft.commit()) == Some(raft.term()));
        self.reads.cut_older(slot as usize, until, !will_confirm, |read, index| {
            failed += 1;
            let want = index.unwrap_or(raft.last_index());
            let error = if raft.serves() { Error::CommitLagging { have, want } } else { not_leader };
            self.admission.finish_read(
                (read.port, read.token),
                (&read.request, &read.stamps),
                Err(error),
                &[],
            );
        });
        self.update_has_reads(groups, slot);
        failed
    }
}
