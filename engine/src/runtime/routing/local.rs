//! Executes the requests that no port takes on this node, whichever core has their group.

use std::sync::Arc;

use logdrive_shard::{GroupId, LogIndex, MemberStep};

use crate::api::{Action, Error};
use crate::runtime::executor::reply::reply;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::runtime::shared::requests::{change_members, check_known, maintain, operate, transfer};

/// Makes one attempt, and returns its index and reply.
pub(super) async fn execute(
    node: &Arc<Node>,
    group: GroupId,
    action: Action,
    payload: Vec<u8>,
) -> Result<(LogIndex, Vec<u8>), Error> {
    let reply = match action {
        Action::Change { change } => {
            let added = change.steps.iter().filter_map(|step| match step {
                MemberStep::AddLearner(node) | MemberStep::AddVoter(node) => Some(node),
                _ => None,
            });
            check_known(node, added)?;
            return Ok((change_members(node, group, change).await?, Vec::new()));
        }
        Action::Changes { from, bytes_max, wait } => {
            let (reply, answer) = reply();
            let item = InboxItem::ReadChanges { group, from, bytes_max, wait, reply };
            node.inbox(node.core_for(group)).put(item)?;
            return answer.await.unwrap_or(Err(Error::Stopped));
        }
        Action::Operate { operation } => {
            operate(node.clone(), group, operation).await.map(|()| Vec::new())?
        }
        Action::Transfer { to } => {
            // A repeated transfer finds its target leading.
            let is_done = to == node.settings.node && node.leader_of(group) == to;
            let leader = if is_done { to } else { transfer(node, group, to).await? };
            leader.0.to_le_bytes().to_vec()
        }
        _ => maintain(node, payload).await?,
    };
    Ok((LogIndex(0), reply))
}
