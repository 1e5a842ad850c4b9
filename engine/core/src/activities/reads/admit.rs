//! Admitting reads under each policy, and deciding those that leases or echoes confirm.

use std::time::Duration;

use logdrive_shard::{LogIndex, Moment};

use super::handler::ReadHandler;
use crate::api::{Busy, Error, ReadPolicy};
use crate::base::errors::{busy, refusal_error};
use crate::base::slot::SlotFlags;
use crate::consensus::pulses::pulse_all;
use crate::consensus::refusals::{closed_error, not_leader, refuse};
use crate::consensus::step::end_step;
use crate::ids::{PortId, Slot};
use crate::mutant;
use crate::owners::requests::lease_and_local_reads::UNCONFIRMED;
use crate::owners::requests::read_queue::Echo;
use crate::parts::Parts;
use crate::rafts::Rafts;

/// A client's read.
pub(crate) struct ReadRequest<'a> {
    pub(crate) port: PortId,
    pub(crate) token: u64,
    pub(crate) slot: Slot,
    pub(crate) policy: ReadPolicy,
    pub(crate) request: &'a [u8],
}

impl ReadHandler<'_> {
    pub(crate) fn on_read(&mut self, read: ReadRequest<'_>) {
        if !self.parts.requests.is_open(read.port) {
            return;
        }
        let (port, token) = (read.port, read.token);
        if let Err(error) = self.admit_read(&read) {
            refuse(&mut self.parts.requests, &mut self.parts.counters, port, token, error);
        }
    }

    fn admit_read(&mut self, read: &ReadRequest<'_>) -> Result<(), Error> {
        let at = read.slot.0;
        if at as usize >= self.rafts.len() {
            return Err(self.parts.dynamic.absence(read.slot));
        }
        if let Some(intent) = self.rafts[at as usize].closed_by() {
            let is_removed = self.rafts[at as usize].is_being_removed();
            if !(if is_removed { mutant::REMOVED_SERVES } else { mutant::FROZEN_READS }).on() {
                return Err(closed_error(intent));
            }
        }
        if self.parts.is_quarantined(at) {
            return Err(not_leader(self.parts, self.rafts, at));
        }
        if self.parts.problems.has_stuck_call(at) {
            let leads = self.rafts[at as usize].serves();
            return Err(if leads { busy(Busy::ApplyQueue) } else { not_leader(self.parts, self.rafts, at) });
        }
        if let Some(counters) = self.parts.dynamic.counters(at) {
            counters.reads += 1;
        }
        self.backend.on_read(at);
        if let ReadPolicy::Local { min_index, max_wait } = read.policy {
            return self.read_local(read, min_index, max_wait);
        }
        if self.parts.dynamic.registry.is_left_out() && !crate::api::is_system_group(self.parts.groups.id(at))
        {
            return Err(Error::LeftOut);
        }
        let max_age = if let ReadPolicy::Bounded { max_age } = read.policy { Some(max_age) } else { None };
        let forwards =
            read.policy == ReadPolicy::Follower || (max_age.is_some() && self.rafts[at as usize].is_member());
        let is_stopped = self.parts.groups[at].flags.has(SlotFlags::STOPPED);
        if (!self.rafts[at as usize].serves() && !forwards) || is_stopped {
            return Err(not_leader(self.parts, self.rafts, at));
        }
        self.parts.requests.check_limits(read.request.len())?;
        if self.parts.requests.reads_waiting(at) >= self.parts.settings.group_reads_max {
            return Err(busy(Busy::GroupReads));
        }
        if read.policy == ReadPolicy::LeaderLease || max_age.is_some() {
            // Decide after the turn has read the clock: the lease may have expired while this process was paused.
            self.parts.requests.begin(read.port, read.request.len());
            self.parts.counters.reads += 1;
            self.parts.requests.await_clock(at, (read.port, read.token), max_age, read.request);
            if mutant::LEASE_BY_OLD_CLOCK.on() {
                self.decide_lease_reads();
            }
            return Ok(());
        }
        self.await_confirmation(at, (read.port, read.token), forwards, read.request)?;
        self.parts.requests.begin(read.port, read.request.len());
        self.parts.counters.reads += 1;
        Ok(())
    }

    /// Queues a read until echoes confirm it, or a round if the group has no supporters.
    #[inline]
    fn await_confirmation(
        &mut self,
        slot: u32,
        from: (PortId, u64),
        forwards: bool,
        request: &[u8],
    ) -> Result<(), Error> {
        let (group, now) = (&self.rafts[slot as usize], self.parts.now);
        if let Some(supporters) = self.parts.peers.supporters(group) {
            let Parts { requests, groups, peers, .. } = &mut *self.parts;
            let echo = Echo { pulse: peers.next_pulse_number(), commit: group.commit() };
            requests.await_round(groups, now, slot, from, supporters.next_round(), request);
            requests.await_echoes(slot, echo, || peers.await_echoes(supporters, slot));
        } else {
            let round = ask_for_round(self.parts, self.rafts, slot, forwards)?;
            self.parts.requests.await_round(&mut self.parts.groups, now, slot, from, round, request);
        }
        Ok(())
    }

    /// Confirms the reads whose pulse a quorum has echoed. Those that echoes can no longer confirm get a round.
    #[inline]
    pub(crate) fn decide_echoed_reads(&mut self) {
        for link in 0..self.parts.peers.len() {
            while let Some((pulse, slot)) = self.parts.peers[link].pop_awaited() {
                let Parts { requests, groups, peers, .. } = &mut *self.parts;
                if !requests.end_echo(slot) {
                    continue;
                }
                let supporters = peers.supporters(&self.rafts[slot as usize]);
                if supporters.is_some_and(|supporters| peers.quorum_has_echoed(supporters, pulse)) {
                    requests.confirm_echoed(groups, slot, pulse);
                }
                if requests.give_up_echoes(slot, supporters.is_some()) {
                    // This fails only if leadership was lost, and the reads with it.
                    let _ = ask_for_round(self.parts, self.rafts, slot, false);
                }
            }
        }
    }

    /// Serves the reads that arrived before the turn read the clock under a lease, or else has them confirmed like any others.
    pub(crate) fn decide_lease_reads(&mut self) {
        let Some(reads) = self.parts.requests.take_lease_reads() else { return };
        let now = self.parts.now;
        for (read, request) in reads.iter() {
            let (slot, from) = (read.slot, (read.port, read.token));
            if let Some(max_age) = read.max_age {
                self.decide_bounded_read(slot, from, max_age, request);
                continue;
            }
            begin_using_leases(self.parts);
            let leased = self.rafts.step(self.parts, slot, |group, env| group.lease_read(env));
            end_step(self.parts, self.rafts, slot);
            if let Ok(index) = leased {
                self.parts.counters.lease_reads += 1;
                self.parts.requests.await_index(&mut self.parts.groups, now, slot, from, index, request);
            } else if let Err(error) = self.await_confirmation(slot, from, false, request) {
                self.parts.requests.finish(from, request.len(), Err(error), &[]);
            }
        }
        self.parts.requests.recycle_lease_reads(reads);
    }

    /// Serves a read from a state that is recent enough, or else after the next confirmation. From half the age on it asks ahead, so that
    /// a steady reader never waits.
    #[cold]
    fn decide_bounded_read(&mut self, slot: u32, from: (PortId, u64), max_age: Duration, request: &[u8]) {
        let (now, freshness) = (self.parts.now, &self.parts.requests.freshness);
        // This node's clock may run slow.
        let slowest = 1_000_u32.saturating_sub(self.parts.config.clock_drift_permille.into()).max(1);
        let age_of = |at: Moment| now.since(at).saturating_mul(1_000) / slowest;
        let fresh = freshness
            .latest(slot, self.parts.groups[slot].applied)
            .filter(|fresh| age_of(fresh.at) <= max_age);
        let (index, age) = if let Some(fresh) = fresh {
            if age_of(freshness.asked_at(slot).unwrap_or(fresh.at)) > max_age / 2 {
                self.ask_for_freshness(slot);
            }
            (fresh.index, age_of(fresh.at))
        } else if let Some(round) = self.ask_for_freshness(slot) {
            (LogIndex(UNCONFIRMED + round), Duration::ZERO)
        } else {
            return self.parts.requests.finish(from, request.len(), Err(Error::TooStale), &[]);
        };
        let until = now.after(self.parts.config.election_base);
        self.parts.requests.await_local(
            &mut self.parts.groups,
            (until, Some(age)),
            slot,
            from,
            index,
            request,
        );
        self.parts.groups.queue_reads(slot);
    }

    /// Whether a replica has applied every write that was acknowledged before `since`. If it cannot tell, it asks its leader.
    pub(crate) fn is_fresh_since(&mut self, slot: u32, since: Moment) -> bool {
        let fresh = self.parts.requests.freshness.latest(slot, self.parts.groups[slot].applied);
        let is_fresh = fresh.is_some_and(|fresh| fresh.at >= since);
        if !is_fresh {
            self.ask_for_freshness(slot);
        }
        is_fresh
    }

    /// Returns the round that will confirm a replica's state; `None` without a leader.
    fn ask_for_freshness(&mut self, slot: u32) -> Option<u64> {
        let round = ask_for_round(self.parts, self.rafts, slot, true).ok()?;
        self.parts.requests.freshness.on_asked(slot, round, self.parts.now);
        Some(round)
    }

    fn read_local(
        &mut self,
        read: &ReadRequest<'_>,
        min_index: LogIndex,
        max_wait: Duration,
    ) -> Result<(), Error> {
        if !self.rafts[read.slot.0 as usize].membership().contains(self.parts.me) {
            // The local state of a non-member says nothing about the group.
            return Err(not_leader(self.parts, self.rafts, read.slot.0));
        }
        let have = self.parts.groups[read.slot.0].applied;
        if have < min_index && !max_wait.is_zero() {
            self.parts.requests.check_limits(read.request.len())?;
            self.parts.requests.begin(read.port, read.request.len());
            let (until, slot) = (self.parts.now.after(max_wait), read.slot.0);
            let from = (read.port, read.token);
            self.parts.requests.await_local(
                &mut self.parts.groups,
                (until, None),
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
        self.query_local(read.slot.0, (read.port, read.token), read.request)
    }
}

/// Has the turn start the group's next round, or ask its leader for one if it `forwards`.
pub(crate) fn ask_for_round(
    parts: &mut Parts,
    rafts: &mut Rafts,
    slot: u32,
    forwards: bool,
) -> Result<u64, Error> {
    let round =
        rafts.step(
            parts,
            slot,
            |group, env| if forwards { group.forward_read(env) } else { group.read_index(env) },
        );
    end_step(parts, rafts, slot);
    round.inspect(|_| parts.groups.queue_flush(slot)).map_err(refusal_error)
}

/// Stops waiving the peers' promises, and tells them at once.
#[inline]
pub(crate) fn begin_using_leases(parts: &mut Parts) {
    if parts.peers.use_leases() {
        pulse_all(parts);
    }
}
