//! Spreads the feature level, the node list and the agreement on the program between peers.
//!
//! A change of the first two is saved first, then passed to all cores, and each core sends it to its peers. On every
//! connection, a higher level is announced before the first frame that needs it.

use std::rc::Rc;

use logdrive_shard::NodeId;

use super::program;
use crate::ids::CoreId;
use crate::node::versions_at;
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::node_identity::LearnError;
use crate::runtime::net::links::Link;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::gossip::Gossip;

/// Merges a peer's gossip. Once this returns, the core can handle frames that need the announced level.
pub(crate) async fn learn(
    task: &CoreTask,
    authenticator: &Authenticator,
    by: NodeId,
    mut gossip: Gossip,
) -> Result<(), LearnError> {
    if let Some(bulletin) = gossip.bulletin.take() {
        task.base.node.bulletins.set(by, bulletin);
    }
    gossip
        .agreement
        .take()
        .inspect(|theirs| program::learn(&task.base.node, &authenticator.identity, theirs));
    if authenticator.identity.learn(by, gossip).await? {
        spread(&task.base.node);
    }
    // Another core may have learned the level first, and its notification may still be queued.
    if task.level.get() < authenticator.identity.level() {
        send_to_all(task, authenticator);
    }
    Ok(())
}

/// Asks every core to send gossip and to dial any new nodes.
pub(crate) fn spread(node: &Node) {
    let peers = node.new_peers();
    for inbox in &node.inboxes {
        // This fails only if the core has already stopped.
        let _ = inbox.put(InboxItem::SendGossip);
        for peer in &peers {
            let _ = inbox.put(InboxItem::Dial(peer.clone()));
        }
    }
}

/// Sends gossip on all of this core's links, then applies the current level to the core.
pub(crate) fn send_to_all(task: &CoreTask, authenticator: &Authenticator) {
    // Later changes wait for their time, so that nodes whose views differ do not answer each other without pause.
    if authenticator.identity.peers.program.agreement().is_none() {
        program::settle(&task.base.node, &authenticator.identity);
    }
    for link in task.links.all() {
        send_to(task, authenticator, &link);
    }
    let level = authenticator.identity.level();
    task.level.set(level);
    task.with_core(|core| core.set_level(level));
    follow_leader_rule(task, authenticator);
    let known = &task.base.node.known_nodes;
    task.with_core(|core| core.set_node_count(known.nodes().len()));
    // A node that is only hinted at may return with its replicas.
    task.with_core(|core| {
        core.set_nodes(known.ids().into_iter().filter(|it| !known.is_removed(*it)).collect())
    });
    task.base.turn.notify();
}

/// Makes the core prefer the leaders that its peers do.
pub(crate) fn follow_leader_rule(task: &CoreTask, authenticator: &Authenticator) {
    let spread = authenticator.identity.spread_groups(task.base.node.settings.groups);
    task.with_core(|core| core.spread_leaders(spread));
}

/// Sends gossip on one link. If the peer was removed or its frame version is too old for the level, closes
/// the link instead; later handshakes refuse it.
pub(crate) fn send_to(task: &CoreTask, authenticator: &Authenticator, link: &Link) {
    let level = authenticator.identity.level();
    if link.version < versions_at(level).min || task.base.node.known_nodes.is_removed(link.peer.0) {
        link.close();
        return;
    }
    if !link.accepts_gossip {
        return;
    }
    let with_nodes = carries_nodes(task, link);
    let gossip = if with_nodes { authenticator.identity.to_gossip() } else { Gossip::default() };
    let mut bytes = Vec::new();
    let bulletin = task.base.node.bulletins.get(task.base.node.settings.node).filter(|_| with_nodes);
    let agreement = authenticator.identity.peers.program.agreement();
    Gossip { level, bulletin, agreement, ..gossip }.encode(&mut bytes);
    link.send_gossip(Rc::from(bytes));
}

/// One connection per pair of nodes is enough to carry the list.
pub(super) fn carries_nodes(task: &CoreTask, link: &Link) -> bool {
    (task.base.id, link.peer.1) == (CoreId(0), CoreId(0))
}
