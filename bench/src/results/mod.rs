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
mod point;
mod scaling;
mod text;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::environment::Environment;
use crate::output::ReportOutputArgs;
use crate::report::{CheckFailed, FORMAT, write_file, write_json};
use crate::{signals, terminal};

pub(crate) use self::figure::Figure;
pub(crate) use self::file::{ReportArgs, load, report};
pub(crate) use self::nodes::NodeFigures;
pub(crate) use self::point::{Period, Point, Run};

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
    use crate::latency::Distribution;
    use crate::load::recorder::RunTotals;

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
