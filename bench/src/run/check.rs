//! The data check after a run: all nodes must have applied the same entries, including every acknowledged one.

use std::time::Duration;

use anyhow::Result;
use futures_lite::future::block_on;
use logdrive::core::GroupStatus;
use logdrive_shard::GroupId;

use super::members::{FinalState, Members};
use super::node::BenchNode;
use super::placement::Placement;
use crate::clock;
use crate::format::{count, plural};
use crate::load::recorder::RunTotals;
use crate::report::CheckReport;

/// How long followers may take to apply the last commits after the load ends.
const CATCH_UP_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(5);
/// The maximum number of differing groups listed in the message.
const NAMED_MAX: usize = 5;

/// Write outcomes that the clients saw over the whole run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteCounts {
    pub(crate) acknowledged: u64,
    /// Writes that may or may not have been applied.
    pub(crate) unknown: u64,
}

impl WriteCounts {
    pub(crate) fn add(&mut self, totals: &RunTotals) {
        self.acknowledged += totals.acknowledged;
        self.unknown += totals.refused.unknown;
    }
}

/// Waits for the followers, then compares the nodes from number `first_node` on with each other and with the clients' counts. Also
/// returns a group that differs.
pub(super) fn check(
    members: &mut dyn Members,
    first_node: usize,
    placement: Placement,
    write_counts: WriteCounts,
) -> Result<(CheckReport, Option<GroupId>)> {
    let (start, groups) = (clock::now_nanos(), placement.groups);
    let (mut pending, mut before): (Vec<GroupId>, _) = ((1..=groups).map(GroupId).collect(), None);
    loop {
        let mut counts: Vec<Option<u64>> = members.samples()?.iter().map(|node| node.applied).collect();
        if placement.is_partial() {
            let all = counts.iter().copied().sum::<Option<u64>>().filter(|_| first_node == 1);
            counts = vec![all.map(|all| all / u64::from(placement.replicas)); placement.replicas as usize];
        }
        // Require the same counts twice: an entry with an unknown outcome may still be in flight.
        let is_quiet = before.replace(counts.clone()).as_ref() == Some(&counts);
        let is_late = clock::since(start) > CATCH_UP_MAX;
        if is_late || is_quiet && judge(&counts, first_node, groups, &[], write_counts).ok {
            // A new leader's empty entry may still be replicating while the nodes are queried, so groups that differ are queried
            // again. The digest covers only client entries.
            let differences = differences(&pending, &members.final_states(&pending)?);
            pending = differences.iter().map(|difference| difference.group).collect();
            if is_late || pending.is_empty() {
                return Ok((
                    judge(&counts, first_node, groups, &differences, write_counts),
                    pending.first().copied(),
                ));
            }
        }
        std::thread::sleep(POLL);
    }
}

/// A group that differs between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Difference {
    group: GroupId,
    in_index: bool,
    in_digest: bool,
}

/// `ends[node][n]` is the final state of `groups[n]` on that node.
fn differences(groups: &[GroupId], ends: &[Vec<FinalState>]) -> Vec<Difference> {
    let differs = |n: usize, of: fn((u64, u64)) -> u64| {
        let mut values = ends.iter().filter_map(|node| node.get(n).copied().flatten()).map(of);
        values.next().is_some_and(|first| values.any(|value| value != first))
    };
    groups
        .iter()
        .enumerate()
        .map(|(n, &group)| Difference {
            group,
            in_index: differs(n, |end| end.0),
            in_digest: differs(n, |end| end.1),
        })
        .filter(|d| d.in_index || d.in_digest)
        .collect()
}

/// A group's status on every node, to help diagnose a failed check.
pub(super) fn describe(nodes: &[BenchNode], group: GroupId) -> String {
    let mut text = format!("; group {group}:");
    for (node, BenchNode { engine, .. }) in nodes.iter().enumerate() {
        let status = engine.group(group).and_then(|group| block_on(group.status()));
        let one = match status {
            Ok(GroupStatus { raft, applied, .. }) => format!(
                "{:?} of term {}, leader {}, commit {}, durable {}, last {}, applied {applied}",
                raft.role, raft.term, raft.leader, raft.commit, raft.durable, raft.last
            ),
            Err(error) => error.to_string(),
        };
        text.push_str(&format!(" node {}: {one};", node + 1));
    }
    text
}

