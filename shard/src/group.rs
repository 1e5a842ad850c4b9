//! The state of one group member, its constructors and its accessors.

use std::hash::Hash;

use crate::history::RecentEvents;
use crate::lazy::Lazy;
use crate::progress::Progress;
use crate::quorum::PeerSet;
use crate::role::{Flags, Follower, LeaderCold, RoleState};
use crate::spill::{INLINE_PEERS, Spill};
use crate::state::forward::Forward;
use crate::state::members::MembersState;
use crate::state::recovering::Recovering;
use crate::state::renewal::Renewal;
use crate::term_runs::{OlderRuns, Tail};
use crate::{
    Config, Env, HardState, HistoryEntry, HistoryEvent, LogIndex, Moment, NodeId, PeerReport, Random,
    ReplicaNumber, Report, Role, Route, Setup, Sink, Term, mutant,
};

/// One member of one Raft group.
///
/// It takes four cache lines plus a boxed cold part. With three members, the hot path touches three of the
/// lines, and the cold part only when a leader applies ahead of its own disk. Callers keep groups in a dense array.
///
/// `Clone` and `Hash` exist for model checkers, which branch on states and recognise visited ones. Never run
/// a clone in a real system: it would be the same member twice.
#[derive(Clone, Hash)]
#[repr(C, align(64))]
pub struct Group {
    // -- first line: the log --
    /// Latest term seen.
    pub(crate) term: Term,
    /// The log's end.
    pub(crate) tail: Tail,
    /// The commit index. It never decreases. Invariant: `commit <= tail.last`.
    pub(crate) commit: LogIndex,
    /// Durable on this node up to here. Invariant: `durable <= tail.last`.
    pub(crate) durable: LogIndex,
    /// When [`Group::on_deadline`] is due.
    pub(crate) deadline: Moment,
    /// State that the hot path does not need.
    pub(crate) cold: Box<Cold>,
    // -- second line: the peers --
    /// Payload bytes proposed in this leadership and not committed, rounded up: see `uncommitted.rs`.
    pub(crate) uncommitted_bytes: u32,
    /// The leader, if known.
    pub(crate) leader: NodeId,
    /// Counts log truncations; completions of writes from an earlier epoch are stale. 16 bits suffice: each
    /// truncation is itself a write, so no completion is 65,536 truncations late.
    pub(crate) epoch: u16,
    /// Peers in contact, including guests.
    pub(crate) alive: PeerSet,
    /// On a leader: peers that were sent the current commit index in a message that lets them reach it.
    pub(crate) commit_sent: PeerSet,
    /// The number of peers that receive the log: members and departing peers. Guests come after them.
    pub(crate) peer_count: u8,
    pub(crate) flags: Flags,
    /// The ids and routes of the first peers.
    pub(crate) ids: [NodeId; INLINE_PEERS],
    pub(crate) routes: [Route; INLINE_PEERS],
    // -- third and fourth line: the role --
    pub(crate) role: RoleState,
}

const _: () = assert!(size_of::<Group>() <= 256);

