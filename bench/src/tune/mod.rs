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

use anyhow::{Result, ensure};

use self::clusters::Clusters;
use self::file::NodeToml;
use self::knobs::Settings;
use self::selection::Selection;
use self::setup::prepare;
use self::start::Start;
use crate::cli::{TuneArgs, TuningGoal};
use crate::compare::side::parse_options;
use crate::format::value_name;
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
    let file = arguments.write.as_deref().map(NodeToml::read).transpose()?;
    let options = baseline_options(arguments, file.as_ref())?;
    if arguments.goal == TuningGoal::Snapshots {
        return snapshots::run(arguments, options, file.as_ref());
    }
    ensure!(
        arguments.state.or(arguments.disk).is_none()
            && arguments.restart.is_none()
            && arguments.set.is_empty(),
        "--state, --restart, --disk and --set need --for snapshots"
    );
    let baseline = parse_options(&options)?;
    let (directory, mut results) = prepare(arguments, &baseline, file.as_ref())?;
    let start = Start::new(&options, file.as_ref(), results.environment.cores)?;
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
    let (goal, nodes) = (value_name(&arguments.goal), describe_cluster(cluster));
    results.title = format!("for {goal}{under}; {nodes}; {load}; rounds of {round_seconds:.1} s");
    if start.settings != Settings::default() {
        results.fact("started from", start.settings.name());
    }
    start.note.iter().for_each(|note| results.note(note));
    let changes = candidates::list(arguments.goal, start.room);
    let mut selection = Selection::new(figure, start.settings, clock::shared_nanos());
    signals::keep_results();
    let mut clusters = Clusters {
        directory: &directory,
        options: &start.options,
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

/// The load and the cluster: the key-value machine, the file's groups, then the user's options.
fn baseline_options(arguments: &TuneArgs, file: Option<&NodeToml>) -> Result<Vec<String>> {
    let parsed = parse_options(&arguments.options)?;
    let load = &parsed.load;
    ensure!(
        parsed.has_own_nodes(),
        "tune starts its own nodes: leave out --on, and run it on a node's machine or with --hosts"
    );
    ensure!(
        load.rate.is_none() || arguments.goal != TuningGoal::Throughput,
        "a fixed --rate leaves no throughput to tune"
    );
    let mut options = vec!["--machine=kv".to_owned()];
    // The other goals search for the number of cores.
    let cores = (arguments.goal == TuningGoal::Snapshots).then_some(("cores", "--cores-per-node"));
    for (key, option) in [("groups", "--groups")].into_iter().chain(cores) {
        options.extend(file.and_then(|file| file.number(key)).map(|number| format!("{option}={number}")));
    }
    if arguments.goal == TuningGoal::Latency && load.rate.is_none() {
        options.push(format!("--clients={LATENCY_CLIENTS}"));
    }
    Ok([options, arguments.options.clone()].concat())
}
