//! What a program learns of its leadership: terms, readiness, and leases that it may rely on.

use logdrive_shard::{LogIndex, Moment, Term};

use crate::activities::requests::read::{ask_for_round, begin_using_leases};
use crate::activities::requests::refusals::not_leader;
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::owners::leadership::terms::is_ready;

/// A lease from [`Core::take_lease`](crate::Core::take_lease).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PledgedLease {
    /// The term.
    pub term: Term,
    /// The applied index, which is past all entries of earlier terms.
    pub index: LogIndex,
    /// Its end, on the core's clock.
    pub end: Moment,
}

/// Emits the events of the groups whose leader, term or readiness has changed in this turn.
#[inline]
pub(crate) fn report_terms(host: &mut Host) {
    for slot in host.parts.terms.take_touched() {
        let (groups, raft) = (&host.parts.groups, &host.rafts[slot as usize]);
        // The end of a renewal touches the slot again.
        if !groups.is_vacant(slot) && raft.serving_node() == raft.leader() {
            let news = host.parts.terms.news(slot, groups.id(slot), raft, groups[slot].applied);
            news.into_iter().flatten().for_each(|event| host.dynamic.emit(|| event));
        }
    }
}

pub(crate) fn take_lease(host: &mut Host, slot: u32) -> Result<PledgedLease, Error> {
    let raft = host.rafts.get(slot as usize).ok_or(Error::NoSuchGroup)?;
    let (term, hot) = (raft.term(), &host.parts.groups[slot]);
    if !raft.serves() || hot.flags.has(SlotFlags::STOPPED) || host.parts.eligibility.is_handing_over() {
        return Err(not_leader(&host.parts, &host.rafts, slot));
    }
    if raft.transferring().is_some() {
        return Err(busy(Busy::Transferring));
    }
    // A split can finish before a slow machine has applied its cut. Until then, the state has keys that the child may change.
    let (index, is_ready) =
        (hot.applied, is_ready(raft, hot.applied) && hot.applied >= raft.membership_index());
    begin_using_leases(host);
    // This step has no output.
    match is_ready.then(|| host.step(slot, |group, env| group.pledge_lease(env))) {
        Some(Ok(end)) => Ok(PledgedLease { term, index, end }),
        _ => ask_for_round(host, slot, false).and(Err(busy(Busy::Lease))),
    }
}