/// The part of a group that elections, reads, transfers and old entries need.
#[derive(Clone, Hash)]
pub(crate) struct Cold {
    pub(crate) me: NodeId,
    /// Which replica of this node it is.
    pub(crate) number: ReplicaNumber,
    /// The candidate voted for in the current term.
    pub(crate) vote: NodeId,
    /// The preferred leader.
    pub(crate) preferred: NodeId,
    pub(crate) more_ids: Spill<NodeId>,
    pub(crate) more_routes: Spill<Route>,
    /// The configurations, and the voters by position.
    pub(crate) members: MembersState,
    /// The number of guests. Their positions follow the peers'.
    pub(crate) guests: u8,
    /// This member neither votes nor campaigns before this time. A lease promise to its previous leader, or
    /// one from before a restart, may still hold.
    pub(crate) may_vote_from: Moment,
    /// Failed campaigns since a leader was last heard.
    pub(crate) failed_campaigns: u8,
    /// This member has deferred to higher-priority voters once since a leader was last heard.
    pub(crate) yielded_to_priority: bool,
    /// Messages that no correct member would have sent.
    pub(crate) refused_messages: u64,
    pub(crate) older_runs: OlderRuns,
    pub(crate) forward: Forward,
    pub(crate) history: RecentEvents,
    /// Nonzero election priorities, including this node's. See [`Setup::priorities`].
    pub(crate) priorities: Lazy<Vec<(NodeId, u8)>>,
    /// The target of a transfer that was in progress when leadership ended. The next leader reveals the
    /// outcome.
    pub(crate) handed_to: NodeId,
    pub(crate) leader: LeaderCold,
    /// Invariant: no leader is known meanwhile. It ends with the next [`Group::report_role`].
    pub(crate) renewal: Option<Box<Renewal>>,
    /// Meaningful with [`Flags::LOST`].
    pub(crate) recovering: Lazy<Recovering>,
    /// See [`Group::distrust_damaged_configuration`].
    pub(crate) is_distrustful: bool,
    /// Set while part of the log is unreadable: the durable index when the caller reported that. See
    /// [`Group::set_log_readable`].
    pub(crate) acked_before_damage: Option<Box<LogIndex>>,
}

impl Group {
    /// Creates a group from recovered state. It has no routes and no contact until the caller reports them.
    ///
    /// # Panics
    /// If `setup` is inconsistent: the commit or applied index is outside the log, or the configurations are
    /// out of order.
    pub fn new(now: Moment, config: &Config, random: &mut Random, setup: &Setup<'_>) -> Group {
        Group::of_replica(now, config, random, setup, ReplicaNumber::FIRST)
    }

    /// Like [`Group::new`], for the given replica of this node. See [`crate::Membership`].
    ///
    /// # Panics
    /// As [`Group::new`].
    pub fn of_replica(
        now: Moment,
        config: &Config,
        _random: &mut Random,
        setup: &Setup<'_>,
        number: ReplicaNumber,
    ) -> Group {
        let (tail, older_runs) = Tail::recovered(setup.log);
        let commit = setup.hard_state.commit.max(setup.applied);
        assert!(
            setup.applied >= older_runs.base,
            "applied {} before the log's first {}",
            setup.applied,
            setup.log.first
        );
        assert!(commit <= tail.last, "commit {commit} is past the log's last index {}", tail.last);
        assert!(setup.hard_state.term >= tail.run_term, "term {} below the log's", setup.hard_state.term);
        let mut group = Group {
            term: setup.hard_state.term,
            tail,
            commit,
            durable: tail.last,
            deadline: Moment::NEVER,
            cold: Box::new(Cold {
                me: setup.me,
                number,
                vote: setup.hard_state.vote,
                preferred: setup.preferred_leader,
                more_ids: Spill::EMPTY,
                more_routes: Spill::EMPTY,
                members: MembersState::recovered(setup.memberships, setup.log, commit),
                may_vote_from: if setup.fresh || mutant::VOTES_AFTER_RESTART.on() {
                    now
                } else {
                    now.after(config.election_base)
                },
                failed_campaigns: 0,
                yielded_to_priority: false,
                guests: 0,
                refused_messages: 0,
                older_runs,
                forward: Forward::new(),
                history: RecentEvents::default(),
                priorities: setup.priorities.iter().copied().filter(|(_, priority)| *priority > 0).collect(),
                handed_to: NodeId::NONE,
                leader: LeaderCold::new(),
                renewal: None,
                recovering: Recovering::new(setup.hard_state.lost).into(),
                is_distrustful: false,
                acked_before_damage: None,
            }),
            epoch: 0,
            uncommitted_bytes: 0,
            leader: NodeId::NONE,
            peer_count: 0,
            alive: PeerSet::EMPTY,
            commit_sent: PeerSet::EMPTY,
            flags: Flags::default(),
            ids: [NodeId::NONE; INLINE_PEERS],
            routes: [Route::NONE; INLINE_PEERS],
            role: RoleState::Follower(Follower::default()),
        };
        group.assign_positions();
        if group.is_quorum(PeerSet::EMPTY) && group.may_campaign() {
            // A sole voter needs no votes.
            if group.cold.members.is_settled() {
                // Only this node could have held a lease.
                group.cold.may_vote_from = now;
            }
            group.deadline = group.cold.may_vote_from;
        }
        if setup.hard_state.lost.is_any() {
            group.flags.set(Flags::LOST);
            group.deadline = now;
        }
        group
    }

