//! What `versus` measured. This is also its JSON.

use std::cmp::Reverse;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::system::System;
use crate::environment::Environment;
use crate::format::{count, plural};
use crate::stats;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) benchmark: String,
    pub(super) format: u32,
    pub(super) conditions: Conditions,
    /// Of the engine alone, and of the servers. A system and a number of clients name one row.
    pub(super) rows: Vec<Row>,
    /// With real state and clients.
    #[serde(default)]
    pub(super) real_rows: Vec<Row>,
    pub(super) warnings: Vec<String>,
    pub(super) environment: Environment,
}

/// The same for all systems.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Conditions {
    pub(super) groups: u64,
    pub(super) value_bytes: u32,
    pub(super) warmup_seconds: f64,
    pub(super) seconds: f64,
}

/// A key-value map for a state machine, and tokio tasks for clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Real {
    pub(super) groups: u64,
    pub(super) key_count: u64,
}

/// What the systems that take turns have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Load {
    pub(super) real: Option<Real>,
    pub(super) clients: u32,
}

impl Real {
    pub(super) fn describe(self) -> String {
        format!("{} keys in {}", count(self.key_count as f64), plural(self.groups, "group"))
    }
}

impl Load {
    pub(super) fn describe(self) -> String {
        let real = self.real.map(|real| format!(" and {}", real.describe()));
        plural(self.clients.into(), "client") + &real.unwrap_or_default()
    }
}

/// One system under one load.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) system: System,
    pub(super) clients: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) real: Option<Real>,
    /// The options that tuning chose.
    pub(super) settings: String,
    pub(super) tuning: Vec<Attempt>,
    pub(super) rounds: Vec<Figures>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Attempt {
    pub(super) settings: String,
    pub(super) committed_per_s: f64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Figures {
    pub(super) committed_per_s: f64,
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
}

impl Figures {
    /// Reads the result of `run` or of a rival.
    pub(super) fn parse(result: &Value) -> Result<Figures> {
        let number = |field| {
            let number = result.pointer(field).and_then(Value::as_f64).filter(|number| *number >= 0.0);
            number.with_context(|| format!("its result has no number at {field}"))
        };
        let (p50_us, p99_us) = (number("/latency_us/p50")?, number("/latency_us/p99")?);
        Ok(Figures { committed_per_s: number("/committed_per_s")?, p50_us, p99_us })
    }
}

impl Row {
    pub(super) fn load(&self) -> Load {
        Load { real: self.real, clients: self.clients }
    }

    pub(super) fn median(&self) -> Figures {
        let median = |figure: fn(&Figures) -> f64| stats::median(self.rounds.iter().map(figure).collect());
        Figures {
            committed_per_s: median(|round| round.committed_per_s),
            p50_us: median(|round| round.p50_us),
            p99_us: median(|round| round.p99_us),
        }
    }
}

impl Results {
    pub(super) fn read(path: &Path) -> Result<Results> {
        let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_slice(&text)
            .with_context(|| format!("{} is not a result of `versus --json`", path.display()))
    }

    /// Adds the rows of a result with other loads. The environment stays that of the first.
    pub(super) fn merge(&mut self, other: Results) -> Result<()> {
        ensure!(self.conditions == other.conditions, "its --groups, --value, --warmup or --seconds differ");
        let machine = |results: &Results| (results.environment.cpu_model.clone(), results.environment.cores);
        ensure!(machine(self) == machine(&other), "it is from another machine");
        // Systems are compared only if they took turns.
        if let Some(row) = other.all().find(|new| self.all().any(|old| old.load() == new.load())) {
            anyhow::bail!("an earlier file also has --clients {}", row.clients);
        }
        self.rows.extend(other.rows);
        self.real_rows.extend(other.real_rows);
        self.warnings.extend(other.warnings);
        Ok(())
    }

    /// Sorts the rows, and drops those without a round and repeated warnings.
    pub(super) fn tidy(&mut self) {
        for rows in [&mut self.rows, &mut self.real_rows] {
            rows.retain(|row| !row.rounds.is_empty());
            rows.sort_by_key(|row| (Reverse(row.real), row.clients, row.system));
        }
        self.warnings.sort();
        self.warnings.dedup();
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter().chain(&self.real_rows)
    }

    /// The sorted rows, with a slice for each case.
    pub(super) fn cases(&self) -> impl Iterator<Item = &[Row]> {
        [&self.rows, &self.real_rows].into_iter().flat_map(|rows| rows.chunk_by(|a, b| a.real == b.real))
    }

    /// logdrive's medians under the load of a rival's row.
    pub(super) fn ours(&self, rival: &Row) -> Option<Figures> {
        let system = Some(rival.system.counterpart()).filter(|system| *system != rival.system)?;
        self.all().find(|row| row.system == system && row.load() == rival.load()).map(Row::median)
    }
}
