//! Admitting reads under each policy, and deciding those that leases or echoes confirm.

use std::time::Duration;

use logdrive_shard::LogIndex;
use logdrive_wal::Disk;

use super::refusals::{not_leader, refuse};
use crate::api::{Busy, Error, ReadPolicy, StateMachine};
use crate::core::apply::procedures::queries::query_local;
use crate::core::base::errors::{busy, refusal_error};
use crate::core::base::slot::SlotFlags;
use crate::core::host::Host;
use crate::core::parts::Parts;
use crate::core::peers::procedures::pulses::pulse_all;
use crate::core::requests::read_queue::Echo;
use crate::core::scratch::Scratch;
use crate::core::states::States;
use crate::core::step::end_step;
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

pub(in crate::core) fn on_read<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    states: &mut States<D, M>,
    scratch: &mut Scratch,
    read: ReadRequest<'_>,
) {
    if !host.parts.requests.is_open(read.port) {
        return;
    }
    let (port, token) = (read.port, read.token);
    if let Err(error) = admit_read(host, states, scratch, &read) {
        refuse(&mut host.parts.requests, &mut host.parts.counters, port, token, error);
    }
}

fn admit_read<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    states: &mut States<D, M>,
    scratch: &mut Scratch,
    read: &ReadRequest<'_>,
) -> Result<(), Error> {
    let at = read.slot.0;
    if at as usize >= host.rafts.len() {
        return Err(Error::NoSuchGroup);
    }
    if host.rafts[at as usize].is_being_removed() && !mutant::REMOVED_SERVES.on() {
        return Err(busy(Busy::Removing));
    }
    if let Some(counters) = host.dynamic.counters(at) {
        counters.reads += 1;
    }
    if let ReadPolicy::Local { min_index, max_wait } = read.policy {
        return read_local(host, states, scratch, read, min_index, max_wait);
    }
    let forwards = read.policy == ReadPolicy::Follower;
    let is_stopped = host.parts.groups[at].flags.has(SlotFlags::STOPPED);
    if (!host.rafts[at as usize].is_leader() && !forwards) || is_stopped {
        return Err(not_leader(&host.parts, &host.rafts, at));
    }
    host.parts.requests.check_limits(read.request.len())?;
    if host.parts.requests.reads_waiting(at) >= host.parts.settings.group_reads_max {
        return Err(busy(Busy::GroupReads));
    }
    if read.policy == ReadPolicy::LeaderLease {
        // Decide after the turn has read the clock: the lease may have expired while this process was paused.
        host.parts.requests.begin(read.port, read.request.len());
        host.parts.counters.reads += 1;
        host.parts.requests.await_clock(at, (read.port, read.token), read.request);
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
fn await_confirmation<D: Disk>(
    host: &mut Host<D>,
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
fn ask_for_round<D: Disk>(host: &mut Host<D>, slot: u32, forwards: bool) -> Result<u64, Error> {
    let round =
        host.step(slot, |group, env| if forwards { group.forward_read(env) } else { group.read_index(env) });
    end_step(host, slot);
    round.inspect(|_| host.parts.groups.queue_flush(slot)).map_err(refusal_error)
}

/// Confirms the reads whose pulse a quorum has echoed. Those that echoes can no longer confirm get a round.
#[inline]
pub(in crate::core) fn decide_echoed_reads<D: Disk>(host: &mut Host<D>) {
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
pub(in crate::core) fn decide_lease_reads<D: Disk>(host: &mut Host<D>) {
    let Some(reads) = host.parts.requests.take_lease_reads() else { return };
    if host.parts.peers.use_leases() {
        pulse_all(&mut host.parts, &host.promises, &host.clocks);
    }
    let now = host.parts.now;
    for (read, request) in reads.iter() {
        let (slot, from) = (read.slot, (read.port, read.token));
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

fn read_local<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    states: &mut States<D, M>,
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
        host.parts.requests.await_local(&mut host.parts.groups, until, slot, from, min_index, read.request);
        host.parts.counters.reads += 1;
        return Ok(());
    }
    if have < min_index {
        return Err(Error::CommitLagging { have, want: min_index });
    }
    query_local(host, states, scratch, read.slot.0, (read.port, read.token), read.request)
}
