//! What a command has found.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::point::Point;
use crate::environment::Environment;
use crate::report::FORMAT;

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
}
