//! The leader's side of log replication: proposals, appends, acknowledgements, commit (Raft paper, 5.3 and
//! 5.4).

use crate::inflights::APPEND_ENTRIES_MAX;
use crate::progress::{Progress, State};
use crate::quorum::{PeerSet, SELF, reached_by_quorum};
use crate::role::{Flags, RoleState};
use crate::sink::places;
use crate::spill::INLINE_PEERS;
use crate::types::NUMBER_MAX;
use crate::{
    Append, AppendOutcome, AppendReply, Env, Fit, Group, LogIndex, NodeId, Proposed, Refused, Route, Sink,
    Term, VOTERS_MAX, mutant,
};

/// Heartbeat intervals before a leader retries an unanswered message.
const REPEAT_AFTER_INTERVALS: u32 = 3;

impl Group {
    /// On a leader, appends `count` entries with a total payload of `bytes`. The caller writes them, then
    /// calls [`Group::flush`] once per turn.
    ///
    /// # Errors
    /// [`Refused::NotLeader`], [`Refused::Transferring`], [`Refused::TooMuchUncommitted`]: nothing was
    /// appended.
    pub fn propose<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        count: u32,
        bytes: u32,
    ) -> Result<Proposed, Refused> {
        if !self.serves() {
            return Err(Refused::NotLeader { leader: self.leader });
        }
        // A transfer that waits for a pledged lease holds up nothing yet.
        if let Some(to) = self.transferring().filter(|_| env.now >= self.pledged_until()) {
            return Err(Refused::Transferring { to });
        }
        self.check_uncommitted(env.config, count)?;
        let proposed =
            Proposed { first: self.tail.last.next(), term: self.tail.run_term, epoch: self.epoch() };
        self.uncommitted_bytes = self.uncommitted_bytes.saturating_add(bytes);
        // The leader's no-op has already started a run for its term, which a renewal continues.
        self.tail.last = self.tail.last.plus(u64::from(count));
        Ok(proposed)
    }

    /// Sends pending appends to every peer with an open window, and the next read round or read index
    /// request. Call it once per turn for each group that received proposals or reads.
    pub fn flush<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if !self.is_leader() {
            return self.maybe_ask_leader(env);
        }
        for peer in 0..self.peers() {
            self.send_appends(env, peer);
        }
        self.maybe_start_round(env);
    }

    /// Sends the commit index to followers that have not received it with an append. Call it about 5 ms after
    /// [`Sink::committed`] on a leader.
    pub fn flush_commit<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if !self.is_leader() {
            return;
        }
        self.flags.set(Flags::COMMIT_FLUSHED);
        for peer in 0..self.peers() {
            // A peer that lags gets the commit index when it acknowledges.
            let has_it = self.progress(peer).is_some_and(|progress| progress.matched >= self.commit);
            if has_it && !self.commit_sent.contains(peer) {
                self.send_heartbeat(env, peer);
            }
        }
    }

    /// Resumes sending once the entries that [`Sink::fit`] reported as loading are in memory.
    pub fn on_entries_loaded<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        for peer in 0..self.peers() {
            let RoleState::Leader(leader) = &mut self.role else { return };
            leader.progress(&mut self.cold.leader, peer).0.set_loading(false);
            self.send_appends(env, peer);
        }
    }

    // -- sending --------------------------------------------------------------------------------------------------

    /// Sends to a peer in contact whatever its state allows: one probe, or all that the window lets through.
    pub(crate) fn send_appends<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        if !self.is_reachable(env.config, peer) {
            return;
        }
        while self.send_append(env, peer) {}
    }

    /// Whether members without a vote get only committed entries: this leader has not committed in its term yet.
    ///
    /// Until then, a voter may hold an earlier leader's entry that promotes a learner, and need that learner's vote. With a newer
    /// log, the learner would refuse, and could not lead either. The group would depend on this leader and its disk.
    #[inline]
    fn holds_back_learners(&self) -> bool {
        self.flags.has(Flags::SLOW_PATH) && self.commit < self.tail.run_first
    }

    #[cold]
    fn release_learners<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        for peer in 0..self.peers() {
            if !self.is_voter(peer) {
                self.send_appends(env, peer);
            }
        }
    }

    /// Sends one append if allowed. Returns whether another may follow.
    fn send_append<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) -> bool {
        let route = self.route(peer);
        let end =
            if self.holds_back_learners() && !self.is_voter(peer) { self.commit } else { self.tail.last };
        let RoleState::Leader(leader) = &mut self.role else { return false };
        let (progress, ring) = leader.progress(&mut self.cold.leader, peer);
        let has_entries = progress.next <= end;
        let is_probe = match progress.state {
            State::Snapshot => return false,
            State::Probe if progress.probe_is_sent() => return false,
            State::Probe => true,
            State::Replicate if !has_entries || progress.is_loading() => return false,
            State::Replicate if !progress.window_is_open(env.config) => return false,
            // Its answer opens the window again.
            State::Replicate if progress.inflight_count > 0 && env.sink.strikes(places::WINDOW_OF_ONE) => {
                return false;
            }
            State::Replicate => false,
        };
        let older = &self.cold.older_runs;
        let prev_index = LogIndex(progress.next.0 - 1);
        // The last run starts at or after the base, so the hot path need not read the base from cold state.
        if prev_index < self.tail.run_first && prev_index < older.base {
            self.begin_snapshot(env, peer);
            return false;
        }
        let prev_term = self.tail.term_at(older, prev_index).expect("between the base and the last index");
        let (mut count, mut bytes, mut entry_term) = (0, 0, self.term);
        if has_entries && !progress.is_loading() {
            let run_end = self.tail.run_end(older, progress.next);
            let last = run_end.min(end).min(prev_index.plus(APPEND_ENTRIES_MAX));
            let bytes_max =
                if env.sink.strikes(places::APPEND_OF_ONE) { 1 } else { env.config.append_bytes_max };
            match env.sink.fit(route, progress.next, last, bytes_max) {
                Fit::Ready { count: fits, bytes: of } => {
                    let asked = last.0 - prev_index.0;
                    assert!(fits >= 1 && u64::from(fits) <= asked, "{fits} of {asked} entries fit");
                    entry_term = self.tail.term_at(older, progress.next).expect("in the log");
                    (count, bytes) = (fits, of);
                }
                Fit::Loading => progress.set_loading(true),
            }
        }
        if is_probe {
            progress.set_probe_sent(true);
        } else if count == 0 {
            return false;
        } else {
            progress.sent(ring, u64::from(count), bytes);
        }
        let message =
            Append { term: self.term, prev_index, prev_term, entry_term, count, commit: self.commit };
        if prev_index.plus(u64::from(count)) >= self.commit {
            self.commit_sent.insert(peer);
        }
        env.sink.append(route, message);
        self.arm_retry(env);
        !is_probe
    }

    /// Sends an empty append to a silent peer. The reply either frees the window or shows what was lost.
    fn repeat_append<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        let Some(progress) = self.progress(peer) else { return };
        let prev_index = LogIndex(progress.next.0 - 1);
        let Some(prev_term) = self.term_at(prev_index) else {
            // The log was compacted beyond what is in flight.
            return self.reset_progress(env, peer);
        };
        let (term, commit) = (self.term, self.commit);
        let message = Append { term, prev_index, prev_term, entry_term: term, count: 0, commit };
        env.sink.append(self.route(peer), message);
    }

    /// Starts over with a peer: what was in flight may be lost. A peer in contact is probed at once, which
    /// also tells it who leads.
    pub(crate) fn reset_progress<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        if peer >= self.peers() {
            return;
        }
        let RoleState::Leader(leader) = &mut self.role else { return };
        let (progress, ring) = leader.progress(&mut self.cold.leader, peer);
        progress.become_probe(ring);
        self.commit_sent.remove(peer);
        self.send_appends(env, peer);
        if self.flags.has(Flags::ROUND_OPEN) {
            self.send_heartbeat(env, peer);
        }
    }

    /// Resets a peer that may have restarted. Its earlier acknowledgements no longer count, because its disk
    /// may have lost them (see `lost.rs`). Probing starts from its last known position.
    pub(crate) fn forget_progress<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let (progress, ring) = leader.progress(&mut self.cold.leader, peer);
        progress.become_probe(ring);
        if !mutant::MATCHED_REMEMBERED.on() {
            progress.matched = LogIndex(0);
        }
        self.reset_progress(env, peer);
    }

    /// Arms the leader's retry deadline. Appends do not push it back: it fires, sees whether replies have
    /// arrived, and rearms.
    pub(crate) fn arm_retry<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let at = env.now.after(env.config.heartbeat_interval * REPEAT_AFTER_INTERVALS);
        self.deadline = self.deadline.min(at);
    }

    /// Retries messages that have gone unanswered since the last deadline, and rearms while replies are
    /// outstanding.
    pub(crate) fn on_leader_deadline<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.deadline = crate::Moment::NEVER;
        let (mut is_waiting, mut awaits_snapshot) = (self.flags.has(Flags::ROUND_OPEN), false);
        for peer in 0..self.peers() {
            let reachable = self.is_reachable(env.config, peer);
            let RoleState::Leader(leader) = &mut self.role else { return };
            let (progress, _) = leader.progress(&mut self.cold.leader, peer);
            if progress.state == State::Snapshot {
                awaits_snapshot |= reachable;
                self.on_snapshot_deadline(env, peer);
                continue;
            }
            let answered = progress.take_answered();
            if !reachable || !progress.awaits_answer() {
                continue;
            }
            is_waiting = true;
            if !answered {
                self.repeat_append(env, peer);
            }
        }
        self.repeat_round(env);
        self.repeat_transfer(env);
        if !self.is_leader() {
            return;
        }
        if is_waiting || self.flags.has(Flags::TRANSFER) {
            self.arm_retry(env);
        }
        if awaits_snapshot {
            self.arm_snapshot(env);
        }
    }

    // -- acknowledgements -----------------------------------------------------------------------------------------

    /// Handles the reply to an [`Append`].
    pub fn on_append_reply<S: Sink>(&mut self, env: &mut Env<'_, S>, from: NodeId, message: &AppendReply) {
        let Some(peer) = self.sender(from, message.term) else { return };
        if message.term > self.term {
            self.adopt_term(env, message.term);
            self.save(env);
            return;
        }
        if message.term < self.term || !self.is_leader() || peer >= self.peers() {
            return;
        }
        if self.flags.has(Flags::SLOW_PATH) {
            return self.on_outcome_slow_path(env, peer, message.outcome);
        }
        self.on_outcome(env, peer, message.outcome);
    }

    #[inline]
    fn on_outcome<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize, outcome: AppendOutcome) {
        match outcome {
            AppendOutcome::Matched(index) => self.on_matched(env, peer, index),
            AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                self.on_rejected(env, peer, prev_index, hint_index, hint_term);
            }
        }
    }

    /// Handles the outcome, then advances any membership change. That comes last because positions may
    /// change.
    #[cold]
    fn on_outcome_slow_path<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize, outcome: AppendOutcome) {
        self.on_outcome(env, peer, outcome);
        self.advance_membership(env);
    }

    /// Inlined, because the fast path of [`Group::on_append_reply`] is the hottest code in the crate.
    #[inline(always)]
    fn on_matched<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize, index: LogIndex) {
        if index > self.tail.last {
            return self.refuse_message();
        }
        let RoleState::Leader(leader) = &mut self.role else { return };
        let (progress, ring) = leader.progress(&mut self.cold.leader, peer);
        let advanced = index > progress.matched;
        progress.set_answered();
        match progress.state {
            State::Replicate => progress.arrived(ring, index),
            // A stale reply from before the probe says nothing about the current route.
            State::Probe if !advanced && index < progress.matched => return,
            State::Probe => {
                progress.matched = index;
                progress.become_replicate(ring);
            }
            State::Snapshot if index < self.cold.older_runs.base => {
                // The peer installed the snapshot, but the log has been compacted further since.
                let is_outrun = index.next() >= progress.next;
                return if is_outrun {
                    self.begin_snapshot(env, peer)
                };
            }
            State::Snapshot => {
                progress.matched = progress.matched.max(index);
                progress.become_replicate(ring);
                let spilled = peer.checked_sub(INLINE_PEERS);
                let node = spilled.map_or_else(|| self.ids[peer], |at| self.cold.more_ids[at]);
                env.sink.snapshot_unneeded(node);
            }
        }
        let committed = self.commit;
        if advanced {
            progress.matched = index;
            progress.next = progress.next.max(index.next());
            self.maybe_commit(env);
        }
        let has_everything = |it: &Progress| it.state == State::Replicate && it.next > self.tail.last;
        if !self.progress(peer).is_some_and(has_everything) {
            self.send_appends(env, peer);
        }
        if self.flags.has(Flags::TRANSFER)
            && (self.commit > committed || self.transferring() == Some(self.id(peer)))
        {
            self.maybe_order_campaign(env);
        }
        if self.flags.has(Flags::COMMIT_FLUSHED) && !self.commit_sent.contains(peer) && index >= self.commit {
            self.send_heartbeat(env, peer);
        }
    }

    fn on_rejected<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        peer: usize,
        prev_index: LogIndex,
        hint_index: LogIndex,
        hint_term: Term,
    ) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let (progress, ring) = leader.progress(&mut self.cold.leader, peer);
        let is_current = match progress.state {
            State::Probe => prev_index.0 == progress.next.0 - 1,
            State::Replicate => prev_index < progress.next,
            State::Snapshot => false,
        };
        // A match holds for the whole term, so a rejection below it is stale (or the peer lost its log).
        if !is_current || prev_index <= progress.matched {
            return;
        }
        if hint_index > prev_index {
            return self.refuse_message();
        }
        progress.set_answered();
        // Skip whole terms: no entry with a term above the hint's can match at or before the hint. A hint
        // before the start of the log is kept, and leads to a snapshot.
        let jump = self.tail.last_at_most(&self.cold.older_runs, hint_index, hint_term);
        let next =
            if hint_index < self.cold.older_runs.base { hint_index } else { jump }.next().min(prev_index);
        progress.become_probe_at(ring, next);
        self.commit_sent.remove(peer);
        self.send_appends(env, peer);
    }

    // -- commit ---------------------------------------------------------------------------------------------------

    /// Commits entries of this term that are durable on a majority (Raft paper, 5.4.2). The leader's own copy
    /// counts only up to `durable`.
    pub(crate) fn maybe_commit<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let RoleState::Leader(leader) = &self.role else { return };
        let own = if mutant::OWN_COPY_EARLY.on() { self.tail.last } else { self.durable };
        let index = if self.flags.has(Flags::SLOW_PATH) {
            self.reached_by_voters(self.ack_limit(own))
        } else if self.peers() == 2 {
            reached_by_quorum(&mut [leader.progress[0].matched, leader.progress[1].matched, own])
        } else {
            let peers = self.peers();
            let mut reached = [LogIndex(0); VOTERS_MAX];
            for (slot, progress) in reached.iter_mut().zip(leader.progress.iter().take(peers)) {
                *slot = progress.matched;
            }
            if peers > INLINE_PEERS {
                for (slot, peer) in reached[INLINE_PEERS..peers].iter_mut().zip(&*self.cold.leader.more_peers)
                {
                    *slot = peer.0.matched;
                }
            }
            reached[peers] = own;
            reached_by_quorum(&mut reached[..=peers])
        };
        if index > self.commit && (index >= self.tail.run_first || mutant::COMMITS_OLDER_TERM.on()) {
            let learners_wait = self.holds_back_learners();
            self.commit_to(env, index);
            self.commit_sent = PeerSet::EMPTY;
            self.flags.clear(Flags::COMMIT_FLUSHED);
            self.release_uncommitted();
            if learners_wait {
                self.release_learners(env);
            }
            self.maybe_start_round(env);
        }
    }

    /// The index that a quorum has reached, for configurations that are joint or have non-voters.
    #[cold]
    fn reached_by_voters(&self, own: LogIndex) -> LogIndex {
        let matched = |peer: usize| self.progress(peer).map_or(LogIndex(0), |progress| progress.matched);
        self.cold.members.voters.reached(|peer| if peer == SELF { own } else { matched(peer) })
    }

    pub(crate) fn commit_to<S: Sink>(&mut self, env: &mut Env<'_, S>, index: LogIndex) {
        assert!(index > self.commit && index <= self.tail.last, "commit {} to {index}", self.commit);
        self.commit = index;
        if self.flags.has(Flags::SLOW_PATH) {
            self.on_members_committed();
        }
        env.sink.committed(index);
    }

    /// Reports that this group's writes are durable up to the one in `epoch` that ends at `last`. A
    /// completion from before the latest truncation is ignored, because the truncating write's completion
    /// covers the surviving entries. [`Group::applicable`] may advance in any role.
    ///
    /// # Panics
    /// If `last` is past the end of the log: the group never requested that write.
    pub fn on_durable<S: Sink>(&mut self, env: &mut Env<'_, S>, epoch: u32, last: LogIndex) {
        let last = if mutant::ABA.on() { last.min(self.tail.last) } else { last };
        if (epoch != self.epoch() && !mutant::ABA.on()) || last <= self.durable {
            return;
        }
        assert!(last <= self.tail.last, "durable {last} beyond the last index {}", self.tail.last);
        self.durable = last;
        if last > self.commit {
            self.maybe_commit(env);
            if self.flags.has(Flags::TRANSFER) && self.commit == self.tail.last {
                self.maybe_order_campaign(env);
            }
            if self.flags.has(Flags::SLOW_PATH) {
                self.advance_membership(env);
            }
        }
        if self.has_losses() {
            self.maybe_log_recovered(env);
        }
    }

    /// The caller applied up to `index`.
    ///
    /// # Panics
    /// If `index` was not applicable: something uncommitted, or not durable here, was applied.
    #[inline]
    pub fn on_applied(&mut self, index: LogIndex) {
        assert!(index <= self.applicable(), "applied {index}, applicable is {}", self.applicable());
    }

    /// The sender's position. Counts the message as refused if the sender is unknown or the term is out of
    /// range.
    #[inline]
    pub(crate) fn sender(&mut self, from: NodeId, term: Term) -> Option<usize> {
        let peer = self.peer(from).filter(|_| term.0 <= NUMBER_MAX);
        if peer.is_none() {
            self.refuse_message();
        }
        peer
    }

    /// Whether the peer has a route.
    pub(crate) fn has_route(&self, peer: usize) -> bool {
        self.route(peer) != Route::NONE
    }
}
