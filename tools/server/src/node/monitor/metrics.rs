//! The series of `/metrics`. Their number grows with the peers and a few feeds only: not with groups, cores or clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use logdrive::core::{CoreHealth, CoreStatus, ElectionCause, ElectionCounts, GroupSummary, VOTE_REFUSALS};
use logdrive::runtime::Reading;
use logdrive_catalog::RuleOverview;

use super::Monitor;
use super::exposition::Exposition;
use super::stages::stages;
use super::window::Counts;
use crate::base::groups::Groups;
use crate::base::logging;
use crate::diagnosis::report::{Peer, Report};
use crate::observer::ClientStats;
use crate::written::WrittenBytes;

/// The most feeds that get series: those closest to their bounds.
const FEEDS_MAX: usize = 32;

/// All series, and those of the `wanted` groups.
pub(super) fn scrape(monitor: &Arc<Monitor>, wanted: &[Groups]) -> String {
    let (reading, stats) = (monitor.survey().unwrap_or_default(), monitor.client_stats());
    let report = monitor.report(&reading, &stats);
    let mut out = Exposition::default();
    out.gauge("ready", "Whether /ready answers 200.")
        .value(u8::from(monitor.readiness(Some(reading.clone())).is_ok()));
    process(&mut out, &report, monitor.commit);
    settings(&mut out, monitor);
    clients(&mut out, &stats);
    if report.product.is_redis() {
        redis_clients(&mut out, &stats);
    }
    security(&mut out, &report);
    // A sum that lacks a core would look like a counter that was reset.
    if report.cores_silent == 0 {
        groups(&mut out, &report, &reading);
        backpressure(&mut out, &reading);
        clock(&mut out, &report);
        elections(&mut out, &reading);
        peers(&mut out, &report, &reading);
        regions(&mut out, &report);
        feeds(&mut out, &report);
        stages(&mut out, &report, &reading);
        storage(&mut out, &report, &reading);
        let writes = Counts::new(&reading, &stats).durable_writes;
        out.histogram(
            "durable_write_duration_seconds",
            "Time from submitting a write of the log until it is durable.",
            &writes,
        );
        if !wanted.is_empty() {
            single_groups(&mut out, &reading, wanted);
        }
    }
    monitor.program_metrics().iter().for_each(|metric| out.of_program(metric));
    out.finish()
}

fn sum(reading: &Reading, of: fn(&CoreStatus) -> u64) -> u64 {
    reading.cores.iter().map(|core| of(&core.survey.status)).sum()
}

fn seconds(millis: f64) -> f64 {
    (millis * 1e3).round() / 1e6
}

fn settings(out: &mut Exposition, monitor: &Monitor) {
    let all = monitor.in_force();
    let live = all.iter().filter(|(key, it)| it.live && !key.starts_with("security."));
    let number = |value: &serde_json::Value| value.as_u64().or(value.as_bool().map(u64::from));
    out.gauge("setting", "The value in force of each number or switch that can change without a restart.")
        .by("key", live.filter_map(|(key, it)| Some((key, number(&it.value)?))));
    out.gauge("settings_awaiting_restart", "Edited keys of node.toml that wait for a restart.")
        .value(all.values().filter(|it| it.after_restart.is_some()).count());
}

