//! `tune --for snapshots`: what each setting costs in speed, and what it buys in restart time and disk space.
//!
//! Each candidate gets a new cluster with the user's size of state. The load runs until snapshots and reclaiming are steady, and is
//! then measured for one more round of snapshots. At the end a node is killed and restarted.

use anyhow::{Result, bail, ensure};
use logdrive_config::Setting;
use serde_json::json;

use super::clusters::has_snapshots;
use super::file::NodeToml;
use super::setup::prepare;
use super::subject::Subject;
use crate::cli::{RunArgs, TuneArgs};
use crate::directory::DataDir;
use crate::format::{bytes, micros};
use crate::load::Workload;
use crate::progress::ProgressDisplay;
use crate::report::CheckFailed;
use crate::results::{Figure, Point, Results};
use crate::run::details::describe_cluster;
use crate::run::target::{self, Target};
use crate::{clock, signals, stats};

const CANDIDATES_MAX: usize = 64;
/// The part of a trial's time that it may take to settle.
const SETTLE_SHARE: f64 = 0.6;
const MEASURED_SECONDS_MIN: f64 = 10.0;
/// A wider spread of the defaults' runs gets a warning.
const NOISE_MAX: f64 = 0.2;
const EVERY_ENTRIES_MIN: u64 = 10;
const DEFAULTS: &str = "defaults";

type Candidate = Vec<Setting>;

fn name(candidate: &[Setting]) -> String {
    let words: Vec<String> = candidate.iter().map(ToString::to_string).collect();
    if words.is_empty() { DEFAULTS.to_owned() } else { words.join(" ") }
}

/// The defaults, and then every combination of the user's lists or else the tuner's own choices.
fn candidates(arguments: &TuneArgs, keys_per_group: u64) -> Result<Vec<Candidate>> {
    if arguments.set.is_empty() {
        // A snapshot writes a group's keys, so its cost per entry follows the entries per key.
        let every = |halves: u64| {
            format!("snapshots.every_entries={}", (keys_per_group * halves / 2).max(EVERY_ENTRIES_MIN))
        };
        let lines = [
            every(4),
            every(1),
            every(16),
            every(2) + " snapshots.kept=0 snapshots.keep_trailing_entries=100",
            "snapshots.kept=0".to_owned(),
            every(4) + " snapshots.at_once=8",
            every(4) + " snapshots.at_once=1",
        ];
        let mut list = vec![Candidate::new()];
        for line in lines.iter().take(arguments.candidates.into()) {
            let candidate =
                line.split(' ').map(str::parse).collect::<Result<_, _>>().map_err(anyhow::Error::msg)?;
            list.extend((!list.contains(&candidate)).then_some(candidate));
        }
        return Ok(list);
    }
    let mut list = vec![Candidate::new()];
    for setting in &arguments.set {
        let with = |before: &Candidate, value: &str| {
            [&before[..], &[Setting { value: value.to_owned(), ..setting.clone() }]].concat()
        };
        list = list
            .iter()
            .flat_map(|before| setting.value.split(',').map(|value| with(before, value)))
            .collect();
        ensure!(
            list.len() <= CANDIDATES_MAX,
            "the lists of --set make more than {CANDIDATES_MAX} candidates"
        );
    }
    Ok([vec![Candidate::new()], list].concat())
}

/// The user's limits, and the figure that decides within them.
struct Goal<'a> {
    arguments: &'a TuneArgs,
    figure: Figure,
}

impl Goal<'_> {
    /// The first limit that a point misses, in words.
    fn miss(&self, point: &Point) -> Option<String> {
        let [restart, disk] = point.recovery().unwrap_or([f64::INFINITY; 2]);
        let TuneArgs { restart: restart_max, disk: disk_max, limit, .. } = self.arguments;
        if restart_max.is_some_and(|most| restart > most) {
            Some(format!("took {} to restart", micros(restart * 1e6)))
        } else if disk_max.is_some_and(|most| disk > most as f64) {
            Some(format!("used {} of disk", bytes(disk)))
        } else if point.is_overloaded() {
            Some("fell behind the rate".to_owned())
        } else {
            let latency =
                |limit: &crate::latency::LatencyLimit| point.median(Figure::Latency(limit.percentile));
            limit.filter(|limit| latency(limit) > limit.micros).map(|limit| format!("missed {limit}"))
        }
    }

    /// How many times as good as the defaults a point is, by its worst run and their best.
    fn gain(&self, point: &Point, defaults: &Point) -> f64 {
        let [(low, high), (their_low, their_high)] =
            [point, defaults].map(|point| stats::range(&point.values(self.figure)));
        if self.figure == Figure::Throughput { low / their_high.max(1.0) } else { their_low / high.max(1.0) }
    }

    /// The best of the steady points within the limits, if it is better than the defaults, which come first, or they miss a limit.
    fn choose<'p>(&self, points: &'p [Point], unsteady: &[String]) -> Option<&'p Point> {
        let (defaults, others) = points.split_first()?;
        let able =
            others.iter().filter(|point| self.miss(point).is_none() && !unsteady.contains(&point.label));
        let best = able.max_by(|a, b| self.gain(a, defaults).total_cmp(&self.gain(b, defaults)))?;
        (self.miss(defaults).is_some() || stats::exceeds_margin(stats::log(self.gain(best, defaults))))
            .then_some(best)
    }
}

