//! `logdrive node list` and `node weight`, and the catalog's part of `status` and `node drain --undo`.

use std::fmt::Write as _;

use logdrive_catalog::{NodeRecord, Overview};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::base::output::{count, listed, to_json};
use logdrive_server::diagnosis::placement::{NAMED_MAX, stall, under_replicated};
use serde_json::json;

use super::{CatalogClient, rules};
use crate::admin::args::CommonArgs;
use crate::admin::cluster::ClusterClient;

pub(crate) fn list(common: &CommonArgs) -> Result<Exit, Failure> {
    let CatalogClient { mut overview, mut cluster, .. } = CatalogClient::open(common)?;
    let silent = count_leaders(&mut cluster, &mut overview);
    let mut rows = vec![
        ["node", "address", "zone", "weight", "replicas", "leaders", "state"].map(str::to_owned).to_vec(),
    ];
    rows.extend(overview.nodes.iter().map(|(id, node)| {
        let state = if node.is_up { "up" } else { "down" }.to_owned()
            + if node.record.draining { ", draining" } else { "" }
            + if node.is_full { ", full" } else { "" };
        let state = match node.copies {
            0 => state,
            copies => format!("{state}; copies: {copies}"),
        };
        vec![
            id.to_string(),
            output::printable(&node.record.address),
            place(&node.record),
            node.record.weight.to_string(),
            node.replicas.to_string(),
            if silent.contains(id) { "-".to_owned() } else { node.leaders.to_string() },
            state,
        ]
    }));
    output::print(&if common.json {
        to_json(&overview)?
    } else {
        format!("{}\n{}", output::align(&rows), summary(&overview))
    })?;
    Ok(if overview.nodes.values().all(|node| node.is_up) { Exit::Done } else { Exit::Unhealthy })
}

/// Without a policy, key ranges do not report their leaders, so this asks the nodes. Returns those that do not answer.
fn count_leaders(cluster: &mut ClusterClient, overview: &mut Overview) -> Vec<u32> {
    let mut silent = Vec::new();
    if overview.nodes.values().all(|node| node.leaders == 0) {
        for (id, node) in &mut overview.nodes {
            let known = cluster.nodes().iter().find(|known| known.node == *id && node.is_up);
            let address = known.map(|known| known.address.clone());
            match address.and_then(|address| cluster.status(&address).ok()) {
                Some(status) => node.leaders = status.sum(|core| core.leaders),
                None => silent.push(*id),
            }
        }
    }
    silent
}

/// A node's zone, after its region if it has one.
pub(super) fn place(node: &NodeRecord) -> String {
    let region = node.region.as_ref().map(|region| format!("{region}/")).unwrap_or_default();
    output::printable(&(region + node.zone.as_deref().unwrap_or("-")))
}

pub(crate) fn set_weight(node: u32, weight: u16, common: &CommonArgs) -> Result<Exit, Failure> {
    let mut client = CatalogClient::open(common)?;
    let mut request = client.request()?;
    request.weights.insert(node, weight);
    client.submit(&request)?;
    let text = format!("node {node} has weight {weight}: `logdrive rebalance` gives it that share\n");
    output::print(&if common.json { to_json(&json!({ "node": node, "weight": weight }))? } else { text })?;
    Ok(Exit::Done)
}

/// Lets a node have replicas again.
pub(crate) fn end_drain(node: u32, common: &CommonArgs) -> Result<(), Failure> {
    let mut client = CatalogClient::open(common)?;
    let mut request = client.request()?;
    request.draining.insert(node, false);
    client.submit(&request).map(drop)
}

/// Where the catalog is, what moves, and what lacks replicas.
pub(crate) fn summary(overview: &Overview) -> String {
    let mut text = format!(
        "groups should have {}; the catalog is on nodes {}\n",
        count(overview.replicas.into(), "replica"),
        listed(&overview.voters)
    );
    for operation in overview.running.iter().take(NAMED_MAX) {
        let _ = writeln!(text, "operation {}, {}", operation.id, output::printable(&operation.to_string()));
    }
    if !overview.running.is_empty() {
        let _ = writeln!(
            text,
            "{} under way, {} queued",
            count(overview.running.len() as u64, "operation"),
            overview.queued
        );
    }
    for (group, reason) in overview.stalls.iter().take(NAMED_MAX) {
        let _ = writeln!(text, "{}", stall(*group, reason));
    }
    if !overview.under_replicated.is_empty() && overview.rules.is_empty() {
        let _ =
            writeln!(text, "{}; start their nodes, or run `logdrive rebalance`", under_replicated(overview));
    }
    for wait in overview.waits.iter().flatten() {
        let _ = writeln!(text, "{wait}");
    }
    if !overview.rules.is_empty() {
        let _ = write!(text, "\n{}", rules::text(&overview.rules));
    }
    let Some(mut ranges) = overview.ranges.clone() else { return text };
    // Plain groups have no bounds, and an account that cannot read is not told them.
    if ranges.largest.iter().all(|range| range.keys.is_none() && range.slots.is_empty()) {
        (ranges.largest, ranges.busiest) = (Vec::new(), Vec::new());
    }
    format!("{text}\n{ranges}")
}
