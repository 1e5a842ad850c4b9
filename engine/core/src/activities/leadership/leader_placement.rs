//! Moving leaders to their preferred nodes, and away from a node that is stopping, drained or unable to lead.
//!
//! A group whose snapshots fail here grows until its log reaches the limit. It is then led elsewhere, and this member declines to lead it until
//! a snapshot succeeds.

use std::time::Duration;

use logdrive_shard::{Group, Moment, NodeId};

use super::handler::LeadershipHandler;
use crate::activities::snapshots::retention::nodes_catching_up;
use crate::consensus::fitness::{chosen_leader, is_misplaced, is_stuck, queue_all_leaders, seeks_successor};
use crate::consensus::pulses::pulse_all;
use crate::consensus::step::end_step;
use crate::ids::Slot;
use crate::mutant;
use crate::owners::leadership::balancer::{Balancer, DECLINED_MAX, DECLINED_URGENT};
use crate::owners::leadership::elections::ElectionCause;
use crate::owners::leadership::eligibility::CAUGHT_UP_AFTER;
use crate::owners::peers::Peers;
use crate::owners::peers::link::Link;
use crate::parts::Parts;

impl LeadershipHandler<'_> {
    pub(crate) fn on_campaign(&mut self, slot: Slot) {
        let slot = slot.0;
        if (slot as usize) < self.rafts.len() {
            self.parts.elections.set_cause(slot, ElectionCause::Operator);
            self.rafts.step(self.parts, slot, |group, env| group.campaign(env));
            end_step(self.parts, self.rafts, slot);
        }
    }

    pub(crate) fn on_drain(&mut self, draining: bool) {
        if !self.parts.eligibility.set_draining(draining) {
            return;
        }
        // Tell the peers at once, so that none of them transfers a leader to a draining node.
        pulse_all(self.parts);
        if draining {
            queue_all_leaders(self.parts, self.rafts);
        }
    }

    pub(crate) fn on_hand_over(&mut self) {
        self.parts.eligibility.begin_hand_over();
        queue_all_leaders(self.parts, self.rafts);
    }

    pub(crate) fn balance_when_due(&mut self) {
        if self.parts.now < self.parts.balancer.next_round() {
            return;
        }
        let snapshot_receivers = nodes_catching_up(self.rafts, self.snapshots, self.parts.now);
        let urgent = self.parts.sheds_leaders();
        for _ in 0..self.parts.balancer.begin_round(self.parts.now, self.rafts, snapshot_receivers, urgent) {
            let Some(slot) = self.parts.balancer.begin_check(urgent) else { break };
            let is_misplaced = is_misplaced(self.parts, self.rafts, slot);
            if is_misplaced && let Some(to) = self.choose_successor(slot) {
                self.proposal_handler().flush_waiting(slot);
                self.start_move(slot, to);
            }
            self.parts.balancer.end_check(&mut self.parts.groups, slot, is_misplaced);
        }
        self.parts.balancer.end_round(self.parts.now);
    }

    /// The preferred node or, if this node must give up the group, any node that could take over at once.
    fn choose_successor(&self, slot: u32) -> Option<NodeId> {
        let group = &self.rafts[slot as usize];
        if group.transferring().is_some() {
            return None;
        }
        let parts = &*self.parts;
        let must_go = parts.sheds_leaders() || parts.repairs.is_damaged(slot) || is_stuck(parts, slot);
        let successor = must_go.then(|| self.urgent_successor(slot)).flatten();
        if seeks_successor(parts, self.rafts, slot) {
            successor.or_else(|| self.successor_of_stopped(slot))
        } else if !must_go && (parts.settings.balance_leaders || chosen_leader(group).is_some()) {
            ready_preferred_leader(parts, self.rafts, slot)
        } else {
            successor
        }
    }

    fn urgent_successor(&self, slot: u32) -> Option<NodeId> {
        let (parts, group) = (&*self.parts, &self.rafts[slot as usize]);
        let has_declined = |node: NodeId| parts.balancer.has_declined(parts.now, slot, node, DECLINED_URGENT);
        let is_wanted = parts.peers.iter().any(Link::takes_leaders);
        let best = is_wanted.then(|| best_successor(parts, self.rafts, Slot(slot), has_declined)).flatten();
        // If the group would otherwise stand still, a successor that is full, draining or has declined is better than none.
        let stands_still =
            parts.eligibility.is_handing_over() || group.holds_up_followers() || parts.is_quarantined(slot);
        if best.is_some() || !stands_still {
            return best;
        }
        let is_able =
            |node: &NodeId| group.peer_caught_up(*node) && !parts.problems.is_quarantined(slot, *node);
        group.membership().members().filter(is_able).min_by_key(|node| has_declined(*node))
    }

    /// A stopped leader serves nothing. So a voter that is full, draining or behind in other groups will do if there is no other: it still
    /// serves reads. One that has declined is asked again, because it may resume without a word.
    fn successor_of_stopped(&self, slot: u32) -> Option<NodeId> {
        let (parts, group) = (&*self.parts, &self.rafts[slot as usize]);
        let able = group.membership().members().filter(|node| {
            group.peer_caught_up(*node)
                && !parts.balancer.has_declined(parts.now, slot, *node, DECLINED_URGENT)
        });
        let is_busy = |node| {
            !is_ready(&parts.peers, &parts.balancer, parts.now, slot, node, parts.config.election_base)
        };
        able.min_by_key(|node| (is_busy(*node), !parts.peers.takes_leadership(slot, *node)))
    }

    fn start_move(&mut self, slot: u32, to: NodeId) {
        let begun =
            self.rafts.step(self.parts, slot, |group, env| group.transfer_leadership(env, to)).is_ok();
        end_step(self.parts, self.rafts, slot);
        if begun {
            self.parts.balancer.on_transfer_begun(slot, to);
        }
    }
}

