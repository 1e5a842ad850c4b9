//! A `logdrive-db` cluster as a target: a running one, or [`nodes`] that are started from the user's program. etcd can take its place.
//!
//! It relies only on what every such program has: `init`, `serve`, the client, the admin commands and the metrics.

mod backlog;
pub(crate) mod config;
pub(crate) mod keeper;
pub(crate) mod loading;
mod nodes;
mod watch;

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::time::timeout;

use self::keeper::Order;
use self::loading::PATIENCE;
use self::nodes::OwnNodes;
use self::watch::NodeWatch;
use super::details::Details;
use super::measure::{RunObserver, measure};
use super::sample::NodeSample;
use super::sources::Sources;
use crate::cli::{ClusterArgs, RunArgs};
use crate::format::{bytes, count, plural};
use crate::load::database::{Connection, DatabaseJob, runtime};
use crate::load::endpoint::Endpoint;
use crate::load::job::GeneratorJob;
use crate::load::recorder::{RunTotals, Slice};
use crate::load::script::{BALANCE, Script};
use crate::load::template::Filler;
use crate::load::{CLOSED_LOOP_CLIENTS, ReadMode, Workload};
use crate::progress::ProgressDisplay;
use crate::report::CheckReport;
use crate::results::Run;
use crate::{clock, etcd, process, signals};

const IGNORED_OPTIONS: &str = "a database ignores all cluster options except --nodes, --cores-per-node, --timing, --rtt, \
    --set, --writes-in-flight, --batch-bytes, --batch-bytes-min and --segment-mib";
const START_MAX: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(100);
/// Settling takes at least this share of its limit. A store that has not flushed yet looks level.
const SETTLE_SHARE_MIN: f64 = 0.2;
/// Nodes are at rest if they write less than this in this time.
const REST: (f64, Duration) = (1e6, Duration::from_millis(250));

pub(crate) struct Database<'a> {
    arguments: &'a RunArgs,
    pub(crate) job: DatabaseJob,
    /// It has the login.
    endpoint: Endpoint,
    pub(crate) nodes: OwnNodes,
    watches: Vec<NodeWatch>,
    refreshed_at: u64,
    /// The next samples are the last of a run.
    is_ending: bool,
    /// The number of nodes, from the first, that were made to fail.
    pub(crate) failed_nodes: usize,
    /// The program's name, or etcd's version.
    pub(crate) software: String,
    pub(crate) load_seconds: Option<f64>,
    /// Changes with every run, which would otherwise find its keys in the caches.
    seed_offset: u64,
    totals: RunTotals,
}

/// Rejects conflicting options, and returns warnings about ineffective ones.
pub(super) fn validate(arguments: &RunArgs) -> Result<Vec<String>> {
    let RunArgs { db, cluster, load, .. } = arguments;
    ensure!(
        !arguments.is_remote()
            || db.program.is_none()
                && db.config.is_none()
                && db.data.is_none()
                && db.memory.is_none()
                && cluster.rtt == 0.0,
        "a running cluster keeps its own nodes: leave out --program, --config, --data, --memory and --rtt, or --on"
    );
    ensure!(
        load.on != "etcd"
            || db.config.is_none()
                && db.data.is_none()
                && cluster.set.is_empty()
                && cluster.rtt == 0.0
                && load.read_policy == ReadMode::Linearizable,
        "--on etcd takes no --config, --data, --set, --rtt or --read-policy: leave them out"
    );
    ensure!(
        !db.script.as_ref().is_some_and(Script::has_transfers) || arguments.workload().key_count > 1,
        "a transfer needs two accounts: raise --key-count"
    );
    nodes::program(arguments)?;
    let defaults = RunArgs::from_options(&[])?.cluster;
    Ok(Vec::from_iter((ignored(arguments, &defaults) != defaults).then(|| IGNORED_OPTIONS.to_owned())))
}

/// Refuses a list of an option that a database ignores, since its points would differ only by chance.
pub(super) fn validate_sweep(points: &[&RunArgs]) -> Result<()> {
    let defaults = RunArgs::from_options(&[])?.cluster;
    for point in points.iter().filter(|point| point.is_database()) {
        let first = points.iter().find(|other| other.load.on == point.load.on).unwrap_or(point);
        ensure!(
            ignored(point, &defaults) == ignored(first, &defaults),
            "{IGNORED_OPTIONS}: sweep a key of node.toml instead, as in --set log.budget_bytes=1GiB,4GiB"
        );
    }
    Ok(())
}

