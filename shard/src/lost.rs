//! Recovery of a member whose disk lost acknowledged data.
//!
//! Raft's safety rests on two promises that survive restarts: a member keeps the entries that it
//! acknowledged, and it votes once per term. Disk damage breaks them, so the member can neither carry on nor
//! start over as a new member. It restarts with [`HardState::lost`](crate::HardState::lost) set. That field
//! is durable, so it survives further restarts.
//!
//! # The log is incomplete
//!
//! The caller truncates the log before the damage and supplies a *floor*: a `(term, index)` at or beyond
//! everything that the member ever acknowledged. Until its log is complete again, the member
//!
//! - does not campaign, because as the leader it would lack acknowledged entries;
//! - votes only for candidates whose logs reach the floor, so it refuses every candidate that it would have
//!   refused without the damage;
//! - follows and acknowledges as usual. It rejects appends past its end, which makes the leader resend the
//!   missing range, and it acknowledges those entries once they are durable again.
//!
//! The log is complete once it is durable up to the floor. Its entries came from leaders whose terms are at
//! least as high as any in which the member acknowledged. Such leaders hold every entry `e` that the member
//! helped to commit. If the last entry's term is above the floor's, `e` precedes it, because terms never
//! decrease along a log. If the last entry has the floor's term and reaches its index, the log covers every
//! `e` too.
//!
//! The floor's index may be unknown, and a long-lived leader may never leave the floor's term. So the log is
//! also complete once it holds a commit index that the leader announced **after this member restarted**, and
//! that is in the leader's own term. By then the leader has counted all of the member's earlier
//! acknowledgements. It cannot count them later, because it forgets a peer's match index when the route
//! changes ([`Group::on_route`]).
//!
//! # Term and vote are in doubt
//!
//! The newest hard state may be lost, and a vote with it. Until the doubt is resolved, the member does not
//! vote, campaign or acknowledge. It asks every other voter for its term. Any candidate that it voted for
//! still has at least the term of that vote, so the highest reply bounds every vote given to another node. (A
//! vote for itself that no other node saw ended with that campaign.) The member then enters the highest term
//! with its vote spent.
//!
//! A member in doubt does not reply, because its own term may have gone back. A removed voter does, because
//! its node keeps the term. If a voter never replies, the member in doubt must be replaced.
//!
//! The same damage may have destroyed entries. They were acknowledged no later than the resolved term, so the
//! floor is raised to that term. Until then the log cannot count as complete.
//!
//! The member's configuration may be stale: the damage may have destroyed a newer one, or the member may have
//! voted for a candidate from a configuration that it never received. So each report lists the voters of the
//! sender's configuration, and the member asks those too. This reaches every node that the lost vote could
//! have elected. Such a candidate's configuration was appended by a voter of the previous configuration, and
//! so on back to the one that this member has. Either that leader still holds the configuration and reports
//! the candidate, or it holds something newer, which a node in the candidate's majority must also have held,
//! and that node would have refused its vote. For this reason a member with an incomplete log does not
//! report: it may have lost its newer configurations.
//!
//! A member may know no configuration at all, because it lost them or is a new replica on a node that was in
//! doubt. It starts from the configuration of the first leader that contacts it. That is as safe as one from
//! its own log: a candidate that lacks the preceding, committed configuration can only have won in an earlier
//! term than the voters report.
//!
//! # Part of the log is unreadable
//!
//! A disk may lose entries while the member runs ([`Group::set_log_readable`]). Indexes and terms are in
//! memory, so both promises still hold. The member refuses the same candidates as before, and after a restart
//! the range counts as lost and the floor applies. But it cannot send entries that it cannot read. So it does
//! not campaign or accept a transfer, and if it leads, it transfers leadership.
//!
//! No further commit may depend on that disk. Until the range is repaired, the member accepts entries in
//! either role, but acknowledges them only after the others have committed them. Acknowledging earlier would
//! break no promise, but a restart would leave the commit with one copy fewer than it appears to have. To the
//! leader, the member merely looks slow. If the quorum needs this member, writes wait for the repair.
//!
//! A leader keeps leading until a transfer succeeds. Stepping down at once would protect nothing, because it
//! commits only what a quorum holds. It would also cost availability. Reads need a leader but not the missing
//! range. Writes continue if the others form a quorum, and only peers that are far behind must wait. If every
//! member's log is damaged, no member could lead or send the snapshot that replaces the range, although every
//! state machine is complete.
//!
//! The exception is a leader whose followers are waiting for the unreadable entries. If those are
//! uncommitted, its disk may have held the only copy. It cannot transfer leadership, because the target would
//! need them, and its followers stick to it. So a leader steps down ([`Group::blocks_commits`]) if, for a
//! whole transfer timeout,
//!
//! - entries were pending but none was committed,
//! - a voter in contact was waiting for unreadable entries, and
//! - the voters in contact form a quorum **without** it.
//!
//! The last condition lets the others elect a leader. Any entry that the new leader lacks never reached a
//! quorum and was not committed. If they needed this member's vote, it would refuse, because its log is
//! longer and may hold committed entries. In that case a damaged leader is better than none, and the group
//! waits for the missing voters.
//!
//! Stepping down does not end contact. So, like a removed leader, the member keeps announcing that it no
//! longer leads until another member does.
//!
//! Source for the problem, and for never treating damage as a crash: Alagappan et al., "Protocol-Aware
//! Recovery for Consensus-Based Storage" (FAST 2018).

