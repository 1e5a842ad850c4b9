//! Which of the benchmark's nodes hold and lead each group.

use logdrive_shard::{GroupId, NodeId};

use crate::cli::ClusterArgs;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Placement {
    pub(super) groups: u64,
    pub(super) nodes: u32,
    pub(super) replicas: u32,
    /// The nodes that lead; the others come after them.
    pub(super) leading: u32,
}

impl Placement {
    pub(crate) fn of(cluster: &ClusterArgs) -> Placement {
        let (groups, nodes) = (cluster.groups, cluster.nodes);
        let replicas = cluster.replicas.map_or(nodes, |replicas| replicas.min(nodes));
        Placement { groups, nodes, replicas, leading: nodes - u32::from(cluster.slow_follower > 0.0) }
    }

    pub(super) fn is_partial(self) -> bool {
        self.replicas < self.nodes
    }

    /// Consecutive nodes hold as many consecutive groups. The engine prefers each of them as the leader of one.
    pub(super) fn holds(self, node: NodeId, group: GroupId) -> bool {
        let first = (group.0 - 1) / u64::from(self.replicas) % u64::from(self.nodes);
        (u64::from(node.0 - 1 + self.nodes) - first) % u64::from(self.nodes) < self.replicas.into()
    }

    /// The node that leads a group once no leader is left to move.
    pub(super) fn leader(self, group: GroupId) -> NodeId {
        let voters: Vec<NodeId> =
            (1..=self.leading).map(NodeId).filter(|&node| self.holds(node, group)).collect();
        let turn = logdrive::node::Placement::leader_turn(group, voters.len(), self.groups);
        voters[turn.expect("every group has a voter that leads")]
    }

    /// How many groups each node then leads.
    pub(super) fn leaders(self) -> Vec<u64> {
        let mut leaders = vec![0; self.nodes as usize];
        (1..=self.groups).for_each(|group| leaders[self.leader(GroupId(group)).0 as usize - 1] += 1);
        leaders
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_spread_evenly() {
        let placement = Placement { groups: 30, nodes: 5, replicas: 3, leading: 5 };
        let holds = |node, group| placement.holds(NodeId(node), GroupId(group));
        assert!((1..=30).all(|group| (1..=5).filter(|&node| holds(node, group)).count() == 3));
        assert!((1..=5).all(|node| (1..=30).filter(|&group| holds(node, group)).count() == 18));
        assert_eq!(placement.leaders(), [6; 5]);
    }

    #[test]
    fn every_group_has_an_expected_leader() {
        let leaders = |groups, leading| Placement { groups, nodes: 3, replicas: 3, leading }.leaders();
        assert_eq!(leaders(1, 3), [1, 0, 0]);
        assert_eq!(leaders(8, 3), [3, 2, 3]);
        assert_eq!(leaders(5, 2), [2, 3, 0]);
    }
}
