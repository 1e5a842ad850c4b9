//! LOGDRIVE NODE: adds, removes and drains nodes.

use logdrive::runtime::{AddNodeError, CoreClient, PeerAddress, RemoveNodeError};
use logdrive_shard::{GroupId, NodeId};

use super::reply::{AdminResult, json, refuse};
use crate::admin_json::{Addresses, Drained, LedGroups, NodeAdded, NodeRemoved};
use crate::limits::TICK;
use crate::resp::request::Arguments;

/// An admin request that concerns a whole node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeRequest {
    /// `NODE DRAIN [UNDO]`
    Drain(bool),
    /// `NODE ADD node peers clients`
    Add(PeerAddress),
    /// `NODE REMOVE node`
    Remove(NodeId),
    /// `NODE GROUPS node`: the groups that are led here, and those of them that have the node as a member.
    Groups(NodeId),
    /// `NODE ADDRESSES node`
    Addresses(NodeId),
}

/// The usage text for an invalid request.
pub(crate) const USAGE: &str = "NODE DRAIN [UNDO] | NODE ADD node peers clients | NODE REMOVE node | NODE GROUPS node | NODE ADDRESSES node";

/// Parses a NODE subcommand, or returns `None` if it is unknown. `node` parses the node id at a given position.
pub(crate) fn parse(
    sub: &[u8],
    arguments: Arguments<'_>,
    node: impl Fn(usize) -> Result<NodeId, String>,
) -> Option<Result<NodeRequest, String>> {
    let text = |at: usize| String::from_utf8_lossy(arguments.get(at)).into_owned();
    Some(match (sub, arguments.len()) {
        (b"drain", 3) => Ok(NodeRequest::Drain(true)),
        (b"drain", 4) if text(3).eq_ignore_ascii_case("undo") => Ok(NodeRequest::Drain(false)),
        (b"add", 6) => {
            node(3).map(|node| NodeRequest::Add(PeerAddress { node, peer: text(4), client: text(5) }))
        }
        (b"remove", 4) => node(3).map(NodeRequest::Remove),
        (b"groups", 4) => node(3).map(NodeRequest::Groups),
        (b"addresses", 4) => node(3).map(NodeRequest::Addresses),
        _ => return None,
    })
}

/// Executes a request and returns its reply.
pub(crate) async fn perform(client: &CoreClient, request: NodeRequest) -> AdminResult {
    let me = client.node().0;
    match request {
        NodeRequest::Drain(draining) => {
            client.drain(draining).await;
            Ok(json(&Drained { node: me, draining }))
        }
        NodeRequest::Add(address) => {
            let added = address.node.0;
            client.add_node(address).await.map_err(|error| refuse(code_of_add(error), error.to_string()))?;
            wait_for_frontends(client).await;
            Ok(json(&NodeAdded { node: me, added }))
        }
        NodeRequest::Remove(node) => {
            let removed = client.remove_node(node).await;
            removed.map_err(|error| refuse(code_of_remove(&error), error.to_string()))?;
            wait_for_frontends(client).await;
            Ok(json(&NodeRemoved { node: me, removed: node.0 }))
        }
        NodeRequest::Addresses(node) => match client.nodes().iter().find(|known| known.node == node) {
            Some(known) => Ok(json(&Addresses { peers: known.peer.clone(), clients: known.client.clone() })),
            None => Err(refuse("NONODE", format!("there is no node {node}"))),
        },
        NodeRequest::Groups(node) => {
            let groups = client.led_groups(node).await;
            let ids = |groups: Vec<GroupId>| groups.into_iter().map(|group| group.0).collect();
            Ok(json(&LedGroups { node: me, led: ids(groups.led), with_member: ids(groups.with_member) }))
        }
    }
}

/// Waits for the next tick of every core's frontend, so that a request sent after this reply sees the new node list.
async fn wait_for_frontends(client: &CoreClient) {
    client.sleep(TICK * 2).await;
}

/// `BADNODE` is final: every node would refuse the request, now or later.
fn code_of_add(error: AddNodeError) -> &'static str {
    match error {
        AddNodeError::Invalid { .. } | AddNodeError::Taken { .. } | AddNodeError::Removed { .. } => "BADNODE",
        _ => "ERR",
    }
}

fn code_of_remove(error: &RemoveNodeError) -> &'static str {
    match error {
        RemoveNodeError::Member { .. } => "MEMBER",
        RemoveNodeError::Level { .. } => "LEVEL",
        RemoveNodeError::NoSuchNode { .. } => "NONODE",
        _ => "ERR",
    }
}
