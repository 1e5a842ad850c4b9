//! `logdrive status`: the nodes of a running cluster, their groups and their logs.

use std::fmt::Write as _;
use std::sync::mpsc::channel;
use std::time::Duration;

use serde::Serialize;

use crate::admin::client::{Connection, KnownNode, NodeReport, RequestError};
use crate::admin::cluster::Deadline;
use crate::base::failure::{Exit, Failure};
use crate::base::output;
use crate::base::units::Bytes;
use crate::diagnosis::clocks;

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
    #[arg(long, value_name = "MS", default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..))]
    timeout_ms: u64,
}

/// The state of a cluster, as its nodes report it.
#[derive(Debug, Serialize)]
struct ClusterStatus {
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
    let deadline = Deadline::after(timeout);
    let address = args.addr.clone();
    let find = move |address: &String| Connection::open(address, timeout)?.nodes();
    let found = ask_all(vec![address], (deadline, Duration::ZERO), find);
    let nodes = found.into_iter().next().map_or(Err(RequestError::TimedOut), |(_, nodes)| nodes);
    let nodes = nodes.map_err(|error| {
        let help = error.help();
        Failure::with_help(Exit::Unhealthy, format!("{}: {error}", args.addr), help)
    })?;
    let ask = move |node: &KnownNode| Connection::open(&node.address, timeout)?.status();
    let cluster =
        ClusterStatus::new(ask_all(nodes, (deadline, timeout / 4), ask).into_iter().map(Node::new).collect());
    let text = if args.json {
        serde_json::to_string_pretty(&cluster)
            .map_err(|error| Failure::with_help(Exit::Failed, error.to_string(), ""))?
    } else {
        cluster.table()
    };
    output::print(&text)?;
    Ok(if cluster.is_healthy() { Exit::Done } else { Exit::Unhealthy })
}

/// Queries all nodes concurrently until the deadline. If some have not answered when only `last` remains, the others are queried
/// again, since they may have taken over groups by then. The thread of a node that never answers lives until the process exits.
fn ask_all<N, T>(
    nodes: Vec<N>,
    (deadline, last): (Deadline, Duration),
    ask: impl Fn(&N) -> Result<T, RequestError> + Clone + Send + 'static,
) -> Vec<(N, Result<T, RequestError>)>
where
    N: Clone + Send + 'static,
    T: Send + 'static,
{
    let (sender, answers) = channel();
    let begin = |at: usize, node: &N| {
        let (ask, sender, node) = (ask.clone(), sender.clone(), node.clone());
        // A late reply has no receiver.
        std::thread::spawn(move || _ = sender.send((at, ask(&node))));
    };
    nodes.iter().enumerate().for_each(|(at, node)| begin(at, node));
    let (mut in_flight, mut has_asked_again) = (nodes.len(), false);
    let mut all: Vec<_> = nodes.into_iter().map(|node| (node, Err(RequestError::TimedOut))).collect();
    while in_flight > 0 {
        let pause = if has_asked_again { deadline.left() } else { deadline.left().saturating_sub(last) };
        match answers.recv_timeout(pause) {
            Ok((at, answer)) => {
                all[at].1 = answer;
                in_flight -= 1;
            }
            Err(_) if !has_asked_again && !deadline.is_over() => {
                has_asked_again = true;
                for (at, (node, _)) in all.iter().enumerate().filter(|(_, (_, answer))| answer.is_ok()) {
                    begin(at, node);
                    in_flight += 1;
                }
            }
            Err(_) => break,
        }
    }
    all
}

