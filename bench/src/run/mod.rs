//! `run`: a load on a target, for every point of a sweep and every repetition.
//!
//! A [`target`] is a [`cluster`] in this process, its bare [`cores`], a node per [`process`] here or on other hosts, a [`server`] or a [`database`].
//! [`sources`] of load are the [`clients`] on
//! the executors, [`tasks`] or generator processes, and [`measure`] turns what they report into a run.

mod assignment;
pub(crate) mod check;
mod clients;
mod cluster;
mod cores;
pub(crate) mod database;
pub(crate) mod details;
mod extras;
mod gateway;
mod lockstep;
pub(crate) mod measure;
pub(crate) mod members;
mod network;
mod node;
mod node_stats;
mod nodes;
mod placement;
mod prepare;
pub(crate) mod process;
pub(crate) mod sample;
mod search;
mod server;
mod server_watch;
mod soak;
pub(crate) mod sources;
pub(crate) mod target;
mod tasks;
pub(crate) mod worker;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use self::details::Details;
use self::search::RateSearch;
use self::target::{Kind, Target};
use crate::cli::RunArgs;
use crate::directory::DataDir;
use crate::environment::Environment;
use crate::format::bytes;
use crate::latency::LatencyLimit;
use crate::load::{CLOSED_LOOP_CLIENTS, ClientKind, Workload};
use crate::machine::MachineKind;
use crate::progress::ProgressDisplay;
use crate::report::{self, CheckReport};
use crate::results::{Figure, Point, Results, Run, SearchSummary};
use crate::{clock, disk_probe, hosts, signals};

/// The options of one point.
pub(crate) struct PointPlan {
    pub(crate) arguments: RunArgs,
    /// What sets it apart from the others, such as `rate=50k`.
    pub(crate) choices: Vec<String>,
}

impl PointPlan {
    fn is_local(&self) -> bool {
        !self.arguments.is_remote() && !self.arguments.cluster.has_hosts
    }
}

/// The directory `given` by `--dir`, or a temporary one. That is on the disk of `--data`, which the report must describe.
pub(crate) fn prepare_directory(arguments: &RunArgs, given: Option<&Path>) -> Result<DataDir> {
    let Some(data) = arguments.db.data.as_ref().filter(|_| !arguments.cluster.has_hosts) else {
        return DataDir::prepare(given);
    };
    ensure!(given.is_none(), "--data has the nodes, and --dir would be emptied: leave out one of them");
    std::fs::create_dir_all(data).with_context(|| format!("cannot create {}", data.display()))?;
    DataDir::within(data)
}

/// `logdrive-bench load`.
pub(crate) fn load(mut arguments: RunArgs) -> Result<()> {
    ensure!(
        arguments.is_database() && (arguments.db.data.is_some() || arguments.is_remote()),
        "name a --workload, and where its keys stay: --data DIR or --on HOST:PORT"
    );
    arguments.load.preload = true;
    arguments.output.check()?;
    let (warnings, progress) = (target::validate(&arguments)?, ProgressDisplay::new(1));
    signals::keep_results();
    let mut database = database::Database::open(&arguments, "".as_ref(), false)?;
    database.load(&progress)?;
    let details = database.details();
    warnings.iter().chain(&details.warnings).for_each(|warning| progress.say(&format!("warning: {warning}")));
    drop(progress);
    arguments.output.data.json.iter().try_for_each(|path| report::write_json(&details.fields, path))?;
    crate::terminal::print(&report::labelled(&details.facts))
}

/// Describes the machine. Opening the disk also probes its durable write method, once and before any node starts.
fn environment(directory: &DataDir, backend: logdrive_wal::DiskBackend) -> Result<Environment> {
    Ok(Environment::collect(directory.path(), &disk_probe::describe(directory.path(), backend)?))
}

