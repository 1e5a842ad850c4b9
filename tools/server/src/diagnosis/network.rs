//! Rules about nodes that are missing, links and clocks.

use logdrive::api::CLOCK_TOLERANCE_MS;

use super::Severity::{Critical, Note, Warning};
use super::timing::{Fit, judge};
use super::{Answer, Cluster, Finding, Node, Rule, named, regions, time};
use crate::base::output::count;
use crate::diagnosis::clocks::{CLOCK_REMEDY, group_problem, system_clock_problem};
use crate::diagnosis::report::{Peer, Report};

pub(super) const RULES: &[Rule] = &[
    removed,
    down,
    refused,
    disconnected,
    no_contact,
    unreachable,
    lossy,
    clocks,
    clock_step,
    groups_ahead,
    unasked,
];

/// The share of retransmissions at which a link counts as lossy, given enough samples.
const LOSSY_PERCENT: f64 = 2.0;
const RETRANSMISSIONS_MIN: u64 = 10;
/// A restart of the peer costs one or two.
const CONTACT_LOSSES_MIN: u64 = 4;

/// Whether neither we nor any node has a sign of life from `node`. An open connection is none: a frozen process keeps it. A refused
/// handshake counts as one until a later dial gets no answer, unless another node has its address.
fn is_down(cluster: &Cluster, node: &Node) -> bool {
    let is_heard = |peer: &Peer| {
        let is_refused = peer.refused.is_some() && peer.dial_error.is_none() && !node.is_displaced();
        peer.node == node.node && (peer.in_contact || is_refused)
    };
    matches!(node.answer, Answer::Error(_))
        && !node.has_expired_certificate()
        && !cluster.links().any(|(_, peer)| is_heard(peer))
}

/// Whether a link with these counts of the last few seconds has recovered.
pub fn is_link_calm(contact_losses: u64, retransmissions: u64, segments: u64) -> bool {
    contact_losses == 0 && 100.0 * retransmissions as f64 <= LOSSY_PERCENT / 2.0 * segments as f64
}

fn removed(cluster: &Cluster) -> Option<Finding> {
    let evidence =
        cluster.strays.iter().map(|node| format!("node {} answers at {}", node.node, node.address));
    let next = format!(
        "Stop it, and send its clients to another node. {} lists the others.",
        cluster.command("status")
    );
    Critical.finding(
        "node_removed",
        "A removed node still runs, and fails its clients",
        evidence.collect(),
        next,
    )
}

pub(super) fn error_of(node: &Node) -> Option<String> {
    let Answer::Error(error) = &node.answer else { return None };
    Some(format!("node {} did not answer: {error}", node.node))
}

fn is_peer_down(cluster: &Cluster, peer: &Peer) -> bool {
    cluster.nodes.iter().any(|node| node.node == peer.node && is_down(cluster, node))
}

fn no_connection(peer: &Peer) -> String {
    if peer.connected {
        return "connected, but silent: the process is frozen, or the network drops its packets".to_owned();
    }
    format!(
        "no connection to {}{}",
        peer.address,
        peer.dial_error.as_ref().map_or(String::new(), |error| format!(": {error}"))
    )
}

fn down(cluster: &Cluster) -> Option<Finding> {
    let down = || cluster.nodes.iter().filter(|node| is_down(cluster, node));
    let nodes: Vec<u32> = down().map(|node| node.node).collect();
    let mut evidence: Vec<String> = down().filter_map(error_of).collect();
    let first = *nodes.first()?;
    // In a cut, all nodes would say the same.
    let witness = cluster.reports().next().map(|report| report.node).filter(|_| regions::is_cut(cluster));
    evidence.extend(cluster.by_link(|report, peer| {
        (nodes.contains(&peer.node) && witness.is_none_or(|node| node == report.node))
            .then(|| no_connection(peer))
    }));
    let votes = cluster.voter_sets().keys().any(|voters| voters.contains(&first));
    let has_copies = cluster.overview().and_then(|it| it.nodes.get(&first)).is_some_and(|it| it.copies > 0);
    let for_good = match votes || has_copies {
        true => format!(
            "start a new node with `serve --join` while a majority runs, and run {}",
            cluster.command(format_args!("node replace {first} NEW"))
        ),
        false => format!("run {}", cluster.command(format_args!("node remove {first}"))),
    };
    let next = format!(
        "Check the machine and its network, and start the node with `{} serve --config FILE`. If it is permanently \
         lost, {for_good}. If a group has lost its majority for good, run {} first.",
        cluster.product().program,
        cluster.command(format_args!("recover --lost NODE,..."))
    );
    Critical.finding("node_down", format!("Cannot reach {}", named(&nodes)), evidence, next)
}

fn unreachable(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster
        .nodes
        .iter()
        .filter(|node| !is_down(cluster, node) && !node.has_expired_certificate())
        .filter_map(error_of)
        .collect();
    let next = "It runs, so keep it in the cluster. Check that this machine can reach its client address under [listen] and [[nodes]], \
         the firewall, and that it has the same accounts.";
    Warning.finding(
        "node_unreachable",
        "A node talks to its peers but cannot be reached from here: clients may not reach its keys either",
        evidence,
        next,
    )
}

