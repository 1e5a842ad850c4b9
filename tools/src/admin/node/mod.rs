//! `logdrive node`: operations on a whole node.

mod add;
mod can_stop;
mod remove;
mod replace;

use logdrive_server::admin_json::Drained;
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::base::output::to_json;
use serde::Serialize;

use self::add::address;
use crate::admin::args::{CommonArgs, Wait, node_number};
use crate::admin::client::RequestError;
use crate::admin::cluster::words;
use crate::admin::placement;

/// `logdrive node ...`
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the nodes with their zones, weights, replicas and leaders.
    List {
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Set a node's share of replicas and leaders for the next rebalance.
    Weight {
        /// The node's id.
        #[arg(value_name = "NODE", value_parser = node_number())]
        node: u32,
        /// Relative to the other nodes, which start at 100.
        #[arg(value_name = "WEIGHT", value_parser = clap::value_parser!(u16).range(1..))]
        weight: u16,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Say whether a node can be stopped now, without costing a group its majority.
    ///
    /// Exits with 0 if so. Otherwise it gives the reasons and exits with 5, or with 7 after --wait. It reserves nothing, so stop one
    /// node at a time.
    CanStop(can_stop::Args),
    /// Move all leaders off a node and keep them off, before a shutdown or during maintenance.
    ///
    /// The node still replicates and votes. It stays drained until `--undo` or a restart. It still leads any group that no other
    /// node can lead.
    Drain {
        /// The node's id.
        #[arg(value_name = "NODE", value_parser = node_number())]
        node: u32,
        /// Move its replicas to other nodes too, as `logdrive rebalance --drain` does. This lasts until `--undo`. The node may be down.
        #[arg(long, conflicts_with = "undo")]
        replicas: bool,
        /// Allow the node to lead, and to hold replicas, again.
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Register a new node durably with all nodes, so that it can connect and be added to groups.
    ///
    /// Start the node with `serve --join` of the program that the cluster runs, which is `logdrive` only for the Redis server. Its
    /// configuration lists itself and some other nodes. Unreachable nodes learn about it from the others later.
    /// Adding a node again changes its addresses. Exits with 2 if an address belongs to
    /// another node that is connected, or if the id cannot be used. The node's leader priority is
    /// 0 until every node has restarted with a configuration that sets it: priorities are read at startup and are not replicated.
    Add {
        /// The new node's id, which must never have been used in this cluster.
        #[arg(value_name = "NODE", value_parser = node_number())]
        node: u32,
        /// Where the other nodes reach it.
        #[arg(long, value_name = "HOST:PORT", value_parser = address)]
        peers: String,
        /// Where clients reach it.
        #[arg(long, value_name = "HOST:PORT", value_parser = address)]
        clients: String,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Replace a node with a new one, which takes over its replicas and, by default, its addresses.
    ///
    /// Start the new node with an empty directory and `serve --join` of the program that the cluster runs, which is `logdrive` only
    /// for the Redis server. Do that before or after this command. The command registers the node,
    /// waits for it, swaps it for the old node in every group, in the same role, and removes the old one. After an interruption, run it again.
    Replace(replace::Args),
    /// Remove a node permanently. It is no longer listed or allowed to connect, and its id cannot be reused.
    ///
    /// The node may be down. Exits with 2 and changes nothing if it is still a member of a group. Unreachable nodes learn about
    /// the removal from the others later.
    Remove {
        /// The node's id.
        #[arg(value_name = "NODE", value_parser = node_number())]
        node: u32,
        #[command(flatten)]
        common: CommonArgs,
    },
}

#[derive(Debug, Serialize)]
struct DrainProgress {
    #[serde(flatten)]
    reply: Drained,
    /// Groups it still leads.
    leaders: u64,
}

/// Runs the command and returns its exit code.
pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::List { common } => placement::nodes::list(common),
        Command::Weight { node, weight, common } => placement::nodes::set_weight(*node, *weight, common),
        Command::Drain { node, replicas: true, wait, common, .. } => {
            let exit = placement::rebalance::drain(*node, wait.seconds_or(0), common)?;
            if exit == Exit::Done && wait.seconds_or(0) > 0 {
                remove::drop_learners(*node, common)?;
            }
            Ok(exit)
        }
        Command::Drain { node, undo, wait, common, .. } => drain(*node, *undo, wait, common),
        Command::Add { node, peers, clients, common } => add::add(*node, peers, clients, common),
        Command::Remove { node, common } => remove::remove(*node, common),
        Command::CanStop(args) => can_stop::run(args),
        Command::Replace(args) => replace::run(args),
    }
}

fn drain(node: u32, undo: bool, wait: &Wait, common: &CommonArgs) -> Result<Exit, Failure> {
    let deadline = wait.deadline();
    let unhealthy = |address: &str, error: &RequestError| {
        Failure::with_help(Exit::Unhealthy, format!("node {node} at {address}: {error}"), "")
    };
    let mut cluster = common.cluster()?;
    let address = cluster.address_of(node)?;
    let words = words(if undo { &["NODE", "DRAIN", "UNDO"] } else { &["NODE", "DRAIN"] }, &[]);
    let reply = cluster.ask(&address, &words).map_err(|error| unhealthy(&address, &error))?;
    let mut drained = DrainProgress { reply, leaders: 0 };
    // `--undo` does not wait: the other nodes return leadership in their own time.
    loop {
        let status = cluster.status(&address).map_err(|error| unhealthy(&address, &error))?;
        drained.leaders = status.sum(|core| core.leaders);
        if undo && status.has_catalog && status.placement.is_none() {
            output::note(
                "the catalog has no leader: if the node was drained of replicas, repeat this command later",
            );
        }
        if undo
            && status
                .placement
                .is_some_and(|overview| overview.nodes.get(&node).is_some_and(|node| node.record.draining))
        {
            placement::nodes::end_drain(node, common)?;
        }
        if undo || drained.leaders == 0 || !deadline.pause() {
            break;
        }
    }
    let text = if common.json { to_json(&drained)? } else { drained.text() };
    output::print(&text)?;
    Ok(if undo || drained.leaders == 0 || wait.wait.is_none() { Exit::Done } else { Exit::TimedOut })
}

impl DrainProgress {
    fn text(&self) -> String {
        let DrainProgress { reply: Drained { node, draining }, leaders } = self;
        match (draining, leaders) {
            (true, 0) => format!("node {node} is drained: it leads no groups\n"),
            (true, _) => format!("node {node} is draining: it still leads {leaders} groups\n"),
            (false, _) => format!("node {node} is no longer drained and can lead again\n"),
        }
    }
}
