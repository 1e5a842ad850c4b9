//! What a program learns of its leadership: terms, readiness, and leases that it may rely on.

use logdrive_shard::{LogIndex, Moment, Term};

use crate::activities::reads::admit::{ask_for_round, begin_using_leases};
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::consensus::refusals::not_leader;
use crate::owners::leadership::terms::is_ready;
use crate::parts::Parts;
use crate::rafts::Rafts;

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
pub(crate) fn report_terms(parts: &mut Parts, rafts: &Rafts) {
    for slot in parts.terms.take_touched() {
        let (groups, raft) = (&parts.groups, &rafts[slot as usize]);
        // The end of a renewal touches the slot again.
        if !groups.is_vacant(slot) && raft.serving_node() == raft.leader() {
            let news = parts.terms.news(slot, groups.id(slot), raft, groups[slot].applied);
            news.into_iter().flatten().for_each(|event| parts.dynamic.emit(|| event));
        }
    }
}

pub(crate) fn take_lease(parts: &mut Parts, rafts: &mut Rafts, slot: u32) -> Result<PledgedLease, Error> {
    let raft = rafts.get(slot as usize).ok_or(Error::NoSuchGroup)?;
    let (term, hot) = (raft.term(), &parts.groups[slot]);
    if parts.dynamic.registry.is_left_out() {
        return Err(Error::LeftOut);
    }
    let is_unfit = hot.flags.has(SlotFlags::STOPPED) || parts.is_quarantined(slot);
    if !raft.serves() || is_unfit || parts.eligibility.is_handing_over() {
        return Err(not_leader(parts, rafts, slot));
    }
    if raft.transferring().is_some() || parts.groups.paused == Some(slot) {
        return Err(busy(Busy::Transferring));
    }
    // A split can finish before a slow machine has applied its cut. Until then, the state has keys that the child may change.
    let (index, is_ready) =
        (hot.applied, is_ready(raft, hot.applied) && hot.applied >= raft.membership_index());
    begin_using_leases(parts);
    // This step has no output.
    match is_ready.then(|| rafts.step(parts, slot, |group, env| group.pledge_lease(env))) {
        Some(Ok(end)) => {
            parts.rehoming.pledges.entry(slot).and_modify(|latest| *latest = end.max(*latest)).or_insert(end);
            Ok(PledgedLease { term, index, end })
        }
        _ => ask_for_round(parts, rafts, slot, false).and(Err(busy(Busy::Lease))),
    }
}