/// A voter that could take over at once and is not excluded: the preferred leader if possible, otherwise the one with the
/// longest log.
fn best_successor(
    parts: &Parts,
    rafts: &[Group],
    slot: Slot,
    excludes: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let group = &rafts[slot.0 as usize];
    let able = |node: NodeId| {
        parts.peers.takes_leadership(slot.0, node)
            && group.peer_caught_up(node)
            && !excludes(node)
            && !parts.problems.is_quarantined(slot.0, node)
    };
    let preferred = parts.balancer.preferred(slot.0);
    if preferred.is_some() && able(preferred) {
        return Some(preferred);
    }
    let peers = group.report().peers;
    peers.iter().filter(|peer| able(peer.node)).max_by_key(|peer| peer.matched).map(|peer| peer.node)
}

/// Whether a node has been in contact for `connected_for` and has caught up. Until then it is busy, and a node that has just
/// started is bound by its earlier promises for one election timeout.
fn is_ready(
    peers: &Peers,
    balancer: &Balancer,
    now: Moment,
    slot: u32,
    node: NodeId,
    connected_for: Duration,
) -> bool {
    if mutant::LEADS_BEHIND.on() {
        return true;
    }
    balancer.is_ready(now, node, connected_for) && !peers.is_behind(slot, node)
}

/// The preferred leader, if the group can be transferred to it now.
fn ready_preferred_leader(parts: &Parts, rafts: &[Group], slot: u32) -> Option<NodeId> {
    let (now, preferred) = (parts.now, parts.balancer.preferred(slot));
    let may_lead = is_ready(&parts.peers, &parts.balancer, parts.now, slot, preferred, CAUGHT_UP_AFTER)
        && parts.peers.takes_leadership(slot, preferred)
        && rafts[slot as usize].peer_caught_up(preferred)
        && !parts.problems.is_quarantined(slot, preferred)
        && !parts.balancer.has_declined(now, slot, preferred, DECLINED_MAX);
    may_lead.then_some(preferred)
}
