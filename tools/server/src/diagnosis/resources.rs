//! Rules about disks, memory, open files and cores.

use super::Severity::{Critical, Note, Warning};
use super::{Cluster, Finding, Rule, time};
use crate::base::output::count;
use crate::base::units::Bytes;
use crate::diagnosis::report::{Drive, Report};

pub(super) const RULES: &[Rule] = &[
    silent_cores,
    full,
    stalled,
    damaged,
    damage_found,
    old_damage,
    store_damaged,
    data_kept,
    set_aside,
    differing,
    filling,
    slow,
    slow_node,
    snapshots,
    memory,
    open_files,
    clients_refused,
    output_stalled,
];

/// A disk is slow if its 99th percentile exceeds this, given enough samples.
pub const SLOW_WRITE_MS: f64 = 100.0;
const WRITES_MIN: u64 = 10;
/// The engine gives up leadership when a write takes this long.
const STALLED_WRITE_MS: f64 = 1_000.0;
const STALLED_OUTPUT_S: u64 = 2;
/// With less free space than this, or than the log's budget, the engine takes no snapshots.
const SNAPSHOT_RESERVE_BYTES: u64 = 64 << 20;

const SPACE_REMEDY: &str = "If a file system is nearly full (`df -h`), free some space: a store without room stops even reads and deletes, and the log shrinks only when snapshots have room. No restart is needed. If all have plenty of room, raise `budget_bytes` under [log] and restart the node.";
const DATA_REMEDY: &str =
    "Delete keys, or add space. Reads and deletes still work, and other writes resume without a restart.";

fn silent_cores(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report| {
        (report.cores_silent > 0)
            .then(|| format!("no answer from {}", count(report.cores_silent.into(), "core")))
    });
    Critical.finding(
        "core_silent",
        "A core does not answer",
        evidence,
        "Check the node's log and `top -H`. Restart the node if this persists.",
    )
}

pub(super) fn space(report @ Report { storage, host, .. }: &Report) -> String {
    let free = |drive: &Drive| format!("{} of {} are free", Bytes(drive.free_bytes), Bytes(drive.bytes));
    let named = |drive: &Drive| format!("; {} in {} ({})", free(drive), drive.directory, drive.contents);
    let disk: String = match &report.drives()[..] {
        [only] => format!(", and {} on the disk", free(only)),
        all => all.iter().map(named).collect(),
    };
    format!(
        "the log uses {} of {}{}{}",
        Bytes(storage.log_used_bytes),
        Bytes(storage.log_budget_bytes),
        if host.disk_bytes > 0 { &disk } else { "" },
        storage.log_held_by.as_ref().map_or(String::new(), |why| format!("; {why}"))
    )
}

/// Whether a file system would be full before its logs reach their budgets.
pub(super) fn lacks_room_for_log(report: &Report) -> bool {
    any_drive(report, |drive| drive.free_bytes < drive.log_budget_bytes.saturating_sub(drive.log_used_bytes))
}

fn has_full_drive(report: &Report) -> bool {
    report.drives().iter().any(|drive| drive.free_bytes == 0)
}

/// Leaves out file systems that report no size.
fn any_drive(report: &Report, holds: impl Fn(&Drive) -> bool) -> bool {
    report.drives().iter().any(|drive| drive.bytes > 0 && holds(drive))
}

fn full(cluster: &Cluster) -> Option<Finding> {
    let evidence =
        cluster.by_node(|report| match (report.storage.below_reserve, report.storage.keys_on_disk) {
            (true, _) if has_full_drive(report) => {
                Some(format!("its file system is full: {}", space(report)))
            }
            (true, true) => Some(format!(
                "free space is below `store.reserve_bytes` where `store/` is; {}",
                space(report)
            )),
            (true, false) => Some(format!("the free space is needed for snapshots: {}", space(report))),
            (false, _) => report.storage.out_of_space.then(|| {
                format!("{}; it still leads {}", space(report), count(report.groups.leading, "group"))
            }),
        });
    // The node's own data always leaves a reserve, so something else has taken that.
    let is_full = |report: &Report| {
        report.storage.out_of_space || report.storage.below_reserve && has_full_drive(report)
    };
    let next = if cluster.reports().any(is_full) { SPACE_REMEDY } else { DATA_REMEDY };
    Critical.finding("disk_full", "A node is out of space and refuses writes", evidence, next)
}

fn filling(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report @ Report { storage, .. }| {
        let reserve = SNAPSHOT_RESERVE_BYTES.min(storage.log_budget_bytes);
        let is_short = storage.log_held_by.is_some()
            || any_drive(report, |drive| drive.free_bytes < (drive.bytes / 20).max(reserve));
        (is_short && !storage.out_of_space && !storage.below_reserve).then(|| space(report))
    });
    Warning.finding("disk_filling", "A node is running out of space", evidence, SPACE_REMEDY)
}