/// The cluster's options, with the default in place of each one that takes effect.
fn ignored(arguments: &RunArgs, defaults: &ClusterArgs) -> ClusterArgs {
    let ClusterArgs { nodes, cores_per_node, timing, rtt, set, has_hosts, mut log, .. } = defaults.clone();
    if arguments.load.on == "db" {
        log.segments = arguments.cluster.log.segments;
    } else {
        log = arguments.cluster.log.clone();
    }
    ClusterArgs { nodes, cores_per_node, timing, rtt, set, has_hosts, log, ..arguments.cluster.clone() }
}

impl<'a> Database<'a> {
    /// Starts the nodes or finds them, and loads nothing.
    pub(crate) fn open(
        arguments: &'a RunArgs,
        directory: &Path,
        can_partition: bool,
    ) -> Result<Database<'a>> {
        let (script, on) = (arguments.db.script.clone().context("name a --workload")?, &arguments.load.on);
        let (nodes, addresses, endpoint) = if arguments.is_remote() {
            let endpoint = Endpoint::from_env(arguments.load.ca.as_deref())?;
            (OwnNodes::default(), on.split(',').map(str::to_owned).collect(), endpoint)
        } else {
            let nodes = OwnNodes::start(arguments, &script, directory, can_partition)?;
            let addresses = nodes.addresses.iter().map(|node| node.clients.to_string()).collect();
            (nodes, addresses, Endpoint::plain(String::new()))
        };
        let is_used = arguments.start_at.is_some() || !needs_load(arguments, &nodes);
        let built_in = if script.has_transfers() { "logdrive-txn" } else { "the tutorial's database" };
        let mut database = Database {
            arguments,
            job: DatabaseJob {
                script,
                addresses,
                is_etcd: on == "etcd",
                keys_used: nodes.loaded.unwrap_or(0),
            },
            endpoint,
            nodes,
            watches: Vec::new(),
            refreshed_at: 0,
            is_ending: false,
            failed_nodes: 0,
            software: arguments
                .db
                .program
                .as_ref()
                .map_or(built_in.to_owned(), |it| it.display().to_string()),
            load_seconds: None,
            seed_offset: if is_used { clock::shared_nanos() } else { 0 },
            totals: RunTotals::default(),
        };
        if arguments.is_remote() {
            database.find_nodes()?
        } else {
            database.await_nodes()?
        }
        Ok(database)
    }

    fn find_nodes(&mut self) -> Result<()> {
        self.with_connection(async |_| Ok(()))?;
        let known =
            self.job.addresses.iter().find_map(|address| watch::discover(&self.endpoint.at(address)).ok());
        for (node, address) in known.iter().flatten() {
            match NodeWatch::start(self.endpoint.at(address), None) {
                Some(watch) => self.watches.push(watch),
                None => self.nodes.warnings.push(logdrive_config::printable(&format!(
                    "node {node} at {address} gave no status, so the report leaves it out: is it down?"
                ))),
            }
        }
        Ok(())
    }

    fn await_nodes(&mut self) -> Result<()> {
        let start = clock::now_nanos();
        while let Err(error) = if self.job.is_etcd { self.find_etcd_leader() } else { self.watch_own_nodes() }
        {
            self.processes()?;
            ensure!(
                clock::since(start) < START_MAX,
                "the nodes were not ready after {} s: {error:#}",
                START_MAX.as_secs()
            );
            process::sleep(POLL)?;
        }
        Ok(())
    }

    fn watch_own_nodes(&mut self) -> Result<()> {
        while let Some(node) = self.nodes.addresses.get(self.watches.len()) {
            let endpoint = Endpoint::plain(node.clients.to_string());
            ensure!(
                watch::is_ready(&endpoint)?,
                "some ranges have no leader; can the nodes reach each other?"
            );
            self.watches
                .push(NodeWatch::start(endpoint, Some(node.metrics)).context("a node serves no metrics")?);
        }
        Ok(())
    }

    fn find_etcd_leader(&mut self) -> Result<()> {
        for address in self.job.addresses.clone() {
            let ask = async { etcd::Connection::open(&address).await?.version_of_leader().await };
            if let Some(version) = runtime()?.block_on(async { timeout(20 * POLL, ask).await })?? {
                (self.job.addresses, self.software) = (vec![address], version);
                return Ok(());
            }
        }
        anyhow::bail!("etcd has no leader")
    }

    /// Makes calls that are not measured.
    pub(crate) fn with_connection<T>(&self, work: impl AsyncFnOnce(&Connection) -> Result<T>) -> Result<T> {
        runtime()?.block_on(async { work(&connect(&self.job, &self.endpoint).await?).await })
    }

    /// Loads new nodes, and with `--preload` a running cluster.
    pub(crate) fn load(&mut self, progress: &ProgressDisplay) -> Result<()> {
        let arguments = self.arguments;
        if !needs_load(arguments, &self.nodes) {
            return Ok(());
        }
        let (start, workload, ranges) =
            (clock::now_nanos(), arguments.workload(), arguments.db.ranges.unwrap_or(1));
        let (job, endpoint) = (self.job.clone(), self.endpoint.clone());
        let loading = async {
            loading::load(&connect(&job, &endpoint).await?, &job.script, &workload, ranges, progress).await
        };
        // The client would retry for minutes. On a running cluster, batches in flight must end before anything cleans up.
        let watching = async {
            loop {
                tokio::time::sleep(5 * POLL).await;
                self.processes().and(if arguments.is_remote() { Ok(()) } else { signals::check() })?;
            }
        };
        let failure = match job.is_etcd {
            true => "cannot load the keys (if etcd has run out of memory, set GOGC=100)",
            false => "cannot load the keys",
        };
        runtime()?.block_on(futures_lite::future::or(loading, watching)).context(failure)?;
        self.load_seconds = Some(clock::since(start).as_secs_f64());
        self.nodes.tell(&Order::Loaded(0))
    }

    pub(crate) fn describe(&self) -> String {
        let RunArgs { db, cluster, load, .. } = self.arguments;
        let (workload, nodes) =
            (db.workload.as_deref().unwrap_or_default(), plural(cluster.nodes.into(), "node"));
        let mut parts = vec![match load.on.as_str() {
            "db" => {
                format!("{nodes} of {}, {} at first", self.software, plural(db.ranges.unwrap_or(1), "range"))
            }
            "etcd" => {
                let settings = etcd::settings(&self.job.script);
                format!("{nodes} of etcd {} with {settings}", self.software)
            }
            address => return format!("workload {workload} on the database at {address}"),
        }];
        parts.push(
            self.nodes
                .memory_bytes
                .map_or("no memory cap".to_owned(), |cap| format!("{} of memory each", bytes(cap as f64))),
        );
        parts.extend((cluster.rtt > 0.0).then(|| format!("{:.1} ms round trip", cluster.rtt * 1e3)));
        parts.extend(db.config.iter().map(|path| path.display().to_string()));
        parts.extend(cluster.set.iter().map(ToString::to_string));
        format!("workload {workload} on {}", parts.join(", "))
    }

    pub(crate) fn details(&self) -> Details {
        let (keys, mut facts) = (plural(self.arguments.workload().key_count, "key"), Vec::new());
        facts.extend(
            self.load_seconds.map(|seconds| ("loaded", format!("{keys} in {seconds:.1} s, with the splits"))),
        );
        facts.extend(
            self.arguments
                .db
                .data
                .as_ref()
                .map(|_| ("data", format!("kept in {}", self.nodes.directory.display()))),
        );
        let note = match self.arguments.is_remote() {
            true => {
                "the environment is this machine's; the table of the nodes includes other clients; CPU time, disk traffic and the backlog are known only for nodes that the benchmark starts"
            }
            false => {
                "costs are sums over all nodes; bytes are those of the disk, not of the page cache; the backlog is the size of the store's tables outside its largest sorted level"
            }
        };
        let fields =
            json!({ "load_seconds": self.load_seconds, "memory_cap_bytes": self.nodes.memory_bytes });
        Details { fields, facts, notes: vec![note], warnings: self.nodes.warnings.clone() }
    }

    /// Starts the load of one run. Pass its result to [`Database::account`].
    pub(crate) fn sources(&mut self, workload: Workload) -> Result<Sources> {
        let workload = Workload { seed: workload.seed.wrapping_add(self.seed_offset), ..workload };
        self.seed_offset += 1 << 32;
        let job = GeneratorJob {
            database: Some(self.job.clone()),
            ..GeneratorJob::new(self.arguments, self.endpoint.clone())
        };
        Sources::generators(&job, workload, self.arguments)
    }

    pub(crate) fn account(&mut self, mut run: Run) -> Result<Run> {
        self.totals.add(&run.totals);
        run.cpu_us_per_request = run.per_request(|node| node.cpus).map(|seconds| seconds * 1e6);
        self.job.keys_used += run.totals.keys_end.saturating_sub(self.arguments.workload().key_count);
        self.nodes.tell(&Order::Loaded(self.job.keys_used)).map(|()| run)
    }

    pub(crate) fn measure(&mut self, workload: Workload, progress: &mut ProgressDisplay) -> Result<Run> {
        let run = measure(self.sources(workload)?, self, progress)?;
        self.account(run)
    }

    /// Keeps up the load until the backlog is level, or the rate where that is unknown. Returns the seconds, unless they ran out.
    pub(super) fn settle(
        &mut self,
        workload: Workload,
        seconds_max: f64,
        progress: &ProgressDisplay,
    ) -> Result<Option<f64>> {
        let is_search = workload.rate.is_none() && self.arguments.load.limit.is_some();
        let clients = if is_search { workload.clients.min(CLOSED_LOOP_CLIENTS) } else { workload.clients };
        let sources = self.sources(Workload { warmup: 0.0, seconds: seconds_max, clients, ..workload })?;
        let mut settling = Settling {
            database: self,
            progress,
            seconds_max,
            backlog: None,
            series: Vec::new(),
            level_at: None,
        };
        let (run, level_at) =
            (measure(sources, &mut settling, &mut ProgressDisplay::silent())?, settling.level_at);
        if let Some(error) = &run.first_error {
            let failed = plural(run.totals.failed, "request");
            self.nodes.warnings.push(format!("{failed} FAILED while the load was settling (first, {error})"));
        }
        self.account(run).and(signals::check()).map(|()| level_at)
    }

    /// Waits for compactions to end, so that they do not slow another cluster's round.
    pub(super) fn rest(&mut self) -> Result<()> {
        let (start, mut before) = (clock::now_nanos(), 0.0);
        loop {
            let written: f64 = self.processes()?.iter().filter_map(|node| node.written_bytes).sum();
            if written - std::mem::replace(&mut before, written) < REST.0 || clock::since(start) > PATIENCE {
                return Ok(());
            }
            process::sleep(REST.1)?;
        }
    }

    pub(crate) fn check(&self) -> CheckReport {
        let RunTotals { acknowledged, verified, wrong, .. } = self.totals;
        if self.job.script.has_transfers() {
            let sum = self.check_sum();
            let (ok, message) = (sum.is_ok(), sum.unwrap_or_else(|error| format!("{error:#}")));
            return CheckReport { ok, message, acknowledged, found: Vec::new() };
        }
        let is_unloaded = self.arguments.is_remote() && self.load_seconds.is_none();
        let hint = if is_unloaded { " (were the keys loaded? See `logdrive-bench load`)" } else { "" };
        let message = match (verified, wrong) {
            (0, 0) => "nothing was checked, since no operation with `expect` was answered".to_owned(),
            (_, 0) => format!("{} as expected", plural(verified, "answer")),
            _ => format!(
                "{} of {} were missing or wrong{hint}",
                count(wrong as f64),
                plural(verified.max(wrong), "answer")
            ),
        };
        CheckReport { ok: wrong == 0, message, acknowledged, found: Vec::new() }
    }

    fn check_sum(&self) -> Result<String> {
        let (script, workload) = (&self.job.script, self.arguments.workload());
        let mut filler = Filler::new(0, 0, workload.value);
        let keys = (0..workload.key_count).map(|number| {
            filler.number = number;
            script.key_from(&script.key, &mut filler)
        });
        let total = self.with_connection(async |it| timeout(START_MAX, it.total(keys)).await?);
        let (total, accounts) =
            (total.context("cannot read the accounts")?, plural(workload.key_count, "account"));
        let loaded = i128::from(workload.key_count) * i128::from(BALANCE);
        ensure!(total == loaded, "{accounts} hold {total}, but were loaded with {loaded}");
        Ok(format!("{accounts} hold {total}, as loaded"))
    }

    /// What their machines say about the benchmark's own nodes. Fails if one has ended.
    fn processes(&mut self) -> Result<Vec<NodeSample>> {
        self.nodes.ask(self.failed_nodes..self.nodes.all().end, &Order::Sample)
    }
}

