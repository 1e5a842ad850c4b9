//! What a step produces. The sink is owned by the caller and shared by all its groups; a step allocates
//! nothing.

use std::time::Duration;

use crate::{
    Append, AppendReply, Config, HardState, Heartbeat, HeartbeatReply, HistoryEvent, LogIndex, Membership,
    Moment, NodeId, Random, ReadIndexReply, ReadIndexRequest, Role, Route, Term, TermQuery, TermReport,
    TimeoutNow, TransferEnd, VoteReply, VoteRequest,
};

/// The context passed to every step.
pub struct Env<'a, S: Sink> {
    /// The time, read after the inputs of this turn were collected.
    pub now: Moment,
    /// Settings of the core.
    pub config: &'a Config,
    /// The core's random numbers.
    pub random: &'a mut Random,
    /// Receives what the step produces.
    pub sink: &'a mut S,
}

/// How much of a run of entries fits into one append message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// At least one entry is in memory and ready to send.
    Ready {
        /// Entries that fit.
        count: u32,
        /// Their total payload bytes.
        bytes: u32,
    },
    /// The first entry is not in memory, or the route is congested. The caller calls
    /// [`crate::Group::on_entries_loaded`] when that changes, and the group then retries every waiting peer.
    Loading,
}

/// Fault injection points, where a simulator can make a group do less at once or act early. See
/// [`Sink::strikes`].
pub(crate) mod places {
    /// One message in flight fills the window.
    pub(crate) const WINDOW_OF_ONE: &str = "replication windows of one";
    /// An append carries one entry.
    pub(crate) const APPEND_OF_ONE: &str = "appends of one entry";
    /// An election timeout fires well before the configured minimum.
    pub(crate) const EARLY_ELECTION: &str = "early election timeouts";
}

/// A peer core's latest reply to one of our pulses, and the promise that it carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Support {
    /// The support epoch. It changes when a group on the peer withdraws, on a reconnect and on a restart.
    /// Never 0.
    pub epoch: u64,
    /// When this node sent the pulse, by its own clock.
    pub sent_at: Moment,
    /// How long the promise holds after the peer received the pulse: the peer's election base.
    pub promised: Duration,
}

/// What a peer needs: see [`Sink::snapshot_wanted`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotWanted {
    /// The leader's term. Send it with every part of the snapshot, and pass it to [`Group::on_snapshot`](crate::Group::on_snapshot).
    pub term: Term,
    /// The lowest usable snapshot index. An older snapshot would leave a gap before the log.
    pub at_least: LogIndex,
}

/// Receives the outputs of a group's step, in order.
///
/// Methods with a `to` route send messages. **Immediate** messages may be sent at once. **Deferred** messages
/// acknowledge state, so they must wait until all log writes so far, including this step's, are durable.
///
/// The caller knows which group it is stepping. A sink is usually a short-lived borrow of the core's
/// outboxes, log and caches, plus the group's slot.
pub trait Sink {
    /// Immediate. The caller attaches the payloads of entries `prev_index + 1 ..= prev_index + count`.
    fn append(&mut self, to: Route, message: Append);
    /// Immediate.
    fn heartbeat(&mut self, to: Route, message: Heartbeat);
    /// Deferred if the group changed its hard state in a write that is not durable yet; the caller may simply
    /// defer it always.
    fn heartbeat_reply(&mut self, to: Route, message: HeartbeatReply);
    /// Deferred.
    fn append_reply(&mut self, to: Route, message: AppendReply);
    /// Deferred, unless it is a pre-vote.
    fn vote_request(&mut self, to: Route, message: VoteRequest);
    /// Deferred, unless it answers a pre-vote.
    fn vote_reply(&mut self, to: Route, message: VoteReply);
    /// Immediate.
    fn timeout_now(&mut self, to: Route, message: TimeoutNow);

    /// Immediate. Dropped by default, so a member in doubt stays in doubt.
    fn term_query(&mut self, to: Route, message: TermQuery) {
        let _ = (to, message);
    }
    /// Deferred. Dropped by default.
    fn term_report(&mut self, to: Route, message: TermReport) {
        let _ = (to, message);
    }

    /// Immediate. Dropped by default, so follower reads wait until the leader is lost and then fail.
    fn read_index_request(&mut self, to: Route, message: ReadIndexRequest) {
        let _ = (to, message);
    }
    /// Immediate, because a quorum has committed the index. Dropped by default.
    fn read_index_reply(&mut self, to: Route, message: ReadIndexReply) {
        let _ = (to, message);
    }

    /// The hard state changed. Write it with this turn's batch.
    fn save_hard_state(&mut self, state: HardState);
    /// Write the new leader's no-op, an entry without payload, at `index`. Pass `epoch` to
    /// [`crate::Group::on_durable`] later. The same step may call [`Sink::fit`] for this entry.
    fn append_empty(&mut self, index: LogIndex, term: Term, epoch: u32);
    /// Write a configuration entry at `index`, with [`Membership::encode`] as its payload; otherwise like
    /// [`Sink::append_empty`]. Called from [`crate::Group::change_membership`], and when the leader leaves a
    /// joint configuration automatically.
    fn append_membership(&mut self, index: LogIndex, term: Term, epoch: u32, membership: &Membership);
    /// Call [`crate::Group::on_vote_durable`] once all writes so far are durable. The candidate then counts
    /// its own vote.
    fn own_vote_written(&mut self, term: Term);

