//! `ycsb`: the core workloads of YCSB against the tutorial's database, and then against etcd.
//!
//! It is a preset: `run --workload a` to `f` on one cluster, with a report of its own. `docs/measure/benchmarks.md` lists the
//! departures from YCSB.

mod options;
pub(crate) mod shelf;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use logdrive_db::Server;
use serde::Serialize;

pub(crate) use self::options::YcsbArgs;
use crate::benchmark::{Benchmark, Report};
use crate::cli::RunArgs;
use crate::environment::Environment;
use crate::format::{count, micros, plural};
use crate::latency::{Distribution, LatencySummary};
use crate::load::database::Connection;
use crate::load::template::is_value_of;
use crate::load::{KEY_PREFIX, Sizes};
use crate::progress::ProgressDisplay;
use crate::report::table_rows;
use crate::results::Run;
use crate::run::database::Database;
use crate::run::database::loading::PATIENCE;
use crate::{clock, etcd, programs, signals, terminal};

/// `user` and 20 digits.
const KEY_BYTES: usize = 24;
/// The size of the values in a page of the final count.
const PAGE_BYTES: u32 = 4 << 20;

#[derive(Serialize)]
struct YcsbReport {
    records: u64,
    key_bytes: usize,
    value_bytes: u32,
    clients: u32,
    seconds: f64,
    systems: Vec<System>,
    /// logdrive's rate over etcd's, by workload.
    times_etcd: BTreeMap<String, f64>,
}

#[derive(Default, Serialize)]
struct System {
    name: &'static str,
    setup: String,
    load_seconds: f64,
    workloads: Vec<Figures>,
    /// `None` if the run has ended early.
    check: Option<Check>,
}

/// The result of one workload on one system. The last four fields include the warm-up.
#[derive(Serialize)]
struct Figures {
    workload: String,
    operations_per_s: f64,
    latency_us: LatencySummary,
    /// `None` if the nodes run elsewhere.
    node_cpu_us_per_operation: Option<f64>,
    client_cpu_us_per_operation: f64,
    completed: u64,
    operations: BTreeMap<String, Distribution>,
    inserted: u64,
    errors: u64,
    first_error: Option<String>,
    wrong_reads: u64,
}

#[derive(Serialize)]
struct Check {
    ok: bool,
    message: String,
}

pub(crate) fn run_node() -> ExitCode {
    Server::new(shelf::Shelf).into_lower().run_from(std::env::args_os().skip(1).collect())
}

/// Returns whether the data checks have passed.
pub(crate) fn run(arguments: &YcsbArgs) -> Result<bool> {
    let (etcd, is_own) = (find_etcd(arguments)?, arguments.addr.is_empty());
    let prefix = if is_own { String::new() } else { format!("{KEY_PREFIX}{}:", clock::unix_millis()) };
    let mut benchmark = Benchmark::start("ycsb", &arguments.output, |_| Ok(()))?;
    if !is_own && etcd.is_none() {
        benchmark.environment = Environment::without_disk();
        benchmark.warnings = benchmark.environment.warnings();
    }
    signals::keep_results();
    terminal::note("running; Ctrl-C stops early and reports the results so far");

    let mut systems = Vec::new();
    let outcome = [None].into_iter().chain(etcd.map(Some)).try_for_each(|etcd| {
        let name = if etcd.is_some() { "etcd" } else { "logdrive" };
        let plans = arguments.workloads.iter().map(|mix| arguments.for_run(*mix, etcd.as_ref(), &prefix));
        let mut system = System { name, ..System::default() };
        let outcome = system.run(&plans.collect::<Result<Vec<_>>>()?, benchmark.directory.path(), arguments);
        systems.extend(Some(system).filter(|system| !system.workloads.is_empty()));
        outcome.and(benchmark.directory.clear()).with_context(|| format!("{name} stopped"))
    });
    if systems.is_empty() {
        return outcome.map(|()| true);
    }

    for (system, figures) in
        systems.iter().flat_map(|system| system.workloads.iter().map(move |it| (system, it)))
    {
        let warning = |error| format!("the first error of {} in {}: {error}", system.name, figures.workload);
        benchmark.warnings.extend(figures.first_error.as_ref().map(warning));
    }
    let pairs = systems[0].workloads.iter().zip(systems.iter().skip(1).flat_map(|etcd| &etcd.workloads));
    let times_etcd = pairs
        .filter(|(_, etcd)| etcd.operations_per_s > 0.0)
        .map(|(ours, etcd)| (ours.workload.clone(), ours.operations_per_s / etcd.operations_per_s))
        .collect();
    let has_passed = systems.iter().flat_map(|system| &system.check).all(|check| check.ok);
    let YcsbArgs { value: value_bytes, clients, seconds, .. } = *arguments;
    let key_bytes = prefix.len() + KEY_BYTES;
    benchmark.deliver(&YcsbReport {
        records: arguments.records,
        key_bytes,
        value_bytes,
        clients,
        seconds,
        systems,
        times_etcd,
    })?;
    if signals::interrupted() || !has_passed { Ok(has_passed) } else { outcome.map(|()| true) }
}