fn process(out: &mut Exposition, report: &Report, commit: &str) {
    let (host, zone) = (&report.host, report.zone.as_deref().unwrap_or_default());
    out.gauge("node_info", "The node's identity; always 1.").labelled(
        &[
            ("cluster_id", &report.cluster),
            ("node_id", &report.node),
            ("zone", &zone),
            ("version", &report.version),
            ("commit", &commit),
            ("feature_level_max", &report.level_max),
        ],
        1,
    );
    out.gauge("feature_level", "The feature level in use; 0 while the node starts.").value(report.level);
    out.gauge(
        "last_backup_timestamp_seconds",
        "The cut of the last complete backup that the node took part in; 0 without one.",
    )
    .value(report.last_backup_ms.unwrap_or(0) / 1000);
    out.gauge("uptime_seconds", "Time since the process started.").value(report.uptime_s);
    out.counter("output_lines_dropped_total", "Lines lost because their reader stalled or was gone.")
        .value(logging::dropped_lines());
    out.gauge("memory_used_bytes", "Memory in use.").value(host.memory_bytes);
    out.gauge("memory_limit_bytes", "Memory in use at which writes are refused.")
        .value(host.memory_limit_bytes);
    out.gauge("memory_resident_bytes", "Resident memory.").value(host.resident_bytes);
    out.gauge("open_files", "Open file descriptors.").value(host.open_files);
    out.gauge("open_files_limit", "The limit on open file descriptors.").value(host.open_files_limit);
    out.gauge("disk_size_bytes", "Size of the data directory's file system.").value(host.disk_bytes);
    out.gauge("disk_free_bytes", "Free space on the data directory's file system.")
        .value(host.disk_free_bytes);
    out.gauge("drive_size_bytes", "Size of each file system that the node uses.")
        .by("directory", host.drives.iter().map(|drive| (&drive.directory, drive.bytes)));
    out.gauge("drive_free_bytes", "Free space on each file system that the node uses.")
        .by("directory", host.drives.iter().map(|drive| (&drive.directory, drive.free_bytes)));
}

fn clients(out: &mut Exposition, stats: &ClientStats) {
    out.counter("commands_total", "Client commands of every kind.").value(stats.commands);
    out.counter("writes_total", "Client writes completed.").value(stats.writes.count());
    out.counter("reads_total", "Client reads completed.").value(stats.reads.count());
    out.histogram("write_duration_seconds", "Time from the arrival of a write to its answer.", &stats.writes);
    out.histogram("read_duration_seconds", "Time from the arrival of a read to its answer.", &stats.reads);
    let refused = stats.refused.iter().copied().chain([("denied", stats.security.commands_denied)]);
    out.counter("requests_refused_total", "Requests refused without effect.").by("reason", refused);
    out.counter("requests_indeterminate_total", "Requests whose outcome is unknown.")
        .value(stats.indeterminate);
    out.gauge("connections", "Open client connections.").value(stats.connections);
    out.counter("connections_accepted_total", "Client connections accepted.")
        .value(stats.connections_accepted);
    let refused = [("limit", stats.connections_rejected), ("security", stats.security.connections_refused)];
    out.counter("connections_refused_total", "Client connections refused.").by("reason", refused);
}

fn redis_clients(out: &mut Exposition, stats: &ClientStats) {
    out.counter("requests_redirected_total", "Requests answered with -MOVED.").value(stats.redirects);
    out.gauge("requests_waiting", "Requests queued for a leader or behind earlier ones.")
        .value(stats.waiting);
    out.gauge("subscribers", "Connections with subscriptions.").value(stats.subscribers);
    out.counter("subscribers_disconnected_total", "Subscribers disconnected for not reading their messages.")
        .value(stats.slow_subscribers);
    out.counter("messages_published_total", "Messages that clients have published.")
        .value(stats.messages_published);
    out.counter(
        "messages_dropped_total",
        "Copies of messages dropped for a full queue or an unreachable node.",
    )
    .value(stats.messages_dropped);
}

fn security(out: &mut Exposition, report: &Report) {
    let security = &report.security;
    out.gauge("tls_info", "The TLS mode; always 1.").by("mode", [(&security.tls, 1)]);
    out.gauge("certificate_expiry_timestamp_seconds", "When the node's certificate expires.")
        .optional(security.certificate_expires_at);
    out.counter("tls_handshakes_total", "TLS handshakes.").value(security.tls_handshakes);
    out.counter("tls_handshakes_failed_total", "TLS handshakes that failed.")
        .value(security.tls_handshakes_failed);
    out.gauge("plain_connections", "Open connections without TLS.")
        .by("port", [("clients", security.plain_clients), ("peers", security.plain_peer_links)]);
    out.counter("logins_failed_total", "Failed logins.").value(security.logins_failed);
    out.gauge(
        "security_reload_failing",
        "Whether a changed node.toml, certificates or accounts could not be loaded.",
    )
    .value(u8::from(security.reload_error.is_some()));
}

