//! `LOGDRIVE GROUP REPLICAS`: the replicas on this node, with what `logdrive doctor` needs before it asks for digests.

use logdrive::runtime::{CoreClient, Scope};

use crate::admin_json::Replica;

pub(crate) async fn list(client: &CoreClient) -> Vec<Replica> {
    let cores = client.measure(Scope::Groups).await.cores.into_iter();
    let groups = cores.flat_map(|core| core.survey.groups.into_iter().zip(core.survey.state_bytes));
    groups
        .map(|(group, state_bytes)| Replica { group: group.id.0, term: group.term.0, state_bytes })
        .collect()
}
