//! Carrying out the intent in a group's configuration. Whichever node leads takes the next step.
//!
//! A **move** has added its new nodes as learners. Once they have caught up, one membership change makes them the voters, and
//! removes the old ones that are no copies. It is called off if one of them runs out of room. It may wait for a feed (`held_moves.rs`).
//!
//! A **removal** retires every replica once it is committed, so it spreads like the removal of a member.
//!
//! A **split** takes three entries:
//!
//! 1. `Reserve`: the voters bind the child's id. If it turns out to be taken, the split is called off, and no data has moved.
//!    Meanwhile their stores catch up on syncs (`splits/fork.rs`).
//! 2. `Split`: each replica cuts its state. A voter or copy writes the child's part, the *seed*, as the child's first snapshot (`splits/seeds.rs`).
//! 3. No intent: the child has committed an entry, so a majority holds its state. Until then, the parent takes no snapshot and
//!    keeps its members. So a majority can always derive the seed again from the parent's log.
//!
//! Each replica of the parent then takes a snapshot, so that a restart need not cut again.
//!
//! A **merge** is in `merges/steps.rs`. Both begin new terms (`consensus/terms.rs`).

use logdrive_shard::{GroupId, Intent, LogIndex, MemberStep, Membership, MembershipChange, NodeId, Term};

use super::handler::DynamicHandler;
use crate::activities::install::applied::on_move_called_off;
use crate::activities::merges::in_place::watch_heir;
use crate::activities::snapshots::queue::resume_snapshot_after_split;
use crate::activities::splits::fork::accepts_split;
use crate::api::Error;
use crate::consensus::declare::{admit_intent, declare};
use crate::consensus::discard::discard_unborn;
use crate::consensus::hosting::hosted_slot;
use crate::consensus::identity::child_of;
use crate::consensus::numbers::on_removal_reported;
use crate::consensus::refusals::{refused_change, stopped_error};
use crate::consensus::step::end_step;
use crate::consensus::terms::maybe_renew_term;
use crate::mutant;
use crate::owners::dynamic::Cancellation;
use crate::wire::groups::{GroupOrigin, Stage};

