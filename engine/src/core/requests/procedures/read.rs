//! Admitting reads under each policy.

use std::time::Duration;

use logdrive_shard::LogIndex;
use logdrive_wal::Disk;

use super::refusals::{not_leader, refuse};
use crate::api::{Busy, Error, ReadPolicy, StateMachine};
use crate::core::apply::procedures::queries::query_local;
use crate::core::base::errors::{busy, refusal_error};
use crate::core::base::slot::SlotFlags;
use crate::core::host::Host;
use crate::core::peers::procedures::pulses::pulse_all;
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
    let round =
        host.step(at, |group, env| if forwards { group.forward_read(env) } else { group.read_index(env) });
    end_step(host, at);
    let round = round.map_err(refusal_error)?;
    host.parts.requests.begin(read.port, read.request.len());
    host.parts.counters.reads += 1;
    let from = (read.port, read.token);
    host.parts.requests.await_round(&mut host.parts.groups, host.parts.now, at, from, round, read.request);
    Ok(())
}

/// Serves the reads that arrived before the turn read the clock under a lease, or else adds them to a confirmation round.
pub(in crate::core) fn decide_lease_reads<D: Disk>(host: &mut Host<D>) {
    let Some(reads) = host.parts.requests.take_lease_reads() else { return };
    if host.parts.peers.use_leases() {
        pulse_all(&mut host.parts, &host.promises, &host.clocks);
    }
    let now = host.parts.now;
    for (read, request) in reads.iter() {
        let (slot, from) = (read.slot, (read.port, read.token));
        match host.step(slot, |group, env| group.lease_read(env)) {
            Ok(index) => {
                host.parts.counters.lease_reads += 1;
                host.parts.requests.await_index(&mut host.parts.groups, now, slot, from, index, request);
            }
            Err(_) => match host.step(slot, |group, env| group.read_index(env)) {
                Ok(round) => {
                    host.parts.requests.await_round(&mut host.parts.groups, now, slot, from, round, request)
                }
                Err(error) => {
                    host.parts.requests.finish(from, request.len(), Err(refusal_error(error)), &[]);
                }
            },
        }
        end_step(host, slot);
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
