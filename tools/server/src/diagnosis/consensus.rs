//! Rules about leaders, elections and the progress of groups.

use super::Severity::{Critical, Note, Warning};
use super::fitness::backlog_max;
use super::{Cluster, Finding, Rule, named, regions, timing};
use crate::base::output::{count, listed};
use crate::diagnosis::report::{RefusedVotes, Report};

pub(super) const RULES: &[Rule] = &[
    left_out,
    awaits_recovery,
    no_leader,
    stopped,
    stuck,
    leader_unheard,
    catching_up,
    elections,
    lag,
    backlog,
    drained,
    paused,
];

/// More entries than even a busy node has in flight.
const LAG_ENTRIES_MAX: u64 = 100_000;

fn left_out(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report| report.left_out.then_some("takes no writes, and keeps its data"));
    let next = "Send clients to the nodes that took part. Do not add these to them: see \"Nodes that were left out\" in docs/operate/backup.md.";
    Critical.finding(
        "left_out",
        "A recovery has continued the cluster without some nodes",
        evidence,
        next.to_owned(),
    )
}

fn paused(cluster: &Cluster) -> Option<Finding> {
    let overview = cluster
        .reports()
        .filter_map(|report| report.placement.as_ref())
        .find(|overview| overview.is_paused)?;
    let evidence =
        vec!["the cluster splits, merges and moves no group by itself, and replaces no lost node".to_owned()];
    Note.finding(
        "placement_paused",
        "Automatic placement is paused",
        evidence,
        super::waits::unpause(overview, &cluster.command("rebalance --unpause")),
    )
}

fn refounding(cluster: &Cluster) -> u64 {
    cluster.reports().map(|report| report.groups.refounding).sum()
}

fn awaits_recovery(cluster: &Cluster) -> Option<Finding> {
    let evidence =
        cluster.by_node(|report| report.awaits_recovery.then_some("was started with --from-copies"));
    let next = format!(
        "Start the other copies under the same name, then run {}. Name any node without a copy with --lost.",
        cluster.command("recover")
    );
    Critical.finding(
        "awaits_recovery",
        "The cluster was started from copies, and is not recovered yet",
        evidence,
        next,
    )
}

/// The way out for groups without a leader, if waiting or starting nodes may not be enough.
fn recovery_advice(cluster: &Cluster) -> String {
    let silent = cluster.nodes.iter().filter(|node| node.view().is_none() && !cluster.is_heard(node.node));
    let silent: Vec<u32> = silent.map(|node| node.node).collect();
    if cluster.reports().any(|report| report.awaits_recovery) || refounding(cluster) > 0 {
        String::new()
    } else if !silent.is_empty() {
        let command = cluster.command(format_args!("recover --lost {}", listed(&silent)));
        let has_regions = cluster.links().any(|(_, peer)| peer.region.is_some());
        let warning = if has_regions {
            " A region that is only cut off goes on taking writes, so first make sure that it is not."
        } else {
            ""
        };
        format!(
            " If {} will never return, {command} continues without them, and may lose writes.{warning}",
            named(&silent)
        )
    } else if cluster.reports().count() == cluster.nodes.len() {
        format!(
            " If they stay without a leader although all nodes run, {} shows a way back.",
            cluster.command("recover --dry-run")
        )
    } else {
        String::new()
    }
}

fn no_leader(cluster: &Cluster) -> Option<Finding> {
    let leaderless = Some(cluster.groups_without_leader()).filter(|groups| *groups > 0)?;
    let mut evidence = cluster.by_node(|report| {
        let groups = Some(report.groups.leaderless).filter(|groups| *groups > 0)?;
        let why = missing_majority(report).unwrap_or_else(|| {
            format!("it reaches a majority and campaigns in {}", report.groups.campaigning)
        });
        Some(format!("knows no leader for {}; {why}", count(groups, "group")))
    });
    if evidence.is_empty() {
        evidence.push(
            "no reachable node leads them or misses their leader: all their replicas may be down".to_owned(),
        );
    }
    evidence.extend(cluster.by_node(|report| {
        let groups = Some(report.groups.refounding).filter(|groups| *groups > 0)?;
        Some(format!(
            "still applies the entries and writes the first snapshots of {}",
            count(groups, "group")
        ))
    }));
    let is_cut = regions::is_cut(cluster);
    evidence.extend(refusals(cluster).into_iter().filter(|_| !is_cut));
    // A node that is cut off also misses the leaders that exist, so the one that misses the fewest knows best.
    let missed = |it: &Report| Some((it.groups.leaderless, it.groups.first_leaderless?, it.node));
    let details = match cluster.reports().filter_map(missed).min() {
        Some((_, group, node)) => {
            cluster.command(format_args!("group show {group} --node {node}"))
                + " shows the history of one group"
        }
        None => cluster.command("group list") + " shows the groups",
    };
    let advice = if cluster.reports().any(|report| report.awaits_recovery) {
        "Recover the copies first."
    } else if refounding(cluster) > 0 {
        "Wait: they are still being restored or recovered. Start any node that is down."
    } else if has_removed_voters(cluster) {
        "Voters were removed by a recovery that has not finished: repeat `logdrive recover`."
    } else if timing::impossible(cluster).is_some() {
        "Correct the timing first."
    } else if is_cut {
        "A group with most of its voters beyond the cut has no leader here until the regions are in contact again."
    } else if lacks_voters(cluster) {
        "Reconnect a majority of the voters; they will elect leaders automatically."
    } else {
        "An election takes a few seconds: check again."
    };
    let next = format!("{advice} {details}.{}", recovery_advice(cluster));
    Critical.finding(
        "no_leader",
        format!("No leader in {leaderless} of {}", count(cluster.groups(), "group")),
        evidence,
        next,
    )
}

