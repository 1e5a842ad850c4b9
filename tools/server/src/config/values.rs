//! The value that a configuration has for each key, in the key's unit, and which keys a running node can change.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use serde_json::{Value, json};

use super::NodeConfig;
use super::program::is_only_for_redis;

pub(crate) struct KeyValue {
    /// Null if the node has none.
    pub(crate) value: Value,
    pub(crate) is_live: bool,
}

/// All keys that the program has. Of `[[nodes]]`, these are the ones in the file.
pub(crate) fn values(config: &NodeConfig) -> BTreeMap<String, KeyValue> {
    let mut all = BTreeMap::new();
    for (key, written) in &config.written {
        all.insert(key.clone(), KeyValue { value: json!(written.value), is_live: false });
    }
    for (is_live, keys) in [(true, live(config)), (false, of_engine(config)), (false, of_node(config))] {
        for (key, value) in keys {
            let (table, name) = key.split_once('.').unwrap_or_default();
            if config.program.product.is_redis() || !is_only_for_redis(table, name) {
                all.insert(key.to_owned(), KeyValue { value, is_live });
            }
        }
    }
    all
}

fn word(choice: impl Debug) -> String {
    format!("{choice:?}").to_lowercase()
}

fn text<'a>(config: &'a NodeConfig, key: &str) -> Option<&'a str> {
    config.written.get(key).map(|written| written.value.as_str())
}

fn live(config: &NodeConfig) -> Vec<(&'static str, Value)> {
    let (wal, snapshots) = (&config.engine.core.wal, &config.engine.core.snapshots);
    let (policy, security) = (config.policy.as_ref(), &config.security);
    let mut placement = logdrive_catalog::Options::default();
    (placement.policy, placement.replace_after) = (policy.cloned(), config.replace_after);
    let patience = placement.patience().filter(|time| *time != Duration::MAX);
    let load_max = policy.map(|it| if it.range_load_max == u64::MAX { 0 } else { it.range_load_max });
    let transfer_rate = snapshots.transfer_bytes_per_s * u64::from(config.engine.cores);
    vec![
        ("compare_interval_s", json!(config.compare_interval.as_secs())),
        ("clients.large_write_percent", json!(config.large_write_percent)),
        ("log.writes_in_flight", json!(wal.writes_in_flight)),
        ("log.batch_bytes", json!(wal.batch_bytes_max)),
        ("log.batch_bytes_min", json!(wal.batch_bytes_min)),
        ("log.reclaim_bytes_per_s", json!(wal.reclaim_bytes_per_s)),
        ("log.scrub_bytes_per_s", json!(wal.scrub_bytes_per_s)),
        ("log.scrub_interval_s", json!(wal.scrub_interval_s)),
        ("store.scrub_bytes_per_s", json!(config.store.options.scrub_bytes_per_s)),
        ("snapshots.every_entries", json!(snapshots.every_entries)),
        ("snapshots.every_bytes", json!(snapshots.every_bytes)),
        ("snapshots.keep_trailing_entries", json!(snapshots.keep_trailing_entries)),
        ("snapshots.keep_trailing_bytes", json!(snapshots.keep_trailing_bytes)),
        ("snapshots.group_log_bytes", json!(snapshots.group_log_bytes_max)),
        ("snapshots.at_once", json!(snapshots.at_once)),
        ("snapshots.bytes_per_s", json!(snapshots.files.snapshot_bytes_per_s)),
        ("snapshots.kept", json!(snapshots.files.snapshots_kept)),
        ("snapshots.compression", json!(snapshots.files.compression)),
        ("snapshots.transfers", json!(snapshots.transfers_max)),
        ("snapshots.transfer_bytes_per_s", json!(transfer_rate)),
        ("snapshots.transfer_window", json!(snapshots.transfer_window_bytes)),
        ("snapshots.slice_bytes", json!(snapshots.slice_bytes)),
        ("snapshots.slice_time_us", json!(snapshots.slice_time.as_micros())),
        ("snapshots.slice_interval_us", json!(snapshots.slice_interval.as_micros())),
        ("snapshots.loads_at_once", json!(snapshots.loads_at_once)),
        (
            "placement.replace_after",
            json!(patience.map_or("never".into(), |it| format!("{}s", it.as_secs()))),
        ),
        ("ranges.automatic", json!(policy.is_some())),
        ("ranges.even_cores", json!(policy.map(|it| it.evens_cores))),
        ("ranges.bytes_max", json!(policy.map(|it| it.range_bytes_max))),
        ("ranges.load_max", json!(load_max)),
        ("ranges.tolerance_percent", json!(policy.map(|it| it.tolerance_percent))),
        ("ranges.interval_ms", json!(policy.map(|it| it.interval.as_millis()))),
        ("ranges.merge_after_s", json!(policy.map(|it| it.merge_after.as_secs()))),
        ("security.tls", json!(security.tls.unwrap_or_default().to_string())),
        ("security.ca", json!(hidden(config, "security.ca"))),
        ("security.certificate", json!(hidden(config, "security.certificate"))),
        ("security.key", json!(hidden(config, "security.key"))),
        ("security.accounts", json!(hidden(config, "security.accounts"))),
        ("security.insecure", json!(security.insecure)),
        ("security.pending_connections_max", json!(security.pending_connections_max)),
        ("security.login_timeout_ms", json!(security.login_timeout.as_millis())),
    ]
}