/// `counts` holds the number of entries that each node applied, starting with `first_node`. A node that caught up by snapshot
/// has no count and is checked by its digests alone.
fn judge(
    counts: &[Option<u64>],
    first_node: usize,
    groups: u64,
    differences: &[Difference],
    write_counts: WriteCounts,
) -> CheckReport {
    let mut faults = Vec::new();
    let most = counts.iter().copied().max().flatten();
    let found: Vec<u64> = counts.iter().filter_map(|count| count.or(most)).collect();
    for (node, &entries) in (first_node..).zip(&found) {
        if entries < write_counts.acknowledged {
            let lost = count((write_counts.acknowledged - entries) as f64);
            faults.push(format!("node {node} lacks {lost} of the acknowledged entries"));
        }
        if entries > write_counts.acknowledged + write_counts.unknown {
            faults.push(format!(
                "node {node} applied {} entries, more than the {} that clients sent",
                count(entries as f64),
                count((write_counts.acknowledged + write_counts.unknown) as f64)
            ));
        }
    }
    let mut name = |what: &str, differs: fn(&Difference) -> bool| {
        let differ: Vec<&Difference> = differences.iter().filter(|d| differs(d)).collect();
        if differ.is_empty() {
            return;
        }
        let named: Vec<String> = differ.iter().take(NAMED_MAX).map(|d| d.group.to_string()).collect();
        let more = if differ.len() > NAMED_MAX { ", ..." } else { "" };
        let (differ, groups) = (count(differ.len() as f64), plural(groups, "group"));
        faults.push(format!(
            "{differ} of {groups} differ between nodes in {what} (group {}{more})",
            named.join(", ")
        ));
    };
    name("their applied index", |d| d.in_index);
    name("the digest of their state", |d| d.in_digest);
    let ok = faults.is_empty();
    let message = if ok && found.is_empty() {
        "all nodes have equal indexes and digests; entries were not counted, because a node restarted, failed or caught up by snapshot"
            .to_owned()
    } else if ok {
        let unknown = match write_counts.unknown {
            0 => String::new(),
            unknown => format!(", {} had an unknown outcome", count(unknown as f64)),
        };
        format!(
            "{} applied the same {} entries (indexes and digests match in {}); {} were \
             acknowledged{unknown}",
            plural(found.len() as u64, "node"),
            count(found.first().copied().unwrap_or(0) as f64),
            plural(groups, "group"),
            count(write_counts.acknowledged as f64)
        )
    } else {
        faults.join("; ")
    };
    CheckReport { ok, message, acknowledged: write_counts.acknowledged, found }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITES: WriteCounts = WriteCounts { acknowledged: 10, unknown: 2 };

    #[test]
    fn check_passes_when_nodes_match_acknowledged_writes() {
        for found in [10, 11, 12] {
            let report = judge(&[found; 3].map(Some), 1, 2, &[], WRITES);
            assert!(report.ok, "{}", report.message);
            assert!(
                report.message.contains("3 nodes") && report.message.contains("unknown"),
                "{}",
                report.message
            );
        }
    }

    #[test]
    fn check_fails_on_lost_or_extra_entries() {
        let lost = judge(&[10, 9, 10].map(Some), 1, 2, &[], WRITES);
        assert!(!lost.ok && lost.message.contains("node 2 lacks 1 "), "{}", lost.message);
        let invented = judge(&[13, 13, 13].map(Some), 1, 2, &[], WRITES);
        assert!(!invented.ok && invented.message.contains("more than the 12"), "{}", invented.message);
    }

    #[test]
    fn check_skips_count_of_node_restored_from_snapshot() {
        assert!(judge(&[Some(10), None], 1, 2, &[], WRITES).ok);
        assert!(!judge(&[Some(9), None], 1, 2, &[], WRITES).ok);
    }

    #[test]
    fn check_reports_diverged_groups() {
        let groups = [GroupId(1), GroupId(2)];
        let ends = [[Some((5, 50)), Some((6, 60))], [None, Some((6, 60))], [Some((5, 50)), Some((6, 61))]]
            .map(Vec::from);
        assert!(differences(&groups, &ends[..2]).is_empty());
        let found = differences(&groups, &ends);
        assert_eq!(found, [Difference { group: GroupId(2), in_index: false, in_digest: true }]);
        let report = judge(&[10; 3].map(Some), 1, 2, &found, WRITES);
        assert!(!report.ok, "{}", report.message);
        assert!(
            report.message.contains("1 of 2 groups differ between nodes in the digest"),
            "{}",
            report.message
        );
        assert!(
            report.message.contains("(group 2)") && !report.message.contains("index"),
            "{}",
            report.message
        );
    }
}