/// Whether no election can help. A node that misses no leader says nothing about that, because it may not have those groups.
fn lacks_voters(cluster: &Cluster) -> bool {
    let mut missing = cluster.reports().filter(|report| report.groups.leaderless > 0);
    cluster.links().any(|(_, peer)| !peer.in_contact) && missing.all(|it| missing_majority(it).is_some())
}

/// Only a recovery removes a node that is still a voter.
fn has_removed_voters(cluster: &Cluster) -> bool {
    cluster.voter_sets().into_keys().flatten().any(|voter| cluster.removed.contains(voter))
}

/// Explains why a node cannot win an election, if it reaches too few voters.
fn missing_majority(report: &Report) -> Option<String> {
    let in_contact = |voter: u32| {
        voter == report.node || report.peers.iter().any(|peer| peer.node == voter && peer.in_contact)
    };
    report.groups.voter_sets.iter().find_map(|set| {
        let missing: Vec<u32> = set.voters.iter().copied().filter(|voter| !in_contact(*voter)).collect();
        let voters = set.voters.len();
        (missing.len() * 2 >= voters).then(|| {
            format!(
                "a leader needs {} of {voters} voters, and it has no contact with {}",
                voters / 2 + 1,
                named(&missing)
            )
        })
    })
}

/// The refused votes, newest first.
fn refusals(cluster: &Cluster) -> Vec<String> {
    let mut all: Vec<_> = cluster
        .reports()
        .flat_map(|report| report.elections.refused_votes.iter().map(|it| (report.node, it)))
        .collect();
    all.sort_by_key(|(_, refused)| refused.age_s);
    let line = |(voter, refused): (u32, &RefusedVotes)| {
        let RefusedVotes { candidate, group, age_s, .. } = refused;
        let why = match refused.reason.as_str() {
            "has_leader" => "it is still in contact with a leader",
            "lease" => "a leader's lease may still be valid",
            "old_term" => "the candidate's term is out of date",
            "already_voted" => "it has voted for another node",
            "log_behind" => "the candidate's log lacks entries",
            "state_in_doubt" => "its disk may have lost its last vote",
            other => other,
        };
        format!(
            "node {voter} refused node {candidate} its vote because {why} ({}, last {age_s} s ago in group {group})",
            count(refused.count, "time")
        )
    };
    all.into_iter().map(line).collect()
}

fn stopped(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { groups, .. }| {
        (groups.stopped > 0)
            .then(|| format!("{}: {}", count(groups.stopped, "group"), by_reason(&groups.stopped_at)))
    });
    let next = format!(
        "A full or damaged store resumes by itself when it has room, or a peer has refilled it. After another error of the \
         store, fix its cause and restart the node. After a panic, install a version that can apply \
         the entry, one node at a time. If the process died at the entry, do that or add memory, and restart. {} has the details.",
        cluster.command("group show GROUP")
    );
    Critical.finding(
        "group_stopped",
        "Groups have stopped at an entry that they cannot apply",
        evidence,
        next,
    )
}

fn stuck(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { groups, .. }| {
        (groups.stuck > 0)
            .then(|| format!("{}: {}", count(groups.stuck, "group"), groups.stuck_calls.join("; ")))
    });
    let next = "Wait if the call is only slow, and check the store's disk. For a query that never returns, stop the client that sends it, \
                and restart these nodes one at a time. A command runs again after a restart, so first install a version in which it returns.";
    Critical.finding("call_stuck", "Calls of the state machine do not return", evidence, next)
}

