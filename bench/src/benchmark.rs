//! The start and the end of the benchmarks that have a report of their own: those of the log, snapshots and the disk, and `study`.

use std::path::{Path, PathBuf};

use anyhow::Result;
use serde::Serialize;
use serde_json::json;

use crate::directory::DataDir;
use crate::environment::Environment;
use crate::output::OutputArgs;
use crate::report::{FORMAT, INTERRUPTED, check_path, footer, labelled, write_json};
use crate::terminal::{self, wrap};
use crate::{disk, signals};

/// A report that can be printed and written.
pub(crate) trait Report: Serialize {
    /// A one-line description of the benchmark.
    fn title(&self) -> String;
    /// Label and text of each line of the table.
    fn rows(&self) -> Vec<(&'static str, String)>;
    /// Notes on how to read the figures.
    fn notes(&self) -> Vec<String>;
}

pub(crate) struct Benchmark {
    name: &'static str,
    json: Option<PathBuf>,
    pub(crate) directory: DataDir,
    pub(crate) environment: Environment,
    pub(crate) warnings: Vec<String>,
}

impl Benchmark {
    /// Prepares the data directory and, if `check_space` accepts it, describes the machine.
    pub(crate) fn start(
        name: &'static str,
        output: &OutputArgs,
        check_space: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Benchmark> {
        check_path("--json", output.json.as_deref())?;
        let directory = DataDir::prepare(output.dir.as_deref())?;
        check_space(directory.path())?;
        let environment = disk::environment(&directory)?;
        let warnings = environment.warnings();
        Ok(Benchmark { name, json: output.json.clone(), directory, environment, warnings })
    }

    /// Prints the report and writes the JSON file, if requested.
    pub(crate) fn deliver(mut self, report: &impl Report) -> Result<()> {
        let mut value = serde_json::to_value(report)?;
        value["benchmark"] = json!(self.name);
        value["format"] = json!(FORMAT);
        value["environment"] = json!(self.environment);
        value["warnings"] = json!(self.warnings);
        if signals::interrupted() {
            self.warnings.push(INTERRUPTED.to_owned());
            value["interrupted"] = json!(true);
        }
        let written = self.json.map_or(Ok(()), |path| write_json(&value, &path));
        let footer = footer(&self.environment, &report.notes(), &self.warnings);
        terminal::print(&[wrap("", &report.title()), labelled(&report.rows()), footer].join("\n"))
            .and(written)
    }
}
