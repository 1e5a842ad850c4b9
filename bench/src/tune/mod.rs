//! `tune`: finds settings that beat the defaults on this machine and disk, or recommends keeping the defaults.

mod candidates;
mod clusters;
mod file;
mod selection;
mod setup;
mod snapshots;

use std::path::Path;

use anyhow::{Result, bail, ensure};
use serde_json::json;

use self::candidates::{CORES, CandidateSettings, KNOBS, Knob};
use self::clusters::Clusters;
use self::file::NodeToml;
use self::selection::{CandidateResult, Disqualification, Selection};
use self::setup::prepare;
use crate::cli::{TuneArgs, TuningGoal};
use crate::compare::side::parse_options;
use crate::format::{plural, value_name};
use crate::progress::ProgressDisplay;
use crate::results::{Figure, Results};
use crate::run::details::describe_cluster;
use crate::{clock, signals, stats};

/// The budget is divided into rounds: this many per screening and for the confirmation, including startup time.
const SCREENING_ROUNDS: f64 = 22.0;
const CONFIRMATION_ROUNDS: f64 = 124.0;
/// A larger spread among the defaults' rounds can hide a gain.
const SPREAD_MAX: f64 = 0.5;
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
    let (workload, cluster) = (baseline.workload(), &baseline.cluster);
    let (directory, mut results) = prepare(arguments, &baseline, file.as_ref())?;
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
    let may_change_cores = cluster.cores_per_node == 1;
    let candidates = CandidateSettings::list(
        arguments.goal,
        results.environment.cores / cluster.cores_per_machine() as usize,
        may_change_cores,
    );
    let mut selection = Selection::new(figure, clock::shared_nanos());
    signals::keep_results();
    let mut clusters = Clusters {
        directory: &directory,
        options: &options,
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
    let mut outcome = selection.run(&mut clusters, &candidates, arguments.candidates.into());
    drop(clusters);
    if selection.screened.is_empty() {
        return outcome;
    }
    conclude(&mut results, &selection, outcome.is_ok());
    if let (Some(path), Ok(())) = (&arguments.write, &outcome) {
        outcome = write(path, &selection, &mut results);
    }
    results.deliver_after(outcome, &arguments.output)
}

/// The baseline's options: the key-value machine, the file's groups and cores, then the user's options.
fn baseline_options(arguments: &TuneArgs, file: Option<&NodeToml>) -> Result<Vec<String>> {
    let is_given = |name| arguments.options.iter().any(|option| option.split('=').next() == Some(name));
    let parsed = parse_options(&arguments.options)?;
    let is_set = |knob: &Knob| {
        is_given(knob.option) || parsed.cluster.set.iter().any(|setting| setting.key == knob.key)
    };
    if let Some(knob) =
        KNOBS.iter().find(|knob| **knob != CORES && is_set(knob) && arguments.goal != TuningGoal::Snapshots)
    {
        bail!("tune chooses {} itself; test a value of your own with `compare --new-options`", knob.option);
    }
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
    for (key, option) in [("groups", "--groups"), (CORES.key, CORES.option)] {
        options.extend(file.and_then(|file| file.number(key)).map(|number| format!("{option}={number}")));
    }
    if arguments.goal == TuningGoal::Latency && load.rate.is_none() {
        options.push(format!("--clients={LATENCY_CLIENTS}"));
    }
    Ok([options, arguments.options.clone()].concat())
}

