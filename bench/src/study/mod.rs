//! `study`: measurements of `logdrive` processes that one `run` cannot make.

mod cluster;
mod options;
mod studies;
mod throttled;

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use self::options::Study;
pub(crate) use self::options::StudyArgs;
use self::studies::{Finding, Lab};
use crate::benchmark::{Benchmark, Report};
use crate::format::value_name;
use crate::report::table_rows;
use crate::{programs, signals, terminal};

#[derive(Serialize)]
struct StudyReport {
    findings: Vec<Finding>,
}

pub(crate) fn run(arguments: &StudyArgs) -> Result<()> {
    for (program, package) in arguments.studies.iter().filter_map(|study| study.tool()) {
        ensure!(
            programs::installed(program).is_some(),
            "there is no program `{program}`: install it (Debian: {package})"
        );
    }
    signals::keep_results();
    let benchmark = Benchmark::start("study", &arguments.output, |_| Ok(()))?;
    let needs_nodes =
        arguments.studies.iter().any(|study| !matches!(study, Study::Instructions | Study::Scaling));
    let logdrive = if needs_nodes { programs::logdrive(arguments.logdrive.as_deref())? } else { None };
    terminal::note("running; Ctrl-C stops early and reports the results so far");
    let mut lab = Lab { arguments, logdrive, directory: benchmark.directory.path(), findings: Vec::new() };
    let run = |&study| lab.run(study).with_context(|| format!("the study `{}` stopped", value_name(&study)));
    let outcome = arguments.studies.iter().try_for_each(run);
    if lab.findings.is_empty() {
        return outcome;
    }
    let report = StudyReport { findings: lab.findings };
    benchmark.deliver(&report)?;
    if signals::interrupted() { Ok(()) } else { outcome }
}

impl Report for StudyReport {
    fn title(&self) -> String {
        "logdrive-bench study".to_owned()
    }

    fn rows(&self) -> Vec<(&'static str, String)> {
        let cells = |finding: &Finding| vec![finding.measurement.clone(), finding.result.clone()];
        table_rows(&self.findings.iter().map(cells).collect::<Vec<_>>())
    }

    fn notes(&self) -> Vec<String> {
        vec![
            "all nodes and clients share this machine; memory, links and CPU time are those of one node"
                .to_owned(),
        ]
    }
}
