//! May this node be stopped now? The answer of `logdrive node can-stop` and of `/can-stop`.
//!
//! It may if each group that it votes in keeps a majority of voters that work, have caught up and reach one of their number. Whatever
//! cannot be known counts against it.

use std::collections::BTreeMap;

use serde::Serialize;

use super::report::{Quorum, Report};
use super::{Answer, Cluster, Node, fitness, named, shortened};
use crate::base::output::{count, printable};

#[derive(Debug, Serialize)]
pub struct Verdict {
    pub node: u32,
    pub can_stop: bool,
    pub reasons: Vec<String>,
}

impl Verdict {
    pub fn text(&self) -> String {
        let answer = if self.can_stop { "can be stopped" } else { "should not be stopped now" };
        let head = format!("node {} {answer}", self.node);
        self.reasons.iter().fold(head, |text, reason| text + "\n  - " + &printable(reason))
    }
}

pub fn judge(cluster: &Cluster, node: u32) -> Verdict {
    let limit = fitness::backlog_max(cluster.reports());
    let others = cluster.nodes.iter().filter(|other| other.node != node);
    // Only a restart ends a stuck call, so stuck nodes must not wait for each other. They still vote.
    let stuck =
        |node| cluster.report_of(node)?.groups.stuck_calls.first().map(|call| format!("stuck in {call}"));
    let why = |other: &Node| {
        unfitness(cluster, other, limit).or_else(|| stuck(other.node).filter(|_| stuck(node).is_none()))
    };
    let unfit = others.filter_map(|other| Some((other.node, why(other)?))).collect();
    let stop = Stop { cluster, node, unfit };
    let mut reasons = stop.unknowns();
    for leader in stop.reports() {
        let quorums = leader.groups.quorums.clone().unwrap_or_else(|| older_quorums(leader));
        reasons.extend(quorums.iter().filter_map(|quorum| stop.loss(leader.node, quorum)));
        // Any node may be an outgoing voter. While all of them work, a joint configuration ends at once.
        if leader.groups.quorums.is_none() && !quorums.is_empty() && !stop.unfit.is_empty() {
            reasons.push(format!(
                "node {} runs an older version, which does not report joint configurations, so all other nodes must work",
                leader.node
            ));
        }
    }
    let can_stop = reasons.is_empty();
    let causes = stop.unfit.iter().filter(|_| !can_stop).map(|(node, why)| format!("node {node} is {why}"));
    Verdict { node, can_stop, reasons: shortened(causes.chain(reasons).collect()) }
}

/// Why no group can rely on a node.
fn unfitness(cluster: &Cluster, node: &Node, limit: u64) -> Option<String> {
    let report = match &node.answer {
        Answer::Report(report) if report.cores_silent == 0 => report,
        Answer::Report(_) => return Some("stalled: a core does not answer".to_owned()),
        Answer::Error(error) => return Some(format!("unreachable: {error}")),
        Answer::Unasked(why) => return Some(format!("not reporting: {why}")),
    };
    let mut older = cluster.reports().filter(|leader| leader.groups.quorums.is_none());
    fitness::fault(report)
        .or_else(|| fitness::problem(report))
        .or_else(|| {
            let groups = Some(report.groups.quarantined).filter(|groups| *groups > 0)?;
            Some(format!("quarantined: it cannot serve {}", count(groups, "group")))
        })
        .or_else(|| fitness::backlog(report, limit))
        .or_else(|| {
            let leader = older
                .find(|leader| report.groups.leaderless > 0 || fitness::is_behind(leader, node.node, limit));
            leader.map(|_| "behind: it does not keep up with all its leaders".to_owned())
        })
}

/// What an older version reports of the groups that it leads.
fn older_quorums(Report { node, groups, placement, .. }: &Report) -> Vec<Quorum> {
    let led = groups.voter_sets.iter().filter(|set| groups.leading > 0 && set.led != Some(0));
    let catalog = placement.iter().filter(|overview| overview.leader == *node);
    led.map(|set| Quorum {
        voters: set.voters.clone(),
        groups: set.led.unwrap_or(set.groups),
        ..Quorum::default()
    })
    .chain(catalog.map(|it| Quorum { voters: it.voters.clone(), is_catalog: true, ..Quorum::default() }))
    .collect()
}