struct Trials<'a> {
    arguments: &'a TuneArgs,
    options: Vec<String>,
    directory: DataDir,
    results: Results,
    progress: ProgressDisplay,
    started: u64,
    /// The candidates that were still changing when they were measured, or took no snapshot then.
    unsteady: Vec<String>,
}

impl Trials<'_> {
    fn parse(&self, candidate: &[Setting]) -> Result<RunArgs> {
        let own = candidate.iter().map(|setting| format!("--set={setting}"));
        RunArgs::from_options(&self.options.iter().cloned().chain(own).collect::<Vec<_>>())
    }

    /// Measures a candidate on a new cluster, in its share of the time that is left for this many trials.
    fn run(&mut self, candidate: &[Setting], trials_left: usize) -> Result<()> {
        let (label, arguments) = (name(candidate), self.parse(candidate)?);
        let left = || (self.arguments.budget - clock::since(self.started).as_secs_f64()).max(0.0);
        let ends_with = left() * (1.0 - 1.0 / trials_left as f64);
        self.directory.clear()?;
        let mut target = Target::start(&arguments, self.directory.path(), &self.progress)?;
        let (workload, seconds) = (arguments.workload(), (left() - ends_with).max(1.0));
        let snapshots = arguments.engine_keys()?.core.snapshots.files.snapshots_kept + 1;
        let settled = target.settle(workload, snapshots, seconds * SETTLE_SHARE, &self.progress)?;
        let cycle = settled.map_or(f64::MAX, |settled| settled / f64::from(snapshots));
        // A shorter round could fall between two snapshots.
        let most = seconds * (0.9 - SETTLE_SHARE);
        let seconds = cycle.min(most).max(self.arguments.round.unwrap_or(MEASURED_SECONDS_MIN.min(most)));
        let workload = Workload { warmup: seconds.min(10.0) / 10.0, seconds, ..workload };
        let (run, _) = target.measure_last(workload, &mut self.progress)?;
        signals::check()?;
        let (description, check) = (target.describe(), target.finish()?);
        if !check.ok {
            bail!(CheckFailed(format!("{label}: {}", check.message)));
        }
        self.progress.finish_step();
        self.progress.say(&format!(
            "{label}: {}, restart {}",
            run.line(),
            micros(run.restart_seconds.unwrap_or(0.0) * 1e6)
        ));
        self.unsteady.extend((settled.is_none() || !has_snapshots(&run)).then(|| label.clone()));
        let series = label.clone();
        self.results.add(Point {
            label,
            series,
            target: description,
            workload: Some(workload),
            runs: vec![run],
            ..Point::default()
        });
        Ok(())
    }
}

