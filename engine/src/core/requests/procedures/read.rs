//! Admitting reads under each policy, and serving them once their index is applied.

use std::time::Duration;

use logdrive_shard::{Env, LogIndex, Moment};
use logdrive_wal::Disk;

use crate::api::{Busy, Error, ReadPolicy, StateMachine, clear_replies};
use crate::core::base::errors::{busy, refusal_error};
use crate::core::base::slot::SlotFlags;
use crate::core::sink::StepSink;
use crate::core::state::Core;
use crate::ids::{PortId, Slot};
use crate::mutant;

/// A client's read.
pub(crate) struct ReadRequest<'a> {
    pub(crate) port: PortId,
    pub(crate) token: u64,
    pub(crate) slot: Slot,
    pub(crate) policy: ReadPolicy,
    pub(crate) request: &'a [u8],
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(in crate::core) fn on_read(&mut self, read: ReadRequest<'_>) {
        if !self.parts.requests.is_open(read.port) {
            return;
        }
        let (port, token) = (read.port, read.token);
        if let Err(error) = self.read(&read) {
            self.refuse(port, token, error);
        }
    }

    fn read(&mut self, read: &ReadRequest<'_>) -> Result<(), Error> {
        let at = read.slot.0;
        if at as usize >= self.raft.len() {
            return Err(Error::NoSuchGroup);
        }
        if self.raft[at as usize].is_being_removed() && !mutant::REMOVED_SERVES.on() {
            return Err(busy(Busy::Removing));
        }
        if let Some(counters) = self.dynamic.counters(at) {
            counters.reads += 1;
        }
        if let ReadPolicy::Local { min_index, max_wait } = read.policy {
            return self.read_local(read, min_index, max_wait);
        }
        let forwards = read.policy == ReadPolicy::Follower;
        let is_stopped = self.parts.groups[at].flags.has(SlotFlags::STOPPED);
        if (!self.raft[at as usize].is_leader() && !forwards) || is_stopped {
            return Err(self.not_leader(at));
        }
        self.parts.requests.check_limits(read.request.len())?;
        if self.parts.requests.reads_waiting(at) >= self.parts.settings.group_reads_max {
            return Err(busy(Busy::GroupReads));
        }
        if read.policy == ReadPolicy::LeaderLease {
            // Decide after the turn has read the clock: the lease may have expired while this process was paused.
            self.parts.requests.begin(read.port, read.request.len());
            self.parts.counters.reads += 1;
            self.parts.requests.await_clock(at, (read.port, read.token), read.request);
            if mutant::LEASE_BY_OLD_CLOCK.on() {
                self.decide_lease_reads();
            }
            return Ok(());
        }
        let round = self.step(
            at,
            |group, env| {
                if forwards { group.forward_read(env) } else { group.read_index(env) }
            },
        );
        self.end_step(at);
        let round = round.map_err(refusal_error)?;
        self.parts.requests.begin(read.port, read.request.len());
        self.parts.counters.reads += 1;
        let from = (read.port, read.token);
        self.parts.requests.await_round(
            &mut self.parts.groups,
            self.parts.now,
            at,
            from,
            round,
            read.request,
        );
        Ok(())
    }

    /// Whether this member would serve a read under its lease at `now`. For observers; it changes nothing.
    pub fn holds_lease(&mut self, now: Moment, slot: Slot) -> bool {
        let group = &mut self.raft[slot.0 as usize];
        let mut sink = StepSink { parts: &mut self.parts, slot: slot.0 };
        let mut env = Env { now, config: &self.config, random: &mut self.random, sink: &mut sink };
        group.lease_read(&mut env).is_ok()
    }

    /// Serves the reads that arrived before the turn read the clock under a lease, or else adds them to a confirmation round.
    pub(in crate::core) fn decide_lease_reads(&mut self) {
        let Some(reads) = self.parts.requests.take_lease_reads() else { return };
        let now = self.parts.now;
        for (read, request) in reads.iter() {
            let (slot, from) = (read.slot, (read.port, read.token));
            match self.step(slot, |group, env| group.lease_read(env)) {
                Ok(index) => {
                    self.parts.counters.lease_reads += 1;
                    self.parts.requests.await_index(&mut self.parts.groups, now, slot, from, index, request);
                }
                Err(_) => match self.step(slot, |group, env| group.read_index(env)) {
                    Ok(round) => self.parts.requests.await_round(
                        &mut self.parts.groups,
                        now,
                        slot,
                        from,
                        round,
                        request,
                    ),
                    Err(error) => {
                        self.parts.requests.finish(from, request.len(), Err(refusal_error(error)), &[]);
                    }
                },
            }
            self.end_step(slot);
        }
        self.parts.requests.recycle_lease_reads(reads);
    }

    fn read_local(
        &mut self,
        read: &ReadRequest<'_>,
        min_index: LogIndex,
        max_wait: Duration,
    ) -> Result<(), Error> {
        if !self.raft[read.slot.0 as usize].membership().contains(self.parts.me) {
            // The local state of a non-member says nothing about the group.
            return Err(self.not_leader(read.slot.0));
        }
        let have = self.parts.groups[read.slot.0].applied;
        if have < min_index && !max_wait.is_zero() {
            self.parts.requests.check_limits(read.request.len())?;
            self.parts.requests.begin(read.port, read.request.len());
            let (until, slot) = (self.parts.now.after(max_wait), read.slot.0);
            let from = (read.port, read.token);
            self.parts.requests.await_local(
                &mut self.parts.groups,
                until,
                slot,
                from,
                min_index,
                read.request,
            );
            self.parts.counters.reads += 1;
            return Ok(());
        }
        if have < min_index {
            return Err(Error::CommitLagging { have, want: min_index });
        }
        if self.disk.is_some() {
            return self.read_local_on_disk(read.slot.0, (read.port, read.token), read.request);
        }
        let at = (read.slot.0, self.time_to_read(read.slot.0));
        self.guard.query(&self.machine, at, read.request, &mut self.scratch.reply)?;
        self.parts.counters.reads += 1;
        self.parts.requests.answer_now(read.port, read.token, have, &self.scratch.reply);
        clear_replies(&mut self.scratch.reply);
        Ok(())
    }

    /// Answers the reads whose round is confirmed and whose index is applied, up to the turn's budget.
    pub(in crate::core) fn serve_reads(&mut self) {
        let mut budget = self.parts.settings.apply_bytes_per_turn.max(1);
        while budget > 0 {
            let Some(slot) = self.parts.groups.pop_reads() else { break };
            self.serve_reads_of(slot, &mut budget);
            if budget == 0 {
                // There may be more, for the next turn.
                self.parts.groups.queue_reads(slot);
            }
        }
    }

    fn serve_reads_of(&mut self, slot: u32, budget: &mut u64) {
        let now = self.time_to_read(slot);
        let applied = self.parts.groups[slot].applied;
        while *budget > 0 {
            let Some((at, read)) = self.parts.requests.pop_ready_read(slot, applied) else { break };
            let time = if read.time > 0 { read.time } else { now };
            let reply = &mut self.scratch.reply;
            let answered = self.guard.query(&self.machine, (slot, time), &read.request, reply);
            if answered == Ok(true) {
                self.read_after_time(slot, at, time);
                continue;
            }
            *budget = budget.saturating_sub(reply.len() as u64 + self.machine.query_cost(&read.request));
            self.parts.requests.finish_read(at, answered.map(|_| applied), reply);
        }
        while *budget > 0 {
            let Some(read) = self.parts.requests.pop_ready_local_read(slot, applied) else { break };
            let reply = &mut self.scratch.reply;
            let answered = self.guard.query(&self.machine, (slot, now), &read.request, reply);
            *budget = budget.saturating_sub(reply.len() as u64 + self.machine.query_cost(&read.request));
            let from = (read.port, read.token);
            self.parts.requests.finish(from, read.request.len(), answered.map(|_| applied), reply);
        }
        clear_replies(&mut self.scratch.reply);
        self.parts.requests.update_has_reads(&mut self.parts.groups, slot);
    }
}
