//! What `versus` measured. This is also its JSON.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::system::System;
use crate::environment::Environment;
use crate::stats;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) benchmark: String,
    pub(super) format: u32,
    pub(super) conditions: Conditions,
    pub(super) rows: Vec<Row>,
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

/// One system under one load.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) system: System,
    pub(super) clients: u32,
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
        if let Some(row) =
            other.rows.iter().find(|new| self.rows.iter().any(|old| old.clients == new.clients))
        {
            anyhow::bail!("an earlier file also has --clients {}", row.clients);
        }
        self.rows.extend(other.rows);
        self.warnings.extend(other.warnings);
        Ok(())
    }

    /// Sorts the rows, and drops those without a round and repeated warnings.
    pub(super) fn tidy(&mut self) {
        self.rows.retain(|row| !row.rounds.is_empty());
        self.rows.sort_by_key(|row| (row.clients, row.system));
        self.warnings.sort();
        self.warnings.dedup();
    }

    /// logdrive's medians under the load of a rival's row.
    pub(super) fn ours(&self, rival: &Row) -> Option<Figures> {
        let system = Some(rival.system.counterpart()).filter(|system| *system != rival.system)?;
        self.rows.iter().find(|row| row.system == system && row.clients == rival.clients).map(Row::median)
    }
}
