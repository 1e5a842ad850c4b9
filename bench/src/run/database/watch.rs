//! What a database's nodes say about themselves. Each is asked by a thread, so that a stalled one holds nothing up.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use crate::clock;
use crate::load::endpoint::{BlockingConnection, Endpoint};
use crate::run::sample::NodeSample;

/// After this long, a node's previous sample is used, except at the end of a run.
const FRESH_MAX: Duration = Duration::from_millis(500);
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Midway, one in this many samples has the metrics and stages.
const SAMPLES_PER_WHOLE: usize = 10;

pub(super) struct NodeWatch {
    ask: SyncSender<()>,
    answers: Receiver<Option<NodeSample>>,
    latest: NodeSample,
    /// The one with metrics or stages, if `latest` has neither. It stands in for a node that is gone at the end.
    last_whole: Option<NodeSample>,
    is_midway: Arc<AtomicBool>,
}

impl NodeWatch {
    /// `None` if the node does not answer.
    pub(super) fn start(endpoint: Endpoint, metrics: Option<SocketAddr>) -> Option<NodeWatch> {
        let ((ask, asked), (answer, answers)) = (sync_channel(1), channel());
        let mut connection = endpoint.connect().ok();
        let first = connection.as_mut()?;
        let scrub = if metrics.is_none() { scrub_rate(&endpoint) } else { None };
        let is_midway = Arc::<AtomicBool>::default();
        let is_brief = is_midway.clone();
        let latest = sample(first, metrics, scrub, || true).ok()?;
        std::thread::spawn(move || {
            for (count, ()) in (1..).zip(asked) {
                let is_whole = || count % SAMPLES_PER_WHOLE == 0 || !is_brief.load(SeqCst);
                let open = connection.take().or_else(|| endpoint.connect().ok());
                let (taken, open) = open
                    .and_then(|mut it| Some((sample(&mut it, metrics, scrub, is_whole).ok()?, it)))
                    .unzip();
                connection = open;
                let _ = answer.send(taken);
            }
        });
        Some(NodeWatch { ask, answers, latest, last_whole: None, is_midway })
    }

    /// Metrics and stages cost a node milliseconds, and count only at the two ends of a run.
    pub(super) fn set_midway(&self, is_midway: bool) {
        self.is_midway.store(is_midway, SeqCst);
    }

    /// Asks for a sample without waiting for it.
    pub(super) fn refresh(&mut self) {
        Vec::from_iter(self.answers.try_iter().flatten()).into_iter().for_each(|sample| self.keep(sample));
        let _ = self.ask.try_send(());
    }

    fn keep(&mut self, sample: NodeSample) {
        let is_whole = |sample: &NodeSample| sample.stages.is_some() || sample.throttled_seconds.is_some();
        let earlier = Some(std::mem::replace(&mut self.latest, sample)).filter(is_whole);
        self.last_whole = earlier.or(self.last_whole.take()).filter(|_| !is_whole(&self.latest));
    }
}

pub(super) fn samples(nodes: &mut [NodeWatch], is_last: bool) -> Vec<NodeSample> {
    let (start, patience) = (clock::now_nanos(), if is_last { ANSWER_MAX } else { FRESH_MAX });
    nodes.iter_mut().for_each(NodeWatch::refresh);
    let latest = |node: &mut NodeWatch| {
        // The late answer to an earlier question may come first.
        while node.latest.at < start as f64 / 1e9
            && let Ok(Some(sample)) = node.answers.recv_timeout(patience.saturating_sub(clock::since(start)))
        {
            node.keep(sample);
        }
        let NodeSample { elections, snapshots, .. } = node.latest;
        let sample = node.last_whole.as_ref().filter(|_| is_last).unwrap_or(&node.latest);
        NodeSample { elections, snapshots, ..sample.clone() }
    };
    nodes.iter_mut().map(latest).collect()
}

