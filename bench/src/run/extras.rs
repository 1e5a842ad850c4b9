//! Short rounds that show what the main figure leaves out: snapshots, the frontend, and the engine alone.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::cluster::InProcessCluster;
use super::server::Server;
use super::target::Target;
use crate::cli::{RunArgs, SETTLE_SECONDS, Switch, words};
use crate::load::Workload;
use crate::progress::ProgressDisplay;
use crate::report::{self, CheckReport};
use crate::results::{Point, Results, Run};
use crate::{programs, signals, terminal};

const SECONDS: f64 = 2.0;
const ALONE_SECONDS: f64 = 20.0;
const WARMUP: f64 = 0.5;
const FRONTEND: &str = "frontend";

pub(super) fn are_wanted(arguments: &RunArgs) -> Result<bool> {
    let (load, is_default) = (&arguments.load, arguments.is_default() && !arguments.soak);
    let are_possible = load.on == "process" && load.rate.is_none() && load.limit.is_none();
    anyhow::ensure!(
        are_possible || arguments.extras != Switch::On,
        "--extras on needs a closed loop in this process"
    );
    Ok(arguments.extras == Switch::On || arguments.extras == Switch::Auto && is_default)
}

pub(super) fn measure_snapshots(
    cluster: &mut InProcessCluster<'_>,
    results: &mut Results,
    progress: &mut ProgressDisplay,
) -> Result<()> {
    let workload = short_workload(cluster.arguments);
    let run = cluster.measure_during_snapshots(workload, progress)?;
    add_round(results, "during snapshots", workload, run, "while every node takes snapshots back to back");
    progress.finish_step();
    Ok(())
}

/// Measures a new cluster of the same size as `run` does by default.
pub(super) fn measure_engine_alone(
    main: &RunArgs,
    directory: &Path,
    results: &mut Results,
    progress: &mut ProgressDisplay,
) -> Result<CheckReport> {
    let (cluster, Workload { clients, value, .. }) = (&main.cluster, main.workload());
    let mut arguments = RunArgs::from_options(&words(&format!(
        "--nodes {} --cores-per-node {} --groups {} --segment-mib {} --clients {clients} --value {}..{}",
        cluster.nodes, cluster.cores_per_node, cluster.groups, cluster.log.segment_mib, value.min, value.max
    )))?;
    arguments.seconds = Some(main.seconds().min(ALONE_SECONDS));
    (arguments.warmup, arguments.requests) = (main.warmup, main.requests);
    let (workload, mut target) = (arguments.workload(), Target::start(&arguments, directory, progress)?);
    let settle = main.settle.unwrap_or(if main.warmup.is_some() { 0.0 } else { SETTLE_SECONDS });
    let is_steady = target.settle(workload, 1, settle, progress)?.is_some();
    let conditions = format!(
        "on a new cluster with ports for clients, a checksum for a state machine and no glommio, {} its snapshots were steady",
        if is_steady { "once" } else { "before" }
    );
    add_round(results, "engine alone", workload, target.measure(workload, progress)?.0, &conditions);
    progress.finish_step();
    target.finish()
}

/// Adds the frontend round and delivers the results. If `logdrive` has to be built, which can take minutes, the report
/// is printed first and the round follows it.
pub(super) fn deliver_with_frontend(
    arguments: &RunArgs,
    directory: &Path,
    results: &mut Results,
) -> Result<()> {
    if arguments.no_build || arguments.logdrive.is_some() || !programs::is_cargo_run() {
        add_frontend(arguments, programs::find_logdrive(arguments.logdrive.as_deref()), directory, results);
        return results.deliver(&arguments.output);
    }
    let (printed, known) = (results.print(), results.warnings.clone());
    terminal::note("");
    terminal::note(
        "building logdrive for one more round, through its frontend; Ctrl-C or --no-build skips it",
    );
    let line = add_frontend(arguments, programs::build_logdrive(), directory, results);
    let warnings = results.warnings.iter().filter(|warning| !known.contains(warning));
    let mut text = format!("\n{}", report::labelled(&[(FRONTEND, line)]));
    text.extend(warnings.map(|warning| terminal::wrap("warning: ", warning)));
    results.save(&arguments.output).and(printed).and(terminal::print(&text))
}

/// Returns the round's figures in a line, or the reason why there are none.
fn add_frontend(
    arguments: &RunArgs,
    program: Result<PathBuf>,
    directory: &Path,
    results: &mut Results,
) -> String {
    let line = program
        .and_then(|program| measure_frontend(arguments, &program, directory, results))
        .unwrap_or_else(|error| format!("not measured: {error:#}"));
    results.fact(FRONTEND, line.clone());
    line
}

fn measure_frontend(
    arguments: &RunArgs,
    program: &Path,
    directory: &Path,
    results: &mut Results,
) -> Result<String> {
    let (workload, mut progress) = (short_workload(arguments), ProgressDisplay::follow_up());
    progress.status("starting logdrive dev");
    let mut server = Server::start_dev(arguments, program, directory, &progress)?;
    let (run, _) = server.measure(workload, &mut progress)?;
    anyhow::ensure!(!signals::interrupted(), "interrupted");
    let check = server.check()?;
    if !check.ok {
        results.fields.insert("check".to_owned(), serde_json::json!(check));
        results.fail_check(&check.message);
    }
    let line = format!("{} over the Redis protocol; check {}", run.line(), report::check_row(&check).1);
    add_round(results, FRONTEND, workload, run, &format!("on {}", server.description));
    results.explain_runs();
    Ok(line)
}

fn short_workload(arguments: &RunArgs) -> Workload {
    let main = arguments.workload();
    Workload { seconds: main.seconds.min(SECONDS), warmup: main.warmup.min(WARMUP), ..main }
}

fn add_round(results: &mut Results, label: &str, workload: Workload, run: Run, conditions: &str) {
    if signals::interrupted() {
        return;
    }
    results.note(&format!("{label}: the same load for {} s {conditions}", workload.seconds));
    let (label, series) = (label.to_owned(), label.to_owned());
    results.add(Point {
        label,
        series,
        extra: true,
        workload: Some(workload),
        runs: vec![run],
        ..Point::default()
    });
}