impl ClusterStatus {
    fn new(nodes: Vec<Node>) -> ClusterStatus {
        let reports = || nodes.iter().filter_map(|node| node.report.as_ref());
        let nodes_unreachable = nodes.len() - reports().count();
        let groups = reports().map(|report| report.groups).max().unwrap_or(0);
        let led: u64 = reports().map(|report| report.sum(|core| core.leaders)).sum();
        // An unreachable node may still lead groups, so rely on what the others report.
        let groups_without_leader = match nodes_unreachable {
            0 => groups.saturating_sub(led),
            // No node sees all groups, so none can count for the others.
            _ if reports().all(|report| {
                report.has_catalog
                    && report.sum(|core| core.leaders + core.followers + core.candidates) < groups
            }) =>
            {
                groups.saturating_sub(led)
            }
            _ => reports().map(|report| report.sum(|core| core.leaderless)).max().unwrap_or(0),
        };
        let out_of_space = reports().any(|report| report.cores.iter().any(|core| core.log_out_of_space));
        // Versions that predate levels are at level 1.
        let level = reports().map(|report| report.level.max(1)).max().unwrap_or(1);
        let level_max = reports().map(|report| report.level_max.max(1)).min().unwrap_or(1);
        ClusterStatus {
            groups,
            groups_without_leader,
            nodes_unreachable,
            out_of_space,
            level,
            level_max,
            placement: reports().find_map(|report| report.placement.clone()),
            nodes,
        }
    }

    fn is_healthy(&self) -> bool {
        let is_sound = self.groups_without_leader == 0 && !self.out_of_space;
        let is_whole = self.damages().next().is_none();
        let disks_healthy = self.failing_disks().next().is_none();
        let none_stopped = self.stops().next().is_none();
        is_sound
            && is_whole
            && disks_healthy
            && none_stopped
            && self.nodes_unreachable == 0
            && self.refusals().next().is_none()
    }

    /// Nodes that lost data on disk, with the number of groups not yet repaired.
    fn damages(&self) -> impl Iterator<Item = (u32, u64)> {
        let reports = self.nodes.iter().filter_map(|node| node.report.as_ref());
        let damages = reports
            .filter(|report| !report.awaits_recovery)
            .map(|report| (report.node, report.sum(|core| core.damaged)));
        damages.filter(|(_, damaged)| *damaged > 0)
    }

    /// Nodes where a state machine panicked, with the number of stopped groups and the first few failing entries.
    fn stops(&self) -> impl Iterator<Item = (u32, u64, Vec<&str>)> {
        let reports = self.nodes.iter().filter_map(|node| node.report.as_ref());
        let stops = reports.map(|report| {
            let at = report.cores.iter().flat_map(|core| &core.stopped_at).map(String::as_str);
            (report.node, report.sum(|core| core.stopped), at.collect())
        });
        stops.filter(|(_, stopped, _)| *stopped > 0)
    }

    /// Nodes that refuse writes because their log is full, with the number of groups that they still lead.
    fn making_way(&self) -> impl Iterator<Item = (u32, u64)> {
        let reports = self.nodes.iter().filter_map(|node| node.report.as_ref());
        let full = reports.filter(|report| report.cores.iter().any(|core| core.making_way));
        full.map(|report| (report.node, report.sum(|core| if core.making_way { core.leaders } else { 0 })))
    }

    /// Collects an optional message from every core of every node.
    fn messages(
        &self,
        of: impl Fn(&crate::admin::client::CoreReport) -> Option<&str>,
    ) -> impl Iterator<Item = (u32, &str)> {
        let reports = self.nodes.iter().filter_map(|node| node.report.as_ref());
        reports.flat_map(move |report| {
            let messages: Vec<&str> = report.cores.iter().filter_map(&of).collect();
            messages.into_iter().map(|messages| (report.node, messages))
        })
    }

    /// Nodes with a disk that was damaged again where it had been repaired.
    fn failing_disks(&self) -> impl Iterator<Item = u32> {
        let reports = self.nodes.iter().filter_map(|node| node.report.as_ref());
        reports.filter(|report| report.cores.iter().any(|core| core.disk_failing)).map(|report| report.node)
    }

