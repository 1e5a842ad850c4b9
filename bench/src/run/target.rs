//! The system under load, selected by `--on`.

use std::path::Path;

use anyhow::{Result, ensure};

use super::cluster::InProcessCluster;
use super::cores::{self, Cores};
use super::database::{self, Database};
use super::details::{Details, describe_cluster};
use super::placement::Placement;
use super::process::cluster::ProcessCluster;
use super::server::Server;
use crate::cli::{ClusterArgs, RunArgs, Switch};
use crate::format::{bytes, plural, value_name};
use crate::hosts::HostReport;
use crate::load::endpoint::Endpoint;
use crate::load::{ClientKind, KeyDistribution, ReadMode, Workload, WriteKind};
use crate::machine::{COMMAND_BYTES, MachineKind};
use crate::progress::ProgressDisplay;
use crate::report::CheckReport;
use crate::results::Run;
use crate::{clock, environment, hosts, programs, signals};

/// Memory that an executor registers with io_uring: the log's buffers and the executor's own.
const LOCKED_BYTES_PER_CORE: u64 = 4 << 20;
/// As for `--key-count`.
const KEYS_MAX: u64 = 1_000_000_000;
/// While a cluster settles, it is examined this often.
const SETTLE_ROUND_SECONDS: f64 = 2.0;

pub(crate) struct Target<'a>(pub(super) Kind<'a>);