fn find_etcd(arguments: &YcsbArgs) -> Result<Option<PathBuf>> {
    if let Some(path) = &arguments.etcd {
        ensure!(programs::is_executable(path), "--etcd {}: there is no such program", path.display());
        return Ok(Some(path.canonicalize()?));
    }
    let is_wanted = !arguments.no_etcd && arguments.addr.is_empty();
    let etcd = programs::installed("etcd").filter(|_| is_wanted);
    if is_wanted && etcd.is_none() {
        terminal::note("skipping etcd, which is not on PATH (Debian: etcd-server)");
    }
    Ok(etcd)
}

fn describe(database: &Database<'_>, arguments: &YcsbArgs) -> String {
    let (cores, ranges) =
        (plural(arguments.cores_per_node.into(), "core"), plural(arguments.ranges, "range"));
    match &arguments.addr[..] {
        _ if database.job.is_etcd => {
            format!("3 members of {}, with {}", database.software, etcd::settings(&database.job.script))
        }
        [] => format!("3 nodes with {cores} each, {ranges} at first"),
        addresses => format!("at {}, {ranges} at first", addresses.join(", ")),
    }
}

/// The number of records with a sound value. With `deletes`, it also removes all records from the tutorial's database.
async fn count_records(connection: &Connection, prefix: &str, sizes: Sizes, deletes: bool) -> Result<u64> {
    let (mut from, end, mut count) = (Vec::from(prefix), format!("{prefix}:"), 0);
    loop {
        let page = connection.scan(&from, Some(end.as_bytes()), (PAGE_BYTES / sizes.max) as usize);
        let page = tokio::time::timeout(PATIENCE, page).await??;
        let Some((last, _)) = page.last() else { return Ok(count) };
        from = [last, &[0][..]].concat();
        count += page.iter().filter(|(key, value)| is_value_of(key, value, sizes)).count() as u64;
        if let (Connection::Rows(client), true) = (connection, deletes) {
            let deleted = client.write_each(page.iter().map(|(key, _)| (key, "delete"))).await;
            deleted.into_iter().try_for_each(|result| result.map(drop))?;
        }
    }
}

impl Figures {
    fn new(workload: String, run: Run) -> Figures {
        let totals = run.totals;
        Figures {
            workload,
            operations_per_s: run.per_s,
            latency_us: run.latency.us,
            node_cpu_us_per_operation: run.cpu_us_per_request,
            client_cpu_us_per_operation: totals.generator_cpus * totals.seconds * 1e6
                / run.completed.max(1) as f64,
            completed: run.completed,
            operations: run.operations,
            inserted: totals.inserted,
            errors: totals.failed + totals.unanswered,
            first_error: run.first_error.or((totals.unanswered > 0).then(|| "no answer".to_owned())),
            wrong_reads: totals.wrong,
        }
    }
}