use crate::quorum::PeerSet;
use crate::role::{Flags, RoleState};
use crate::state::recovering::Recovering;
use crate::types::NUMBER_MAX;
use crate::{
    Env, Group, LogEnd, LogIndex, Lost, Moment, NodeId, Route, Sink, Term, TermQuery, TermReport,
    VoteRequest, mutant,
};

/// The maximum number of nodes that report or are listed in reports. It exceeds any realistic sequence of
/// configurations. A member that would have to ask more stays in doubt and must be replaced.
const NAMED_MAX: usize = 64;

impl Group {
    /// Data that this member's disk lost and that is not recovered yet.
    pub fn lost(&self) -> Lost {
        if self.has_losses() { self.cold.recovering.lost } else { Lost::NOTHING }
    }

    /// Keeps this member from counting as removed while it has an incomplete log and no configuration. Call it unless the group
    /// may predate replica numbers, when removed members looked like that.
    pub fn distrust_damaged_configuration(&mut self) {
        self.cold.is_distrustful = true;
    }

    /// Keeps this member from campaigning until a leader has confirmed or replaced its log. Entries up to `term` do not count as that.
    /// Call it before the first step, if the member may have forgotten anything.
    #[doc(hidden)]
    pub fn await_leader<S: Sink>(&mut self, env: &mut Env<'_, S>, term: Term) {
        let (mut lost, term) = (self.lost(), self.term.max(term));
        if lost.log.is_some_and(|floor| floor.term >= term && floor.index > self.tail.last) {
            return;
        }
        lost.log = Some(LogEnd { term, index: LogIndex(u64::MAX) });
        self.cold.recovering = Recovering::new(lost).into();
        self.flags.set(Flags::LOST);
        self.save(env);
    }

    fn distrusts_configuration(&self) -> bool {
        self.cold.is_distrustful && self.lost().log.is_some()
    }

    /// Reports whether the caller can read all of this member's entries. Pass false while entries that the
    /// disk lost are being fetched from peers.
    ///
    /// The member still knows its indexes and terms, so it votes and follows as usual. But no new commit
    /// depends on it, and it does not campaign. If it leads, the caller should transfer leadership. A sole
    /// voter carries on regardless. `lost.rs` gives the reasons.
    pub fn set_log_readable<S: Sink>(&mut self, env: &mut Env<'_, S>, readable: bool) {
        if readable == self.cold.acked_before_damage.is_none() {
            return;
        }
        self.cold.acked_before_damage = (!readable).then(|| Box::new(self.durable));
        self.update_slow_path();
        // Commit entries that were waiting for the local copy. A follower need not act: its leader retries.
        if readable {
            self.maybe_commit(env);
        }
    }

    /// Deprecated name of [`Group::set_log_readable`].
    #[deprecated(note = "renamed to `set_log_readable`")]
    pub fn set_fit<S: Sink>(&mut self, env: &mut Env<'_, S>, fit: bool) {
        self.set_log_readable(env, fit);
    }

    /// See [`Group::set_log_readable`].
    pub(crate) fn is_log_unreadable(&self) -> bool {
        self.cold.acked_before_damage.is_some() && !self.is_quorum(PeerSet::EMPTY)
    }

    /// The highest index, up to `end`, that this member may acknowledge. While its log is unreadable, that
    /// covers only entries that it had before the damage or that the others have committed.
    #[inline]
    pub(crate) fn ack_limit(&self, end: LogIndex) -> LogIndex {
        if self.flags.has(Flags::SLOW_PATH) { self.ack_limit_if_unreadable(end) } else { end }
    }

    #[cold]
    fn ack_limit_if_unreadable(&self, end: LogIndex) -> LogIndex {
        match self.cold.acked_before_damage.as_deref().copied() {
            Some(acked_before_damage) if self.is_log_unreadable() && !mutant::VOUCHES_UNREADABLE.on() => {
                end.min(acked_before_damage.max(self.commit))
            }
            _ => end,
        }
    }

