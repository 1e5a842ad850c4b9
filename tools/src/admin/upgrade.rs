//! `logdrive cluster upgrade`: raises the feature level, which rules out a rollback to older versions.

use std::collections::BTreeSet;
use std::time::Duration;

use logdrive_catalog::LEVEL_WITH_CATALOG;
use logdrive_server::admin_json::{UpgradeBlocker, Upgraded};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::base::output::to_json;
use serde::Serialize;

use crate::admin::args::CommonArgs;
use crate::admin::client::RequestError;
use crate::admin::cluster::{ClusterClient, Deadline};
use crate::admin::placement;

/// How long the other nodes have to adopt the new level.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);

/// `logdrive cluster ...`
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Enable the features of this version, once all nodes run it.
    ///
    /// This cannot be undone: older versions can then neither connect to the cluster nor open its data directories. Repeating the
    /// command is harmless. Exits with 5 if a node blocks the upgrade, and names the node and the remedy. Exits with 7 if some
    /// nodes do not adopt the new level in time.
    Upgrade {
        /// Nodes to ignore, because they are gone or will get this version before they restart.
        #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
        without: Vec<u32>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Keep the version of a database's machine from rising, so that all its nodes can roll back.
    ///
    /// Without a hold, the version rises once all nodes run a build that has it. During one, commands of a later version are refused.
    /// A hold outlasts restarts. `logdrive status` shows the versions.
    HoldVersion {
        /// End the hold.
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Set the cluster's time to the system clocks, and correct the groups that have run ahead.
    ///
    /// Set the system clocks right first. Expired keys stay expired, and the others keep the time that they have left. Repeating the
    /// command is harmless. Exits with 5 if a node does not answer or the clocks disagree, and with 7 if some groups stay ahead.
    CorrectTime(crate::admin::time::Args),
    /// Replace a catalog whose majority is lost with one that is built from the groups.
    ///
    /// No data is touched. Weights, drains, queued moves and the settings of `rebalance` are forgotten. Below feature level 8, so
    /// are the rules.
    RebuildCatalog {
        /// Proceed without a majority of the nodes. Only if the others are gone for good: two catalogs could give out one id twice.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: CommonArgs,
    },
}

/// The result of an upgrade.
#[derive(Debug, Serialize)]
struct Outcome {
    /// The current feature level.
    level: u16,
    /// The reachable nodes and their levels.
    nodes: Vec<NodeLevel>,
    /// The nodes that block the upgrade.
    held_back_by: Vec<UpgradeBlocker>,
}

/// A reachable node.
#[derive(Debug, Serialize)]
struct NodeLevel {
    node: u32,
    level: u16,
    /// The highest level that its version supports.
    #[serde(skip)]
    level_max: u16,
    #[serde(skip)]
    address: String,
    #[serde(skip)]
    has_catalog: bool,
}

/// Runs the command and returns its exit code.
pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Upgrade { without, common } => upgrade(without, common),
        Command::HoldVersion { undo, common } => crate::admin::program::hold(!undo, common),
        Command::CorrectTime(args) => crate::admin::time::correct(args),
        Command::RebuildCatalog { force, common } => placement::rebuild(*force, common),
    }
}

