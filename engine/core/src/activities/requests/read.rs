//! Admitting reads under each policy, and deciding those that leases or echoes confirm.

use std::time::Duration;

use logdrive_shard::{LogIndex, Moment};

use super::refusals::{closed_error, not_leader, refuse};
use crate::activities::apply::queries::query_local;
use crate::activities::peers::pulses::pulse_all;
use crate::api::{Busy, Error, ReadPolicy};
use crate::base::errors::{busy, refusal_error};
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::ids::{PortId, Slot};
use crate::mutant;
use crate::owners::requests::lease_and_local_reads::UNCONFIRMED;
use crate::owners::requests::read_queue::Echo;
use crate::parts::Parts;
use crate::scratch::Scratch;
use crate::states::States;
use crate::step::end_step;

/// A client's read.
pub(crate) struct ReadRequest<'a> {
    pub(crate) port: PortId,
    pub(crate) token: u64,
    pub(crate) slot: Slot,
    pub(crate) policy: ReadPolicy,
    pub(crate) request: &'a [u8],
}

pub(crate) fn on_read(host: &mut Host, states: &mut States, scratch: &mut Scratch, read: ReadRequest<'_>) {
    if !host.parts.requests.is_open(read.port) {
        return;
    }
    let (port, token) = (read.port, read.token);
    if let Err(error) = admit_read(host, states, scratch, &read) {
        refuse(&mut host.parts.requests, &mut host.parts.counters, port, token, error);
    }
}

fn admit_read(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    read: &ReadRequest<'_>,
) -> Result<(), Error> {
    let at = read.slot.0;
    if at as usize >= host.rafts.len() {
        return Err(host.dynamic.absence(read.slot));
    }
    if let Some(intent) = host.rafts[at as usize].closed_by() {
        let is_removed = host.rafts[at as usize].is_being_removed();
        if !(if is_removed { mutant::REMOVED_SERVES } else { mutant::FROZEN_READS }).on() {
            return Err(closed_error(intent));
        }
    }
    if let Some(counters) = host.dynamic.counters(at) {
        counters.reads += 1;
    }
    if let ReadPolicy::Local { min_index, max_wait } = read.policy {
        return read_local(host, states, scratch, read, min_index, max_wait);
    }
    let max_age = if let ReadPolicy::Bounded { max_age } = read.policy { Some(max_age) } else { None };
    let forwards =
        read.policy == ReadPolicy::Follower || (max_age.is_some() && host.rafts[at as usize].is_member());
    let is_stopped = host.parts.groups[at].flags.has(SlotFlags::STOPPED);
    if (!host.rafts[at as usize].serves() && !forwards) || is_stopped {
        return Err(not_leader(&host.parts, &host.rafts, at));
    }
    host.parts.requests.check_limits(read.request.len())?;
    if host.parts.requests.reads_waiting(at) >= host.parts.settings.group_reads_max {
        return Err(busy(Busy::GroupReads));
    }
    if read.policy == ReadPolicy::LeaderLease || max_age.is_some() {
        // Decide after the turn has read the clock: the lease may have expired while this process was paused.
        host.parts.requests.begin(read.port, read.request.len());
        host.parts.counters.reads += 1;
        host.parts.requests.await_clock(at, (read.port, read.token), max_age, read.request);
        if mutant::LEASE_BY_OLD_CLOCK.on() {
            decide_lease_reads(host);
        }
        return Ok(());
    }
    await_confirmation(host, at, (read.port, read.token), forwards, read.request)?;
    host.parts.requests.begin(read.port, read.request.len());
    host.parts.counters.reads += 1;
    Ok(())
}

/// Queues a read until echoes confirm it, or a round if the group has no supporters.
#[inline]
fn await_confirmation(
    host: &mut Host,
    slot: u32,
    from: (PortId, u64),
    forwards: bool,
    request: &[u8],
) -> Result<(), Error> {
    let (group, now) = (&host.rafts[slot as usize], host.parts.now);
    if let Some(supporters) = host.parts.peers.supporters(group) {
        let Parts { requests, groups, peers, .. } = &mut host.parts;
        let echo = Echo { pulse: peers.next_pulse_number(), commit: group.commit() };
        requests.await_round(groups, now, slot, from, supporters.next_round(), request);
        requests.await_echoes(slot, echo, || peers.await_echoes(supporters, slot));
    } else {
        let round = ask_for_round(host, slot, forwards)?;
        host.parts.requests.await_round(&mut host.parts.groups, now, slot, from, round, request);
    }
    Ok(())
}

/// Has the turn start the group's next round, or ask its leader for one if it `forwards`.
pub(crate) fn ask_for_round(host: &mut Host, slot: u32, forwards: bool) -> Result<u64, Error> {
    let round =
        host.step(slot, |group, env| if forwards { group.forward_read(env) } else { group.read_index(env) });
    end_step(host, slot);
    round.inspect(|_| host.parts.groups.queue_flush(slot)).map_err(refusal_error)
}