    /// Whether this leader prevents commits that the others could make without it; see the module docs.
    /// `commit` is the commit index at the start of the transfer that just timed out.
    pub(crate) fn blocks_commits(&self, commit: LogIndex) -> bool {
        let has_stalled = self.is_log_unreadable() && self.commit == commit && commit < self.tail.last;
        let waits = |peer: usize| self.progress(peer).is_some_and(|progress| progress.is_loading());
        has_stalled
            && !mutant::UNREADABLE_LEADS.on()
            && self.alive.iter().any(|peer| peer < self.peers() && self.is_voter(peer) && waits(peer))
            && self.is_quorum_without_self(self.alive)
    }

    /// Whether a voter waits for entries that this leader cannot read, although the others could do without it.
    /// The caller must then begin a transfer to any voter: the leader steps down only when one times out.
    pub fn holds_up_followers(&self) -> bool {
        self.blocks_commits(self.commit)
    }

    /// Steps down and notifies the peers.
    pub(crate) fn step_down<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.become_follower(env, self.term, NodeId::NONE);
        self.seek_leader(env);
    }

    /// Whether the disk lost data that is not recovered yet. Such a member never leads.
    #[inline]
    pub(crate) fn has_losses(&self) -> bool {
        self.flags.has(Flags::LOST) && !self.is_leader()
    }

    /// Whether this member's term and vote are in doubt. If so, it acknowledges nothing.
    #[inline]
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.has_losses() && self.cold.recovering.lost.state && !mutant::DOUBT_IGNORED.on()
    }

    /// The floor, if the candidate's log does not reach it. Without the damage, this member might have
    /// refused the candidate.
    pub(crate) fn floor_above(&self, message: &VoteRequest) -> Option<LogEnd> {
        let candidate = LogEnd { term: message.last_term, index: message.last_index };
        self.lost().log.filter(|floor| candidate < *floor && !mutant::FLOOR_IGNORED.on())
    }

    /// Handles the election deadline of a member with losses. It does not campaign; if in doubt, it repeats
    /// its term queries.
    pub(crate) fn on_lost_deadline<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.leader.is_some() {
            self.withdraw_lease_support(env);
            self.become_leaderless_follower(env);
        }
        self.deadline = Moment::NEVER;
        if self.cold.recovering.lost.state {
            self.maybe_resolve_doubt(env);
        }
        if self.cold.recovering.lost.state {
            self.ask_terms(env);
            self.query_removed_nodes(env);
            // Without voters there is nobody to ask until a leader sends something.
            let waits = self.knows_voters();
            self.deadline = if waits { env.now.after(env.config.election_base) } else { Moment::NEVER };
        }
    }

    /// Whether a member in doubt has a configuration to start from: its own, or one that was reported.
    fn knows_voters(&self) -> bool {
        // A sole voter may have lost the entries that added the others.
        let is_suspect = self.lost().log.is_some() && self.is_quorum(PeerSet::EMPTY);
        !(self.membership().is_empty() || is_suspect) || !self.cold.recovering.named.is_empty()
    }

    /// A member in doubt takes no entries, so it cannot learn its first configuration from the log. It asks
    /// the leader that sends to it.
    #[cold]
    pub(crate) fn ask_for_voters<S: Sink>(&mut self, env: &mut Env<'_, S>, leader: usize) {
        let route = self.route(leader);
        if !self.knows_voters() && route != Route::NONE {
            env.sink.term_query(route, TermQuery { term: self.term });
        }
    }

    /// Schedules term queries after a configuration change, which may have added voters to ask.
    pub(crate) fn schedule_term_queries<S: Sink>(&mut self, env: &Env<'_, S>) {
        if self.is_in_doubt() {
            self.deadline = env.now;
        }
    }

    /// Queries voters that have no route. A node keeps the term even after its replica is removed.
    fn query_removed_nodes<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let named = self.cold.recovering.named.iter().copied();
        let nodes: Vec<NodeId> = self.membership().members().chain(named).collect();
        for node in nodes {
            let has_route = self.peer(node).is_some_and(|peer| self.route(peer) != Route::NONE);
            if !has_route && self.must_report(node) {
                env.sink.query_removed_node(node);
            }
        }
    }

    /// Whether this node's term is still needed: it is a voter in this member's configuration or in a
    /// reported one.
    fn must_report(&self, node: NodeId) -> bool {
        let recovering = &self.cold.recovering;
        let is_voter = self.membership().is_voter(node) || recovering.named.contains(&node);
        is_voter && node != self.cold.me && !recovering.reported.contains(&node)
    }

    fn ask_terms<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        for at in 0..self.known_nodes() {
            self.ask_term(env, at);
        }
        // In a large cluster there are more nodes than positions.
        for &node in &self.cold.recovering.named {
            if self.peer(node).is_none() && self.must_report(node) {
                let (route, _) = env.sink.way_to(node);
                if route != Route::NONE {
                    env.sink.term_query(route, TermQuery { term: self.term });
                }
            }
        }
    }

    /// Asks a node for its term, if that is still needed.
    pub(crate) fn ask_term<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        let route = self.route(peer);
        if self.cold.recovering.lost.state && self.must_report(self.id(peer)) && route != Route::NONE {
            env.sink.term_query(route, TermQuery { term: self.term });
        }
    }

    /// Handles a term query from a peer whose hard state is in doubt.
    pub fn on_term_query<S: Sink>(&mut self, env: &mut Env<'_, S>, from: NodeId, message: &TermQuery) {
        let Some(peer) = self.sender_position(env, from, message.term.max(self.term)) else { return };
        let route = self.route(peer);
        // A removed member has discarded its log and configurations, but still knows its term.
        let is_over = self.membership().is_empty() && !self.is_in_doubt() && !self.distrusts_configuration();
        let is_sound = !self.has_losses() || is_over || mutant::DOUBT_IGNORED.on();
        if is_sound && route != Route::NONE {
            let membership = self.membership();
            let voters = membership.members().filter(|&node| membership.is_voter(node)).collect();
            env.sink.term_report(route, TermReport { term: self.term, voters });
        }
    }

    /// Handles the reply to a [`TermQuery`].
    pub fn on_term_report<S: Sink>(&mut self, env: &mut Env<'_, S>, from: NodeId, message: &TermReport) {
        let is_awaited = self.is_in_doubt() && self.must_report(from) && message.term.0 <= NUMBER_MAX;
        if !is_awaited && (self.sender(from, message.term).is_none() || !self.is_in_doubt()) {
            return;
        }
        let recovering = &mut self.cold.recovering;
        if recovering.reported.len() >= NAMED_MAX || recovering.named.len() + message.voters.len() > NAMED_MAX
        {
            return self.refuse_message();
        }
        if !recovering.reported.contains(&from) {
            recovering.reported.push(from);
        }
        recovering.reported_term = recovering.reported_term.max(message.term);
        let mut has_more = false;
        if !mutant::NAMED_IGNORED.on() {
            for voter in &message.voters {
                if !recovering.named.contains(voter) {
                    recovering.named.push(*voter);
                    has_more = true;
                }
            }
        }
        if has_more {
            self.ask_terms(env);
            self.deadline = self.deadline.min(env.now.after(env.config.election_base));
        }
        self.maybe_resolve_doubt(env);
    }

    /// Enters the highest term reported with its vote spent, once every other voter has reported.
    fn maybe_resolve_doubt<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let reported_term = self.cold.recovering.reported_term;
        let named = self.cold.recovering.named.iter().copied();
        if !self.knows_voters() || self.membership().members().chain(named).any(|node| self.must_report(node))
        {
            return;
        }
        if reported_term > self.term {
            self.adopt_term(env, reported_term);
        }
        // The floor's term came from a hard state that may be older than the lost entries.
        let term = if mutant::FLOOR_BY_OLD_TERM.on() { Term(0) } else { self.term };
        if let Some(floor) = &mut self.cold.recovering.lost.log {
            floor.term = floor.term.max(term);
        }
        self.cold.vote = self.cold.me;
        self.cold.recovering.lost.state = false;
        self.on_loss_recovered(env);
        self.maybe_log_recovered(env);
    }

    /// The current leader announced `commit` in an append that matched up to `end`.
    pub(crate) fn on_leader_commit<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        commit: LogIndex,
        end: LogIndex,
    ) {
        if commit <= end && self.term_at(commit) == Some(self.term) {
            self.cold.recovering.complete_at.get_or_insert(commit);
        }
        self.maybe_log_recovered(env);
    }

    /// Clears the floor if the log is complete again.
    pub(crate) fn maybe_log_recovered<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let Recovering { lost, complete_at, .. } = &*self.cold.recovering;
        let Some(floor) = lost.log else { return };
        let durable = LogEnd { term: self.term_at(self.durable).unwrap_or_default(), index: self.durable };
        let reaches_floor = durable >= floor && (!lost.state || mutant::FLOOR_BY_OLD_TERM.on());
        if reaches_floor || complete_at.is_some_and(|at| self.durable >= at) {
            self.cold.recovering.lost.log = None;
            self.on_loss_recovered(env);
        }
    }

    /// Saves the hard state after a loss is recovered, and rearms the election deadline if needed.
    fn on_loss_recovered<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.flags.set(Flags::UNSAVED);
        if !self.cold.recovering.lost.is_any() {
            self.flags.clear(Flags::LOST);
        }
        let follows = matches!(self.role, RoleState::Follower(follower) if follower.heard)
            && self.peer(self.leader).is_some_and(|peer| self.alive.contains(peer));
        if self.deadline == Moment::NEVER && !follows {
            self.arm_election(env);
        }
        self.save(env);
    }
}
