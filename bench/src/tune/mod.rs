//! `tune`: finds settings that beat the user's, or else the defaults, on this machine and disk.

mod candidates;
mod clusters;
mod file;
mod knobs;
mod report;
mod selection;
mod setup;
mod snapshots;
mod start;
mod subject;

use anyhow::{Result, ensure};

use self::clusters::Clusters;
use self::knobs::Settings;
use self::selection::Selection;
use self::setup::prepare;
use self::start::Start;
use self::subject::Subject;
use crate::cli::{RunArgs, TuneArgs, TuningGoal};
use crate::compare::side::parse_options;
use crate::format::{plural, value_name};
use crate::progress::ProgressDisplay;
use crate::results::Figure;
use crate::run::details::describe_cluster;
use crate::{clock, signals};

/// The budget is divided into rounds: this many per screening and for the confirmation, including startup time.
const SCREENING_ROUNDS: f64 = 22.0;
const CONFIRMATION_ROUNDS: f64 = 124.0;
const LATENCY_CLIENTS: u32 = 16;

/// `logdrive-bench tune`.
pub(crate) fn run(arguments: &TuneArgs) -> Result<()> {
    arguments.output.check()?;
    crate::report::check_path("--write", arguments.write.as_deref())?;
    let user = parse_options(&arguments.options)?;
    let options = baseline_options(arguments, &user)?;
    let subject = Subject::new(arguments.write.as_deref(), arguments.goal, &user)?;
    let options = [options, subject.options.clone()].concat();
    if arguments.goal == TuningGoal::Snapshots {
        ensure!(
            !user.is_database() && !subject.is_on_disk(),
            "a node with its state on disk takes no snapshots for itself: use --for throughput or --for latency"
        );
        return snapshots::run(arguments, options, &subject);
    }
    ensure!(
        arguments.state.or(arguments.disk).is_none()
            && arguments.restart.is_none()
            && arguments.set.is_empty(),
        "--state, --restart, --disk and --set need --for snapshots"
    );
    search(arguments, &options, &subject)
}

fn search(arguments: &TuneArgs, options: &[String], subject: &Subject) -> Result<()> {
    let baseline = parse_options(options)?;
    let (directory, mut results) = prepare(arguments, &baseline, subject)?;
    let start = Start::new(options, subject.file.as_ref(), results.environment.cores)?;
    subject.report(&start.changed, &mut results);
    let baseline = parse_options(&[start.options.clone(), start.settings.options()].concat())?;
    let (workload, cluster) = (baseline.workload(), &baseline.cluster);
    let figure = match arguments.goal {
        TuningGoal::Throughput | TuningGoal::Snapshots => Figure::Throughput,
        TuningGoal::Latency => arguments.limit.map_or(Figure::P99, |limit| Figure::Latency(limit.percentile)),
    };
    let rounds = SCREENING_ROUNDS * f64::from(arguments.candidates) + CONFIRMATION_ROUNDS;
    let round_seconds = arguments.round.unwrap_or((arguments.budget / rounds).clamp(0.1, 3.0));
    let under = arguments.limit.map(|limit| format!(" under {limit}")).unwrap_or_default();
    let is_adaptive = arguments.limit.is_some() && figure == Figure::Throughput;
    let load = if is_adaptive { workload.describe_requests() } else { workload.describe() };
    let goal = value_name(&arguments.goal);
    let nodes = match &baseline.db.workload {
        Some(name) => format!("workload {name} on {}", plural(cluster.nodes.into(), "node")),
        None => describe_cluster(cluster),
    };
    results.title = format!("for {goal}{under}; {nodes}; {load}; rounds of {round_seconds:.1} s");
    if start.settings != Settings::default() {
        results.fact("started from", start.settings.name());
    }
    start.note.iter().for_each(|note| results.note(note));
    let changes = if baseline.is_on_disk() {
        let memory_max = store_memory_max(&baseline, subject, results.environment.memory_bytes);
        candidates::list_on_disk(arguments.goal, start.room, start.settings, memory_max)
    } else {
        candidates::list(arguments.goal, start.room)
    };
    let mut selection = Selection::new(figure, start.settings, clock::shared_nanos());
    signals::keep_results();
    let mut clusters = Clusters {
        directory: &directory,
        options: &start.options,
        is_on_disk: baseline.is_on_disk(),
        figure,
        limit: arguments.limit,
        round_seconds,
        budget_seconds: arguments.budget,
        clients: [workload.clients; 2],
        started: clock::now_nanos(),
        sides: Vec::new(),
        results: &mut results,
        progress: ProgressDisplay::new(1),
    };
    clusters.progress.say(&format!(
        "tuning {figure} for at most {:.0} s in {}",
        arguments.budget,
        directory.path().display()
    ));
    let mut outcome = selection.run(&mut clusters, &changes, start.room, arguments.candidates.into());
    drop(clusters);
    if selection.screened.is_empty() {
        return outcome;
    }
    report::conclude(&mut results, &selection, outcome.is_ok());
    if let (Some(path), Ok(())) = (&arguments.write, &outcome) {
        outcome = report::write(path, &selection, &mut results);
    }
    results.deliver_after(outcome, &arguments.output)
}

/// Half of what a measured node may use. Two clusters run side by side.
fn store_memory_max(baseline: &RunArgs, subject: &Subject, machine_bytes: u64) -> i64 {
    let nodes = if baseline.cluster.has_hosts { 2 } else { 2 * u64::from(baseline.cluster.nodes) };
    let limits =
        [baseline.db.memory, subject.file.as_ref().map(|file| file.config.resources.memory_bytes_max)];
    let bytes = limits.into_iter().flatten().filter(|limit| *limit > 0).fold(machine_bytes / nodes, u64::min);
    (bytes / 2).next_multiple_of(logdrive_store::Options::MEMORY_BYTES_MIN) as i64
}

/// The load and the cluster: the tuner's defaults, then the user's options.
fn baseline_options(arguments: &TuneArgs, user: &RunArgs) -> Result<Vec<String>> {
    let load = &user.load;
    ensure!(user.db.data.is_none(), "tune loads new nodes for each candidate: leave out --data");
    ensure!(
        user.has_own_nodes() || load.on == "db",
        "tune starts its own nodes: leave out --on, and run it on a node's machine or with --hosts"
    );
    ensure!(
        load.rate.is_none() || arguments.goal != TuningGoal::Throughput,
        "a fixed --rate leaves no throughput to tune"
    );
    let mut options = Vec::from_iter((!user.is_database()).then(|| "--machine=kv".to_owned()));
    if arguments.goal == TuningGoal::Latency && load.rate.is_none() && load.clients.is_none() {
        options.push(format!("--clients={LATENCY_CLIENTS}"));
    }
    Ok([options, arguments.options.clone()].concat())
}
