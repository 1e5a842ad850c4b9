//! Membership changes that clients request, and what follows when a new configuration takes effect.

use logdrive_shard::MembershipChange;
use logdrive_wal::Disk;

use crate::api::{Error, StateMachine};
use crate::core::apply::Backend;
use crate::core::host::Host;
use crate::core::requests::procedures::append::admit_entry;
use crate::core::requests::procedures::refusals::{other_leader, refuse, refused_change};
use crate::core::snapshots::Snapshots;
use crate::core::step::end_step;
use crate::ids::{PortId, Slot};
use crate::mutant;

/// A configuration entry is admitted like a payload of this size.
const MEMBERSHIP_BYTES: u64 = logdrive_shard::MEMBERSHIP_BYTES_MAX as u64;

pub(in crate::core) fn on_change<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    backend: &Backend,
    snapshots: &mut Snapshots<D, M>,
    port: PortId,
    token: u64,
    slot: Slot,
    change: &MembershipChange,
) {
    if !host.parts.requests.is_open(port) {
        return;
    }
    if let Err(error) = change_membership(host, backend, snapshots, port, token, slot, change) {
        refuse(&mut host.parts.requests, &mut host.parts.counters, port, token, error);
    }
}

fn change_membership<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    backend: &Backend,
    snapshots: &mut Snapshots<D, M>,
    port: PortId,
    token: u64,
    slot: Slot,
    change: &MembershipChange,
) -> Result<(), Error> {
    let at = slot.0;
    let group = host.rafts.get(at as usize).ok_or(Error::NoSuchGroup)?;
    if !group.is_leader() || host.parts.eligibility.is_handing_over() {
        return Err(Error::NotLeader { leader: other_leader(&host.parts, &host.rafts, at) });
    }
    host.parts.requests.admit_change()?;
    admit_entry(&host.parts, &host.rafts, backend, snapshots, slot, MEMBERSHIP_BYTES)?;
    let appended = host.step(at, |group, env| {
        let appended = group.change_membership(env, change)?;
        Ok((appended.first, group.membership().auto_leave() && !mutant::JOINT_ANSWERED_EARLY.on()))
    });
    if let Ok((index, leaves)) = appended {
        host.parts.requests.add_change(at, (port, token), index, leaves);
    }
    end_step(host, at);
    appended.map_err(refused_change)?;
    host.parts.groups.queue_flush(at);
    Ok(())
}
