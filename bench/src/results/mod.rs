//! The results of `run`, `compare`, `tune` and `failover`: one model, shown as text, JSON, HTML, CSV and hlog.
//!
//! A [`Point`] is one load on one system, a [`Run`] is one measurement of it, and a [`Period`] is one second of a run.

mod chart;
mod export;
mod figure;
mod file;
mod html;
mod merge;
mod model;
mod nodes;
mod point;
mod scaling;
mod stages;
mod text;
mod written;

use anyhow::Result;

use crate::output::ReportOutputArgs;
use crate::report::{CheckFailed, write_file, write_json};
use crate::{signals, terminal};

pub(crate) use self::figure::Figure;
pub(crate) use self::file::{ReportArgs, load, report};
pub(crate) use self::model::{Results, SearchSummary};
pub(crate) use self::nodes::NodeFigures;
pub(crate) use self::point::{Period, Point, Run};
pub(crate) use self::stages::Stages;

impl Results {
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
    use crate::environment::Environment;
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