fn groups(out: &mut Exposition, report: &Report, reading: &Reading) {
    let groups = &report.groups;
    let roles =
        [("leader", groups.leading), ("follower", groups.following), ("candidate", groups.campaigning)];
    out.gauge("groups", "Groups by this node's role.").by("role", roles);
    out.gauge("groups_without_leader", "Groups for which this node knows no leader.")
        .value(groups.leaderless);
    out.gauge("groups_damaged", "Groups with lost entries that are not repaired yet.").value(groups.damaged);
    out.counter("damage_found_total", "Damaged places found in the log and snapshots, repaired or not.")
        .value(report.storage.damage_found);
    out.gauge("store_groups_damaged", "Groups that are damaged in the store on disk, and not refilled yet.")
        .value(report.storage.store_damaged);
    out.counter("store_damaged_files_total", "Damaged files that the store on disk has found.")
        .value(report.storage.store_damaged_files);
    out.gauge("groups_differing", "Groups whose replicas hold different data.").value(groups.differing);
    out.gauge("groups_quarantined", "Groups whose replica on this node differs, and serves nothing.")
        .value(groups.quarantined);
    let health = || reading.cores.iter().map(|core| &core.survey.health);
    let complete: u64 = health().map(|core| core.comparisons).sum();
    let results =
        [("complete", complete), ("incomplete", health().map(|core| core.comparisons_incomplete).sum())];
    out.counter("comparisons_total", "Comparisons of replicas that this node has led.").by("result", results);
    out.gauge("groups_stopped", "Groups whose state machine failed at an entry.").value(groups.stopped);
    out.gauge("groups_stuck", "Groups in which a call of the state machine has run for 30 s or more.")
        .value(groups.stuck);
    out.gauge("draining", "Whether the node is drained of leaders.").value(u8::from(report.draining));
    out.gauge(
        "slow_cores",
        "Cores that lead nothing because they are, or lately were, much slower than their peers.",
    )
    .value(reading.cores.iter().filter(|core| core.survey.health.slow.is_some()).count() as u64);
    out.gauge("election_timeout_seconds", "The election base in use; the highest of the cores.")
        .value(seconds(report.timing.election_base_ms as f64));
    out.gauge("commit_lag_entries", "Entries of groups led here that are not committed.")
        .value(groups.commit_lag);
    out.gauge("apply_lag_entries", "Committed entries that are not applied here.").value(groups.apply_lag);
    out.counter("entries_applied_total", "Entries applied.").value(sum(reading, |core| core.applied));
    let pause = reading.cores.iter().map(|core| core.longest_slice).max().unwrap_or_default();
    out.gauge("scrape_core_pause_seconds", "The longest that this scrape kept a core from other work.")
        .value(pause.as_secs_f64());
}

fn feeds(out: &mut Exposition, report: &Report) {
    let mut feeds = Vec::from_iter(report.feeds.iter().flatten());
    feeds.sort_by(|a, b| b.1.hold_ratio.total_cmp(&a.1.hold_ratio));
    feeds.truncate(FEEDS_MAX);
    out.gauge("feed_lag_bytes", "Log of the groups led here that a feed has not acknowledged.")
        .by("feed", feeds.iter().map(|(name, feed)| (name, feed.lag_bytes)));
    out.gauge("feed_hold_ratio", "The highest share of its bound that a feed has used in a group led here.")
        .by("feed", feeds.iter().map(|(name, feed)| (name, feed.hold_ratio)));
}

fn clock(out: &mut Exposition, report: &Report) {
    out.gauge("clock_offset_seconds", "How far the system clock is ahead of the cluster's time.")
        .value(seconds(report.clock.system_ahead_ms as f64));
    out.gauge(
        "groups_ahead_in_time",
        "Groups whose time is ahead of the cluster's, so that nothing expires.",
    )
    .value(report.clock.groups_ahead);
}