/// The cluster without one node.
struct Stop<'a> {
    cluster: &'a Cluster,
    node: u32,
    /// The other nodes that no group can rely on, and why.
    unfit: BTreeMap<u32, String>,
}

impl Stop<'_> {
    fn reports(&self) -> impl Iterator<Item = &Report> {
        self.cluster.nodes.iter().filter_map(Node::report)
    }

    /// Only a leader's configuration is current, so a group without one may need any node.
    fn unknowns(&self) -> Vec<String> {
        // A leader that renews its term counts as leading, but cannot say who keeps up.
        let led_by = |report: &Report| match &report.groups.quorums {
            Some(all) => {
                all.iter().filter(|it| !it.is_catalog).map(|it| it.groups).fold(0, u64::saturating_add)
            }
            None => report.groups.leading,
        };
        let led = self.reports().map(led_by).fold(0, u64::saturating_add);
        // The total may not include a group that was just split off.
        let own =
            self.cluster.report_of(self.node).filter(|own| own.peers.iter().all(|peer| peer.in_contact));
        let unled = self.cluster.groups().saturating_sub(led).max(own.map_or(0, |own| own.groups.leaderless));
        let leads_catalog = |report: &Report| match &report.groups.quorums {
            Some(quorums) => quorums.iter().any(|quorum| quorum.is_catalog),
            None => report.placement.as_ref().is_some_and(|overview| overview.leader == report.node),
        };
        let mut reasons = Vec::new();
        if self.reports().next().is_none() {
            reasons.push("no node gives a report; `logdrive status` works with every version".to_owned());
        } else if unled > 0 {
            reasons.push(format!("no node reports that it leads {unled} of the groups"));
        }
        if self.reports().any(|report| report.has_catalog) && !self.reports().any(leads_catalog) {
            reasons.push("no node reports that it leads the catalog".to_owned());
        }
        reasons
    }

    /// Why these groups could not go on.
    fn loss(&self, leader: u32, quorum: &Quorum) -> Option<String> {
        let Quorum { voters, outgoing, behind, .. } = quorum;
        let votes = |node: &u32| voters.contains(node) || outgoing.contains(node);
        let counts =
            |node: &u32| *node != self.node && !self.unfit.contains_key(node) && !behind.contains(node);
        let left: Vec<&Report> = self.reports().filter(|it| votes(&it.node) && counts(&it.node)).collect();
        let are_enough = |is_there: &dyn Fn(&Report) -> bool| {
            [voters, outgoing].iter().all(|half| {
                half.is_empty()
                    || left.iter().filter(|it| half.contains(&it.node) && is_there(it)).count() * 2
                        > half.len()
            })
        };
        if !votes(&self.node) || left.iter().any(|next| are_enough(&|voter| reaches(voter, next.node))) {
            return None;
        }
        let groups = match quorum.group {
            _ if quorum.is_catalog => "the catalog".to_owned(),
            Some(group) if quorum.groups == 1 => format!("group {group}"),
            Some(group) => format!("{} groups, such as group {group},", quorum.groups),
            None => format!("{} led by node {leader}", count(quorum.groups, "group")),
        };
        let joint = if outgoing.is_empty() { String::new() } else { format!(" and of {}", named(outgoing)) };
        let why = match behind.is_empty() {
            _ if are_enough(&|_| true) => "; the others have no contact with each other".to_owned(),
            true => String::new(),
            false => format!("; not caught up: {}", named(behind)),
        };
        Some(format!("{groups} would lack a majority of {}{joint}{why}", named(voters)))
    }
}

fn reaches(from: &Report, to: u32) -> bool {
    from.node == to || from.peers.iter().any(|peer| peer.node == to && peer.in_contact)
}

#[cfg(test)]
mod tests {
    use super::super::report::{Peer, VoterSet};
    use super::*;

    /// Changes the reports, and the voters of the only group.
    type Change = fn(&mut [Report], &mut Quorum);

