//! Inputs from a group's environment: routes, contact and time.

use crate::role::{Follower, RoleState};
use crate::{Env, Group, Moment, NodeId, Route, Sink};

/// The random part of the election timeout is divided by this when the leader has probably ended.
const HURRIED_SPREAD_DIVISOR: u32 = 4;

impl Group {
    /// Reports that the route to `peer` changed.
    ///
    /// Messages in flight on the old route count as lost: a leader resets the peer to `Probe` and announces
    /// itself. A follower whose route to the leader changed waits to hear from it again, and otherwise
    /// campaigns. A non-voter in contact with the leader keeps following it, because it cannot ask who leads
    /// and an idle leader is silent.
    ///
    /// The group also listens to non-members that have a route, because they may know a newer configuration.
    pub fn on_route<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: NodeId, route: Route) {
        let known = self.peer(peer);
        if route == Route::NONE && !known.is_some_and(|at| self.has_route(at)) {
            return;
        }
        let Some(at) = known.or_else(|| self.add_guest(peer)) else { return };
        // A new route may reuse the old value, so an equal route still counts as a change.
        self.set_route(at, route);
        let waits = self.may_campaign() || route == Route::NONE || !self.alive.contains(at);
        match &mut self.role {
            RoleState::Leader(_) => self.forget_progress(env, at),
            RoleState::Follower(follower) if self.leader == peer && waits => {
                *follower = Follower { heard: false };
                // If contact was lost before the route, the timer is already running.
                let before = if route == Route::NONE { self.deadline } else { Moment::NEVER };
                self.arm_election(env);
                self.deadline = self.deadline.min(before);
            }
            _ => {}
        }
        if self.has_losses() {
            self.ask_term(env, at);
        }
    }

    /// Reports the liveness of `peer`, from the pulses between its core and ours. A peer is in contact if
    /// messages flow both ways, its loop runs and its disk completes writes.
    ///
    /// A follower in contact with its leader has no deadline and refuses votes. When contact ends, it draws a
    /// random election deadline. A leader that loses contact with a quorum steps down.
    pub fn on_contact<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: NodeId, alive: bool) {
        let Some(at) = self.peer(peer) else { return };
        if self.alive.contains(at) == alive {
            return;
        }
        if alive {
            let could_lead = self.may_lead(env.config);
            self.alive.insert(at);
            self.contact_began(env, at, !could_lead && self.may_lead(env.config));
        } else {
            self.alive.remove(at);
            self.contact_ended(env, at);
        }
        self.save(env);
    }

    /// `is_enough` is true if this peer completes a quorum in contact.
    fn contact_began<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize, is_enough: bool) {
        if is_enough {
            // Earlier campaigns had no chance, so they do not count towards the backoff.
            self.cold.failed_campaigns = 0;
        }
        let is_leader_peer = self.leader == self.id(peer);
        match &self.role {
            RoleState::Leader(_) => self.reset_progress(env, peer),
            // The leader was heard before contact began. Now both conditions hold.
            RoleState::Follower(follower) if is_leader_peer && follower.heard => {
                self.deadline = Moment::NEVER
            }
            RoleState::Follower(_) | RoleState::PreCandidate(_)
                if !self.serving_node().is_some()
                    && (self.deadline == Moment::NEVER
                        || self.cold.preferred == self.cold.me
                        || is_enough) =>
            {
                self.draw_earlier_deadline(env);
            }
            // Another peer connected and the leader is still alive, so no deadline is needed.
            RoleState::Follower(follower) if follower.heard && self.is_leader_alive() => {}
            _ if self.deadline == Moment::NEVER => self.arm_election(env),
            _ => {}
        }
    }

    fn is_leader_alive(&self) -> bool {
        self.peer(self.leader).is_some_and(|peer| self.alive.contains(peer))
    }

    /// Shortens a deadline that was drawn without a quorum, or to favour a preferred leader that is now gone.
    fn draw_earlier_deadline<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let before = self.deadline;
        self.arm_first_campaign(env);
        self.deadline = self.deadline.min(before);
    }

    fn contact_ended<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        let is_leader_peer = self.leader == self.id(peer);
        let may_lead = self.may_lead(env.config);
        let was_waited_for = !self.serving_node().is_some() && self.cold.preferred == self.id(peer);
        let (is_renewing, was_serving) = (self.is_renewing(), self.serving_node() == self.id(peer));
        match &mut self.role {
            // Tell the peers that still hear this node, to save them a timeout. Its disk may have stalled, or
            // a link may work in one direction only.
            RoleState::Leader(_) if !may_lead => self.step_down(env),
            RoleState::Candidate(_) if is_renewing && !may_lead => self.step_down(env),
            RoleState::Leader(_) => self.reset_progress(env, peer),
            RoleState::Follower(follower) if is_leader_peer => {
                *follower = Follower { heard: false };
                self.arm_first_campaign(env);
            }
            RoleState::Follower(_) if was_serving => {
                self.become_leaderless_follower(env);
                self.arm_first_campaign(env);
            }
            // The preferred leader is gone and needs no head start.
            RoleState::Follower(_) if was_waited_for => self.draw_earlier_deadline(env),
            _ => {}
        }
    }

    /// Reports that the last connection to the leader's node has closed, after [`Group::on_route`]. That proves nothing, so the
    /// follower keeps its promise ([`Sink::promised`]). It only campaigns sooner afterwards, and only if a mistake is harmless:
    /// members that still hear the leader must refuse its pre-vote.
    #[doc(hidden)]
    pub fn on_leader_disconnected<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.is_following() && env.config.pre_vote && env.config.check_quorum {
            self.hurry_campaign(env, self.deadline);
        }
    }

    /// Reports that the process that this member has followed has certainly ended. Its lease ended with it, so the follower leaves
    /// without waiting for its promise. Call it before any message from that node's next process.
    #[doc(hidden)]
    pub fn on_leader_ended<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.is_following() {
            let before = self.deadline;
            self.become_leaderless_follower(env);
            self.hurry_campaign(env, before);
        }
    }

    fn is_following(&self) -> bool {
        self.leader.is_some() && matches!(self.role, RoleState::Follower(_))
    }

    /// Draws an early deadline, or keeps the one at `latest`. The other followers' promises may end up to one pulse later, and
    /// until then they would refuse.
    fn hurry_campaign<S: Sink>(&mut self, env: &mut Env<'_, S>, latest: Moment) {
        let spread = env.config.election_spread / HURRIED_SPREAD_DIVISOR;
        self.arm_first_campaign_within(env, env.config.heartbeat_interval, spread);
        self.deadline = self.deadline.min(latest);
    }

    /// Handles the deadline. An early call is harmless, and a late one only causes delay.
    pub fn on_deadline<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        self.maybe_ask_again(env);
        if env.now < self.deadline {
            return;
        }
        if self.is_leader() {
            self.on_leader_deadline(env);
        } else if !self.repeat_renewal(env) {
            self.on_election_deadline(env);
        }
        self.save(env);
    }
}
