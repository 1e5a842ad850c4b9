//! Leaders to where they belong, and away from a node that stops or is drained.
//!
//! A group that is led here and should be led elsewhere is put in a queue when it gets its leader; a few times a second a
//! bounded number of them is looked at. Groups that are in place cost nothing.
//!
//! **A node that comes back** gets its leaders when it is level. While it catches up, its disk and its core are busy with what it missed, and
//! whatever it led would wait for that. It knows best: an append that says that more is committed than it brings is one of many, and a
//! snapshot goes to members that appends cannot help. As long as either comes to any of its groups, its pulses say that it is behind
//! ([`Io::is_behind`]). Whoever must give a group away does not mind.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{LogIndex, Moment, NodeId};
use logdrive_wal::Disk;

use super::lane::Flags;
use super::links::Link;
use super::step::Io;
use super::{Core, Slot};
use crate::api::StateMachine;
use crate::mutant;

/// How often the queue is looked at.
const INTERVAL: Duration = Duration::from_millis(100);
/// Groups looked at each time.
const LOOKED_AT_MAX: usize = 1024;
/// Transfers under way.
const TRANSFERS_MAX: usize = 32;
/// Transfers under way when the node is about to stop.
const HAND_OVERS_MAX: usize = 1024;

/// How long a node that did not take a group over, or did not keep it, is left alone the first time; twice as long each time after that.
const DECLINED_MIN: Duration = Duration::from_secs(1);
/// The longest.
const DECLINED_MAX: Duration = Duration::from_secs(600);
/// The longest where this node cannot lead the group: others may be able to as soon as their trouble has ended.
const DECLINED_URGENT: Duration = Duration::from_secs(5);

/// So long a node must have been in contact at least, and so long nothing must have told it that it is behind, before it is given leaders.
const LEVEL_FOR: Duration = Duration::from_millis(500);

/// A node that did not take over the group that it should lead, or had it and gave it back. While a transfer is under way the group takes no
/// proposals, so it is not tried over and over: nodes whose settings differ may not agree on who should lead.
#[derive(Clone, Copy, Debug)]
struct Declined {
    at: Moment,
    pause: Duration,
}

impl Declined {
    /// Whether the next pause is a longer one.
    fn counts(&self, now: Moment) -> bool {
        now < self.at.after(self.pause * 4)
    }
}

/// State of the balancing.
#[derive(Debug)]
pub(super) struct Balance {
    next: Moment,
    /// Under way: which group, to whom.
    transfers: Vec<(u32, NodeId)>,
    /// By slot and node.
    declined: BTreeMap<(u32, NodeId), Declined>,
    /// When each node was connected, or heard again, last.
    connected: BTreeMap<NodeId, Moment>,
    /// Nodes that this core brings up with snapshots, or is about to. They may have heard of nothing that they lack.
    brought_up: BTreeSet<NodeId>,
}

impl Balance {
    pub(super) fn new() -> Balance {
        Balance {
            next: Moment(0),
            transfers: Vec::new(),
            declined: BTreeMap::new(),
            connected: BTreeMap::new(),
            brought_up: BTreeSet::new(),
        }
    }

    /// A transfer has ended, one way or the other: the next one to this node has to wait.
    fn note_transfer(&mut self, now: Moment, slot: u32, to: NodeId) {
        let before = self.declined.get(&(slot, to)).filter(|before| before.counts(now));
        let pause = before.map_or(DECLINED_MIN, |declined| (declined.pause * 2).min(DECLINED_MAX));
        self.declined.insert((slot, to), Declined { at: now, pause });
    }

    fn has_declined(&self, now: Moment, slot: u32, to: NodeId, pause_max: Duration) -> bool {
        let declined = self.declined.get(&(slot, to));
        declined.is_some_and(|declined| now < declined.at.after(declined.pause.min(pause_max)))
    }

    /// A node is connected anew: it may be able to lead what it did not take, and may have missed a lot.
    pub(super) fn ask_again(&mut self, now: Moment, node: NodeId) {
        self.declined.retain(|(_, to), _| *to != node);
        self.hear_again(now, node);
    }

    /// A node is in contact again. A process that stood still has missed as much as one that was started, and does not know it yet.
    pub(super) fn hear_again(&mut self, now: Moment, node: NodeId) {
        self.connected.insert(node, now);
    }
}

