//! A leader has itself elected again, so that a new term begins, and serves meanwhile.
//!
//! To Raft, a *renewal* is an ordinary campaign without a pre-vote. Followers take a vote request from their leader as its resignation,
//! and members that have another leader refuse it. Only what the caller sees differs:
//!
//! - The candidate still takes proposals, as entries of its **old** term, and sends them once it has won. It was the only leader of that
//!   term, and nobody else has written to its log since. So it is as if it had appended them just before the campaign.
//! - Reads wait for the first round of the new term, on the candidate and on its followers.
//! - No change of role is reported until the election is decided. If the candidate does not win, it has lost its leadership only then.

use crate::role::{Candidate, Flags, Follower, RoleState};
use crate::state::renewal::Renewal;
use crate::types::NUMBER_MAX;
use crate::{Env, Group, LogIndex, NodeId, Sink, Term, VoteRequest};

/// For how many election bases a renewal asks for votes. Followers may have slow disks, or may have restarted.
const PATIENCE_ELECTIONS: u32 = 4;

impl Group {
    /// Begins a renewal, for the next term or for `at_least`. Does nothing unless this member leads with a committed configuration and a
    /// readable log, and has no transfer or pledge.
    #[doc(hidden)]
    pub fn renew_term<S: Sink>(&mut self, env: &mut Env<'_, S>, at_least: Term) {
        let term = at_least.max(Term(self.term.0 + 1));
        let is_free = self.check_may_change(None).is_ok() && env.now >= self.pledged_until();
        if !is_free || !self.may_campaign() || self.is_log_unreadable() || term.0 > NUMBER_MAX {
            return;
        }
        self.flush(env);
        self.flush_commit(env);
        if self.flags.has(Flags::ROUND_OPEN) {
            self.flags.clear(Flags::ROUND_OPEN);
            self.flags.set(Flags::READS_WAIT);
        }
        self.flags.clear(Flags::COMMIT_FLUSHED);
        self.cold.leader.reads.clear_forwarded_requests();
        self.role = RoleState::Candidate(Candidate::default());
        self.enter_renewal(env, term);
        self.cold.vote = self.cold.me;
        self.save(env);
        self.deadline = env.now.after(env.config.heartbeat_interval);
        env.sink.own_vote_written(term);
        self.request_votes(env, false, false);
    }

    /// Whether this member takes proposals and reads: it leads, or renews its term.
    #[doc(hidden)]
    #[inline]
    pub fn serves(&self) -> bool {
        self.is_leader() || self.is_renewing()
    }

    /// The leader, or the member that is known to renew its term.
    #[doc(hidden)]
    #[inline]
    pub fn serving_node(&self) -> NodeId {
        if self.leader.is_some() {
            return self.leader;
        }
        self.cold.renewal.as_ref().map_or(NodeId::NONE, |renewal| renewal.leader)
    }

    /// Whether this member led the previous term, and campaigns in a renewal.
    #[doc(hidden)]
    pub fn is_renewing(&self) -> bool {
        self.cold.renewal.as_ref().is_some_and(|renewal| renewal.leader == self.cold.me)
    }

    /// Whether this leader has appended a split or a merge of the state in its present term.
    #[doc(hidden)]
    pub fn has_reshaped_in_term(&self) -> bool {
        self.is_leader() && self.cold.leader.has_reshaped
    }

    /// Enters `term` if it is later, so that this member campaigns only for terms above it.
    #[doc(hidden)]
    pub fn raise_term<S: Sink>(&mut self, env: &mut Env<'_, S>, term: Term) {
        if term > self.term {
            self.adopt_term(env, term);
            self.save(env);
        }
    }

    fn enter_renewal<S: Sink>(&mut self, env: &Env<'_, S>, term: Term) {
        let leader = std::mem::replace(&mut self.leader, NodeId::NONE);
        let until = env.now.after(env.config.election_base * PATIENCE_ELECTIONS);
        self.cold.renewal = Some(Box::new(Renewal { leader, until, last: self.tail.last }));
        (self.term, self.cold.vote) = (term, NodeId::NONE);
        self.flags.set(Flags::UNSAVED);
    }

    /// Enters the term of a vote request if that is a renewal by this member's leader, and keeps the forwarded reads.
    pub(crate) fn maybe_join_renewal<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        peer: usize,
        request: &VoteRequest,
    ) {
        let skips_pre_vote = env.config.pre_vote && !request.pre_vote && !request.transfer;
        let is_from_leader = self.leader == self.id(peer) && request.last_term == self.term;
        // Others have no election deadline that would end the wait.
        let can_wait = self.alive.contains(peer) && self.may_campaign() && !self.has_losses();
        if skips_pre_vote && is_from_leader && request.term > self.term && can_wait {
            // Earlier leases ended before this leader was elected, and it has given up its own.
            self.cold.may_vote_from = self.cold.may_vote_from.min(env.now);
            self.role = RoleState::Follower(Follower::default());
            self.enter_renewal(env, request.term);
            self.arm_election(env);
        }
    }

    /// At the deadline, asks for the votes again. Returns false if there is no renewal, or its time is up.
    pub(crate) fn repeat_renewal<S: Sink>(&mut self, env: &mut Env<'_, S>) -> bool {
        let RoleState::Candidate(Candidate { own_vote, .. }) = self.role else { return false };
        if self.cold.renewal.as_ref().is_none_or(|renewal| env.now >= renewal.until) {
            return false;
        }
        if own_vote {
            self.request_votes(env, false, false);
        }
        self.deadline = env.now.after(env.config.heartbeat_interval);
        true
    }

    /// The last index that a new leader expects its followers to have.
    pub(crate) fn last_shared_index(&self) -> LogIndex {
        self.cold.renewal.as_ref().map_or(self.tail.last, |renewal| renewal.last)
    }
}