fn backpressure(out: &mut Exposition, reading: &Reading) {
    let total =
        |of: fn(&CoreHealth) -> u64| reading.cores.iter().map(|core| of(&core.survey.health)).sum::<u64>();
    out.counter(
        "appends_held_back_total",
        "Times that this node delayed an append because the link to a peer was full.",
    )
    .value(total(|core| core.held_back));
    out.counter(
        "appends_refused_total",
        "Appends from leaders that this node dropped because its log could not take them.",
    )
    .value(total(|core| core.appends_refused));
    out.counter(
        "proposals_delayed_total",
        "Writes that waited to be appended because this node's log, or a majority, was behind.",
    )
    .value(total(|core| core.proposals_delayed));
    out.counter(
        "proposals_shed_total",
        "Attempts to write that were refused because they would have waited too long.",
    )
    .value(total(|core| core.proposals_shed));
    out.counter(
        "writes_throttled_seconds_total",
        "Time in which a core slowed writes because snapshots freed its log too slowly, summed over the cores.",
    )
    .value(reading.cores.iter().map(|core| core.metrics.throttled.as_secs_f64()).sum::<f64>());
    out.counter(
        "reads_given_up_total",
        "Linearizable reads that this node abandoned because their group made no progress.",
    )
    .value(total(|core| core.reads_given_up));
}

fn elections(out: &mut Exposition, reading: &Reading) {
    let cores = || reading.cores.iter().map(|core| &core.metrics);
    let sum = |of: &dyn Fn(&ElectionCounts) -> u64| cores().map(|core| of(&core.elections)).sum::<u64>();
    let started =
        ElectionCause::NAMED.iter().map(|&(cause, name)| (name, sum(&|counts| counts.started(cause))));
    out.counter("elections_total", "Campaigns that this node started.").by("cause", started);
    out.counter("elections_won_total", "Campaigns that this node won.").value(sum(&|counts| counts.won));
    out.counter("pre_votes_total", "Rounds of pre-votes that this node started.")
        .value(sum(&|counts| counts.pre_votes));
    let refused = VOTE_REFUSALS.iter().map(|&reason| {
        let alike = cores().flat_map(|core| &core.refused_votes).filter(|refused| refused.reason == reason);
        (reason, alike.map(|refused| refused.count).sum::<u64>())
    });
    out.counter("votes_refused_total", "Votes and pre-votes that this node refused.").by("reason", refused);
}

fn peers(out: &mut Exposition, report: &Report, reading: &Reading) {
    let mut gauge = |name, help, of: fn(&Peer) -> Option<f64>| {
        out.gauge(name, help).by("peer", report.peers.iter().filter_map(|peer| Some((peer.node, of(peer)?))));
    };
    gauge("peer_connected", "Whether there is a connection to the peer.", |peer| Some(peer.connected.into()));
    gauge("peer_in_contact", "Whether the peer answers heartbeats in time.", |peer| {
        Some(peer.in_contact.into())
    });
    gauge("peer_refused", "Whether the last handshake was refused.", |peer| {
        Some(peer.refused.is_some().into())
    });
    gauge("peer_round_trip_seconds", "Median round trip of recent heartbeats.", |peer| {
        peer.round_trip_ms.map(seconds)
    });
    gauge("peer_timing_margin_seconds", "How much the round trip may grow before contact is lost.", |peer| {
        peer.timing_margin_ms.map(seconds)
    });
    gauge("peer_clock_offset_seconds", "How far the peer's clock is ahead.", |peer| {
        Some(seconds(peer.clock_offset_ms? as f64))
    });
    gauge(
        "peer_lag_entries",
        "Committed entries of groups led here that the peer has not confirmed.",
        |peer| Some(peer.lag as f64),
    );
    gauge("peer_retransmission_ratio", "Share of TCP segments retransmitted in the last minute.", |peer| {
        Some(peer.recent_retransmissions as f64 / peer.recent_segments.max(1) as f64)
    });
    let losses = report.peers.iter().map(|peer| (peer.node, peer.contact_losses));
    out.counter("peer_contact_losses_total", "Times that contact with the peer was lost.").by("peer", losses);
    out.counter("peer_handshakes_failed_total", "Incoming peer connections that failed their handshake.")
        .value(reading.counters.handshakes_failed);
}