impl System {
    /// `plans` has one entry for each workload.
    fn run(&mut self, plans: &[RunArgs], directory: &Path, arguments: &YcsbArgs) -> Result<()> {
        let first = plans.first().context("name some --workloads")?;
        let (mut database, mut progress) =
            (Database::open(first, directory, false)?, ProgressDisplay::silent());
        let outcome = database.load(&progress).and_then(|()| {
            for (plan, mix) in plans.iter().zip(&arguments.workloads) {
                plan.db.script.iter().for_each(|script| database.job.script.clone_from(script));
                let run = database.measure(plan.workload(), &mut progress)?;
                signals::check()?;
                terminal::note(&format!("{} {mix:?}: {}/s", self.name, count(run.per_s)));
                self.workloads.push(Figures::new(format!("{mix:?}"), run));
            }
            Ok(())
        });
        (self.setup, self.load_seconds) =
            (describe(&database, arguments), database.load_seconds.unwrap_or(0.0));
        // A database that is not ours is cleaned up whatever has happened.
        let (is_foreign, prefix) = (first.is_remote(), format!("{}user", database.job.script.prefix));
        if outcome.is_err() && !is_foreign {
            return outcome;
        }
        let found =
            database.with_connection(async |it| count_records(it, &prefix, first.value(), is_foreign).await);
        let left = if is_foreign { " and delete" } else { "" };
        let found = found.with_context(|| {
            let before = outcome.as_ref().err().map(|error| format!("{error:#}; then ")).unwrap_or_default();
            format!("{before}cannot count{left} the keys that begin with {prefix}")
        })?;
        outcome.map(|()| self.check = Some(self.judge(arguments.records, found)))
    }

    fn judge(&self, loaded: u64, found: u64) -> Check {
        let sum = |of: fn(&Figures) -> u64| self.workloads.iter().map(of).sum::<u64>();
        let (expected, wrong) = (loaded + sum(|it| it.inserted), sum(|it| it.wrong_reads));
        // An insert that has failed may still have run.
        let ok = wrong == 0 && (expected..=expected + sum(|it| it.errors)).contains(&found);
        let (found, expected) = (count(found as f64), count(expected as f64));
        Check { ok, message: format!("{found} of {expected} records found, {}", plural(wrong, "wrong read")) }
    }
}

impl Report for YcsbReport {
    fn title(&self) -> String {
        let (records, clients) = (plural(self.records, "record"), plural(self.clients.into(), "client"));
        let (key, value) = (self.key_bytes, count(self.value_bytes.into()));
        format!("logdrive-bench ycsb: {records} with keys of {key} and values of {value} bytes, {clients}")
    }

    fn rows(&self) -> Vec<(&'static str, String)> {
        let heads = ["", "ops/s", "p50", "p99", "p99.9", "errors", "node CPU", "client CPU"];
        let mut cells = vec![Vec::from(heads.map(str::to_owned))];
        for round in 0..self.systems[0].workloads.len() {
            for (name, it) in
                self.systems.iter().filter_map(|system| Some((system.name, system.workloads.get(round)?)))
            {
                let mut row = vec![format!("{} {name}", it.workload), count(it.operations_per_s)];
                row.extend([it.latency_us.p50, it.latency_us.p99, it.latency_us.p999].map(micros));
                row.push(count(it.errors as f64));
                row.extend([
                    it.node_cpu_us_per_operation.map_or("-".to_owned(), micros),
                    micros(it.client_cpu_us_per_operation),
                ]);
                cells.push(row);
            }
        }
        let mut rows = table_rows(&cells);
        let ratios = Vec::from_iter(self.times_etcd.iter().map(|(name, ratio)| format!("{name} {ratio:.1}")));
        rows.extend((!ratios.is_empty()).then(|| ("times etcd", ratios.join(", "))));
        for System { name, setup, load_seconds, check, workloads } in &self.systems {
            let verdict = |check: &Check| {
                format!("check {}: {}", if check.ok { "passed" } else { "FAILED" }, check.message)
            };
            let check = check.as_ref().map_or("not checked".to_owned(), verdict);
            let failed = match workloads.iter().map(|it| it.errors).sum() {
                0 => String::new(),
                errors => format!("; {} FAILED", plural(errors, "operation")),
            };
            rows.push((name, format!("{setup}; loaded in {load_seconds:.1} s; {check}{failed}")));
        }
        rows
    }

    fn notes(&self) -> Vec<String> {
        let notes = [
            "reads are linearizable, and writes are durable on a majority; a record is read and written whole",
            "CPU time is per operation, and that of the nodes is their sum",
            "each client waits for its answer, so the percentiles hide stalls",
        ];
        notes.map(str::to_owned).into()
    }
}
