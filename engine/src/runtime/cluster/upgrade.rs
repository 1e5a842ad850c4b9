//! Raising the cluster's level: see [`crate::node::LEVEL_MAX`].

use std::sync::Arc;
use std::sync::atomic::Ordering;

use logdrive_shard::NodeId;

use super::gossip;
use crate::node::{LEVEL_MAX, versions_at};
use crate::runtime::base::admin_error::{BlockingNode, UpgradeError};
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::shared::node::Node;
use crate::wire::gossip::Gossip;

/// Raises the level to this build's highest, if all nodes outside `without` support it. Replies with the
/// level.
pub(crate) async fn upgrade(
    node: Arc<Node>,
    authenticator: Arc<Authenticator>,
    without: Vec<NodeId>,
    reply: ReplySender<Result<u16, UpgradeError>>,
) {
    reply.send(raise(&node, &authenticator, &without).await);
}

async fn raise(node: &Node, authenticator: &Authenticator, without: &[NodeId]) -> Result<u16, UpgradeError> {
    let known = node.known_nodes.ids();
    let is_unknown =
        |left_out: &&NodeId| !known.contains(left_out) && !node.known_nodes.is_removed(**left_out);
    if let Some(unknown) = without.iter().find(is_unknown) {
        return Err(UpgradeError::NoSuchNode { node: *unknown });
    }
    if authenticator.identity.level() < LEVEL_MAX {
        let nodes = blocking_nodes(node, without);
        if !nodes.is_empty() {
            return Err(UpgradeError::Blocked { nodes });
        }
        let own = node.settings.node;
        let connected = node.peers().into_iter().filter(|peer| peer.links.load(Ordering::Relaxed) > 0);
        if let Some(other) =
            connected.map(|peer| peer.node).find(|peer| node.peer_records.program.differs_from(*peer))
        {
            return Err(UpgradeError::Rollout { node: own, other });
        }
        let gossip = Gossip { level: LEVEL_MAX, ..Gossip::default() };
        authenticator.identity.learn(own, gossip).await.map_err(|_| UpgradeError::NotSaved)?;
        gossip::spread(node);
    }
    Ok(LEVEL_MAX)
}

/// The cluster nodes outside `without` that are disconnected or do not speak the highest level's frame
/// version.
fn blocking_nodes(node: &Node, without: &[NodeId]) -> Vec<BlockingNode> {
    let needed = versions_at(LEVEL_MAX).min;
    let nodes = node.known_nodes.nodes();
    let listed = nodes.iter().map(|listed| listed.node);
    let others = listed.filter(|other| *other != node.settings.node && !without.contains(other));
    let judge = |other| {
        let peer = node.peer(other).filter(|peer| peer.links.load(Ordering::Relaxed) > 0);
        match peer.map(|peer| peer.version_max.load(Ordering::Relaxed)) {
            Some(version) if version >= needed => None,
            version => Some(BlockingNode { node: other, is_old: version.is_some() }),
        }
    };
    others.filter_map(judge).collect()
}
