//! Moving leaders to their preferred nodes, and away from a node that is stopping, drained or unable to lead.
//!
//! A group whose snapshots fail here grows until its log reaches the limit. It is then led elsewhere, and this member declines to lead it until
//! a snapshot succeeds.

use std::time::Duration;

use logdrive_shard::{LogIndex, NodeId};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::base::slot::SlotFlags;
use crate::core::leadership::balancer::{DECLINED_MAX, DECLINED_URGENT};
use crate::core::leadership::elections::ElectionCause;
use crate::core::leadership::eligibility::CAUGHT_UP_AFTER;
use crate::core::peers::link::Link;
use crate::core::state::Core;
use crate::ids::Slot;
use crate::mutant;

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(in crate::core) fn on_campaign(&mut self, slot: Slot) {
        let slot = slot.0;
        if (slot as usize) < self.raft.len() {
            self.parts.elections.set_cause(slot, ElectionCause::Operator);
            self.step(slot, |group, env| group.campaign(env));
            self.end_step(slot);
        }
    }

    /// A voter that could take over at once and is not excluded: the preferred leader if possible, otherwise the one with the
    /// longest log.
    fn best_successor(&self, slot: Slot, excludes: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let group = &self.raft[slot.0 as usize];
        let able = |node: NodeId| {
            self.parts.peers.takes_leadership(slot.0, node) && group.peer_caught_up(node) && !excludes(node)
        };
        let preferred = self.parts.balancer.preferred(slot.0);
        if preferred.is_some() && able(preferred) {
            return Some(preferred);
        }
        let peers = group.report().peers;
        peers.iter().filter(|peer| able(peer.node)).max_by_key(|peer| peer.matched).map(|peer| peer.node)
    }

    pub(in crate::core) fn on_drain(&mut self, draining: bool) {
        if !self.parts.eligibility.set_draining(draining) {
            return;
        }
        // Tell the peers at once, so that none of them transfers a leader to a draining node.
        self.pulse_all();
        if draining {
            self.queue_all_leaders();
        }
    }

    /// Starts to move all leaders away, and tells the peers at once.
    pub(super) fn shed_leaders(&mut self) {
        self.pulse_all();
        self.queue_all_leaders();
    }

    pub(in crate::core) fn on_hand_over(&mut self) {
        self.parts.eligibility.begin_hand_over();
        self.queue_all_leaders();
    }

    /// Queues every group that is led here for a transfer.
    fn queue_all_leaders(&mut self) {
        self.parts.balancer.queue_all(&mut self.parts.groups, &self.raft, self.parts.now);
    }

    /// Whether this node is about to stop and no longer leads anything. It then reports itself unhealthy, so that no peer transfers
    /// a leader back.
    pub(super) fn has_handed_over(&self) -> bool {
        self.parts.eligibility.is_handing_over() && self.parts.balancer.is_idle()
    }

    pub(in crate::core) fn balance_when_due(&mut self) {
        if self.parts.now < self.parts.balancer.next_round() {
            return;
        }
        let snapshot_receivers = self.snapshots.snapshot_receivers().chain(self.resuming_nodes()).collect();
        let urgent = self.parts.sheds_leaders();
        for _ in 0..self.parts.balancer.begin_round(self.parts.now, &self.raft, snapshot_receivers, urgent) {
            let Some(slot) = self.parts.balancer.begin_check(urgent) else { break };
            let is_misplaced = self.is_misplaced(slot);
            if is_misplaced {
                self.maybe_transfer(slot);
            }
            self.parts.balancer.end_check(&mut self.parts.groups, slot, is_misplaced);
        }
        self.parts.balancer.end_round(self.parts.now);
    }

    fn is_misplaced(&self, slot: u32) -> bool {
        let preferred = self.parts.balancer.preferred(slot);
        let elsewhere = preferred.is_some() && preferred != self.parts.me;
        let unfit = self.parts.repairs.is_damaged(slot) || self.is_stuck(slot) || self.seeks_successor(slot);
        self.raft[slot as usize].is_leader() && (elsewhere || unfit || self.parts.sheds_leaders())
    }

    /// Begins a transfer to the preferred node or, if this node must give up the group, to any node that could take over at once.
    fn maybe_transfer(&mut self, slot: u32) {
        let group = &self.raft[slot as usize];
        let nobody_wants = !self.parts.peers.iter().any(Link::takes_leaders);
        // If the group would otherwise stand still, a successor that is full, draining or has declined is better than none.
        let anybody_will_do = self.parts.eligibility.is_handing_over() || group.holds_up_followers();
        if group.transferring().is_some() || (nobody_wants && !anybody_will_do) {
            return;
        }
        let has_declined =
            |node: NodeId| self.parts.balancer.has_declined(self.parts.now, slot, node, DECLINED_URGENT);
        let must_go =
            self.parts.sheds_leaders() || self.parts.repairs.is_damaged(slot) || self.is_stuck(slot);
        let to = if must_go {
            let best = self.best_successor(Slot(slot), has_declined);
            let anybody = || {
                let able = group.membership().members().filter(|node| group.peer_caught_up(*node));
                able.min_by_key(|node| has_declined(*node))
            };
            best.or_else(|| anybody_will_do.then(anybody).flatten())
        } else if self.seeks_successor(slot) {
            let able = |node: &NodeId| {
                self.is_ready(slot, *node, self.config.election_base)
                    && self.parts.peers.takes_leadership(slot, *node)
                    && group.peer_caught_up(*node)
            };
            group.membership().members().find(|node| able(node) && self.guard.may_ask(slot, *node))
        } else if self.parts.settings.balance_leaders {
            self.ready_preferred_leader(slot)
        } else {
            None
        };
        let Some(to) = to else { return };
        let begun = self.step(slot, |group, env| group.transfer_leadership(env, to)).is_ok();
        self.end_step(slot);
        if begun {
            self.parts.balancer.on_transfer_begun(slot, to);
            self.guard.asked(slot, to);
        }
    }

    /// Whether a node has been in contact for `connected_for` and has caught up. Until then it is busy, and a node that has just
    /// started is bound by its earlier promises for one election timeout.
    fn is_ready(&self, slot: u32, node: NodeId, connected_for: Duration) -> bool {
        if mutant::LEADS_BEHIND.on() {
            return true;
        }
        self.parts.balancer.is_ready(self.parts.now, node, connected_for)
            && !self.parts.peers.is_behind(slot, node)
    }

    /// The preferred leader, if the group can be transferred to it now.
    fn ready_preferred_leader(&self, slot: u32) -> Option<NodeId> {
        let (now, preferred) = (self.parts.now, self.parts.balancer.preferred(slot));
        let may_lead = self.is_ready(slot, preferred, CAUGHT_UP_AFTER)
            && self.parts.peers.takes_leadership(slot, preferred)
            && self.raft[slot as usize].peer_caught_up(preferred)
            && !self.parts.balancer.has_declined(now, slot, preferred, DECLINED_MAX);
        may_lead.then_some(preferred)
    }

    /// Chooses the preferred leader round-robin among the voters with the highest priority, as when the groups were founded.
    pub(in crate::core) fn update_preferred_leader(&mut self, slot: u32) {
        let at = slot as usize;
        let group = &mut self.raft[at];
        let membership = group.membership();
        // For the founding configuration, the setup names the preferred leader.
        let is_founding = group.membership_index() == LogIndex(0);
        if is_founding || membership.is_joint() || membership.voters().is_empty() {
            return;
        }
        let voters = self.parts.settings.most_wanted(membership.voters());
        let turn = self.parts.groups.id(slot).0.wrapping_sub(1) % voters.len() as u64;
        let preferred = voters[turn as usize];
        if !self.parts.balancer.prefer(slot, preferred) {
            return;
        }
        group.prefer(preferred);
        self.maybe_misplaced(slot);
    }

    /// Queues a group that is led here and should not be.
    pub(in crate::core) fn maybe_misplaced(&mut self, slot: u32) {
        if self.is_misplaced(slot) {
            self.parts.balancer.queue(&mut self.parts.groups, slot);
        }
    }

    /// Whether a group takes no proposals here because its snapshots fail or its store is loading one, or is damaged in the store.
    pub(super) fn is_stuck(&self, slot: u32) -> bool {
        let is_full = self.parts.groups[slot].flags.has(SlotFlags::LOG_FULL);
        (is_full && (self.snapshots.has_failed(slot) || self.is_restoring(slot)))
            || self.is_store_damaged(slot)
    }
}