/// Somebody may have pasted a secret in place of its path.
fn hidden(config: &NodeConfig, key: &str) -> Option<&'static str> {
    config.written.contains_key(key).then_some("(set)")
}

fn of_engine(config: &NodeConfig) -> Vec<(&'static str, Value)> {
    let core = &config.engine.core;
    let (shard, wal, store) = (&core.shard, &core.wal, &config.store.options);
    let budget = config.log_budgets.iter().copied().reduce(u64::saturating_add);
    vec![
        ("timing.preset", json!(text(config, "timing.preset").unwrap_or("default"))),
        ("timing.election_base_ms", json!(shard.election_base.as_millis())),
        ("timing.election_spread_ms", json!(shard.election_spread.as_millis())),
        ("timing.heartbeat_ms", json!(shard.heartbeat_interval.as_millis())),
        ("timing.clock_drift_permille", json!(shard.clock_drift_permille)),
        ("timing.disk_stall_ms", json!(core.disk_stall.as_millis())),
        ("timing.balance_leaders", json!(core.balance_leaders)),
        ("log.directories", json!(text(config, "log.directories"))),
        ("log.budget_bytes", json!(budget.unwrap_or(config.log_budget_bytes))),
        ("log.segment_bytes", json!(wal.segment_bytes)),
        ("log.segments_ahead", json!(wal.segments_ahead)),
        ("log.durable_writes", json!(word(config.engine.runtime.durable_writes))),
        ("log.reclaim_patience_ms", json!(wal.reclaim_patience_ms)),
        ("log.rewrite_bytes", json!(wal.rewrite_bytes_max)),
        ("store.engine", json!(config.store.engine)),
        ("store.directory", json!(text(config, "store.directory"))),
        ("store.memory_bytes", json!(store.memory_bytes)),
        ("store.reserve_bytes", json!(store.reserve_bytes.map_or(json!("auto"), Value::from))),
        ("snapshots.directory", json!(text(config, "snapshots.directory"))),
        ("limits.payload_bytes", json!(core.payload_bytes_max)),
        ("limits.core_requests", json!(core.requests_max)),
        ("limits.core_request_bytes", json!(core.request_bytes_max)),
        ("limits.group_uncommitted_entries", json!(shard.uncommitted_entries_max)),
        ("limits.group_uncommitted_bytes", json!(shard.uncommitted_bytes_max)),
        ("limits.group_reads", json!(core.group_reads_max)),
        ("limits.session_expiry_s", json!(core.session_expiry.as_secs())),
        ("limits.cache_bytes", json!(core.cache_bytes_max)),
        ("limits.peer_inflight_bytes", json!(core.peer_inflight_bytes_max)),
        ("limits.append_bytes", json!(shard.append_bytes_max)),
    ]
}

fn of_node(config: &NodeConfig) -> Vec<(&'static str, Value)> {
    let (engine, limits, resources) = (&config.engine, &config.frontend.limits, &config.resources);
    vec![
        ("node", json!(engine.node.0)),
        ("groups", json!(engine.groups)),
        ("cores", json!(engine.cores)),
        ("pin_from", json!(engine.pin_from)),
        ("spin_us", json!(engine.spin_us)),
        ("stage_sampling", json!(config.stage_sampling)),
        ("disk_backend", json!(config.disk_backend.to_string())),
        ("executor", json!(config.executor.to_string())),
        ("logging.format", json!(word(config.logging))),
        ("listen.peers", json!(engine.listen)),
        ("listen.clients", json!(config.frontend.listen)),
        ("listen.replicas", json!(config.replicas.as_ref().map(|it| it.listen))),
        ("listen.metrics", json!(config.monitoring.listen)),
        ("clients.lease_reads", json!(config.lease_reads)),
        ("clients.connections_max", json!(limits.connections_max)),
        ("clients.park_ms", json!(limits.park_ms)),
        ("clients.busy_ms", json!(limits.busy_ms)),
        ("clients.parked_requests_max", json!(limits.parked_requests_max)),
        ("clients.parked_bytes_max", json!(limits.parked_bytes_max)),
        ("clients.output_bytes_max", json!(limits.output_bytes_max)),
        ("clients.request_bytes_max", json!(limits.request_bytes_max)),
        ("clients.arguments_max", json!(limits.arguments_max)),
        ("clients.pipeline_requests_max", json!(limits.pipeline_requests_max)),
        ("clients.pipeline_bytes_max", json!(limits.pipeline_bytes_max)),
        ("clients.memory_bytes_max", json!(resources.memory_bytes_max)),
        ("clients.files_reserved", json!(resources.files_reserved)),
        ("clients.script_work_max", json!(resources.script_work_max)),
        ("clients.unread_bytes_max", json!(resources.unread_bytes_max)),
        ("clients.unread_bytes_sum_max", json!(resources.unread_bytes_sum_max)),
        ("clients.subscriber_bytes_max", json!(resources.subscriber_bytes_max)),
        ("clients.collection_bytes_max", json!(resources.collection_bytes_max)),
    ]
}
