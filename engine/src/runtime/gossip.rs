//! What this node and its peers tell each other of the cluster: its level, and which nodes there are.
//!
//! Whatever is new is durable first, then known to all cores, and each of them tells its peers. On every connection the news of a higher level
//! come before the first frame that only this level allows.

use std::rc::Rc;

use logdrive_shard::NodeId;

use crate::api::StateMachine;
use crate::ids::CoreId;
use crate::node::versions_at;
use crate::wire::gossip::Gossip;

use super::connector::Connector;
use super::core_task::CoreTask;
use super::identity::LearnError;
use super::inbox::InboxItem;
use super::links::Link;
use super::shared::Node;

/// Takes what a peer tells. When this returns, what follows on the connection may need the level that was told.
pub(crate) async fn learn<M: StateMachine>(
    task: &CoreTask<M>,
    connector: &Connector,
    by: NodeId,
    gossip: Gossip,
) -> Result<(), LearnError> {
    if connector.identity.learn(by, gossip).await? {
        spread(&task.base.node);
    }
    // The word of another core that learned it may not have come here yet.
    if task.level.get() < connector.identity.level() {
        send_to_all(task, connector);
    }
    Ok(())
}

/// Something is new: all cores tell it, and reach for nodes that are new.
pub(crate) fn spread(node: &Node) {
    let peers = node.new_peers();
    for inbox in &node.inboxes {
        // A core that ended tells nobody.
        let _ = inbox.put(InboxItem::SendGossip);
        for peer in &peers {
            let _ = inbox.put(InboxItem::Dial(peer.clone()));
        }
    }
}

/// Tells all peers of this core what is known now, and lets the core write what the level allows.
pub(crate) fn send_to_all<M: StateMachine>(task: &CoreTask<M>, connector: &Connector) {
    for link in task.links.all() {
        send_to(task, connector, &link);
    }
    let level = connector.identity.level();
    task.level.set(level);
    task.with_core(|core| core.set_level(level));
    task.base.turn.notify();
}

/// Tells one peer, unless it does not speak the frames of the level, or was removed: then the connection ends, and it is refused from now on.
pub(crate) fn send_to<M: StateMachine>(task: &CoreTask<M>, connector: &Connector, link: &Link) {
    let level = connector.identity.level();
    if link.version < versions_at(level).min || task.base.node.known_nodes.is_removed(link.peer.0) {
        link.close();
        return;
    }
    if !link.accepts_gossip {
        return;
    }
    // One connection of each pair of nodes is enough for the list.
    let with_nodes = (task.base.id, link.peer.1) == (CoreId(0), CoreId(0));
    let gossip = if with_nodes { connector.identity.to_gossip() } else { Gossip::default() };
    let mut bytes = Vec::new();
    Gossip { level, ..gossip }.encode(&mut bytes);
    link.send_gossip(Rc::from(bytes));
}
