//! Elections: campaigns, votes, and the changes of role (Raft paper, 5.2 and 5.4.1; dissertation, 9.6).

use std::time::Duration;

use crate::progress::Progress;
use crate::quorum::PeerSet;
use crate::role::{Candidate, Flags, Follower, Leader, PreCandidate, RoleState};
use crate::sink::places;
use crate::spill::INLINE_PEERS;
use crate::types::NUMBER_MAX;
use crate::{
    Config, Env, Group, HistoryEvent, Moment, NodeId, Role, Route, Sink, StepDown, Term, VoteRefusal,
    VoteReply, VoteRequest, mutant,
};

/// Backoff factor by number of failed campaigns, in thousandths: times 1.5 each, capped at 8.
const BACKOFF_PERMILLE: [u64; 7] = [1_000, 1_500, 2_250, 3_375, 5_063, 7_594, 8_000];

/// See [`Group::hasten_first_campaign`].
const HASTENED_BY: u32 = 8;

/// Fault injection divides an election timeout by this.
const EARLY_BY: u64 = 16;

impl Group {
    /// Campaigns now, with a pre-vote if configured; for example on an operator's request. Does nothing on a
    /// leader, on a non-voter, or while a lease promise may still hold.
    pub fn campaign<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if !self.is_leader()
            && env.now >= self.cold.may_vote_from
            && self.may_campaign()
            && !self.has_losses()
            && !self.is_log_unreadable()
        {
            self.start_campaign(env);
            self.save(env);
        }
    }

    /// Shortens the wait for the first campaign after [`Group::seed`], if all founders get their seeds at about the same time. There is
    /// no leader to wait for, so a preferred one that is late or unsteady keeps only a short head start.
    #[doc(hidden)]
    pub fn hasten_first_campaign<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let is_new =
            self.tail.last < self.first_index() && !self.cold.vote.is_some() && !self.leader.is_some();
        if is_new && self.deadline != Moment::NEVER && !self.has_losses() {
            self.deadline = env.now.after(self.deadline.since(env.now) / HASTENED_BY);
        }
    }

    /// Starts a pre-vote or an election.
    pub(crate) fn start_campaign<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.resolve_transfer(env);
        self.withdraw_lease_support(env);
        self.fail_forwarded_reads(env);
        let alone = self.is_quorum(PeerSet::EMPTY);
        let bound = env.now < self.cold.may_vote_from;
        if self.term.0 >= NUMBER_MAX {
            self.deadline = Moment::NEVER;
        } else if alone
            || mutant::ELEVATED_TERM.on()
            || (!env.config.pre_vote && !bound && self.may_lead(env.config))
        {
            self.become_candidate(env, false);
        } else {
            // Without a quorum in contact, an election would only inflate the term, and a lease promise
            // forbids one. Send the pre-vote anyway: it tells any remaining followers that this node no
            // longer leads.
            self.become_pre_candidate(env);
        }
    }

    /// Whether this node could stay leader if it were elected.
    pub(crate) fn may_lead(&self, config: &Config) -> bool {
        !config.check_quorum || self.has_quorum_in_contact()
    }

    fn become_pre_candidate<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.note(env, HistoryEvent::Rehearsed);
        self.role = RoleState::PreCandidate(PreCandidate::default());
        self.arm_election(env);
        self.report_role(env);
        self.request_votes(env, true, false);
    }

    /// Enters the next term, votes for itself and requests votes. Its own vote counts once it is durable.
    pub(crate) fn become_candidate<S: Sink>(&mut self, env: &mut Env<'_, S>, transfer: bool) {
        assert!(!self.is_leader(), "the leader of term {} campaigns", self.term);
        if self.term.0 >= NUMBER_MAX {
            return;
        }
        self.resolve_transfer(env);
        self.fail_forwarded_reads(env);
        self.role =
            RoleState::Candidate(Candidate { own_vote: mutant::OWN_VOTE_EARLY.on(), ..Candidate::default() });
        self.leader = NodeId::NONE;
        self.term = Term(self.term.0 + 1);
        self.cold.vote = self.cold.me;
        self.flags.set(Flags::UNSAVED);
        self.note(env, HistoryEvent::Campaigned { by_order: transfer });
        self.save(env);
        self.arm_election(env);
        self.report_role(env);
        env.sink.own_vote_written(self.term);
        self.request_votes(env, false, transfer);
    }

    pub(crate) fn request_votes<S: Sink>(&mut self, env: &mut Env<'_, S>, pre_vote: bool, transfer: bool) {
        if env.now < self.pledged_until() {
            // A request would release its former followers from their promises.
            return;
        }
        let term = if pre_vote { Term(self.term.0 + 1) } else { self.term };
        let (last_index, last_term) = (self.tail.last, self.tail.run_term);
        // Earlier requests failed, perhaps because this node was removed without being notified. Ask every
        // known node, so that the current leader can notify it.
        let ask_all = pre_vote && (self.cold.failed_campaigns > 0 || self.cold.members.seeks_leader);
        for peer in 0..self.known_nodes() {
            let route = self.route(peer);
            if route != Route::NONE && (ask_all || self.is_voter(peer)) {
                env.sink.vote_request(route, VoteRequest { pre_vote, transfer, term, last_index, last_term });
            }
        }
    }

    /// Completes [`Sink::own_vote_written`]: this member's vote for itself in `term` is durable.
    pub fn on_vote_durable<S: Sink>(&mut self, env: &mut Env<'_, S>, term: Term) {
        if let RoleState::Candidate(candidate) = &mut self.role
            && term == self.term
        {
            candidate.own_vote = true;
            self.maybe_win(env);
            self.save(env);
        }
    }

    /// Handles the reply to a [`VoteRequest`].
    pub fn on_vote_reply<S: Sink>(&mut self, env: &mut Env<'_, S>, from: NodeId, message: &VoteReply) {
        let Some(peer) = self.sender(from, message.term) else { return };
        if !message.granted && message.pre_vote && message.term == self.term {
            self.on_transfer_declined(env, from);
        }
        if !message.granted {
            // Refusals are not counted; the deadline ends a failed campaign. But a refusal carries the
            // voter's real term, even for a pre-vote. A member with a stale term needs it in order to
            // campaign.
            if message.term > self.term {
                let was_pre_candidate = matches!(self.role, RoleState::PreCandidate(_));
                self.adopt_term(env, message.term);
                if was_pre_candidate && !mutant::TERM_BEHIND.on() {
                    // Retry at once in the new term. Before the next deadline, a node that cannot win (short
                    // log, or removed) could raise the others' terms again, and keep this one a term behind
                    // forever.
                    self.become_pre_candidate(env);
                }
            }
        } else if message.pre_vote {
            let is_mine = message.term.0 == self.term.0 + 1;
            if let RoleState::PreCandidate(pre) = &mut self.role
                && is_mine
            {
                pre.granted.insert(peer);
                let granted = pre.granted;
                let elected = self.is_quorum(granted);
                if elected && env.now < self.cold.may_vote_from {
                    // A lease promise to the previous leader still holds. Retry when it expires.
                    self.deadline = self.deadline.min(self.cold.may_vote_from);
                } else if elected && self.may_lead(env.config) {
                    self.become_candidate(env, false);
                }
            }
        } else if let RoleState::Candidate(candidate) = &mut self.role
            && message.term == self.term
        {
            candidate.granted.insert(peer);
            self.maybe_win(env);
        }
        self.save(env);
    }

    fn maybe_win<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let RoleState::Candidate(candidate) = self.role else { return };
        if candidate.own_vote && self.is_quorum(candidate.granted) && self.may_lead(env.config) {
            self.become_leader(env);
        }
    }

    fn become_leader<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        assert_eq!(self.cold.vote, self.cold.me, "the leader of term {} voted for another", self.term);
        self.clear_departing();
        let probe = Progress::probe(self.last_shared_index().next());
        self.role = RoleState::Leader(Leader { progress: [probe; INLINE_PEERS] });
        self.leader = self.cold.me;
        if !self.is_renewing() {
            self.note(env, HistoryEvent::Elected);
            self.uncommitted_bytes = 0;
        }
        self.cold.leader.has_reshaped = false;
        self.cold.failed_campaigns = 0;
        self.cold.leader.lease.begin();
        self.cold.leader.reads.clear_forwarded_requests();
        self.adopt_forwarded();
        self.cold.leader.reset_peers(self.peer_count.into(), probe);
        self.deadline = Moment::NEVER;
        self.commit_sent = PeerSet::EMPTY;
        self.tail.append(&mut self.cold.older_runs, 1, self.term);
        self.report_role(env);
        env.sink.append_empty(self.tail.last, self.term, self.epoch());
        for peer in 0..self.peers() {
            self.send_appends(env, peer);
        }
    }

    /// Enters a higher term without knowing its leader.
    pub(crate) fn adopt_term<S: Sink>(&mut self, env: &mut Env<'_, S>, term: Term) {
        assert!(term > self.term, "term {term} is adopted in term {}", self.term);
        self.withdraw_lease_support(env);
        self.become_follower(env, term, NodeId::NONE);
    }

    /// Follows `leader` (or no leader yet) in `term`, which is at least the current term. A leader steps
    /// down.
    pub(crate) fn become_follower<S: Sink>(&mut self, env: &mut Env<'_, S>, term: Term, leader: NodeId) {
        assert!(term >= self.term, "a term never goes back, not from {} to {term}", self.term);
        let was_leader = self.is_leader();
        let later = term > self.term;
        if later {
            self.term = term;
            self.cold.vote = NodeId::NONE;
            self.flags.set(Flags::UNSAVED);
        }
        if was_leader {
            self.defer_transfer_result();
            let why = match later {
                true => StepDown::LaterTerm,
                false if self.is_log_unreadable() && self.may_lead(env.config) => StepDown::Unreadable,
                false => StepDown::NoQuorum,
            };
            self.note(env, HistoryEvent::SteppedDown { why });
            self.cold.members.seeks_leader = !self.may_campaign() || self.is_log_unreadable();
            self.end_leadership(env);
        }
        self.role = RoleState::Follower(Follower::default());
        self.leader = leader;
        if !leader.is_some() {
            self.fail_forwarded_reads(env);
        }
        if was_leader || self.is_renewing() || self.deadline == Moment::NEVER {
            self.arm_election(env);
        }
        self.report_role(env);
    }

    /// Gives up the proposals and reads that this member has taken.
    pub(crate) fn end_leadership<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.cold.leader.reads.clear_forwarded_requests();
        self.flags.clear(Flags::LEADERSHIP);
        self.uncommitted_bytes = 0;
        env.sink.leadership_lost(self.term);
    }

    /// Becomes a follower without a leader in the same term, and arms the election deadline. The caller
    /// withdraws lease support first, unless the leader itself has stepped down.
    pub(crate) fn become_leaderless_follower<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.fail_forwarded_reads(env);
        self.role = RoleState::Follower(Follower::default());
        self.leader = NodeId::NONE;
        self.arm_election(env);
        self.report_role(env);
    }

    /// Handles RequestVote and PreVote.
    pub fn on_vote_request<S: Sink>(&mut self, env: &mut Env<'_, S>, from: NodeId, message: &VoteRequest) {
        let Some(peer) = self.sender_position(env, from, message.term) else { return };
        self.maybe_join_renewal(env, peer, message);
        if self.leader == from && message.term > self.term {
            // Our leader requests votes for a later term, so it has stepped down.
            self.become_leaderless_follower(env);
            self.arm_first_campaign(env);
        }
        let sticks = message.term > self.term && self.sticks_to_leader(env.config) && !message.transfer;
        if !sticks && !message.pre_vote && message.term > self.term {
            if message.transfer {
                // The leader ordered this campaign, and gave up its lease when it did.
                self.become_follower(env, message.term, NodeId::NONE);
            } else {
                self.adopt_term(env, message.term);
            }
        }
        let bound = self.lease_promise_until(env);
        let refusal = if sticks {
            Some(VoteRefusal::HasLeader(self.leader))
        } else if message.pre_vote && env.now < bound {
            Some(VoteRefusal::Bound)
        } else {
            self.vote_refusal(env.now, from, message)
        };
        let granted = refusal.is_none();
        if let Some(why) = refusal {
            self.note(env, HistoryEvent::Refused { candidate: from, pre_vote: message.pre_vote, why });
            if sticks {
                self.probe_leader(env);
            }
        } else if !message.pre_vote {
            self.note(env, HistoryEvent::Voted { candidate: from });
            if self.cold.vote != from {
                assert_eq!(self.cold.vote, NodeId::NONE, "a second vote in term {}, for {from}", self.term);
                self.cold.vote = from;
                if !mutant::VOTE_UNSAVED.on() {
                    self.flags.set(Flags::UNSAVED);
                }
            }
            if matches!(self.role, RoleState::PreCandidate(_)) {
                // Its own pre-vote could still succeed, and depose the leader that it is electing.
                self.become_leaderless_follower(env);
            } else {
                self.arm_election(env);
            }
        } else if matches!(self.role, RoleState::PreCandidate(_))
            && self.is_voter(peer)
            && self.yields_to(from, message)
        {
            self.become_leaderless_follower(env);
        }
        self.save(env);
        let route = self.route(peer);
        if route != Route::NONE {
            let term = if granted { message.term } else { self.term };
            env.sink.vote_reply(route, VoteReply { pre_vote: message.pre_vote, granted, term });
        }
        if self.is_leader() {
            // The sender has lost track of the leader, so announce ourselves. If its term is higher, its
            // reply will say so.
            self.announce(env, peer);
            self.notify_removed(env, from);
            self.arm_retry(env);
        }
    }

    /// Leader stickiness: a member in contact with a working leader does not help to depose it.
    fn sticks_to_leader(&self, config: &Config) -> bool {
        let in_contact = match self.role {
            RoleState::Leader(_) => self.has_quorum_in_contact(),
            RoleState::Follower(_) => self.peer(self.leader).is_some_and(|peer| self.alive.contains(peer)),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => false,
        };
        config.check_quorum && in_contact && !mutant::ELEVATED_TERM.on()
    }

    /// Breaks the tie between two simultaneous pre-candidates. Otherwise each would grant the other's
    /// pre-vote, both would campaign, and neither would win. Both agree on which one yields. A shorter log
    /// could not win anyway.
    fn yields_to(&self, candidate: NodeId, message: &VoteRequest) -> bool {
        let wanted = |node: NodeId| (node == self.cold.preferred, self.priority(node), node);
        (message.last_term, message.last_index) > (self.tail.run_term, self.tail.last)
            || wanted(candidate) > wanted(self.cold.me)
    }

    /// Checks that the leader still leads, after refusing a vote on its behalf.
    ///
    /// Contact only proves that its node is alive. It may have transferred leadership to a node that this
    /// member cannot hear, been removed, or become unable to lead. So ask it, and arm a deadline that only a
    /// message from it as the leader cancels.
    fn probe_leader<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let RoleState::Follower(follower) = &mut self.role else { return };
        if self.deadline != Moment::NEVER || mutant::CONTACT_IS_LEADERSHIP.on() {
            return;
        }
        *follower = Follower { heard: false };
        let spread = env.random.below(nanos(env.config.election_spread).saturating_add(1));
        // It usually still leads, so even the preferred leader gives it a full timeout to reply.
        self.deadline = env.now.after(env.config.election_base + Duration::from_nanos(spread));
        let route = self.peer(self.leader).map_or(Route::NONE, |peer| self.route(peer));
        if route != Route::NONE {
            // A leader answers every vote request with an announcement, and a pre-vote changes no state.
            let (term, last_index, last_term) = (Term(self.term.0 + 1), self.tail.last, self.tail.run_term);
            let question = VoteRequest { pre_vote: true, transfer: false, term, last_index, last_term };
            env.sink.vote_request(route, question);
        }
    }

    /// The reason to refuse the candidate, if any, based on this term's vote and the in-memory logs. Both the
    /// request and our reply are held until the logs that they describe are durable.
    fn vote_refusal(&self, now: Moment, candidate: NodeId, message: &VoteRequest) -> Option<VoteRefusal> {
        let nobody = self.cold.vote == NodeId::NONE && self.leader == NodeId::NONE;
        let in_time = if message.pre_vote { message.term > self.term } else { message.term == self.term };
        if !in_time {
            return Some(VoteRefusal::OldTerm);
        }
        if !message.pre_vote && !nobody && self.cold.vote != candidate {
            let other = if self.cold.vote.is_some() { self.cold.vote } else { self.leader };
            return Some(VoteRefusal::VotedFor(other));
        }
        if (message.last_term, message.last_index) < (self.tail.run_term, self.tail.last) {
            return Some(VoteRefusal::LogBehind { mine: self.tail.last, theirs: message.last_index });
        }
        if self.is_in_doubt() {
            return Some(VoteRefusal::StateInDoubt);
        }
        if let Some(floor) = self.floor_above(message) {
            return Some(VoteRefusal::LogBehind { mine: floor.index, theirs: message.last_index });
        }
        (now < self.cold.may_vote_from).then_some(VoteRefusal::Bound)
    }

    /// A node's election priority.
    pub(crate) fn priority(&self, node: NodeId) -> u8 {
        self.cold.priorities.iter().find(|(named, _)| *named == node).map_or(0, |(_, priority)| *priority)
    }

    /// The number of voters in contact with a higher priority than this node, capped at three.
    fn higher_priority_voters(&self) -> u64 {
        if self.cold.priorities.is_empty() {
            return 0;
        }
        let mine = self.priority(self.cold.me);
        let before = (0..self.peers()).filter(|&peer| {
            self.alive.contains(peer) && self.is_voter(peer) && self.priority(self.id(peer)) > mine
        });
        before.take(3).count() as u64
    }

    // -- the election deadline ------------------------------------------------------------------------------------

    /// Draws a new election deadline. An isolated member gets none, because new contact wakes the group.
    pub(crate) fn arm_election<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        // An isolated node that still believes in a leader needs the deadline to forget it.
        let may_campaign = self.may_campaign() || self.cold.members.seeks_leader;
        if (self.is_isolated(env.config) || !may_campaign) && !self.leader.is_some() {
            // This member may never learn who leads.
            self.resolve_transfer(env);
            self.deadline = Moment::NEVER;
            return;
        }
        let base = nanos(env.config.election_base);
        let mut delay =
            base.saturating_add(env.random.below(nanos(env.config.election_spread).saturating_add(1)));
        let preferred = self.cold.preferred;
        if preferred == self.cold.me && env.sink.is_unsteady() {
            delay = delay.saturating_add(base);
        } else if preferred == self.cold.me {
            delay /= 2;
        } else if self.peer(preferred).is_some_and(|peer| self.alive.contains(peer) && self.is_voter(peer)) {
            // Give the preferred leader a head start while it is in contact.
            delay = delay.saturating_add(base);
        }
        let failed = usize::from(self.cold.failed_campaigns).min(BACKOFF_PERMILLE.len() - 1);
        let mut delay = (delay / 1_000).saturating_mul(BACKOFF_PERMILLE[failed]);
        if env.sink.strikes(places::EARLY_ELECTION) {
            delay /= EARLY_BY;
        }
        self.deadline = env.now.after(Duration::from_nanos(delay)).max(self.cold.may_vote_from);
    }

    /// Draws the deadline for a group that has just lost its leader or regained contact. `election_base` has
    /// already passed in silence, so only the random part remains. The preferred leader campaigns almost at
    /// once.
    pub(crate) fn arm_first_campaign<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.arm_first_campaign_within(env, Duration::ZERO, env.config.election_spread);
    }

    /// Like [`Group::arm_first_campaign`], with a delay of `least` plus a random part of at most `spread`.
    pub(crate) fn arm_first_campaign_within<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        least: Duration,
        spread: Duration,
    ) {
        let preferred = self.cold.preferred;
        let waits_for_preferred = preferred != self.cold.me
            && self.peer(preferred).is_some_and(|peer| self.alive.contains(peer) && self.is_voter(peer));
        if waits_for_preferred
            || env.sink.is_unsteady()
            || self.cold.failed_campaigns > 0
            || !self.may_campaign()
            || !self.may_lead(env.config)
            || self.is_isolated(env.config)
        {
            return self.arm_election(env);
        }
        // Spread the preferred leader's many campaigns over several turns. The other nodes may also have
        // started later and be unable to vote yet.
        let spread =
            if preferred == self.cold.me { nanos(env.config.election_base) / 8 } else { nanos(spread) };
        let delay = nanos(least).saturating_add(env.random.below(spread.saturating_add(1)));
        let bound = self.lease_promise_until(env).max(self.cold.may_vote_from);
        self.deadline = env.now.max(bound).after(Duration::from_nanos(delay));
    }

    /// Whether the pre-vote succeeded and only a lease promise prevented the campaign.
    fn was_bound(&self) -> bool {
        matches!(self.role, RoleState::PreCandidate(pre) if self.is_quorum(pre.granted))
    }

    /// Whether no peer is in contact that could vote for this node or learn that it stepped down.
    fn is_isolated(&self, config: &Config) -> bool {
        let is_alone = self.alive.first(self.peers()).is_empty();
        is_alone && config.check_quorum && !self.is_quorum(PeerSet::EMPTY)
    }

    /// The election deadline passed.
    pub(crate) fn on_election_deadline<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.has_losses() {
            return self.on_lost_deadline(env);
        }
        if env.now < self.cold.may_vote_from {
            self.deadline = self.cold.may_vote_from;
            return;
        }
        if self.is_log_unreadable() {
            // Another member must lead. The next deadline checks whether that has changed.
            self.withdraw_lease_support(env);
            self.become_leaderless_follower(env);
            if self.cold.members.seeks_leader {
                self.seek_leader(env);
            }
            return;
        }
        if let RoleState::Candidate(Candidate { own_vote: false, .. }) = self.role {
            // The disk is slower than the election: another term would only give it more to write.
            return self.arm_election(env);
        }
        let before = self.higher_priority_voters();
        if before > 0 && self.role() == Role::Follower && !self.cold.yielded_to_priority {
            // Defer only once: if the higher-priority voters cannot win, this one must.
            self.cold.yielded_to_priority = true;
            let delay = nanos(env.config.election_base).saturating_mul(before);
            self.deadline = env.now.after(Duration::from_nanos(delay));
            return;
        }
        if self.role() != Role::Follower && !self.was_bound() {
            self.cold.failed_campaigns = self.cold.failed_campaigns.saturating_add(1);
        }
        if self.is_isolated(env.config) || !self.may_campaign() {
            self.withdraw_lease_support(env);
            self.become_leaderless_follower(env);
            if self.cold.members.seeks_leader {
                // Back off while nobody answers.
                self.cold.failed_campaigns = self.cold.failed_campaigns.saturating_add(1);
                self.seek_leader(env);
            } else if !self.may_campaign() && self.is_member() {
                self.cold.members.seeks_leader = true;
                self.arm_election(env);
            }
        } else {
            self.start_campaign(env);
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogIndex;
    use crate::testing::LeaderOfThree;

    #[test]
    fn a_pre_candidate_that_votes_for_another_gives_up_its_own_campaign() {
        LeaderOfThree::of_three().step(|group, env| {
            group.adopt_term(env, Term(2));
            group.campaign(env);
            assert_eq!(group.role(), Role::PreCandidate);
            let request = VoteRequest {
                pre_vote: false,
                transfer: false,
                term: Term(2),
                last_index: LogIndex(1),
                last_term: Term(1),
            };
            group.on_vote_request(env, NodeId(2), &request);
            group.on_vote_reply(env, NodeId(2), &VoteReply { pre_vote: true, granted: true, term: Term(3) });
            assert_eq!(
                (group.role(), group.term(), group.hard_state().vote),
                (Role::Follower, Term(2), NodeId(2))
            );
        });
    }
}
