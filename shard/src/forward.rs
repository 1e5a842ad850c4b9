//! Linearizable reads on a follower: it requests a confirmed index from the leader and waits until that index
//! is applied.
//!
//! One request is in flight at a time, and reads that arrive meanwhile share the next one. The leader adds
//! requests to its next round, just like its own reads. A retry always gets a new id, because the reply to
//! the old id may have been confirmed before a waiting read arrived. A member numbers requests and rounds
//! with the same counter in every role, so a ticket stays valid if the follower becomes the leader.
//!
//! A distant leader's replies may all come after the retry, so a follower that sees this waits longer, until they are prompt again.

use crate::role::Flags;
use crate::state::forward::Forward;
use crate::{Env, Group, Moment, NodeId, ReadIndexReply, ReadIndexRequest, Refused, Route, Sink};

/// Heartbeat intervals before a follower retries an unanswered request.
const REPEAT_AFTER_INTERVALS: u32 = 3;
const DOUBLINGS_MAX: u8 = 5;

impl Group {
    /// Registers a linearizable read on a follower and returns its ticket. Serve the read once
    /// [`Sink::reads_confirmed`] reports this ticket or a later one and the reported index is applied. Call
    /// [`Group::flush`] before the turn ends. If the leader is lost, [`Sink::forwarded_reads_lost`] fails all
    /// waiting reads. On a leader this is the same as [`Group::read_index`].
    ///
    /// # Errors
    /// [`Refused::NotLeader`] if no leader is known, or if this node is not a member and the leader would
    /// ignore it.
    pub fn forward_read<S: Sink>(&mut self, env: &mut Env<'_, S>) -> Result<u64, Refused> {
        if self.serves() {
            return self.read_index(env);
        }
        if !self.serving_node().is_some() {
            return Err(Refused::NotLeader { leader: NodeId::NONE });
        }
        if !self.is_member() {
            return Err(Refused::NotLeader { leader: self.leader });
        }
        self.flags.set(Flags::FORWARD);
        self.cold.forward.waiting = true;
        Ok(self.cold.leader.reads.collecting)
    }

