//! `study`: measurements of `logdrive` processes that one `run` cannot make.

mod cluster;
mod options;
mod studies;

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use self::options::Study;
pub(crate) use self::options::StudyArgs;
use self::studies::{Finding, Lab};
use crate::directory::DataDir;
use crate::environment::Environment;
use crate::format::value_name;
use crate::report::{FORMAT, Report, check_json_path, deliver, table_rows};
use crate::{disk_probe, programs, signals, terminal};

#[derive(Serialize)]
struct StudyReport {
    benchmark: &'static str,
    format: u32,
    findings: Vec<Finding>,
    warnings: Vec<String>,
    environment: Environment,
}

pub(crate) fn run(arguments: &StudyArgs) -> Result<()> {
    check_json_path(arguments.output.json.as_deref())?;
    for (program, package) in arguments.studies.iter().filter_map(|study| study.tool()) {
        ensure!(
            programs::installed(program).is_some(),
            "there is no program `{program}`: install it (Debian: {package})"
        );
    }
    signals::keep_results();
    let needs_nodes = arguments.studies.iter().any(|study| *study != Study::Instructions);
    let logdrive = if needs_nodes { programs::logdrive(arguments.logdrive.as_deref())? } else { None };
    let directory = DataDir::prepare(arguments.output.dir.as_deref())?;
    let environment = disk_probe::environment(&directory)?;
    terminal::note("running; Ctrl-C stops early and reports the results so far");
    let mut lab = Lab { arguments, logdrive, directory: directory.path(), findings: Vec::new() };
    let run = |&study| lab.run(study).with_context(|| format!("the study `{}` stopped", value_name(&study)));
    let outcome = arguments.studies.iter().try_for_each(run);
    if lab.findings.is_empty() {
        return outcome;
    }
    let (findings, warnings) = (lab.findings, environment.warnings());
    deliver(
        &StudyReport { benchmark: "study", format: FORMAT, findings, warnings, environment },
        arguments.output.json.as_deref(),
    )?;
    if signals::interrupted() { Ok(()) } else { outcome }
}

impl Report for StudyReport {
    fn title(&self) -> String {
        "logdrive-bench study".to_owned()
    }

    fn rows(&self) -> Vec<(&'static str, String)> {
        table_rows(
            &self
                .findings
                .iter()
                .map(|finding| vec![finding.measurement.clone(), finding.result.clone()])
                .collect::<Vec<_>>(),
        )
    }

    fn environment(&self) -> &Environment {
        &self.environment
    }

    fn warnings(&self) -> &[String] {
        &self.warnings
    }

    fn notes(&self) -> Vec<String> {
        vec![
            "all nodes and clients share this machine; memory, links and CPU time are those of one node"
                .to_owned(),
        ]
    }
}
