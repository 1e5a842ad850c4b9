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
        "more than {max} added nodes, or an address is too long: list the node in the configuration instead"
    )]
    TooMany {
        /// The limit.
        max: usize,
    },
    /// It could not be made durable.
    #[error("the node could not be saved in the data directory: see this node's log")]
    NotSaved,
    /// Node 0, or addresses that are none.
    #[error("node {node} is invalid: ids start at 1, and addresses have the form host:port")]
    Invalid {
        /// The node.
        node: NodeId,
    },
    /// One of the addresses is another node's.
    #[error("node {owner} already uses one of these addresses: give node {node} its own")]
    Taken {
        /// The node to be added.
        node: NodeId,
        /// The node that is reached there.
        owner: NodeId,
    },
    /// A node of this number was removed. Its numbers in the groups, and what others remember of it, are not a new node's.
    #[error("node {node} was removed, and ids cannot be reused: choose an id that no node has had")]
    Removed {
        /// The number.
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
    /// Groups of this node have it as a member.
    #[error("node {node} is still a member of {}", name_groups(.groups))]
    Member {
        /// It.
        node: NodeId,
        /// Which groups, ascending.
        groups: Vec<GroupId>,
    },
    /// Not all programs of the cluster need to know what a removal is.
    #[error(
        "the cluster is at level {level}, but removing nodes needs level {LEVEL_WITH_REMOVALS}: run \
         `logdrive cluster upgrade`"
    )]
    Level {
        /// Of the cluster.
        level: u16,
    },
    /// Nobody has heard of it.
    #[error("there is no node {node}")]
    NoSuchNode {
        /// The number.
        node: NodeId,
    },
    /// A node does not remove itself.
    #[error("node {node} cannot remove itself: ask another node")]
    Itself {
        /// It.
        node: NodeId,
    },
    /// Too many nodes were removed.
    #[error("the limit of {max} removed nodes has been reached")]
    TooMany {
        /// The limit.
        max: usize,
    },
    /// It could not be made durable.
    #[error("the removal could not be saved in the data directory: see this node's log")]
    NotSaved,
    /// The engine is stopping.
    #[error("the engine is stopping")]
    Stopped,
}

/// Groups named in an error, at most.
const NAMED_MAX: usize = 5;

/// Some of the groups, and how many there are beside them.
fn name_groups(groups: &[GroupId]) -> String {
    let named: Vec<String> = groups.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    let more = match groups.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("group {}{more}", named.join(", "))
}

/// A node that the next level would shut out, or may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockingNode {
    /// The node.
    pub node: NodeId,
    /// Its program does not know the level; otherwise it is not connected, so that nobody can tell.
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
        /// Which.
        nodes: Vec<BlockingNode>,
    },
    /// A node to be left out is not there.
    #[error("there is no node {node} to leave out")]
    NoSuchNode {
        /// The number.
        node: NodeId,
    },
    /// It could not be made durable.
    #[error("the level could not be saved in the data directory: see this node's log")]
    NotSaved,
    /// The engine is stopping.
    #[error("the engine is stopping")]
    Stopped,
}
