//! Decides where a call goes next, and when it ends.
//!
//! A call proceeds in rounds with a pause between them. A round asks each node at most once: the presumed leader, the known members,
//! and, if none of them answers, all other nodes. A *confined* call asks no others, and ends with the first round that finds no leader.

use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, NodeId};
use smallvec::SmallVec;

use crate::api::{
    Action, Answer, CallError, CallOutcome, Error, GroupOperation, ReadPolicy, Request, Retry, Special, Wait,
};

/// The feature level from which nodes forward requests.
pub const LEVEL_WITH_FORWARDING: u16 = 5;

/// A list of nodes that needs no allocation for the members of a usual group.
pub type NodeList = SmallVec<[NodeId; 5]>;

const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Every so many rounds all nodes are asked, because the members that answer may be stale.
const SEARCH_EVERY: u32 = 16;
/// How many rounds in a row all nodes must deny the group. One is not enough, because the group may move while they are asked.
const DENIALS_NEEDED: u32 = 2;
/// Each failed attempt halves the wait for changes down to this, so that a call which fails late still ends in time.
const CHANGES_WAIT_MIN: Duration = Duration::from_millis(500);
/// How many splits and merges a call follows.
const HOPS_MAX: u32 = 1024;

/// What this node currently knows about a group.
pub struct View {
    /// This node.
    pub me: NodeId,
    /// It may have a replica.
    pub has_slot: bool,
    /// The leader according to this node's replica, or `NONE`.
    pub leader: NodeId,
    /// The node that served the last call, or `NONE`.
    pub last_served: NodeId,
}

/// What a call does next.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Make an attempt on this node.
    Ask(NodeId),
    /// Wait.
    Pause(Duration),
    /// Give up.
    Fail(Error),
}

/// The search of one call.
pub struct Route {
    /// The group to ask.
    pub group: GroupId,
    pub action: Action,
    /// Nodes that probably have a replica. Those before a `NONE` are near. A `NONE` at each end confines the call.
    members: NodeList,
    /// The leader that the last answer named.
    hint: NodeId,
    round: Round,
    rounds: u32,
    denials: u32,
    hops: u32,
    /// The group that has sent the call here.
    came_from: Option<GroupId>,
    /// An attempt has no answer yet.
    is_in_flight: bool,
    /// An earlier attempt may have taken effect.
    is_in_doubt: bool,
    /// The best explanation if the deadline passes.
    reason: Error,
    pub(super) wait: Wait,
}

#[derive(Default)]
struct Round {
    asked: NodeList,
    /// The node that was asked last is the presumed leader.
    is_at_leader: bool,
    denied: usize,
    has_met_member: bool,
    /// Ends the round with at least this pause.
    pause: Option<Duration>,
}

impl Route {
    pub(super) fn new(group: GroupId, action: Action, members: NodeList) -> Route {
        Route {
            group,
            action,
            members,
            hint: NodeId::NONE,
            round: Round::default(),
            rounds: 0,
            denials: 0,
            hops: 0,
            came_from: None,
            is_in_flight: false,
            is_in_doubt: false,
            reason: Error::Unavailable,
            wait: Wait::Turn,
        }
    }

    /// The route of a request whose group's members are unknown.
    pub fn of(group: GroupId, request: &Request) -> Route {
        Route::new(group, request.action.clone(), NodeList::new())
    }

    /// Names nodes that probably have a replica.
    #[must_use]
    pub fn via(self, members: Vec<NodeId>) -> Route {
        Route { members: members.into(), ..self }
    }

    /// What the next attempt asks.
    pub fn action(&self) -> &Action {
        &self.action
    }

    /// The next step. `nodes` lists the whole cluster.
    pub fn next(&mut self, view: &View, nodes: impl FnOnce() -> Vec<NodeId>) -> Step {
        if self.round.pause.is_none()
            && let Some(node) = self.choose(view, nodes)
        {
            self.round.asked.push(node);
            self.round.is_at_leader = [self.hint, view.leader].contains(&node);
            self.hint = NodeId::NONE;
            return Step::Ask(node);
        }
        let round = std::mem::take(&mut self.round);
        if self.is_confined() && round.pause.is_none() {
            return Step::Fail(self.on_deadline());
        }
        self.denials =
            if round.denied == round.asked.len() && round.pause.is_none() { self.denials + 1 } else { 0 };
        if self.denials >= DENIALS_NEEDED {
            if self.reason != Error::Compacted {
                self.reason = Error::NoSuchGroup;
            }
            // The child of a split may not exist yet.
            if self.hops == 0 {
                return Step::Fail(self.on_deadline());
            }
        } else if self.reason == Error::NoSuchGroup {
            self.reason = Error::Unavailable;
        }
        let backoff = PAUSE_MIN.saturating_mul(2u32.saturating_pow(self.rounds)).min(PAUSE_MAX);
        self.rounds += 1;
        Step::Pause(backoff.max(round.pause.unwrap_or_default()))
    }

