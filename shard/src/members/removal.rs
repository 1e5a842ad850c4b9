//! Removed members: how they learn of their removal, and how a removed leader steps down.

use crate::progress::State;
use crate::quorum::PeerSet;
use crate::role::Flags;
use crate::{Env, Group, NodeId, Sink};

impl Group {
    /// A committed configuration that this replica does not have has buried it: it leads and follows no more. Its caller gives it up as soon as nothing
    /// of it is on its way.
    pub fn on_removed<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.withdraw_lease_support(env);
        self.become_follower(env, self.term, NodeId::NONE);
        self.deadline = crate::Moment::NEVER;
        self.save(env);
    }

    /// A leader that was removed has committed that: whoever has the whole log may campaign at once, and this node leads no more.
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

    /// Who asks for votes in a later term does not lead the one it led: so the others learn it. And whoever leads answers that it
    /// does.
    pub(crate) fn seek_leader<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.request_votes(env, true, false);
        self.arm_election(env);
    }

    /// Lets removed members go that know of it, or cannot be told.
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

    /// A node that is no member asks for votes: it does not know that it was removed, so it is sent the log until it does.
    pub(crate) fn notify_removed<S: Sink>(&mut self, env: &mut Env<'_, S>, node: NodeId) {
        if let Some(peer) = self.peer(node).filter(|&peer| peer >= self.peers()) {
            self.cold.members.departing.insert(peer);
            self.assign_positions();
            if let Some(peer) = self.peer(node) {
                self.reset_progress(env, peer);
            }
        }
    }

    /// Whether a peer is no member, and still sent to.
    pub(crate) fn is_departing(&self, peer: usize) -> bool {
        self.flags.has(Flags::SLOW_PATH) && self.cold.members.departing.contains(peer)
    }

    /// A new leadership begins: nobody parts from it yet.
    pub(crate) fn clear_departing(&mut self) {
        if !self.cold.members.departing.is_empty() {
            self.cold.members.departing = PeerSet::EMPTY;
            self.assign_positions();
        }
    }
}