/// Begins a command's results with the machines of its nodes. Without `--hosts`, that is this one, with `directory` if it is used.
pub(crate) fn describe_machines(
    command: &str,
    arguments: &RunArgs,
    directory: Option<&DataDir>,
) -> Result<Results> {
    let hosts = host_reports(arguments, false)?;
    let Some(first) = hosts.first() else {
        let environment = directory.map(|directory| environment(directory, arguments.cluster.disk_backend));
        return Ok(Results::new(command, environment.transpose()?.unwrap_or_else(Environment::without_disk)));
    };
    let mut results = Results::new(command, first.environment.clone());
    results.warnings.clear();
    for hosts::HostReport { name, environment: e, .. } in &hosts {
        let (memory, model) =
            (bytes(e.memory_bytes as f64), e.disk_model.as_ref().map(|model| format!(" {model}")));
        let disk = format!("{} on {}{}", e.file_system, e.disk, model.unwrap_or_default());
        results.fact(
            "host",
            format!("{name}: {} x {}, {memory}, {disk}, Linux {}", e.cores, e.cpu_model, e.kernel),
        );
        for warning in e.warnings() {
            let is_everywhere = hosts.iter().all(|host| host.environment.warnings().contains(&warning));
            results.warn(if is_everywhere { warning } else { format!("{name}: {warning}") });
        }
    }
    results.note(&format!("the environment is that of {}; the JSON has every host's", first.name));
    results.fields.insert("hosts".to_owned(), json!(hosts));
    Ok(results)
}

fn host_reports(arguments: &RunArgs, probes_disks: bool) -> Result<Vec<hosts::HostReport>> {
    let hosts = hosts::connect(arguments.node_hosts(), &arguments.hosts)?;
    hosts.iter().filter_map(|host| host.report(probes_disks).transpose()).collect()
}

/// Adds the raw speed of the disk of this machine or of each host.
fn probe_disks(results: &mut Results, arguments: &RunArgs, directory: Option<&DataDir>) -> Result<()> {
    let hosts = host_reports(arguments, true)?;
    for host in &hosts {
        results.fact("raw disk", host.name.clone());
        report::probe_rows(&host.disk_probe).into_iter().for_each(|(_, text)| results.fact("", text));
    }
    if !hosts.is_empty() {
        results.fields.insert("hosts".to_owned(), json!(hosts));
    } else if let Some(directory) = directory {
        let probes = disk_probe::brief(directory.path())?;
        report::probe_rows(&probes).into_iter().for_each(|(label, text)| results.fact(label, text));
        results.fields.insert("disk_probe".to_owned(), json!(probes));
    }
    Ok(())
}

/// `logdrive-bench run`. Returns false if a data check failed.
pub(crate) fn run(plans: &mut [PointPlan]) -> Result<bool> {
    align(plans)?;
    let first = &plans[0].arguments;
    first.output.check()?;
    let now = clock::unix_seconds();
    ensure!(
        first.start_at.is_none_or(|at| (now..now + 86_400).contains(&at)),
        "--start-at must be within a day from now ({now})"
    );
    ensure!(
        first.start_at.is_none() || plans.len() == 1 && first.repeat == 1 && first.load.limit.is_none(),
        "--start-at aligns one run: leave out lists, --repeat and --limit"
    );
    ensure!(
        !first.cluster.has_hosts || first.output.data.dir.is_none(),
        "--dir is on this machine, which runs no node: use --hosts-dir"
    );
    let warnings = plans.iter().map(|plan| target::validate(&plan.arguments)).collect::<Result<Vec<_>>>()?;
    // A generator's machine needs neither a disk nor io_uring.
    let is_local = plans.iter().any(PointPlan::is_local);
    let directory =
        is_local.then(|| prepare_directory(first, first.output.data.dir.as_deref())).transpose()?;
    let name = if plans.iter().all(|plan| plan.arguments.load.on == "core") { "core" } else { "run" };
    let widest = plans
        .iter()
        .map(|plan| &plan.arguments)
        .max_by_key(|arguments| arguments.cluster.nodes)
        .unwrap_or(first);
    let mut results = describe_machines(name, widest, directory.as_ref())?;
    warnings.into_iter().flatten().for_each(|warning| results.warn(warning));
    let has_extras = plans.len() == 1 && extras::are_wanted(first)?;
    let steps_of = |a: &RunArgs| a.repeat as usize * a.load.limit.map_or(1, |_| a.load.steps as usize);
    let steps: usize = plans.iter().map(|plan| steps_of(&plan.arguments)).sum();
    let mut sweep = Sweep {
        directory: directory.as_ref(),
        results,
        progress: ProgressDisplay::new(steps + usize::from(has_extras) + usize::from(first.library)),
        is_single: steps == 1,
        has_extras,
        details: Vec::new(),
        checks: Vec::new(),
    };
    signals::keep_results();
    let outcome = sweep.measure_all(plans).and_then(|()| sweep.measure_engine_alone(first));
    if sweep.results.points.is_empty() {
        return outcome.and(signals::check()).map(|()| true);
    }
    let (mut results, check_passed) = sweep.conclude(plans);
    let wants_probe = !first.no_probe && outcome.is_ok() && !signals::interrupted();
    results.fields.insert("disk_probe".to_owned(), json!([]));
    let probed = wants_probe.then(|| probe_disks(&mut results, widest, directory.as_ref()));
    let wants_frontend = has_extras && check_passed && outcome.is_ok() && !signals::interrupted();
    match directory.as_ref().filter(|_| wants_frontend) {
        Some(directory) => extras::deliver_with_frontend(first, directory.path(), &mut results)?,
        None => results.deliver_after(outcome, &first.output)?,
    }
    probed.transpose().map(|_| results.failed_check().is_none())
}