fn unasked(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.nodes.iter().filter_map(|node| match &node.answer {
        Answer::Unasked(why) => Some(format!("node {}: {why}", node.node)),
        _ => None,
    });
    let next = format!("{} shows their groups and logs.", cluster.command("status"));
    Note.finding("no_report", "Some nodes are seen only through their peers", evidence.collect(), next)
}

fn refused(cluster: &Cluster) -> Option<Finding> {
    let next = format!(
        "Fix the reported cause, and the nodes will reconnect automatically. Only if the node has lost its data, give it \
         a new id, start it with `serve --join`, and run {}.",
        cluster.command("node replace OLD NEW")
    );
    Critical.finding(
        "node_refused",
        "A node is refused by its peers",
        cluster.by_link(|_, peer| peer.refused.clone().filter(|_| !is_peer_down(cluster, peer))),
        next,
    )
}

fn disconnected(cluster: &Cluster) -> Option<Finding> {
    let is_explained = |report: &Report, peer: &Peer| {
        let is_refusal = |(from, to): (&Report, &Peer)| {
            (from.node, to.node) == (peer.node, report.node) && to.refused.is_some()
        };
        peer.refused.is_some() || cluster.links().any(is_refusal) || is_peer_down(cluster, peer)
    };
    let evidence = cluster.by_link(|report, peer| {
        (!peer.connected && !is_explained(report, peer)).then(|| no_connection(peer))
    });
    let next = "Test the address from the first node's machine with `nc -vz HOST PORT`. Check that the other node is running and gets CPU time, then \
     check the firewall and `peers` under [listen] and [[nodes]].";
    Critical.finding("link_down", "Nodes cannot connect to each other", evidence, next)
}

fn is_too_far(report: &Report, peer: &Peer) -> bool {
    judge(report, peer).is_some_and(|(fit, _)| fit == Fit::Impossible)
}

fn no_contact(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_link(|report, peer| {
        let round_trip = peer.round_trip_ms.map_or("not measured yet".to_owned(), time);
        (peer.connected && !peer.in_contact && !is_too_far(report, peer) && !is_peer_down(cluster, peer))
            .then(|| format!("no contact; the round trip is {round_trip}"))
    });
    let next = "Look for a firewall that drops packets, a stalled disk (`iostat -x 1`), or a starved or stopping process (`top -H`), on both machines.";
    Warning.finding(
        "no_contact",
        "Nodes are connected, but do not confirm heartbeats in time",
        evidence,
        next,
    )
}

fn lossy(cluster: &Cluster) -> Option<Finding> {
    let mut evidence = cluster.by_link(|_, peer| {
        let (again, sent) = (peer.recent_retransmissions, peer.recent_segments);
        let percent = 100.0 * again as f64 / sent.max(1) as f64;
        (again >= RETRANSMISSIONS_MIN && percent >= LOSSY_PERCENT && !peer.is_calm).then(|| {
            format!("{again} of {sent} TCP segments ({percent:.0} %) were retransmitted in the last minute")
        })
    });
    evidence.extend(cluster.by_link(|report, peer| {
        let losses = peer.recent_contact_losses;
        (losses >= CONTACT_LOSSES_MIN && !peer.is_calm && !is_too_far(report, peer))
            .then(|| format!("contact was lost {} in the last minute", count(losses, "time")))
    }));
    let next = "Find the loss with `mtr HOST` and `ip -s link`. If there is none, a machine is overloaded (`top -H`): relieve it, or raise `election_base_ms` under [timing].";
    Warning.finding("lossy_link", "Links lose packets or keep breaking", evidence, next)
}

pub(super) fn clocks(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.links().filter_map(|(report, peer)| {
        let offset = peer.clock_offset_ms.filter(|offset| offset.unsigned_abs() > CLOCK_TOLERANCE_MS)?;
        // Delayed heartbeats make a clock look behind, never ahead: where both ends report, the one that sees "ahead" counts.
        let side = if offset > 0 {
            "ahead of"
        } else {
            cluster.report_of(peer.node).is_none().then_some("behind")?
        };
        Some(format!(
            "the clock of node {} is {} {side} that of node {}",
            peer.node,
            time(offset.unsigned_abs() as f64),
            report.node
        ))
    });
    Warning.finding(
        "clock",
        "Clocks disagree: the cluster takes a wrong time if all nodes start while a majority is off",
        evidence.collect(),
        CLOCK_REMEDY,
    )
}

pub(super) fn clock_step(cluster: &Cluster) -> Option<Finding> {
    Warning.finding(
        "clock_step",
        "A system clock differs from the cluster's time: if the clock is right, absolute expiry times are off",
        cluster.by_node(|report| system_clock_problem(&report.clock)),
        format!(
            "{CLOCK_REMEDY} Do not stop all nodes while their clocks are wrong. If the clocks are right, run {}.",
            cluster.command("cluster correct-time")
        ),
    )
}

pub(super) fn groups_ahead(cluster: &Cluster) -> Option<Finding> {
    Critical.finding(
        "groups_ahead",
        "Groups have run ahead in time: their keys do not expire, and absolute expiry times come too early",
        cluster.by_node(|report| group_problem(&report.clock)),
        format!("{CLOCK_REMEDY} When the clocks are right, run {}.", cluster.command("cluster correct-time")),
    )
}