impl<D: Disk> Io<D> {
    /// Whether others should leave it at what this core leads. Until promises of an earlier life are over it could not campaign.
    pub(super) fn is_behind(&self) -> bool {
        self.promises.bind(self.now) || self.now < self.behind_until || self.is_unsteady()
    }

    /// An append brings entries up to `end`, and says how far the group is committed. (A group that has stopped stays behind.)
    #[inline]
    pub(super) fn see_lag(&mut self, slot: u32, end: LogIndex, commit: LogIndex) {
        if commit > end && !self.lanes[slot as usize].flags.has(Flags::STOPPED) {
            self.note_behind();
        }
    }

    /// Something that this core has missed is coming in: one append of many, or part of a snapshot.
    pub(super) fn note_behind(&mut self) {
        self.behind_until = self.now.after(LEVEL_FOR);
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(super) fn on_campaign(&mut self, slot: Slot) {
        let slot = slot.0;
        if (slot as usize) < self.groups.len() {
            self.io.elections.set_cause(slot, super::ElectionCause::Operator);
            self.step(slot, |group, env| group.campaign(env));
            self.end_step(slot);
        }
    }

    /// The voter that could take over at once with the longest log; the preferred one if it is able. `None` if nobody is, those that are
    /// shunned left out.
    fn best_successor(&self, slot: Slot, shuns: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let group = &self.groups[slot.0 as usize];
        let able = |node: NodeId| {
            self.io.takes_leadership(slot.0, node) && group.peer_caught_up(node) && !shuns(node)
        };
        let preferred = self.io.preferred[slot.0 as usize];
        if preferred.is_some() && able(preferred) {
            return Some(preferred);
        }
        let peers = group.report().peers;
        peers.iter().filter(|peer| able(peer.node)).max_by_key(|peer| peer.matched).map(|peer| peer.node)
    }

    pub(super) fn on_drain(&mut self, draining: bool) {
        if self.io.draining == draining {
            return;
        }
        self.io.draining = draining;
        // The peers hear of it at once: none of them hands anything over to a node that is being drained.
        self.pulse_all();
        if draining {
            self.give_away();
        }
    }

    /// Nothing should be led here any more; the peers hear of it at once.
    pub(super) fn shed_leaders(&mut self) {
        self.pulse_all();
        self.give_away();
    }

    pub(super) fn on_hand_over(&mut self) {
        self.io.handing_over = true;
        self.give_away();
    }

    /// Whatever is led here is to be led elsewhere.
    fn give_away(&mut self) {
        self.balance.next = self.io.now;
        for slot in 0..self.groups.len() as u32 {
            if self.groups[slot as usize].is_leader()
                && self.io.lanes[slot as usize].flags.raise(Flags::MISPLACED)
            {
                self.io.queues.misplaced.push_back(slot);
            }
        }
    }

    /// Whether this node is about to stop and leads nothing any more. Its peers are told that it is not well, so that none of
    /// them gives leadership back to it.
    pub(super) fn has_handed_over(&self) -> bool {
        self.io.handing_over && self.io.queues.misplaced.is_empty() && self.balance.transfers.is_empty()
    }

    /// When the queue is looked at next.
    pub(super) fn next_balance(&self) -> Moment {
        if self.io.queues.misplaced.is_empty() && self.balance.transfers.is_empty() {
            return Moment::NEVER;
        }
        self.balance.next
    }

    pub(super) fn balance_when_due(&mut self) {
        if self.io.now < self.next_balance() {
            return;
        }
        self.balance.next = self.io.now.after(INTERVAL);
        self.balance.brought_up = self.snapshots.brought_up().chain(self.resuming_nodes()).collect();
        for at in (0..self.balance.transfers.len()).rev() {
            let (slot, to) = self.balance.transfers[at];
            let group = &self.groups[slot as usize];
            if group.is_leader() && group.transferring().is_some() {
                continue;
            }
            self.balance.transfers.swap_remove(at);
            self.balance.note_transfer(self.io.now, slot, to);
        }
        let (looked_at_max, transfers_max) = match self.io.gives_away() {
            true => (usize::MAX, HAND_OVERS_MAX),
            false => (LOOKED_AT_MAX, TRANSFERS_MAX),
        };
        for _ in 0..self.io.queues.misplaced.len().min(looked_at_max) {
            if self.balance.transfers.len() >= transfers_max {
                break;
            }
            let Some(slot) = self.io.queues.misplaced.pop_front() else { break };
            if self.is_misplaced(slot) {
                self.maybe_transfer(slot);
                // It stays in the queue until it is led elsewhere.
                self.io.queues.misplaced.push_back(slot);
            } else {
                self.io.lanes[slot as usize].flags.lower(Flags::MISPLACED);
            }
        }
        if self.io.queues.misplaced.is_empty() && self.balance.transfers.is_empty() {
            self.balance.declined.retain(|_, declined| declined.counts(self.io.now));
        }
    }

    pub(super) fn is_misplaced(&self, slot: u32) -> bool {
        let preferred = self.io.preferred[slot as usize];
        let elsewhere = preferred.is_some() && preferred != self.io.me;
        let unfit = self.io.heal.is_wounded(slot) || self.is_stuck(slot) || self.seeks_successor(slot);
        self.groups[slot as usize].is_leader() && (elsewhere || unfit || self.io.gives_away())
    }

    /// Begins a transfer to the preferred node, or when leadership is given away to any node that could take over at once.
    fn maybe_transfer(&mut self, slot: u32) {
        let group = &self.groups[slot as usize];
        let nobody_wants = !self.io.links.iter().any(Link::takes_leaders);
        if group.transferring().is_some() || (nobody_wants && !self.io.handing_over) {
            return;
        }
        let has_declined = |node: NodeId| self.balance.has_declined(self.io.now, slot, node, DECLINED_URGENT);
        let must_go = self.io.gives_away() || self.io.heal.is_wounded(slot) || self.is_stuck(slot);
        let to = if must_go {
            let best = self.best_successor(Slot(slot), has_declined);
            // This node is about to stop: one that cannot write, is being drained or did not want to is better than none.
            let anybody = || {
                let able = group.membership().members().filter(|node| group.peer_caught_up(*node));
                able.min_by_key(|node| has_declined(*node))
            };
            best.or_else(|| self.io.handing_over.then(anybody).flatten())
        } else if self.seeks_successor(slot) {
            let able = |node: &NodeId| {
                self.is_ready(slot, *node, self.config.election_base)
                    && self.io.takes_leadership(slot, *node)
                    && group.peer_caught_up(*node)
            };
            group.membership().members().find(|node| able(node) && self.stops.may_ask(slot, *node))
        } else if self.io.settings.balance_leaders {
            self.rightful_leader(slot)
        } else {
            None
        };
        let Some(to) = to else { return };
        let begun = self.step(slot, |group, env| group.transfer_leadership(env, to)).is_ok();
        self.end_step(slot);
        if begun {
            self.balance.transfers.push((slot, to));
            self.stops.asked(slot, to);
        }
    }

    /// Whether a node has been in contact for so long, and is level. Before that it has other things to do, and if it has just started it is
    /// bound to leaders of before for an election base.
    fn is_ready(&self, slot: u32, node: NodeId, connected_for: Duration) -> bool {
        if mutant::LEADS_BEHIND.on() {
            return true;
        }
        let since = self.balance.connected.get(&node);
        let is_new = since.is_some_and(|since| self.io.now < since.after(connected_for.max(LEVEL_FOR)));
        let is_behind = |link: &Link| link.node == node && link.peer_behind && link.shared.has(slot);
        !is_new && !self.balance.brought_up.contains(&node) && !self.io.links.iter().any(is_behind)
    }

    /// The preferred leader, if nothing speaks against handing the group to it now.
    fn rightful_leader(&self, slot: u32) -> Option<NodeId> {
        let (now, preferred) = (self.io.now, self.io.preferred[slot as usize]);
        let may_lead = self.is_ready(slot, preferred, LEVEL_FOR)
            && self.io.takes_leadership(slot, preferred)
            && self.groups[slot as usize].peer_caught_up(preferred)
            && !self.balance.has_declined(now, slot, preferred, DECLINED_MAX);
        may_lead.then_some(preferred)
    }
}
