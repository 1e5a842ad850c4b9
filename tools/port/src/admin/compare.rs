//! `LOGDRIVE GROUP COMPARE` and `LOGDRIVE GROUP REFILL`.

use logdrive::runtime::CoreClient;
use logdrive_shard::{GroupId, NodeId};

use super::reply::{AdminResult, json, refusal};
use crate::admin_json::{Compared, Digest, Refilled};

pub(super) async fn compare(client: &CoreClient, group: GroupId, trusted: Option<NodeId>) -> AdminResult {
    let compared = async { client.group(group)?.compare(trusted).await };
    let compared = compared.await.map_err(|error| refusal(client, error))?;
    let (group, applied) = (group.0, compared.index.0);
    let digest = |&(node, digest): &(NodeId, u64)| Digest {
        node: node.0,
        group,
        applied,
        digest: format!("{digest:016x}"),
    };
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    Ok(json(&Compared {
        digests: compared.digests.iter().map(digest).collect(),
        missing: ids(&compared.missing),
        quarantined: ids(&compared.quarantined),
    }))
}

pub(super) async fn refill(client: &CoreClient, group: GroupId) -> AdminResult {
    let evidence = async { client.group(group)?.refill().await };
    let evidence = evidence.await.map_err(|error| refusal(client, error))?;
    Ok(json(&Refilled { evidence: evidence.display().to_string() }))
}
