//! `logdrive status`: the nodes of a running cluster, their groups and their logs. [`logdrive_server::diagnosis`] judges them, as for `doctor`.

use std::fmt::Write as _;
use std::time::Duration;

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::base::units::{self, Bytes};
use logdrive_server::diagnosis::{self, Answer, Finding, Severity, clocks};
use serde::Serialize;

use crate::admin::client::NodeReport;
use crate::admin::survey::{FirstAt, Survey};

/// Arguments of `status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The client address of any node; the others are found through it.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7001")]
    addr: String,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Nodes that do not answer within this time are shown as unreachable.
    #[arg(long, value_name = "MS", default_value_t = 2000, value_parser = units::millis(1..=u64::MAX))]
    timeout_ms: u64,
}

/// The state of a cluster, as its nodes report it.
#[derive(Debug, Serialize)]
struct ClusterStatus {
    /// No request fails, and every copy of the data is in service.
    healthy: bool,
    groups: u64,
    /// Groups that no node leads, as far as the nodes that answered know.
    groups_without_leader: u64,
    nodes_unreachable: usize,
    out_of_space: bool,
    /// The cluster's feature level: see `logdrive cluster upgrade`.
    level: u16,
    /// The highest level that all reachable nodes support.
    level_max: u16,
    nodes: Vec<Node>,
    /// Where groups are and what moves, if the catalog has a leader.
    placement: Option<logdrive_catalog::Overview>,
    /// Those of `doctor`, without its notes and its comparison of replicas.
    findings: Vec<Finding>,
}

/// One node; `report` or `error`.
#[derive(Debug, Serialize)]
struct Node {
    node: u32,
    address: String,
    report: Option<NodeReport>,
    error: Option<String>,
}

/// Prints the status. The exit code says whether the cluster is healthy.
pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let timeout = Duration::from_millis(args.timeout_ms);
    let survey = Survey::take(&args.addr, FirstAt::Advertised, timeout).map_err(|error| {
        Failure::with_help(Exit::Unhealthy, format!("{}: {error}", args.addr), error.help())
    })?;
    let cluster = ClusterStatus::new(survey);
    let text = if args.json {
        serde_json::to_string_pretty(&cluster)
            .map_err(|error| Failure::with_help(Exit::Failed, error.to_string(), ""))?
    } else {
        cluster.table()
    };
    output::print(&text)?;
    Ok(if cluster.healthy { Exit::Done } else { Exit::Unhealthy })
}

impl ClusterStatus {
    fn new(mut survey: Survey) -> ClusterStatus {
        let cluster = survey.cluster();
        let mut findings = diagnosis::diagnose(&cluster);
        findings.retain(|finding| finding.severity != Severity::Note);
        let node = |known: &diagnosis::Node| {
            let (report, error) = match (survey.replies.remove(&known.node), &known.answer) {
                (Some((_, Err(error))), _) => (None, Some(error.to_string())),
                (_, Answer::Error(error)) | (None, Answer::Unasked(error)) => (None, Some(error.clone())),
                (reply, _) => (reply.and_then(|(_, reply)| reply.ok()).map(|(status, _)| status), None),
            };
            Node { node: known.node, address: known.address.clone(), report, error }
        };
        let nodes: Vec<Node> = cluster.nodes.iter().map(node).collect();
        let reports = || nodes.iter().filter_map(|node| node.report.as_ref());
        ClusterStatus {
            healthy: !findings.iter().any(Finding::is_unhealthy),
            groups: cluster.groups(),
            groups_without_leader: cluster.groups_without_leader(),
            nodes_unreachable: nodes.len() - reports().count(),
            out_of_space: cluster.reports().any(|it| it.storage.out_of_space || it.storage.below_reserve),
            // Versions that predate levels are at level 1.
            level: reports().map(|report| report.level.max(1)).max().unwrap_or(1),
            level_max: reports().map(|report| report.level_max.max(1)).min().unwrap_or(1),
            placement: cluster.overview().cloned(),
            findings,
            nodes,
        }
    }

