//! What the durability model knows of one core.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, LogIndex, Membership};
use logdrive_wal::DurableLog;

use super::durable_member::DurableMember;
use crate::cluster::node::CoreAt;
use crate::machine::commands::Applied;
use crate::world::state::World;

/// A core's log and the durable part of its members.
#[derive(Default)]
pub(super) struct DurableCore {
    pub(super) log: DurableLog,
    pub(super) members: BTreeMap<GroupId, DurableMember>,
    /// Applied entries not yet checked.
    pub(super) applied: Vec<Applied>,
    /// Each group's last observed configuration and its index.
    pub(super) memberships: BTreeMap<GroupId, (Membership, LogIndex)>,
}

/// Whether a core's medium holds exactly what was written.
pub(super) fn sees(world: &World, at: CoreAt) -> bool {
    let node = world.node_of(at);
    !world.has_lost_data(node) && !world.disk_lied(node)
}
