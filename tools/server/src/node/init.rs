//! `init`, and the node that waits for it.
//!
//! The permission to found or join a cluster is used up by creating the directory. No flag or variable keeps it, so it is lost with
//! the disk, and a node that comes back empty cannot begin a second history.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use logdrive::runtime::Engine;

use super::failures::start_failure;
use super::{check, monitor};
use crate::base::failure::{Exit, Failure};
use crate::base::output::{listed, note, say};
use crate::base::{logging, os};
use crate::config::NodeConfig;
use crate::diagnosis::in_parallel;

const POLL: Duration = Duration::from_millis(100);

/// Arguments of `init`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The node's configuration file.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// Create a node that joins an existing cluster under a new number, instead of a founder of a new cluster.
    #[arg(long)]
    pub(crate) join: bool,
}

pub(super) fn run(config: &NodeConfig) -> Result<Exit, Failure> {
    let settings = &config.engine;
    let (dir, node, cluster) = (settings.dir.display(), settings.node, settings.cluster);
    if config.has_data() {
        let what = format!("{dir} already holds a node, and was not changed");
        return Err(Failure::with_help(
            Exit::Directory,
            what,
            format!("start it with `{} serve`", config.program.name()),
        ));
    }
    ask_other_nodes(config)?;
    let created =
        Engine::check_directories(settings, &config.directories).and_then(|()| Engine::init(settings));
    created.map_err(|error| start_failure(&config.program, &error))?;
    if settings.join {
        say(format_args!(
            "{dir}: node {node} will join cluster {cluster}, once `logdrive node add` or `node replace` names it"
        ));
    } else {
        let founders: Vec<_> = settings.nodes.iter().map(|node| node.node).collect();
        say(format_args!(
            "{dir}: node {node} is a founder of cluster {cluster}, which has the nodes {}",
            listed(&founders)
        ));
    }
    Ok(Exit::Done)
}

/// Catches the operator who founds again after the loss of some disks, if a survivor answers at its `metrics` address.
fn ask_other_nodes(config: &NodeConfig) -> Result<(), Failure> {
    let (node, cluster) = (config.engine.node.0, config.engine.cluster.to_string());
    let ids: Vec<u32> = config.engine.nodes.iter().map(|listed| listed.node.0).collect();
    let ask = |other: &u32| {
        let report =
            config.monitoring.addresses.get(other).and_then(|address| monitor::fetch_report(address).ok());
        report.filter(|report| report.cluster == cluster).ok_or(*other)
    };
    let mut silent = Vec::new();
    for answer in in_parallel(ids.iter().filter(|other| **other != node), ask) {
        let Ok(witness) = answer.map_err(|other| silent.push(other)) else { continue };
        // A fellow founder lists this node, and has met only other founders.
        let is_founding = witness.peers.iter().any(|peer| peer.node == node)
            && witness.met_nodes.iter().all(|met| ids.contains(met));
        let (what, help) = if witness.met_nodes.contains(&node) {
            (
                format!(
                    "remembers node {node} with another data directory, and an empty one must not take its place"
                ),
                format!(
                    "bring the directory back; or give this node a new number, and use `{} init --join` and `logdrive node replace`",
                    config.program.name()
                ),
            )
        } else if !config.engine.join && !is_founding {
            (
                format!(
                    "runs in a cluster that the nodes {} did not found, so this would begin a second one",
                    listed(&ids)
                ),
                "pass --join to create a node for the existing cluster".to_owned(),
            )
        } else {
            continue;
        };
        let help = format!("{help}. If a majority has lost its data, use `logdrive recover` first");
        return Err(Failure::with_help(
            Exit::Directory,
            format!("node {} of cluster {cluster} {what}", witness.node),
            help,
        ));
    }
    if !silent.is_empty() && !config.engine.join {
        note(format_args!(
            "not checked: whether the nodes {} know an earlier cluster {cluster}; they do not run yet, or have no `metrics` address",
            listed(&silent)
        ));
    }
    Ok(())
}

/// Answers the probes until `init` or `restore` has filled the directory, and then runs this command line again.
pub(super) fn wait(config: &NodeConfig) -> Result<Exit, Failure> {
    let stop = os::stop_signals().map_err(|error| Failure::io("signal handlers", &error))?;
    let waiting = format!(
        "waiting: the data directory holds no node. For a new cluster, run `{} init` on each node. \
         If this node has lost its data, do not: replace it under a new number, as docs/operate/packages.md shows",
        config.program.name()
    );
    let _probes = monitor::answer_probes(config, waiting.clone())?;
    tracing::warn!(directory = %config.engine.dir.display(), "{waiting}");
    loop {
        let is_filled = config.has_data() && !check::is_locked(&config.engine.dir);
        if is_filled {
            tracing::info!("the data directory is ready: starting");
            logging::flush();
        }
        if stop.recv_timeout(if is_filled { Duration::ZERO } else { POLL }) != Err(RecvTimeoutError::Timeout)
        {
            return Ok(Exit::Done);
        }
        if is_filled {
            // The configuration may have changed meanwhile, and a replacement's has: it has a new number.
            let program =
                std::env::current_exe().map_err(|error| Failure::io("this program's path", &error))?;
            let error = Command::new(&program).args(std::env::args_os().skip(1)).exec();
            return Err(Failure::io(program.display(), &error));
        }
    }
}