    fn table(&self) -> String {
        let heads = [
            "node",
            "address",
            "cores",
            "leader",
            "follower",
            "candidate",
            "no leader",
            "commit lag",
            "apply lag",
            "log",
        ];
        let mut rows = vec![heads.map(str::to_owned).to_vec()];
        rows.extend(self.nodes.iter().map(Node::row));
        let mut text = output::align(&rows);
        let _ = writeln!(
            text,
            "\n{} groups, {} without a leader; {} of {} nodes answer",
            self.groups,
            self.groups_without_leader,
            self.nodes.len() - self.nodes_unreachable,
            self.nodes.len(),
        );
        let _ = match self.level < self.level_max {
            true => writeln!(
                text,
                "the cluster is at level {} of {}: `logdrive cluster upgrade` enables all features of this version",
                self.level, self.level_max
            ),
            false => writeln!(text, "the cluster is at level {}", self.level),
        };
        let reports = self.nodes.iter().flat_map(|node| &node.report);
        text += &crate::admin::program::summary(reports.clone());
        text += &clocks::summary(reports.map(NodeReport::clock)).unwrap_or_default();
        text += &self.without_io_uring();
        if let Some(overview) = &self.placement {
            text += &crate::admin::placement::nodes::summary(overview);
        } else if self.nodes.iter().flat_map(|node| &node.report).any(|report| report.has_catalog) {
            text +=
                "the catalog has no leader: groups that have one still serve, but cannot be moved or split\n";
        }
        text + &self.backpressure() + &self.problems()
    }

    /// Those nodes are as safe as others, so they do not affect the exit code.
    fn without_io_uring(&self) -> String {
        let reports = self.nodes.iter().flat_map(|node| &node.report);
        let on_threads = reports.filter(|report| report.disk_backend.as_deref() == Some("threads"));
        match on_threads.map(|report| report.node.to_string()).collect::<Vec<_>>().join(", ") {
            nodes if nodes.is_empty() => nodes,
            nodes => format!("nodes without io_uring, whose disk I/O costs more CPU: {nodes}\n"),
        }
    }

    /// One line for each node that has met backpressure. These are totals since startup, so they do not affect the exit code.
    fn backpressure(&self) -> String {
        let mut text = String::new();
        for report in self.nodes.iter().filter_map(|node| node.report.as_ref()) {
            let counts = [
                ("appends held back for slow peers", report.sum(|core| core.held_back)),
                ("appends refused", report.sum(|core| core.appends_refused)),
                ("reads given up", report.sum(|core| core.reads_given_up)),
            ];
            let parts: Vec<String> = counts
                .iter()
                .filter(|(_, count)| *count > 0)
                .map(|(what, count)| format!("{what}: {count}"))
                .collect();
            if !parts.is_empty() {
                let _ = writeln!(text, "node {} since startup, {}", report.node, parts.join("; "));
            }
        }
        text
    }

    /// What the nodes warn of, and the findings.
    fn problems(&self) -> String {
        let mut text = String::new();
        for report in self.nodes.iter().filter_map(|node| node.report.as_ref()) {
            // The remaining warnings repeat this one for other peers.
            if let Some(warning) = report.warnings.first() {
                let _ = writeln!(text, "node {} warns: {}", report.node, output::printable(warning));
            }
        }
        if !self.findings.is_empty() {
            text.push('\n');
            text.extend(self.findings.iter().map(Finding::text));
            text += if self.healthy {
                "The cluster is healthy despite this.\n"
            } else {
                "The cluster is not healthy.\n"
            };
        }
        text
    }
}

impl Node {
    fn row(&self) -> Vec<String> {
        let Some(report) = &self.report else {
            let error = self.error.as_deref().unwrap_or("no answer");
            return vec![self.node.to_string(), self.address.clone(), format!("unreachable: {error}")];
        };
        let sum = |of: fn(&crate::admin::client::CoreReport) -> u64| report.sum(of).to_string();
        let (used, budget) =
            (report.sum(|core| core.log_used_bytes), report.sum(|core| core.log_budget_bytes));
        let full = if report.cores.iter().any(|core| core.log_out_of_space) { ", OUT OF SPACE" } else { "" };
        vec![
            report.node.to_string(),
            self.address.clone(),
            report.cores.len().to_string(),
            sum(|core| core.leaders),
            sum(|core| core.followers),
            sum(|core| core.candidates),
            sum(|core| core.leaderless),
            sum(|core| core.commit_lag),
            sum(|core| core.apply_lag),
            format!("{} of {}{full}", Bytes(used), Bytes(budget)),
        ]
    }
}

/// These nodes give no reports, like those of the first release. `diagnosis/tests.rs` has the rules for the others.
#[cfg(test)]
mod tests {
    use logdrive_server::admin_json::PeerReport;

