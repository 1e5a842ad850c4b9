//! Interprets the nodes' reports: the findings of `logdrive status`, `logdrive doctor` and the status page, and the checklist of `logdrive check`.
//!
//! `report` is what a node says about itself. The rules are pure functions of a [`Cluster`], by subject: `timing`, `regions`, `network`,
//! `consensus`, `placement`, `resources`, `collections`, `feeds`, `settings`. Causes come before their symptoms. `fitness` says whether one node does its work,
//! and `stop` whether the others can do without it.

pub mod checklist;
pub mod clocks;
mod collections;
mod consensus;
mod doubt;
pub mod feeds;
pub mod fitness;
mod network;
pub mod placement;
pub(crate) mod regions;
pub mod report;
mod resources;
mod settings;
pub mod stop;
#[cfg(test)]
mod tests;
mod timing;
pub mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display, Write as _};

use serde::Serialize;

use self::report::{Peer, Report};
use crate::base::output::printable;
use crate::base::product::{Keyspace, Product};
pub use network::is_link_calm;
pub use resources::{SLOW_WRITE_MS, divergence};
pub use settings::{CERTIFICATE_REMEDY, expired_certificate};
pub use timing::timing_warnings;

/// Lines of evidence in one finding; the rest are counted.
const EVIDENCE_MAX: usize = 16;

/// The warnings that mean that a copy of the data is missing or cannot be relied on. See [`Finding::is_unhealthy`].
const DEGRADED: [&str; 8] = [
    "apply_backlog",
    "node_unreachable",
    "no_contact",
    "leader_unheard",
    "catching_up",
    "under_replicated",
    "damage_found",
    "store_damaged",
];

const AT_ITS_ADDRESS: &str = "answers at its address";

/// The outcome of requesting a node's report.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    Report(Box<Report>),
    /// It did not answer.
    Error(String),
    /// The node may be healthy, but there is no way to get its report.
    Unasked(String),
}

impl Answer {
    /// The report that came from the address of `node`.
    pub fn of(cluster: Option<&str>, node: u32, report: Report) -> Answer {
        match report.node {
            _ if cluster.is_some_and(|ours| ours != report.cluster) => {
                Answer::Error(format!("a node of cluster {} {AT_ITS_ADDRESS}", report.cluster))
            }
            other if other != node => Answer::Error(format!("node {other} {AT_ITS_ADDRESS}")),
            _ => Answer::Report(Box::new(report)),
        }
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Node {
    pub node: u32,
    /// Its client port.
    pub address: String,
    #[serde(flatten)]
    pub answer: Answer,
    /// If it gives no report: the little that its `LOGDRIVE STATUS` says about groups, peers and the log.
    #[serde(skip)]
    pub outline: Option<Box<Report>>,
}

impl Node {
    pub fn new(node: u32, address: String, answer: Answer) -> Node {
        Node { node, address, answer, outline: None }
    }

    /// Its report, or else its outline.
    fn view(&self) -> Option<&Report> {
        self.report().or(self.outline.as_deref())
    }

    /// Whether another node answers at its address.
    fn is_displaced(&self) -> bool {
        matches!(&self.answer, Answer::Error(error) if error.ends_with(AT_ITS_ADDRESS))
    }

    /// The Redis client keeps only the text of TLS errors.
    fn has_expired_certificate(&self) -> bool {
        matches!(&self.answer, Answer::Error(error) if error.contains("certificate has expired"))
    }

    pub fn report(&self) -> Option<&Report> {
        match &self.answer {
            Answer::Report(report) => Some(report),
            _ => None,
        }
    }
}

/// The answers of all nodes.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// Nodes that answer although they were removed. What they say about the cluster is out of date.
    pub strays: Vec<Node>,
    /// All that any node knows to be removed.
    removed: BTreeSet<u32>,
    /// When they were asked, in seconds since 1970.
    unix_time: u64,
    /// What a command needs to log in to them, with a space before each option.
    login_options: &'static str,
}

impl Cluster {
    /// The cluster consists of these nodes, less the removed ones, plus every other voter of a group.
    pub fn new(nodes: Vec<Node>, login_options: &'static str) -> Cluster {
        let removed: BTreeSet<u32> =
            nodes.iter().filter_map(Node::report).flat_map(|it| it.removed.clone()).collect();
        let (mut strays, nodes): (Vec<_>, _) =
            nodes.into_iter().partition(|node| removed.contains(&node.node));
        strays.retain(|node| node.view().is_some());
        let unix_time = std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        let mut cluster = Cluster { nodes, strays, removed, login_options, unix_time };
        let voters: BTreeSet<u32> = cluster.voter_sets().into_keys().flatten().copied().collect();
        for voter in &voters - &cluster.removed {
            if cluster.nodes.iter().all(|node| node.node != voter) {
                let why = "it is a voter, but its address is not listed".to_owned();
                let answer = if cluster.is_heard(voter) { Answer::Unasked(why) } else { Answer::Error(why) };
                cluster.nodes.push(Node::new(voter, String::new(), answer));
            }
        }
        cluster.nodes.sort_by_key(|node| node.node);
        cluster
    }

