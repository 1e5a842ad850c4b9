//! Errors from adding a node, removing a node and upgrading the cluster.

use std::fmt;

use logdrive_shard::{GroupId, NodeId};

use crate::node::LEVEL_WITH_REMOVALS;

/// Why a node could not be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddNodeError {
    /// Too many nodes were added, or the address is far too long.
    #[error(
        "more than {max} added nodes, or an address is too long: remove a node, or upgrade a cluster below level 5"
    )]
    TooMany {
        /// The limit.
        max: usize,
    },
    /// The change could not be saved.
    #[error("the node could not be saved in the data directory: see this node's log")]
    NotSaved,
    /// The node id is 0, or an address is invalid.
    #[error("node {node} is invalid: ids start at 1, and addresses have the form host:port")]
    Invalid {
        /// The node.
        node: NodeId,
    },
    /// One of the addresses is another node's.
    #[error(
        "node {owner} already uses one of these addresses: give node {node} its own, or stop node {owner} to replace it"
    )]
    Taken {
        /// The node to be added.
        node: NodeId,
        /// The node that uses the address.
        owner: NodeId,
    },
    /// A node with this id was removed. A new node must not inherit its replica numbers or the records that
    /// peers keep of it.
    #[error("node {node} was removed, and ids cannot be reused: choose an id that no node has had")]
    Removed {
        /// The node.
        node: NodeId,
    },
    /// The engine is stopping.
    #[error("the engine is stopping")]
    Stopped,
}

/// Why a node was not removed. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RemoveNodeError {
    /// The node is still a member of groups hosted here.
    #[error("node {node} is still a member of {}", name_groups(.groups))]
    Member {
        /// The node.
        node: NodeId,
        /// Which groups, ascending.
        groups: Vec<GroupId>,
    },
    /// At this level, some nodes may not support removals.
    #[error(
        "the cluster is at level {level}, but removing nodes needs level {LEVEL_WITH_REMOVALS}: run \
         `logdrive cluster upgrade`"
    )]
    Level {
        /// The cluster's level.
        level: u16,
    },
    /// The node is unknown.
    #[error("there is no node {node}")]
    NoSuchNode {
        /// The node.
        node: NodeId,
    },
    /// A node cannot remove itself.
    #[error("node {node} cannot remove itself: ask another node")]
    Itself {
        /// The node.
        node: NodeId,
    },
    /// Too many nodes were removed.
    #[error("the limit of {max} removed nodes has been reached")]
    TooMany {
        /// The limit.
        max: usize,
    },
    /// The change could not be saved.
    #[error("the removal could not be saved in the data directory: see this node's log")]
    NotSaved,
    /// The engine is stopping.
    #[error("the engine is stopping")]
    Stopped,
    /// A move of a replica between this node's cores has not finished in time.
    #[error("a replica is stuck between two cores of this node: check its log's disk, or ask another node")]
    CoreMove,
}

/// The maximum number of groups listed in an error.
const NAMED_MAX: usize = 5;

/// Lists the first few groups and counts the rest.
fn name_groups(groups: &[GroupId]) -> String {
    let named: Vec<String> = groups.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    let more = match groups.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("group {}{more}", named.join(", "))
}

/// A node that an upgrade would or might shut out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockingNode {
    /// The node.
    pub node: NodeId,
    /// True if its build does not support the level. False if it is not connected, so its version is unknown.
    pub is_old: bool,
}

impl fmt::Display for BlockingNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BlockingNode { node, is_old } = self;
        match is_old {
            true => write!(f, "node {node} runs an older version: install this version there and restart it"),
            false => write!(
                f,
                "node {node} is not connected: start it with this version, or leave it out if it is gone for good"
            ),
        }
    }
}

/// Why the level was not raised. Nothing has changed, unless it could not be saved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeError {
    /// Nodes would be shut out.
    #[error("the cluster cannot be upgraded yet: {}", .nodes.iter().map(BlockingNode::to_string).collect::<Vec<_>>().join("; "))]
    Blocked {
        /// The nodes that block the upgrade.
        nodes: Vec<BlockingNode>,
    },
    /// The nodes' program is being upgraded or renamed. Their first agreement on it could lock one of its builds out.
    #[error(
        "nodes {node} and {other} run different versions or names of their program: finish or undo its rollout first"
    )]
    Rollout {
        /// This node.
        node: NodeId,
        /// A connected node with another build, even if it was to be left out.
        other: NodeId,
    },
    /// A node to leave out does not exist.
    #[error("there is no node {node} to leave out")]
    NoSuchNode {
        /// The node.
        node: NodeId,
    },
    /// The change could not be saved.
    #[error("the level could not be saved in the data directory: see this node's log")]
    NotSaved,
    /// The engine is stopping.
    #[error("the engine is stopping")]
    Stopped,
}
