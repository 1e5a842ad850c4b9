//! What checks and tests can read of a world.

use logdrive::api::{CoreSettings, Error};
use logdrive::core::{GroupSetup, GroupSummary, ResourceUsage, Slot};
use logdrive::wire::Address;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::state::World;
use crate::clock::Nanos;
use crate::cluster::node::{CoreAt, SimCore};
use crate::cluster::quorums::waits_for_lost_voter;
use crate::counts::Tally;
use crate::machine::journal::lock;
use crate::plan::fault::Fault;
use crate::plan::inputs::Plan;
use crate::workload::ops::ClientHistory;

impl World {
    /// Counts a case if it holds. This is for checks, which cannot change the world.
    pub(crate) fn mark(&self, case: &'static str, holds: bool) {
        if holds {
            lock(&self.buggify.marks).tally(case);
        }
    }

    /// The time allowed for convergence after faults end.
    pub fn longest_heal(&self) -> Nanos {
        self.setup.longest_heal()
    }

    /// All cores.
    pub fn cores(&self) -> impl Iterator<Item = CoreAt> + use<> {
        self.cluster.cores()
    }

    /// The cores of a node.
    pub fn cores_of(&self, node: usize) -> impl Iterator<Item = CoreAt> + use<> {
        self.cluster.cores_of(node)
    }

    /// A core, if it runs.
    pub fn core(&self, at: CoreAt) -> Option<&SimCore> {
        self.cluster.core(at)
    }

    /// The node of a core, from 0.
    pub fn node_of(&self, at: CoreAt) -> usize {
        self.cluster.node_of(at)
    }

    /// The id of a core's node.
    pub fn node_id(&self, at: CoreAt) -> NodeId {
        self.cluster.node_id(at)
    }

    /// The groups of a core, by slot. A free slot has group 0.
    pub fn groups_of(&self, at: CoreAt) -> &[GroupSetup] {
        self.cluster.groups_of(at)
    }

    /// The states of a core's groups after its last turn, by slot; empty if it does not run.
    pub fn summaries(&self, at: CoreAt) -> &[GroupSummary] {
        self.cluster.summaries(at)
    }

    /// Whether a node's process exists, even if paused.
    pub fn is_up(&self, node: usize) -> bool {
        self.cluster.is_up(node)
    }

    /// Whether a node was wiped, rolled back or abandoned, so that its peers must refuse it.
    pub fn has_lost_data(&self, node: usize) -> bool {
        self.cluster.has_lost_data(node)
    }

    /// The configured groups, and the dynamic ones that exist now.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.cluster.groups()
    }

    /// The members that a group was founded with. Empty for the child of a split.
    pub fn founders(&self, group: GroupId) -> &[NodeId] {
        self.cluster.founders(group)
    }

    /// Where a group lives on a node. A dynamic group without a slot there has a [`Slot::by_id`], which is valid only in events.
    pub fn home(&self, node: usize, group: GroupId) -> (CoreAt, Slot) {
        self.cluster.home(node, group)
    }

    /// The core and slot of a group on a node, if the node runs and has a slot for it.
    pub fn replica(&self, node: usize, group: GroupId) -> Option<(&SimCore, Slot)> {
        self.cluster.replica(node, group)
    }

    /// The group of a slot of a core.
    pub fn group_at(&self, core: CoreAt, slot: u32) -> Option<GroupId> {
        self.cluster.group_at(core, slot)
    }

    /// The group that a message to a core is about. The slot that it names may belong to another group by now.
    pub fn addressee(&self, core: CoreAt, address: Address) -> Option<GroupId> {
        self.cluster.addressee(core, address)
    }

    /// The leader as a node sees it; `NONE` if the node is down.
    pub fn leader_seen_by(&self, node: NodeId, group: GroupId) -> NodeId {
        self.cluster.leader_seen_by(node, group)
    }

    /// The node that claims leadership in the highest term, if any.
    pub fn leader_of(&self, group: GroupId) -> Option<usize> {
        self.cluster.leader_of(group)
    }

    /// Whether frames travel from one node to another intact, in order and on time.
    pub fn route_is_clear(&self, from: usize, to: usize) -> bool {
        self.network.route_is_clear(from, to)
    }

    /// Whether a node is running, no active fault targets it, and no disk operation is due later than
    /// `patience` from now.
    pub fn is_healthy(&self, node: usize, patience: Nanos) -> bool {
        self.faults.is_healthy(self.timeline.now(), &self.cluster, node, patience)
    }

    /// Whether a node's disks hold damage that is not known to be repaired.
    pub fn holds_damage(&self, node: usize) -> bool {
        self.damage.holds_damage(&self.cluster, node)
    }

    /// Whether a node's disks were ever damaged, so that their contents may differ from what was written.
    pub fn disk_lied(&self, node: usize) -> bool {
        self.damage.disk_lied(node)
    }

    /// Whether a member may have lost its vote while another voter has lost its data. It needs a report from
    /// every voter, so it waits until the operator replaces that one.
    pub fn waits_for_lost_voter(&self, node: usize, group: GroupId) -> bool {
        waits_for_lost_voter(&self.cluster, node, group)
    }

    /// The answer to an attempt; `None` until it reaches the caller.
    pub fn answer(&self, attempt: u64) -> Option<Result<LogIndex, Error>> {
        self.history.answer(attempt)
    }

    /// The group that an attempt was sent to.
    pub fn group_of_attempt(&self, attempt: u64) -> GroupId {
        self.history.group_of_attempt(attempt)
    }

    /// The plan.
    pub fn plan(&self) -> &Plan {
        &self.setup.plan
    }

    /// The core settings drawn from the seed.
    pub fn settings(&self) -> &CoreSettings {
        &self.setup.settings
    }

    /// The world's clock.
    pub fn now(&self) -> Nanos {
        self.timeline.now()
    }

    /// How many nodes there are.
    pub fn nodes(&self) -> usize {
        self.cluster.nodes.len()
    }

    /// The number of a node's latest start.
    pub fn boot(&self, node: usize) -> u64 {
        self.cluster.nodes[node].boot
    }

    /// Whether a node is running and not paused.
    pub fn responds(&self, node: usize) -> bool {
        self.cluster.nodes[node].responds(self.timeline.now())
    }

    /// All client requests and answers.
    pub fn client_history(&self) -> &ClientHistory {
        self.history.client_history()
    }

    /// The list of faults.
    pub fn faults(&self) -> &[Fault] {
        self.faults.listed()
    }

    /// The simulated disk of a core, whether or not the core runs.
    pub fn device(&self, at: CoreAt) -> &logdrive_wal::SimDevice {
        &self.cluster.cores[at.0].device
    }

    /// See [`Self::device`].
    #[deprecated(note = "renamed to `device`")]
    pub fn platter(&self, at: CoreAt) -> &logdrive_wal::SimDevice {
        self.device(at)
    }

    /// What a node's clock shows now.
    pub fn node_time(&self, node: usize) -> Nanos {
        self.cluster.nodes[node].clock.shows(self.timeline.now())
    }

    /// Turns of all cores so far.
    pub fn turns(&self) -> u64 {
        self.cluster.turns()
    }

    /// Usage of each bounded mesh resource at a core.
    pub fn mesh_held(&self, at: CoreAt) -> Vec<ResourceUsage> {
        self.cluster.cores[at.0]
            .live
            .as_ref()
            .map_or_else(Vec::new, |live| live.mesh.resource_usage().to_vec())
    }
}
