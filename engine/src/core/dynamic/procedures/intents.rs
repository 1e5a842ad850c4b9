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

use logdrive_shard::{
    GroupId, INTENT_BYTES_MAX, Intent, LogIndex, MEMBERSHIP_BYTES_MAX, MemberStep, Membership,
    MembershipChange, NodeId,
};
use logdrive_wal::Disk;

use crate::api::{Error, GroupEvent, StateMachine};
use crate::core::base::slot::SlotFlags;
use crate::core::procedures::membership_change::refused_change;
use crate::core::recovery::leftovers::Reservation;
use crate::core::state::Core;
use crate::mutant;
use crate::wire::groups::{GroupOrigin, IdStatus, Parent, Stage};

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Starts to watch a group if its configuration has an intent.
    pub(in crate::core) fn note_intent(&mut self, slot: u32) {
        if self.raft[slot as usize].membership().intent().is_some() {
            self.dynamic.intents.insert(slot);
            self.poll_dynamic_soon();
        }
    }

    /// Appends a configuration that sets or clears the intent, and returns its index.
    pub(super) fn declare(&mut self, slot: u32, intent: Option<Intent>) -> Result<LogIndex, Error> {
        self.admit_intent(slot)?;
        let appended = self.step(slot, |group, env| group.declare(env, intent));
        self.end_step(slot);
        self.parts.groups.queue_flush(slot);
        appended.map(|appended| appended.first).map_err(refused_change)
    }

    /// These entries may use the headroom and exceed the group's limit, because they lead to space being freed.
    fn admit_intent(&self, slot: u32) -> Result<(), Error> {
        if self.parts.groups[slot].flags.has(SlotFlags::UNWRITTEN) {
            return Err(self.parts.log.out_of_space());
        }
        self.parts.log.admit_into_headroom((MEMBERSHIP_BYTES_MAX + INTENT_BYTES_MAX) as u64)
    }

    pub(super) fn poll_intents(&mut self) {
        self.dynamic.intents.retain(|&slot| self.raft[slot as usize].membership().intent().is_some());
        for slot in self.dynamic.intents.clone() {
            self.resume_snapshot_after_split(slot);
            let raft = &self.raft[slot as usize];
            if raft.membership_index() > raft.commit() || !(raft.is_leader() || raft.is_being_removed()) {
                continue;
            }
            let (index, membership) = (raft.membership_index(), raft.membership().clone());
            let advanced = match membership.intent() {
                Some(Intent::Move { voters }) => self.advance_move(slot, membership.voters(), voters),
                Some(Intent::Remove) => {
                    self.on_removal_reported(slot, (index, membership));
                    Ok(())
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
        self.admit_intent(slot)?;
        let promoted = to.iter().filter(|node| !from.contains(node)).map(|node| MemberStep::Promote(*node));
        let removed = from.iter().filter(|node| !to.contains(node)).map(|node| MemberStep::Remove(*node));
        let change = MembershipChange::of(&promoted.chain(removed).collect::<Vec<_>>());
        let appended = self.step(slot, |group, env| group.change_membership(env, &change));
        self.end_step(slot);
        if appended.is_ok() {
            self.parts.groups.queue_flush(slot);
            return Ok(());
        }
        let added: Vec<NodeId> = to.iter().copied().filter(|node| !from.contains(node)).collect();
        if let Err(error @ Error::NoRoomForGroup { .. }) = self.secure_room(slot, &added, false) {
            self.declare(slot, None)?;
            tracing::warn!(group = %self.parts.groups.id(slot), %error, "calling off a move");
            self.on_move_called_off(slot, to, error);
        }
        appended.map(drop).map_err(refused_change)
    }

    fn advance_split(&mut self, slot: u32, index: LogIndex, membership: &Membership) -> Result<(), Error> {
        let Some((child, origin)) = self.child_of(slot, index, membership) else { return Ok(()) };
        let is_ours = |other: &GroupOrigin| *other == origin;
        let findings = self.inquire(child, &origin.founders, Some(&origin));
        let next = if let Some(Intent::Reserve { argument, .. }) = membership.intent() {
            let is_possible = findings.check(child, is_ours).and(findings.check_able()).is_ok()
                && self.stopped_error(slot).is_none();
            let is_ready =
                2 * findings.used.len() > origin.founders.len() && self.parts.groups[slot].applied >= index;
            if is_possible && !is_ready && !mutant::SPLIT_UNRESERVED.on() {
                return Ok(());
            }
            // The state may have changed since the request.
            let verdict = if is_possible { self.accepts_split(slot, argument) } else { Some(false) };
            let Some(proceeds) = verdict else { return Ok(()) };
            proceeds.then(|| Intent::Split { child, argument: argument.clone(), reserved_at: index })
        } else if findings.stage(is_ours) >= Some(Stage::Established) || mutant::SPLIT_ENDS_EARLY.on() {
            None
        } else {
            return Ok(());
        };
        self.declare(slot, next).map(drop)
    }

    /// The id and origin of the child, if the configuration at `index` belongs to a split.
    pub(super) fn child_of(
        &self,
        slot: u32,
        index: LogIndex,
        membership: &Membership,
    ) -> Option<(GroupId, GroupOrigin)> {
        let intent = membership.intent()?;
        let (child, argument) = intent.split()?;
        let index = if let Intent::Split { reserved_at, .. } = intent { *reserved_at } else { index };
        let group = self.parts.groups.id(slot);
        let root = self.parts.groups.table().origin(slot).map_or(group, |origin| origin.root(group));
        let parent = Some(Parent { group, root, index, argument_crc: crc32c::crc32c(argument) });
        Some((child, GroupOrigin { founders: membership.voters().to_vec(), parent }))
    }

    /// Whether the log before this applied configuration may be needed to derive a child's state.
    pub(in crate::core) fn is_child_at_risk(&self, slot: u32, index: LogIndex, applied: &Membership) -> bool {
        let split = self
            .child_of(slot, index, applied)
            .filter(|_| matches!(applied.intent(), Some(Intent::Split { .. })));
        // Waiting for the closing entry could deadlock: a full log has room for it only after a snapshot.
        split.is_some_and(|(child, origin)| !matches!(self.id_status(child), Some(IdStatus::Used(known, stage)) if known == origin && stage >= Stage::Established))
&& !mutant::SNAPSHOT_DURING_SPLIT.on()
    }

    /// The applied configuration is about to change from `before` to the one in the next configuration entry.
    pub(in crate::core) fn on_intent_replaced(
        &mut self,
        slot: u32,
        (index, before): (LogIndex, &Membership),
        next: &Membership,
    ) {
        if let (Some(last), None) = (before.intent(), next.intent()) {
            self.on_split_ended(slot, index, last);
        }
        match (before.intent(), next.intent()) {
            (Some(Intent::Reserve { .. }), None) => {
                let Some((child, origin)) = self.child_of(slot, index, before) else { return };
                if self.raft[slot as usize].is_leader() {
                    // A voter may have bound the id, and then skip this entry with a snapshot.
                    self.discard_unborn_everywhere(child, &origin);
                } else {
                    self.discard_unborn(child, &origin);
                }
                self.bury_soon(before, (child, origin));
            }
            (Some(Intent::Split { .. }), _) => self.resume_snapshot_after_split(slot),
            _ => {}
        }
    }

    fn bury_soon(&mut self, reserving: &Membership, child: (GroupId, GroupOrigin)) {
        if reserving.is_voter(self.parts.me) && !mutant::CANCELLED_ID_STAYS_FREE.on() {
            self.dynamic.cancelled.push(child);
            self.poll_dynamic_soon();
        }
    }

    /// Leaves a tombstone for each cancelled child whose id is still free here. If only a minority had one, a repeated split could
    /// succeed without them, and they could never hold its child.
    pub(super) fn bury_cancelled(&mut self) {
        for (child, origin) in std::mem::take(&mut self.dynamic.cancelled) {
            if self.dynamic.registry.get(child).is_none() && self.slot_for(child, &origin, true).is_some() {
                self.discard_unborn(child, &origin);
            }
        }
    }

    /// Discards the child of a split that recovery has found to be called off.
    pub(in crate::core) fn discard_reserved(&mut self, reservation: Reservation) {
        let Reservation { parent, index, child, membership } = reservation;
        // The previous run may have ended before it buried the child.
        let reserved = self.hosted_slot(parent).and_then(|slot| self.child_of(slot, index, &membership));
        if let Some(reserved) = reserved {
            self.bury_soon(&membership, reserved);
        }
        let origin = self.hosted_slot(child).and_then(|slot| self.parts.groups.table().origin(slot)).cloned();
        if let Some(origin) = origin
            && origin.parent.is_some_and(|known| (known.group, known.index) == (parent, index))
        {
            self.discard_unborn(child, &origin);
        }
    }

    /// A configuration was applied, from the log or from a snapshot.
    pub(in crate::core) fn on_members_applied(
        &mut self,
        slot: u32,
        index: LogIndex,
        membership: &Membership,
    ) {
        let group = self.parts.groups.id(slot);
        self.dynamic.emit(|| GroupEvent::Members { group, index, membership: membership.clone() });
        if self.parts.groups.table().is_dynamic(slot) {
            self.inform_retired(slot);
        }
        if membership.intent().is_none() {
            self.end_lease(group);
        }
        if membership.is_removal() && !mutant::REMOVED_SERVES.on() {
            // A follower may have accepted them before it received the removal.
            self.parts.requests.fail_all_reads(&mut self.parts.groups, slot);
        }
        if !self.dynamic.is_idle() {
            self.poll_dynamic_soon();
        }
    }
}