fn conclude(results: &mut Results, selection: &Selection, is_complete: bool) {
    let (figure, screened) = (selection.figure, &selection.screened);
    let evidence = |trial: &CandidateResult| {
        format!("{figure} {} in {}", trial.change, plural(trial.pairs as u64, "fresh pair"))
    };
    let keep = |reason: String| format!("Recommendation: keep the defaults. {reason}.");
    results.verdict = match &selection.confirmation {
        Some(trial) if selection.recommended().is_some() => {
            format!(
                "Recommendation: set {}. Against the defaults: {}.",
                trial.candidate.name(),
                evidence(trial)
            )
        }
        Some(trial) if trial.pairs == 0 => {
            keep(format!("{} looked better but could not be confirmed", trial.candidate.name()))
        }
        Some(trial) => {
            let flaw = trial.flaw.map_or("is not clearly more than 5 % better", Disqualification::describe);
            keep(format!("The best candidate, {}, {flaw}: {}", trial.candidate.name(), evidence(trial)))
        }
        None if !is_complete => keep("Tuning ended before a candidate was confirmed".to_owned()),
        None if screened.iter().all(|trial| trial.flaw == Some(Disqualification::Void)) => {
            keep("The generator sent too late to judge any candidate".to_owned())
        }
        None if screened.iter().all(|trial| trial.flaw.is_some()) => {
            keep("No candidate meets the limit".to_owned())
        }
        None => keep(format!(
            "None of {} looked more than 5 % better",
            plural(screened.len() as u64, "candidate")
        )),
    };
    let noise = stats::spread(&results.points[0].values(figure));
    if noise > SPREAD_MAX && selection.recommended().is_none() {
        results.verdict +=
            &format!(" The defaults' own rounds varied by {:.0} %, which may hide a gain.", 100.0 * noise);
    }
    tabulate(results, selection);
}

fn tabulate(results: &mut Results, selection: &Selection) {
    let (figure, screened) = (selection.figure, &selection.screened);
    results.warn_if_busy();
    results.table.push(vec![
        "screening".to_owned(),
        format!("{figure} against the defaults"),
        "pairs".to_owned(),
        String::new(),
    ]);
    for trial in screened {
        let flag = trial.flaw.map_or("", Disqualification::describe).to_owned();
        results.table.push(vec![
            trial.candidate.name(),
            stats::percent(trial.change.estimate),
            trial.pairs.to_string(),
            flag,
        ]);
    }
    let settings = selection.recommended().into_iter().flat_map(|candidate| &candidate.0);
    results
        .fields
        .insert("recommended".to_owned(), settings.map(|(knob, value)| (knob.key, *value)).collect());
    results.fields.insert("figure".to_owned(), json!(figure.to_string()));
    results.fields.insert(
        "ratio".to_owned(),
        json!(selection.confirmation.as_ref().map(|trial| trial.change.to_json())),
    );
    if selection.is_out_of_time {
        results.warn("the --budget was too short to try and confirm every candidate".to_owned());
    }
    results.note("the screening only picks a candidate; it is recommended if fresh runs put its whole 99 % interval beyond 5 %");
    results.note("cores and pinning are tried only if each node can have its own CPUs");
    results.explain_runs();
}

fn write(path: &Path, selection: &Selection, results: &mut Results) -> Result<()> {
    // Read again: the file may have been edited while the clusters ran.
    let (file, machine) = (NodeToml::read(path)?, &results.environment);
    let settings = selection.recommended().cloned().unwrap_or_default();
    let mut evidence = vec![
        results.verdict.clone(),
        format!("Tuned {}.", results.title),
        format!(
            "On {} x {}, disk {}; {}.",
            machine.cores,
            machine.cpu_model,
            machine.disk,
            machine.describe_build()
        ),
    ];
    for trial in &selection.screened {
        let change = stats::percent(trial.change.estimate);
        evidence.push(format!(
            "Rough screening of {}: {} {change}",
            trial.candidate.name(),
            selection.figure
        ));
    }
    let others = file.other_keys(&settings).join(", ");
    if !others.is_empty() {
        results.warn(format!(
            "{} also sets {others}; remove these keys to match the measured settings",
            path.display()
        ));
    }
    file.write(&settings.to_settings(), &evidence)?;
    let what = if settings.0.is_empty() {
        "the evidence; no setting was changed"
    } else {
        "the settings; restart the node"
    };
    results.fact("written", format!("{} has {what}", path.display()));
    Ok(())
}
