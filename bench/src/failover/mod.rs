//! `failover`: injects a fault into a node under load and times the recovery of each group that it led.

mod database;
mod trial;

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use logdrive_config::EngineKeys;
use logdrive_shard::Config;
use serde::Serialize;
use serde_json::json;

use self::trial::{FaultTrial, GroupRecovery, TrialOutcome};
use crate::cli::{self, FailoverArgs, FailoverFault, RunArgs};
use crate::compare::side::parse_options;
use crate::format::{micros, plural, value_name};
use crate::load::Workload;
use crate::progress::ProgressDisplay;
use crate::report::CheckFailed;
use crate::results::{Point, Results};
use crate::run::database::config::SharedConfig;
use crate::run::target;
use crate::{signals, stats};

/// All repetitions of one fault.
#[derive(Debug, Serialize)]
struct FaultReport {
    fault: String,
    predicted: Prediction,
    groups: Vec<GroupRecovery>,
}

/// The worst case implied by the timing settings, in milliseconds after the fault.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct Prediction {
    detection_ms: f64,
    election_ms: f64,
    first_commit_ms: f64,
    /// The most that a split vote adds.
    split_vote_ms: f64,
}

impl Prediction {
    fn new(fault: FailoverFault, timing: &Config, rtt_ms: f64) -> Prediction {
        let [base, spread, heartbeat] =
            [timing.election_base, timing.election_spread, timing.heartbeat_interval]
                .map(|time| time.as_millis() as f64);
        let (detection_ms, election_ms) = match fault {
            // A leadership transfer times out after one election base.
            FailoverFault::Drain => (base, base + rtt_ms),
            // Silence is checked once per heartbeat. A closed connection is noticed sooner, but followers have promised not to
            // vote for an election base. Pre-vote and vote take a round trip each.
            _ => (base + heartbeat + rtt_ms / 2.0, base + heartbeat + spread + 2.5 * rtt_ms),
        };
        // The new leader probes its followers, then replicates.
        let first_commit_ms = election_ms + 2.0 * rtt_ms;
        Prediction { detection_ms, election_ms, first_commit_ms, split_vote_ms: base + spread + 2.0 * rtt_ms }
    }
}

/// `logdrive-bench failover`.
pub(crate) fn run(arguments: &FailoverArgs) -> Result<()> {
    arguments.output.check()?;
    let parsed = run_options(arguments)?;
    let (cluster, workload) = (&parsed.cluster, parsed.workload());
    let warnings = target::validate(&parsed)?;
    let (timing, settling) = timing_of(&parsed)?;
    let directory = crate::run::prepare_directory(&parsed, arguments.output.data.dir.as_deref())?;
    let mut results = crate::run::describe_machines("failover", &parsed, Some(&directory))?;
    warnings.into_iter().for_each(|warning| results.warn(warning));
    let (mut reports, mut progress) =
        (Vec::new(), ProgressDisplay::new(arguments.fault.len() * arguments.repeat as usize));
    signals::keep_results();
    let outcome = arguments.fault.iter().try_for_each(|&fault| {
        let (name, index) = (value_name(&fault), reports.len());
        let predicted = Prediction::new(fault, &timing, cluster.rtt * 1e3);
        reports.push(FaultReport { fault: name.clone(), predicted, groups: Vec::new() });
        for _ in 0..arguments.repeat {
            directory.clear()?;
            let (path, seconds) = (directory.path(), arguments.seconds);
            let TrialOutcome { run, target, recoveries, lost, check } = match parsed.is_database() {
                true => database::run(&parsed, path, fault, seconds, settling, &mut progress)?,
                false => {
                    FaultTrial::start(&parsed, path, fault, seconds)?.run(&timing, settling, &mut progress)?
                }
            };
            let preset =
                if parsed.is_database() { String::new() } else { format!(", {} timing", cluster.timing) };
            results.title = format!("{target}{preset}; {}", workload.describe());
            signals::check()?;
            progress.finish_step();
            progress.say(&format!(
                "{name}: {} of {} groups recovered",
                recoveries.len(),
                recoveries.len() + lost
            ));
            let (label, series) = (name.clone(), name.clone());
            let workload = Some(Workload { seconds: run.totals.seconds, ..workload });
            results.add(Point { label, series, target, extra: false, workload, runs: vec![run] });
            reports[index].groups.extend(recoveries);
            ensure!(
                lost == 0,
                "{name}: {} did not commit again within a minute",
                plural(lost as u64, "group")
            );
            if let Some(check) = check.filter(|check| !check.ok) {
                bail!(CheckFailed(format!("{name}: {}", check.message)));
            }
        }
        Ok(())
    });
    drop(progress);
    reports.retain(|report| !report.groups.is_empty());
    if reports.is_empty() {
        return outcome;
    }
    if outcome.is_ok() {
        let check = match parsed.is_database() {
            true => "ok: no answer differed from the workload's `expect`",
            false => "ok: the surviving nodes agree and applied at least as many writes as were acknowledged",
        };
        results.fact("check", check.to_owned());
    }
    conclude(&mut results, &reports, &timing, parsed.is_database());
    results.deliver_after(outcome, &arguments.output)
}