/// Confirms the reads whose pulse a quorum has echoed. Those that echoes can no longer confirm get a round.
#[inline]
pub(crate) fn decide_echoed_reads(host: &mut Host) {
    for link in 0..host.parts.peers.len() {
        while let Some((pulse, slot)) = host.parts.peers[link].pop_awaited() {
            let Parts { requests, groups, peers, .. } = &mut host.parts;
            if !requests.end_echo(slot) {
                continue;
            }
            let supporters = peers.supporters(&host.rafts[slot as usize]);
            if supporters.is_some_and(|supporters| peers.quorum_has_echoed(supporters, pulse)) {
                requests.confirm_echoed(groups, slot, pulse);
            }
            if requests.give_up_echoes(slot, supporters.is_some()) {
                // This fails only if leadership was lost, and the reads with it.
                let _ = ask_for_round(host, slot, false);
            }
        }
    }
}

/// Serves the reads that arrived before the turn read the clock under a lease, or else has them confirmed like any others.
pub(crate) fn decide_lease_reads(host: &mut Host) {
    let Some(reads) = host.parts.requests.take_lease_reads() else { return };
    let now = host.parts.now;
    for (read, request) in reads.iter() {
        let (slot, from) = (read.slot, (read.port, read.token));
        if let Some(max_age) = read.max_age {
            decide_bounded_read(host, slot, from, max_age, request);
            continue;
        }
        begin_using_leases(host);
        let leased = host.step(slot, |group, env| group.lease_read(env));
        end_step(host, slot);
        if let Ok(index) = leased {
            host.parts.counters.lease_reads += 1;
            host.parts.requests.await_index(&mut host.parts.groups, now, slot, from, index, request);
        } else if let Err(error) = await_confirmation(host, slot, from, false, request) {
            host.parts.requests.finish(from, request.len(), Err(error), &[]);
        }
    }
    host.parts.requests.recycle_lease_reads(reads);
}

/// Stops waiving the peers' promises, and tells them at once.
#[inline]
pub(crate) fn begin_using_leases(host: &mut Host) {
    if host.parts.peers.use_leases() {
        pulse_all(&mut host.parts, &host.promises, &host.clocks);
    }
}

/// Serves a read from a state that is recent enough, or else after the next confirmation. From half the age on it asks ahead, so that
/// a steady reader never waits.
#[cold]
fn decide_bounded_read(host: &mut Host, slot: u32, from: (PortId, u64), max_age: Duration, request: &[u8]) {
    let (now, freshness) = (host.parts.now, &host.parts.requests.freshness);
    // This node's clock may run slow.
    let slowest = 1_000_u32.saturating_sub(host.config.clock_drift_permille.into()).max(1);
    let age_of = |at: Moment| now.since(at).saturating_mul(1_000) / slowest;
    let fresh =
        freshness.latest(slot, host.parts.groups[slot].applied).filter(|fresh| age_of(fresh.at) <= max_age);
    let (index, age) = if let Some(fresh) = fresh {
        if age_of(freshness.asked_at(slot).unwrap_or(fresh.at)) > max_age / 2 {
            ask_for_freshness(host, slot);
        }
        (fresh.index, age_of(fresh.at))
    } else if let Some(round) = ask_for_freshness(host, slot) {
        (LogIndex(UNCONFIRMED + round), Duration::ZERO)
    } else {
        return host.parts.requests.finish(from, request.len(), Err(Error::TooStale), &[]);
    };
    let until = now.after(host.config.election_base);
    host.parts.requests.await_local(&mut host.parts.groups, (until, Some(age)), slot, from, index, request);
    host.parts.groups.queue_reads(slot);
}

/// Whether a replica has applied every write that was acknowledged before `since`. If it cannot tell, it asks its leader.
pub(crate) fn is_fresh_since(host: &mut Host, slot: u32, since: Moment) -> bool {
    let fresh = host.parts.requests.freshness.latest(slot, host.parts.groups[slot].applied);
    let is_fresh = fresh.is_some_and(|fresh| fresh.at >= since);
    if !is_fresh {
        ask_for_freshness(host, slot);
    }
    is_fresh
}

/// Returns the round that will confirm a replica's state; `None` without a leader.
fn ask_for_freshness(host: &mut Host, slot: u32) -> Option<u64> {
    let round = ask_for_round(host, slot, true).ok()?;
    host.parts.requests.freshness.on_asked(slot, round, host.parts.now);
    Some(round)
}

fn read_local(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    read: &ReadRequest<'_>,
    min_index: LogIndex,
    max_wait: Duration,
) -> Result<(), Error> {
    if !host.rafts[read.slot.0 as usize].membership().contains(host.parts.me) {
        // The local state of a non-member says nothing about the group.
        return Err(not_leader(&host.parts, &host.rafts, read.slot.0));
    }
    let have = host.parts.groups[read.slot.0].applied;
    if have < min_index && !max_wait.is_zero() {
        host.parts.requests.check_limits(read.request.len())?;
        host.parts.requests.begin(read.port, read.request.len());
        let (until, slot) = (host.parts.now.after(max_wait), read.slot.0);
        let from = (read.port, read.token);
        host.parts.requests.await_local(
            &mut host.parts.groups,
            (until, None),
            slot,
            from,
            min_index,
            read.request,
        );
        host.parts.counters.reads += 1;
        return Ok(());
    }
    if have < min_index {
        return Err(Error::CommitLagging { have, want: min_index });
    }
    query_local(host, states, scratch, read.slot.0, (read.port, read.token), read.request)
}
