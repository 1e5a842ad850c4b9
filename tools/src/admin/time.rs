//! `logdrive cluster correct-time`, and the cluster's time as the tools show it.

use std::time::{Duration, Instant};

use logdrive::api::{CLOCK_TOLERANCE_MS, ClockStatus};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::to_json;
use logdrive_server::base::{os, output};
use logdrive_server::diagnosis::clocks::{CLOCK_REMEDY, problems, summary};
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::admin::args::CommonArgs;
use crate::admin::client::{KnownNode, RequestError};
use crate::admin::cluster::{ClusterClient, Deadline};

/// How long the nodes have to correct their groups.
const CORRECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `cluster correct-time`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Allow the time to go forward. Every key that is due by the new time expires at once.
    #[arg(long)]
    forward: bool,
    /// Nodes to skip because they are stopped. One that is only cut off could bring the old time back.
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    without: Vec<u32>,
    #[command(flatten)]
    common: CommonArgs,
}

/// One node's clocks.
#[derive(Debug, Serialize)]
struct NodeClock {
    node: u32,
    #[serde(flatten)]
    clock: ClockStatus,
    /// The earliest and the latest time that its system clock can have shown when the first node was asked.
    #[serde(skip)]
    system_ms: (i64, i64),
}

#[derive(Debug, Serialize)]
struct Outcome {
    before: Vec<NodeClock>,
    after: Vec<NodeClock>,
}

pub(crate) fn correct(args: &Args) -> Result<Exit, Failure> {
    let mut cluster = args.common.cluster()?;
    let mut nodes = cluster.nodes().to_vec();
    let before = read_clocks(&mut cluster, &mut nodes, &args.without)?;
    if let Some((behind, ahead)) = disagreeing(&before) {
        let what = format!(
            "the system clock of node {ahead} is ahead of that of node {behind}; nothing was changed"
        );
        return Err(Failure::with_help(Exit::Unhealthy, what, CLOCK_REMEDY));
    }
    // The nodes that would refuse to go forward are asked first, while nothing has changed.
    let distance = |node: &KnownNode| {
        before.iter().find(|it| it.node == node.node).map_or(0, |it| it.clock.system_ahead_ms)
    };
    nodes.sort_by_key(|node| std::cmp::Reverse(distance(node)));
    let words = ["CLUSTER", "CORRECT-TIME"].into_iter().chain(args.forward.then_some("FORWARD"));
    let words: Vec<String> = words.map(str::to_owned).collect();
    for KnownNode { node, address } in &nodes {
        cluster.ask::<IgnoredAny>(address, &words).map_err(|error| failure(*node, &error))?;
    }
    let deadline = Deadline::after(CORRECTION_TIMEOUT);
    let (after, is_done) = loop {
        let after = read_clocks(&mut cluster, &mut nodes, &[])?;
        let is_done = after.iter().all(|node| problems(&node.clock).next().is_none());
        if is_done || !deadline.pause() {
            break (after, is_done);
        }
    };
    let outcome = Outcome { before, after };
    output::print(&if args.common.json { to_json(&outcome)? } else { outcome.text(is_done) })?;
    Ok(if is_done { Exit::Done } else { Exit::TimedOut })
}

/// Asks all nodes. Those in `without` may be silent, and are then dropped from `nodes`.
fn read_clocks(
    cluster: &mut ClusterClient,
    nodes: &mut Vec<KnownNode>,
    without: &[u32],
) -> Result<Vec<NodeClock>, Failure> {
    let (start, mut clocks) = (os::now(), Vec::new());
    let since_start = |at: Instant| (at - start).as_millis() as i64;
    for KnownNode { node, address } in nodes.iter() {
        let asked = os::now();
        let clock = match cluster.status(address) {
            Ok(report) => report.clock(),
            Err(_) if without.contains(node) => continue,
            Err(error) => return Err(failure(*node, &error)),
        };
        if clock.time_ms == 0 {
            let help = "install this version on all nodes, then run `logdrive cluster upgrade`";
            return Err(Failure::with_help(
                Exit::Unhealthy,
                format!("node {node} does not report its time"),
                help,
            ));
        }
        let system = clock.system_ahead_ms.saturating_add_unsigned(clock.time_ms);
        let system_ms =
            (system.saturating_sub(since_start(os::now())), system.saturating_sub(since_start(asked)));
        clocks.push(NodeClock { node: *node, clock, system_ms });
    }
    nodes.retain(|node| clocks.iter().any(|clock| clock.node == node.node));
    Ok(clocks)
}

/// The nodes with the slowest and the fastest system clock, if those certainly disagree.
fn disagreeing(nodes: &[NodeClock]) -> Option<(u32, u32)> {
    let behind = nodes.iter().min_by_key(|node| node.system_ms.1)?;
    let ahead = nodes.iter().max_by_key(|node| node.system_ms.0)?;
    let distance = ahead.system_ms.0.saturating_sub(behind.system_ms.1);
    (distance > CLOCK_TOLERANCE_MS as i64).then_some((behind.node, ahead.node))
}

fn failure(node: u32, error: &RequestError) -> Failure {
    let (exit, help) = match error {
        RequestError::Refused(refusal) => match refusal.code.as_str() {
            "FORWARD" => (Exit::Refused, "if the system clocks are right, repeat the command with --forward"),
            "LEVEL" => (Exit::Unhealthy, "run `logdrive cluster upgrade`, then repeat the command"),
            _ => (Exit::Failed, ""),
        },
        RequestError::Denied(_) => (Exit::Failed, error.help()),
        _ => (
            Exit::Unhealthy,
            "repeat the command when the node answers, or stop the node and name it with --without",
        ),
    };
    Failure::with_help(exit, format!("node {node}: {error}"), help)
}

impl Outcome {
    fn text(&self, is_done: bool) -> String {
        let lines = |nodes: &[NodeClock], heading: &str| -> String {
            let of_node = |node: &NodeClock| {
                problems(&node.clock)
                    .map(|problem| format!("{heading}, node {}: {problem}\n", node.node))
                    .collect::<String>()
            };
            nodes.iter().map(of_node).collect()
        };
        let advice = if is_done {
            ""
        } else {
            "a group needs a leader to be corrected: repeat the command when `logdrive status` succeeds\n"
        };
        let time = summary(self.after.iter().map(|node| node.clock)).unwrap_or_default();
        lines(&self.before, "before") + &lines(&self.after, "still") + advice + &time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_comparison_allows_for_request_latency() {
        let node = |node, system_ms| NodeClock { node, clock: ClockStatus::default(), system_ms };
        assert_eq!(disagreeing(&[node(1, (0, 10)), node(2, (0, 3_000)), node(3, (400, 410))]), None);
        assert_eq!(disagreeing(&[node(1, (0, 10)), node(2, (0, 3_000)), node(3, (600, 610))]), Some((1, 3)));
    }
}