/// `options` describe the load and the cluster.
pub(super) fn run(arguments: &TuneArgs, mut options: Vec<String>, subject: &Subject) -> Result<()> {
    let value = RunArgs::from_options(&options)?.value();
    let value_bytes = u64::from(value.min.midpoint(value.max));
    options.extend(arguments.state.map(|state| format!("--key-count={}", state.div_ceil(value_bytes))));
    options.extend(["--preload", "--restart"].map(str::to_owned));
    let baseline = RunArgs::from_options(&options)?;
    let workload = baseline.workload();
    ensure!(workload.reads < 1.0, "a load without writes takes no snapshots: lower --reads");
    let candidates = candidates(arguments, workload.key_count.div_ceil(baseline.cluster.groups))?;
    let (directory, mut results) = prepare(arguments, &baseline, subject)?;
    subject.report(&[], &mut results);
    let state = (workload.key_count * value_bytes) as f64;
    let (copies, memory) = (
        baseline.cluster.cores_per_machine() / u32::from(baseline.cluster.cores_per_node),
        results.environment.memory_bytes as f64,
    );
    ensure!(
        state * f64::from(copies) < memory,
        "{copies} x {} of state do not fit in {} of memory: lower --state, or add `-- --nodes 1` or `-- --hosts`",
        bytes(state),
        bytes(memory)
    );
    results.title = format!(
        "for snapshots of {}; {}; {}",
        bytes(state),
        describe_cluster(&baseline.cluster),
        workload.describe()
    );
    let goal =
        Goal { arguments, figure: if workload.rate.is_some() { Figure::P99 } else { Figure::Throughput } };
    let (progress, started) = (ProgressDisplay::new(candidates.len() + 2), clock::now_nanos());
    let mut trials =
        Trials { arguments, options, directory, results, progress, started, unsteady: Vec::new() };
    candidates.iter().try_for_each(|candidate| target::validate(&trials.parse(candidate)?).map(drop))?;
    trials.progress.say(&format!("trying {} settings in about {:.0} s", candidates.len(), arguments.budget));
    signals::keep_results();
    let chosen = |trials: &Trials<'_>| {
        let point = goal.choose(&trials.results.points, &trials.unsteady)?;
        candidates.iter().find(|candidate| name(candidate) == point.label)
    };
    let mut confirmed = Vec::new();
    let mut outcome = (0..)
        .zip(&candidates)
        .try_for_each(|(done, candidate)| trials.run(candidate, candidates.len() + 2 - done));
    // A second run may take the first choice over a limit, and then the next best gets one.
    while outcome.is_ok()
        && let Some(best) = chosen(&trials).filter(|best| !confirmed.contains(best) && confirmed.len() < 2)
    {
        outcome =
            trials.run(best, 2).and_then(|()| if confirmed.is_empty() { trials.run(&[], 1) } else { Ok(()) });
        confirmed.push(best);
    }
    let recommended = chosen(&trials).filter(|best| outcome.is_ok() && confirmed.contains(best));
    let Trials { mut results, mut unsteady, progress, .. } = trials;
    unsteady.sort();
    unsteady.dedup();
    drop(progress);
    if results.points.is_empty() {
        return outcome;
    }
    conclude(&mut results, &goal, recommended, &unsteady, outcome.is_ok());
    if let (Some(path), Ok(())) = (&arguments.write, &outcome) {
        let evidence = [results.verdict.clone(), format!("Tuned {}.", results.title)];
        let settings = recommended.map_or(&[][..], |settings| settings);
        outcome = NodeToml::read(path).and_then(|file| {
            let measured = [settings, &baseline.cluster.set].concat();
            let others = file.other_snapshot_keys(&measured).join(", ");
            if !others.is_empty() {
                let path = path.display();
                results.warn(format!(
                    "{path} also sets {others}; remove these keys to match the measured settings"
                ));
            }
            let mut settings = settings.to_vec();
            settings.retain(|setting| file.protects(setting).map(|reason| results.warn(reason)).is_none());
            file.write(&settings, &evidence)
        });
        let what = if recommended.is_some() {
            super::report::WRITTEN
        } else {
            "the evidence; no setting was changed"
        };
        outcome.iter().for_each(|()| results.fact("written", format!("{} has {what}", path.display())));
    }
    results.deliver_after(outcome, &arguments.output)
}