    /// The nodes of five that must stay. Node 1 leads a group on nodes 1 to 3.
    fn needed(change: Change) -> Vec<u32> {
        let mut reports = [1, 2, 3, 4, 5].map(|node| {
            let peer = |node| Peer { node, connected: true, in_contact: true, ..Peer::default() };
            let peers = (1..=5).filter(|other| *other != node).map(peer).collect();
            let mut report = Report { node, peers, ..Report::default() };
            (report.groups.total, report.groups.leading) = (1, u64::from(node == 1));
            report.groups.quorums = Some(Vec::new());
            report
        });
        let mut quorum = Quorum { voters: vec![1, 2, 3], groups: 1, ..Quorum::default() };
        change(&mut reports, &mut quorum);
        reports[0].groups.voter_sets =
            vec![VoterSet { voters: quorum.voters.clone(), groups: 1, led: Some(1) }];
        if let Some(quorums) = &mut reports[0].groups.quorums {
            quorums.push(quorum);
        }
        let nodes = reports.map(|it| Node::new(it.node, String::new(), Answer::Report(Box::new(it))));
        let cluster = Cluster::new(nodes.into(), "");
        (1..=5).filter(|node| !judge(&cluster, *node).can_stop).collect()
    }

    #[test]
    fn only_working_voters_count_towards_the_majority() {
        assert!(needed(|_, _| {}).is_empty());
        assert!(needed(|all, _| all[4].groups.damaged = 1).is_empty());
        assert!(needed(|_, it| (it.voters, it.behind) = (vec![1, 2, 3, 4, 5], vec![3])).is_empty());
        let faults: [Change; 9] = [
            |_, it| it.behind = vec![3],
            |_, it| it.voters = vec![1, 2],
            |all, _| all[2].groups.damaged = 1,
            |all, _| all[2].groups.catalog_damaged = true,
            |all, _| all[2].groups.apply_lag = 50_000,
            |all, _| all[2].storage.oldest_write_ms = 9_000.0,
            |all, _| all[2].storage.out_of_space = true,
            |all, _| all[2].groups.quarantined = 1,
            |all, _| all[2].stopping = true,
        ];
        assert_eq!(faults.map(needed), [[1, 2]; 9]);
    }

    #[test]
    fn stuck_nodes_may_stop_and_sound_ones_wait_for_them() {
        assert_eq!(
            needed(|all, _| all[1..3].iter_mut().for_each(|it| it.groups.stuck_calls.push("a query".into()))),
            [1]
        );
    }

    #[test]
    fn joint_configuration_needs_both_majorities() {
        assert!(needed(|_, it| it.outgoing = vec![1, 4, 5]).is_empty());
        assert_eq!(needed(|_, it| (it.outgoing, it.behind) = (vec![1, 4, 5], vec![5])), [1, 4]);
    }

    #[test]
    fn node_that_connects_the_others_must_stay() {
        assert_eq!(needed(|all, _| all[1..3].iter_mut().for_each(|it| it.peers[1].in_contact = false)), [1]);
    }

    #[test]
    fn catalog_and_leaderless_groups_count() {
        let catalog: Change = |all, _| {
            all[3].has_catalog = true;
            all[3].groups.quorums =
                Some(vec![Quorum { voters: vec![4, 5], is_catalog: true, ..Quorum::default() }]);
        };
        assert_eq!(needed(catalog), [4, 5]);
        assert_eq!(needed(|all, _| all[0].has_catalog = true).len(), 5);
        assert_eq!(needed(|all, _| all[0].groups.total = 2).len(), 5);
        assert_eq!(needed(|all, _| (all[0].groups.total, all[0].groups.leading) = (2, 2)).len(), 5);
    }

    #[test]
    fn leader_of_older_version_needs_all_other_nodes() {
        assert!(needed(|all, _| all[0].groups.quorums = None).is_empty());
        assert_eq!(needed(|all, it| (all[0].groups.quorums, it.voters) = (None, vec![1, 2])), [1, 2]);
        assert_eq!(
            needed(|all, _| (all[0].groups.quorums, all[0].peers[1].lag) = (None, 9_000)),
            [1, 2, 4, 5]
        );
    }
}
