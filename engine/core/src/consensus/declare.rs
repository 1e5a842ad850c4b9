//! Appending the configurations that declare an intent, a preferred leader or copies.

use logdrive_shard::{
    Env, Group, INTENT_BYTES_MAX, Intent, LogIndex, MEMBERSHIP_BYTES_MAX, NodeId, Proposed, Refused,
    SPLIT_ARGUMENT_BYTES_MAX,
};

use super::refusals::{not_leader, refused_change};
use super::step::end_step;
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::owners::groups::Groups;
use crate::owners::log::Log;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::sink::StepSink;

/// Appends a configuration that sets or clears the intent, and returns its index.
pub(crate) fn declare(
    parts: &mut Parts,
    rafts: &mut Rafts,
    slot: u32,
    intent: Option<Intent>,
) -> Result<LogIndex, Error> {
    if rafts[slot as usize].has_reshaped_in_term() {
        return Err(busy(Busy::ChangePending));
    }
    if let Some((_, argument)) = intent.as_ref().and_then(Intent::split)
        && argument.len() > SPLIT_ARGUMENT_BYTES_MAX
    {
        parts.log.admit_into_headroom((MEMBERSHIP_BYTES_MAX + INTENT_BYTES_MAX + argument.len()) as u64)?;
    }
    append(parts, rafts, slot, |group, env| group.declare(env, intent))
}

/// Appends a configuration that prefers another leader, and returns its index.
pub(crate) fn declare_preferred(
    parts: &mut Parts,
    rafts: &mut Rafts,
    slot: u32,
    node: NodeId,
) -> Result<LogIndex, Error> {
    append(parts, rafts, slot, |group, env| group.declare_preferred(env, node))
}

/// Appends a configuration with these copies, and returns its index.
pub(crate) fn declare_copies(
    parts: &mut Parts,
    rafts: &mut Rafts,
    slot: u32,
    nodes: &[NodeId],
) -> Result<LogIndex, Error> {
    append(parts, rafts, slot, |group, env| group.declare_copies(env, nodes))
}

fn append(
    parts: &mut Parts,
    rafts: &mut Rafts,
    slot: u32,
    change: impl FnOnce(&mut Group, &mut Env<'_, StepSink<'_>>) -> Result<Proposed, Refused>,
) -> Result<LogIndex, Error> {
    admit_intent(&parts.groups, &parts.log, slot)?;
    let appended = rafts.step(parts, slot, change);
    end_step(parts, rafts, slot);
    parts.groups.queue_flush(slot);
    appended.map(|appended| appended.first).map_err(refused_change)
}

/// These entries may use the headroom and exceed the group's limit, because they lead to space being freed.
pub(crate) fn admit_intent(groups: &Groups, log: &Log, slot: u32) -> Result<(), Error> {
    if groups[slot].flags.has(SlotFlags::UNWRITTEN) {
        return Err(log.out_of_space());
    }
    log.admit_into_headroom((MEMBERSHIP_BYTES_MAX + INTENT_BYTES_MAX) as u64)
}

/// Checks that this node leads the group, and that no operation has to finish first.
pub(crate) fn check_may_start(parts: &Parts, rafts: &[Group], slot: u32) -> Result<(), Error> {
    let raft = &rafts[slot as usize];
    match raft.membership().intent() {
        _ if parts.groups.is_vacant(slot) => Err(Error::NoSuchGroup),
        _ if parts.dynamic.registry.is_left_out() => Err(Error::LeftOut),
        _ if !raft.serves() || parts.eligibility.is_handing_over() => Err(not_leader(parts, rafts, slot)),
        _ if raft.membership().auto_leave() || parts.now < parts.dynamic.calm_until => {
            Err(busy(Busy::ChangePending))
        }
        Some(Intent::Remove) => Err(busy(Busy::Removing)),
        Some(intent) if intent.merge_partner().is_some() => Err(busy(Busy::Merging)),
        Some(intent) if intent.is_exclusive() => Err(busy(Busy::Splitting)),
        _ => Ok(()),
    }
}