fn conclude(
    results: &mut Results,
    goal: &Goal<'_>,
    recommended: Option<&Candidate>,
    unsteady: &[String],
    is_complete: bool,
) {
    let figures = |point: &Point| {
        let [restart, disk] = point.recovery().unwrap_or_default();
        let speed = goal.figure.show(point.median(goal.figure));
        format!("{} {speed}, a restart of {} and {} of disk", goal.figure, micros(restart * 1e6), bytes(disk))
    };
    let defaults = &results.points[0];
    let best = recommended.and_then(|best| results.points.iter().find(|point| point.label == name(best)));
    results.verdict = match (best, goal.miss(defaults)) {
        (Some(best), _) => format!(
            "Recommendation: set {}. It had {}; the defaults had {}.",
            best.label,
            figures(best),
            figures(defaults)
        ),
        (None, _) if !is_complete => "Cannot tell: tuning ended before a setting was confirmed.".to_owned(),
        (None, Some(miss)) => format!("No setting was confirmed within the limits. The defaults {miss}."),
        (None, None) if unsteady.contains(&defaults.label) => format!(
            "Cannot tell: the defaults were not steady, and would take longer to restart and more disk. So far they had {}.",
            figures(defaults)
        ),
        (None, None) => {
            format!(
                "Recommendation: keep the defaults. They had {}; nothing within the limits was clearly better.",
                figures(defaults)
            )
        }
    };
    let settings =
        recommended.into_iter().flatten().map(|setting| (setting.name(), json!(setting.to_value())));
    let limits = json!({ "restart_seconds": goal.arguments.restart, "disk_bytes": goal.arguments.disk });
    let fields = [
        ("recommended", settings.collect()),
        ("figure", json!(goal.figure.to_string())),
        ("limits", limits),
        ("unsteady", json!(unsteady)),
    ];
    results.fields.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    if !unsteady.is_empty() {
        results.warn(format!(
            "not steady within their shares of the budget, so restart and disk would still grow: {}. Raise --budget, or try fewer settings",
            unsteady.join("; ")
        ));
    }
    if recommended.into_iter().flatten().any(|setting| setting.to_string() == "snapshots.kept=0") {
        results.warn(
            "snapshots.kept=0 leaves no older snapshot to fall back on if the newest is damaged".to_owned(),
        );
    }
    let noise = stats::spread(&results.points[0].values(goal.figure));
    if noise > NOISE_MAX {
        let (figure, percent) = (goal.figure, 100.0 * noise);
        results.warn(format!(
            "the defaults' own runs varied by {percent:.0} %, so smaller differences in {figure} may be noise"
        ));
    }
    results.warn_if_busy();
    results.note("restart: from starting a killed node until its state is recovered; disk: the most that a node's directory took");
    results.note("a setting is recommended if two clusters kept the limits with it, and the defaults missed one or were more than 5 % slower in every run");
    results.explain_runs();
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};
    use crate::results::{NodeFigures, Run};

    fn arguments(options: &str) -> TuneArgs {
        let line = format!("bench tune --for snapshots {options}");
        let Command::Tune(arguments) = Cli::parse_from(line.split_whitespace()).command else {
            panic!("not tune")
        };
        arguments
    }

    #[test]
    fn lists_give_all_combinations_after_the_defaults() {
        let list =
            candidates(&arguments("--set snapshots.at_once=1,8 --set snapshots.compression=off,lz4"), 64)
                .unwrap();
        assert_eq!((list.len(), name(&list[0])), (5, "defaults".to_owned()));
        assert_eq!(name(&list[4]), "snapshots.at_once=8 snapshots.compression=lz4");
        assert_eq!(name(&candidates(&arguments(""), 1_000).unwrap()[1]), "snapshots.every_entries=2000");
    }

    #[test]
    fn recommendation_warns_of_noise_and_of_keeping_no_older_snapshot() {
        let runs = [200.0, 300.0].map(|per_s| Run { per_s, ..Run::default() }).to_vec();
        let mut results = Results::new("tune", crate::environment::Environment::without_disk());
        results.add(Point { runs, ..Point::default() });
        let goal = Goal { arguments: &arguments(""), figure: Figure::Throughput };
        conclude(&mut results, &goal, Some(&vec!["snapshots.kept=0".parse().unwrap()]), &[], true);
        let warnings = results.warnings.join("\n");
        assert!(warnings.contains("no older snapshot") && warnings.contains("varied by 40 %"), "{warnings}");
    }

    #[test]
    fn fastest_steady_setting_within_the_limits_is_chosen() {
        let point = |(label, per_s, restart, gib): (&str, f64, f64, u64)| {
            let nodes = vec![NodeFigures { disk_peak_bytes: Some(gib << 30), ..NodeFigures::default() }];
            let runs = vec![Run { per_s, restart_seconds: Some(restart), nodes, ..Run::default() }];
            Point { label: label.to_owned(), runs, ..Point::default() }
        };
        let points = [
            ("defaults", 100.0, 20.0, 60),
            ("often", 70.0, 4.0, 10),
            ("some", 90.0, 9.0, 55),
            ("rare", 104.0, 40.0, 90),
        ];
        let points = points.map(point);
        let chosen = |options, unsteady: &[String]| {
            let goal = Goal { arguments: &arguments(options), figure: Figure::Throughput };
            goal.choose(&points, unsteady).map(|point| point.label.as_str())
        };
        assert_eq!(chosen("", &[]), None);
        assert_eq!(chosen("--restart 10s", &[]), Some("some"));
        assert_eq!(chosen("--restart 10s", &["some".to_owned()]), Some("often"));
        assert_eq!(chosen("--restart 10s --disk 50GiB", &[]), Some("often"));
        assert_eq!(chosen("--restart 1s", &[]), None);
    }
}
