//! Which nodes and ways nothing is wrong with. No program could know that from inside; the check of the service that a group owes asks for it.

use super::clock::Nanos;
use super::faults::FaultKind;
use super::node::CoreAt;
use super::world::World;

impl FaultKind {
    /// Whether it is about ways between nodes, or an order, and leaves every node as it is.
    fn spares_nodes(&self) -> bool {
        matches!(
            self,
            FaultKind::Partition { .. }
                | FaultKind::Bridge { .. }
                | FaultKind::Apart { .. }
                | FaultKind::Cut { .. }
                | FaultKind::Link { .. }
                | FaultKind::Clog { .. }
                | FaultKind::Reset { .. }
                | FaultKind::ClockDrift { .. }
                | FaultKind::Transfer { .. }
                | FaultKind::Change { .. }
                | FaultKind::Snapshots { .. }
        )
    }
}

impl World {
    /// Whether a node could do all that its groups need, for what the world does to it: it runs, no fault is about it, and no operation of
    /// its disks takes longer than `patience`.
    pub fn is_healthy(&self, node: usize, patience: Nanos) -> bool {
        let is_hit = self.active.iter().filter(|active| !active.is_over).any(|active| {
            !active.fault.what.spares_nodes() && (active.node == node || active.trap.others.contains(&node))
        });
        let goes_on = |at: CoreAt| {
            self.stalled_until(at) <= self.now && self.cores[at.0].disk_busy_until <= self.now + patience
        };
        self.nodes[node].responds(self.now)
            && !self.nodes[node].has_lost_data
            && !is_hit
            && self.cores_of(node).all(goes_on)
    }

    /// Whether frames come from one node to another whole, in order and in time.
    pub fn route_is_clear(&self, from: usize, to: usize) -> bool {
        *self.route(from, to) == Default::default()
    }
}