fn needs_load(arguments: &RunArgs, nodes: &OwnNodes) -> bool {
    if arguments.is_remote() { arguments.load.preload } else { nodes.loaded.is_none() }
}

async fn connect(job: &DatabaseJob, endpoint: &Endpoint) -> Result<Connection> {
    Ok(match job.connect(endpoint, ReadMode::Linearizable).await? {
        Connection::Rows(client) => Connection::Rows(client.with_timeout(PATIENCE)),
        Connection::Transactions(client, database) => {
            Connection::Transactions(client.with_timeout(PATIENCE), database.with_timeout(PATIENCE))
        }
        etcd => etcd,
    })
}

impl RunObserver for Database<'_> {
    fn samples(&mut self) -> Result<Vec<NodeSample>> {
        let is_last = std::mem::take(&mut self.is_ending);
        let (processes, mut nodes) =
            (self.processes()?, watch::samples(&mut self.watches[self.failed_nodes..], is_last));
        let named =
            |index: usize| NodeSample { name: format!("node {}", index + 1), ..NodeSample::default() };
        nodes.extend((nodes.len()..processes.len()).map(named));
        nodes.iter_mut().zip(processes).for_each(|(node, process)| node.add_process(process));
        Ok(nodes)
    }

    fn on_end(&mut self) {
        self.is_ending = true;
        self.watches.iter().for_each(|watch| watch.set_midway(false));
    }

    /// A node that is late with its first sample must not count from before the warm-up.
    fn on_tick(&mut self, seconds: f64) -> Result<ControlFlow<()>> {
        self.watches.iter().for_each(|watch| watch.set_midway(seconds > 0.0));
        if seconds < 0.0 && clock::since(self.refreshed_at) > 5 * POLL {
            self.refreshed_at = clock::now_nanos();
            self.watches.iter_mut().for_each(NodeWatch::refresh);
        }
        Ok(ControlFlow::Continue(()))
    }
}

