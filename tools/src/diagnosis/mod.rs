//! Interprets the nodes' reports: the findings of `logdrive doctor` and the status page, and the checklist of `logdrive check`.
//!
//! `report` is what a node says about itself. The rules are pure functions of a [`Cluster`], by subject: `timing`, `network`,
//! `consensus`, `placement`, `resources`, `settings`. Causes come before their symptoms.

pub(crate) mod checklist;
pub(crate) mod clocks;
mod consensus;
mod network;
pub(crate) mod placement;
pub(crate) mod report;
mod resources;
mod settings;
#[cfg(test)]
mod tests;
mod timing;

use std::fmt::Display;

use serde::Serialize;

use self::report::{Peer, Report};
pub(crate) use timing::timing_warnings;

/// Lines of evidence in one finding; the rest are counted.
const EVIDENCE_MAX: usize = 16;

/// The outcome of requesting a node's report.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Answer {
    Report(Box<Report>),
    /// It did not answer.
    Error(String),
    /// The node may be healthy, but there is no way to get its report.
    Unasked(String),
}

impl Answer {
    /// The report that came from the address of `node`.
    pub(crate) fn of(cluster: Option<&str>, node: u32, report: Report) -> Answer {
        match report.node {
            _ if cluster.is_some_and(|ours| ours != report.cluster) => {
                Answer::Error(format!("a node of cluster {} answers at its address", report.cluster))
            }
            other if other != node => Answer::Error(format!("node {other} answers at its address")),
            _ => Answer::Report(Box::new(report)),
        }
    }
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Node {
    pub(crate) node: u32,
    /// Its client port.
    pub(crate) address: String,
    #[serde(flatten)]
    pub(crate) answer: Answer,
}

impl Node {
    /// The Redis client keeps only the text of TLS errors.
    fn has_expired_certificate(&self) -> bool {
        matches!(&self.answer, Answer::Error(error) if error.contains("certificate has expired"))
    }

    pub(crate) fn report(&self) -> Option<&Report> {
        match &self.answer {
            Answer::Report(report) => Some(report),
            _ => None,
        }
    }
}

/// The answers of all nodes.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    /// When they were asked, in seconds since 1970.
    unix_time: u64,
    /// What a command needs to log in to them, with a space before each option.
    login_options: &'static str,
}

impl Cluster {
    pub(crate) fn new(mut nodes: Vec<Node>, login_options: &'static str) -> Cluster {
        nodes.sort_by_key(|node| node.node);
        Cluster {
            nodes,
            login_options,
            unix_time: std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs()),
        }
    }

    pub(crate) fn reports(&self) -> impl Iterator<Item = &Report> {
        self.nodes.iter().filter_map(Node::report)
    }

    pub(crate) fn groups(&self) -> u64 {
        self.reports().map(|report| report.groups.total).max().unwrap_or(0)
    }

    /// A group counts as leaderless only if no node claims it and some node knows no leader for it, since an isolated node knows
    /// no leader even when one exists. For a node without a report, its peers say what it leads.
    pub(crate) fn groups_without_leader(&self) -> u64 {
        let seen =
            |node| self.links().filter(|(_, peer)| peer.node == node).map(|(_, peer)| peer.leading).max();
        let leading =
            |node: &Node| node.report().map(|report| report.groups.leading).or_else(|| seen(node.node));
        let led = self.nodes.iter().filter_map(leading).fold(0, u64::saturating_add);
        let missed = self.reports().map(|report| report.groups.leaderless).max().unwrap_or(0);
        let unclaimed = self.groups().saturating_sub(led);
        // A node misses only the leaders of its own groups.
        let sees_some = |Report { groups, has_catalog, .. }: &Report| {
            *has_catalog && groups.leading + groups.following + groups.campaigning < groups.total
        };
        if self.reports().all(sees_some) { unclaimed } else { missed.min(unclaimed) }
    }

    /// A command to paste, addressed to a node that answers.
    pub(crate) fn command(&self, words: impl Display) -> String {
        let address =
            self.nodes.iter().find(|node| node.report().is_some()).map_or("HOST:PORT", |node| &node.address);
        format!("`logdrive {words} --addr {address}{}`", self.login_options)
    }

    fn report_of(&self, node: u32) -> Option<&Report> {
        self.reports().find(|report| report.node == node)
    }

    /// Every node's view of every peer.
    fn links(&self) -> impl Iterator<Item = (&Report, &Peer)> {
        self.reports().flat_map(|report| report.peers.iter().map(move |peer| (report, peer)))
    }

    /// One line of evidence for each node for which `say` returns something.
    fn by_node<T: Display>(&self, say: impl Fn(&Report) -> Option<T>) -> Vec<String> {
        self.reports().filter_map(|report| Some(format!("node {}: {}", report.node, say(report)?))).collect()
    }

    /// The same for each direction of each link.
    fn by_link<T: Display>(&self, say: impl Fn(&Report, &Peer) -> Option<T>) -> Vec<String> {
        self.links()
            .filter_map(|(report, peer)| {
                Some(format!("node {} to node {}: {}", report.node, peer.node, say(report, peer)?))
            })
            .collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// Requests fail, or a copy of the data is out of service.
    Critical,
    /// It works, but needs attention.
    Warning,
    /// Nothing is wrong.
    Note,
}

/// Something that is wrong, how we know, and what to do.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    /// A stable name, for scripts.
    pub(crate) code: &'static str,
    pub(crate) summary: String,
    pub(crate) evidence: Vec<String>,
    pub(crate) next: String,
}

impl Severity {
    /// A finding of this severity; `None` without evidence.
    pub(crate) fn finding(
        self,
        code: &'static str,
        summary: impl Display,
        evidence: Vec<String>,
        next: impl Display,
    ) -> Option<Finding> {
        (!evidence.is_empty()).then(|| Finding {
            severity: self,
            code,
            summary: summary.to_string(),
            evidence: shortened(evidence),
            next: next.to_string(),
        })
    }
}

type Rule = fn(&Cluster) -> Option<Finding>;

/// All findings, the most severe first.
pub(crate) fn diagnose(cluster: &Cluster) -> Vec<Finding> {
    let rules = [
        timing::RULES,
        network::RULES,
        resources::RULES,
        settings::RULES,
        consensus::RULES,
        placement::RULES,
    ];
    let mut findings: Vec<Finding> = rules.into_iter().flatten().filter_map(|rule| rule(cluster)).collect();
    findings.sort_by_key(|finding| finding.severity);
    findings
}

/// Maps each item on a thread of its own: a node that hangs delays no other.
pub(crate) fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    map: impl Fn(I) -> T + Sync,
) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items
            .into_iter()
            .filter_map(|item| std::thread::Builder::new().spawn_scoped(scope, || map(item)).ok())
            .collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).collect()
    })
}

fn shortened(mut evidence: Vec<String>) -> Vec<String> {
    if evidence.len() > EVIDENCE_MAX {
        let rest = evidence.split_off(EVIDENCE_MAX - 1);
        evidence.push(format!("and {} more", rest.len()));
    }
    evidence
}

/// "node 1", "nodes 1, 2".
fn named(nodes: &[u32]) -> String {
    let numbers: Vec<String> = nodes.iter().map(u32::to_string).collect();
    format!("node{} {}", if nodes.len() == 1 { "" } else { "s" }, numbers.join(", "))
}

/// Formats milliseconds with a sensible precision.
fn time(millis: f64) -> String {
    match millis.abs() {
        ..10.0 => format!("{millis:.1} ms"),
        ..10_000.0 => format!("{millis:.0} ms"),
        _ => format!("{:.0} s", millis / 1e3),
    }
}