    /// The reports, and the outlines of nodes without one.
    pub fn reports(&self) -> impl Iterator<Item = &Report> {
        self.nodes.iter().filter_map(Node::view)
    }

    /// The number of nodes that gave a whole report.
    pub fn reporting(&self) -> usize {
        self.nodes.iter().filter_map(Node::report).count()
    }

    /// What the catalog's leader says, at first hand if possible.
    pub fn overview(&self) -> Option<&logdrive_catalog::Overview> {
        let overviews = self.reports().filter_map(|report| Some((report.node, report.placement.as_ref()?)));
        overviews.min_by_key(|(node, overview)| *node != overview.leader).map(|(_, overview)| overview)
    }

    /// How many groups have each set of voters. A member that is cut off or was replaced has an old configuration, so only
    /// the leaders count, if all groups have one that reports.
    fn voter_sets(&self) -> BTreeMap<&[u32], u64> {
        let all = || self.reports().flat_map(|report| &report.groups.voter_sets);
        let are_all_led = all().filter_map(|set| set.led).fold(0, u64::saturating_add) >= self.groups();
        let mut sets = BTreeMap::new();
        for set in all() {
            let groups: &mut u64 = sets.entry(&set.voters[..]).or_default();
            *groups = if are_all_led {
                groups.saturating_add(set.led.unwrap_or(0))
            } else {
                set.groups.max(*groups)
            };
        }
        sets.retain(|_, groups| *groups > 0);
        sets
    }

    /// Whether any node is in contact with this one.
    fn is_heard(&self, node: u32) -> bool {
        self.links().any(|(_, peer)| peer.node == node && peer.in_contact)
    }

    pub fn groups(&self) -> u64 {
        let counted = self.reports().map(|report| report.groups.total).max().unwrap_or(0);
        if self.product().keyspace != Keyspace::Ranges || self.overview().is_some() {
            return counted;
        }
        // Without the catalog, each node has counted only its own ranges.
        let counted = counted.max(regions::ranges_before_cut(self).unwrap_or(0));
        let missed = self.reports().map(|report| report.groups.leaderless).max().unwrap_or(0);
        self.reports().map(|report| report.groups.leading).fold(missed, u64::saturating_add).max(counted)
    }

    /// What kind of nodes it has.
    pub fn product(&self) -> Product {
        self.reports().next().map(|report| report.product.clone()).unwrap_or_default()
    }

