//! Carrying out the intent in a group's configuration. Whichever node leads takes the next step.
//!
//! A **move** has added its new nodes as learners. Once they have caught up, one membership change makes them the voters. It is
//! called off if one of them runs out of room.
//!
//! A **removal** retires every replica once it is committed, so it spreads like the removal of a member.
//!
//! A **split** takes three entries:
//!
//! 1. `Reserve`: the voters bind the child's id. If it turns out to be taken, the split is called off, and no data has moved.
//! 2. `Split`: each replica cuts its state, and writes the child's part, the *seed*, as the child's first snapshot (`seeds.rs`).
//! 3. No intent: the child has committed an entry, so a majority holds its state. Until then, the parent takes no snapshot and
//!    keeps its members. So a majority can always derive the seed again from the parent's log.
//!
//! Each replica of the parent then takes a snapshot, so that a restart need not cut again.
//!
//! A **merge** is in `merge.rs`. Both begin new terms (`terms.rs`).

use logdrive_shard::{Intent, LogIndex, MemberStep, Membership, MembershipChange, NodeId, Term};

use super::applied::on_move_called_off;
use super::declare::{admit_intent, declare};
use super::discard::discard_unborn;
use super::identity::child_of;
use super::inquiry::inquire;
use super::merge::advance_merge;
use super::refound::advance_refounding;
use super::room::secure_room;
use super::slots::slot_for;
use super::terms::maybe_renew_term;
use crate::activities::lifecycle::numbers::on_removal_reported;
use crate::activities::requests::refusals::{refused_change, stopped_error};
use crate::activities::snapshots::queue::resume_snapshot_after_split;
use crate::activities::store::split::accepts_split;
use crate::api::Error;
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::mutant;
use crate::owners::apply::Backend;
use crate::owners::snapshots::Snapshots;
use crate::states::States;
use crate::step::end_step;
use crate::wire::groups::{GroupOrigin, Stage};

pub(super) fn poll_intents(host: &mut Host, states: &mut States) {
    host.dynamic.intents.retain(|&slot| host.rafts[slot as usize].membership().intent().is_some());
    for slot in host.dynamic.intents.clone() {
        resume_snapshot_after_split(&mut states.snapshots, slot);
        let raft = &host.rafts[slot as usize];
        if raft.is_being_refounded() {
            advance_refounding(host, states, slot);
            continue;
        }
        if raft.has_reshaped_in_term() {
            maybe_renew_term(host, slot, Term(0));
        }
        let raft = &host.rafts[slot as usize];
        let is_merging = raft.membership().intent().and_then(Intent::merge_partner).is_some();
        if raft.membership_index() > raft.commit()
            || !(raft.is_leader() || raft.is_being_removed() || is_merging)
        {
            continue;
        }
        let (index, membership) = (raft.membership_index(), raft.membership().clone());
        let advanced = match membership.intent() {
            Some(Intent::Move { voters }) => advance_move(
                host,
                &states.machine,
                &states.backend,
                &mut states.snapshots,
                slot,
                membership.voters(),
                voters,
            ),
            _ if membership.is_removal() => {
                on_removal_reported(host, slot, (index, membership));
                Ok(())
            }
            Some(intent) if is_merging => advance_merge(host, states, slot, (index, intent.clone())),
            _ => advance_split(host, states, slot, index, &membership),
        };
        if let Err(error) = advanced {
            tracing::trace!(group = %host.parts.groups.id(slot), %error, "the next step has to wait");
        }
    }
}

/// Replaces the voters. The group refuses until the new ones have caught up.
fn advance_move(
    host: &mut Host,
    machine: &ErasedMachine,
    backend: &Backend,
    snapshots: &mut Snapshots,
    slot: u32,
    from: &[NodeId],
    to: &[NodeId],
) -> Result<(), Error> {
    admit_intent(&host.parts.groups, &host.parts.log, slot)?;
    let promoted = to.iter().filter(|node| !from.contains(node)).map(|node| MemberStep::Promote(*node));
    let removed = from.iter().filter(|node| !to.contains(node)).map(|node| MemberStep::Remove(*node));
    let change = MembershipChange::of(&promoted.chain(removed).collect::<Vec<_>>());
    let appended = host.step(slot, |group, env| group.change_membership(env, &change));
    end_step(host, slot);
    if appended.is_ok() {
        host.parts.groups.queue_flush(slot);
        return Ok(());
    }
    let added: Vec<NodeId> = to.iter().copied().filter(|node| !from.contains(node)).collect();
    if let Err(error @ Error::NoRoomForGroup { .. }) =
        secure_room(host, machine, backend, snapshots, slot, &added, false)
    {
        declare(host, slot, None)?;
        tracing::warn!(group = %host.parts.groups.id(slot), %error, "calling off a move");
        on_move_called_off(&mut host.dynamic, &host.parts.groups, slot, to, error);
    }
    appended.map(drop).map_err(refused_change)
}

fn advance_split(
    host: &mut Host,
    states: &mut States,
    slot: u32,
    index: LogIndex,
    membership: &Membership,
) -> Result<(), Error> {
    let Some((child, origin)) = child_of(&host.parts.groups, slot, index, membership) else { return Ok(()) };
    let is_ours = |other: &GroupOrigin| *other == origin;
    let findings = inquire(host, states, (child, origin.root(child)), &origin.founders, Some(&origin));
    let next = if let Some(Intent::Reserve { argument, .. }) = membership.intent() {
        let is_possible = findings.check(child, is_ours).and(findings.check_able()).is_ok()
            && stopped_error(&host.parts.stops, slot).is_none();
        let is_ready =
            2 * findings.used.len() > origin.founders.len() && host.parts.groups[slot].applied >= index;
        if is_possible && !is_ready && !mutant::SPLIT_UNRESERVED.on() {
            return Ok(());
        }
        // The state may have changed since the request.
        let verdict = if is_possible {
            accepts_split(&states.machine, &mut states.backend, &states.guard, slot, argument)
        } else {
            Some(false)
        };
        let Some(proceeds) = verdict else { return Ok(()) };
        proceeds.then(|| Intent::Split { child, argument: argument.clone(), reserved_at: index })
    } else if findings.stage(is_ours) >= Some(Stage::Established) || mutant::SPLIT_ENDS_EARLY.on() {
        None
    } else {
        return Ok(());
    };
    declare(host, slot, next).map(drop)
}

/// Leaves a tombstone for each cancelled child whose id is still free here. If only a minority had one, a repeated split could
/// succeed without them, and they could never hold its child.
pub(super) fn bury_cancelled(host: &mut Host, states: &mut States) {
    for (child, origin) in std::mem::take(&mut host.dynamic.cancelled) {
        if host.dynamic.registry.get(child).is_none()
            && slot_for(host, states, child, &origin, true).is_some()
        {
            discard_unborn(host, child, &origin);
        }
    }
}
