//! Connections between the nodes, and what happens to frames on their way.

use std::time::Duration;

use logdrive::core::{CoreId, Event, LinkId};
use logdrive::wire::FrameView;
use logdrive_shard::{Moment, NodeId};

use super::{Cluster, TestCore};

impl Cluster {
    pub(super) fn pair(a: u32, b: u32) -> (u32, u32) {
        (a.min(b), a.max(b))
    }

    pub fn connect(&mut self, a: u32, b: u32) {
        self.disconnect(a, b);
        if !self.is_up(a) || !self.is_up(b) {
            return;
        }
        self.connections.insert(Cluster::pair(a, b), self.next_connection);
        self.next_connection += 1;
        for (from, to) in [(a, b), (b, a)] {
            let hello = self.core(from).hello();
            let now = Moment(self.now);
            self.core(to).handle(now, Event::LinkUp { hello: &hello }).expect("only frames are refused");
            let (link, version) = (self.link(to, from), self.setup.frame_version);
            self.core(to).set_link_version(link, version);
            if self.setup.measures_round_trips {
                self.core(to).send_echo_delays(link);
            }
            if self.setup.has_quiet_links {
                self.core(to).allow_quiet(link, false);
            }
            self.node(to).dirty = true;
        }
    }

    pub fn disconnect(&mut self, a: u32, b: u32) {
        self.wires.remove(&(a, b));
        self.wires.remove(&(b, a));
        if self.connections.remove(&Cluster::pair(a, b)).is_none() {
            return;
        }
        for (this, other) in [(a, b), (b, a)] {
            if self.is_up(this) {
                let now = Moment(self.now);
                let link = self.link(this, other);
                self.core(this).handle(now, Event::LinkDown { link }).expect("only frames are refused");
                self.node(this).dirty = true;
            }
        }
    }

    /// Kills a node without the others noticing, as if its network had failed too.
    pub fn vanish(&mut self, node: u32) {
        drop(self.node(node).core.take());
        self.connections.retain(|&(a, b), _| a != node && b != node);
        self.wires.retain(|&(from, to), _| from != node && to != node);
    }

    pub fn link(&mut self, from: u32, to: u32) -> LinkId {
        self.core(from).link_of(NodeId(to), CoreId(0)).expect("connected before")
    }

    /// Sets the delay of frames from `from` to `to`.
    pub fn set_delay(&mut self, from: u32, to: u32, delay: Duration) {
        self.delay.insert((from, to), delay);
    }

    /// Holds frames from `from` to `to` until [`Cluster::unhold`].
    pub fn hold(&mut self, from: u32, to: u32) {
        self.held.insert((from, to));
    }

    pub fn unhold(&mut self, from: u32, to: u32) {
        self.held.remove(&(from, to));
    }

    /// Sets the delay in both directions between a node and each of `peers`.
    pub fn set_delays_between(&mut self, node: u32, peers: &[u32], delay: Duration) {
        for &peer in peers {
            self.set_delay(node, peer, delay);
            self.set_delay(peer, node, delay);
        }
    }

    /// Holds the frames that `senders` send to a node.
    pub fn hold_to(&mut self, node: u32, senders: &[u32]) {
        senders.iter().for_each(|&from| self.hold(from, node));
    }

    pub fn unhold_to(&mut self, node: u32, senders: &[u32]) {
        senders.iter().for_each(|&from| self.unhold(from, node));
    }

    /// Holds frames in both directions between a node and each of `peers`.
    pub fn hold_between(&mut self, node: u32, peers: &[u32]) {
        for &peer in peers {
            self.hold(node, peer);
            self.hold(peer, node);
        }
    }

    pub fn unhold_between(&mut self, node: u32, peers: &[u32]) {
        for &peer in peers {
            self.unhold(node, peer);
            self.unhold(peer, node);
        }
    }

    /// Whether frames from `from` stay in the socket of `to`: they are held, or its core does not read the link.
    pub(super) fn is_unread(&self, from: u32, to: u32) -> bool {
        let is_paused = |core: &TestCore| {
            core.link_of(NodeId(from), CoreId(0)).is_some_and(|link| core.pauses_link(link))
        };
        self.held.contains(&(from, to)) || self.nodes[to as usize - 1].core.as_ref().is_some_and(is_paused)
    }

    /// Drops all snapshot transfer messages from now on.
    pub fn lose_snapshots(&mut self) {
        let version = self.setup.frame_version;
        self.tamper = Some(Box::new(move |_, _, frame| {
            let view = FrameView::parse(&frame, version).expect("a core's own frame");
            let is_lost = view.snapshot_offers().next().is_some() || view.snapshot_parts().next().is_some();
            if is_lost { Vec::new() } else { vec![frame] }
        }));
    }

    /// Drops the frames in flight from `from` to `to`.
    pub fn lose(&mut self, from: u32, to: u32) {
        self.wires.remove(&(from, to));
    }

    /// Disconnects nodes that are on different sides.
    pub fn partition(&mut self, sides: &[&[u32]]) {
        for (n, side) in sides.iter().enumerate() {
            for other in &sides[n + 1..] {
                for &a in *side {
                    for &b in *other {
                        self.disconnect(a, b);
                    }
                }
            }
        }
    }

    /// Connects all running nodes to each other.
    pub fn heal(&mut self) {
        for a in self.running() {
            for b in self.running() {
                if a < b && !self.connections.contains_key(&(a, b)) {
                    self.connect(a, b);
                }
            }
        }
    }
}
