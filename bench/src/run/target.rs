//! The system under load, selected by `--on`.

use std::path::Path;

use anyhow::{Result, ensure};

use super::cluster::InProcessCluster;
use super::cores::{self, Cores};
use super::details::{Details, describe_cluster};
use super::node_binary;
use super::server::Server;
use crate::cli::{ClusterArgs, RunArgs, Switch};
use crate::environment;
use crate::format::{bytes, plural};
use crate::load::endpoint::Endpoint;
use crate::load::{ReadMode, Workload};
use crate::machine::COMMAND_BYTES;
use crate::progress::ProgressDisplay;
use crate::report::CheckReport;
use crate::results::Run;

/// Memory that an executor registers with io_uring: the log's buffers and the executor's own.
const LOCKED_BYTES_PER_CORE: u64 = 4 << 20;

pub(super) enum Target<'a> {
    Process(Box<InProcessCluster<'a>>),
    Cores(Box<Cores<'a>>),
    Server(Box<Server<'a>>),
}

impl<'a> Target<'a> {
    pub(super) fn start(
        arguments: &'a RunArgs,
        directory: &'a Path,
        progress: &ProgressDisplay,
    ) -> Result<Target<'a>> {
        progress.status("starting");
        Ok(match arguments.load.on.as_str() {
            "process" => Target::Process(Box::new(InProcessCluster::start(arguments, directory, progress)?)),
            "core" => Target::Cores(Box::new(Cores::start(arguments, directory, progress)?)),
            "dev" => {
                let program = node_binary::find(arguments)?;
                Target::Server(Box::new(Server::start_dev(arguments, &program, directory, progress)?))
            }
            address => Target::Server(Box::new(Server::connect(
                arguments,
                Endpoint::parse(address)?,
                None,
                progress,
            )?)),
        })
    }

    pub(super) fn describe(&self) -> String {
        match self {
            Target::Process(cluster) => describe_cluster(&cluster.arguments.cluster),
            Target::Cores(cores) => format!("{}, in one thread", describe_cluster(&cores.arguments.cluster)),
            Target::Server(server) => server.description.clone(),
        }
    }

    pub(super) fn measure(
        &mut self,
        workload: Workload,
        progress: &mut ProgressDisplay,
    ) -> Result<(Run, Details)> {
        match self {
            Target::Process(cluster) => cluster.measure(workload, progress),
            Target::Cores(cores) => cores.measure(workload, progress),
            Target::Server(server) => server.measure(workload, progress),
        }
    }

    /// Checks the data of all runs and stops what was started.
    pub(super) fn finish(self) -> Result<CheckReport> {
        match self {
            Target::Process(cluster) => cluster.finish(),
            Target::Cores(mut cores) => cores.check(),
            Target::Server(server) => server.check(),
        }
    }
}

/// Rejects conflicting options and returns warnings about ineffective ones.
pub(crate) fn validate(arguments: &RunArgs) -> Result<Vec<String>> {
    let (load, cluster) = (&arguments.load, &arguments.cluster);
    cluster.log.check()?;
    match load.on.as_str() {
        "process" => return validate_process(arguments),
        "core" => return cores::validate(arguments).map(|()| Vec::new()),
        _ => {}
    }
    ensure!(
        matches!(load.read_policy, ReadMode::Linearizable | ReadMode::Local),
        "the Redis protocol offers only --read-policy linearizable and local; the others need --on process"
    );
    ensure!(!arguments.soak, "--soak watches the nodes in this process: leave out --soak or --on");
    let mut effective = RunArgs::from_options(&[])?.cluster;
    let warning = if load.on == "dev" {
        node_binary::find(arguments)?;
        let ClusterArgs { nodes, cores_per_node, groups, timing, .. } = *cluster;
        effective = ClusterArgs { nodes, cores_per_node, groups, timing, ..effective };
        "--on dev ignores all cluster options except --nodes, --cores-per-node, --groups and --timing"
    } else {
        Endpoint::parse(&load.on)?;
        "cluster options do not apply to a running server, which keeps its own settings"
    };
    Ok((effective != *cluster).then(|| warning.to_owned()).into_iter().collect())
}

fn validate_process(arguments: &RunArgs) -> Result<Vec<String>> {
    let (cluster, cpus) = (&arguments.cluster, environment::cores());
    let cores = cluster.cores();
    ensure!(
        cluster.pin != Switch::On || cluster.is_pinned(),
        "--pin on needs {cores} CPUs, but this machine has {cpus}"
    );
    let least = (u64::from(arguments.value().max + COMMAND_BYTES) * 2).div_ceil(1 << 20);
    ensure!(
        cluster.log.segment_mib >= least,
        "a segment must hold two values: use --segment-mib {least} or more"
    );
    let mut timing = logdrive_shard::Config::default();
    cluster.timing.apply_to(&mut timing);
    ensure!(
        cluster.rtt < timing.election_base.as_secs_f64(),
        "--rtt is longer than the election timeout of {:?}: lower it, or choose a slower --timing",
        timing.election_base
    );
    let mut warnings = resource_warnings(cores, cpus, environment::memlock_bytes());
    if cluster.spin_us > 0 && !cluster.is_pinned() {
        warnings.push(format!(
            "--spin-us has no effect: only pinned executors spin, which requires --pin on and {cores} CPUs"
        ));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_cpu_count_and_locked_memory_trigger_warnings() {
        assert!(resource_warnings(3, 8, None).is_empty());
        assert!(resource_warnings(3, 8, Some(64 << 20)).is_empty());
        let all = resource_warnings(3, 2, Some(8 << 20)).join("\n");
        assert!(all.contains("3 cores") && all.contains("2 CPUs") && all.contains("ulimit -l"), "{all}");
    }
}
