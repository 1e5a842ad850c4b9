//! Where each group's leader belongs, which groups are led in the wrong place, and the transfers that move them.
//!
//! A misplaced group is queued when this node becomes its leader. A bounded part of the queue is checked a few times per second. Groups that
//! are in the right place cost nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use logdrive_shard::{Group, Moment, NodeId};

use super::eligibility::CAUGHT_UP_AFTER;
use crate::base::options::GroupSetup;
use crate::base::slot::{SlotFlags, put};
use crate::owners::groups::Groups;

/// The time between rounds.
const INTERVAL: Duration = Duration::from_millis(100);
/// The most groups checked in one round.
const CHECKS_PER_ROUND_MAX: usize = 1024;
/// The most transfers in progress.
const MOVES_MAX: usize = 32;
/// The most transfers in progress while the core sheds all its leaders.
const HAND_OVERS_MAX: usize = 1024;
/// The first backoff for a node that declined a group or gave it back. It doubles each time.
const DECLINED_MIN: Duration = Duration::from_secs(1);
/// The longest backoff.
pub(crate) const DECLINED_MAX: Duration = Duration::from_secs(600);
/// The longest backoff if this node cannot lead the group: the others may recover at any moment.
pub(crate) const DECLINED_URGENT: Duration = Duration::from_secs(5);

/// The backoff for a node that declined a group or gave it back. A group accepts no proposals during a transfer, so transfers must
/// not repeat endlessly, as they could when nodes with different settings disagree on who should lead.
#[derive(Clone, Copy, Debug)]
struct Declined {
    at: Moment,
    pause: Duration,
}

impl Declined {
    /// Whether this is recent enough to double the next backoff.
    fn counts(&self, now: Moment) -> bool {
        now < self.at.after(self.pause * 4)
    }
}

/// The placement of a core's leaders.
#[derive(Debug)]
pub(crate) struct Balancer {
    /// By slot: the node that should lead.
    preferred: Vec<NodeId>,
    /// By slot: whether the group has a preferred leader, or will once its members are known.
    prefers: Vec<bool>,
    /// The groups up to this id have their leaders spread over the cores.
    pub(crate) spread: u64,
    /// Groups that are led here and should not be; see [`SlotFlags::MISPLACED`].
    misplaced: VecDeque<u32>,
    next: Moment,
    /// Transfers in progress: slot and target.
    transfers: Vec<(u32, NodeId)>,
    /// By slot and node.
    declined: BTreeMap<(u32, NodeId), Declined>,
    /// When each node last connected or regained contact.
    connected: BTreeMap<NodeId, Moment>,
    /// When each node last needed a snapshot from this core. It may not know that it is behind, and it reports the entries that
    /// follow the snapshot only with its next pulse.
    needed_snapshot: BTreeMap<NodeId, Moment>,
}

impl Balancer {
    pub(crate) fn new(groups: &[GroupSetup]) -> Balancer {
        let prefers = |group: &GroupSetup| group.preferred_leader.is_some() || group.founders.is_empty();
        Balancer {
            preferred: groups.iter().map(|group| group.preferred_leader).collect(),
            prefers: groups.iter().map(prefers).collect(),
            spread: 0,
            misplaced: VecDeque::new(),
            next: Moment(0),
            transfers: Vec::new(),
            declined: BTreeMap::new(),
            connected: BTreeMap::new(),
            needed_snapshot: BTreeMap::new(),
        }
    }

    /// Starts the slot of a dynamic group.
    pub(crate) fn add_slot(&mut self, slot: u32, preferred: NodeId) {
        put(&mut self.preferred, slot, preferred);
        put(&mut self.prefers, slot, true);
        self.forget_declines(slot);
    }

    /// Lets a group be offered to any node at once.
    pub(crate) fn forget_declines(&mut self, slot: u32) {
        while let Some((&key, _)) = self.declined.range((slot, NodeId::NONE)..(slot + 1, NodeId::NONE)).next()
        {
            self.declined.remove(&key);
        }
    }

    /// Starts the backoff after a transfer, whether or not it succeeded.
    fn note_transfer(&mut self, now: Moment, slot: u32, to: NodeId) {
        let before = self.declined.get(&(slot, to)).filter(|before| before.counts(now));
        let pause = before.map_or(DECLINED_MIN, |declined| (declined.pause * 2).min(DECLINED_MAX));
        self.declined.insert((slot, to), Declined { at: now, pause });
    }

    pub(crate) fn has_declined(&self, now: Moment, slot: u32, to: NodeId, pause_max: Duration) -> bool {
        let declined = self.declined.get(&(slot, to));
        declined.is_some_and(|declined| now < declined.at.after(declined.pause.min(pause_max)))
    }