    /// Sends a request if reads are waiting and none is in flight.
    pub(crate) fn maybe_ask_leader<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let forward = &self.cold.forward;
        if self.flags.has(Flags::FORWARD) && forward.waiting && forward.in_flight == 0 {
            self.ask_leader(env);
        }
    }

    /// Sends a request with a new id, covering all waiting reads.
    fn ask_leader<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let reads = &mut self.cold.leader.reads;
        let forward = &mut self.cold.forward;
        while forward.nonce == 0 {
            forward.nonce = env.random.next_u64() as u32;
        }
        forward.in_flight = reads.collecting;
        forward.waiting = false;
        if std::mem::take(&mut forward.was_hasty) && env.now >= forward.retry_at {
            forward.doublings = DOUBLINGS_MAX.min(forward.doublings + 1);
        }
        let intervals = REPEAT_AFTER_INTERVALS << forward.doublings;
        forward.retry_at = env.now.after(env.config.heartbeat_interval * intervals);
        reads.collecting += 1;
        let id = forward.id(forward.in_flight);
        let route = self.peer(self.leader).map_or(Route::NONE, |peer| self.route(peer));
        if route != Route::NONE {
            env.sink.read_index_request(route, ReadIndexRequest { term: self.term, id });
        }
    }

    /// Resends the request, because the leader or its route changed.
    pub(crate) fn ask_again<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.flags.has(Flags::FORWARD) && !self.is_leader() {
            self.ask_leader(env);
        }
    }

    /// Retries the request if its deadline has passed.
    pub(crate) fn maybe_ask_again<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        // The flag is in the hot state, and rarely set.
        let is_waiting = self.flags.has(Flags::FORWARD) && self.cold.forward.in_flight != 0;
        if !is_waiting || env.now < self.cold.forward.retry_at {
            return;
        }
        match self.is_member() {
            true => self.ask_again(env),
            // This member has been removed, so the leader ignores it.
            false => self.fail_forwarded_reads(env),
        }
    }

    /// Moves forwarded reads into this new leader's next round.
    pub(crate) fn adopt_forwarded(&mut self) {
        if self.flags.has(Flags::FORWARD) {
            self.flags.set(Flags::READS_WAIT);
            self.clear_forwarded();
        }
    }

    /// Fails the forwarded reads, because no leader is known.
    pub(crate) fn fail_forwarded_reads<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.flags.has(Flags::FORWARD) {
            self.clear_forwarded();
            env.sink.forwarded_reads_lost();
        }
    }

    /// Abandons the forwarded reads. The request in flight is not retried, and its reply is ignored.
    pub fn forget_forwarded_reads(&mut self) {
        if self.flags.has(Flags::FORWARD) && !self.is_leader() {
            self.clear_forwarded();
        }
    }

    fn clear_forwarded(&mut self) {
        self.flags.clear(Flags::FORWARD);
        self.cold.forward = Forward { nonce: self.cold.forward.nonce, ..Forward::new() };
    }

    /// Handles a follower's request for a read index, which a later round must confirm.
    pub fn on_read_index_request<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        from: NodeId,
        message: &ReadIndexRequest,
    ) {
        let Some(peer) = self.sender(from, message.term) else { return };
        if message.term > self.term {
            // A follower's leader has durably entered the follower's term, unless its disk has lost that
            // state.
            if !self.is_in_doubt() {
                self.refuse_message();
            }
            return;
        }
        if !self.is_leader() {
            let route = self.route(peer);
            if route != Route::NONE {
                let refusal = ReadIndexReply { term: self.term, id: message.id, index: None };
                env.sink.read_index_reply(route, refusal);
            }
            return;
        }
        self.cold.leader.reads.ask(peer, message.id);
        self.flags.set(Flags::READS_WAIT);
        self.maybe_start_round(env);
    }

    /// Handles the reply to a [`ReadIndexRequest`].
    pub fn on_read_index_reply<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        from: NodeId,
        message: &ReadIndexReply,
    ) {
        let Some(peer) = self.sender(from, message.term) else { return };
        if self.cold.forward.in_flight == 0 || self.is_leader() || self.leader != self.id(peer) {
            return;
        }
        // The sender is not the leader. The request is retried later, or fails when the leader is lost.
        let Some(index) = message.index else { return };
        let forward = &mut self.cold.forward;
        forward.was_hasty = forward.id(forward.in_flight) != message.id;
        if forward.was_hasty {
            return;
        }
        let wait = env.config.heartbeat_interval * (REPEAT_AFTER_INTERVALS << forward.doublings);
        forward.on_reply(forward.retry_at.since(env.now) >= wait - wait / 4);
        let ticket = std::mem::take(&mut forward.in_flight);
        forward.retry_at = Moment::NEVER;
        if !forward.waiting {
            self.flags.clear(Flags::FORWARD);
        }
        env.sink.reads_confirmed(ticket, index);
        self.maybe_ask_leader(env);
    }

    /// Replies to the requests in the round that was just confirmed.
    pub(crate) fn answer_forwarded<S: Sink>(&mut self, env: &mut Env<'_, S>, index: crate::LogIndex) {
        assert!(self.is_leader(), "a {:?} confirms reads in term {}", self.role(), self.term);
        if self.cold.leader.reads.in_round.is_empty() {
            return;
        }
        let mut questions = std::mem::take(&mut self.cold.leader.reads.in_round);
        for (peer, id) in questions.drain(..) {
            let route = self.route(usize::from(peer));
            if route != Route::NONE {
                env.sink.read_index_reply(route, ReadIndexReply { term: self.term, id, index: Some(index) });
            }
        }
        // Reuse the allocation.
        self.cold.leader.reads.in_round = questions;
    }
}
