//! What was measured: points, their runs, and the periods of a run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::figure::Figure;
use super::nodes::{self, NodeFigures};
use super::written::Written;
use crate::format::{count, micros};
use crate::latency::Distribution;
use crate::load::Workload;
use crate::load::recorder::RunTotals;
use crate::stats;

/// A run is void if the generator's p99 lateness exceeds this share of the p99 latency.
const LATENESS_SHARE_MAX: f64 = 0.1;
/// An open loop that completes less than this share of its rate is overloaded.
const SUSTAINED_SHARE_MIN: f64 = 0.95;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Point {
    pub(crate) label: String,
    /// Points of one series differ only in rate or clients.
    pub(crate) series: String,
    /// The system under load, in words.
    pub(crate) target: String,
    /// A short round in addition to the main measurement.
    pub(crate) extra: bool,
    pub(crate) workload: Option<Workload>,
    pub(crate) runs: Vec<Run>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Run {
    pub(crate) started_unix_ms: u64,
    pub(crate) completed: u64,
    pub(crate) per_s: f64,
    /// The rate of an open loop.
    pub(crate) offered_per_s: Option<f64>,
    pub(crate) void: bool,
    pub(crate) overloaded: bool,
    /// From the intended start.
    pub(crate) latency: Distribution,
    pub(crate) reads: Option<Distribution>,
    /// From the actual start.
    pub(crate) service: Option<Distribution>,
    pub(crate) lateness: Option<Distribution>,
    pub(crate) totals: RunTotals,
    /// The CPU time per request of the nodes, and of their clients if both ran in this process.
    pub(crate) cpu_us_per_request: Option<f64>,
    /// That process's memory at the end of the run.
    pub(crate) resident_bytes: Option<u64>,
    /// The length of the timeline's periods: 1, except in very long runs.
    pub(crate) period_seconds: u32,
    pub(crate) timeline: Vec<Period>,
    pub(crate) nodes: Vec<NodeFigures>,
    /// With `--restart`: from starting node 1 again after a kill until it had recovered its state.
    pub(crate) restart_seconds: Option<f64>,
    /// The rate of the slowest whole period over the mean rate.
    pub(crate) slowest_second_to_mean: Option<f64>,
    pub(crate) slowest_request_to_median: Option<f64>,
    /// Those of the node with the fewest.
    pub(crate) log_turns: Option<f64>,
    pub(crate) written_per_payload_byte: Option<Written>,
    /// Between the nodes' processes and their disks.
    pub(crate) read_bytes_per_request: Option<f64>,
    pub(crate) written_bytes_per_request: Option<f64>,
    /// The latencies by the names in a workload file.
    pub(crate) operations: BTreeMap<String, Distribution>,
    pub(crate) first_error: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Period {
    pub(crate) completed: u64,
    pub(crate) latency: Distribution,
    pub(crate) snapshots: u64,
    /// Elections that were won.
    pub(crate) elections: u64,
}

impl Run {
    /// Derives the rate, the ratios and the flags from the counts.
    pub(crate) fn judged(mut self) -> Run {
        let seconds = self.totals.seconds;
        self.per_s = if seconds > 0.0 { self.completed as f64 / seconds } else { 0.0 };
        // Poisson arrivals fall short by a few standard deviations without any overload.
        let due = self.offered_per_s.unwrap_or(0.0) * seconds;
        let is_behind = (self.completed as f64) < SUSTAINED_SHARE_MIN * due - 3.0 * due.sqrt();
        let p99 = |times: &Option<Distribution>| times.as_ref().map_or(0.0, |times| times.us.p99);
        let is_late = p99(&self.lateness) > LATENESS_SHARE_MAX * self.latency.us.p99;
        // A run that falls behind is the generator's fault only if requests waited longer for it than for the system.
        let is_generator_slow =
            is_late && p99(&self.lateness) > p99(&self.service) && self.totals.generator_busy > 0.9;
        self.overloaded =
            (is_behind || self.totals.unanswered > 0) && !is_generator_slow || self.totals.failed > 0;
        self.void = is_late && !self.overloaded;
        let ratio = |value: f64, base: f64| (base > 0.0).then(|| value / base);
        self.slowest_second_to_mean =
            self.rates().into_iter().reduce(f64::min).and_then(|rate| ratio(rate, self.per_s));
        self.slowest_request_to_median = ratio(self.latency.us.max, self.latency.us.p50);
        self.log_turns = self.nodes.iter().filter_map(|node| node.log_turns).reduce(f64::min);
        self.written_per_payload_byte = Written::of(&self.nodes);
        self.read_bytes_per_request = self.per_request(|node| node.read_bytes_per_s);
        self.written_bytes_per_request = self.per_request(|node| node.written_bytes_per_s);
        self
    }

    /// The sum of a rate of all nodes, over that of the requests.
    pub(crate) fn per_request(&self, rate: fn(&NodeFigures) -> Option<f64>) -> Option<f64> {
        let sum: f64 = self.nodes.iter().map(rate).sum::<Option<_>>()?;
        (self.per_s > 0.0 && !self.nodes.is_empty()).then(|| sum / self.per_s)
    }

    /// Requests may fail for lack of something that the nodes' figures do not show.
    pub(super) fn bottleneck(&self) -> Option<String> {
        match self.totals.failed {
            0 => nodes::bottleneck(&self.nodes, self.totals.generator_busy),
            _ => Some("unknown, since requests failed".to_owned()),
        }
    }

    pub(crate) fn elections(&self) -> u64 {
        self.timeline.iter().fold(0, |sum, period| sum.saturating_add(period.elections))
    }

    /// The requests per second of each whole period.
    pub(super) fn rates(&self) -> Vec<f64> {
        let length = f64::from(self.period_seconds.max(1));
        let whole = self.timeline.iter().take((self.totals.seconds / length) as usize);
        whole.map(|period| period.completed as f64 / length).collect()
    }

    pub(crate) fn line(&self) -> String {
        let flag = [
            (self.totals.failed > 0, " (failing)"),
            (self.void, " (void)"),
            (self.overloaded, " (overloaded)"),
        ]
        .into_iter()
        .find(|flag| flag.0);
        let (p50, p99) = (micros(self.latency.us.p50), micros(self.latency.us.p99));
        format!("{}/s, p50 {p50}, p99 {p99}{}", count(self.per_s), flag.map_or("", |flag| flag.1))
    }
}

impl Point {
    pub(crate) fn name(&self) -> &str {
        if self.label.is_empty() { "run" } else { &self.label }
    }

    /// Whether most runs are void. Single void runs are not dropped: they tend to be the fast ones, so the rest would be biased.
    pub(crate) fn is_void(&self) -> bool {
        self.runs.iter().filter(|run| run.void).count() * 2 > self.runs.len()
    }

    /// Requests that fail at once would make it look fast.
    pub(crate) fn is_unfit_to_compare(&self) -> bool {
        self.is_void() || self.has_failures()
    }

    pub(super) fn has_failures(&self) -> bool {
        self.runs.iter().any(|run| run.totals.failed > 0)
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        self.runs.iter().filter(|run| run.overloaded).count() * 2 > self.runs.len()
    }

    pub(crate) fn values(&self, figure: Figure) -> Vec<f64> {
        self.runs.iter().map(|run| figure.of(run)).collect()
    }

    pub(crate) fn median(&self, figure: Figure) -> f64 {
        stats::median(self.values(figure))
    }

    /// The figure of interest: latency at a fixed rate, otherwise throughput.
    pub(crate) fn figure(&self) -> Figure {
        if self.runs.iter().any(|run| run.offered_per_s.is_some()) { Figure::P99 } else { Figure::Throughput }
    }

    /// The longest restart in seconds and the most disk space in bytes, if those were measured.
    pub(crate) fn recovery(&self) -> Option<[f64; 2]> {
        let restart = self.runs.iter().filter_map(|run| run.restart_seconds).reduce(f64::max)?;
        let nodes = self.runs.iter().flat_map(|run| &run.nodes);
        Some([restart, nodes.filter_map(|node| node.disk_peak_bytes).max()? as f64])
    }

    /// The index of the run that is closest to the median.
    pub(crate) fn typical(&self) -> usize {
        let (figure, median) = (self.figure(), self.median(self.figure()));
        let distance = |run: &Run| (figure.of(run) - median).abs() as u64;
        (0..self.runs.len()).min_by_key(|&index| distance(&self.runs[index])).unwrap_or(0)
    }
}

impl Figure {
    pub(crate) fn of(self, run: &Run) -> f64 {
        match self {
            Figure::Throughput => run.per_s,
            // If nothing completed, the latency is at least the run's length.
            Figure::Latency(_) if run.latency.us.max == 0.0 && run.completed == 0 => run.totals.seconds * 1e6,
            Figure::Latency(percentile) => percentile.of(&run.latency.us),
        }
    }
}