fn stalled(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { storage, .. }| {
        (storage.oldest_write_ms >= STALLED_WRITE_MS && !storage.out_of_space)
            .then(|| format!("a write has been waiting for {}", time(storage.oldest_write_ms)))
    });
    Critical.finding("disk_stalled", "A disk has stopped writing", evidence, "Look at `dmesg` and `iostat -x 1` on the machine. The node's log says whether it is the disk of the log, the store or the snapshots. The node gives up its leaders until that disk writes again.")
}

fn slow(cluster: &Cluster) -> Option<Finding> {
    let p99 = |Report { storage, .. }: &Report| {
        storage
            .recent_write_p99_ms
            .filter(|p99| *p99 > SLOW_WRITE_MS && storage.recent_writes >= WRITES_MIN && !storage.is_calm)
    };
    let first = cluster.reports().find(|report| p99(report).is_some())?.node;
    let evidence = cluster.by_node(|report| {
        Some(format!(
            "the p99 of the last minute's {} durable writes is {}",
            report.storage.recent_writes,
            time(p99(report)?)
        ))
    });
    let next = format!(
        "See what else uses the disk with `iostat -x 1`. {} moves the leaders away meanwhile.",
        cluster.command(format_args!("node drain {first}"))
    );
    Warning.finding("disk_slow", "A disk is slow", evidence, next)
}

fn slow_node(cluster: &Cluster) -> Option<Finding> {
    let next = "Look at the machine with `top`, `iostat -x 1` and `ip -s link`, and check its CPU and disk quotas. Leaders return by \
                themselves once it has kept up for a while.";
    let evidence = cluster.by_node(|report| report.slow.clone());
    Warning.finding(
        "node_slow",
        "A node is much slower than its peers, and has given them its leaders",
        evidence,
        next,
    )
}

fn damaged(cluster: &Cluster) -> Option<Finding> {
    let damage = |report: &Report| match report.groups.damaged.saturating_sub(report.storage.store_damaged) {
        _ if report.storage.disk_failing => Some("its log was damaged again after a repair".to_owned()),
        _ if report.awaits_recovery => None,
        0 => report
            .groups
            .catalog_damaged
            .then(|| "lost entries of the catalog are not repaired yet".to_owned()),
        groups => Some(format!("lost entries of {} are not repaired yet", count(groups, "group"))),
    };
    let first = cluster.reports().find(|report| damage(report).is_some())?.node;
    let next = format!(
        "Lost entries are fetched from each group's leader: check again in a minute. If the damage persists or returns, start \
         a new node on a healthy disk with `serve --join`, and run {}.",
        cluster.command(format_args!("node replace {first} NEW"))
    );
    Critical.finding("disk_damaged", "A disk has lost data", cluster.by_node(damage), next)
}

fn damage_found(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { storage, .. }| {
        (storage.damage_found > 0).then(|| {
            format!(
                "{} found in its log or snapshots since the start",
                count(storage.damage_found, "damaged place")
            )
        })
    });
    let next = format!(
        "The node's log names the files. Check `dmesg` and `smartctl`, and replace the node unless you trust the disk. To keep \
         it, wait until the damage is repaired, run {}, and restart the node.",
        cluster.command("group snapshot all")
    );
    Warning.finding("damage_found", "A disk has returned damaged data", evidence, next)
}

fn old_damage(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { storage, .. }| {
        (storage.harmless_damage > 0).then(|| count(storage.harmless_damage, "damaged place"))
    });
    let next = "It disappears when the log reuses the segment. If it is new to you, check the disk.";
    Note.finding("old_damage", "A log has damage that no group is affected by", evidence, next)
}

fn store_damaged(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { storage, .. }| {
        match (storage.store_damaged, storage.store_damaged_files) {
            (0, 0) => None,
            (0, files) => Some(format!(
                "{} found since the start; no group waits for a refill",
                count(files, "damaged file")
            )),
            (groups, _) => Some(format!(
                "{} not refilled yet, such as {:?}",
                count(groups, "damaged group"),
                storage.store_damaged_groups
            )),
        }
    });
    let severity =
        if cluster.reports().any(|report| report.storage.store_damaged > 0) { Critical } else { Warning };
    let next = "A damaged group is refilled from its leader: check again in a minute. That needs a healthy replica, and room for \
                a snapshot. The node's log names the file. Check the disk, and replace the node if damage returns. A restart clears the count. \
                Without a healthy replica, `logdrive recover --give-up GROUP --empty-lost` deletes the group's data, and serves it again.";
    severity.finding("store_damaged", "A store on disk has found damage", evidence, next)
}

fn set_aside(cluster: &Cluster) -> Option<Finding> {
    let files = || cluster.reports().flat_map(|it| it.set_aside.iter().map(|file| (it.node, file)));
    let evidence = files().map(|(node, file)| format!("node {node}: {} ({})", file.path, Bytes(file.bytes)));
    let bytes = Bytes(files().map(|(_, file)| file.bytes).fold(0, u64::saturating_add));
    let summary = format!("Old states take {bytes} in files, and may have keys that were lost");
    Note.finding("set_aside", summary, evidence.collect(), cluster.product().aside_advice())
}