/// The nodes' timing, and how long they take to find it.
fn timing_of(parsed: &RunArgs) -> Result<(Config, Duration)> {
    let cluster = &parsed.cluster;
    let keys = if parsed.is_database() {
        let file = SharedConfig::read(parsed.db.config.as_deref(), &cluster.set, false)?.file;
        let keys = file.get("timing").and_then(|timing| timing.as_table()).into_iter().flatten();
        let settings = Vec::from_iter(keys.flat_map(|(key, value)| format!("timing.{key}={value}").parse()));
        EngineKeys::new(&settings, 1)
            .map_err(|reason| anyhow::anyhow!("{reason}; give that key with --set"))?
    } else {
        parsed.engine_keys()?
    };
    let (mut timing, mut settling) = (keys.core.shard, Duration::ZERO);
    if keys.auto_timing {
        // What the nodes arrive at without loss and pauses, and when.
        settling = timing.election_base * 3;
        timing.election_base = (timing.election_base / 5).max(Duration::from_secs_f64(4.0 * cluster.rtt));
        timing.election_spread = timing.election_base / 2;
        timing.heartbeat_interval = timing.heartbeat_interval.min(timing.election_base / 5);
    }
    Ok((timing, settling))
}

/// The options of `run` that describe the cluster and the load.
fn run_options(arguments: &FailoverArgs) -> Result<RunArgs> {
    let own =
        format!("--groups={} --rate={} --timing={}", arguments.groups, arguments.rate, arguments.timing);
    let options = [cli::words(&own), arguments.options.clone()].concat();
    let parsed = parse_options(&options)?;
    let cluster = &parsed.cluster;
    ensure!(
        parsed.has_own_nodes() || parsed.load.on == "db",
        "failover starts its own nodes: leave out --on"
    );
    ensure!(cluster.nodes >= 3, "a cluster needs at least 3 --nodes to survive the loss of one");
    ensure!(cluster.replicas.is_none(), "failover keeps a replica on every node: leave out --replicas");
    ensure!(
        cluster.groups >= cluster.nodes.into(),
        "every node must lead a group: use --groups {} or more",
        cluster.nodes
    );
    Ok(parsed)
}

fn conclude(results: &mut Results, reports: &[FaultReport], timing: &Config, is_database: bool) {
    let show = |millis: f64| micros(millis * 1e3);
    let header =
        ["time after the fault", "groups", "first", "median", "p99", "last", "predicted", "exceeded"];
    results.table.push(header.map(str::to_owned).to_vec());
    let mut slowest = (0.0, "", 0.0);
    for FaultReport { fault, predicted, groups } in reports {
        let mut row = |step: &str, bound: f64, time: fn(&GroupRecovery) -> f64| {
            let mut times: Vec<f64> = groups.iter().map(time).collect();
            times.sort_by(f64::total_cmp);
            let ((first, last), p99) = (stats::range(&times), times[(times.len() * 99).div_ceil(100) - 1]);
            let later = times.iter().filter(|time| **time > bound).count();
            let mut row = vec![format!("{fault}: {step}"), times.len().to_string()];
            row.extend([first, stats::median(times), p99, last, bound].map(show));
            row.push(later.to_string());
            results.table.push(row);
            last
        };
        row("detection", predicted.detection_ms, |group| group.detection_ms);
        row("election", predicted.election_ms, |group| group.election_ms);
        let last = row("first commit", predicted.first_commit_ms, |group| group.first_commit_ms);
        if last > slowest.0 {
            slowest = (last, fault.as_str(), predicted.first_commit_ms);
        }
    }
    let (last, fault, predicted) = slowest;
    let caveat = if last > predicted { ", excluding split votes and disk latency" } else { "" };
    results.verdict = format!(
        "The slowest group committed again {} after a {fault}; the timing settings predict at most {}{caveat}.",
        show(last),
        show(predicted)
    );
    results.warn_if_busy();
    results.fields.insert("faults".to_owned(), json!(reports));
    results.note(if is_database {
        "node 1 fails, and the others are polled about every 10 ms; detection: one of them no longer names it as a group's leader; \
         election: one leads the group; first commit: it has committed an entry of its term"
    } else {
        "node 1 fails; detection: a group's next leader loses contact with it or is asked to take over; \
         election: that node becomes leader; first commit: a write that it proposes immediately is \
         acknowledged"
    });
    results.note(&format!(
        "the prediction uses an election base of {:?}, a spread of {:?} and a heartbeat of {:?}; it \
         excludes disk latency and assumes that the first campaign succeeds; a split vote adds up to {}",
        timing.election_base,
        timing.election_spread,
        timing.heartbeat_interval,
        show(reports[0].predicted.split_vote_ms)
    ));
    if !is_database {
        results.note(
            "latencies are measured by the clients, which give up on a silent node after one election base",
        );
    }
    results.explain_runs();
}
