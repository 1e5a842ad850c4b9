//! The steps of a merge, in which the *left* group absorbs the *right* one. `docs/internals/placement.md` has the reasons.
//!
//! | left | right | |
//! |---|---|---|
//! | `PrepareMerge` | | |
//! | `Jump`, then `PrepareMerge` again | | Only if the right group's log is far ahead (`gather.rs`). |
//! | | `Freeze` | It serves nothing from here on. |
//! | the parcel | | The right group's state and sessions at its freeze (`gather.rs`), or only the state's name (`in_place.rs`). |
//! | `CommitMerge` | | Until here, the left leader may clear its intent instead. The right group then does the same. |
//! | `Absorb` | | Each replica merges the parcel into its state. |
//! | | `Merged` | It answers `Moved`. |
//! | no intent | | |
//! | | `Merged`, as a removal | Once its feeds have had their time, or on request. |
//!
//! The groups have the same voters, and each acts on what the other has committed on the same node (`watches.rs`). The left group
//! keeps `Absorb` until the right one has committed `Merged`. So if a frozen group sees it go on to anything else, the merge is off.
//!
//! `CommitMerge` is a step of its own because a forced recovery commits the end of a log, which must not decide a merge.

use logdrive_shard::{GroupId, Intent, LogIndex};

use super::gather::Sides;
use super::handler::MergeHandler;
use super::watches::{ask_to_freeze, watch};
use crate::activities::feeds::reach::holders;
use crate::api::{Error, GroupOperation};
use crate::base::board::{Pair, Sighting, Wanted};
use crate::consensus::declare::declare;
use crate::consensus::hosting::hosted_slot;
use crate::consensus::identity::UNBORN;
use crate::consensus::schedule::after_elections;
use crate::mutant;
use crate::owners::dynamic::{Confirmations, MergeStep, Pending};
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::wire::groups::{GroupMessage, MergeOutcome};

/// For how many election timeouts an absorbed group keeps its log: always, and while any consumer is behind. One that is still
/// in use keeps it for as long as its hold is within its bound.
const LINGER_ELECTIONS: u32 = 1;
const HELD_ELECTIONS: u32 = 300;