impl DynamicHandler<'_> {
    pub(super) fn poll_intents(&mut self) {
        self.parts.dynamic.intents.retain(|&slot| self.rafts[slot as usize].membership().intent().is_some());
        for slot in self.parts.dynamic.intents.clone() {
            resume_snapshot_after_split(self.snapshots, slot);
            watch_heir(self.parts, &self.rafts[slot as usize], self.backend, slot);
            let raft = &self.rafts[slot as usize];
            if raft.is_being_refounded() {
                self.lifecycle_handler().advance_refounding(slot);
                continue;
            }
            if raft.jumps_to().is_some() {
                self.install_handler().restart_from_snapshot(slot);
                continue;
            }
            if raft.has_reshaped_in_term() {
                maybe_renew_term(self.parts, self.rafts, slot, Term(0));
            }
            let raft = &self.rafts[slot as usize];
            let is_reserved = matches!(raft.membership().intent(), Some(Intent::Reserve { .. }));
            let index = raft.membership_index();
            if is_reserved && self.split_handler().syncs_before_fork(slot, index) {
                continue;
            }
            let raft = &self.rafts[slot as usize];
            let is_merging = raft.membership().intent().and_then(Intent::merge_partner).is_some();
            if raft.membership_index() > raft.commit()
                || !(raft.is_leader() || raft.is_being_removed() || is_merging)
            {
                continue;
            }
            let membership = raft.membership().clone();
            let advanced = match membership.intent() {
                Some(Intent::Move { voters }) => self.advance_move(slot, membership.voters(), voters),
                _ if membership.is_removal() => {
                    on_removal_reported(self.parts, self.rafts, slot, (index, membership));
                    Ok(())
                }
                Some(intent) if is_merging => {
                    self.merge_handler().advance_merge(slot, (index, intent.clone()))
                }
                _ => self.advance_split(slot, index, &membership),
            };
            if let Err(error) = advanced {
                tracing::trace!(group = %self.parts.groups.id(slot), %error, "the next step has to wait");
            }
        }
    }

    /// Replaces the voters. The group refuses until the new ones have caught up.
    fn advance_move(&mut self, slot: u32, from: &[NodeId], to: &[NodeId]) -> Result<(), Error> {
        admit_intent(&self.parts.groups, &self.parts.log, slot)?;
        let added: Vec<NodeId> = to.iter().copied().filter(|node| !from.contains(node)).collect();
        let appended =
            if self.wait_for_holds(slot, from, to)? { Ok(()) } else { self.replace_voters(slot, from, to) };
        if matches!(self.rafts[slot as usize].membership().intent(), Some(Intent::Move { .. }))
            && let Err(error @ Error::NoRoomForGroup { .. }) = self.secure_room(slot, &added, false)
        {
            self.call_off_move(slot, to, error)?;
        }
        appended
    }

    pub(super) fn call_off_move(&mut self, slot: u32, to: &[NodeId], error: Error) -> Result<(), Error> {
        declare(self.parts, self.rafts, slot, None)?;
        tracing::warn!(group = %self.parts.groups.id(slot), %error, "calling off a move");
        on_move_called_off(&mut self.parts.dynamic, &self.parts.groups, slot, to, error);
        Ok(())
    }

    fn replace_voters(&mut self, slot: u32, from: &[NodeId], to: &[NodeId]) -> Result<(), Error> {
        let promoted = to.iter().filter(|node| !from.contains(node)).map(|node| MemberStep::Promote(*node));
        let is_copy = |node| self.rafts[slot as usize].membership().copies().any(|copy| copy == node);
        let leave = |&node| if is_copy(node) { MemberStep::Demote(node) } else { MemberStep::Remove(node) };
        let removed = from.iter().filter(|node| !to.contains(node)).map(leave);
        let change = MembershipChange::of(&promoted.chain(removed).collect::<Vec<_>>());
        let appended = self.rafts.step(self.parts, slot, |group, env| group.change_membership(env, &change));
        end_step(self.parts, self.rafts, slot);
        if appended.is_ok() {
            self.parts.groups.queue_flush(slot);
        }
        appended.map(drop).map_err(refused_change)
    }

    fn advance_split(&mut self, slot: u32, index: LogIndex, membership: &Membership) -> Result<(), Error> {
        let Some((child, origin)) = child_of(&self.parts.groups, slot, index, membership) else {
            return Ok(());
        };
        let is_ours = |other: &GroupOrigin| *other == origin;
        let findings = self.inquire((child, origin.root(child)), origin.founders(), Some(&origin));
        let next = if let Some(Intent::Reserve { argument, .. }) = membership.intent() {
            // A leader that has the reservation from a snapshot may lack its argument.
            let is_possible = findings.check(child, is_ours).and(findings.check_able()).is_ok()
                && membership.intent().and_then(Intent::abridged_crc).is_none()
                && stopped_error(&self.parts.stops, slot).is_none();
            let is_ready =
                2 * findings.used.len() > origin.founders().len() && self.parts.groups[slot].applied >= index;
            if is_possible && !is_ready && !mutant::SPLIT_UNRESERVED.on() {
                return Ok(());
            }
            // The state may have changed since the request.
            let verdict = if is_possible {
                accepts_split(self.machine, self.backend, self.guard, slot, argument)
            } else {
                Some(false)
            };
            let Some(proceeds) = verdict else { return Ok(()) };
            if !proceeds {
                return self.cancel_split(slot, child, origin);
            }
            Some(Intent::Split { child, argument: argument.clone(), reserved_at: index })
        } else if findings.stage(is_ours) >= Some(Stage::Established) || mutant::SPLIT_ENDS_EARLY.on() {
            None
        } else {
            return Ok(());
        };
        declare(self.parts, self.rafts, slot, next).map(drop)
    }

    fn cancel_split(&mut self, slot: u32, child: GroupId, origin: GroupOrigin) -> Result<(), Error> {
        let (parent, term) = (self.parts.groups.id(slot), self.rafts[slot as usize].term());
        let index = declare(self.parts, self.rafts, slot, None)?;
        self.parts.dynamic.cancellations.push(Cancellation { parent, index, term, child, origin });
        Ok(())
    }

    /// Discards a child once its cancellation is committed, and the other founders follow the tombstone. Applying the entry does the
    /// same, but a parent that has stopped on every node may be removed without ever applying it.
    pub(super) fn poll_cancellations(&mut self) {
        for entry in std::mem::take(&mut self.parts.dynamic.cancellations) {
            let Some(slot) = hosted_slot(&self.parts.groups, entry.parent) else { continue };
            let raft = &self.rafts[slot as usize];
            if raft.term_at(entry.index) != Some(entry.term) {
                // Another leader may have gone on with the split.
                continue;
            }
            if raft.commit() < entry.index {
                self.parts.dynamic.cancellations.push(entry);
            } else if !mutant::CANCELS_ONLY_AT_APPLY.on() {
                discard_unborn(self.parts, self.rafts, entry.child, &entry.origin);
            }
        }
    }

    /// Leaves a tombstone for each cancelled child whose id is still free here. If only a minority had one, a repeated split could
    /// succeed without them, and they could never hold its child.
    pub(super) fn bury_cancelled(&mut self) {
        for (child, origin) in std::mem::take(&mut self.parts.dynamic.cancelled) {
            if self.parts.dynamic.registry.get(child).is_none()
                && self.lifecycle_handler().slot_for(child, &origin, true).is_some()
            {
                discard_unborn(self.parts, self.rafts, child, &origin);
            }
        }
    }
}