    /// A group counts as leaderless only if no node claims it and some node knows no leader for it, since an isolated node knows
    /// no leader even when one exists. For a node without a report, its peers say what it leads.
    pub fn groups_without_leader(&self) -> u64 {
        let seen =
            |node| self.links().filter(|(_, peer)| peer.node == node).map(|(_, peer)| peer.leading).max();
        let leading =
            |node: &Node| node.view().map(|report| report.groups.leading).or_else(|| seen(node.node));
        let led = self.nodes.iter().filter_map(leading).fold(0, u64::saturating_add);
        let missed = self.reports().map(|report| report.groups.leaderless).max().unwrap_or(0);
        let unclaimed = self.groups().saturating_sub(led);
        // A node misses only the leaders of its own groups.
        let sees_some = |Report { groups, has_catalog, .. }: &Report| {
            *has_catalog && groups.leading + groups.following + groups.campaigning < groups.total
        };
        let is_partial = self.reports().all(sees_some) || regions::ranges_before_cut(self).is_some();
        if is_partial { unclaimed } else { missed.min(unclaimed) }
    }

    /// A command to paste, addressed to a node that answers.
    pub fn command(&self, words: impl Display) -> String {
        let address =
            self.nodes.iter().find(|node| node.view().is_some()).map_or("HOST:PORT", |node| &node.address);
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
pub enum Severity {
    /// Requests fail, or a copy of the data is out of service.
    Critical,
    /// It works, but needs attention.
    Warning,
    /// Nothing is wrong.
    Note,
}

/// Something that is wrong, how we know, and what to do.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// A stable name, for scripts.
    pub code: &'static str,
    pub summary: String,
    pub evidence: Vec<String>,
    pub next: String,
}

impl Finding {
    /// Whether requests fail, or stopping a node is not safe. `logdrive status` fails on exactly these findings.
    ///
    /// Groups that are ahead in time do not count: their remedy may need an upgrade, which waits for `status`. Nor does `lag`, which
    /// every large move causes on its learner; a voter that is behind its leader's whole log is `catching_up`.
    pub fn is_unhealthy(&self) -> bool {
        (self.severity == Severity::Critical && self.code != "groups_ahead") || DEGRADED.contains(&self.code)
    }

    pub fn text(&self) -> String {
        section(self.severity, &self.summary, &self.evidence, Some(&self.next))
    }
}

/// A finding or a point of the checklist, for a terminal.
pub fn section(label: impl Debug, title: &str, evidence: &[String], next: Option<&str>) -> String {
    let mut text = format!("{}  {}\n", format!("{label:?}").to_uppercase(), printable(title));
    for line in evidence {
        let _ = writeln!(text, "  - {}", printable(line));
    }
    if let Some(next) = next {
        let _ = writeln!(text, "  Next: {}", printable(next));
    }
    text + "\n"
}

impl Severity {
    /// A finding of this severity; `None` without evidence.
    pub fn finding(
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
pub fn diagnose(cluster: &Cluster) -> Vec<Finding> {
    let rules = [
        timing::RULES,
        regions::RULES,
        network::RULES,
        resources::RULES,
        collections::RULES,
        settings::RULES,
        consensus::RULES,
        doubt::RULES,
        placement::RULES,
        waits::RULES,
    ];
    let mut findings: Vec<Finding> = rules.into_iter().flatten().filter_map(|rule| rule(cluster)).collect();
    findings.splice(..0, about_feeds(cluster));
    regions::add_caution(cluster, &mut findings);
    findings.sort_by_key(|finding| finding.severity);
    findings
}

fn about_feeds(cluster: &Cluster) -> impl Iterator<Item = Finding> {
    let feeds = feeds::total(cluster.reports());
    feeds::TROUBLES.into_iter().filter_map(move |trouble| {
        let (evidence, release) = trouble.find(&feeds)?;
        let next = format!(
            "Check that each consumer runs and acknowledges. End a feed that nobody needs, as with {}; its unread changes are then lost.",
            cluster.command(release)
        );
        Severity::Warning.finding(trouble.code, trouble.summary, evidence, next)
    })
}

/// Maps each item on a thread of its own: a node that hangs delays no other.
pub fn in_parallel<I: Send, T: Send>(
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
