//! Linearizable reads without log entries: ReadIndex (dissertation, 6.4), in rounds.
//!
//! A round asks every peer whether this node still leads. One round is in flight at a time, and reads that
//! arrive meanwhile share the next one. A round confirms the commit index at its *start*, after all its reads
//! were registered. No round starts until the leader has committed an entry of its own term, because until
//! then its commit index may lag what earlier leaders acknowledged.

use crate::quorum::PeerSet;
use crate::role::Flags;
use crate::{Env, Group, Heartbeat, HeartbeatReply, LogIndex, NodeId, Refused, Route, Sink, mutant};

impl Group {
    /// Registers a linearizable read and returns its round. All reads registered while a round is in flight
    /// share the next one. Confirmed through [`Sink::reads_confirmed`]. Call [`Group::flush`] before the turn
    /// ends.
    ///
    /// # Errors
    /// [`Refused::NotLeader`].
    pub fn read_index<S: Sink>(&mut self, _env: &mut Env<'_, S>) -> Result<u64, Refused> {
        if !self.serves() {
            return Err(Refused::NotLeader { leader: self.leader });
        }
        self.flags.set(Flags::READS_WAIT);
        Ok(self.cold.leader.reads.collecting)
    }

    /// Whether a quorum has confirmed a round. The caller checks that this member has led since [`Group::read_index`] returned it.
    #[doc(hidden)]
    pub fn has_confirmed_round(&self, round: u64) -> bool {
        round + u64::from(self.flags.has(Flags::ROUND_OPEN)) <= self.cold.leader.reads.open_round()
    }