/// The numbers and client addresses of all nodes that this one knows.
pub(super) fn discover(endpoint: &Endpoint) -> Result<Vec<(String, String)>> {
    let nodes = endpoint.connect()?.text(&["CLUSTER", "NODES"])?;
    let node =
        |line: &str| Some((line.split(' ').nth(6)?.to_owned(), line.split([' ', '@']).nth(1)?.to_owned()));
    Ok(nodes.lines().filter_map(node).collect())
}

/// Whether the node knows a leader of each of its groups.
pub(super) fn is_ready(endpoint: &Endpoint) -> Result<bool> {
    let status = endpoint.connect()?.json(&["LOGDRIVE", "STATUS"])?;
    Ok(status["leaderless"] == 0)
}

/// For a node without metrics. A report visits every group, so it is asked for once.
fn scrub_rate(endpoint: &Endpoint) -> Option<f64> {
    let report = endpoint.connect().ok()?.json(&["LOGDRIVE", "REPORT"]).ok()?;
    report["in_force"]["store.scrub_bytes_per_s"]["value"].as_f64()
}

fn sample(
    connection: &mut BlockingConnection,
    metrics: Option<SocketAddr>,
    scrub: Option<f64>,
    is_whole: impl Fn() -> bool,
) -> Result<NodeSample> {
    let status = connection.json(&["LOGDRIVE", "STATUS"])?;
    let cores = status["cores"].as_array().map_or(&[][..], Vec::as_slice);
    // The bound keeps sums from overflowing, whatever a node says.
    let sum = |name: &str| cores.iter().filter_map(|core| core[name].as_f64()).sum::<f64>().min(1e15) as u64;
    let (at, is_whole) = (clock::now_nanos() as f64 / 1e9, is_whole());
    let text = metrics.filter(|_| is_whole).map(scrape).transpose()?.unwrap_or_default();
    let metric = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix("logdrive_")?.strip_prefix(name)?.trim().parse::<f64>().ok())
    };
    let holder = |core: &Value| logdrive_config::printable(core["log_held_by"].as_str().unwrap_or_default());
    Ok(NodeSample {
        name: format!("node {}", status["node"]),
        at,
        groups: Some(sum("groups")),
        leaders: Some(sum("leaders")),
        requests: sum("proposals") + sum("reads"),
        // Nodes before 0.1.4 refuse this.
        stages: is_whole
            .then(|| connection.json(&["LOGDRIVE", "STAGES"]))
            .and_then(|it| serde_json::from_value(it.ok()?).ok()),
        scrub_bytes_per_s: metric(r#"setting{key="store.scrub_bytes_per_s"}"#)
            .or(scrub)
            .unwrap_or_else(|| logdrive_store::Options::new("").scrub_bytes_per_s as f64),
        elections: sum("elections_won"),
        snapshots: sum("snapshots_written"),
        log_writes: Some(sum("log_writes") as f64),
        log_bytes: Some(sum("log_write_bytes") as f64),
        log_used_bytes: Some(sum("log_used_bytes")),
        log_budget_bytes: Some(sum("log_budget_bytes")),
        log_full: cores.iter().find(|core| core["log_out_of_space"] == true).map(holder),
        group_logs_full: sum("group_logs_full"),
        resident_bytes: status["memory_bytes"].as_u64(),
        throttled_seconds: metric("writes_throttled_seconds_total")
            .map(|all| all / cores.len().max(1) as f64),
        payload_bytes: metric("applied_payload_bytes_total"),
        reclaim_written_bytes: metric("reclaim_written_bytes_total"),
        snapshot_written_bytes: metric("snapshot_written_bytes_total"),
        store_written_bytes: metric("store_written_bytes_total"),
        ..NodeSample::default()
    })
}

fn scrape(address: SocketAddr) -> std::io::Result<String> {
    let (mut stream, mut text) = (TcpStream::connect_timeout(&address, ANSWER_MAX)?, String::new());
    stream.set_read_timeout(Some(ANSWER_MAX))?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\nConnection: close\r\n\r\n")?;
    stream.read_to_string(&mut text).map(|_| text)
}
