//! Adding and removing nodes at run time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_shard::NodeId;

use super::gossip::spread;
use super::history;
use crate::api::Error;
use crate::ids::PeerAddress;
use crate::node::{LEVEL_WITH_REMOVALS, is_address};
use crate::runtime::base::admin_error::{AddNodeError, RemoveNodeError};
use crate::runtime::base::settings::ANSWER_MAX;
use crate::runtime::base::status::LedGroups;
use crate::runtime::executor::clock;
use crate::runtime::executor::reply::{ReplySender, reply};
use crate::runtime::executor::sleep;
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::shared::inbox::{InboxItem, Outcome};
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::maintenance::common::{Exclude, HoldVersion, Recall};
use crate::wire::maintenance::copies::EndCopy;
use crate::wire::maintenance::{LEVEL_WITH_MAINTENANCE, Question, Request, encode};

/// How many times, and at what interval, to check whether the local groups have dropped a node.
const CHECKS_MAX: u32 = 20;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Saves a new node, then admits it in handshakes, dials it and tells the other nodes.
pub(crate) async fn add(
    node: Arc<Node>,
    authenticator: Arc<Authenticator>,
    address: PeerAddress,
    reply: ReplySender<Result<(), AddNodeError>>,
) {
    reply.send(try_add(&node, &authenticator, address).await);
}

async fn try_add(
    node: &Node,
    authenticator: &Authenticator,
    address: PeerAddress,
) -> Result<(), AddNodeError> {
    let id = address.node;
    // An embedding program need not have clients.
    let has_clients = address.client.is_empty() || is_address(&address.client);
    if !id.is_some() || !is_address(&address.peer) || !has_clients {
        return Err(AddNodeError::Invalid { node: id });
    }
    // The addresses of a node that is down are free for its replacement. Handshakes name the node, so the two cannot be confused.
    let is_up = |owner: &NodeId| {
        *owner == node.settings.node
            || node.peer(*owner).is_some_and(|peer| peer.links.load(Ordering::Relaxed) > 0)
    };
    if let Some(owner) = node.known_nodes.owners_of(&address).into_iter().find(is_up) {
        return Err(AddNodeError::Taken { node: id, owner });
    }
    authenticator.identity.add_node(address.clone()).await?;
    tracing::info!(peer = id.0, "a node was added");
    node.known_nodes.add(address);
    spread(node);
    Ok(())
}

/// Saves a permanent removal, then closes the node's connections and tells the other nodes.
pub(crate) async fn remove(
    node: Arc<Node>,
    authenticator: Arc<Authenticator>,
    gone: NodeId,
    reply: ReplySender<Result<(), RemoveNodeError>>,
) {
    reply.send(try_remove(&node, &authenticator, gone).await);
}

async fn try_remove(node: &Node, authenticator: &Authenticator, gone: NodeId) -> Result<(), RemoveNodeError> {
    let level = authenticator.identity.level();
    if level < LEVEL_WITH_REMOVALS {
        return Err(RemoveNodeError::Level { level });
    }
    if gone == node.settings.node {
        return Err(RemoveNodeError::Itself { node: gone });
    }
    if node.known_nodes.is_removed(gone) {
        return Ok(());
    }
    if !is_removable(node, authenticator, gone) {
        return Err(RemoveNodeError::NoSuchNode { node: gone });
    }
    check_groups(node, gone).await?;
    authenticator.identity.remove_node(gone).await?;
    tracing::info!(peer = gone.0, "a node was removed");
    spread(node);
    Ok(())
}

/// Backups and recoveries count a node that this one has met, even if its address is forgotten.
fn is_removable(node: &Node, authenticator: &Authenticator, other: NodeId) -> bool {
    let is_known =
        node.known_nodes.ids().contains(&other) || authenticator.identity.peers.met().contains(&other);
    is_known && !node.known_nodes.is_removed(other)
}

