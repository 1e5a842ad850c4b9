//! The production checklist of `logdrive check`. Every item shows its evidence, even when it passes.

use std::collections::BTreeMap;

use Outcome::{Fail, Pass, Warn};
use serde::Serialize;

use super::timing::{self, Fit};
use super::{Cluster, Severity, diagnose, named, network, resources, settings, shortened, time};
use crate::base::output::count;
use crate::base::units::Bytes;
use crate::diagnosis::report::Report;

/// Worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Fail,
    /// Not advisable, or not verified.
    Warn,
    Pass,
}

#[derive(Clone, Debug, Serialize)]
pub struct Point {
    /// A stable name, for scripts.
    pub code: &'static str,
    pub title: &'static str,
    pub outcome: Outcome,
    pub evidence: Vec<String>,
    /// `None` if it passes.
    pub next: Option<String>,
}

type Line = (Outcome, String);

impl Point {
    /// The worst line decides. Nothing passes without evidence.
    fn new(code: &'static str, title: &'static str, mut lines: Vec<Line>, next: impl Into<String>) -> Point {
        if lines.is_empty() {
            lines.push((Warn, "nothing was measured".to_owned()));
        }
        lines.sort_by_key(|line| line.0);
        let outcome = lines[0].0;
        let evidence = shortened(lines.into_iter().map(|line| line.1).collect());
        Point { code, title, outcome, evidence, next: (outcome != Pass).then(|| next.into()) }
    }
}

impl Outcome {
    /// This outcome, or a pass if all is well.
    fn unless(self, is_healthy: bool) -> Outcome {
        if is_healthy { Pass } else { self }
    }
}

pub fn points(cluster: &Cluster) -> Vec<Point> {
    [
        health,
        members,
        zones,
        round_trips,
        clocks,
        snapshots,
        disks,
        space,
        open_files,
        failover,
        security,
        monitoring,
    ]
    .map(|point| point(cluster))
    .into()
}

fn each_node(cluster: &Cluster, judge: impl Fn(&Report) -> Line) -> Vec<Line> {
    let lines = cluster.nodes.iter().map(|node| {
        let (outcome, text) = node.report().map_or((Warn, "no report".to_owned()), &judge);
        (outcome, format!("node {}: {text}", node.node))
    });
    lines.collect()
}

fn health(cluster: &Cluster) -> Point {
    let problems = diagnose(cluster).into_iter().filter_map(|finding| match finding.severity {
        Severity::Critical => Some((Fail, finding.summary)),
        Severity::Warning => Some((Warn, finding.summary)),
        Severity::Note => None,
    });
    let (nodes, groups) = (cluster.nodes.len(), cluster.groups());
    let counts = format!(
        "{} of {nodes} nodes report, and {} of {groups} groups have a leader",
        cluster.reporting(),
        groups - cluster.groups_without_leader()
    );
    Point::new(
        "health",
        "Health",
        problems.chain([(Pass, counts)]).collect(),
        format!("Run {}.", cluster.command("doctor")),
    )
}

fn members(cluster: &Cluster) -> Point {
    let lines = cluster.voter_sets().into_iter().map(|(voters, groups)| {
        let size = voters.len() as u64;
        let text = format!(
            "{} with {} ({}), built to survive the loss of {}",
            count(groups, "group"),
            count(size, "voter"),
            named(voters),
            size.saturating_sub(1) / 2
        );
        (Fail.unless(size >= 3 && size % 2 == 1), text)
    });
    let next = format!(
        "Use 3, 5 or 7 voters: `logdrive node add`, then {}.",
        cluster.command("group add-voter all NODE --wait")
    );
    Point::new("members", "Members (goal: an odd number of voters, at least three)", lines.collect(), next)
}

