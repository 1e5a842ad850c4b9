//! The calls that concern the state machine: its jobs on disk, its time, its failures, its comparisons and its change feeds.

use std::time::Duration;

use logdrive_api::DigestHash;
use logdrive_shard::{Consumer, GroupId, Intent, LogIndex, Moment, NodeId};
use logdrive_wal::Disk;

use crate::activities::compare::rounds::set_interval;
use crate::activities::proposals::clock_steps::{clock_status, correct_time};
use crate::activities::store::loans::take_disk_jobs;
use crate::api::{ApplyFailure, ChangesError, ClockStatus, CorrectTimeError, Error, Request, StateMachine};
use crate::base::digest::{Comparison, GroupDigest};
use crate::consensus::refusals::not_leader;
use crate::ids::Slot;
use crate::owners::apply::disk::worker::job::DiskJob;
use crate::owners::feeds::{ChangeBatch, FeedRequest};
use crate::owners::snapshots::schedule::ExactTriggers;
use crate::state::Core;
use crate::wire::requests::ChangesReply;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Takes back one of this core's jobs, after [`DiskJob::run`] and [`DiskJob::commit`]. As after an event, a turn must follow.
    #[inline(never)]
    pub fn complete_disk_job(&mut self, now: Moment, job: DiskJob) {
        self.inner.apply_handler().complete_disk_job(now, job);
    }

    /// [`Core::complete_disk_job`] for each of `jobs`. A worker wrote them last, so they are prefetched in two stages.
    #[doc(hidden)]
    pub fn complete_disk_jobs(&mut self, now: Moment, jobs: Vec<DiskJob>) {
        self.inner.apply_handler().complete_disk_jobs(now, jobs);
    }

    /// Appends the jobs for a machine on disk to `jobs`. Call it after every turn.
    pub fn take_disk_jobs(&mut self, jobs: &mut Vec<DiskJob>) {
        take_disk_jobs(&mut self.inner.backend, jobs);
    }

    /// Runs long tasks on this thread instead of helpers, for a simulator. While tasks wait, `choose` is asked every millisecond with
    /// their number, and picks the one that ends.
    #[doc(hidden)]
    pub fn simulate_helpers(&mut self, choose: impl FnMut(usize) -> Option<usize> + 'static) {
        self.inner.backend.helpers.chooser = Some(Box::new(choose));
    }

    /// Like [`Core::group_digest`], for either kind of machine. One on disk calls `reply` later, from a job, so a turn must follow.
    #[inline(never)]
    pub fn request_digest(
        &mut self,
        slot: Slot,
        reply: impl FnOnce(Result<GroupDigest, Error>) + Send + 'static,
    ) {
        self.request_digest_by(slot, DigestHash::Crc32c, reply);
    }

    /// [`Core::request_digest`] by any hash.
    #[doc(hidden)]
    pub fn request_digest_by(
        &mut self,
        slot: Slot,
        hash: DigestHash,
        reply: impl FnOnce(Result<GroupDigest, Error>) + Send + 'static,
    ) {
        self.inner.read_handler().request_digest(slot, hash, reply);
    }

    /// Compares the replicas of a group that is led here, as `Group::compare` does. `trusted` may be `NONE`. A turn must follow.
    #[doc(hidden)]
    pub fn request_comparison(
        &mut self,
        slot: Slot,
        trusted: NodeId,
        reply: impl FnOnce(Result<Comparison, Error>) + Send + 'static,
    ) {
        self.inner.compare_handler().request_comparison(slot, trusted, Box::new(reply));
    }

    /// Replaces the state of a quarantined replica, as `Group::refill` does. A turn must follow.
    #[doc(hidden)]
    pub fn request_refill(&mut self, slot: Slot, reply: impl FnOnce(Result<String, Error>) + Send + 'static) {
        self.inner.compare_handler().request_refill(slot, Box::new(reply));
    }

    /// See `StartOptions::compare_interval`. The default here is zero.
    #[doc(hidden)]
    pub fn set_compare_interval(&mut self, interval: Duration) {
        set_interval(&mut self.inner.parts, interval);
    }

    /// Asks for a feed's next batch, and returns the request's id. As after an event, a turn must follow.
    #[doc(hidden)]
    pub fn request_changes(&mut self, request: FeedRequest) -> u64 {
        self.inner.feed_handler().request_for_consumer(request)
    }

    /// Drops a request that waits for new entries. Returns false if it is being served. Only applying an entry ends that wait, so ask
    /// again now and then to learn of a removal, a failure or a snapshot.
    #[doc(hidden)]
    pub fn withdraw_changes(&mut self, group: GroupId, id: u64) -> bool {
        self.inner.feeds.unpark(group, id).is_some()
    }

    /// The result of an attempt of `Request::read_changes`. `batch` is `None` if no entry has come. Only the leader can tell that
    /// there is none: a follower may be stuck far behind, and refers to it.
    #[doc(hidden)]
    pub fn changes_answer(
        &self,
        (group, from, bytes_max): (GroupId, LogIndex, u32),
        batch: Option<ChangeBatch>,
    ) -> Result<(LogIndex, Vec<u8>), Error> {
        let (parts, slot) = (&self.inner.parts, self.inner.parts.groups.slot_of(group));
        if let Some(slot) = slot.filter(|_| bytes_max == Request::HOLDS_SIZE) {
            let applied = parts.groups[slot].applied;
            let holds = || (applied, ChangesReply::encode_holds(self.inner.sessions.table(slot)));
            return (applied.next() >= from && !parts.groups.is_vacant(slot))
                .then(holds)
                .ok_or(Error::TooStale);
        }
        let mut reply = ChangesReply { next: from, ..ChangesReply::default() };
        match batch {
            None if slot.is_some_and(|slot| self.inner.rafts[slot as usize].is_leader()) => {}
            None => {
                return Err(slot.map_or(Error::TooStale, |slot| not_leader(parts, &self.inner.rafts, slot)));
            }
            Some(Ok(batch)) => (reply.changes, reply.next) = batch,
            Some(Err(ChangesError::Merged { group, position })) => reply.merged = Some((group, position)),
            Some(Err(ChangesError::Compacted { .. } | ChangesError::Removed)) => {
                return Err(Error::Compacted);
            }
            Some(Err(ChangesError::Refused)) => return Err(Error::BadConsumer),
            Some(Err(ChangesError::NoReplica)) => return Err(Error::NoSuchGroup),
            Some(Err(_)) => return Err(Error::ReplicaFailed { node: parts.me }),
        }
        if let Some(slot) = slot {
            reply.has_more = reply.merged.is_none() && reply.next <= parts.groups[slot].applied;
            reply.is_held = self.inner.sessions.consumers(slot).iter().any(|it| it.position <= from);
        }
        Ok(reply.encode_for(self.inner.backend.has_rows(), bytes_max))
    }

    /// The merged groups that are led here and have long waited for a consumer, each with the group and position at which its feeds go on.
    #[doc(hidden)]
    pub fn held_merges(&self) -> Vec<(GroupId, (GroupId, LogIndex))> {
        let parts = &self.inner.parts;
        let waiting = parts.dynamic.merges.steps.iter().filter(|(_, step)| step.awaits_consumer);
        let successor = |slot: u32| match *self.inner.rafts[slot as usize].membership().intent()? {
            Intent::Merged { left, absorbed_at, .. } => Some((left, absorbed_at.next())),
            _ => None,
        };
        waiting.filter_map(|(&slot, _)| Some((parts.groups.id(slot), successor(slot)?))).collect()
    }

    /// Lets one of [`Core::held_merges`] end, because no feed can go on from it.
    #[doc(hidden)]
    pub fn release_merged(&mut self, group: GroupId) {
        let parts = &mut self.inner.parts;
        if let Some(step) =
            parts.groups.slot_of(group).and_then(|slot| parts.dynamic.merges.steps.get_mut(&slot))
        {
            step.is_released = true;
        }
    }

    /// Whether `position` follows all that this replica has applied, and is past every write that was acknowledged before `since`. It may
    /// have to ask the leader, so a turn must follow.
    #[doc(hidden)]
    pub fn is_caught_up(&mut self, now: Moment, group: GroupId, position: LogIndex, since: Moment) -> bool {
        self.inner.parts.advance_clock(now);
        let Some(slot) = self.inner.parts.groups.slot_of(group) else { return false };
        position == self.inner.parts.groups[slot].applied.next()
            && self.inner.read_handler().is_fresh_since(slot, since)
    }

    /// The consumers that hold a group's log, as far as this replica has applied.
    pub fn consumers(&self, slot: Slot) -> &[Consumer] {
        self.inner.sessions.consumers(slot.0)
    }

    /// Sets the number of nodes in the cluster, of which a majority decides between clocks that disagree. The default is the number
    /// of members of the first group, or of nodes heard if that is higher.
    pub fn set_node_count(&mut self, nodes: usize) {
        self.inner.parts.clocks.node_count = Some(nodes);
    }

    /// See `StartOptions::exact_triggers`.
    #[doc(hidden)]
    pub fn set_exact_triggers(&mut self, exact: ExactTriggers) {
        self.inner.snapshots.triggers.follow(exact);
    }

    /// See `StartOptions::large_write_percent`.
    #[doc(hidden)]
    pub fn set_large_write_percent(&mut self, percent: u8) {
        self.inner.parts.log.set_large_write_percent(percent);
    }

    /// This core's part of `Engine::correct_time`. Call it on every core of every running
    /// node, after [`Core::set_clock`].
    pub fn correct_time(&mut self, now: Moment, may_advance: bool) -> Result<(), CorrectTimeError> {
        correct_time(&mut self.inner.parts, &mut self.inner.rafts, &self.inner.machine, now, may_advance)
    }

    /// The state of the clocks, without the groups that are ahead.
    #[doc(hidden)]
    pub fn clock_status(&self) -> ClockStatus {
        clock_status(&self.inner.parts.clocks, self.inner.parts.now)
    }

    /// Why the group has stopped on this node, if its state machine failed at an entry.
    pub fn apply_failure(&self, slot: Slot) -> Option<&'static ApplyFailure> {
        self.inner.parts.stops.failure(slot.0)
    }

    /// Times that the state machine panicked at an entry and was replaced, since the core opened.
    #[doc(hidden)]
    pub fn panics(&self) -> u64 {
        self.inner.guard.panics()
    }

    /// Passes the system clock's reading at `now`, in milliseconds since 1970. Call it before turns. Without it, state machines get no
    /// time, and entries that need one are refused with [`Busy::Clocks`](crate::api::Busy::Clocks).
    ///
    /// The first reading sets the core's time, which then advances with `now`. A later step is reported in [`Core::health`], and
    /// followed only if the peers confirm it or [`Core::correct_time`] is called.
    pub fn set_clock(&mut self, now: Moment, time: u64) {
        self.inner.parts.clocks.set(now, time);
    }
}