/// Passes a request of a backup or a recovery to the core, unless it changes the data directory.
pub(crate) fn maintain(
    task: &CoreTask,
    authenticator: &Arc<Authenticator>,
    request: &[u8],
    reply: ReplySender<Vec<Outcome>>,
) {
    if task.base.node.registry.awaits_recovery()
        && Request::read(request).and_then(Request::question::<EndCopy>).is_some()
    {
        let (node, authenticator) = (task.base.node.clone(), authenticator.clone());
        return task.base.executor.spawn(async move {
            let ended = authenticator.identity.end_copy().await;
            node.registry.set_awaits_recovery(ended.is_err());
            reply.send(vec![Ok(encode(&ended))]);
        });
    }
    if Request::read(request)
        .is_some_and(|request| (Recall::KIND..=HoldVersion::KIND).contains(&request.kind))
    {
        let (node, authenticator, request) =
            (task.base.node.clone(), authenticator.clone(), request.to_vec());
        return task.base.executor.spawn(async move {
            let answer =
                async { history::answer(&node, &authenticator.identity, Request::read(&request)?).await };
            reply.send(vec![answer.await.ok_or(Error::QueryFailed)]);
        });
    }
    let exclusion = Request::read(request).and_then(Request::question::<Exclude>);
    let Some(Exclude { nodes }) = exclusion.filter(|_| task.level.get() >= LEVEL_WITH_MAINTENANCE) else {
        return task.maintain(request, reply);
    };
    let (node, authenticator) = (task.base.node.clone(), authenticator.clone());
    task.base.executor.spawn(async move {
        let excluded = exclude(&node, &authenticator, nodes).await.map_err(|error| error.to_string());
        reply.send(vec![Ok(encode(&excluded))]);
    });
}

/// Removes nodes that are still members of groups. When it returns, no core has a link to them.
async fn exclude(node: &Node, authenticator: &Authenticator, lost: Vec<u32>) -> Result<(), RemoveNodeError> {
    if lost.contains(&node.settings.node.0) {
        return Err(RemoveNodeError::Itself { node: node.settings.node });
    }
    for gone in lost.into_iter().map(NodeId).filter(|gone| is_removable(node, authenticator, *gone)) {
        authenticator.identity.remove_node(gone).await?;
        tracing::warn!(peer = gone.0, "a lost node was removed by force");
    }
    node.registry.set_removed_nodes(node.known_nodes.removed());
    history::refresh(node, &authenticator.identity);
    spread(node);
    for inbox in &node.inboxes {
        let (sender, waiting) = reply();
        inbox.put(InboxItem::Ping(sender)).map_err(|_| RemoveNodeError::Stopped)?;
        waiting.await.ok_or(RemoveNodeError::Stopped)?;
    }
    Ok(())
}

/// Fails if a local group still includes the node. Retries briefly for groups led elsewhere, since this
/// node's view of them may lag.
async fn check_groups(node: &Node, member: NodeId) -> Result<(), RemoveNodeError> {
    for ask in 1.. {
        let groups = groups_with(node, member).await?;
        if groups.shared.is_empty() {
            break;
        }
        if !groups.with_member.is_empty() || ask == CHECKS_MAX {
            return Err(RemoveNodeError::Member { node: member, groups: groups.shared });
        }
        sleep(CHECK_INTERVAL).await;
    }
    Ok(())
}

/// The local groups that include the node. Fails if a core does not answer, because it might have some.
async fn groups_with(node: &Node, member: NodeId) -> Result<LedGroups, RemoveNodeError> {
    let mut all = LedGroups::default();
    for inbox in &node.inboxes {
        // A replica that moves between cores could be missed.
        let give_up = clock::now().after(ANSWER_MAX);
        while !node.registry.hold_still(clock::now().after(ANSWER_MAX)) {
            if clock::now() >= give_up {
                return Err(RemoveNodeError::CoreMove);
            }
            sleep(CHECK_INTERVAL).await;
        }
        let (sender, waiting) = reply();
        inbox.put(InboxItem::LedGroups(member, sender)).map_err(|_| RemoveNodeError::Stopped)?;
        all.add(waiting.await.ok_or(RemoveNodeError::Stopped)?);
    }
    Ok(all)
}