    /// Refused connections: the reporting node, the peer and the reason.
    fn refusals(&self) -> impl Iterator<Item = (u32, u32, &str)> {
        let reports = self.nodes.iter().filter_map(|node| node.report.as_ref());
        reports.flat_map(|report| {
            report.peers.iter().filter_map(|peer| Some((report.node, peer.node, peer.refused.as_deref()?)))
        })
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
            "\n{} groups, {} without a leader; {} of {} nodes answer{}",
            self.groups,
            self.groups_without_leader,
            self.nodes.len() - self.nodes_unreachable,
            self.nodes.len(),
            if self.out_of_space {
                "; a log is out of space: its node refuses writes but still serves reads"
            } else {
                ""
            },
        );
        let _ = match self.level < self.level_max {
            true => writeln!(
                text,
                "the cluster is at level {} of {}: `logdrive cluster upgrade` enables all features of this version",
                self.level, self.level_max
            ),
            false => writeln!(text, "the cluster is at level {}", self.level),
        };
        text += &self.clocks();
        if let Some(overview) = &self.placement {
            text += &crate::admin::placement::nodes::summary(overview);
        } else if self.nodes.iter().flat_map(|node| &node.report).any(|report| report.has_catalog) {
            text +=
                "the catalog has no leader: data is served without it, but groups cannot be moved or split\n";
        }
        text + &self.backpressure() + &self.problems()
    }

    /// The cluster's time, and what disagrees with it. Requests are still served, so that does not affect the exit code.
    fn clocks(&self) -> String {
        let reports = || self.nodes.iter().flat_map(|node| &node.report);
        let mut problems = String::new();
        for report in reports() {
            clocks::problems(&report.clock())
                .for_each(|it| _ = writeln!(problems, "node {}: {it}", report.node));
        }
        if !problems.is_empty() {
            problems +=
                "set the system clocks right; if a difference remains, run `logdrive cluster correct-time`\n";
        }
        clocks::summary(reports().map(NodeReport::clock)).unwrap_or_default() + &problems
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

    /// One line per problem.
    fn problems(&self) -> String {
        let mut text = String::new();
        for report in self.nodes.iter().filter_map(|node| node.report.as_ref()) {
            // The remaining warnings repeat this one for other peers.
            if let Some(warning) = report.warnings.first() {
                let _ = writeln!(text, "node {} warns: {}", report.node, output::printable(warning));
            }
        }
        for report in
            self.nodes.iter().flat_map(|node| &node.report).filter(|_| self.groups_without_leader == 0)
        {
            let (node, groups) = (report.node, report.sum(|core| core.leaderless));
            if groups > 0 {
                let _ = writeln!(
                    text,
                    "node {node} does not hear the leaders of {groups} groups yet: do not stop another node"
                );
            }
        }
        for report in
            self.nodes.iter().filter_map(|node| node.report.as_ref()).filter(|report| report.awaits_recovery)
        {
            let _ = writeln!(
                text,
                "node {} was started from a copy, and waits for `logdrive recover`",
                report.node
            );
        }
        for (node, damaged) in self.damages() {
            let _ = writeln!(
                text,
                "node {node} has lost data of {damaged} groups, which the other members have not repaired yet: check its disk"
            );
        }
        for (node, stopped, at) in self.stops() {
            let _ = writeln!(
                text,
                "node {node} has stopped {stopped} groups; after an error of its store or deaths of its process, fix the cause; they then resume, at the latest with a restart; \
                 after a panic, install a version that can apply these entries: {}",
                at.join("; ")
            );
        }
        for (node, leaders) in self.making_way() {
            let _ = match leaders {
                0 => {
                    writeln!(text, "node {node} has a full log: its groups are led by nodes with free space")
                }
                _ => writeln!(
                    text,
                    "node {node} has a full log and still leads {leaders} groups that no other node can take over: free disk space or raise budget_bytes"
                ),
            };
        }
        for (node, what) in self.messages(|core| core.log_held_by.as_deref()) {
            let _ = writeln!(text, "the log of node {node} is nearly full: {what}");
        }
        for (node, why) in self.messages(|core| core.snapshots_failing.as_deref()) {
            let _ = writeln!(text, "node {node} could not take the last snapshot {why}");
        }
        for node in self.failing_disks() {
            let _ = writeln!(
                text,
                "node {node} has a disk that lost data again after a repair (the node's log gives the file and offset): \
                 replace the disk"
            );
        }
        for (node, peer, reason) in self.refusals() {
            let _ = writeln!(text, "node {node} has no connection to node {peer}: {reason}");
        }
        if !self.is_healthy() {
            text.push_str("run `logdrive doctor` for causes and next steps\n");
        }
        text
    }
}

