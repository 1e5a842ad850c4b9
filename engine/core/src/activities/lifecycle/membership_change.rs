//! Appending a membership change that a client has requested.

use logdrive_shard::MembershipChange;

use crate::activities::requests::append::admit_entry;
use crate::activities::requests::refusals::{other_leader, refused_change};
use crate::api::Error;
use crate::host::Host;
use crate::ids::{PortId, Slot};
use crate::mutant;
use crate::owners::apply::Backend;
use crate::owners::snapshots::Snapshots;
use crate::step::end_step;

/// A configuration entry is admitted like a payload of this size.
const MEMBERSHIP_BYTES: u64 = logdrive_shard::MEMBERSHIP_BYTES_MAX as u64;

/// Checks that this member leads, and that the logs have room for a configuration.
pub(crate) fn admit_change(
    host: &Host,
    backend: &Backend,
    snapshots: &mut Snapshots,
    slot: Slot,
) -> Result<(), Error> {
    let group = host.rafts.get(slot.0 as usize).ok_or(Error::NoSuchGroup)?;
    if !group.serves() || host.parts.eligibility.is_handing_over() {
        return Err(Error::NotLeader { leader: other_leader(&host.parts, &host.rafts, slot.0) });
    }
    admit_entry(&host.parts, &host.rafts, backend, snapshots, slot, MEMBERSHIP_BYTES)
}

/// Appends the change of a request that has begun. After an error, the caller answers it.
pub(crate) fn append_change(
    host: &mut Host,
    from: (PortId, u64),
    slot: u32,
    change: &MembershipChange,
) -> Result<(), Error> {
    let appended = host.step(slot, |group, env| {
        let appended = group.change_membership(env, change)?;
        Ok((appended.first, group.membership().auto_leave() && !mutant::JOINT_ANSWERED_EARLY.on()))
    });
    if let Ok((index, leaves)) = appended {
        host.parts.requests.add_change(slot, from, index, leaves);
    }
    end_step(host, slot);
    appended.map_err(refused_change)?;
    host.parts.groups.queue_flush(slot);
    Ok(())
}