struct Settling<'s, 'a> {
    database: &'s mut Database<'a>,
    progress: &'s ProgressDisplay,
    seconds_max: f64,
    backlog: Option<u64>,
    /// A figure for each second.
    series: Vec<f64>,
    level_at: Option<f64>,
}

impl RunObserver for Settling<'_, '_> {
    fn samples(&mut self) -> Result<Vec<NodeSample>> {
        let nodes = self.database.processes()?;
        let backlog: Option<u64> = nodes.iter().map(|node| node.backlog_bytes).sum();
        self.backlog = backlog.filter(|_| !nodes.is_empty()).or(self.backlog);
        Ok(nodes)
    }

    fn on_tick(&mut self, _: f64) -> Result<ControlFlow<()>> {
        Ok(if self.level_at.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    fn on_second(&mut self, slice: &Slice, _: &ProgressDisplay) {
        self.series.push(self.backlog.unwrap_or(slice.completed) as f64);
        let (seconds, backlog) =
            (self.series.len() as f64, self.backlog.map_or("unknown".to_owned(), |it| bytes(it as f64)));
        self.progress.status(&format!("settling: {}/s, backlog {backlog}", count(slice.completed as f64)));
        if seconds >= SETTLE_SHARE_MIN * self.seconds_max && backlog::is_level(&self.series) {
            self.level_at.get_or_insert(seconds);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::words;

    #[test]
    fn only_options_that_apply_can_be_swept() {
        let parse = |option: &str| RunArgs::from_options(&words(&format!("--workload a {option}"))).unwrap();
        let (small, large) = (parse("--batch-bytes 64k"), parse("--batch-bytes 1m"));
        assert!(validate(&small).unwrap().is_empty() && validate_sweep(&[&small, &large]).is_ok());
        let error = validate_sweep(&[&parse("--groups 2"), &parse("--groups 4")]).unwrap_err();
        assert!(error.to_string().contains("as in --set"), "{error}");
    }
}
