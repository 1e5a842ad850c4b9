//! Appending a membership change that a client has requested.

use logdrive_shard::MembershipChange;

use super::append::admit_entry;
use super::handler::ProposalHandler;
use crate::api::Error;
use crate::consensus::refusals::{other_leader, refused_change};
use crate::consensus::step::end_step;
use crate::ids::{PortId, Slot};
use crate::mutant;
use crate::parts::Parts;
use crate::rafts::Rafts;

/// A configuration entry is admitted like a payload of this size.
const MEMBERSHIP_BYTES: u64 = logdrive_shard::MEMBERSHIP_BYTES_MAX as u64;

impl ProposalHandler<'_> {
    /// Checks that this member leads, and that the logs have room for a configuration.
    pub(crate) fn admit_change(&mut self, slot: Slot) -> Result<(), Error> {
        let group = self.rafts.get(slot.0 as usize).ok_or(Error::NoSuchGroup)?;
        if !group.serves() || self.parts.eligibility.is_handing_over() {
            return Err(Error::NotLeader { leader: other_leader(self.parts, self.rafts, slot.0) });
        }
        admit_entry(self.parts, self.rafts, self.backend, self.snapshots, slot, MEMBERSHIP_BYTES)
    }
}

/// Appends the change of a request that has begun. After an error, the caller answers it.
pub(crate) fn append_change(
    parts: &mut Parts,
    rafts: &mut Rafts,
    from: (PortId, u64),
    slot: u32,
    change: &MembershipChange,
) -> Result<(), Error> {
    let appended = rafts.step(parts, slot, |group, env| {
        let appended = group.change_membership(env, change)?;
        Ok((appended.first, group.membership().auto_leave() && !mutant::JOINT_ANSWERED_EARLY.on()))
    });
    if let Ok((index, leaves)) = appended {
        parts.requests.add_change(slot, from, index, leaves);
    }
    end_step(parts, rafts, slot);
    appended.map_err(refused_change)?;
    parts.groups.queue_flush(slot);
    Ok(())
}
