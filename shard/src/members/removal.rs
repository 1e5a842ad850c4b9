//! Removed members: how they learn of their removal, and how a removed leader steps down.

use crate::progress::State;
use crate::quorum::PeerSet;
use crate::role::Flags;
use crate::{Env, Group, NodeId, Sink};

impl Group {
    /// Reports that a committed configuration, which is not in this log, has retired this replica. It stops
    /// leading and following. The caller drops it once it has no operations in flight.
    pub fn on_removed<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.withdraw_lease_support(env);
        self.become_follower(env, self.term, NodeId::NONE);
        self.deadline = crate::Moment::NEVER;
        self.save(env);
    }

    /// Steps down after committing this leader's own removal. A voter with the whole log is told to campaign
    /// at once.
    pub(super) fn resign<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        for peer in 0..self.peers() {
            self.send_heartbeat(env, peer);
        }
        let is_equal = |&peer: &usize| {
            self.is_voter(peer)
                && self.is_reachable(env.config, peer)
                && self.progress(peer).is_some_and(|progress| progress.matched == self.tail.last)
        };
        if let Some(peer) = (0..self.peers()).find(is_equal) {
            env.sink.timeout_now(self.route(peer), crate::TimeoutNow { term: self.term });
        }
        self.become_follower(env, self.term, NodeId::NONE);
        self.seek_leader(env);
        self.save(env);
    }

    /// Sends a pre-vote that cannot win. It shows former followers that this node has stepped down, and
    /// prompts the current leader to announce itself.
    pub(crate) fn seek_leader<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.request_votes(env, true, false);
        self.arm_election(env);
    }

    /// Stops replicating to removed members that know of their removal or cannot be notified.
    pub(super) fn release_departing<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let index = self.membership_index();
        let before = self.cold.members.departing;
        for peer in before.iter() {
            let progress = self.progress(peer).copied();
            let knows = progress.is_some_and(|progress| progress.matched >= index);
            let is_lost = progress.is_none_or(|progress| progress.state == State::Snapshot);
            if knows {
                self.send_heartbeat(env, peer);
            }
            if knows || is_lost || !self.is_reachable(env.config, peer) {
                self.cold.members.departing.remove(peer);
            }
        }
        if self.cold.members.departing != before {
            self.assign_positions();
        }
    }

    /// A non-member that requests votes has missed its removal. Send it the log until it finds out.
    pub(crate) fn notify_removed<S: Sink>(&mut self, env: &mut Env<'_, S>, node: NodeId) {
        if let Some(peer) = self.peer(node).filter(|&peer| peer >= self.peers()) {
            self.cold.members.departing.insert(peer);
            self.assign_positions();
            if let Some(peer) = self.peer(node) {
                self.reset_progress(env, peer);
            }
        }
    }

    /// Whether a peer has been removed but still receives the log.
    pub(crate) fn is_departing(&self, peer: usize) -> bool {
        self.flags.has(Flags::SLOW_PATH) && self.cold.members.departing.contains(peer)
    }

    /// Clears the departing peers when this member becomes the leader.
    pub(crate) fn clear_departing(&mut self) {
        if !self.cold.members.departing.is_empty() {
            self.cold.members.departing = PeerSet::EMPTY;
            self.assign_positions();
        }
    }
}