fn zones(cluster: &Cluster) -> Point {
    let mut lines = each_node(cluster, |report| {
        report
            .zone
            .as_ref()
            .map_or((Warn, "no zone is set".to_owned()), |zone| (Pass, format!("in zone {zone}")))
    });
    for voters in cluster.voter_sets().into_keys() {
        // By kind, name and region. Regions may use the same names for their zones.
        let mut domains: BTreeMap<(&str, &str, Option<&str>), Vec<u32>> = BTreeMap::new();
        for report in voters.iter().filter_map(|voter| cluster.report_of(*voter)) {
            let mut seen = cluster.links().filter(|(_, peer)| peer.node == report.node);
            let region = seen.find_map(|(_, peer)| peer.region.as_deref());
            let zone = ("zone", report.zone.as_deref().unwrap_or_default(), region);
            for domain in [zone, ("machine", &report.host.machine, None)] {
                domains.entry(domain).or_default().push(report.node);
            }
        }
        domains.retain(|(_, name, _), nodes| !name.is_empty() && nodes.len() * 2 >= voters.len());
        lines.extend(domains.iter().map(|((kind, ..), nodes)| {
            (
                Fail,
                format!(
                    "one {kind} holds {}: without it no majority of {} is left",
                    named(nodes),
                    count(voters.len() as u64, "voter")
                ),
            )
        }));
    }
    Point::new(
        "zones",
        "Zones (goal: a majority survives the loss of any zone or machine)",
        lines,
        "Run the nodes on separate machines in at least three zones, and set each `zone` under [[nodes]].",
    )
}

fn round_trips(cluster: &Cluster) -> Point {
    let mut next = "Connect the nodes, and check again after a few seconds.".to_owned();
    let mut lines = Vec::new();
    for (report, peer) in cluster.links() {
        let (outcome, text) = match timing::judge(report, peer) {
            Some((Fit::Good, text)) => (Pass, text),
            Some((Fit::SlowHeartbeat, text)) => {
                next = timing::HEARTBEAT_REMEDY.to_owned();
                (Warn, text)
            }
            Some((fit, text)) => {
                next = timing::remedy(cluster.links().map(|link| link.1));
                (if fit == Fit::Tight { Warn } else { Fail }, text)
            }
            None => (Warn, "not measured".to_owned()),
        };
        lines.push((outcome, format!("node {} to node {}: {text}", report.node, peer.node)));
    }
    Point::new("timing", "Timing (goal: room for twice the round trip)", or_alone(cluster, lines), next)
}

/// A single node has no links to judge.
fn or_alone(cluster: &Cluster, lines: Vec<Line>) -> Vec<Line> {
    if cluster.nodes.len() == 1 { vec![(Pass, "there is only one node".to_owned())] } else { lines }
}

fn clocks(cluster: &Cluster) -> Point {
    let offsets = cluster
        .links()
        .filter_map(|(report, peer)| Some((peer.clock_offset_ms?.unsigned_abs(), peer.node, report.node)));
    let line = offsets.max().map(|(offset, a, b)| {
        (
            Fail.unless(network::clocks(cluster).is_none()),
            format!("the largest difference is {offset} ms, between nodes {a} and {b}"),
        )
    });
    let mut lines = or_alone(cluster, Vec::from_iter(line));
    let findings = network::clock_step(cluster).into_iter().chain(network::groups_ahead(cluster));
    lines.extend(findings.flat_map(|finding| finding.evidence).map(|evidence| (Fail, evidence)));
    let correction = cluster.command("cluster correct-time");
    let remedy = format!(
        "{} If the cluster's time still differs, run {correction}.",
        crate::diagnosis::clocks::CLOCK_REMEDY
    );
    Point::new("clocks", "Clocks", lines, &remedy)
}

fn snapshots(cluster: &Cluster) -> Point {
    let lines = each_node(cluster, |Report { storage, .. }| match &storage.snapshots_failing {
        Some(why) => (Fail, format!("could not take the snapshot {why}")),
        None if storage.keys_on_disk => (Pass, "on demand, because the keys are on disk".to_owned()),
        None if !storage.snapshots_automatic => (Fail, "every_entries and every_bytes are both 0".to_owned()),
        None if storage.snapshots == 0 => (Warn, "automatic, but none was taken yet".to_owned()),
        None => (
            Pass,
            format!(
                "automatic; {} with {}",
                count(storage.snapshots, "snapshot"),
                Bytes(storage.snapshot_bytes)
            ),
        ),
    });
    let next = format!(
        "Keep a trigger under [snapshots] above 0, and try one with {}.",
        cluster.command("group snapshot 1")
    );
    Point::new("snapshots", "Snapshots", lines, next)
}