/// Names each reason once, with its first entry: a full store stops all groups for the same one.
fn by_reason(failures: &[String]) -> String {
    let mut reasons: Vec<(&str, &str, u64)> = Vec::new();
    for failure in failures {
        let reason = failure.split_once(": ").map_or(failure.as_str(), |(_, reason)| reason);
        match reasons.iter_mut().find(|known| known.0 == reason) {
            Some((_, _, others)) => *others += 1,
            None => reasons.push((reason, failure, 0)),
        }
    }
    let line = |(_, first, others): (&str, &str, u64)| match others {
        0 => first.to_owned(),
        _ => format!("{first} (and other groups for the same reason)"),
    };
    reasons.into_iter().map(line).collect::<Vec<_>>().join("; ")
}

/// `no_leader` covers groups that have no leader at all.
fn leader_unheard(cluster: &Cluster) -> Option<Finding> {
    let are_all_led = cluster.groups_without_leader() == 0;
    let evidence = cluster.by_node(|Report { groups, .. }| {
        (are_all_led && groups.leaderless > 0)
            .then(|| format!("does not hear the leaders of {}", count(groups.leaderless, "group")))
    });
    let next = format!(
        "Do not stop another node. This is normal for a moment after a start. If it lasts, {} shows that node's view.",
        cluster.command("group show all --node NODE")
    );
    Warning.finding("leader_unheard", "A member does not take part in its groups", evidence, next)
}

fn catching_up(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.links().filter(|(_, peer)| peer.catching_up > 0).map(|(leader, peer)| {
        let groups = count(peer.catching_up, "group");
        format!("node {}: needs snapshots of {groups} that node {} leads", peer.node, leader.node)
    });
    let next =
        format!("Do not stop another node. {} shows the transfers.", cluster.command("group show GROUP"));
    Warning.finding(
        "catching_up",
        "A voter is behind the start of its leader's log",
        evidence.collect(),
        next,
    )
}

fn elections(cluster: &Cluster) -> Option<Finding> {
    let campaigns =
        cluster.reports().map(|report| report.elections.recent_unplanned).fold(0, u64::saturating_add);
    // One failover costs a campaign or two for each group that the lost node led.
    if campaigns / 2 <= cluster.groups().max(2) || cluster.reports().all(|report| report.elections.is_calm) {
        return None;
    }
    let mut evidence = cluster.by_node(|report| {
        Some(format!("{} in the last minute", count(report.elections.recent_unplanned, "unplanned campaign")))
    });
    evidence.extend(refusals(cluster));
    let next = format!(
        "Look for restarts, stalled disks and overloaded machines. {} compares the timing with the network.",
        cluster.command("check")
    );
    Warning.finding("elections", "Leaders keep changing", evidence, next)
}

fn lag(cluster: &Cluster) -> Option<Finding> {
    let mut evidence = cluster.by_link(|_, peer| {
        (peer.connected && peer.lag > LAG_ENTRIES_MAX)
            .then(|| format!("{} committed entries are not confirmed", peer.lag))
    });
    evidence.extend(cluster.by_node(|Report { groups, .. }| {
        (groups.apply_lag > LAG_ENTRIES_MAX)
            .then(|| format!("{} committed entries are not applied", groups.apply_lag))
    }));
    let next = "This is normal after a restart. If the number does not fall, check the node's disk (`iostat -x 1`) and CPU (`top -H`).";
    Warning.finding("lag", "A node is far behind", evidence, next)
}

fn backlog(cluster: &Cluster) -> Option<Finding> {
    let limit = backlog_max(cluster.reports());
    let evidence = cluster.by_node(|Report { groups, .. }| {
        (groups.apply_lag > limit && groups.stopped == 0)
            .then(|| format!("{} committed entries are not applied", groups.apply_lag))
    });
    let next = "Wait while the number falls, as after a restart or a change of `store.engine`. If it does not, check the node's log, disk and memory.";
    Warning.finding(
        "apply_backlog",
        "A node has a backlog of entries, and may answer with -BUSY",
        evidence,
        next,
    )
}

fn drained(cluster: &Cluster) -> Option<Finding> {
    let first = cluster.reports().find(|report| report.draining)?.node;
    let evidence = cluster.by_node(|report| {
        report.draining.then(|| format!("leads {}", count(report.groups.leading, "group")))
    });
    Note.finding(
        "drained",
        "A node is drained",
        evidence,
        format!("After the maintenance, run {}.", cluster.command(format_args!("node drain {first} --undo"))),
    )
}
