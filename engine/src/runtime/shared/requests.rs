//! Requests through a core's inbox that both the handles and the router make.

use std::sync::Arc;

use logdrive_shard::{GroupId, LogIndex, MembershipChange, NodeId};

use super::inbox::{InboxItem, Outcome};
use super::node::Node;
use crate::api::{Error, GroupOperation};
use crate::core::{CoreMoveError, maintenance_core};
use crate::ids::CoreId;
use crate::runtime::executor::reply::{ReplyReceiver, reply};

/// Refuses members that are no nodes of the cluster.
pub(crate) fn check_known<'a>(
    node: &Node,
    mut members: impl Iterator<Item = &'a NodeId>,
) -> Result<(), Error> {
    let known = node.known_nodes.ids();
    members.find(|member| !known.contains(member)).map_or(Ok(()), |&node| Err(Error::NoSuchNode { node }))
}

/// Creates, removes, moves or splits a group.
pub(crate) async fn operate(node: Arc<Node>, group: GroupId, operation: GroupOperation) -> Result<(), Error> {
    if let GroupOperation::Create { voters: nodes }
    | GroupOperation::Move { voters: nodes }
    | GroupOperation::SetCopies { nodes } = &operation
    {
        check_known(&node, nodes.iter())?;
    }
    if operation == GroupOperation::Remove {
        node.registry.set_removed_nodes(node.known_nodes.removed());
    }
    let core = node.core_for(group);
    let (sender, waiting) = reply();
    node.inbox(core).put(InboxItem::Operate { group, operation, reply: sender })?;
    waiting.await.and_then(|mut outcomes| outcomes.pop()).unwrap_or(Err(Error::Stopped)).map(drop)
}

/// Moves a replica to another core.
pub(crate) async fn move_to_core(node: Arc<Node>, group: GroupId, to: CoreId) -> Result<(), CoreMoveError> {
    let (sender, waiting) = reply();
    // A stopped core drops the item, which ends the wait.
    let _ = node.inbox(node.core_for(group)).put(InboxItem::MoveToCore(group, to, sender));
    waiting.await.unwrap_or(Err(CoreMoveError::Stopped))
}

/// Takes a request of a backup or a recovery to the core that it names.
pub(crate) async fn maintain(node: &Node, request: Vec<u8>) -> Outcome {
    let core = maintenance_core(&request).filter(|core| core.0 < node.settings.cores);
    let (sender, waiting) = reply();
    node.inbox(core.ok_or(Error::QueryFailed)?).put(InboxItem::Maintain(request, sender))?;
    waiting.await.and_then(|mut outcomes| outcomes.pop()).unwrap_or(Err(Error::Stopped))
}

/// Transfers a group's leadership to `to`, or to the best candidate if `to` is `NONE`. Returns the new leader.
pub(crate) async fn transfer(node: &Node, group: GroupId, to: NodeId) -> Result<NodeId, Error> {
    let location = node.hosted(group)?;
    let (sender, waiting) = reply();
    node.inbox(location.core).put(InboxItem::Transfer { slot: location.slot, to, reply: sender })?;
    node_reply(waiting).await
}

/// Changes a group's members, and returns the index of the final configuration.
pub(crate) async fn change_members(
    node: &Node,
    group: GroupId,
    change: MembershipChange,
) -> Result<LogIndex, Error> {
    let location = node.hosted(group)?;
    let (sender, waiting) = reply();
    node.inbox(location.core).put(InboxItem::Change { slot: location.slot, change, reply: sender })?;
    index_reply(waiting).await
}

/// Waits for the index of a requested configuration or snapshot.
pub(crate) async fn index_reply(waiting: ReplyReceiver<Vec<Outcome>>) -> Result<LogIndex, Error> {
    let reply = waiting.await.and_then(|mut outcomes| outcomes.pop()).unwrap_or(Err(Error::Stopped))?;
    let index = reply.try_into().map(u64::from_le_bytes);
    Ok(LogIndex(index.expect("the core answers changes and snapshots with an index")))
}

/// Waits for the node id that answers a transfer request.
pub(crate) async fn node_reply(waiting: ReplyReceiver<Vec<Outcome>>) -> Result<NodeId, Error> {
    let reply = waiting.await.and_then(|mut outcomes| outcomes.pop()).unwrap_or(Err(Error::Stopped))?;
    let node = reply.try_into().map(u32::from_le_bytes);
    Ok(NodeId(node.expect("the core answers transfers with a node")))
}