impl Node {
    fn new((KnownNode { node, address }, answer): (KnownNode, Result<NodeReport, RequestError>)) -> Node {
        match answer {
            Ok(report) => Node { node, address, report: Some(report), error: None },
            Err(error) => Node { node, address, report: None, error: Some(error.to_string()) },
        }
    }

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::client::{CoreReport, PeerReport};

    fn node(number: u32, leaders: u64, leaderless: u64) -> Node {
        let core = CoreReport { leaders, leaderless, log_budget_bytes: 1 << 30, ..CoreReport::default() };
        let report = NodeReport { node: number, groups: 8, cores: vec![core], ..NodeReport::default() };
        Node { node: number, address: format!("127.0.0.1:700{number}"), report: Some(report), error: None }
    }

    fn lost() -> Node {
        let address = "127.0.0.1:7009".to_owned();
        Node { node: 9, address, report: None, error: Some("refused".to_owned()) }
    }

    #[test]
    fn groups_without_a_leader_are_counted_over_all_nodes() {
        let cluster = ClusterStatus::new(vec![node(1, 3, 0), node(2, 3, 0), node(3, 1, 0)]);
        assert_eq!((cluster.groups_without_leader, cluster.is_healthy()), (1, false));
        assert!(ClusterStatus::new(vec![node(1, 3, 0), node(2, 3, 0), node(3, 2, 0)]).is_healthy());
    }

    #[test]
    fn nodes_are_queried_in_parallel_within_deadline() {
        let both = std::sync::Arc::new(std::sync::Barrier::new(2));
        let meet = move |node: &u32| {
            // Both block until both have been queried.
            both.wait();
            Ok(*node)
        };
        let answers = ask_all(vec![7, 8], (Deadline::after(Duration::from_secs(60)), Duration::ZERO), meet);
        let messages: Vec<u32> = answers.into_iter().filter_map(|(_, answer)| answer.ok()).collect();
        assert_eq!(messages, [7, 8]);
        let hang = |_: &u32| loop {
            std::thread::park();
        };
        let answers: Vec<(u32, Result<u32, RequestError>)> =
            ask_all(vec![7, 8], (Deadline::after(Duration::from_millis(10)), Duration::ZERO), hang);
        for (_, answer) in answers {
            assert_eq!(answer.unwrap_err().to_string(), "timed out");
        }
    }

    #[test]
    fn responsive_nodes_are_requeried_while_one_is_silent() {
        // Node 7 is asked again only if it has answered by then, which can take a while on a busy machine.
        let is_asked_again = [10, 100, 1_000, 10_000].map(Duration::from_millis).into_iter().any(|wait| {
            let asked = std::sync::Arc::new(std::sync::atomic::AtomicU32::new(0));
            let silence = Deadline::after(wait * 4);
            let ask = move |node: &u32| match node {
                7 => Ok(asked.fetch_add(1, std::sync::atomic::Ordering::SeqCst) + 1),
                _ => {
                    while asked.load(std::sync::atomic::Ordering::SeqCst) < 2 && silence.pause() {}
                    Ok(0)
                }
            };
            let hour = Duration::from_secs(3600);
            matches!(ask_all(vec![7, 8], (Deadline::after(hour), hour - wait), ask)[0].1, Ok(2))
        });
        assert!(is_asked_again);
    }

    #[test]
    fn backpressure_is_summed_over_cores_and_hidden_when_zero() {
        let mut pressed = node(2, 4, 0);
        let core =
            CoreReport { held_back: 5, appends_refused: 2, reads_given_up: 1, ..CoreReport::default() };
        pressed.report.as_mut().expect("it has one").cores.extend([core.clone(), core]);
        let cluster = ClusterStatus::new(vec![node(1, 4, 0), pressed]);
        let table = cluster.table();
        let expected = "node 2 since startup, appends held back for slow peers: 10; appends refused: 4; reads given up: 2\n";
        assert!(table.ends_with(expected) && !table.contains("node 1 since"), "{table}");
        assert!(cluster.is_healthy());
    }