impl MergeHandler<'_> {
    /// Takes the next step for a group whose last configuration is committed, at `index`, and has this intent.
    pub(crate) fn advance_merge(
        &mut self,
        slot: u32,
        (index, intent): (LogIndex, Intent),
    ) -> Result<(), Error> {
        let leads = self.rafts[slot as usize].is_leader();
        match intent {
            Intent::PrepareMerge { right } => self.prepare(slot, index, right),
            Intent::CommitMerge { right, prepared_at } if leads => {
                declare(self.parts, self.rafts, slot, Some(Intent::Absorb { right, prepared_at })).map(drop)
            }
            Intent::Absorb { right, prepared_at } => {
                // A plain removal may be that of another group with the same id.
                let has_ended =
                    watch(self.parts, slot, right).is_some_and(|seen| seen.members.merged_into().is_some());
                let outcome = MergeOutcome { partner: right, prepared_at, absorbed_at: Some(index) };
                if has_ended || mutant::MERGE_ENDS_EARLY.on() { self.report(slot, outcome) } else { Ok(()) }
            }
            Intent::Freeze { left, left_creation, prepared_at } => {
                let seen = watch(self.parts, slot, left).filter(|seen| seen.creation_id == left_creation);
                match seen.and_then(|seen| decision(&seen, prepared_at)) {
                    Some(absorbed_at) => {
                        self.report(slot, MergeOutcome { partner: left, prepared_at, absorbed_at })
                    }
                    None => Ok(()),
                }
            }
            Intent::Merged { left, absorbed_at, frozen_at, .. } if leads => {
                let is_held =
                    self.sessions.consumers(slot).iter().any(|consumer| consumer.position < frozen_at)
                        && !mutant::MERGE_IGNORES_HOLDS.on();
                let group = self.parts.groups.id(slot);
                let is_asked = |it: &Pending| it.group == group && it.operation == GroupOperation::Remove;
                let is_held = is_held && !self.parts.dynamic.operations.iter().any(is_asked);
                // Nothing replaces its voters, so after one more loss it could never end.
                let mut voters = self.rafts[slot as usize].membership().voters().iter();
                let is_whole = !voters.any(|node| self.parts.dynamic.registry.is_removed(*node));
                let mut step = self.take_step(slot, index);
                let is_over =
                    |elections| self.parts.now >= after_elections(&self.parts.config, step.since, elections);
                let (has_lingered, is_early) = (is_over(LINGER_ELECTIONS), !is_over(HELD_ELECTIONS));
                let is_awaited = has_lingered
                    && is_held
                    && ((is_early && is_whole)
                        || self.awaits_consumer(slot, &mut step, (left, absorbed_at), frozen_at, is_early));
                self.parts.dynamic.merges.steps.insert(slot, step);
                if has_lingered && !is_awaited && self.parts.groups[slot].applied >= index {
                    declare(
                        self.parts,
                        self.rafts,
                        slot,
                        Some(Intent::Merged { left, absorbed_at, frozen_at, is_removal: true }),
                    )?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Whether a merged group stays for a consumer. One that has gone past the merge in the left group, or was released there, is done.
    /// If that group is not on this core, the runtime asks it (`Core::held_merges`). While it `is_early`, holds beyond their bounds count too.
    fn awaits_consumer(
        &self,
        slot: u32,
        step: &mut MergeStep,
        (left, absorbed_at): (GroupId, LogIndex),
        frozen_at: LogIndex,
        is_early: bool,
    ) -> bool {
        if step.is_released {
            return false;
        }
        let groups = &self.parts.groups;
        let heir = hosted_slot(groups, left).filter(|heir| groups[*heir].applied >= absorbed_at);
        let is_in_use = |name: &str| {
            heir.is_none_or(|heir| {
                let mut consumers = self.sessions.consumers(heir).iter();
                consumers.any(|other| other.name == name && other.position <= absorbed_at.next())
            })
        };
        let holds = |name: &str| {
            is_early
                || holders(self.parts, &self.rafts[slot as usize], self.sessions, slot)
                    .any(|it| it.name == name)
        };
        let mut behind = self.sessions.consumers(slot).iter().filter(|it| it.position < frozen_at);
        let Some(holder) = behind.find(|it| is_in_use(&it.name) && holds(&it.name)) else {
            return false;
        };
        if !std::mem::replace(&mut step.awaits_consumer, true) {
            tracing::warn!(
                group = %groups.id(slot), consumer = ?holder.name,
                "a merged group stays on its nodes until a feed's consumer has read its changes: resume that feed, release it, or remove \
                 the group"
            );
        }
        true
    }

    fn prepare(&mut self, slot: u32, prepared_at: LogIndex, right: GroupId) -> Result<(), Error> {
        let (group, leads) = (self.parts.groups.id(slot), self.rafts[slot as usize].is_leader());
        let Some(left) = self.sight(group) else { return Ok(()) };
        watch(self.parts, slot, right);
        let step = leads.then(|| self.take_step(slot, prepared_at));
        let wanted = if left.may_stay && !step.as_ref().is_some_and(|step| step.confirmations.is_given_up) {
            self.cut_first_entry(slot);
            Wanted::InPlace
        } else if self.rafts[slot as usize].serves() {
            Wanted::Whole
        } else {
            Wanted::Nothing
        };
        let packed =
            ask_to_freeze(self.parts, Pair { watched: right, watching: group }, left.clone(), wanted);
        // The sighting must be no older than the parcel, which another core may just have delivered.
        let seen = watch(self.parts, slot, right);
        let Some(mut step) = step else {
            packed.into_iter().flatten().for_each(|parcel| self.confirm(slot, prepared_at, &parcel));
            return Ok(());
        };
        let packed = packed.filter(|_| self.rafts[slot as usize].serves());
        let gathered = self.gather(slot, &mut step, Sides { left, right, seen, packed });
        self.parts.dynamic.merges.steps.insert(slot, step);
        match gathered {
            Ok(None) => Ok(()),
            Ok(next) => declare(self.parts, self.rafts, slot, next).map(drop),
            Err(why) => {
                declare(self.parts, self.rafts, slot, None)?;
                tracing::warn!(%group, %right, %why, "calling off a merge");
                let requests =
                    self.parts.dynamic.operations.iter_mut().filter(|pending| pending.group == group);
                for pending in requests.filter(|pending| pending.operation == GroupOperation::Merge { right })
                {
                    pending.progress.refusal = Some(Error::MergeRefused { why });
                }
                Ok(())
            }
        }
    }

    /// Takes out the leader's notes on the step at `index`, or begins them.
    fn take_step(&mut self, slot: u32, index: LogIndex) -> MergeStep {
        let term = self.rafts[slot as usize].term();
        let known = self.parts.dynamic.merges.steps.remove(&slot);
        known.filter(|step| step.term == term && step.declared_at == index).unwrap_or(MergeStep {
            term,
            declared_at: index,
            began: self.parts.now,
            since: self.parts.now,
            delivery: None,
            jump: None,
            confirmations: Confirmations::default(),
            awaits_consumer: false,
            is_released: false,
        })
    }

    /// Acts on an outcome, or tells the leader, whose own replica of the other group may lag.
    fn report(&mut self, slot: u32, outcome: MergeOutcome) -> Result<(), Error> {
        let raft = &self.rafts[slot as usize];
        if raft.is_leader() {
            return conclude(self.parts, self.rafts, slot, outcome);
        }
        let peers = &mut self.parts.peers;
        if let Some(at) = peers.link_to(slot, raft.leader()).filter(|at| peers[*at].has_room()) {
            peers[at].send_group_message(self.parts.groups.id(slot), &GroupMessage::Merge(outcome));
        }
        Ok(())
    }
}

/// What the left group has decided, if it has: the index at which it absorbs, or `None` for a merge that is off.
fn decision(left: &Sighting, prepared: LogIndex) -> Option<Option<LogIndex>> {
    match left.members.intent() {
        // If no replica can apply it, the right group's own copy stays.
        Some(Intent::Absorb { prepared_at, .. }) if *prepared_at == prepared => {
            left.is_applied.then_some(Some(left.configured_at))
        }
        Some(Intent::CommitMerge { prepared_at, .. }) if *prepared_at == prepared => {
            mutant::THAWS_UNDECIDED.on().then_some(None)
        }
        // A recovery has given the left group up.
        Some(Intent::Remove) if left.configured_at == UNBORN => Some(None),
        _ => (left.configured_at > prepared).then_some(None),
    }
}

/// Drops the notes on steps that have ended.
pub(crate) fn end_merge_steps(parts: &mut Parts, rafts: &Rafts) {
    parts.dynamic.merges.steps.retain(|&slot, step| {
        let raft = &rafts[slot as usize];
        raft.is_leader() && step.term == raft.term() && step.declared_at == raft.membership_index()
    });
}

/// Appends what follows from the other group's outcome, if this group waits for it.
pub(crate) fn conclude(
    parts: &mut Parts,
    rafts: &mut Rafts,
    slot: u32,
    outcome: MergeOutcome,
) -> Result<(), Error> {
    let (raft, about) = (&rafts[slot as usize], (outcome.partner, outcome.prepared_at));
    let next = match raft.membership().intent() {
        Some(&Intent::Absorb { right, prepared_at })
            if about == (right, prepared_at) && outcome.absorbed_at.is_some() =>
        {
            None
        }
        Some(&Intent::Freeze { left, prepared_at, .. }) if about == (left, prepared_at) => {
            let frozen_at = raft.membership_index();
            outcome.absorbed_at.map(|absorbed_at| Intent::Merged {
                left,
                absorbed_at,
                frozen_at,
                is_removal: false,
            })
        }
        _ => return Ok(()),
    };
    declare(parts, rafts, slot, next).map(drop)
}
