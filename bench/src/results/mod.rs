//! The results of `run`, `compare`, `tune` and `failover`: one model, shown as text, JSON, HTML, CSV and hlog.
//!
//! A [`Point`] is one load on one system, a [`Run`] is one measurement of it, and a [`Period`] is one second of a run.

mod chart;
mod export;
mod figure;
mod file;
mod html;
mod merge;
mod nodes;
mod scaling;
mod text;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::environment::Environment;
use crate::format::{count, micros};
use crate::latency::Distribution;
use crate::load::Workload;
use crate::load::recorder::RunTotals;
use crate::output::ReportOutputArgs;
use crate::report::{CheckFailed, FORMAT, write_file, write_json};
use crate::{signals, stats, terminal};

pub(crate) use self::figure::Figure;
pub(crate) use self::file::{ReportArgs, load, report};
pub(crate) use self::nodes::NodeFigures;

/// A run is void if the generator's p99 lateness exceeds this share of the p99 latency.
const LATENESS_SHARE_MAX: f64 = 0.1;
/// An open loop that completes less than this share of its rate is overloaded.
const SUSTAINED_SHARE_MIN: f64 = 0.95;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Results {
    pub(crate) benchmark: String,
    pub(crate) format: u32,
    #[serde(default)]
    pub(crate) title: String,
    /// The outcome in a sentence.
    #[serde(default)]
    pub(crate) verdict: String,
    #[serde(default)]
    pub(crate) interrupted: bool,
    /// Top-level fields that only one command has.
    #[serde(flatten)]
    pub(crate) fields: Map<String, Value>,
    /// Labelled lines for the report.
    #[serde(default)]
    pub(crate) facts: Vec<(String, String)>,
    /// A table for the report; the first row is the header.
    #[serde(default)]
    pub(crate) table: Vec<Vec<String>>,
    #[serde(default)]
    pub(crate) searches: Vec<SearchSummary>,
    #[serde(default)]
    pub(crate) points: Vec<Point>,
    pub(crate) environment: Environment,
    #[serde(default)]
    pub(crate) notes: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// The searches for the highest rate under one latency limit.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SearchSummary {
    pub(crate) label: String,
    pub(crate) limit: String,
    /// The result of each repetition; 0 if no rate met the limit.
    pub(crate) rates: Vec<f64>,
    /// The overall result: a measured rate whose median meets the limit, or 0.
    pub(crate) rate: f64,
    /// No valid run failed just above the rate, so the system may sustain more.
    #[serde(default)]
    pub(crate) is_lower_bound: bool,
}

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
    /// The CPU time per request of the nodes and their clients, if they ran in this process.
    pub(crate) cpu_us_per_request: Option<f64>,
    /// That process's memory at the end of the run.
    pub(crate) resident_bytes: Option<u64>,
    /// The length of the timeline's periods: 1, except in very long runs.
    pub(crate) period_seconds: u32,
    pub(crate) timeline: Vec<Period>,
    pub(crate) nodes: Vec<NodeFigures>,
    /// With `--restart`: from starting node 1 again after a kill until it had recovered its state.
    pub(crate) restart_seconds: Option<f64>,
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
    /// Derives the rate and the flags from the counts.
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
        self.overloaded = (is_behind || self.totals.unanswered > 0) && !is_generator_slow;
        self.void = is_late && !self.overloaded;
        self
    }

    pub(crate) fn elections(&self) -> u64 {
        self.timeline.iter().fold(0, |sum, period| sum.saturating_add(period.elections))
    }

    /// The requests per second of each whole period.
    fn rates(&self) -> Vec<f64> {
        let length = f64::from(self.period_seconds.max(1));
        let whole = self.timeline.iter().take((self.totals.seconds / length) as usize);
        whole.map(|period| period.completed as f64 / length).collect()
    }

    pub(crate) fn line(&self) -> String {
        let flag =
            [(self.void, " (void)"), (self.overloaded, " (overloaded)")].into_iter().find(|flag| flag.0);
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

impl Results {
    pub(crate) fn new(benchmark: &str, environment: Environment) -> Results {
        Results {
            benchmark: benchmark.to_owned(),
            format: FORMAT,
            title: String::new(),
            verdict: String::new(),
            interrupted: false,
            fields: Map::new(),
            facts: Vec::new(),
            table: Vec::new(),
            searches: Vec::new(),
            points: Vec::new(),
            warnings: environment.warnings(),
            environment,
            notes: Vec::new(),
        }
    }

    /// Adds runs to the point with this label, or a new point.
    pub(crate) fn add(&mut self, point: Point) {
        match self.points.iter_mut().find(|known| known.label == point.label) {
            Some(known) => known.runs.extend(point.runs),
            None if point.runs.is_empty() => {}
            None => self.points.push(point),
        }
    }

    pub(crate) fn main_points(&self) -> Vec<&Point> {
        self.points.iter().filter(|point| !point.extra).collect()
    }

    pub(crate) fn fact(&mut self, label: &str, text: String) {
        self.facts.push((label.to_owned(), text));
    }

    /// Adds a warning, in place of one that differs only in its numbers.
    pub(crate) fn warn(&mut self, warning: String) {
        let words = |text: &str| text.replace(|c: char| !c.is_alphabetic(), "");
        self.warnings.retain(|known| words(known) != words(&warning));
        self.warnings.push(warning);
    }

    /// For commands whose nodes run in child processes, where the share of other programs is not measured.
    pub(crate) fn warn_if_busy(&mut self) {
        let load = self.environment.load_average_before;
        if load > self.environment.cores as f64 {
            self.warn(format!(
                "the machine was busy before the start (load average {load:.1}), which adds noise"
            ));
        }
    }

    pub(crate) fn note(&mut self, note: &str) {
        if !self.notes.iter().any(|known| known == note) {
            self.notes.push(note.to_owned());
        }
    }

    /// Puts a failed data check at the start of the verdict.
    pub(crate) fn fail_check(&mut self, message: &str) {
        self.fields.entry("check").or_insert(serde_json::json!({ "ok": false, "message": message }));
        self.verdict = format!("The data check FAILED: {message}. {}", self.verdict);
    }

    /// Why the data check failed, if it did.
    pub(crate) fn failed_check(&self) -> Option<&str> {
        self.fields
            .get("check")
            .filter(|check| check["ok"] == false)
            .and_then(|check| check["message"].as_str())
    }

    /// Delivers the results so far, then returns the error in `outcome` unless it was caused by an interrupt.
    pub(crate) fn deliver_after(&mut self, outcome: Result<()>, outputs: &ReportOutputArgs) -> Result<()> {
        let outcome = if signals::interrupted() { Ok(()) } else { outcome };
        if let Err(error) = &outcome {
            self.fields.remove("outcome");
            match error.downcast_ref() {
                Some(CheckFailed(message)) => self.fail_check(message),
                None => self.verdict = format!("Incomplete ({error:#}). {}", self.verdict),
            }
        }
        outcome.and(self.deliver(outputs))
    }

    /// Writes the requested files and prints the report, even if writing fails.
    pub(crate) fn deliver(&mut self, outputs: &ReportOutputArgs) -> Result<()> {
        self.save(outputs).and(self.print())
    }

    pub(crate) fn print(&self) -> Result<()> {
        terminal::print(&text::page(self))
    }

    /// Writes the requested files.
    pub(crate) fn save(&mut self, outputs: &ReportOutputArgs) -> Result<()> {
        if signals::interrupted() {
            self.interrupted = true;
            self.warn(crate::report::INTERRUPTED.to_owned());
        }
        let json = outputs.data.json.as_ref().map_or(Ok(()), |path| write_json(self, path));
        let html = outputs.html.as_ref().map_or(Ok(()), |path| write_file(path, html::page(self).as_bytes()));
        json.and(html)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(p99: f64, lateness: f64, completed: u64) -> Run {
        let at = |p99| Distribution {
            us: crate::latency::LatencySummary { p99, ..Default::default() },
            ..Default::default()
        };
        let totals = RunTotals { seconds: 10.0, ..RunTotals::default() };
        let (latency, lateness) = (at(p99), Some(at(lateness)));
        Run { completed, offered_per_s: Some(1000.0), latency, lateness, totals, ..Run::default() }.judged()
    }

    #[test]
    fn late_generator_voids_point_without_biasing_median() {
        let (fast, slow) = (run(1000.0, 101.0, 10_000), run(3000.0, 299.0, 10_000));
        assert!(fast.void && !slow.void);
        let point = Point { runs: vec![slow, fast.clone(), fast], ..Point::default() };
        assert_eq!((point.is_void(), point.median(Figure::P99), point.typical()), (true, 1000.0, 1));
    }

    #[test]
    fn overloaded_point_is_not_void_and_counts_as_the_highest_throughput() {
        let (sustained, overloaded) = (run(1000.0, 0.0, 10_000), run(1000.0, 500.0, 13_200));
        let overloaded = Run { offered_per_s: Some(2000.0), ..overloaded }.judged();
        assert!(overloaded.overloaded && !overloaded.void);
        let totals = RunTotals { generator_busy: 0.99, ..overloaded.totals };
        let of_generator = Run { totals, ..overloaded.clone() }.judged();
        assert!(of_generator.void && !of_generator.overloaded);
        let mut results = Results::new("run", Environment::without_disk());
        for (label, run) in [("rate=1k", sustained), ("rate=2k", overloaded)] {
            results.add(Point { label: label.to_owned(), runs: vec![run], ..Point::default() });
        }
        results.conclude();
        assert!(
            results.verdict.starts_with("rate=2k completed the most, 1,320/s, but was overloaded"),
            "{}",
            results.verdict
        );
    }

    #[test]
    fn report_shows_elections_and_a_swinging_rate() {
        let period = |(completed, elections)| Period { completed, elections, ..Period::default() };
        let timeline = [(21_000, 300), (71_000, 75)].map(period).to_vec();
        let totals = RunTotals { seconds: 2.0, ..RunTotals::default() };
        let run = Run { completed: 92_000, period_seconds: 1, timeline, totals, ..Run::default() }.judged();
        let mut results = Results::new("run", Environment::without_disk());
        results.add(Point { runs: vec![run], ..Point::default() });
        results.conclude();
        let (text, html) = (text::page(&results), html::page(&results));
        assert!(text.contains("elections     375") && text.contains("from 21,000 to 71,000"), "{text}");
        assert!(html.contains("second 2: 71,000/s") && html.contains("375 elections"), "{html}");
    }

    #[test]
    fn falling_behind_target_rate_counts_as_overload() {
        assert!(run(1.0, 0.0, 9000).overloaded && !run(1.0, 0.0, 9800).overloaded);
    }
}
