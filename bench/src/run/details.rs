//! What a report says about the system under load.

use serde_json::Value;

use crate::cli::ClusterArgs;
use crate::format::plural;

/// Target-specific additions to a run's report.
#[derive(Debug, Default)]
pub(super) struct Details {
    /// An object of top-level JSON fields.
    pub(super) fields: Value,
    pub(super) facts: Vec<(&'static str, String)>,
    pub(super) notes: Vec<&'static str>,
    pub(super) warnings: Vec<String>,
}

pub(crate) fn describe_cluster(cluster: &ClusterArgs) -> String {
    let (nodes, cores) =
        (plural(cluster.nodes.into(), "node"), plural(cluster.cores_per_node.into(), "core"));
    let rtt =
        if cluster.rtt > 0.0 { format!(", {:.1} ms round trip", cluster.rtt * 1e3) } else { String::new() };
    format!("{nodes} of {cores}, {}{rtt}", plural(cluster.groups, "group"))
}
