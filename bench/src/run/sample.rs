//! A node's counters at one moment, and the figures between two such moments.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::results::{NodeFigures, Stages};
use crate::usage::Traffic;

/// What a source cannot tell is `None` or empty.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSample {
    pub(crate) name: String,
    /// Seconds on a clock that is the same for all samples of the node.
    pub(crate) at: f64,
    pub(crate) groups: Option<u64>,
    pub(crate) leaders: Option<u64>,
    /// Proposals and reads that it took from clients.
    pub(crate) requests: u64,
    pub(crate) stages: Option<Stages>,
    /// The store's setting.
    pub(crate) scrub_bytes_per_s: f64,
    /// The clients' entries that it applied, unless it got some by snapshot or before a restart.
    pub(crate) applied: Option<u64>,
    pub(crate) elections: u64,
    pub(crate) snapshots: u64,
    pub(crate) snapshot_bytes: Option<u64>,
    pub(crate) log_writes: Option<f64>,
    pub(crate) log_bytes: Option<f64>,
    pub(crate) log_used_bytes: Option<u64>,
    /// The most that the logs have used since the run began.
    pub(crate) log_peak_bytes: Option<u64>,
    pub(crate) log_budget_bytes: Option<u64>,
    /// Set if a log refuses writes, or has done so since the run began: what holds its space, if the node tells.
    pub(crate) log_full: Option<String>,
    /// How often a group has reached the limit of its own log.
    pub(crate) group_logs_full: u64,
    /// For how long its average core has slowed writes, so that its log does not fill.
    pub(crate) throttled_seconds: Option<f64>,
    /// Of the entries that it applied.
    pub(crate) payload_bytes: Option<f64>,
    /// Part of `log_bytes`.
    pub(crate) reclaim_written_bytes: Option<f64>,
    pub(crate) snapshot_written_bytes: Option<f64>,
    pub(crate) store_written_bytes: Option<f64>,
    /// The time that durable writes took, divided by the number that may be in flight.
    pub(crate) log_busy_seconds: Option<f64>,
    pub(crate) cpu_seconds: Option<f64>,
    /// The CPU time of each executor.
    pub(crate) core_seconds: Vec<f64>,
    /// The machine's busy and total CPU time.
    pub(crate) machine_ticks: Option<(f64, f64)>,
    pub(crate) device_bytes: Option<f64>,
    pub(crate) traffic: BTreeMap<String, Traffic>,
    pub(crate) resident_bytes: Option<u64>,
    pub(crate) disk_use_bytes: Option<u64>,
    /// The part of the machine's busy time that the benchmark and its nodes have used.
    pub(crate) benchmark_ticks: Option<f64>,
    /// What its process has read from disks, and written to them.
    pub(crate) read_bytes: Option<f64>,
    pub(crate) written_bytes: Option<f64>,
    pub(crate) backlog_bytes: Option<u64>,
}

impl NodeSample {
    /// Adds what the node's machine says about its process.
    pub(super) fn add_process(&mut self, process: NodeSample) {
        (self.at, self.traffic, self.resident_bytes) = (process.at, process.traffic, process.resident_bytes);
        (self.cpu_seconds, self.core_seconds) = (process.cpu_seconds, process.core_seconds);
        (self.machine_ticks, self.benchmark_ticks) = (process.machine_ticks, process.benchmark_ticks);
        (self.read_bytes, self.written_bytes) = (process.read_bytes, process.written_bytes);
        self.backlog_bytes = process.backlog_bytes;
    }

    /// Keeps the peaks and the trouble of the run's previous sample.
    pub(super) fn follow(&mut self, previous: &NodeSample) {
        self.disk_use_bytes = self.disk_use_bytes.max(previous.disk_use_bytes);
        self.log_peak_bytes = self.log_used_bytes.max(previous.log_used_bytes).max(previous.log_peak_bytes);
        self.log_full = self.log_full.take().or_else(|| previous.log_full.clone());
    }