fn regions(out: &mut Exposition, report: &Report) {
    let mut lags = BTreeMap::<&str, f64>::new();
    for (region, lag) in report.peers.iter().filter_map(|peer| peer.region.as_deref().zip(peer.copy_lag_ms)) {
        let longest = lags.entry(region).or_default();
        *longest = longest.max(seconds(lag));
    }
    out.gauge(
        "region_lag_seconds",
        "For how long a copy in the region, of a group led here, has been behind or out of contact.",
    )
    .by("region", lags);
    let rules = report.placement.as_ref().map(|overview| &overview.rules).filter(|rules| !rules.is_empty());
    let count =
        |of: fn(&RuleOverview) -> bool| rules.map(|rules| rules.iter().filter(|rule| of(rule)).count());
    out.gauge("rules_unmet", "Rules whose ranges are not all in place and up.")
        .optional(count(|rule| !rule.is_met()));
    out.gauge("rules_in_one_zone", "Rules with a range that has a majority in one zone.")
        .optional(count(|rule| rule.in_one_zone > 0));
}

fn storage(out: &mut Exposition, report: &Report, reading: &Reading) {
    let storage = &report.storage;
    out.gauge("log_used_bytes", "Space that the log uses.").value(storage.log_used_bytes);
    out.gauge("log_budget_bytes", "Space that the log may use.").value(storage.log_budget_bytes);
    out.gauge("log_out_of_space", "Whether the log refuses writes.").value(u8::from(storage.out_of_space));
    out.counter("log_written_bytes_total", "Bytes written to the log.")
        .value(sum(reading, |core| core.log_write_bytes));
    let written = WrittenBytes::of(reading);
    out.counter(
        "reclaim_written_bytes_total",
        "Bytes of entries that the log has moved to free their segments.",
    )
    .value(written.reclaim);
    out.counter("snapshot_written_bytes_total", "Bytes written to snapshot files.").value(written.snapshots);
    out.counter("store_written_bytes_total", "Bytes written by the store on disk.").value(written.store);
    // Only the Redis server's machines count them.
    if report.product.is_redis() {
        out.counter("applied_payload_bytes_total", "Payload bytes of the entries applied.")
            .value(written.payload);
    }
    out.gauge("disk_failing", "Whether the disk lost data again after a repair.")
        .value(u8::from(storage.disk_failing));
    out.gauge("snapshots", "Snapshots on disk; several may share a file.").value(storage.snapshots);
    out.gauge("snapshot_bytes", "Space that snapshots use.").value(storage.snapshot_bytes);
    out.counter("snapshots_written_total", "Snapshots taken.")
        .value(sum(reading, |core| core.snapshots_written));
    out.counter("snapshots_failed_total", "Snapshots that failed.")
        .value(sum(reading, |core| core.snapshots_failed));
    out.counter("snapshots_installed_total", "Snapshots received from other nodes.")
        .value(sum(reading, |core| core.snapshots_installed));
    out.gauge("durable_write_oldest_seconds", "Age of the oldest write in flight.")
        .value(seconds(storage.oldest_write_ms));
    out.gauge(
        "durable_write_p99_seconds",
        "99th percentile of the last minute's durable writes; NaN without any.",
    )
    .value(storage.recent_write_p99_ms.map_or(f64::NAN, seconds));
}

fn single_groups(out: &mut Exposition, reading: &Reading, wanted: &[Groups]) {
    let all = reading.cores.iter().flat_map(|core| &core.survey.groups);
    let groups: Vec<_> =
        all.filter(|group| wanted.iter().any(|wanted| wanted.contains(group.id.0))).collect();
    let mut gauge = |name, help, of: fn(&GroupSummary) -> u64| {
        out.gauge(name, help).by("group", groups.iter().map(|group| (group.id.0, of(group))));
    };
    gauge("group_leader", "The node that leads the group; 0 if none is known.", |group| {
        group.leader.0.into()
    });
    gauge("group_term", "The group's term on this node.", |group| group.term.0);
    gauge("group_last_index", "The last entry in the group's log.", |group| group.last.0);
    gauge("group_commit_index", "The group's commit index.", |group| group.commit.0);
    gauge("group_applied_index", "The last entry applied.", |group| group.applied.0);
}
