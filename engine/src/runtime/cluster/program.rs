//! Keeps the cluster's agreement on its program in step with the nodes. `wire/program.rs` has the rules.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_shard::NodeId;

use crate::levels;
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::node_identity::NodeIdentity;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::gossip::Lineage;
use crate::wire::program::{Agreement, ProgramStatus};

/// How soon the agreement follows a removal, or the first use of a version.
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs on one core.
pub(super) async fn keep_settling(task: Rc<CoreTask>, authenticator: Arc<Authenticator>) {
    loop {
        settle(&task.base.node, &authenticator.identity);
        task.base.coarse_timers.tick(SETTLE_INTERVAL).await;
    }
}

/// A peer counts from here on. Before, this node might miss the cluster's agreement or some of its nodes.
pub(super) fn on_first_gossip(node: &Node, identity: &NodeIdentity, peer: NodeId) {
    node.peer(peer).inspect(|peer| peer.has_gossiped.store(true, Ordering::Relaxed));
    settle(node, identity);
}

/// Takes in a peer's agreement.
pub(super) fn learn(node: &Node, identity: &NodeIdentity, theirs: &Agreement) {
    if identity.peers.program.merge(theirs) {
        announce(node, identity);
    }
}

/// Changes the agreement if the connected nodes call for that.
pub(super) fn settle(node: &Node, identity: &NodeIdentity) {
    let (program, (heard, mut unheard)) = (&identity.peers.program, census(node));
    if identity.lineage() != Lineage::Joined {
        // Only a node that joined may know members merely from hints.
        let listed = node.known_nodes.nodes();
        unheard.retain(|other| listed.iter().any(|known| known.node == *other));
    } else if program.agreement().is_none() {
        // Joining nodes that have heard only each other do not speak for the cluster.
        let is_member =
            |other: &NodeId| node.peer(*other).is_some_and(|peer| peer.is_member.load(Ordering::Relaxed));
        if !unheard.is_empty() && !heard.iter().any(is_member) {
            return;
        }
    }
    if identity.level() >= levels::PROGRAMS && program.settle(&heard, unheard.len()) {
        announce(node, identity);
    }
}

/// Durably begins or ends a hold of the version.
pub(super) async fn hold(node: &Node, identity: &NodeIdentity, is_held: bool) -> Result<(), String> {
    if identity.peers.program.agreement().is_none() {
        return Err(format!("it knows no agreed version, which needs feature level {}", levels::PROGRAMS));
    }
    if identity.peers.program.set_held(is_held) {
        announce(node, identity);
    }
    settle(node, identity);
    identity.save_agreement().await.ok_or("the node is stopping")?.map_err(|error| error.to_string())
}

pub(crate) fn status(node: &Node) -> ProgramStatus {
    let (program, unheard) = (&node.peer_records.program, census(node).1.iter().map(|peer| peer.0).collect());
    ProgramStatus {
        build: program.build.clone(),
        agreement: program.agreement(),
        unheard,
        lacks_version_of: program.lacks_version_of,
    }
}

/// The other nodes that are connected and have told what they know, and the rest.
fn census(node: &Node) -> (Vec<NodeId>, Vec<NodeId>) {
    let mut peers = node.peers();
    peers.retain(|peer| peer.links.load(Ordering::Relaxed) > 0 && peer.has_gossiped.load(Ordering::Relaxed));
    peers.sort_unstable_by_key(|peer| peer.node);
    let others = node.known_nodes.ids().into_iter().filter(|other| *other != node.settings.node);
    others.partition(|other| peers.binary_search_by_key(other, |peer| peer.node).is_ok())
}

fn announce(node: &Node, identity: &NodeIdentity) {
    // The writer repeats a save that fails.
    drop(identity.save_agreement());
    // This fails only if the core has already stopped.
    node.inboxes.iter().for_each(|inbox| _ = inbox.put(InboxItem::SendGossip));
}
