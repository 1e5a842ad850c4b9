//! How a test drives a world step by step.

use logdrive_shard::{GroupId, NodeId, Random};

use super::event_loop::{run_for, run_until, start_world};
use super::heal::{heal, heal_a_quorum, heal_the_rest};
use super::liveness::{every_group_takes_a_write, settle};
use super::recovery::lose_and_recover;
use crate::check::{CheckResult, Violation};
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::crashes::schedule_crash_on;
use crate::cluster::node::CoreAt;
use crate::faults::apply::apply_fault;
use crate::faults::core_moves::{MoveResult, move_to_core};
use crate::faults::disk::lose_disk;
use crate::oracle::convergence::why_unsettled;
use crate::plan::fault::{Fault, Stop, TurnPoint};
use crate::workload::ops::ClientOpKind;
use crate::world::requests::{ask, ask_somewhere};
use crate::world::start::start_node;
use crate::world::state::World;
use crate::world::stop::stop_node;

impl World {
    /// Schedules a start unless an earlier one is pending. A node has at most one pending start, however many
    /// faults stopped it.
    pub fn start_later(&mut self, node: usize, pause: Nanos) {
        self.cluster.start_later(&mut self.timeline, node, pause);
    }

    /// Stops new client requests. Those in flight still complete.
    pub fn stop_clients(&mut self) {
        self.clients.stop();
    }

    /// Submits an operation directly to the group's core, as the embedding program does. Returns the attempt
    /// number.
    pub fn ask(&mut self, kind: ClientOpKind, group: GroupId, node: NodeId) -> Result<u64, Box<Violation>> {
        ask(self, kind, group, node)
    }

    /// Like [`World::ask`], but from an anonymous client connected to a random core.
    pub fn ask_somewhere(
        &mut self,
        kind: ClientOpKind,
        group: GroupId,
        node: NodeId,
    ) -> Result<u64, Box<Violation>> {
        ask_somewhere(self, kind, group, node)
    }

    /// Starts a node's process on its directories.
    pub fn start_node(&mut self, node: usize) -> CheckResult {
        start_node(self, node)
    }

    /// Stops a node's process.
    pub fn stop_node(&mut self, node: usize, how: Stop) -> CheckResult {
        stop_node(self, node, how)
    }

    /// Applies a fault now.
    pub fn apply_fault(&mut self, fault: Fault) -> CheckResult {
        apply_fault(self, fault)
    }

    /// Asks a node to move its replica of a group to another of its cores. The plan must have such moves.
    #[doc(hidden)]
    pub fn move_to_core(&mut self, group: GroupId, to: CoreAt) -> MoveResult {
        move_to_core(self, self.node_of(to), group, to)
    }

    /// Asks for a split of a group at a random key, and returns the child's id. The plan must have dynamic groups.
    #[doc(hidden)]
    pub fn split(&mut self, group: GroupId) -> GroupId {
        self.group_operations().request_split(group);
        self.cluster.directory.ids().last().unwrap_or(group)
    }

    /// Destroys all other nodes, and recovers this one. Returns the names of the files that it has set aside.
    #[doc(hidden)]
    pub fn recover_alone(&mut self, node: usize) -> Result<Vec<String>, Box<Violation>> {
        lose_and_recover(self, &[node], &mut Random::new(self.plan().seed), &mut None)?;
        let cores = self.cluster.cores.iter().filter(|core| core.node == node);
        let names = cores.flat_map(|core| core.snapshots.list()).map(|(name, _)| name);
        Ok(names.filter(|name| name.ends_with(".evidence")).collect())
    }

    /// Makes a node crash at a [`TurnPoint::InDisk`] or [`TurnPoint::InSnapshotDisk`] of this core, and start again at once.
    #[doc(hidden)]
    pub fn crash_in_disk(&mut self, at: CoreAt, point: TurnPoint, how: Stop) {
        schedule_crash_on(&mut self.cluster, at, point, how, MILLISECOND);
    }

    /// Fails every operation on a node's disks until the process has stopped and one restart has failed.
    pub fn lose_disk(&mut self, node: usize) {
        lose_disk(&mut self.cluster, node);
    }

    /// Why the cluster has not converged, and in which group; `None` if it has.
    pub fn why_unsettled(&self) -> Option<(Option<GroupId>, String)> {
        why_unsettled(
            &self.setup,
            self.timeline.now(),
            &self.cluster,
            &self.mesh,
            &self.history,
            &Default::default(),
        )
    }

    /// Starts all nodes, the clients and the list of faults.
    pub fn start(&mut self) -> CheckResult {
        start_world(self)
    }

    /// Runs for `nanos` of simulated time.
    pub fn run_for(&mut self, nanos: Nanos) -> CheckResult {
        run_for(self, nanos)
    }

    /// Runs until world time `end`, jumping from event to event.
    pub fn run_until(&mut self, end: Nanos) -> CheckResult {
        run_until(self, end)
    }

    /// Ends all faults and restarts stopped nodes, except that one node may stay down or paused.
    pub fn heal_a_quorum(&mut self) -> CheckResult {
        heal_a_quorum(self)
    }

    /// Ends all faults and restarts stopped nodes.
    pub fn heal(&mut self) -> CheckResult {
        heal(self)
    }

    /// Brings back the unavailable nodes, except those that lost their data.
    pub fn heal_the_rest(&mut self) -> CheckResult {
        heal_the_rest(self)
    }

    /// Runs until all groups are idle and their members agree.
    pub fn settle(&mut self, limit: Nanos) -> CheckResult {
        settle(self, limit)
    }

    /// Checks that every group with a quorum commits a write within `limit`.
    pub fn every_group_takes_a_write(&mut self, limit: Nanos) -> CheckResult {
        every_group_takes_a_write(self, limit)
    }
}