    /// The commit index moved to `commit`. Apply up to `min(commit, durable here)`; see
    /// [`crate::Group::applicable`].
    fn committed(&mut self, commit: LogIndex);
    /// Reads that got a round at or below `round` from [`crate::Group::read_index`] or
    /// [`crate::Group::forward_read`] may be served once `index` is applied.
    fn reads_confirmed(&mut self, round: u64, index: LogIndex);
    /// Leadership was lost. Reads waiting for a round fail with `NotLeader`. The outcome of uncommitted
    /// proposals is unknown.
    fn leadership_lost(&mut self, new_term: Term);
    /// A follower lost its leader. Reads from [`crate::Group::forward_read`] fail with `NotLeader`. Does
    /// nothing by default.
    fn forwarded_reads_lost(&mut self) {}
    /// A transfer accepted by [`crate::Group::transfer_leadership`] has ended. Called exactly once per
    /// transfer, unless the process exits. Does nothing by default.
    fn transfer_ended(&mut self, to: NodeId, end: TransferEnd) {
        let _ = (to, end);
    }
    /// Whether [`crate::Group::transfer_to_best`] may choose `node`. A node that is shutting down would only
    /// pass leadership on again. True by default.
    fn takes_leadership(&mut self, node: NodeId) -> bool {
        let _ = node;
        true
    }
    /// The role or the known leader changed.
    fn role_changed(&mut self, role: Role, leader: NodeId, term: Term);
    /// An event was added to [`crate::Group::history`]: for callers that count them. By default nothing
    /// happens.
    fn history_event(&mut self, event: HistoryEvent) {
        let _ = event;
    }

    /// The route and contact state of a node that has no position but sent an important message. By default
    /// there is no route, and the message is ignored.
    fn way_to(&mut self, node: NodeId) -> (Route, bool) {
        let _ = node;
        (Route::NONE, false)
    }

    /// This member needs the term of a node that has no route. Its replica may have been removed, but the
    /// node remembers the last term. Reply with [`crate::Group::on_term_report`]. Does nothing by default.
    fn query_removed_node(&mut self, node: NodeId) {
        let _ = node;
    }

    /// On a leader: the peer core's latest pulse reply on the current connection. `None` by default, which
    /// disables leases.
    fn support(&mut self, from: Route) -> Option<Support> {
        let _ = from;
        None
    }
    /// On a follower: when this core's lease promise to node `to` expires. That is the promised election base
    /// after the latest pulse that was or will be answered under the current epoch. The promise outlives
    /// connections. By default nothing is promised.
    fn promised(&mut self, to: NodeId) -> Moment {
        let _ = to;
        Moment(0)
    }
    /// On a follower: the group has left its leader on node `from`. All further pulse replies to that node's
    /// cores must carry a new support epoch.
    fn withdraw_support(&mut self, from: NodeId) {
        let _ = from;
    }

    /// How many of the entries `first ..= last` fit in `bytes_max`; at least one if the first is in memory.
    /// Called to prepare an append to `to`. Return `Loading` for a congested route too, and call
    /// [`crate::Group::on_entries_loaded`] when it has drained.
    fn fit(&mut self, to: Route, first: LogIndex, last: LogIndex, bytes_max: u32) -> Fit;

    /// The current configuration is now the one at `index`, after an append or a truncation. Call
    /// [`crate::Group::on_route`] and then [`crate::Group::on_contact`] for each member that has a route;
    /// redundant calls are harmless. Does nothing by default.
    fn members_changed(&mut self, index: LogIndex, membership: &Membership) {
        let _ = (index, membership);
    }

    /// The follower `to` needs compacted entries. Send it a snapshot, and report progress with
    /// [`crate::Group::on_snapshot_report`]. Called once per attempt. A transfer in progress may continue if
    /// its snapshot is still recent enough. Does nothing by default.
    fn snapshot_wanted(&mut self, to: NodeId, route: Route, wanted: SnapshotWanted) {
        let _ = (to, route, wanted);
    }
    /// `to` no longer needs the snapshot that [`Sink::snapshot_wanted`] requested. Does nothing by default.
    fn snapshot_unneeded(&mut self, to: NodeId) {
        let _ = to;
    }

    /// Whether this node's writes stalled recently and may stall again. If so, it takes no head start in
    /// elections, even as the preferred leader.
    #[inline(always)]
    fn is_unsteady(&self) -> bool {
        false
    }

    /// For simulators: whether this fault injection point fires, making the group do less at once or act
    /// early. Settings or load could always cause the same behaviour. The default is a compile-time `false`.
    #[inline(always)]
    fn strikes(&mut self, place: &'static str) -> bool {
        let _ = place;
        false
    }
}
