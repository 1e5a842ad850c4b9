//! `ycsb`: the core workloads of YCSB against the tutorial's database, and then against etcd.
//!
//! Both get the same records, clients and sequence of requests. `docs/measure/benchmarks.md` lists the departures from YCSB.

mod clients;
mod options;
mod records;
mod shelf;
mod target;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use logdrive_db::{Login, Server};
use serde::Serialize;

use self::clients::Figures;
pub(crate) use self::options::YcsbArgs;
use self::records::Records;
pub(crate) use self::target::NODE_COMMAND;
use self::target::Target;
use crate::benchmark::{Benchmark, Report};
use crate::format::{count, micros, plural};
use crate::load::KEY_PREFIX;
use crate::process::Process;
use crate::report::table_rows;
use crate::{clock, programs, signals, space, terminal};

/// Three replicas, each with the records in its log and twice in its store.
const COPIES: u64 = 9;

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
    let prefix =
        if is_own { "user".to_owned() } else { format!("{KEY_PREFIX}{}:user", clock::unix_millis()) };
    let records = Records { prefix, count: arguments.records, value_bytes: arguments.value as usize };
    let needed =
        if is_own || etcd.is_some() { COPIES * records.count * u64::from(arguments.value) } else { 0 };
    let mut benchmark = Benchmark::start("ycsb", &arguments.output, |path| {
        space::check(path, needed, "--records or --value")
    })?;
    signals::keep_results();
    terminal::note("running; Ctrl-C stops early and reports the results so far");

    let mut systems = Vec::new();
    let outcome = [None].into_iter().chain(etcd.map(Some)).try_for_each(|etcd| {
        let name = if etcd.is_some() { "etcd" } else { "logdrive" };
        // Declared before the servers, so that it is removed after they have ended.
        let directory =
            tempfile::tempdir_in(benchmark.directory.path()).context("cannot create a data directory")?;
        let (directory, mut servers) = (directory.path(), Vec::new());
        let target = match etcd {
            Some(program) => Target::start_etcd(&program, directory, &mut servers)?,
            None if is_own => Target::start_shelf(arguments.cores_per_node, directory, &mut servers)?,
            None => Target::Shelf { addresses: arguments.addr.clone(), login: Login::from_env()? },
        };
        let mut system = System { name, setup: describe(&target, arguments), ..System::default() };
        let outcome = system.run(&target, &mut servers, &records, arguments);
        systems.extend(Some(system).filter(|system| !system.workloads.is_empty()));
        // The end of a server explains its clients' errors.
        servers
            .iter_mut()
            .try_for_each(Process::ensure_running)
            .and(outcome)
            .with_context(|| format!("{name} stopped"))
    });
    if systems.is_empty() {
        return outcome.map(|()| true);
    }

    for (system, figures) in
        systems.iter().flat_map(|system| system.workloads.iter().map(move |it| (system, it)))
    {
        let warning = |error| format!("the first error of {} in {}: {error}", system.name, figures.workload);
        benchmark.warnings.extend(figures.tally.first_error.as_ref().map(warning));
    }
    let pairs = systems[0].workloads.iter().zip(systems.iter().skip(1).flat_map(|etcd| &etcd.workloads));
    let times_etcd = pairs
        .filter(|(_, etcd)| etcd.operations_per_s > 0.0)
        .map(|(ours, etcd)| (ours.workload.clone(), ours.operations_per_s / etcd.operations_per_s))
        .collect();
    let has_passed = systems.iter().flat_map(|system| &system.check).all(|check| check.ok);
    let YcsbArgs { value: value_bytes, clients, seconds, .. } = *arguments;
    let key_bytes = records.key(0).len();
    benchmark.deliver(&YcsbReport {
        records: records.count,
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

fn describe(target: &Target, arguments: &YcsbArgs) -> String {
    let (cores, ranges) =
        (plural(arguments.cores_per_node.into(), "core"), plural(arguments.ranges, "range"));
    match target {
        Target::Etcd { version, .. } => format!("3 members of {version}, with {}", target::ETCD_SETTINGS),
        Target::Shelf { .. } if arguments.addr.is_empty() => {
            format!("3 nodes with {cores} each, {ranges} at first")
        }
        Target::Shelf { addresses, .. } => format!("at {}, {ranges} at first", addresses.join(", ")),
    }
}

impl System {
    fn run(
        &mut self,
        target: &Target,
        servers: &mut [Process],
        records: &Records,
        arguments: &YcsbArgs,
    ) -> Result<()> {
        let runtime = target::runtime()?;
        let (connection, start) = (runtime.block_on(target.connect())?.swap_remove(0), clock::now_nanos());
        let outcome = runtime
            .block_on(connection.load(records, arguments))
            .context("cannot load the records")
            .and_then(|()| {
                self.load_seconds = clock::since(start).as_secs_f64();
                (0..arguments.workloads.len()).try_for_each(|round| {
                    let figures = clients::measure(target, servers, records, arguments, round)?;
                    terminal::note(&format!(
                        "{} {}: {}/s",
                        self.name,
                        figures.workload,
                        count(figures.operations_per_s)
                    ));
                    self.workloads.push(figures);
                    servers.iter_mut().try_for_each(Process::ensure_running)
                })
            });
        // A database that is not ours is cleaned up whatever has happened.
        let is_foreign = servers.is_empty();
        if outcome.is_err() && !is_foreign {
            return outcome;
        }
        let found = runtime.block_on(async { target.connect().await?[0].count(records, is_foreign).await });
        let left = if is_foreign { " and delete" } else { "" };
        let found = found.with_context(|| {
            let before = outcome.as_ref().err().map(|error| format!("{error:#}; then ")).unwrap_or_default();
            format!("{before}cannot count{left} the keys that begin with {}", records.prefix)
        })?;
        outcome.map(|()| self.check = Some(self.judge(records.count, found)))
    }

    fn judge(&self, loaded: u64, found: u64) -> Check {
        let sum = |of: fn(&Figures) -> u64| self.workloads.iter().map(of).sum::<u64>();
        let (expected, wrong) = (loaded + sum(|it| it.tally.inserted), sum(|it| it.tally.wrong_reads));
        // An insert that has failed may still have run.
        let ok = wrong == 0 && (expected..=expected + sum(|it| it.tally.errors)).contains(&found);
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
                row.push(count(it.tally.errors as f64));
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
        for System { name, setup, load_seconds, check, .. } in &self.systems {
            let verdict = |check: &Check| {
                format!("check {}: {}", if check.ok { "passed" } else { "FAILED" }, check.message)
            };
            let check = check.as_ref().map_or("not checked".to_owned(), verdict);
            rows.push((name, format!("{setup}; loaded in {load_seconds:.1} s; {check}")));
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
