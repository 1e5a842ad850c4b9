//! What a core is opened with.

use logdrive_shard::{GroupId, NodeId};

use crate::api::CoreSettings;
use crate::ids::CoreId;

/// A group that lives on this core.
#[derive(Clone, Debug)]
pub struct GroupSetup {
    /// Its id.
    pub id: GroupId,
    /// The voters that it was founded with. Empty: this node was not there, and learns who the members are from the leader that
    /// makes it one; until then the group does nothing here.
    pub founders: Vec<NodeId>,
    /// The founder that should lead when all are well; `NONE` if nobody should. When the voters change, the
    /// turn goes on among them.
    pub preferred_leader: NodeId,
}

/// What a core is opened with.
pub struct CoreOptions {
    /// This node.
    pub node: NodeId,
    /// This core.
    pub core: CoreId,
    /// Random numbers and history ids start from these.
    pub cluster: u64,
    /// This boot of the node: higher than every earlier one.
    pub boot: u64,
    /// Seed of the core's random numbers (the runtime takes it from the system; the simulator from its seed).
    pub seed: u64,
    /// The groups, by slot.
    pub groups: Vec<GroupSetup>,
    /// Settings.
    pub settings: CoreSettings,
}

/// The directories of a core.
#[derive(Debug)]
pub struct Disks<D> {
    /// Of its log.
    pub log: D,
    /// Of the snapshots of its groups.
    pub snapshots: D,
}