    fn choose(&self, view: &View, nodes: impl FnOnce() -> Vec<NodeId>) -> Option<NodeId> {
        let is_new = |node: &NodeId| node.is_some() && !self.round.asked.contains(node);
        if self.is_confined() {
            return [self.hint].iter().chain(&self.members).copied().find(is_new);
        }
        let replica = if view.has_slot { view.me } else { NodeId::NONE };
        let first = match self.action {
            Action::Operate { operation: GroupOperation::Create { ref voters } } => {
                // Always the same node, also for a client that is none.
                return [view.me].iter().chain(voters).copied().find(|node| node.is_some()).filter(is_new);
            }
            Action::Maintain { node } => return Some(node).filter(is_new),
            ref action if action.is_replica_read() => replica,
            _ => NodeId::NONE,
        };
        if let Some(near) = self.near().and_then(|near| [first].iter().chain(near).copied().find(is_new)) {
            return Some(near);
        }
        let likely = [self.hint, first, view.leader, replica, view.last_served];
        likely.iter().chain(&self.members).copied().find(is_new).or_else(|| {
            let searches = !self.round.has_met_member || self.rounds % SEARCH_EVERY == SEARCH_EVERY - 1;
            searches.then(nodes)?.into_iter().find(is_new)
        })
    }

    fn is_confined(&self) -> bool {
        matches!(self.members[..], [NodeId::NONE, _, .., NodeId::NONE])
    }

    /// The nodes to ask first, if the call may be served nearby.
    pub(super) fn near(&self) -> Option<&[NodeId]> {
        let members = self.action.is_replica_read().then_some(&self.members)?;
        members.iter().position(|node| !node.is_some()).map(|end| &members[..end])
    }

    /// Whether the chosen node is the call's first.
    pub fn is_first_attempt(&self) -> bool {
        self.rounds == 0 && self.hops == 0 && self.round.asked.len() == 1
    }

    /// Call this when the request leaves for the chosen node.
    pub fn on_sent(&mut self) {
        self.is_in_flight = true;
    }

    /// Takes the failure of an attempt. Returns an error if that ends the call.
    pub fn on_failure(&mut self, node: NodeId, error: Error) -> Result<(), Error> {
        self.is_in_flight = false;
        self.note_wait(node, error);
        if let Action::Changes { wait, .. } = &mut self.action {
            *wait = (*wait / 2).max(CHANGES_WAIT_MIN).min(*wait);
        }
        match error {
            _ if error != Error::Unavailable && matches!(self.action, Action::Maintain { .. }) => {
                return Err(error);
            }
            _ if error.retry() == Retry::OnlyIfIdempotent => {
                self.is_in_doubt = true;
                if matches!(
                    self.action,
                    Action::Propose
                        | Action::ProposeInTerm { .. }
                        | Action::Change { .. }
                        | Action::Transfer { to: NodeId::NONE }
                ) {
                    return Err(Error::Indeterminate);
                }
            }
            Error::NotLeader { leader } => self.meet(node, leader),
            Error::Busy { retry_after, .. } => {
                self.meet(node, node);
                (self.reason, self.round.pause) = (error, Some(retry_after));
            }
            // The leader's state machine is behind. A local read has chosen how long to wait.
            Error::CommitLagging { .. }
                if !matches!(self.action, Action::Read { policy: ReadPolicy::Local { .. } }) =>
            {
                self.meet(node, node);
                (self.reason, self.round.pause) = (error, Some(PAUSE_MAX));
            }
            // It may have the group to which another node sends the call.
            Error::NoSuchGroup if self.is_confined() => {}
            Error::NoSuchGroup => {
                self.members.retain(|member| *member != node);
                self.round.denied += 1;
            }
            // Another replica may reach further back.
            Error::Compacted => (self.reason, self.round.denied) = (error, self.round.denied + 1),
            Error::Unavailable | Error::Stopped => {}
            Error::NeedsLevel { level: LEVEL_WITH_FORWARDING } if self.round.is_at_leader => {
                return Err(self.unless_in_doubt(error));
            }
            // Another member may serve, and a new cluster gets its level only when its founders meet.
            Error::NeedsLevel { .. } | Error::GroupCorrupt | Error::ApplyFailed(_) | Error::TooStale => {
                self.reason = error
            }
            _ if error == Error::STORE_FULL => {
                self.reason = Error::NoRoom { node, shortage: crate::api::Shortage::Disk }
            }
            Error::ReplicaFailed { .. } => self.reason = Error::ReplicaFailed { node },
            Error::Moved { group } if self.follows_splits() => {
                // A replica that has yet to apply a merge sends the call back to the absorbed group.
                let is_back = self.came_from.replace(self.group) == Some(group) && group != self.group;
                let pause = is_back.then_some(PAUSE_MIN);
                (self.group, self.round) = (group, Round { pause, ..Round::default() });
                self.hops += 1;
                // The parent's leader is the first to campaign in the child.
                self.hint = node;
            }
            Error::UnknownSession { .. } | Error::SessionSequence { .. } | Error::ReplyTooLarge { .. } => {
                return Err(error);
            }
            // An operation's verdict covers its earlier attempts.
            _ if matches!(self.action, Action::Operate { .. }) && error.retry() == Retry::Never => {
                return Err(error);
            }
            _ => return Err(self.unless_in_doubt(error)),
        }
        Ok(())
    }