fn data_kept(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { storage, .. }| {
        (!storage.kept_states.is_empty()).then(|| storage.kept_states.join("; "))
    });
    let next = "Start the nodes that are down, and an old replica goes by itself. Otherwise run `logdrive recover`, with `--lost NODE,...` \
                for nodes that are gone: it uses the replica, or saves it in a file. A copy that waits for another needs no recovery.";
    Warning.finding("data_kept", "A node keeps what may be the last copy of some keys", evidence, next)
}

fn differing(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { groups, .. }| {
        let (known, quarantined) = (count(groups.differing, "group"), groups.quarantined);
        (groups.differing > 0).then(|| {
            format!(
                "{known}, such as {:?}; {quarantined} of them quarantined on this node",
                groups.differing_groups
            )
        })
    });
    divergence(
        cluster,
        *cluster.reports().find_map(|report| report.groups.differing_groups.first())?,
        evidence,
    )
}

/// The finding for replicas that differ, with one of their groups.
pub fn divergence(cluster: &Cluster, group: u64, evidence: Vec<String>) -> Option<Finding> {
    let next = format!(
        "Confirm it with {}, which names the quarantined member. Read \"Replicas that differ\" in docs/operate/failures.md, because the \
         majority may be wrong. Then {} replaces the member's data, and keeps the old as evidence.",
        cluster.command(format_args!("group digest {group}")),
        cluster.command(format_args!("group refill {group} NODE"))
    );
    Critical.finding(
        "divergence",
        "Replicas hold different data for the same committed entries",
        evidence,
        next,
    )
}

fn snapshots(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report| {
        Some(format!("could not take the snapshot {}", report.storage.snapshots_failing.as_ref()?))
    });
    let next = format!("Remove the cause, then try again with {}.", cluster.command("group snapshot GROUP"));
    Warning.finding("snapshots_failing", "Snapshots fail, so the log cannot shrink", evidence, next)
}

fn is_near(used: u64, limit: u64) -> bool {
    limit > 0 && used >= limit - limit / 10
}

fn memory(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { host, .. }| {
        is_near(host.memory_bytes, host.memory_limit_bytes)
            .then(|| format!("{} of {} in use", Bytes(host.memory_bytes), Bytes(host.memory_limit_bytes)))
    });
    let is_over = cluster
        .reports()
        .any(|Report { host, .. }| (1..host.memory_bytes).contains(&host.memory_limit_bytes));
    let (severity, summary) = if is_over && !cluster.product().is_redis() {
        (Critical, "A node uses more memory than its limit")
    } else if is_over {
        (Critical, "A node is out of memory and refuses writes")
    } else {
        (Warning, "A node is running out of memory")
    };
    let remedy = if cluster.product().is_redis() {
        "Delete keys, or raise `memory_bytes_max` under [clients] and restart the node. If deletes have not helped, restart one node at a time: that frees the gaps between the remaining keys."
    } else {
        "Check what the program's queries and state hold in memory, or raise `memory_bytes_max` under [clients] and restart the node."
    };
    severity.finding("memory", summary, evidence, remedy)
}

pub(super) const OPEN_FILES_REMEDY: &str =
    "Raise the hard limit (`ulimit -n`, or `LimitNOFILE=` in the systemd unit) and restart the node.";

fn open_files(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { host, .. }| {
        is_near(host.open_files, host.open_files_limit)
            .then(|| format!("{} of {} are open", host.open_files, host.open_files_limit))
    });
    Warning.finding("open_files", "A node is running out of file descriptors", evidence, OPEN_FILES_REMEDY)
}

fn clients_refused(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { clients, host, .. }| {
        let is_full = (1..=clients.connections).contains(&clients.connections_limit);
        (is_full || clients.recent_refused > 0 && !clients.is_calm).then(|| {
            format!(
                "has {} and room for {}, with a limit of {} open files; it refused {} in the last minute",
                count(clients.connections, "connection"),
                clients.connections_limit,
                host.open_files_limit,
                clients.recent_refused
            )
        })
    });
    let next = "Find the program that holds the connections with `ss -tn`, and close idle ones. Or raise `connections_max` under \
                [clients] and the limit on open files (`ulimit -n`), and restart the node.";
    Critical.finding("clients_refused", "A node refuses new clients", evidence, next)
}

fn output_stalled(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|Report { host, .. }| {
        (host.output_stalled_s >= STALLED_OUTPUT_S)
            .then(|| format!("could not write to standard error for {} s", host.output_stalled_s))
    });
    let next = "Check the program that reads the node's output, or the space for its file. If the reader is gone, restart the node.";
    Warning.finding("output_stalled", "A node's messages are held up or lost", evidence, next)
}