fn upgrade(without: &[u32], common: &CommonArgs) -> Result<Exit, Failure> {
    let mut cluster = common.cluster()?;
    let nodes = query_levels(&mut cluster);
    // The newest version determines the level that the others must support.
    let Some(first) = nodes.iter().max_by_key(|node| node.level_max).filter(|node| node.level_max > 0) else {
        let help = "install this version on one node at a time, and restart each with its existing data";
        return Err(Failure::with_help(Exit::Unhealthy, "all reachable nodes run an older version", help));
    };
    // A node that reports the newest version qualifies, even if it is not connected to the coordinating node.
    let able = nodes.iter().filter(|node| node.level_max == first.level_max && node.node != first.node);
    let settled: BTreeSet<u32> = without.iter().copied().chain(able.map(|node| node.node)).collect();
    let mut words = vec!["CLUSTER".to_owned(), "UPGRADE".to_owned()];
    if !settled.is_empty() {
        words.push("WITHOUT".to_owned());
        words.extend(settled.iter().map(u32::to_string));
    }
    let (level, held_back_by) = match cluster.ask::<Upgraded>(&first.address, &words) {
        Ok(upgraded) => (upgraded.level, Vec::new()),
        Err(RequestError::Refused(refusal)) if refusal.code == "HELDBACK" => {
            (first.level, refusal.held_back_by.unwrap_or_default())
        }
        Err(RequestError::Refused(refusal)) if ["NONODE", "ROLLOUT"].contains(&refusal.code.as_str()) => {
            let exit = if refusal.code == "NONODE" { Exit::Refused } else { Exit::Unhealthy };
            return Err(Failure::with_help(exit, refusal.message, "`logdrive status` lists the nodes"));
        }
        Err(error) => {
            return Err(Failure::with_help(Exit::Failed, format!("node {}: {error}", first.node), ""));
        }
    };
    let is_done = held_back_by.is_empty();
    let expected: Vec<u32> =
        nodes.iter().map(|node| node.node).filter(|node| is_done && !without.contains(node)).collect();
    let (nodes, followed) = wait_for_level(&mut cluster, level, &expected);
    let outcome = Outcome { level, nodes, held_back_by };
    output::print(&if common.json { to_json(&outcome)? } else { outcome.text() })?;
    if is_done && !outcome.nodes.iter().any(|node| node.has_catalog) && level >= LEVEL_WITH_CATALOG {
        // The nodes create it themselves, but would wait for those that were left out. They forget this when they restart.
        let excuse = ["CATALOG".to_owned(), "WITHOUT".to_owned(), format!("{without:?}")];
        outcome
            .nodes
            .iter()
            .for_each(|node| _ = cluster.ask::<serde::de::IgnoredAny>(&node.address, &excuse));
    }
    if is_done && level >= LEVEL_WITH_CATALOG && !placement::has_leader(&mut cluster) {
        output::note(
            "the cluster has no working catalog yet: start the nodes that are down, or run `logdrive cluster rebuild-catalog`",
        );
    }
    Ok(match (is_done, followed) {
        (false, _) => Exit::Unhealthy,
        (true, false) => Exit::TimedOut,
        (true, true) => Exit::Done,
    })
}

/// Queries all nodes, skipping unreachable ones.
fn query_levels(cluster: &mut ClusterClient) -> Vec<NodeLevel> {
    let addresses = cluster.addresses();
    let ask = |address: String| {
        let report = cluster.status(&address).ok()?;
        let (level, level_max, has_catalog) = (report.level, report.level_max, report.has_catalog);
        Some(NodeLevel { node: report.node, level, level_max, address, has_catalog })
    };
    addresses.into_iter().filter_map(ask).collect()
}

/// Waits until the `expected` nodes reach `level`. Returns the final levels, and whether they all did.
fn wait_for_level(cluster: &mut ClusterClient, level: u16, expected: &[u32]) -> (Vec<NodeLevel>, bool) {
    let deadline = Deadline::after(ADOPTION_TIMEOUT);
    loop {
        let nodes = query_levels(cluster);
        let has_followed = |id: &u32| nodes.iter().any(|node| node.node == *id && node.level >= level);
        let followed = expected.iter().all(has_followed);
        if followed || !deadline.pause() {
            return (nodes, followed);
        }
    }
}

impl Outcome {
    fn text(&self) -> String {
        let mut text = String::new();
        for UpgradeBlocker { reason, .. } in &self.held_back_by {
            text += &format!("{reason}\n");
        }
        if !self.held_back_by.is_empty() {
            return text
                + "nothing was changed; `--without NODE,...` skips nodes, which then cannot connect until they run this version\n";
        }
        let behind = self.nodes.iter().filter(|node| node.level < self.level);
        behind.for_each(|node| text += &format!("node {} has not adopted the new level yet\n", node.node));
        text + &format!("the cluster is at level {}\n", self.level)
    }
}
