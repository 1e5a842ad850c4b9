//! The rule about collections that near their size limit.

use std::collections::BTreeMap;

use logdrive::levels;

use super::Severity::Warning;
use super::{Cluster, Finding, Rule};
use crate::base::units::Bytes;

pub(super) const RULES: &[Rule] = &[filling];

fn filling(cluster: &Cluster) -> Option<Finding> {
    // All replicas report the same key, and some may lag.
    let mut fullest = BTreeMap::new();
    for collection in cluster.reports().flat_map(|report| &report.clients.nearly_full) {
        let sizes = fullest.entry(collection.slot).or_insert((0, 0));
        *sizes = (collection.bytes, collection.bytes_max).max(*sizes);
    }
    let line = |(slot, (bytes, bytes_max))| {
        format!("a key in slot {slot} holds {} of {}", Bytes(bytes), Bytes(bytes_max))
    };
    let raise = match cluster.reports().all(|report| report.level < levels::LARGE_COLLECTIONS) {
        true => format!("run {}, which raises the limit", cluster.command("cluster upgrade")),
        false => "raise `collection_bytes_max` under [clients] on all nodes, and restart them one at a time"
            .to_owned(),
    };
    Warning.finding(
        "collection_filling",
        "A collection is close to its size limit, where writes to it fail",
        fullest.into_iter().map(line).collect(),
        format!("`CLUSTER KEYSLOT` and `MEMORY USAGE` show which of your keys it is. Trim it or let its consumers catch up, or {raise}."),
    )
}
