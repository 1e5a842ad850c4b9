//! Builds a [`Report`] from a node's configuration and the engine's measurements.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive::api::ClockStatus;
use logdrive::core::{CoreHealth, CoreStatus};
use logdrive::runtime::{PeerStatus, Reading};
use logdrive_shard::NodeId;
use logdrive_wal::Histogram;
use rustix::process::{Resource, getrlimit};

use super::window::Counts;
use crate::base::units::Bytes;
use crate::config::{NodeConfig, StoreEngine};
use crate::diagnosis::report::{
    CLIENT_ADDRESS_OF, Clients, Drive, Elections, Feed, Groups, Host, Peer, Quorum, REGION_OF, RefusedVotes,
    Report, Storage, Timing, VoterSet,
};
use crate::diagnosis::{SLOW_WRITE_MS, is_link_calm};

/// Older vote refusals are omitted.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(60);

/// The part of a report that depends only on the configuration.
pub(super) fn configured(config: &NodeConfig, open_files_wanted: u64) -> Report {
    let (engine, snapshots) = (&config.engine, &config.engine.core.snapshots);
    Report {
        cluster: engine.cluster.to_string(),
        node: engine.node.0,
        product: config.program.product.clone(),
        zone: config.monitoring.zones.get(&engine.node.0).cloned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        level_max: logdrive::node::LEVEL_MAX,
        serves_metrics: config.monitoring.listen.is_some(),
        clients_listen: Some(config.frontend.listen),
        settings: shared_settings(config),
        timing: Timing { is_auto: config.auto_timing, ..Timing::of(&engine.core.shard) },
        groups: Groups { total: engine.groups, ..Groups::default() },
        storage: Storage {
            keys_on_disk: config.store.engine == StoreEngine::Disk,
            snapshots_automatic: snapshots.every_entries > 0 || snapshots.every_bytes > 0,
            ..Storage::default()
        },
        host: Host {
            drives: drives(config),
            open_files_wanted,
            cores_kept: config.cores_kept.clone(),
            memory_limit_bytes: config.resources.memory_bytes_max,
            ..Host::default()
        },
        clients: Clients { connections_limit: connections_limit(config), ..Clients::default() },
        ..Report::default()
    }
}

fn drives(config: &NodeConfig) -> Vec<Drive> {
    let drives = config.drives.iter().map(|drive| Drive {
        directory: drive.path.display().to_string(),
        contents: config.contents_of(drive),
        logs: drive.logs.clone(),
        log_budget_bytes: config.log_budget_on(drive),
        ..Drive::default()
    });
    drives.collect()
}

fn connections_limit(config: &NodeConfig) -> u64 {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let configured = u64::from(config.frontend.limits.connections_max) * u64::from(config.engine.cores);
    configured.min(files.saturating_sub(config.resources.files_reserved.into()))
}

/// Omits cores, budgets and caches, which may differ between machines.
fn shared_settings(config: &NodeConfig) -> BTreeMap<String, String> {
    let (engine, core, clients) = (&config.engine, &config.engine.core, &config.frontend.limits);
    let fixed = [
        ("cluster", engine.cluster.to_string()),
        ("groups", engine.groups.to_string()),
        ("timing.election_base_ms", core.shard.election_base.as_millis().to_string()),
        ("timing.election_spread_ms", core.shard.election_spread.as_millis().to_string()),
        ("timing.heartbeat_ms", core.shard.heartbeat_interval.as_millis().to_string()),
        ("timing.clock_drift_permille", core.shard.clock_drift_permille.to_string()),
        ("limits.payload_bytes", Bytes(core.payload_bytes_max.into()).to_string()),
        ("limits.session_expiry_s", core.session_expiry.as_secs().to_string()),
        ("snapshots.every_entries", core.snapshots.every_entries.to_string()),
        ("snapshots.every_bytes", Bytes(core.snapshots.every_bytes).to_string()),
        ("clients.request_bytes_max", Bytes(clients.request_bytes_max.into()).to_string()),
        ("clients.large_write_percent", config.large_write_percent.to_string()),
        (
            "placement.replace_after",
            config.replace_after.map_or("none".to_owned(), |time| {
                if time == Duration::MAX { "never".to_owned() } else { format!("{} s", time.as_secs()) }
            }),
        ),
        ("ranges.automatic", config.policy.is_some().to_string()),
    ];
    let of_redis = [
        ("clients.collection_bytes_max", Bytes(config.resources.collection_bytes_max).to_string()),
        ("clients.arguments_max", clients.arguments_max.to_string()),
        ("clients.park_ms", clients.park_ms.to_string()),
    ];
    let fixed = fixed.into_iter().chain(of_redis.into_iter().filter(|_| config.program.product.is_redis()));
    let ranges = config.policy.iter().flat_map(|policy| {
        let load_max = if policy.range_load_max == u64::MAX { 0 } else { policy.range_load_max };
        [
            ("ranges.bytes_max", Bytes(policy.range_bytes_max).to_string()),
            ("ranges.load_max", load_max.to_string()),
            ("ranges.tolerance_percent", policy.tolerance_percent.to_string()),
            ("ranges.interval_ms", policy.interval.as_millis().to_string()),
            ("ranges.merge_after_s", policy.merge_after.as_secs().to_string()),
        ]
        .into_iter()
        .chain(
            (!config.program.product.is_redis())
                .then(|| ("ranges.even_cores", policy.evens_cores.to_string())),
        )
    });
    let mut settings = BTreeMap::from_iter(fixed.chain(ranges).map(|(key, value)| (key.to_owned(), value)));
    for node in engine.nodes.iter().map(|node| node.node) {
        let priority = core.priorities.iter().find(|(named, _)| *named == node).map_or(0, |named| named.1);
        settings.insert(format!("priority of node {node}"), priority.to_string());
    }
    settings.extend(
        config.monitoring.zones.iter().map(|(node, zone)| (format!("zone of node {node}"), zone.clone())),
    );
    settings.extend(
        config.monitoring.regions.iter().map(|(node, region)| (format!("{REGION_OF}{node}"), region.clone())),
    );
    settings
}

