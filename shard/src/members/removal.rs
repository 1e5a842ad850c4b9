//! Removed members: how they learn of their removal, and how a removed leader steps down.

use std::cmp::Reverse;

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

    /// Whether this leader has appended a configuration in which it has no vote. It steps down as soon as that is committed, and
    /// may never learn what became of later entries.
    #[doc(hidden)]
    #[inline]
    pub fn is_resigning(&self) -> bool {
        self.flags.has(Flags::SLOW_PATH) && self.is_leader() && !self.membership().is_voter(self.cold.me)
    }

    /// Steps down after committing this leader's own removal. The voter with the longest log is told to campaign
    /// at once.
    pub(super) fn resign<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        for peer in 0..self.peers() {
            self.send_heartbeat(env, peer);
        }
        // Under load no voter has acknowledged the whole log, but the rest is usually on its way. The target of a transfer may have
        // its order already, and a second candidate would split the vote.
        let voters =
            (0..self.peers()).filter(|&peer| self.is_voter(peer) && self.is_reachable(env.config, peer));
        let successor = voters.max_by_key(|&peer| {
            let matched = self.progress(peer).map(|progress| progress.matched);
            (matched, self.transferring() == Some(self.id(peer)), Reverse(peer))
        });
        if let Some(peer) = successor {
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
    #[inline]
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

#[cfg(test)]
mod tests {
    use crate::testing::LeaderOfThree;
    use crate::{MemberStep, MembershipChange, NodeId, Route};

    #[test]
    fn a_removed_leader_names_a_successor_although_a_write_is_in_flight() {
        let mut led = LeaderOfThree::of_three();
        let change = MembershipChange::of(&[MemberStep::Remove(NodeId(1))]);
        led.step(|group, env| group.change_membership(env, &change)).expect("it leads");
        while led.group.is_leader() {
            let index = led.group.membership_index().0;
            assert!(led.propose().is_ok() && led.group.last_index().0 < 10);
            led.flush();
            led.durable(index);
            led.matched(2, index);
            led.matched(3, index);
        }
        assert_eq!(led.outputs.orders, [Route(2)]);
    }
}
