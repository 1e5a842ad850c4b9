//! What a core is opened with.

use logdrive_shard::{GroupId, NodeId};

use crate::api::CoreSettings;
use crate::ids::CoreId;

/// A group that this core hosts.
#[derive(Clone, Debug)]
pub struct GroupSetup {
    /// Its id.
    pub id: GroupId,
    /// The founding voters. If empty, this node was not a founder: the group is idle here until a leader adds this node and sends it
    /// the members.
    pub founders: Vec<NodeId>,
    /// The founder that should lead when all nodes are healthy; `NONE` for no preference. When the voters change, the preference is
    /// assigned round-robin among them.
    pub preferred_leader: NodeId,
}

/// What a core is opened with.
pub struct CoreOptions {
    /// This node.
    pub node: NodeId,
    /// This core.
    pub core: CoreId,
    /// The cluster's id, from which the groups' creation ids are derived.
    pub cluster: u64,
    /// This boot of the node: higher than every earlier one. Those must have ended, because peers stop waiting for their leases.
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
    /// The directory of its log.
    pub log: D,
    /// The directory of its snapshots.
    pub snapshots: D,
}
