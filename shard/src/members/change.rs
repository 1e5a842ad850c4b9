//! Membership changes on the leader: checking a request, appending it, and the next step after it commits.

use crate::confchange::BadChange;
use crate::intent::Intent;
use crate::mutant;
use crate::progress::State;
use crate::types::LogIndex;
use crate::{Env, Group, MemberKind, Membership, MembershipChange, NodeId, Proposed, Refused, Sink};

impl Group {
    /// Proposes a membership change. It takes effect at once, and is permanent when the returned entry
    /// commits. The leader then leaves a joint configuration automatically if the change asks for that.
    ///
    /// The entry goes to [`Sink::append_membership`]. As with a proposal, the caller writes it and calls
    /// [`Group::flush`] before the turn ends.
    ///
    /// # Errors
    /// [`Refused`]: nothing was appended.
    pub fn change_membership<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        change: &MembershipChange,
    ) -> Result<Proposed, Refused> {
        self.check_may_change(change.expected)?;
        if self.membership().intent().is_some_and(Intent::is_exclusive) && !mutant::CHANGE_DURING_SPLIT.on() {
            return Err(Refused::ChangePending { index: self.membership_index() });
        }
        let next = match self.cold.members.numbers_enabled {
            true => self
                .membership()
                .with_numbers()
                .numbered_above(self.cold.members.highest_number)
                .changed(change),
            false => self.membership().changed(change),
        };
        let next = next.map_err(Refused::BadChange)?;
        if !change.even_if_behind {
            self.check_new_voters(env, &next)?;
        }
        self.respect_pledge(env, &next)?;
        Ok(self.append_membership(env, next))
    }

    /// Appends a configuration with the same voters that sets or clears the intent. In the same entry, the nodes of a new
    /// [`Intent::Move`] become learners, and the other learners that an earlier move named are removed, unless they are copies. Otherwise it works like
    /// [`Group::change_membership`]. Every node in the cluster must understand intents.
    ///
    /// # Errors
    /// [`Refused`]: nothing was appended.
    pub fn declare<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        intent: Option<Intent>,
    ) -> Result<Proposed, Refused> {
        fn targets(intent: Option<&Intent>) -> &[NodeId] {
            if let Some(Intent::Move { voters }) = intent { voters } else { &[] }
        }
        self.check_may_change(None)?;
        let before = self.membership().with_numbers().numbered_above(self.cold.members.highest_number);
        if before.is_joint() {
            return Err(Refused::BadChange(BadChange::Joint));
        }
        if before.is_removal() {
            return Err(Refused::ChangePending { index: self.membership_index() });
        }
        let (old, new) = (targets(before.intent()), targets(intent.as_ref()));
        let mut members = before.to_members();
        members
            .learners
            .retain(|node| new.contains(node) || !old.contains(node) || before.shares_child_with(*node));
        members.learners.extend(new.iter().filter(|node| !before.contains(**node)));
        let next = Membership::new(members).map(|next| next.numbered_after(&before).with_intent(intent));
        // Followers would drop an entry with an invalid intent.
        let next = next.and_then(|next| Membership::decode(&next.encode()));
        let next = next.map_err(|invalid| Refused::BadChange(invalid.into()))?;
        self.respect_pledge(env, &next)?;
        self.cold.leader.has_reshaped |=
            matches!(next.intent(), Some(Intent::Split { .. } | Intent::Absorb { .. }));
        Ok(self.append_membership(env, next))
    }

    /// Appends a configuration that only sets its [preferred leader](Membership::preferred_leader), or clears it with `NONE`. Every node
    /// in the cluster must understand that.
    ///
    /// # Errors
    /// [`Refused`]: nothing was appended.
    pub fn declare_preferred<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        node: NodeId,
    ) -> Result<Proposed, Refused> {
        let (before, kind) = (self.at_rest()?, self.membership().kind(node));
        if node.is_some() && kind != MemberKind::Voter {
            return Err(Refused::BadChange(BadChange::WrongKind { node, kind }));
        }
        Ok(self.append_membership(env, before.preferring(node)))
    }

    /// Appends a configuration whose [copies](Membership::copies) are `nodes`. Those that are not members become learners, and the other
    /// copies are removed unless they vote. Every node in the cluster must understand that.
    ///
    /// # Errors
    /// [`Refused`]: nothing was appended.
    pub fn declare_copies<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        nodes: &[NodeId],
    ) -> Result<Proposed, Refused> {
        let before = self.at_rest()?.with_numbers().numbered_above(self.cold.members.highest_number);
        let mut members = before.to_members();
        members.learners.retain(|node| nodes.contains(node) || !before.shares_child_with(*node));
        members.learners.extend(nodes.iter().filter(|node| !before.contains(**node)));
        let next = Membership::new(members).map_err(|invalid| Refused::BadChange(invalid.into()))?;
        Ok(self
            .append_membership(env, next.numbered_after(&before).with_copies(|node| nodes.contains(&node))))
    }

    /// The configuration, if this member may append another and no operation is in progress.
    fn at_rest(&self) -> Result<&Membership, Refused> {
        self.check_may_change(None)?;
        match self.membership() {
            now if now.intent().is_some() => Err(Refused::ChangePending { index: self.membership_index() }),
            now if now.is_joint() => Err(Refused::BadChange(BadChange::Joint)),
            now => Ok(now),
        }
    }

    /// Checks that this member may append a configuration now.
    pub(crate) fn check_may_change(&self, expected: Option<LogIndex>) -> Result<(), Refused> {
        if self.is_renewing() {
            return Err(Refused::NotCommittedInTerm);
        }
        if !self.is_leader() {
            return Err(Refused::NotLeader { leader: self.leader });
        }
        if let Some(to) = self.transferring() {
            return Err(Refused::Transferring { to });
        }
        let actual = self.membership_index();
        if let Some(expected) = expected.filter(|&expected| expected != actual) {
            return Err(Refused::MembershipMismatch { expected, actual });
        }
        let newest = self.cold.members.kept.last().expect("never empty").0;
        if newest > self.commit && !mutant::TWO_CHANGES.on() {
            return Err(Refused::ChangePending { index: newest });
        }
        let is_known = self.tail.run_term == self.term && self.commit >= self.tail.run_first;
        if !is_known && !mutant::CHANGE_BEFORE_COMMIT.on() {
            return Err(Refused::NotCommittedInTerm);
        }
        Ok(())
    }

    /// Refuses a change that would stall commits: a new voter's acknowledged log lags too far (dissertation,
    /// 4.2.1), or the voters in contact would not be a majority.
    fn check_new_voters<S: Sink>(&self, env: &Env<'_, S>, next: &Membership) -> Result<(), Refused> {
        let new = next.voters().iter().filter(|&&node| !self.membership().is_voter(node));
        for &node in new {
            let unknown = Refused::LearnerUnknown { node };
            let peer = self.peer(node).filter(|&peer| peer < self.peers()).ok_or(unknown)?;
            let progress = self.progress(peer).ok_or(unknown)?;
            let (lag, limit) =
                (self.tail.last.0 - progress.matched.0, u64::from(env.config.promotion_lag_max));
            if progress.state == State::Snapshot || lag > limit {
                return Err(Refused::LearnerBehind { node, lag, limit });
            }
            if progress.state != State::Replicate || !self.is_reachable(env.config, peer) {
                return Err(unknown);
            }
        }
        let here = |node: NodeId| {
            node == self.cold.me || self.peer(node).is_some_and(|peer| self.alive.contains(peer))
        };
        let majority = |voters: &[NodeId]| {
            let alive = voters.iter().filter(|&&node| here(node)).count();
            voters.is_empty() || alive >= crate::quorum::quorum(voters.len())
        };
        if env.config.check_quorum && !(majority(next.voters()) && majority(next.outgoing())) {
            return Err(Refused::NoQuorum);
        }
        Ok(())
    }

    fn append_membership<S: Sink>(&mut self, env: &mut Env<'_, S>, next: Membership) -> Proposed {
        let index = self.tail.last.next();
        // The leader's no-op has already started a run for this term.
        self.tail.last = index;
        env.sink.append_membership(index, self.term, self.epoch(), &next);
        let proposed = Proposed { first: index, term: self.term, epoch: self.epoch() };
        self.membership_appended(index, next);
        self.members_changed(env);
        proposed
    }

    /// The leader's next step after a commit: leave a joint configuration, step down if it is no longer a
    /// voter, or release removed members that have been notified. Positions may change.
    #[cold]
    pub(crate) fn advance_membership<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if mutant::MEMBERS_AT_COMMIT.on() {
            self.members_changed(env);
        }
        let is_known = self.tail.run_term == self.term && self.commit >= self.tail.run_first;
        if !self.is_leader() || !is_known || self.membership_index() > self.commit {
            return;
        }
        let membership = self.membership();
        if membership.auto_leave() {
            let next = membership.left();
            self.append_membership(env, next);
            self.flush(env);
        } else if !matches!(self.kind_in(membership), MemberKind::Voter | MemberKind::Outgoing) {
            self.resign(env);
        } else if self.lacks_numbers() {
            let next = membership.with_numbers();
            self.append_membership(env, next);
            self.flush(env);
        } else {
            self.release_departing(env);
        }
    }
}
