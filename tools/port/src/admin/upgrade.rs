//! LOGDRIVE CLUSTER UPGRADE: one node raises the level of the cluster.

use logdrive::runtime::{BlockingNode, CoreClient, UpgradeError};
use logdrive_shard::NodeId;

use super::reply::{AdminResult, json, refused};
use crate::admin_json::{Refusal, UpgradeBlocker, Upgraded};
use crate::resp::request::{Arguments, decimal};

/// Parses the node ids after WITHOUT.
pub(crate) fn parse(arguments: Arguments<'_>) -> Result<Vec<NodeId>, String> {
    let mut words = arguments.from(3);
    match words.next() {
        None => return Ok(Vec::new()),
        Some(word) if word.eq_ignore_ascii_case(b"without") => {}
        Some(_) => return Err("ERR use CLUSTER UPGRADE [WITHOUT node...]".to_owned()),
    }
    let node = |word| decimal(word).and_then(|node| u32::try_from(node).ok()).filter(|node| *node > 0);
    let nodes: Option<Vec<NodeId>> = words.map(|word| node(word).map(NodeId)).collect();
    nodes.ok_or_else(|| "ERR the node ids after WITHOUT must be positive integers".to_owned())
}

/// Raises the level, or reports the nodes that block it.
pub(crate) async fn perform(client: &CoreClient, without: &[NodeId]) -> AdminResult {
    let level = client.upgrade(without).await.map_err(|error| refusal(&error))?;
    Ok(json(&Upgraded { node: client.node().0, level }))
}

fn refusal(error: &UpgradeError) -> String {
    let holder = |held: &BlockingNode| UpgradeBlocker { node: held.node.0, reason: held.to_string() };
    let (code, held_back_by) = match error {
        UpgradeError::Blocked { nodes } => ("HELDBACK", nodes.iter().map(holder).collect()),
        UpgradeError::NoSuchNode { .. } => ("NONODE", Vec::new()),
        UpgradeError::Rollout { .. } => ("ROLLOUT", Vec::new()),
        _ => ("ERR", Vec::new()),
    };
    refused(
        code,
        &Refusal { message: error.to_string(), held_back_by: Some(held_back_by), ..Refusal::default() },
    )
}
