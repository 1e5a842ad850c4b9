//! Time and delivery in a [`Cluster`], and the steps that many stories share.

use std::time::Duration;

use logdrive_shard::{Moment, NodeId, Proposed, Role};

use super::node::Node;
use super::{Cluster, Envelope, Message, config, ms};

impl Cluster {
    pub fn campaign(&mut self, id: u32) {
        self.plain(id, |group, env| group.campaign(env));
    }

    pub fn flush_commit(&mut self, id: u32) {
        self.plain(id, |group, env| group.flush_commit(env));
    }

    /// Proposes entries, which the node must accept, and stabilizes.
    #[track_caller]
    pub fn replicate(&mut self, id: u32, count: u32, bytes: u32) -> Proposed {
        let proposed = self.propose(id, count, bytes).unwrap();
        self.stabilize();
        proposed
    }

    /// Delivers a message that the test has made up.
    pub fn inject(&mut self, from: u32, to: u32, message: Message) {
        self.hand_over(Envelope { from: NodeId(from), to: NodeId(to), message });
    }

    /// Delivers the messages to a node, and completes its writes.
    pub fn deliver_and_write(&mut self, id: u32) {
        self.deliver(|envelope| envelope.to.0 == id);
        self.complete_writes(id);
    }

    /// Delivers the messages now in flight that match, in order; what they cause stays in flight.
    pub fn deliver(&mut self, matches: impl Fn(&Envelope) -> bool) -> usize {
        let (chosen, rest): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.network).into_iter().partition(matches);
        self.network = rest;
        let count = chosen.len();
        for envelope in chosen {
            self.hand_over(envelope);
        }
        count
    }

    pub fn discard(&mut self, matches: impl Fn(&Envelope) -> bool) -> usize {
        let before = self.network.len();
        self.network.retain(|e| !matches(e));
        before - self.network.len()
    }

    /// Delivers and writes until nothing is left to do; time stands still.
    pub fn stabilize(&mut self) {
        for _ in 0..10_000 {
            for id in self.ids() {
                self.complete_writes(id);
            }
            self.load_all();
            if self.serving && self.serve_snapshots() {
                continue;
            }
            if self.deliver(|_| true) == 0 && self.nodes.values().all(|n| n.journal.is_empty()) {
                return;
            }
        }
        panic!("the cluster does not come to rest");
    }

    /// The node whose deadline is next, and when.
    pub fn next_deadline(&self) -> Option<(u32, Moment)> {
        let deadline = |node: &Node| node.group.as_ref().map(|group| group.next_deadline());
        let armed = |node: &Node| deadline(node).filter(|&at| at != Moment::NEVER);
        let all = self.nodes.iter().filter_map(|(&id, node)| Some((id, node.clock.when(armed(node)?))));
        all.min_by_key(|&(id, at)| (at, id))
    }

    pub fn fire_deadline(&mut self, id: u32) {
        let deadline = self.group(id).next_deadline();
        assert_ne!(deadline, Moment::NEVER, "node {id} has no deadline");
        self.now = self.now.max(self.nodes[&id].clock.when(deadline));
        self.plain(id, |group, env| group.on_deadline(env));
    }

    /// Lets time pass, with everything delivered and written at once and every deadline kept.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        self.stabilize();
        while let Some((id, at)) = self.next_deadline().filter(|&(_, at)| at <= end) {
            self.now = self.now.max(at);
            self.plain(id, |group, env| group.on_deadline(env));
            self.stabilize();
        }
        self.now = end;
    }

    /// Runs until somebody leads; returns who.
    pub fn elect(&mut self) -> u32 {
        for _ in 0..100 {
            self.run_for(ms(500));
            if let Some(leader) = self.leader() {
                return leader;
            }
        }
        panic!("nobody was elected in 50 s");
    }

    /// Makes `id` the leader by its own campaign.
    pub fn lead(&mut self, id: u32) {
        self.campaign(id);
        self.stabilize();
        assert_eq!(self.group(id).role(), Role::Leader, "node {id} was not elected");
    }

    /// An idle cluster of `nodes` nodes, led by node 1.
    pub fn led(nodes: u32) -> Cluster {
        let mut cluster = Cluster::fresh(nodes, config());
        cluster.lead(1);
        cluster.flush_commit(1);
        cluster.run_for(ms(2_000));
        cluster
    }

    /// The leader with the highest term.
    pub fn leader(&self) -> Option<u32> {
        let up = self.nodes.iter().filter_map(|(&id, node)| Some((id, node.group.as_ref()?)));
        up.filter(|(_, group)| group.is_leader()).max_by_key(|(_, group)| group.term()).map(|(id, _)| id)
    }

    /// The terms of a node's log.
    pub fn terms(&self, id: u32) -> Vec<u64> {
        self.nodes[&id].log.iter().map(|entry| entry.term.0).collect()
    }
}