    /// Sets the preferred leader, starting with the next election.
    pub fn prefer(&mut self, leader: NodeId) {
        self.cold.preferred = leader;
    }

    // -- accessors ------------------------------------------------------------------------------------------------

    /// When to call [`Group::on_deadline`]; [`Moment::NEVER`] for an idle group.
    #[inline]
    pub fn next_deadline(&self) -> Moment {
        if self.flags.has(Flags::FORWARD) {
            self.deadline.min(self.cold.forward.retry_at)
        } else {
            self.deadline
        }
    }

    /// The last index that may be applied: `min(commit, durable)`. Check it after [`Sink::committed`] and
    /// after [`Group::on_durable`].
    #[inline]
    pub fn applicable(&self) -> LogIndex {
        self.commit.min(self.durable)
    }

    /// Like [`Group::applicable`], but a leader does not wait for its own disk once a quorum has an entry. It still waits for its
    /// no-op and for configurations, so only ordinary entries of its own term come early.
    ///
    /// A crash may take these entries from this log. The caller must make nothing durable that depends on them until
    /// [`Group::durable`] has caught up, and must not pass them to [`Group::on_applied`]. The index falls back when the leader
    /// steps down or appends a configuration.
    #[doc(hidden)]
    #[inline]
    pub fn applicable_early(&self) -> LogIndex {
        if self.commit <= self.durable || (self.is_leader() && self.writes_only_proposals()) {
            self.commit
        } else {
            self.durable
        }
    }

    /// Whether a leader's log is intact, and durable except for proposals.
    fn writes_only_proposals(&self) -> bool {
        let awaited = self.tail.run_first.max(self.membership_index());
        let is_readable = !self.flags.has(Flags::SLOW_PATH) || self.cold.acked_before_damage.is_none();
        (awaited <= self.durable || mutant::APPLIES_ALL_EARLY.on()) && is_readable
    }

    /// This member's current role.
    pub fn role(&self) -> Role {
        self.role.name()
    }

