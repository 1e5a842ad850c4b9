//! Which nodes and routes are free of faults. No node could know this; the availability check needs it.

use super::clock::Nanos;
use super::faults::FaultKind;
use super::node::CoreAt;
use super::world::World;

impl FaultKind {
    /// Whether the fault leaves every node healthy: network faults, clock drift and operator commands do.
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
                | FaultKind::WallStep { reboots: false, .. }
                | FaultKind::Transfer { .. }
                | FaultKind::Change { .. }
                | FaultKind::Snapshots { .. }
                // Nodes must outlive it, and then serve the other groups.
                | FaultKind::FatalEntry { .. }
        )
    }
}

impl World {
    /// Whether a node is running, no active fault targets it, and no disk operation is due later than
    /// `patience` from now.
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

    /// Whether frames travel from one node to another intact, in order and on time.
    pub fn route_is_clear(&self, from: usize, to: usize) -> bool {
        *self.route(from, to) == Default::default()
    }
}