    /// The space that the logs have freed since `before`, over the most that they have used. Logs that only grow have no turns.
    pub(super) fn log_turns(&self, before: &NodeSample) -> Option<f64> {
        let freed = |node: &NodeSample| Some((node.log_bytes? - node.log_used_bytes? as f64).max(0.0));
        Some((freed(self)? - freed(before)?).max(0.0) / self.log_peak_bytes?.max(1) as f64)
    }

    /// The figures from `before` until this sample.
    pub(super) fn since(&self, before: &NodeSample) -> NodeFigures {
        let seconds = self.at - before.at;
        // A counter goes back if its node restarts.
        let per_s = |now: f64, then: f64| (seconds > 0.0 && now >= then).then(|| (now - then) / seconds);
        let rate = |of: fn(&NodeSample) -> Option<f64>| per_s(of(self)?, of(before)?);
        let cores =
            self.core_seconds.iter().zip(&before.core_seconds).filter_map(|(now, then)| per_s(*now, *then));
        // The sum of all interfaces would count bonds and bridges twice.
        let interfaces = self.traffic.iter().filter_map(|(name, now)| {
            let then = before.traffic.get(name)?;
            Some((
                per_s(now.sent_bytes, then.sent_bytes)?,
                per_s(now.received_bytes, then.received_bytes)?,
                now,
            ))
        });
        let network = interfaces.max_by_key(|(sent, received, _)| (sent + received) as u64);
        let of_machine = |ticks: Option<f64>| {
            Some(ticks? / rate(|node| Some(node.machine_ticks?.1)).filter(|all| *all > 0.0)?)
        };
        let machine_busy = of_machine(rate(|node| Some(node.machine_ticks?.0)));
        NodeFigures {
            name: self.name.clone(),
            leaders: self.leaders,
            stages: self
                .stages
                .as_ref()
                .and_then(|stages| stages.since(before.stages.as_ref()?, seconds, self.scrub_bytes_per_s)),
            requests_per_s: rate(|node| Some(node.requests as f64))
                .filter(|_| self.requests > 0 || self.groups.is_some()),
            elections: self.elections.saturating_sub(before.elections),
            snapshots: self.snapshots.saturating_sub(before.snapshots),
            snapshot_bytes: self.snapshot_bytes,
            log_writes_per_s: rate(|node| node.log_writes),
            log_bytes_per_s: rate(|node| node.log_bytes),
            log_used_bytes: self.log_used_bytes,
            log_peak_bytes: self.log_peak_bytes,
            log_budget_bytes: self.log_budget_bytes,
            log_turns: self.log_turns(before),
            log_full: self.log_full.clone(),
            group_logs_full: self.group_logs_full.saturating_sub(before.group_logs_full),
            throttled: rate(|node| node.throttled_seconds).filter(|share| *share > 0.0),
            payload_bytes_per_s: rate(|node| node.payload_bytes),
            reclaim_bytes_per_s: rate(|node| node.reclaim_written_bytes),
            snapshot_bytes_per_s: rate(|node| node.snapshot_written_bytes),
            store_bytes_per_s: rate(|node| node.store_written_bytes),
            log_busy: rate(|node| node.log_busy_seconds),
            cpus: rate(|node| node.cpu_seconds),
            busiest_core: cores.reduce(f64::max),
            machine_busy,
            disk_bytes_per_s: rate(|node| node.device_bytes),
            sent_bytes_per_s: network.map(|(sent, ..)| sent),
            received_bytes_per_s: network.map(|(_, received, _)| received),
            network_busy: network
                .and_then(|(sent, received, link)| Some(sent.max(received) / link.bytes_per_s_max?)),
            resident_bytes: self.resident_bytes,
            disk_peak_bytes: self.disk_use_bytes,
            groups: self.groups,
            snapshots_total: self.snapshots,
            others_busy: machine_busy
                .zip(of_machine(rate(|node| node.benchmark_ticks)))
                .map(|(all, ours)| (all - ours).max(0.0)),
            read_bytes_per_s: rate(|node| node.read_bytes),
            written_bytes_per_s: rate(|node| node.written_bytes),
            backlog_start_bytes: before.backlog_bytes,
            backlog_end_bytes: self.backlog_bytes,
        }
    }
}