    use super::*;
    use crate::admin::client::{CoreReport, RequestError};

    type Fault = fn(&mut NodeReport);

    /// Two nodes that lead four groups each. The second has a fault.
    fn status(fault: Fault, lost: &[u32]) -> ClusterStatus {
        let core = CoreReport { leaders: 4, log_budget_bytes: 1 << 30, ..CoreReport::default() };
        let mut nodes = [1, 2].map(|node| NodeReport {
            node,
            groups: 8,
            cores: vec![core.clone()],
            peers: vec![PeerReport { node: 3 - node, links: 1, refused: None }],
            ..NodeReport::default()
        });
        fault(&mut nodes[1]);
        let answered = (1..).zip(nodes).map(|(node, report)| (node, Ok((report, None))));
        ClusterStatus::new(
            answered.chain(lost.iter().map(|node| (*node, Err(RequestError::TimedOut)))).collect(),
        )
    }

    /// With whether the cluster stays healthy, and words of the table.
    const FAULTS: &[(Fault, bool, &str)] = &[
        (|_| {}, true, "2 of 2 nodes answer\nthe cluster is at level 1\n"),
        (|it| (it.cores[0].leaders, it.cores[0].leaderless) = (3, 1), false, "8 groups, 1 without a leader"),
        (|it| it.cores[0].leaderless = 2, false, "node 2: does not hear the leaders of 2 groups"),
        (|it| it.peers[0].refused = Some("wiped".to_owned()), false, "node 2 to node 1: wiped"),
        (|it| it.peers[0].links = 0, false, "node 2 to node 1: no connection"),
        (|it| it.node = 5, false, "unreachable: node 5 answers at its address"),
        (|it| it.cores[0].damaged = 1, false, "node 2: lost entries of 1 group"),
        (|it| it.cores[0].disk_failing = true, false, "node 2: its log was damaged again after a repair"),
        (|it| it.cores[0].log_out_of_space = true, false, "of 1 GiB; it still leads 4 groups"),
        (
            |it| it.cores[0].log_held_by = Some("group 7 cannot commit".to_owned()),
            true,
            "group 7 cannot commit",
        ),
        (|it| it.cores[0].snapshots_failing = Some("of group 3".to_owned()), true, "the snapshot of group 3"),
        (
            |it| {
                it.cores[0].stopped = 3;
                it.cores[0].stopped_at =
                    ["group 1: full", "group 2: a bug", "group 3: full"].map(str::to_owned).into();
            },
            false,
            "3 groups: group 1: full (and other groups for the same reason); group 2: a bug\n",
        ),
        (
            |it| {
                let core = CoreReport { held_back: 5, appends_refused: 2, ..CoreReport::default() };
                it.cores.extend([core.clone(), core]);
            },
            true,
            "level 1\nnode 2 since startup, appends held back for slow peers: 10; appends refused: 4\n",
        ),
    ];

    #[test]
    fn nodes_without_reports_are_judged_by_their_status() {
        assert!(status(|_| {}, &[]).findings.is_empty());
        for (fault, healthy, words) in FAULTS {
            let status = status(*fault, &[]);
            assert!(
                status.healthy == *healthy && status.table().contains(words),
                "{words}: {}",
                status.table()
            );
        }
    }

    #[test]
    fn upgrade_is_suggested_once_all_nodes_support_higher_level() {
        let at = |levels: [(u16, u16); 2]| {
            let node = |(node, (level, level_max))| {
                (node, Ok((NodeReport { node, level, level_max, ..NodeReport::default() }, None)))
            };
            ClusterStatus::new((1..).zip(levels).map(node).collect())
        };
        assert!(at([(1, 2), (1, 2)]).table().contains("at level 1 of 2: `logdrive cluster upgrade`"));
        assert!(at([(1, 2), (0, 0)]).table().contains("the cluster is at level 1\n"));
        assert!(at([(2, 2), (1, 2)]).table().contains("the cluster is at level 2\n"));
    }

    #[test]
    fn status_uses_remaining_nodes_when_one_is_unreachable() {
        let status = status(|it| (it.cores[0].leaders, it.cores[0].leaderless) = (2, 2), &[9]);
        let table = status.table();
        assert!(!status.healthy && table.contains("9     db:7009  unreachable: timed out"), "{table}");
        assert!(table.contains("8 groups, 2 without a leader; 2 of 3 nodes answer"), "{table}");
    }
}