/// A reading with its counters, in total and over the recent `period`.
pub(super) struct Measured<'a> {
    pub(super) reading: &'a Reading,
    pub(super) total: Counts,
    pub(super) recent: Counts,
    /// The growth in the last few seconds.
    pub(super) latest: Counts,
    pub(super) period: Duration,
    pub(super) connections: u64,
}

impl Measured<'_> {
    pub(super) fn fill(&self, report: &mut Report) {
        let mut nodes: Vec<u32> = self.reading.nodes.iter().map(|node| node.node.0).collect();
        nodes.sort_unstable();
        report.settings.insert("nodes".to_owned(), format!("{nodes:?}"));
        for node in &self.reading.nodes {
            report.settings.insert(format!("peer address of node {}", node.node), node.peer.clone());
            report.settings.insert(format!("{CLIENT_ADDRESS_OF}{}", node.node), node.client.clone());
        }
        report.machine = Some(self.reading.program.clone());
        report.level = self.reading.level;
        report.met_nodes = self.reading.met_nodes.iter().map(|node| node.0).collect();
        report.awaits_recovery = self.reading.awaits_recovery;
        (report.left_out, report.last_backup_ms) = (self.reading.is_left_out, self.reading.last_backup_ms);
        report.removed = self.reading.removed.iter().map(|node| node.0).collect();
        report.draining = self.cores().any(|core| core.draining);
        report.slow = self
            .health()
            .filter_map(|core| core.slow)
            .find(|slow| !slow.is_recovering)
            .map(|slow| slow.to_string());
        self.health()
            .map(|core| core.election_base_ms)
            .max()
            .into_iter()
            .for_each(|base| report.timing.update(base));
        report.groups = self.groups(report.groups.total);
        report.feeds = Some(Feed::by_name(self.reading.cores.iter().map(|core| &core.survey.holds[..])));
        report.peers = self.reading.peers.iter().map(|peer| self.peer(peer, report.timing)).collect();
        report.clock = self.health().map(|core| core.clock).fold(ClockStatus::default(), ClockStatus::merge);
        report.elections = self.elections();
        report.storage = self.storage(&report.storage);
        let per_second = |requests: &Histogram| requests.count() as f64 / self.period.as_secs_f64().max(1.0);
        report.clients = Clients {
            connections: self.connections,
            connections_limit: report.clients.connections_limit,
            recent_refused: self.recent.clients_refused,
            is_calm: self.latest.clients_refused == 0,
            recent_writes_per_s: per_second(&self.recent.writes),
            recent_reads_per_s: per_second(&self.recent.reads),
            recent_write_p99_ms: p99_ms(&self.recent.writes),
            recent_read_p99_ms: p99_ms(&self.recent.reads),
            nearly_full: logdrive::kv::nearly_full().into_iter().map(Into::into).collect(),
        };
    }

    fn cores(&self) -> impl Iterator<Item = &CoreStatus> {
        self.reading.cores.iter().map(|core| &core.survey.status)
    }

    fn health(&self) -> impl Iterator<Item = &CoreHealth> {
        self.reading.cores.iter().map(|core| &core.survey.health)
    }

    fn sum<N: Into<u64>>(&self, of: impl Fn(&CoreStatus) -> N) -> u64 {
        self.cores().map(|core| of(core).into()).sum()
    }

    fn groups(&self, total: u64) -> Groups {
        let surveys = || self.reading.cores.iter().map(|core| &core.survey);
        let mut voter_sets: BTreeMap<Vec<u32>, (u64, u64)> = BTreeMap::new();
        for survey in surveys() {
            for (voters, groups) in &survey.voter_sets {
                let (all, led) = voter_sets.entry(voters.iter().map(|voter| voter.0).collect()).or_default();
                *all += u64::from(*groups);
                *led += survey.led_voter_sets.get(voters).map_or(0, |groups| u64::from(*groups));
            }
        }
        let mut groups = surveys().flat_map(|survey| &survey.groups);
        Groups {
            total,
            leading: self.sum(|core| core.leaders),
            following: self.sum(|core| core.followers),
            campaigning: self.sum(|core| core.candidates),
            leaderless: self.sum(|core| core.leaderless),
            first_leaderless: groups.find(|group| !group.leader.is_some()).map(|group| group.id.0),
            damaged: self.sum(|core| core.damaged),
            differing: self.health().map(|core| u64::from(core.differing)).sum(),
            differing_groups: self.health().flat_map(|core| core.differing_groups.clone()).collect(),
            quarantined: self.health().map(|core| u64::from(core.quarantined)).sum(),
            stopped: self.health().map(|core| u64::from(core.stopped)).sum(),
            stuck: self.health().map(|core| u64::from(core.stuck)).sum(),
            stuck_calls: self.health().flat_map(|core| core.stuck_calls.clone()).collect(),
            stopped_at: self.health().flat_map(|core| core.stopped_at.clone()).collect(),
            commit_lag: self.sum(|core| core.commit_lag),
            apply_lag: self.sum(|core| core.apply_lag),
            voter_sets: voter_sets
                .into_iter()
                .map(|(voters, (groups, led))| VoterSet { voters, groups, led: Some(led) })
                .collect(),
            quorums: Some(self.quorums()),
            catalog_damaged: surveys().any(|survey| survey.system_groups_damaged > 0),
            refounding: surveys().map(|survey| u64::from(survey.refounding)).sum(),
        }
    }

    fn quorums(&self) -> Vec<Quorum> {
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let mut quorums = BTreeMap::new();
        for (quorum, (groups, group)) in self.reading.cores.iter().flat_map(|core| &core.survey.quorums) {
            let sum = quorums.entry(quorum).or_insert_with(|| Quorum {
                voters: ids(&quorum.voters),
                outgoing: ids(&quorum.outgoing),
                behind: ids(&quorum.behind),
                is_catalog: quorum.is_system,
                groups: 0,
                group: (!quorum.is_system).then_some(group.0),
            });
            sum.groups += u64::from(*groups);
        }
        quorums.into_values().collect()
    }

    fn peer(&self, status: &PeerStatus, timing: Timing) -> Peer {
        let (node, cores, connected) = (NodeId(status.node), &self.reading.cores, status.links > 0);
        // Measurements from a closed connection are stale.
        let links = || {
            cores.iter().flat_map(|core| &core.metrics.links).filter(|link| connected && link.node == node)
        };
        let round_trips = || links().filter_map(|link| link.round_trip);
        let round_trip_ms = round_trips().map(|trip| trip.median).max().map(millis);
        let recent = self.recent.peers.get(&node.0).copied().unwrap_or_default();
        let latest = self.latest.peers.get(&node.0).copied().unwrap_or_default();
        let catching_up = cores.iter().filter_map(|core| core.survey.peers_catching_up.get(&node));
        Peer {
            node: node.0,
            address: self
                .reading
                .nodes
                .iter()
                .find(|known| known.node == node)
                .map(|known| known.peer.clone())
                .unwrap_or_default(),
            connected,
            in_contact: links().next().is_some() && links().all(|link| link.in_contact),
            refused: status.refused.clone(),
            at_fault: self.reading.at_fault.iter().find(|(of, _)| *of == node).map(|(_, named)| named.0),
            dial_error: self
                .reading
                .dial_errors
                .iter()
                .find(|(of, _)| !connected && *of == node)
                .map(|(_, error)| error.clone()),
            leading: cores
                .iter()
                .flat_map(|core| &core.survey.groups)
                .filter(|group| group.leader == node)
                .count() as u64,
            lag: cores.iter().filter_map(|core| core.survey.peer_lags.get(&node)).sum(),
            region: None,
            copy_lag_ms: cores
                .iter()
                .filter_map(|core| core.survey.copy_lags.get(&node))
                .max()
                .copied()
                .map(millis),
            catching_up: catching_up.map(|groups| u64::from(*groups)).sum(),
            round_trip_ms,
            round_trip_min_ms: recent.round_trip.filter(|_| connected).map(millis),
            timing_margin_ms: round_trip_ms.map(|trip| timing.round_trip_max_ms() - trip),
            // Delayed pulses make a clock look slow.
            clock_offset_ms: links().filter_map(|link| link.clock_offset_ms).max(),
            contact_losses: self.total.peers.get(&node.0).map_or(0, |total| total.contact_losses),
            recent_contact_losses: recent.contact_losses,
            recent_segments: recent.segments,
            recent_retransmissions: recent.retransmissions,
            is_calm: is_link_calm(latest.contact_losses, latest.retransmissions, latest.segments),
        }
    }

    fn elections(&self) -> Elections {
        let cores = || self.reading.cores.iter().map(|core| &core.metrics);
        let mut recent: Vec<_> =
            cores().flat_map(|core| &core.refused_votes).filter(|it| it.age <= REFUSAL_AGE_MAX).collect();
        recent.sort_unstable_by_key(|it| (it.candidate, it.reason, it.age));
        let refused_votes =
            recent.chunk_by(|a, b| (a.candidate, a.reason) == (b.candidate, b.reason)).map(|alike| {
                RefusedVotes {
                    candidate: alike[0].candidate.0,
                    reason: alike[0].reason.to_owned(),
                    count: alike.iter().map(|it| it.count).sum(),
                    group: alike[0].group.0,
                    age_s: alike[0].age.as_secs(),
                }
            });
        Elections {
            failovers: cores().map(|core| core.elections.failovers).sum(),
            recent_unplanned: self.recent.unplanned_elections,
            is_calm: self.latest.unplanned_elections == 0,
            refused_votes: refused_votes.collect(),
        }
    }

    fn storage(&self, configured: &Storage) -> Storage {
        Storage {
            log_used_bytes: self.sum(|core| core.log_used_bytes),
            log_budget_bytes: self.sum(|core| core.log_budget_bytes),
            out_of_space: self.cores().any(|core| core.log_out_of_space),
            log_held_by: self.health().find_map(|core| core.log_held_by.clone()),
            disk_failing: self.cores().any(|core| core.disk_failing),
            writes: self.total.durable_writes.count(),
            write_p99_ms: p99_ms(&self.total.durable_writes),
            recent_writes: self.recent.durable_writes.count(),
            recent_write_p99_ms: p99_ms(&self.recent.durable_writes),
            is_calm: p99_ms(&self.latest.durable_writes).is_none_or(|p99| p99 <= SLOW_WRITE_MS),
            oldest_write_ms: self
                .reading
                .cores
                .iter()
                .map(|core| core.metrics.oldest_write)
                .max()
                .map_or(0.0, millis),
            keys_on_disk: configured.keys_on_disk,
            below_reserve: crate::disk_space::is_low()
                || self
                    .reading
                    .cores
                    .iter()
                    .any(|core| core.metrics.shortage == Some(logdrive::api::Shortage::Disk)),
            store_damaged: self.health().map(|core| u64::from(core.store_damaged)).sum(),
            store_damaged_groups: self.health().flat_map(|core| core.store_damaged_groups.clone()).collect(),
            kept_states: self.health().flat_map(|core| core.kept_states.clone()).collect(),
            store_damaged_files: crate::disk_space::damaged_files(),
            damage_found: self.reading.cores.iter().map(|core| core.metrics.damage_found).sum(),
            harmless_damage: self.reading.cores.iter().map(|core| core.metrics.harmless_damage).sum(),
            snapshots_automatic: configured.snapshots_automatic,
            snapshots: self.sum(|core| core.snapshots),
            snapshot_bytes: self.sum(|core| core.snapshot_bytes),
            snapshots_failing: self.health().find_map(|core| core.snapshots_failing.clone()),
        }
    }
}

fn millis(time: Duration) -> f64 {
    time.as_micros() as f64 / 1e3
}

fn p99_ms(latencies: &Histogram) -> Option<f64> {
    latencies.quantile_nanos(0.99).map(Duration::from_nanos).map(millis)
}