    /// A node has connected. It may now be able to lead groups that it declined, and it may be far behind.
    pub(crate) fn on_node_connected(&mut self, now: Moment, node: NodeId) {
        self.declined.retain(|(_, to), _| *to != node);
        self.on_contact(now, node);
    }

    /// A member that had stopped can lead again.
    pub(crate) fn on_member_resumed(&mut self, slot: u32, node: NodeId) {
        self.declined.remove(&(slot, node));
    }

    /// A node has regained contact. A paused process has missed as much as a restarted one, and does not know it yet.
    pub(crate) fn on_contact(&mut self, now: Moment, node: NodeId) {
        self.connected.insert(node, now);
    }

    /// The node that should lead a group; `NONE` if there is no preference.
    pub(crate) fn preferred(&self, slot: u32) -> NodeId {
        self.preferred[slot as usize]
    }

    /// Prefers the leader that was `chosen` for a group, or else the one whose turn it is, unless the group was set up without one.
    /// Returns it if it has changed.
    pub(crate) fn prefer(&mut self, slot: u32, chosen: Option<NodeId>, in_turn: NodeId) -> Option<NodeId> {
        let node = chosen.unwrap_or(if self.prefers[slot as usize] { in_turn } else { NodeId::NONE });
        (std::mem::replace(&mut self.preferred[slot as usize], node) != node).then_some(node)
    }

    pub(crate) fn clear_preferred(&mut self, slot: u32) {
        self.preferred[slot as usize] = NodeId::NONE;
    }

    /// Queues a group that is led here and should not be.
    pub(crate) fn queue(&mut self, groups: &mut Groups, slot: u32) {
        if groups[slot].flags.set(SlotFlags::MISPLACED) {
            self.misplaced.push_back(slot);
        }
    }

    /// Queues every group that is led here, and makes the next round due now.
    pub(crate) fn queue_all(&mut self, groups: &mut Groups, raft: &[Group], now: Moment) {
        self.next = now;
        for (slot, _) in (0..).zip(raft).filter(|(_, group)| group.is_leader()) {
            self.queue(groups, slot);
        }
    }

    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.misplaced.is_empty() && self.transfers.is_empty()
    }

    #[inline]
    pub(crate) fn next_round(&self) -> Moment {
        if self.is_idle() { Moment::NEVER } else { self.next }
    }

    /// Notes the transfers that have ended, and returns how many groups to check. `urgent`: the core sheds all its leaders.
    pub(crate) fn begin_round(
        &mut self,
        now: Moment,
        raft: &[Group],
        snapshot_receivers: BTreeSet<NodeId>,
        urgent: bool,
    ) -> usize {
        self.next = now.after(INTERVAL);
        self.needed_snapshot.extend(snapshot_receivers.into_iter().map(|node| (node, now)));
        for at in (0..self.transfers.len()).rev() {
            let (slot, to) = self.transfers[at];
            let group = &raft[slot as usize];
            if group.is_leader() && group.transferring().is_some() {
                continue;
            }
            self.transfers.swap_remove(at);
            self.note_transfer(now, slot, to);
        }
        if urgent { self.misplaced.len() } else { self.misplaced.len().min(CHECKS_PER_ROUND_MAX) }
    }

    /// The next group to check, unless too many transfers are in progress. Follow it with [`Balancer::end_check`].
    pub(crate) fn begin_check(&mut self, urgent: bool) -> Option<u32> {
        let transfers_max = if urgent { HAND_OVERS_MAX } else { MOVES_MAX };
        if self.transfers.len() >= transfers_max { None } else { self.misplaced.pop_front() }
    }

    /// A misplaced group stays in the queue until another node leads it.
    pub(crate) fn end_check(&mut self, groups: &mut Groups, slot: u32, is_misplaced: bool) {
        if is_misplaced {
            self.misplaced.push_back(slot);
        } else {
            groups[slot].flags.clear(SlotFlags::MISPLACED);
        }
    }

    pub(crate) fn end_round(&mut self, now: Moment) {
        if self.is_idle() {
            self.declined.retain(|_, declined| declined.counts(now));
        }
    }

    pub(crate) fn on_transfer_begun(&mut self, slot: u32, to: NodeId) {
        self.transfers.push((slot, to));
    }

    /// Whether a node has been in contact for at least `connected_for`, and has needed no snapshot from this core lately.
    pub(crate) fn is_ready(&self, now: Moment, node: NodeId, connected_for: Duration) -> bool {
        let is_new = self
            .connected
            .get(&node)
            .is_some_and(|since| now < since.after(connected_for.max(CAUGHT_UP_AFTER)));
        !is_new && self.needed_snapshot.get(&node).is_none_or(|at| now >= at.after(CAUGHT_UP_AFTER))
    }
}
