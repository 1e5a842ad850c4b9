//! `LOGDRIVE GROUP SLOTS`: the hash slots of this node's replicas, as far as they have applied their logs. It needs no leader.

use std::time::Duration;

use logdrive::api::{Completions, Error, ReadPolicy};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership};
use logdrive::runtime::CoreClient;
use logdrive_catalog::{CATALOG_GROUPS, CatalogService};
use logdrive_shard::{GroupId, LogIndex};

use crate::admin_json::NodeSlots;

const LOCAL: ReadPolicy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO };

pub(super) async fn list(client: &CoreClient, catalog: Option<&CatalogService>) -> NodeSlots {
    let mut slots = without_slots(client, catalog).await;
    let groups: Vec<GroupId> =
        slots.applied.range(..CATALOG_GROUPS.start).map(|(group, _)| GroupId(*group)).collect();
    let (port, mut answers) = (client.open_port(), Completions::default());
    for batch in groups.chunks(256) {
        batch.iter().for_each(|group| port.read(group.0, *group, LOCAL, OWNERSHIP_QUERY));
        let mut awaited = batch.len();
        while awaited > 0 {
            port.answers(&mut answers).await;
            for (answer, reply) in answers.iter() {
                awaited -= 1;
                if let Err(error) = &answer.result {
                    slots.applied.insert(answer.token, 0);
                    slots.merged.extend(matches!(error, Error::Moved { .. }).then_some(answer.token));
                } else if let Some(own) = Ownership::decode(reply) {
                    let next = own.next().map_or(0, |next| next.0);
                    slots.split.insert(answer.token, (own.slots().start, own.slots().end, next));
                }
            }
        }
    }
    slots
}

/// The rest of the reply, which asks the state machine nothing.
pub(crate) async fn without_slots(client: &CoreClient, catalog: Option<&CatalogService>) -> NodeSlots {
    let mut slots = NodeSlots { groups: client.groups(), ..NodeSlots::default() };
    let groups = client.group_list().await;
    slots.applied = groups.iter().map(|group| (group.id.0, group.applied.0)).collect();
    if let Some(directory) = catalog.map(CatalogService::directory) {
        slots.catalog = directory.catalog;
        slots.heard_of.extend(directory.dynamic_groups.iter().map(|group| (*group, None)));
        let split_off = directory.first_slots.iter().filter(|(_, group)| **group > slots.groups);
        slots.heard_of.extend(split_off.map(|(slot, group)| (*group, Some(*slot))));
    }
    slots
}