    #[test]
    fn refused_node_is_unhealthy() {
        let mut refusing = node(1, 8, 0);
        let peer = PeerReport { node: 2, links: 0, refused: Some("another incarnation".to_owned()) };
        refusing.report.as_mut().expect("it has one").peers.push(peer);
        let cluster = ClusterStatus::new(vec![refusing]);
        assert!(!cluster.is_healthy());
        assert!(cluster.table().contains("node 1 has no connection to node 2: another incarnation"));
    }

    #[test]
    fn disk_that_loses_writes_is_unhealthy() {
        let mut failing = node(2, 0, 0);
        failing.report.as_mut().expect("it has one").cores[0].disk_failing = true;
        let cluster = ClusterStatus::new(vec![node(1, 8, 0), failing]);
        assert!(!cluster.is_healthy());
        assert!(cluster.table().contains("node 2 has a disk that lost data again after a repair"));
    }

    #[test]
    fn node_with_full_log_reports_who_leads_its_groups() {
        let full = |leaders| {
            let mut full = node(2, leaders, 0);
            let core = &mut full.report.as_mut().expect("it has one").cores[0];
            (core.making_way, core.log_out_of_space) = (true, true);
            ClusterStatus::new(vec![node(1, 8 - leaders, 0), full])
        };
        assert!(
            full(0).table().contains("node 2 has a full log: its groups are led by nodes with free space")
        );
        assert!(full(3).table().contains("leads 3 groups that no other node can take over"));
        assert!(!full(0).is_healthy());
    }

    #[test]
    fn log_holders_and_snapshot_failures_get_one_line_each() {
        let mut full = node(2, 8, 0);
        let core = &mut full.report.as_mut().expect("it has one").cores[0];
        core.log_held_by = Some("group 7 has 9 KiB of it, and cannot commit".to_owned());
        core.snapshots_failing = Some("of group 3: no room".to_owned());
        let table = ClusterStatus::new(vec![full]).table();
        assert!(
            table.contains("the log of node 2 is nearly full: group 7 has 9 KiB of it, and cannot commit\n")
        );
        assert!(table.contains("node 2 could not take the last snapshot of group 3: no room\n"), "{table}");
    }

    #[test]
    fn stopped_group_is_unhealthy_and_shows_where_it_stopped() {
        let mut stopped = node(1, 8, 0);
        let core = &mut stopped.report.as_mut().expect("it has one").cores[0];
        (core.stopped, core.stopped_at) = (1, vec!["entry 7 of group 3: a bug".to_owned()]);
        let cluster = ClusterStatus::new(vec![stopped]);
        assert!(!cluster.is_healthy());
        let table = cluster.table();
        assert!(
            table.contains("node 1 has stopped 1 groups") && table.contains("entry 7 of group 3: a bug"),
            "{table}"
        );
    }

    #[test]
    fn upgrade_is_suggested_once_all_nodes_support_higher_level() {
        let at = |number, level, level_max| {
            let mut node = node(number, 8 / 2, 0);
            let report = node.report.as_mut().expect("it has one");
            (report.level, report.level_max) = (level, level_max);
            node
        };
        let upgraded = ClusterStatus::new(vec![at(1, 1, 2), at(2, 1, 2)]);
        assert_eq!((upgraded.level, upgraded.level_max, upgraded.is_healthy()), (1, 2, true));
        assert!(upgraded.table().contains("at level 1 of 2: `logdrive cluster upgrade`"));
        let half_way = ClusterStatus::new(vec![at(1, 1, 2), at(2, 0, 0)]);
        assert_eq!((half_way.level, half_way.level_max), (1, 1));
        assert!(
            ClusterStatus::new(vec![at(1, 2, 2), at(2, 1, 2)])
                .table()
                .contains("the cluster is at level 2\n")
        );
    }

    #[test]
    fn status_uses_remaining_nodes_when_one_is_unreachable() {
        let cluster = ClusterStatus::new(vec![node(1, 3, 0), node(2, 3, 2), lost()]);
        assert_eq!((cluster.groups_without_leader, cluster.nodes_unreachable), (2, 1));
        assert!(!cluster.is_healthy());
        let table = cluster.table();
        assert!(table.contains("9     127.0.0.1:7009  unreachable: refused"), "{table}");
        assert!(table.contains("8 groups, 2 without a leader; 2 of 3 nodes answer"), "{table}");
    }
}