    fn note_wait(&mut self, node: NodeId, error: Error) {
        self.wait = match (error, self.wait) {
            (Error::NotLeader { leader: NodeId::NONE }, _) => Wait::Election,
            (Error::NotLeader { leader }, _) => Wait::Leader(leader),
            (Error::Busy { why, .. }, _) => Wait::Admission(node, why),
            // A member's answer says more than the silence of another.
            (_, Wait::Election | Wait::Leader(_)) => return,
            _ => Wait::Connection,
        };
    }

    /// What the call waits for, if `node` was asked last.
    pub(super) fn waits_for(&self, node: NodeId) -> Wait {
        let is_running = matches!(self.wait, Wait::Query(_));
        if self.is_in_flight && !is_running { Wait::Answer(node) } else { self.wait }
    }

    /// The result of a call whose time is up.
    pub fn on_deadline(&self) -> Error {
        self.unless_in_doubt(self.reason)
    }

    /// The result of a call that `node` has served.
    pub fn answer(&self, node: NodeId, index: LogIndex, mut reply: Vec<u8>) -> Answer {
        let (kept, age) = match self.action {
            Action::Read { policy } => policy.split_age(&reply),
            _ => (&reply[..], Duration::ZERO),
        };
        reply.truncate(kept.len());
        Answer::from_parts(self.group, node, index, reply, age)
    }

    /// The result of a call that has ended with `error`.
    pub fn failure(&self, error: Error) -> CallError {
        let outcome = match error {
            // A session that has ended cannot tell what an earlier attempt did.
            Error::UnknownSession { .. } | Error::SessionSequence { .. } if self.is_in_doubt => {
                CallOutcome::Unknown
            }
            _ if self.is_in_doubt && matches!(self.action, Action::Operate { .. }) => CallOutcome::Unknown,
            _ => error.outcome(),
        };
        CallError::with_outcome(self.group, error, outcome)
    }

    /// An error that says that nothing was appended must hold for every attempt.
    pub(super) fn unless_in_doubt(&self, error: Error) -> Error {
        let is_read = self.action.is_read();
        if (self.is_in_flight || self.is_in_doubt) && !is_read { Error::Indeterminate } else { error }
    }

    fn meet(&mut self, member: NodeId, leader: NodeId) {
        (self.hint, self.round.has_met_member) = (leader, true);
        if !self.members.contains(&member) && !self.is_confined() {
            self.members.push(member);
        }
    }

    fn follows_splits(&self) -> bool {
        let names_index = matches!(self.action, Action::Read { policy: ReadPolicy::Local { min_index, .. } } if min_index.0 > 0);
        let is_bound = match self.action {
            Action::Command { call } => Special::of(call).is_some(),
            Action::ProposeInTerm { .. } => true,
            ref action => !is_for_data(action),
        };
        self.hops < HOPS_MAX && !names_index && !is_bound
    }
}

/// Whether the group's state machine or its sessions answer it.
pub fn is_for_data(action: &Action) -> bool {
    !matches!(
        action,
        Action::Change { .. }
            | Action::Changes { .. }
            | Action::Operate { .. }
            | Action::Transfer { .. }
            | Action::Maintain { .. }
    )
}

#[cfg(test)]
#[path = "route_tests.rs"]
mod tests;