    /// Whether this member leads.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, RoleState::Leader(_))
    }

    /// Which replica of this node it is.
    pub fn number(&self) -> ReplicaNumber {
        self.cold.number
    }

    /// The leader, if known; this node itself if it leads.
    pub fn leader(&self) -> NodeId {
        self.leader
    }

    /// The latest term seen.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The commit index: entries up to it are final.
    pub fn commit(&self) -> LogIndex {
        self.commit
    }

    /// The log's last index in memory, durable or not.
    pub fn last_index(&self) -> LogIndex {
        self.tail.last
    }

    /// The last index that is durable on this node.
    pub fn durable(&self) -> LogIndex {
        self.durable
    }

    /// The current epoch of entry writes. See [`Group::on_durable`].
    pub fn epoch(&self) -> u32 {
        u32::from(self.epoch)
    }

    /// Starts an epoch after `epoch`, so that completions of a previous log's writes are ignored.
    pub fn begin_epoch_after(&mut self, epoch: u32) {
        self.epoch = (epoch as u16).wrapping_add(1);
    }

    /// First index of the log: entries before it are gone.
    pub fn first_index(&self) -> LogIndex {
        self.cold.older_runs.base.next()
    }

    /// The term of the entry at `index` (also at `first_index - 1`); `None` outside the log.
    #[inline]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.tail.term_at(&self.cold.older_runs, index)
    }

    /// The index of the first entry of the log's last term. On a leader, that is its no-op.
    #[doc(hidden)]
    #[inline]
    pub fn last_term_start(&self) -> LogIndex {
        self.tail.run_first
    }

    /// The state to persist. Its commit index is capped at the durable index, so it never points past the
    /// recovered log.
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.cold.vote, commit: self.applicable(), lost: self.lost() }
    }

    /// The lowest index that a member may still need, for the caller's entry cache. A non-leader sends
    /// nothing, and returns the index after its last.
    #[inline]
    pub fn needed_from(&self) -> LogIndex {
        if !self.is_leader() {
            let is_renewing = matches!(self.role, RoleState::Candidate(_)) && self.is_renewing();
            return if is_renewing { LogIndex(1) } else { self.tail.last.next() };
        }
        let members = (0..self.peers()).filter(|&peer| !self.is_departing(peer));
        let matched = members.map(|peer| self.progress(peer).map_or(LogIndex(0), |p| p.matched));
        matched.min().unwrap_or(self.tail.last).next()
    }

    /// Whether there is any other member to replicate to.
    #[inline]
    pub fn has_peers(&self) -> bool {
        self.peers() > 0
    }

    /// Whether this node leads and `peer` could take over at once: it is a voter in contact that has all
    /// committed entries. Cheap enough for leader balancing.
    pub fn peer_caught_up(&self, peer: NodeId) -> bool {
        let Some(peer) = self.peer(peer) else { return false };
        self.alive.contains(peer)
            && self.is_voter(peer)
            && self.progress(peer).is_some_and(|progress| progress.matched >= self.commit)
    }

    /// The route that was last reported for `peer`, or [`Route::NONE`].
    #[doc(hidden)]
    #[inline]
    pub fn route_to(&self, peer: NodeId) -> Route {
        self.peer(peer).map_or(Route::NONE, |peer| self.route(peer))
    }

    /// The number of messages ignored as invalid: a second leader in one term, a conflict below the commit
    /// index, numbers out of range, or a sender without a route.
    pub fn refused_messages(&self) -> u64 {
        self.cold.refused_messages
    }

    /// The group's state, for status output.
    pub fn report(&self) -> Report {
        let peers = (0..self.peers()).map(|peer| {
            let progress = self.progress(peer);
            PeerReport {
                node: self.id(peer),
                matched: progress.map_or(LogIndex(0), |p| p.matched),
                next: progress.map_or(LogIndex(0), |p| p.next),
                state: progress.map_or("", |p| p.state.name()),
                inflight: progress.map_or(0, |p| u32::from(p.inflight_count)),
                inflight_bytes: progress.map_or(0, |p| p.inflight_bytes),
                alive: self.alive.contains(peer),
                kind: self.membership().kind(self.id(peer)),
            }
        });
        Report {
            role: self.role(),
            term: self.term,
            leader: self.leader,
            commit: self.commit,
            durable: self.durable,
            last: self.tail.last,
            membership: self.membership().clone(),
            membership_index: self.membership_index(),
            votes: self.counted_votes(),
            lost: self.lost(),
            peers: peers.collect(),
        }
    }

    /// For each peer of a leader, how far its confirmed index is below the commit index. Empty for other roles. Former members do not count.
    pub fn peer_lags(&self) -> impl Iterator<Item = (NodeId, u64)> {
        (0..self.peers()).filter(|peer| self.membership().contains(self.id(*peer))).filter_map(|peer| {
            Some((self.id(peer), self.commit.0.saturating_sub(self.progress(peer)?.matched.0)))
        })
    }

    /// The votes counted in the current campaign, if any.
    fn counted_votes(&self) -> Vec<NodeId> {
        let RoleState::Candidate(candidate) = self.role else { return Vec::new() };
        let own = candidate.own_vote.then_some(self.cold.me);
        own.into_iter().chain(candidate.granted.iter().map(|peer| self.id(peer))).collect()
    }

    // -- peers ----------------------------------------------------------------------------------------------------

    #[inline]
    pub(crate) fn peers(&self) -> usize {
        usize::from(self.peer_count)
    }

    /// The position of `node` among the peers and guests.
    #[inline]
    pub(crate) fn peer(&self, node: NodeId) -> Option<usize> {
        if !node.is_some() {
            return None;
        }
        // Unused positions hold `NodeId::NONE`.
        let inline = self.ids.iter().position(|&id| id == node);
        inline.or_else(|| {
            let spilled = self.cold.more_ids.iter().position(|&id| id == node)?;
            Some(INLINE_PEERS + spilled)
        })
    }

    #[inline]
    pub(crate) fn id(&self, peer: usize) -> NodeId {
        match peer.checked_sub(INLINE_PEERS) {
            None => self.ids[peer],
            Some(spilled) => self.cold.more_ids.get(spilled).copied().unwrap_or(NodeId::NONE),
        }
    }

    #[inline]
    pub(crate) fn route(&self, peer: usize) -> Route {
        match peer.checked_sub(INLINE_PEERS) {
            None => self.routes[peer],
            Some(spilled) => self.cold.more_routes.get(spilled).copied().unwrap_or(Route::NONE),
        }
    }

    pub(crate) fn set_route(&mut self, peer: usize, route: Route) {
        match peer.checked_sub(INLINE_PEERS) {
            None => self.routes[peer] = route,
            Some(spilled) => self.cold.more_routes.set(spilled, route, Route::NONE),
        }
    }

    /// Whether the peer has a route and, with `check_quorum`, is in contact.
    #[inline]
    pub(crate) fn is_reachable(&self, config: &Config, peer: usize) -> bool {
        self.route(peer) != Route::NONE && (self.alive.contains(peer) || !config.check_quorum)
    }

    /// Whether these peers form a quorum, together with this node if it is a voter.
    #[inline]
    pub(crate) fn is_quorum(&self, agreed: PeerSet) -> bool {
        if self.flags.has(Flags::SLOW_PATH) {
            self.cold.members.voters.is_quorum(agreed.with_self())
        } else {
            agreed.is_quorum_with_self(self.peers())
        }
    }

    /// Whether these peers form a quorum without this node.
    pub(crate) fn is_quorum_without_self(&self, agreed: PeerSet) -> bool {
        if self.flags.has(Flags::SLOW_PATH) {
            self.cold.members.voters.is_quorum(agreed)
        } else {
            agreed.is_quorum_of_others(self.peers())
        }
    }

    /// Whether this node and the peers in contact form a quorum.
    pub(crate) fn has_quorum_in_contact(&self) -> bool {
        self.is_quorum(self.alive)
    }

    /// Progress of a peer, if this member leads.
    #[inline]
    pub(crate) fn progress(&self, peer: usize) -> Option<&Progress> {
        let RoleState::Leader(leader) = &self.role else { return None };
        Some(match peer.checked_sub(INLINE_PEERS) {
            None => &leader.progress[peer],
            Some(spilled) => &self.cold.leader.more_peers.get(spilled)?.0,
        })
    }

    // -- effects --------------------------------------------------------------------------------------------------

    /// Counts an ignored message that no correct member would have sent.
    pub(crate) fn refuse_message(&mut self) {
        self.cold.refused_messages = self.cold.refused_messages.saturating_add(1);
    }

    /// Passes a changed term or vote to the sink. Every step that may change them must call this.
    pub(crate) fn save<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.flags.has(Flags::UNSAVED) {
            self.flags.clear(Flags::UNSAVED);
            env.sink.save_hard_state(self.hard_state());
        }
    }

    /// Reports the current role, leader and term to the sink. That ends a renewal, which has kept them back.
    pub(crate) fn report_role<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.is_renewing() && !self.is_leader() {
            self.end_leadership(env);
        }
        self.cold.renewal = None;
        env.sink.role_changed(self.role(), self.leader, self.term);
    }
}

impl Group {
    /// Recent campaigns, votes, refusals, step-downs and transfers, oldest first; at most
    /// [`HISTORY_MAX`](crate::HISTORY_MAX).
    pub fn history(&self) -> impl Iterator<Item = HistoryEntry> + '_ {
        self.cold.history.iter()
    }

    pub(crate) fn note<S: Sink>(&mut self, env: &mut Env<'_, S>, event: HistoryEvent) {
        self.cold.history.note(env.now, self.term, event);
        env.sink.history_event(event);
    }
}
