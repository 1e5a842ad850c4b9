//! The steps that most scenarios share: starting, restarting, waiting for leaders, and inspecting configured groups.

use std::time::Duration;

use logdrive_shard::Report;

use super::{Cluster, Setup, Simulated};

impl Cluster {
    /// A new cluster after [`Cluster::elect`].
    pub fn elected(setup: Setup) -> Cluster {
        let mut cluster = Cluster::new(setup);
        cluster.elect();
        cluster
    }

    /// A new cluster after [`Cluster::elect_and_settle`].
    pub fn settled(setup: Setup) -> Cluster {
        let mut cluster = Cluster::new(setup);
        cluster.elect_and_settle();
        cluster
    }

    /// Runs until all running nodes know every leader and have caught up.
    pub fn elect_and_settle(&mut self) {
        self.elect();
        self.settle();
    }

    /// Kills a node and starts it again.
    pub fn restart(&mut self, node: u32) {
        self.kill(node);
        self.start(node);
    }

    /// Cuts a node's power and starts it again.
    pub fn power_cycle_node(&mut self, node: u32) {
        self.power_loss(node);
        self.start(node);
    }

    /// Kills a node or cuts its power, and revives its disks. Returns whether one had halted.
    pub fn crash_and_revive(&mut self, node: u32, loses_power: bool) -> bool {
        let halted = self.node(node).snapshots.halted() || self.node(node).device.halted();
        if loses_power {
            self.power_loss(node)
        } else {
            self.kill(node)
        }
        self.node(node).snapshots.revive();
        self.node(node).device.revive();
        halted
    }

    pub fn kill_each(&mut self, nodes: impl IntoIterator<Item = u32>) {
        nodes.into_iter().for_each(|node| self.kill(node));
    }

    pub fn start_each(&mut self, nodes: impl IntoIterator<Item = u32>) {
        nodes.into_iter().for_each(|node| self.start(node));
    }

    /// Starts the nodes that are down.
    pub fn start_missing(&mut self) {
        for node in 1..=self.setup.nodes {
            if !self.is_up(node) {
                self.start(node);
            }
        }
    }

    /// Runs until the group has a leader. Other nodes need not know it.
    pub fn await_leader(&mut self, group: u64, limit: Duration) {
        self.run_until(limit, |cluster| cluster.find_leader(group).is_some());
    }

    /// Runs until a node other than `old` leads the group in the highest term.
    pub fn await_successor(&mut self, group: u64, old: u32, limit: Duration) {
        self.run_until(limit, |cluster| cluster.find_leader(group).is_some_and(|leader| leader != old));
    }

    /// The leader and the two followers of a group on nodes 1 to 3, in cyclic order.
    pub fn roles(&mut self, group: u64) -> [u32; 3] {
        let leader = self.leader(group);
        [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
    }

    /// Whether a node believes that it leads the group.
    pub fn leads(&mut self, node: u32, group: u64) -> bool {
        self.core(node).is_leader(Cluster::slot(group))
    }

    /// The Raft state of a group on a node.
    pub fn raft(&mut self, node: u32, group: u64) -> Report {
        self.core(node).group_status(Cluster::slot(group)).raft
    }

    /// The payloads that a node has applied in a group.
    pub fn payloads(&mut self, node: u32, group: u64) -> Vec<Vec<u8>> {
        self.core(node).journal().entries[group as usize - 1].iter().map(|entry| entry.1.clone()).collect()
    }
}