/// Ensures that a sweep's points differ only in the listed options, and rejects lists that would have no effect.
fn align(plans: &mut [PointPlan]) -> Result<()> {
    let varies_cluster = plans.iter().any(|plan| plan.arguments.cluster != plans[0].arguments.cluster);
    ensure!(
        !varies_cluster || plans.iter().any(|plan| plan.is_local() || plan.arguments.cluster.has_hosts),
        "a running server keeps its own settings: they cannot be swept"
    );
    database::validate_sweep(&Vec::from_iter(plans.iter().map(|plan| &plan.arguments)))?;
    // A second load would fail at the rows that a run has changed, or repeat its commands.
    let mut loaded = std::collections::BTreeSet::new();
    let preloads = |it: &RunArgs| it.load.preload && it.is_database() && it.is_remote();
    for PointPlan { arguments, .. } in plans.iter().filter(|plan| preloads(&plan.arguments)) {
        ensure!(
            arguments.repeat == 1 && loaded.insert(arguments.load.on.clone()),
            "--preload would load the cluster again for each run: use `logdrive-bench load` once instead"
        );
    }
    let has_ports =
        |arguments: &RunArgs| arguments.load.on == "process" && arguments.load.client == ClientKind::Port;
    let needs_generators = plans.iter().any(|PointPlan { arguments, .. }| {
        has_ports(arguments) && sources::needs_generators(arguments, arguments.workload())
    });
    let settle = plans.iter().map(|plan| plan.arguments.settle_seconds()).fold(f64::MAX, f64::min);
    for PointPlan { arguments, .. } in plans.iter_mut() {
        if arguments.settle_seconds() > settle {
            arguments.settle.get_or_insert(settle);
        }
        if needs_generators && has_ports(arguments) {
            arguments.load.generators = Some(arguments.generators());
        }
    }
    if plans.iter().any(|plan| plan.arguments.reads() > 0.0 || plan.arguments.needs_keys()) {
        for plan in plans
            .iter_mut()
            .filter(|plan| plan.arguments.has_own_nodes() && plan.arguments.cluster.machine.is_none())
        {
            plan.arguments.cluster.machine = Some(MachineKind::Kv);
            plan.arguments.words.push("--machine=kv".to_owned());
        }
    }
    Ok(())
}

struct Sweep<'a> {
    directory: Option<&'a DataDir>,
    results: Results,
    progress: ProgressDisplay,
    is_single: bool,
    has_extras: bool,
    /// One for each run of the first point.
    details: Vec<Details>,
    checks: Vec<CheckReport>,
}

