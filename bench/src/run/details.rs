//! What a report says about the system under load.

use serde_json::{Value, json};

use crate::cli::{ClusterArgs, RunArgs};
use crate::format::{micros, plural};
use crate::load::Workload;

/// Target-specific additions to a run's report.
#[derive(Debug, Default)]
pub(crate) struct Details {
    /// An object of top-level JSON fields.
    pub(super) fields: Value,
    pub(super) facts: Vec<(&'static str, String)>,
    pub(super) notes: Vec<&'static str>,
    pub(super) warnings: Vec<String>,
}

pub(crate) fn describe_cluster(cluster: &ClusterArgs) -> String {
    let (nodes, cores) =
        (plural(cluster.nodes.into(), "node"), plural(cluster.cores_per_node.into(), "core"));
    let mut parts = vec![format!("{nodes} of {cores}"), plural(cluster.groups, "group")];
    parts.extend(
        cluster.replicas.map(|replicas| plural(replicas.min(cluster.nodes).into(), "replica") + " each"),
    );
    parts.extend((cluster.rtt > 0.0).then(|| format!("{:.1} ms round trip", cluster.rtt * 1e3)));
    for (delay, what) in [(cluster.slow_disk, "disks"), (cluster.slow_follower, "a follower")] {
        parts.extend((delay > 0.0).then(|| format!("{what} slowed by {}", micros(delay * 1e6))));
    }
    let is_chosen = cluster.disk_backend != logdrive_wal::DiskBackend::Auto;
    parts.extend(is_chosen.then(|| format!("disk I/O on {}", cluster.disk_backend)));
    parts.extend(
        (cluster.executor != logdrive_config::Executor::default())
            .then(|| format!("on {}", cluster.executor)),
    );
    parts.extend(cluster.set.iter().map(ToString::to_string));
    parts.join(", ")
}

/// The JSON field `settings`.
pub(super) fn settings_fields(arguments: &RunArgs, workload: &Workload) -> Value {
    let cluster = &arguments.cluster;
    json!({
        "nodes": cluster.nodes,
        "cores_per_node": cluster.cores_per_node,
        "groups": cluster.groups,
        "disk_backend": cluster.disk_backend.to_string(),
        "executor": cluster.executor,
        "client": arguments.load.client,
        "store": if arguments.is_on_disk() { "disk" } else { "memory" },
        "key_count": workload.key_count,
        "payload_bytes": workload.value.min.midpoint(workload.value.max),
        "clients": workload.clients,
        "seconds": workload.seconds,
        "warmup_seconds": workload.warmup,
        "seed": workload.seed,
        "machine": arguments.machine(),
        "snapshot_every": cluster.snapshot_every,
        "pinned": cluster.is_pinned(),
        "spin_us": cluster.spin_us,
        "batch_bytes_max": cluster.log.batch_bytes,
        "batch_bytes_min": cluster.log.batch_bytes_min,
        "set": cluster.set.iter().map(ToString::to_string).collect::<Vec<_>>(),
    })
}