    /// Handles the reply to a [`Heartbeat`].
    pub fn on_heartbeat_reply<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        from: NodeId,
        message: &HeartbeatReply,
    ) {
        let Some(peer) = self.sender(from, message.term) else { return };
        if message.term > self.term {
            self.adopt_term(env, message.term);
            self.save(env);
            return;
        }
        let latest = self.cold.leader.reads.open_round();
        if message.term < self.term || !self.is_leader() || message.round > latest {
            return;
        }
        self.cold.leader.lease.on_answer(peer, message.round);
        if message.round < latest || !self.flags.has(Flags::ROUND_OPEN) {
            return;
        }
        let reads = &mut self.cold.leader.reads;
        reads.confirmed.insert(peer);
        reads.answered = true;
        self.maybe_confirm_reads(env);
    }

    /// Starts a round if reads are waiting, none is in flight, and an entry of this term is committed.
    pub(crate) fn maybe_start_round<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let may_start = self.flags.has(Flags::READS_WAIT) && !self.flags.has(Flags::ROUND_OPEN);
        if !may_start || !self.has_committed_in_term() {
            return;
        }
        self.flags.clear(Flags::READS_WAIT);
        self.flags.set(Flags::ROUND_OPEN);
        let reads = &mut self.cold.leader.reads;
        reads.collecting += 1;
        reads.index = self.commit;
        reads.confirmed = PeerSet::EMPTY;
        reads.answered = false;
        assert!(
            reads.in_round.is_empty(),
            "round {} begins before {:?} are answered",
            reads.open_round(),
            reads.in_round
        );
        std::mem::swap(&mut reads.asked, &mut reads.in_round);
        self.note_support(env);
        for peer in 0..self.peers() {
            self.send_heartbeat(env, peer);
        }
        self.maybe_confirm_reads(env);
        if self.flags.has(Flags::ROUND_OPEN) {
            self.arm_retry(env);
        }
    }

    /// Whether the leader has committed an entry of its own term. The last run of its log is that term's.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        mutant::READS_BEFORE_COMMIT.on()
            || (self.tail.run_term == self.term && self.commit >= self.tail.run_first)
    }

    fn maybe_confirm_reads<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let reads = &self.cold.leader.reads;
        if !self.is_quorum(reads.confirmed) {
            return;
        }
        self.flags.clear(Flags::ROUND_OPEN);
        let (round, index) = (reads.open_round(), reads.index);
        env.sink.reads_confirmed(round, index);
        self.answer_forwarded(env, index);
        // Start the round for reads that arrived meanwhile. A sole voter confirms at once and has none
        // waiting, so the recursion ends.
        self.maybe_start_round(env);
    }

    /// At the leader's deadline, resends the current round to peers that have not confirmed it.
    pub(crate) fn repeat_round<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if !self.flags.has(Flags::ROUND_OPEN) {
            return;
        }
        if self.is_quorum(self.cold.leader.reads.confirmed) {
            // The quorum has shrunk since the last reply, and no peer may be left to send another.
            return self.maybe_confirm_reads(env);
        }
        if std::mem::take(&mut self.cold.leader.reads.answered) {
            return;
        }
        for peer in 0..self.peers() {
            if !self.cold.leader.reads.confirmed.contains(peer) {
                self.send_heartbeat(env, peer);
            }
        }
    }

    /// Sends a reachable peer a heartbeat with the current round and the commit index, capped at its match
    /// index.
    pub(crate) fn send_heartbeat<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        if self.is_reachable(env.config, peer) {
            self.announce(env, peer);
        }
    }

    /// Sends a heartbeat even if the peer is not in contact.
    pub(crate) fn announce<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        assert!(self.is_leader(), "a {:?} sends a heartbeat in term {}", self.role(), self.term);
        let route = self.route(peer);
        if route == Route::NONE {
            return;
        }
        let matched = self.progress(peer).map_or(LogIndex(0), |progress| progress.matched);
        let round = if self.flags.has(Flags::ROUND_OPEN) { self.cold.leader.reads.open_round() } else { 0 };
        if matched >= self.commit {
            self.commit_sent.insert(peer);
        }
        env.sink.heartbeat(route, Heartbeat { term: self.term, commit: self.commit.min(matched), round });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{LeaderOfThree, SingleVoter};
    use crate::{Config, HeartbeatReply, LogIndex, MemberStep, MembershipChange, NodeId, Refused, Term};

    #[test]
    fn reads_in_one_turn_share_a_round() {
        let (config, mut alone) = (Config::default(), SingleVoter::leading());
        let rounds = alone.step(&config, |group, env| {
            let first = (group.read_index(env), group.read_index(env));
            group.flush(env);
            (first, group.read_index(env))
        });
        let ((one, other), later) = rounds;
        assert_eq!(one, other);
        assert!(later.is_ok_and(|later| one.is_ok_and(|one| later > one)), "{rounds:?}");
    }

    fn answer(led: &mut LeaderOfThree, from: u32, term: u64, round: u64) {
        let reply = HeartbeatReply { term: Term(term), round };
        led.step(|group, env| group.on_heartbeat_reply(env, NodeId(from), &reply));
    }

    #[test]
    fn majority_confirms_round_at_its_starting_commit_index() {
        let mut led = LeaderOfThree::of_three();
        let round = led.step(|group, env| group.read_index(env)).expect("it leads");
        assert!(led.outputs.heartbeats.is_empty(), "with the end of the turn");
        led.flush();
        assert_eq!(led.outputs.heartbeats.iter().filter(|(_, beat)| beat.round == round).count(), 2);
        // Commits during the round do not change its index.
        led.propose().expect("it leads");
        led.durable(2);
        led.matched(2, 2);
        assert_eq!(led.group.commit(), LogIndex(2));
        assert!(led.outputs.confirmed.is_empty());
        answer(&mut led, 2, 1, round);
        assert_eq!(led.outputs.confirmed, [(round, LogIndex(1))]);
        answer(&mut led, 3, 1, round);
        assert_eq!(led.outputs.confirmed.len(), 1, "once");
    }

    #[test]
    fn a_round_is_confirmed_if_its_leader_becomes_the_only_voter() {
        let mut led = LeaderOfThree::of_three();
        let round = led.step(|group, env| group.read_index(env)).expect("it leads");
        led.flush();
        for node in [3, 2] {
            let change = MembershipChange::of(&[MemberStep::Remove(NodeId(node))]);
            led.step(|group, env| group.change_membership(env, &change)).expect("it leads");
            led.flush();
            let last = led.group.last_index().0;
            led.durable(last);
            led.matched(2, last);
        }
        assert_eq!(led.group.membership().voters(), [NodeId(1)]);
        led.wait_for_deadline();
        assert_eq!(led.outputs.confirmed, [(round, LogIndex(1))]);
    }

    #[test]
    fn answers_to_other_rounds_and_of_other_terms_confirm_nothing() {
        let mut led = LeaderOfThree::of_three();
        let first = led.step(|group, env| group.read_index(env)).expect("it leads");
        led.flush();
        answer(&mut led, 2, 1, first);
        let second = led.step(|group, env| group.read_index(env)).expect("it leads");
        led.flush();
        assert!(second > first);
        answer(&mut led, 3, 1, first);
        answer(&mut led, 3, 0, second);
        answer(&mut led, 3, 1, second + 1);
        assert_eq!(led.outputs.confirmed.len(), 1, "only the first");
        // A later term ends the leadership, and the reads with it.
        answer(&mut led, 3, 2, second);
        assert_eq!(led.outputs.confirmed.len(), 1);
        let refused = led.step(|group, env| group.read_index(env));
        assert_eq!(refused, Err(Refused::NotLeader { leader: NodeId::NONE }));
    }
}