pub(super) enum Kind<'a> {
    Processes(Box<ProcessCluster<'a>>),
    Process(Box<InProcessCluster<'a>>),
    Cores(Box<Cores<'a>>),
    Server(Box<Server<'a>>),
    Database(Box<Database<'a>>),
}

impl<'a> Target<'a> {
    pub(crate) fn start(
        arguments: &'a RunArgs,
        directory: &'a Path,
        progress: &ProgressDisplay,
    ) -> Result<Target<'a>> {
        progress.status("starting");
        Ok(Target(match arguments.load.on.as_str() {
            _ if arguments.is_database() => {
                let mut database = Box::new(Database::open(arguments, directory, false)?);
                database.load(progress)?;
                Kind::Database(database)
            }
            "processes" => Kind::Processes(Box::new(ProcessCluster::start(arguments, directory, progress)?)),
            "process" => Kind::Process(Box::new(InProcessCluster::start(arguments, directory, progress)?)),
            "core" => Kind::Cores(Box::new(Cores::start(arguments, directory, progress)?)),
            "dev" => {
                let program = programs::find_logdrive(arguments.logdrive.as_deref())?;
                Kind::Server(Box::new(Server::start_dev(arguments, &program, directory, progress)?))
            }
            address => Kind::Server(Box::new(Server::connect(
                arguments,
                Endpoint::parse(address, arguments.load.ca.as_deref())?,
                None,
                progress,
            )?)),
        }))
    }

    pub(crate) fn describe(&self) -> String {
        match &self.0 {
            Kind::Processes(cluster) => {
                let hosts: Vec<&str> =
                    cluster.arguments.node_hosts().iter().map(|host| host.name.as_str()).collect();
                let place = if hosts.is_empty() {
                    "in a process each".to_owned()
                } else {
                    format!("on {}", hosts.join(", "))
                };
                format!("{}, {place}", describe_cluster(&cluster.arguments.cluster))
            }
            Kind::Process(cluster) => describe_cluster(&cluster.arguments.cluster),
            Kind::Cores(cores) => format!("{}, in one thread", describe_cluster(&cores.arguments.cluster)),
            Kind::Server(server) => server.description.clone(),
            Kind::Database(database) => database.describe(),
        }
    }

    pub(super) fn measure(
        &mut self,
        workload: Workload,
        progress: &mut ProgressDisplay,
    ) -> Result<(Run, Details)> {
        match &mut self.0 {
            Kind::Processes(cluster) => cluster.measure(workload, progress),
            Kind::Process(cluster) => cluster.measure(workload, progress),
            Kind::Cores(cores) => cores.measure(workload, progress),
            Kind::Server(server) => server.measure(workload, progress),
            Kind::Database(database) => Ok((database.measure(workload, progress)?, database.details())),
        }
    }

    /// Keeps up the load until each group has taken this many snapshots, on average, and the logs have stopped growing. Returns how many
    /// seconds that took, unless `seconds_max` were too few.
    pub(crate) fn settle(
        &mut self,
        workload: Workload,
        snapshots: u32,
        seconds_max: f64,
        progress: &ProgressDisplay,
    ) -> Result<Option<f64>> {
        if let Kind::Database(database) = &mut self.0
            && seconds_max > 0.0
        {
            return database.settle(workload, seconds_max, progress);
        }
        let (start, mut first, mut growth) = (clock::now_nanos(), Vec::new(), LogGrowth::default());
        let round = Workload { warmup: 0.0, seconds: SETTLE_ROUND_SECONDS.min(seconds_max), ..workload };
        while clock::since(start).as_secs_f64() < seconds_max {
            let nodes = self.measure(round, &mut ProgressDisplay::silent())?.0.nodes;
            signals::check()?;
            if first.is_empty() {
                first =
                    nodes.iter().map(|node| node.snapshots_total.saturating_sub(node.snapshots)).collect();
            }
            let shares = nodes.iter().zip(&first).filter_map(|(node, first)| {
                Some(node.snapshots_total.saturating_sub(*first) as f64 / node.groups?.max(1) as f64)
            });
            let share = shares.reduce(f64::min).unwrap_or(0.0);
            let log_bytes = nodes.iter().filter_map(|node| node.log_used_bytes).sum();
            let seconds = clock::since(start).as_secs_f64();
            if growth.has_ended(seconds, log_bytes) && share >= f64::from(snapshots) {
                return Ok(Some(seconds));
            }
            progress.status(&format!(
                "settling: {share:.1} snapshots per group, logs of {}",
                bytes(log_bytes as f64)
            ));
        }
        Ok(None)
    }

    /// Waits for the work that a round has left to the background.
    pub(super) fn rest(&mut self) -> Result<()> {
        if let Kind::Database(database) = &mut self.0 { database.rest() } else { Ok(()) }
    }

    /// Measures a run. With `--restart`, it then kills a node and times its restart; no other run may follow.
    pub(crate) fn measure_last(
        &mut self,
        workload: Workload,
        progress: &mut ProgressDisplay,
    ) -> Result<(Run, Details)> {
        let (mut run, details) = self.measure(workload, progress)?;
        if let Kind::Processes(cluster) = &mut self.0
            && cluster.arguments.restart
            && !signals::interrupted()
        {
            progress.status("restarting node 1");
            run.restart_seconds = Some(cluster.restart()?);
        }
        Ok((run, details))
    }

    /// Checks the data of all runs and stops what was started.
    pub(crate) fn finish(self) -> Result<CheckReport> {
        match self.0 {
            Kind::Processes(cluster) => cluster.finish(),
            Kind::Process(cluster) => cluster.finish(),
            Kind::Cores(mut cores) => cores.check(),
            Kind::Server(server) => server.check(),
            Kind::Database(database) => Ok(database.check()),
        }
    }
}

/// Rejects conflicting options and returns warnings about ineffective ones.
pub(crate) fn validate(arguments: &RunArgs) -> Result<Vec<String>> {
    let (load, cluster) = (&arguments.load, &arguments.cluster);
    cluster.log.check()?;
    let is_remote = arguments.is_remote();
    ensure!(
        arguments.hosts.load_hosts.is_empty() || cluster.has_hosts || is_remote,
        "--load-hosts cannot reach nodes on this machine's loopback: add --hosts, or --on HOST:PORT"
    );
    ensure!(load.ca.is_none() || is_remote, "--ca is for a running server: add --on HOST:PORT");
    ensure!(
        !is_remote || cluster.set.is_empty(),
        "a running server keeps its own settings: leave out --set, or use --on dev"
    );
    ensure!(
        !(is_remote || load.on == "dev" || arguments.is_database())
            || cluster.slow_disk + cluster.slow_follower == 0.0,
        "--slow-disk and --slow-follower need the benchmark's own nodes: leave out --on and --workload"
    );
    ensure!(
        !arguments.soak || load.on == "process",
        "--soak watches the nodes in this process: leave out --soak, or --on and --hosts"
    );
    ensure!(
        !arguments.restart || load.on == "processes" && load.limit.is_none(),
        "--restart needs the benchmark's own nodes, and no --limit"
    );
    ensure!(
        arguments.turns.is_none() || !arguments.snapshots_are_manual() && load.on != "core",
        "--turns needs logs that are cut: leave out --turns, or --on core and --snapshot-every 0"
    );
    validate_client(arguments)?;
    ensure!(
        arguments.workload().key_count <= KEYS_MAX,
        "--state needs more than a billion keys: lower it, or raise --value"
    );
    match load.on.as_str() {
        _ if arguments.is_database() => return database::validate(arguments),
        "process" | "processes" => return validate_process(arguments),
        "core" => return cores::validate(arguments).map(|()| Vec::new()),
        _ => {}
    }
    ensure!(
        matches!(load.read_policy, ReadMode::Linearizable | ReadMode::Local),
        "the Redis protocol offers only --read-policy linearizable and local; the others need --on process"
    );
    let mut effective = RunArgs::from_options(&[])?.cluster;
    let warning = if load.on == "dev" {
        programs::find_logdrive(arguments.logdrive.as_deref())?;
        let ClusterArgs { nodes, cores_per_node, groups, timing, executor, set, .. } = cluster.clone();
        effective = ClusterArgs { nodes, cores_per_node, groups, timing, executor, set, ..effective };
        "--on dev ignores all cluster options except --nodes, --cores-per-node, --groups, --timing, --executor and --set"
    } else {
        Endpoint::parse(&load.on, load.ca.as_deref())?;
        "cluster options do not apply to a running server, which keeps its own settings"
    };
    let mut warnings =
        if arguments.snapshots_are_manual() { arguments.engine_keys()?.warnings } else { Vec::new() };
    warnings.extend((effective != *cluster).then(|| warning.to_owned()));
    Ok(warnings)
}

fn validate_client(arguments: &RunArgs) -> Result<()> {
    let (load, workload) = (&arguments.load, arguments.workload());
    if load.client == ClientKind::Port {
        return Ok(());
    }
    let option = format!("--client {}", value_name(&load.client));
    ensure!(
        load.on == "process",
        "{option} calls nodes in this process: leave out --on, --hosts and --restart"
    );
    ensure!(
        load.rate.is_none() && load.limit.is_none() && load.generators.is_none(),
        "{option} runs a closed loop: leave out --rate, --limit and --generators"
    );
    ensure!(
        workload.writes == WriteKind::Update && workload.keys != KeyDistribution::Latest,
        "{option} only reads and updates keys: choose other --writes, --keys or --ycsb"
    );
    let cluster = &arguments.cluster;
    ensure!(
        load.client != ClientKind::Key
            || !arguments.is_on_disk() && !Placement::of(cluster).is_partial() && cluster.cores_per_node == 1,
        "{option} keeps its ranges in memory, on one core of every node: leave out store.engine, --replicas and --cores-per-node"
    );
    Ok(())
}

fn validate_process(arguments: &RunArgs) -> Result<Vec<String>> {
    let cluster = &arguments.cluster;
    ensure!(
        cluster.slow_follower == 0.0 || cluster.nodes >= 2 && !Placement::of(cluster).is_partial(),
        "--slow-follower needs at least 2 --nodes, each with a replica of every group"
    );
    let least = (u64::from(arguments.value().max + COMMAND_BYTES) * 2).div_ceil(1 << 20);
    ensure!(
        cluster.log.segment_mib >= least,
        "a segment must hold two values: use --segment-mib {least} or more"
    );
    ensure!(
        !arguments.needs_keys() || arguments.machine() == MachineKind::Kv,
        "--state, --client key and a store on disk need keys: leave out --machine digest"
    );
    let keys = arguments.engine_keys()?;
    let timing = &keys.core.shard;
    ensure!(
        cluster.rtt < timing.election_base.as_secs_f64(),
        "--rtt is longer than the election timeout of {:?}: lower it, or choose a slower --timing",
        timing.election_base
    );
    let mut warnings =
        if cluster.set.is_empty() && !arguments.snapshots_are_manual() { Vec::new() } else { keys.warnings };
    if cluster.has_hosts {
        return Ok([warnings, host_warnings(arguments)?].concat());
    }
    if let Some(state) =
        arguments.load.state.filter(|_| arguments.load.key_count.is_none() && !arguments.is_on_disk())
    {
        let (all, memory) = (state * u64::from(Placement::of(cluster).replicas), environment::memory_bytes());
        ensure!(
            all < memory,
            "the replicas of --state need more than {}, but this machine has {}: lower it, or add --set store.engine=disk",
            bytes(all as f64),
            bytes(memory as f64)
        );
    }
    let (cores, cpus) = (cluster.cores(), environment::cores());
    ensure!(
        cluster.pin != Switch::On || cluster.is_pinned(),
        "--pin on needs {} CPUs, but this machine has {cpus}",
        cluster.pin_from + cores as usize
    );
    warnings.extend(resource_warnings(cores, cpus, environment::memlock_bytes()));
    if cluster.spin_us > 0 && !cluster.is_pinned() {
        warnings.push(format!(
            "--spin-us has no effect: only pinned executors spin, which requires --pin on and {cores} CPUs"
        ));
    }
    Ok(warnings)
}

/// Reaches the hosts, so that a wrong one is noticed before anything is measured.
fn host_warnings(arguments: &RunArgs) -> Result<Vec<String>> {
    let (cluster, options, mut warnings) = (&arguments.cluster, &arguments.hosts, Vec::new());
    let mut hosts = hosts::connect(&[arguments.node_hosts(), &options.load_hosts].concat(), options)?;
    hosts.truncate(cluster.nodes as usize);
    for HostReport { name, environment, .. } in
        hosts.iter().filter_map(|host| host.report(false).transpose()).collect::<Result<Vec<_>>>()?
    {
        let needed = cluster.pin_from + usize::from(cluster.cores_per_node);
        ensure!(
            cluster.pin != Switch::On || needed <= environment.cores,
            "--pin on needs {needed} CPUs, but {name} has {}",
            environment.cores
        );
        let lacking =
            resource_warnings(cluster.cores_per_node.into(), environment.cores, environment.memlock_bytes);
        warnings.extend(lacking.into_iter().map(|warning| format!("{name}: {warning}")));
    }
    if hosts::any_share_a_machine(&hosts) {
        warnings.push(
            "some hosts are the same machine: their nodes are not pinned, and compete for it".to_owned(),
        );
    }
    Ok(warnings)
}

fn resource_warnings(cores: u32, cpus: usize, memlock_bytes: Option<u64>) -> Vec<String> {
    let mut warnings = Vec::new();
    if cores as usize > cpus {
        warnings.push(format!(
            "the nodes' {} share {}: executors are not pinned, and the nodes compete for CPU time",
            plural(cores.into(), "core"),
            plural(cpus as u64, "CPU")
        ));
    }
    let wanted = u64::from(cores) * LOCKED_BYTES_PER_CORE;
    if let Some(limit) = memlock_bytes
        && limit < wanted
    {
        warnings.push(format!(
            "the locked memory limit is {}, but {} executors need up to {}: buffers are not registered with \
             io_uring, so writes cost more CPU; raise it with `ulimit -l {}`",
            bytes(limit as f64),
            cores,
            bytes(wanted as f64),
            wanted >> 10
        ));
    }
    warnings
}

/// When the logs last grew, and to what size.
#[derive(Default)]
struct LogGrowth {
    seconds: f64,
    bytes: u64,
}

impl LogGrowth {
    /// Logs grow by whole segments, so one flat round proves nothing. They must have stayed within 5 % for the last quarter of the time.
    fn has_ended(&mut self, seconds: f64, bytes: u64) -> bool {
        if bytes > self.bytes + self.bytes / 20 {
            *self = LogGrowth { seconds, bytes };
        }
        self.seconds <= seconds * 0.75
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_that_grows_in_steps_is_not_steady_between_them() {
        let mut growth = LogGrowth::default();
        let sizes = [(20.0, 500), (22.0, 500), (24.0, 600), (30.0, 610), (32.0, 610)];
        assert_eq!(sizes.map(|(at, bytes)| growth.has_ended(at, bytes)), [false, false, false, false, true]);
    }

    #[test]
    fn running_server_refuses_settings_and_slowness() {
        for option in ["--set=snapshots.at_once=1", "--slow-disk=5ms", "--slow-follower=5ms"] {
            let arguments = RunArgs::from_options(&["--on=127.0.0.1:1".to_owned(), option.to_owned()]);
            let error = arguments.and_then(|arguments| validate(&arguments)).unwrap_err().to_string();
            assert!(error.contains("leave out"), "{error}");
        }
    }

    #[test]
    fn low_cpu_count_and_locked_memory_trigger_warnings() {
        assert!(resource_warnings(3, 8, None).is_empty());
        assert!(resource_warnings(3, 8, Some(64 << 20)).is_empty());
        let all = resource_warnings(3, 2, Some(8 << 20)).join("\n");
        assert!(all.contains("3 cores") && all.contains("2 CPUs") && all.contains("ulimit -l"), "{all}");
    }
}
