//! `logdrive node`: operations on a whole node.

mod remove;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::admin::args::{CommonArgs, Wait, node_number};
use crate::admin::client::RequestError;
use crate::admin::cluster::words;
use crate::admin::placement;
use crate::base::failure::{Exit, Failure};
use crate::base::output;
use crate::base::output::to_json;
use crate::base::units::split_address;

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
    /// Start the node with `logdrive serve --join` and a configuration that lists all nodes, including itself. Unreachable nodes
    /// learn about it from the others later. Adding a node again changes its addresses. Exits with 2 if an address belongs to
    /// another node, or if the id cannot be used. The node's leader priority is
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

/// Validates an address and returns it unchanged.
fn address(text: &str) -> Result<String, String> {
    split_address(text).map(|_| text.to_owned())
}

#[derive(Debug, Serialize)]
struct Added {
    node: u32,
    /// Nodes that know it now.
    known_to: BTreeSet<u32>,
    /// Nodes that do not, and why.
    errors: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct AddedTo {
    node: u32,
}

#[derive(Debug, Deserialize, Serialize)]
struct Drained {
    node: u32,
    draining: bool,
    /// Groups it still leads.
    #[serde(default)]
    leaders: u64,
}

/// Runs the command and returns its exit code.
pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::List { common } => placement::nodes::list(common),
        Command::Weight { node, weight, common } => placement::nodes::set_weight(*node, *weight, common),
        Command::Drain { node, replicas: true, wait, common, .. } => {
            placement::rebalance::drain(*node, wait.seconds_or(0), common)
        }
        Command::Drain { node, undo, wait, common, .. } => drain(*node, *undo, wait, common),
        Command::Add { node, peers, clients, common } => add(*node, peers, clients, common),
        Command::Remove { node, common } => remove::remove(*node, common),
    }
}

fn add(node: u32, peers: &str, clients: &str, common: &CommonArgs) -> Result<Exit, Failure> {
    if peers == clients {
        let what = format!("node {node} cannot use {peers} for both peers and clients");
        return Err(Failure::with_help(
            Exit::Refused,
            what,
            "give it two addresses, as in its configuration",
        ));
    }
    let mut cluster = common.cluster()?;
    let request = ["NODE", "ADD", &node.to_string(), peers, clients].map(str::to_owned);
    let mut added = Added { node, known_to: BTreeSet::new(), errors: Vec::new() };
    for address in cluster.addresses() {
        match cluster.ask::<AddedTo>(&address, &request) {
            Ok(to) => _ = added.known_to.insert(to.node),
            // The other nodes would refuse it too.
            Err(RequestError::Refused(refusal)) if refusal.code == "BADNODE" && added.known_to.is_empty() => {
                return Err(Failure::with_help(
                    Exit::Refused,
                    refusal.message,
                    "`logdrive status` lists the nodes",
                ));
            }
            // The new node may not be running yet, and it knows its own address anyway.
            Err(_) if address == clients => {}
            Err(error) => added.errors.push(format!("{address}: {error}")),
        }
    }
    output::print(&if common.json { to_json(&added)? } else { added.text() })?;
    Ok(if added.errors.is_empty() { Exit::Done } else { Exit::Unhealthy })
}

impl Added {
    fn text(&self) -> String {
        let mut text = format!("node {} is known to {}\n", self.node, name_nodes(&self.known_to));
        for error in &self.errors {
            text += &format!("not notified: {error}\n");
        }
        text
    }
}

fn name_nodes(nodes: &BTreeSet<u32>) -> String {
    let names: Vec<String> = nodes.iter().map(u32::to_string).collect();
    if names.is_empty() { "no node".to_owned() } else { format!("node {}", names.join(", ")) }
}

fn drain(node: u32, undo: bool, wait: &Wait, common: &CommonArgs) -> Result<Exit, Failure> {
    let deadline = wait.deadline();
    let unhealthy = |address: &str, error: &RequestError| {
        Failure::with_help(Exit::Unhealthy, format!("node {node} at {address}: {error}"), "")
    };
    let mut cluster = common.cluster()?;
    let address = cluster.address_of(node)?;
    let words = words(if undo { &["NODE", "DRAIN", "UNDO"] } else { &["NODE", "DRAIN"] }, &[]);
    let mut drained: Drained = cluster.ask(&address, &words).map_err(|error| unhealthy(&address, &error))?;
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

impl Drained {
    fn text(&self) -> String {
        let Drained { node, leaders, .. } = self;
        match (self.draining, leaders) {
            (true, 0) => format!("node {node} is drained: it leads no groups\n"),
            (true, _) => format!("node {node} is draining: it still leads {leaders} groups\n"),
            (false, _) => format!("node {node} is no longer drained and can lead again\n"),
        }
    }
}
