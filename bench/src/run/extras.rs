//! Two short rounds that show what the main figure leaves out: snapshots and the front door.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::cluster::Cluster;
use super::node_binary;
use super::server::Server;
use crate::cli::{RunArgs, Switch};
use crate::load::Workload;
use crate::progress::Progress;
use crate::report;
use crate::results::{Point, Results, Run};
use crate::{signals, terminal};

const SECONDS: f64 = 2.0;
const WARMUP: f64 = 0.5;
const FRONT_DOOR: &str = "front door";

pub(super) fn are_wanted(arguments: &RunArgs) -> Result<bool> {
    let (defaults, load) = (RunArgs::from_options(&[])?, &arguments.load);
    let is_default = *load == defaults.load && arguments.cluster == defaults.cluster && !arguments.soak;
    let are_possible = load.on == "process" && load.rate.is_none() && load.limit.is_none();
    anyhow::ensure!(
        are_possible || arguments.extras != Switch::On,
        "--extras on needs a closed loop in this process"
    );
    Ok(arguments.extras == Switch::On || arguments.extras == Switch::Auto && is_default)
}

pub(super) fn measure_snapshots(
    cluster: &mut Cluster<'_>,
    results: &mut Results,
    progress: &mut Progress,
) -> Result<()> {
    let workload = short_workload(cluster.arguments);
    let run = cluster.measure_during_snapshots(workload, progress)?;
    add_round(results, "during snapshots", workload, run, "while every node takes snapshots back to back");
    progress.finish_step();
    Ok(())
}

/// Adds the front-door round and delivers the results. If `logdrive` has to be built, which can take minutes, the report
/// is printed first and the round follows it.
pub(super) fn deliver_with_front_door(
    arguments: &RunArgs,
    directory: &Path,
    results: &mut Results,
) -> Result<()> {
    let Some(cargo) = node_binary::cargo(arguments) else {
        add_front_door(arguments, node_binary::find(arguments), directory, results);
        return results.deliver(&arguments.output);
    };
    let (printed, known) = (results.print(), results.warnings.clone());
    terminal::note("");
    terminal::note(
        "building logdrive for one more round, through its front door; Ctrl-C or --no-build skips it",
    );
    let line = add_front_door(arguments, node_binary::build(cargo), directory, results);
    let warnings = results.warnings.iter().filter(|warning| !known.contains(warning));
    let mut text = format!("\n{}", report::labelled(&[(FRONT_DOOR, line)]));
    text.extend(warnings.map(|warning| terminal::wrap("warning: ", warning)));
    results.save(&arguments.output).and(printed).and(terminal::print(&text))
}

/// Returns the round's figures in a line, or the reason why there are none.
fn add_front_door(
    arguments: &RunArgs,
    program: Result<PathBuf>,
    directory: &Path,
    results: &mut Results,
) -> String {
    let line = program
        .and_then(|program| measure_front_door(arguments, &program, directory, results))
        .unwrap_or_else(|error| format!("not measured: {error:#}"));
    results.fact(FRONT_DOOR, line.clone());
    line
}

fn measure_front_door(
    arguments: &RunArgs,
    program: &Path,
    directory: &Path,
    results: &mut Results,
) -> Result<String> {
    let (workload, mut progress) = (short_workload(arguments), Progress::follow_up());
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
    add_round(results, FRONT_DOOR, workload, run, &format!("on {}", server.description));
    results.explain_runs();
    Ok(line)
}

fn short_workload(arguments: &RunArgs) -> Workload {
    let main = Workload::new(arguments);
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