impl Sweep<'_> {
    /// Interleaves the points' repetitions, so that machine drift affects all points equally.
    fn measure_all(&mut self, plans: &[PointPlan]) -> Result<()> {
        for repetition in 1..=plans.iter().map(|plan| plan.arguments.repeat).max().unwrap_or(1) {
            for plan in plans.iter().filter(|plan| repetition <= plan.arguments.repeat) {
                signals::check()?;
                self.measure_plan(plan, repetition == plan.arguments.repeat)?;
            }
        }
        Ok(())
    }

    fn measure_engine_alone(&mut self, arguments: &RunArgs) -> Result<()> {
        if let Some(directory) = self.directory.filter(|_| arguments.library && !signals::interrupted()) {
            directory.clear()?;
            let check = extras::measure_engine_alone(
                arguments,
                directory.path(),
                &mut self.results,
                &mut self.progress,
            )?;
            self.checks.extend((!check.ok).then_some(check));
        }
        Ok(())
    }

    fn measure_plan(&mut self, plan: &PointPlan, is_last: bool) -> Result<()> {
        let arguments = &plan.arguments;
        self.directory.map_or(Ok(()), DataDir::clear)?;
        let path = self.directory.map_or("".as_ref(), DataDir::path);
        let mut target = Target::start(arguments, path, &self.progress)?;
        self.settle(&mut target, arguments)?;
        if let Some(limit) = arguments.load.limit {
            self.search(&mut target, plan, limit)?;
        } else {
            if let Kind::Process(cluster) = &mut target.0 {
                cluster.ends_when_full = arguments.cluster.log.segments.is_some() && !arguments.soak;
            }
            let run = self.measure(&mut target, arguments, &plan.choices, arguments.workload())?;
            if let Some((wanted, seen)) =
                arguments.turns.zip(run.log_turns).filter(|(wanted, seen)| *seen < f64::from(*wanted))
            {
                self.results.warn(format!(
                    "the run ended after {seen:.1} of {wanted} turns of the log: raise --seconds"
                ));
            }
        }
        if let Kind::Process(cluster) = &mut target.0
            && self.has_extras
            && is_last
            && !signals::interrupted()
            && let Err(error) = extras::measure_snapshots(cluster, &mut self.results, &mut self.progress)
        {
            self.results.warn(format!("the round during snapshots failed: {error:#}"));
        }
        self.progress.status("checking the data");
        self.checks.push(target.finish()?);
        Ok(())
    }

    fn settle(&mut self, target: &mut Target<'_>, arguments: &RunArgs) -> Result<()> {
        let seconds_max = arguments.settle_seconds();
        if seconds_max == 0.0 {
            return Ok(());
        }
        let (goal, lack) = match arguments.is_database() {
            true => ("the backlog is level", "the backlog, or the rate where that is unknown, was not level"),
            false => ("snapshots are steady", "snapshots and reclaiming were not steady"),
        };
        if self.is_single {
            self.progress
                .say(&format!("loading until {goal}, for at most {seconds_max} s; --settle 0 skips this"));
        }
        match target.settle(
            arguments.workload(),
            (!arguments.is_on_disk()).into(),
            seconds_max,
            &self.progress,
        )? {
            Some(seconds) if self.is_single => {
                self.results.fact("settled", format!("after {seconds:.0} s of load"))
            }
            Some(_) => {}
            None => self.results.warn(format!("{lack} after {seconds_max} s: raise --settle")),
        }
        Ok(())
    }

    fn measure(
        &mut self,
        target: &mut Target<'_>,
        arguments: &RunArgs,
        choices: &[String],
        workload: Workload,
    ) -> Result<Run> {
        let (run, details) = target.measure_last(workload, &mut self.progress)?;
        let is_ours = run.nodes.iter().any(|node| node.groups.is_some());
        let takes_snapshots =
            workload.reads < 1.0 && !arguments.snapshots_are_manual() && !arguments.is_on_disk();
        if is_ours && takes_snapshots && run.nodes.iter().all(|node| node.snapshots == 0) {
            self.results.note("no snapshot was taken while a run was measured, though a node takes them in the long run: see --settle");
        }
        self.progress.finish_step();
        let is_load =
            |choice: &&str| choice.starts_with(if workload.rate.is_some() { "rate=" } else { "clients=" });
        let point = Point {
            label: choices.join(" "),
            series: choices
                .iter()
                .map(String::as_str)
                .filter(|choice| !is_load(choice))
                .collect::<Vec<_>>()
                .join(" "),
            target: target.describe(),
            extra: false,
            workload: Some(workload),
            runs: vec![run.clone()],
        };
        // Keep a run that was cut short early only if it is the only result.
        let is_fragment = signals::interrupted() && run.totals.seconds < workload.seconds / 2.0;
        if run.totals.seconds == 0.0 || is_fragment && !self.results.points.is_empty() {
            return Ok(run);
        }
        if !self.is_single {
            self.progress.say(&format!("{}: {}", point.name(), run.line()));
        }
        details.notes.iter().for_each(|note| self.results.note(note));
        details.warnings.iter().for_each(|warning| self.results.warn(warning.clone()));
        if self.results.points.first().is_none_or(|first| first.label == point.label) {
            self.details.push(details);
        }
        self.results.add(point);
        Ok(run)
    }

    fn search(&mut self, target: &mut Target<'_>, plan: &PointPlan, limit: LatencyLimit) -> Result<()> {
        let workload = plan.arguments.workload();
        let clients = workload.clients.min(CLOSED_LOOP_CLIENTS);
        let closed = Workload { clients, seconds: workload.seconds.min(1.0), ..workload };
        let mut search = RateSearch::new(match workload.rate {
            Some(rate) => rate,
            None => target.measure(closed, &mut self.progress)?.0.per_s / 2.0,
        });
        for _ in 0..plan.arguments.load.steps {
            let Some(rate) = search.rate().filter(|_| !signals::interrupted()) else { break };
            let choices = [&plan.choices[..], &[format!("rate={rate}")]].concat();
            let run =
                self.measure(target, &plan.arguments, &choices, Workload { rate: Some(rate), ..workload })?;
            if !signals::interrupted() {
                let holds = !run.overloaded && Figure::Latency(limit.percentile).of(&run) <= limit.micros;
                search.record(holds, run.void, run.overloaded);
            }
        }
        if search.rate().is_some() && !signals::interrupted() {
            self.results
                .warn("the search ran out of --steps before it had narrowed the rate to 5 %".to_owned());
        }
        let label = plan.choices.join(" ");
        let searches = &mut self.results.searches;
        let index = searches.iter().position(|known| known.label == label).unwrap_or(searches.len());
        if index == searches.len() {
            searches.push(SearchSummary { label, limit: limit.to_string(), ..SearchSummary::default() });
        }
        let summary = &mut searches[index];
        if summary.rates.is_empty() || !signals::interrupted() {
            summary.rates.push(search.best);
            summary.is_lower_bound |= search.is_lower_bound;
        }
        summary.rate = search::confirmed_rate(summary, limit, &self.results.points);
        Ok(())
    }

    /// Returns the results and whether all checks passed. Top-level fields describe the first point's median run.
    fn conclude(self, plans: &[PointPlan]) -> (Results, bool) {
        let Sweep { mut results, mut details, checks, .. } = self;
        let typical = results.points[0].typical();
        let (run, details) = (&results.points[0].runs[typical], details.swap_remove(typical));
        let failed = checks.iter().find(|check| !check.ok);
        let check = failed.or(checks.get(typical * plans.len())).or(checks.last());
        let summary = json!({
            "committed_per_s": run.per_s,
            "committed": run.completed,
            "measured_seconds": run.totals.seconds,
            "latency_us": run.latency.us,
            "refused": run.totals.refused,
            "check": check,
        });
        for fields in [summary, details.fields] {
            if let Value::Object(fields) = fields {
                results.fields.extend(fields);
            }
        }
        if results.main_points().len() == 1 {
            details.facts.into_iter().for_each(|(label, text)| results.fact(label, text));
        }
        describe(&mut results, plans);
        match check.map(report::check_row) {
            Some(_) if failed.is_none() && checks.len() > 1 => {
                results.fact("check", format!("passed {} times", checks.len()))
            }
            Some((label, text)) => results.fact(label, text),
            None => results.fact("check", "not done".to_owned()),
        }
        if !results.searches.is_empty() {
            results.points.sort_by_key(|point| {
                (point.series.clone(), point.runs[0].offered_per_s.map(|rate| rate as u64))
            });
        }
        results.conclude();
        (results, failed.is_none())
    }
}

/// Puts what all points share into the title, and lists their targets if those differ.
fn describe(results: &mut Results, plans: &[PointPlan]) {
    let points = results.main_points();
    let shared = |describe: &dyn Fn(&Point, Workload) -> String| {
        let mut texts = points.iter().filter_map(|point| Some(describe(point, point.workload?)));
        texts.next().filter(|first| texts.all(|text| text == *first))
    };
    let target = shared(&|point, _| point.target.clone());
    let targets: std::collections::BTreeSet<String> =
        points.iter().map(|point| point.target.clone()).collect();
    let swept: Vec<&str> = plans[0].choices.iter().filter_map(|choice| choice.split('=').next()).collect();
    let parts = [
        (!swept.is_empty()).then(|| format!("a sweep of --{}", swept.join(" and --"))),
        target,
        shared(&|_, load| load.describe()).or(shared(&|_, load| load.describe_requests())),
        shared(&|point, load| {
            format!("{:.1} s after {:.1} s of warm-up", point.runs[0].totals.seconds, load.warmup)
        }),
    ];
    results.title = parts.into_iter().flatten().collect::<Vec<_>>().join("; ");
    if targets.len() > 1 {
        targets.into_iter().for_each(|target| results.fact("target", target));
    }
}
