//! Rules about the catalog and the number of replicas.

use logdrive_catalog::Overview;

use super::Severity::Warning;
use super::{Cluster, Finding, Rule};
use crate::base::output::{self, count, listed};

/// The most groups or operations that a summary names.
pub(crate) const NAMED_MAX: usize = 10;

pub(super) const RULES: &[Rule] = &[no_catalog, too_few_replicas, stalled_operations];

/// With fewer than two nodes missing, an election is about to settle it. With no group served, `no_leader` says it all.
fn no_catalog(cluster: &Cluster) -> Option<Finding> {
    if cluster.reports().any(|report| report.placement.is_some())
        || cluster.groups_without_leader() == cluster.groups()
    {
        return None;
    }
    let evidence = cluster.by_node(|report| {
        let missing = report.peers.iter().filter(|peer| !peer.in_contact).count();
        (report.has_catalog && missing >= 2)
            .then(|| format!("hears no leader of the catalog, and has no contact with {missing} nodes"))
    });
    let next = format!(
        "Data is served without it, but groups cannot be moved or split. Start the nodes that are down. If they are lost, run {}.",
        cluster.command("cluster rebuild-catalog")
    );
    Warning.finding("no_catalog", "The catalog has no leader", evidence, next)
}

/// Reported only if the remaining nodes could hold the replicas.
fn too_few_replicas(cluster: &Cluster) -> Option<Finding> {
    let overview = cluster.reports().find_map(|report| report.placement.as_ref())?;
    let usable = overview.nodes.values().filter(|node| node.is_up && !node.record.draining).count();
    if overview.under_replicated.is_empty() || usable < overview.replicas.into() {
        return None;
    }
    let next = format!(
        "Start the nodes that are down, or restore the replicas elsewhere with {}.",
        cluster.command("rebalance")
    );
    Warning.finding("under_replicated", "Some groups lack replicas", vec![under_replicated(overview)], next)
}

fn stalled_operations(cluster: &Cluster) -> Option<Finding> {
    let overview = cluster.reports().find_map(|report| report.placement.as_ref())?;
    let evidence = overview.stalls.iter().map(|(group, reason)| stall(*group, reason)).collect();
    let next = format!(
        "Remove the cause, or wait: an operation that lacks a node or a leader fails after 30 s. {} calls off moves and queued splits.",
        cluster.command("rebalance --stop")
    );
    Warning.finding("operation_stalled", "Some operations make no progress", evidence, next)
}

pub(crate) fn stall(group: u64, reason: &str) -> String {
    format!("the operation on group {group} is stalled: {}", output::printable(reason))
}

pub(crate) fn under_replicated(overview: &Overview) -> String {
    let groups = &overview.under_replicated;
    let more = if groups.len() > NAMED_MAX { ",..." } else { "" };
    format!(
        "{} with fewer than {} reachable replicas: {}{more}",
        count(groups.len() as u64, "group"),
        overview.replicas,
        listed(&groups[..groups.len().min(NAMED_MAX)])
    )
}
