//! The servers' side of a report: their counters, polled with INFO in the background so that a slow server holds nothing up.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use anyhow::Result;

use super::sample::NodeSample;
use crate::clock;
use crate::load::endpoint::{BlockingConnection, Endpoint};
use crate::load::routes::Routes;

const POLL: Duration = Duration::from_millis(100);

/// The latest sample of each node.
pub(super) struct ServerWatch(Vec<Arc<Mutex<NodeSample>>>);

#[derive(Clone, Copy, PartialEq)]
enum Server {
    Logdrive,
    /// Redis counts elections for the whole cluster, in its epoch, so only one node is asked.
    Redis {
        counts_elections: bool,
    },
}

pub(super) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

impl ServerWatch {
    /// Fails if a leader cannot be reached. A replica that cannot is left out.
    pub(super) fn start(first: &Endpoint, routes: &Routes) -> Result<ServerWatch> {
        let (leaders, mut known, mut nodes) = (routes.leaders(), Vec::new(), Vec::new());
        for node in
            leaders.iter().copied().chain((0..routes.nodes.len()).filter(|node| !leaders.contains(node)))
        {
            let endpoint = routes.endpoint(node, first);
            let mut connection = match endpoint.connect() {
                Err(_) if !leaders.contains(&node) => continue,
                connected => connected?,
            };
            // A node may have a second address for reads.
            let server = connection.text(&["INFO", "server"])?;
            let id = field(&server, "run_id").unwrap_or(&endpoint.address).to_owned();
            if !known.contains(&id) {
                known.push(id);
                let kind = match field(&server, "logdrive_version") {
                    Some(_) => Server::Logdrive,
                    None => Server::Redis { counts_elections: nodes.is_empty() },
                };
                let latest = Arc::new(Mutex::new(sample(&mut connection, &endpoint, kind)?));
                let shared = Arc::downgrade(&latest);
                std::thread::spawn(move || {
                    while poll(&endpoint, kind, &shared).is_err() && shared.strong_count() > 0 {
                        std::thread::sleep(POLL);
                    }
                });
                nodes.push(latest);
            }
        }
        Ok(ServerWatch(nodes))
    }

    pub(super) fn samples(&self) -> Vec<NodeSample> {
        self.0.iter().map(|latest| latest.lock().unwrap_or_else(PoisonError::into_inner).clone()).collect()
    }
}

/// Returns once `latest` is dropped.
fn poll(endpoint: &Endpoint, kind: Server, latest: &Weak<Mutex<NodeSample>>) -> Result<()> {
    let mut connection = endpoint.connect()?;
    while let Some(latest) = latest.upgrade() {
        let sample = sample(&mut connection, endpoint, kind)?;
        *latest.lock().unwrap_or_else(PoisonError::into_inner) = sample;
        drop(latest);
        std::thread::sleep(POLL);
    }
    Ok(())
}

fn sample(connection: &mut BlockingConnection, endpoint: &Endpoint, kind: Server) -> Result<NodeSample> {
    // The keyspace is left out, because logdrive would ask every group for it. Older versions of Redis take one section only.
    let mut info = connection.text(if kind == Server::Logdrive {
        &["INFO", "cpu", "memory", "logdrive"]
    } else {
        &["INFO"]
    })?;
    if kind == (Server::Redis { counts_elections: true }) {
        info += &connection.text(&["CLUSTER", "INFO"])?;
    }
    // The bound keeps sums from overflowing, whatever a server says.
    let number = |name| field(&info, name)?.parse::<f64>().ok().filter(|number| (0.0..1e15).contains(number));
    let count = |name| number(name).map(|number| number as u64);
    let sum = |names: &[&'static str]| names.iter().filter_map(|name| count(name)).sum();
    Ok(NodeSample {
        name: endpoint.address.clone(),
        at: clock::now_nanos() as f64 / 1e9,
        groups: count("groups"),
        leaders: count("groups_led"),
        requests: sum(&["proposals", "reads", "total_commands_processed"]),
        elections: sum(&["elections_won", "cluster_current_epoch"]),
        snapshots: sum(&["snapshots_written", "rdb_saves", "aof_rewrites"]),
        snapshot_bytes: count("snapshot_bytes"),
        log_writes: number("log_writes"),
        log_bytes: number("log_written_bytes"),
        log_used_bytes: count("log_used_bytes").or(count("aof_current_size")),
        log_budget_bytes: count("log_budget_bytes"),
        log_full: (count("log_out_of_space") == Some(1))
            .then(|| logdrive_config::printable(field(&info, "log_held_by").unwrap_or_default())),
        group_logs_full: sum(&["group_logs_full"]),
        throttled_seconds: number("writes_throttled_ms")
            .zip(number("cores"))
            .map(|(ms, cores)| ms / 1e3 / cores),
        payload_bytes: number("applied_payload_bytes"),
        reclaim_written_bytes: number("reclaim_written_bytes"),
        snapshot_written_bytes: number("snapshot_written_bytes"),
        store_written_bytes: number("store_written_bytes"),
        cpu_seconds: number("used_cpu_user").zip(number("used_cpu_sys")).map(|(user, system)| user + system),
        resident_bytes: count("used_memory_rss"),
        ..NodeSample::default()
    })
}