fn disks(cluster: &Cluster) -> Point {
    let lines = each_node(cluster, |report @ Report { storage, .. }| {
        let (drives, mut worst, mut kinds) = (report.drives(), Pass, Vec::new());
        for drive in &drives {
            let (kind, remark) = match drive.file_system.as_str() {
                "tmpfs" | "ramfs" => (Fail, ", which does not survive a power failure"),
                "overlayfs" => (Fail, ", which is lost with the container"),
                "ext4" | "xfs" | "btrfs" => (Pass, ""),
                _ => (Warn, ", which is not one of the recommended file systems"),
            };
            let place = if drives.len() > 1 { format!(" in {}", drive.directory) } else { String::new() };
            kinds.push(format!("{}{place}{remark}", drive.file_system));
            worst = worst.min(kind);
        }
        let (speed, writes) = match storage.write_p99_ms {
            Some(p99) => (
                Fail.unless(p99 <= resources::SLOW_WRITE_MS),
                format!("the p99 of {} is {}", count(storage.writes, "durable write"), time(p99)),
            ),
            None => (Warn, "nothing has been written yet".to_owned()),
        };
        (worst.min(speed), format!("{}; {writes}", kinds.join("; ")))
    });
    Point::new(
        "disks",
        "Disks (goal: durable, with a p99 of at most 100 ms)",
        lines,
        "Put `directory` on a dedicated SSD with ext4 or xfs. `logdrive-bench wal` measures a disk.",
    )
}

fn space(cluster: &Cluster) -> Point {
    let lines = each_node(cluster, |report| {
        (
            Fail.unless(!report.storage.out_of_space && !resources::lacks_room_for_log(report)),
            resources::space(report),
        )
    });
    Point::new(
        "space",
        "Space (goal: room for the log's whole budget)",
        lines,
        "Free some space, or lower `budget_bytes` under [log] so that the log and the snapshots fit.",
    )
}

fn open_files(cluster: &Cluster) -> Point {
    let lines = each_node(cluster, |Report { host, .. }| {
        let (limit, wanted) = (host.open_files_limit, host.open_files_wanted);
        (
            Fail.unless(limit >= wanted),
            format!(
                "the limit is {limit}; a full log and all clients need {wanted}, and {} are open",
                host.open_files
            ),
        )
    });
    Point::new("open_files", "Open files", lines, resources::OPEN_FILES_REMEDY)
}

fn failover(cluster: &Cluster) -> Point {
    let outcome = Warn.unless(cluster.reports().any(|report| report.elections.failovers > 0));
    let lines = cluster.by_node(|report| {
        Some(format!(
            "took over {} from a lost leader in the {} s since it started",
            count(report.elections.failovers, "group"),
            report.uptime_s
        ))
    });
    let next = format!(
        "While clients are running, stop one node with `kill -9`, watch {}, and restart the node.",
        cluster.command("status")
    );
    Point::new(
        "failover",
        "Failover (goal: tested at least once)",
        lines.into_iter().map(|line| (outcome, line)).collect(),
        next,
    )
}

fn security(cluster: &Cluster) -> Point {
    let lines = each_node(cluster, |report @ Report { security, .. }| match settings::protection(report) {
        text if security.exposed => (Fail, format!("{text}; it listens beyond loopback")),
        text => (Warn.unless(security.tls == "require" && security.login_required), text),
    });
    Point::new("security", "Security (goal: TLS and a login required)", lines, settings::SECURITY_REMEDY)
}

fn monitoring(cluster: &Cluster) -> Point {
    let lines = each_node(cluster, |report| match report.serves_metrics {
        true => (Pass, "serves metrics".to_owned()),
        false => (Warn, "has no metrics port".to_owned()),
    });
    Point::new(
        "monitoring",
        "Monitoring",
        lines,
        "Set `metrics` under [listen] and [[nodes]]: see docs/operate/monitoring.md.",
    )
}
