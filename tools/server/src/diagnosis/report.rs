//! What a node reports about itself: the answer to `LOGDRIVE REPORT` and `/report.json`.
//!
//! Unknown fields are ignored and missing ones take their defaults, so that different versions can read each other. "Recent" means the last
//! minute. `is_calm` says that the trouble which those counts show has not occurred in the last few seconds.

use std::collections::BTreeMap;

use logdrive_shard::Config;
use serde::{Deserialize, Serialize};

use crate::base::product::{Product, hide_keys};
use crate::base::units::Bytes;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Report {
    /// As text: JavaScript would round the number.
    pub cluster: String,
    pub node: u32,
    #[serde(skip_serializing_if = "Product::is_redis")]
    pub product: Product,
    pub zone: Option<String>,
    pub version: String,
    pub machine: Option<logdrive::wire::program::ProgramStatus>,
    pub level: u16,
    pub level_max: u16,
    pub uptime_s: u64,
    /// Cores that did not answer. All counts leave them out.
    pub cores_silent: u16,
    pub draining: bool,
    pub stopping: bool,
    /// Why a core is much slower than its peers, while it is.
    pub slow: Option<String>,
    pub serves_metrics: bool,
    /// The node was started from a copy of its directory, and the cluster is not recovered yet.
    pub awaits_recovery: bool,
    /// The cluster has gone on without it.
    pub left_out: bool,
    /// The time of the newest complete backup that it took part in.
    pub last_backup_ms: Option<u64>,
    /// The nodes that it knows to be removed, which may include itself.
    pub removed: Vec<u32>,
    pub clients_listen: Option<std::net::SocketAddr>,
    /// The settings that should be the same on every node, by key.
    pub settings: BTreeMap<String, String>,
    /// All its settings, by key. Older versions and the HTTP port leave them out.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub in_force: BTreeMap<String, Setting>,
    pub timing: Timing,
    pub groups: Groups,
    /// By name; `None` from older versions.
    pub feeds: Option<BTreeMap<String, Feed>>,
    /// The node knows that the cluster has a catalog.
    pub has_catalog: bool,
    /// `None` unless it hears the catalog's leader.
    pub placement: Option<logdrive_catalog::Overview>,
    /// Otherwise, what it last knew of that. Only with a region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_placement: Option<logdrive_catalog::Overview>,
    pub peers: Vec<Peer>,
    /// The nodes that it has ever been connected to.
    pub met_nodes: Vec<u32>,
    pub clock: logdrive::api::ClockStatus,
    pub elections: Elections,
    pub storage: Storage,
    /// The first files with states that were set aside. The list is a few seconds old.
    pub set_aside: Vec<AsideFile>,
    pub host: Host,
    pub clients: Clients,
    pub security: crate::security::Report,
}

/// A key of `node.toml`, as a node uses it.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Setting {
    /// A size is in bytes, and a time in the key's unit.
    pub value: serde_json::Value,
    /// Whether it can change without a restart.
    pub live: bool,
    /// Its line in the file when it took effect; `None` for a default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<usize>,
    /// The environment variables that this line refers to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub variables: Vec<String>,
    /// What the file says now, if that waits for a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_restart: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl Setting {
    /// The value of `key` for people.
    pub fn text(&self, key: &str) -> String {
        let is_size = key.contains("bytes") || key.ends_with("_window");
        match (self.value.as_u64(), self.value.as_str()) {
            (Some(bytes @ 1..), _) if is_size => Bytes(bytes).to_string(),
            (_, Some(text)) => text.to_owned(),
            _ if self.value.is_null() => "none".to_owned(),
            _ => self.value.to_string(),
        }
    }
}

/// The start of the keys in [`Report::settings`] that hold client addresses. The node's id follows.
pub const CLIENT_ADDRESS_OF: &str = "client address of node ";

/// The same for regions.
pub(crate) const REGION_OF: &str = "region of node ";

impl Report {
    /// Removes the keys, for a reader who may not see the data.
    pub(crate) fn hide_keys(&mut self) {
        self.placement.iter_mut().chain(&mut self.last_placement).for_each(hide_keys);
    }

    /// The node's file systems, also for a release that reports only the data directory's.
    pub fn drives(&self) -> Vec<Drive> {
        let Report { storage, host, .. } = self;
        if host.drives.len() > 1 {
            return host.drives.clone();
        }
        vec![Drive {
            file_system: host.file_system.clone(),
            bytes: host.disk_bytes,
            free_bytes: host.disk_free_bytes,
            log_used_bytes: storage.log_used_bytes,
            log_budget_bytes: storage.log_budget_bytes,
            ..host.drives.first().cloned().unwrap_or_default()
        }]
    }

    /// The nodes in its own list and in the catalog, with their client addresses.
    pub fn known_nodes(&self) -> impl Iterator<Item = (u32, &str)> {
        let listed = self.settings.iter().filter_map(|(key, address)| {
            Some((key.strip_prefix(CLIENT_ADDRESS_OF)?.parse().ok()?, address.as_str()))
        });
        let in_catalog = self.placement.iter().flat_map(|overview| &overview.nodes);
        listed.chain(in_catalog.map(|(node, it)| (*node, it.record.address.as_str())))
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Groups {
    /// The cluster's total. The other counts cover only the groups that this node is a member of.
    pub total: u64,
    pub leading: u64,
    pub following: u64,
    pub campaigning: u64,
    pub leaderless: u64,
    /// The groups whose replicas differ, the first few of each core, and how many of them are quarantined on this node.
    pub differing: u64,
    pub differing_groups: Vec<u64>,
    pub quarantined: u64,
    pub first_leaderless: Option<u64>,
    pub damaged: u64,
    pub stopped: u64,
    pub stopped_at: Vec<String>,
    /// The groups that a call of the state machine blocks, and the first few such calls of each core.
    pub stuck: u64,
    pub stuck_calls: Vec<String>,
    pub commit_lag: u64,
    pub apply_lag: u64,
    pub voter_sets: Vec<VoterSet>,
    /// What the groups led here depend on, the catalog included; `None` from older versions.
    pub quorums: Option<Vec<Quorum>>,
    pub catalog_damaged: bool,
    /// The groups that apply their logs and write a snapshot after a restore or a recovery.
    pub refounding: u64,
}

/// A feed's holds in the groups that a node leads.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Feed {
    pub groups: u64,
    /// The entries in their logs from the holds on, and about their size.
    pub lag_entries: u64,
    pub lag_bytes: u64,
    /// The part of that which stays for the feed. A hold beyond its bound keeps nothing.
    pub held_bytes: u64,
    /// The highest share of its bound that a hold has used. It is 1 once unread changes are discarded.
    pub hold_ratio: f64,
    /// The groups whose moves wait for it.
    pub delays_moves: Vec<u64>,
    /// A group that has no room for another feed.
    pub crowded_group: Option<u64>,
}

impl Feed {
    /// The feeds that have any of these holds, which are in the order of their groups.
    pub fn by_name<'a>(
        cores: impl Iterator<Item = &'a [logdrive::core::HoldStatus]>,
    ) -> BTreeMap<String, Feed> {
        let mut feeds = BTreeMap::<_, Feed>::new();
        for holds in cores.flat_map(|holds| holds.chunk_by(|a, b| a.group == b.group)) {
            for hold in holds {
                let feed = feeds.entry(hold.consumer.name.clone()).or_default();
                let is_kept = !hold.is_overtaken && hold.bytes <= hold.bytes_max;
                if hold.is_leader {
                    feed.add(&Feed {
                        groups: 1,
                        lag_entries: hold.entries,
                        lag_bytes: hold.bytes,
                        held_bytes: if is_kept { hold.bytes } else { 0 },
                        hold_ratio: if is_kept {
                            hold.bytes as f64 / hold.bytes_max.max(1) as f64
                        } else {
                            1.0
                        },
                        delays_moves: Vec::from_iter(hold.delays_move.then_some(hold.group.0)),
                        crowded_group: (holds.len() >= logdrive_shard::CONSUMERS_MAX).then_some(hold.group.0),
                    });
                }
            }
        }
        feeds
    }

    pub fn add(&mut self, other: &Feed) {
        self.groups = self.groups.saturating_add(other.groups);
        self.lag_entries = self.lag_entries.saturating_add(other.lag_entries);
        self.lag_bytes = self.lag_bytes.saturating_add(other.lag_bytes);
        self.held_bytes = self.held_bytes.saturating_add(other.held_bytes);
        self.hold_ratio = self.hold_ratio.max(other.hold_ratio);
        self.delays_moves.extend(&other.delays_moves);
        self.crowded_group = self.crowded_group.or(other.crowded_group);
    }
}

/// Groups whose voters are in the same state: see [`logdrive::core::Quorum`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Quorum {
    pub voters: Vec<u32>,
    pub outgoing: Vec<u32>,
    pub behind: Vec<u32>,
    pub is_catalog: bool,
    pub groups: u64,
    /// One of them.
    pub group: Option<u64>,
}

/// How many groups have exactly these voters.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct VoterSet {
    pub voters: Vec<u32>,
    pub groups: u64,
    /// Those of them that this node leads; `None` from older versions.
    pub led: Option<u64>,
}

/// Another node, as this one sees it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Peer {
    pub node: u32,
    /// Its peer port.
    pub address: String,
    pub connected: bool,
    pub in_contact: bool,
    /// Why the last handshake was refused, by either side.
    pub refused: Option<String>,
    /// The node that this refusal finds fault with, if it names one.
    pub at_fault: Option<u32>,
    pub dial_error: Option<String>,
    /// The groups that it leads.
    pub leading: u64,
    /// Committed entries of the groups led here that it has not confirmed.
    pub lag: u64,
    /// Its region, if this node has heard of one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// For how long one of its copies of the groups led here has been behind or out of contact; `None` if it has no such copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_lag_ms: Option<f64>,
    /// The groups led here in which it votes, and waits for a snapshot.
    pub catching_up: u64,
    /// The median on the slowest link, which includes load.
    pub round_trip_ms: Option<f64>,
    /// The minimum over all links, which approximates the network's own latency.
    pub round_trip_min_ms: Option<f64>,
    pub timing_margin_ms: Option<f64>,
    pub clock_offset_ms: Option<i64>,
    /// The count on the link that lost contact most often.
    pub contact_losses: u64,
    pub recent_contact_losses: u64,
    pub recent_segments: u64,
    pub recent_retransmissions: u64,
    pub is_calm: bool,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Elections {
    /// Groups taken over from a lost leader since the start.
    pub failovers: u64,
    /// Campaigns not caused by startup, a transfer or an operator.
    pub recent_unplanned: u64,
    pub is_calm: bool,
    /// Only entries whose latest refusal is recent.
    pub refused_votes: Vec<RefusedVotes>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct RefusedVotes {
    pub candidate: u32,
    pub reason: String,
    /// Since the start.
    pub count: u64,
    /// The group of the latest refusal.
    pub group: u64,
    pub age_s: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Storage {
    pub log_used_bytes: u64,
    pub log_budget_bytes: u64,
    pub out_of_space: bool,
    pub log_held_by: Option<String>,
    pub disk_failing: bool,
    /// Durable writes since the start.
    pub writes: u64,
    pub write_p99_ms: Option<f64>,
    pub recent_writes: u64,
    pub recent_write_p99_ms: Option<f64>,
    pub is_calm: bool,
    pub oldest_write_ms: f64,
    pub keys_on_disk: bool,
    /// The disk has no room for more data: what is free is needed for compactions or snapshots.
    pub below_reserve: bool,
    /// The groups that wait for a peer to refill them in the store, and the first few of each core.
    pub store_damaged: u64,
    pub store_damaged_groups: Vec<u64>,
    /// Found since the start.
    pub store_damaged_files: u64,
    /// The first few old states that may be the last copy of some keys.
    pub kept_states: Vec<String>,
    /// Damaged places found in the log and the snapshots since the start, repaired or not.
    pub damage_found: u64,
    /// Damaged places that the log had at the start, and that no group needed.
    pub harmless_damage: u64,
    pub snapshots_automatic: bool,
    pub snapshots: u64,
    pub snapshot_bytes: u64,
    pub snapshots_failing: Option<String>,
}

/// A state that a recovery, a refill or the node itself has set aside.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct AsideFile {
    /// `None` if the file was renamed.
    pub group: Option<u64>,
    pub path: String,
    pub bytes: u64,
}

/// Measurements from the operating system.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Host {
    /// Equal for nodes that run on one kernel; empty if unknown.
    pub machine: String,
    /// The type of the data directory's file system.
    pub file_system: String,
    pub disk_bytes: u64,
    pub disk_free_bytes: u64,
    /// All of the node's file systems, that one first. Earlier releases list none.
    pub drives: Vec<Drive>,
    pub open_files: u64,
    pub open_files_limit: u64,
    /// Enough for a full log and the maximum number of clients.
    pub open_files_wanted: u64,
    pub memory_bytes: u64,
    pub memory_limit_bytes: u64,
    pub resident_bytes: u64,
    /// How long standard error has taken no message.
    pub output_stalled_s: u64,
    /// Why the node does not have the number of cores that `cores = "auto"` asks for.
    pub cores_kept: Option<String>,
}

/// One file system of a node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Drive {
    /// A directory on it.
    pub directory: String,
    /// What it holds, in words.
    pub contents: String,
    /// The cores whose logs it has.
    pub logs: Vec<u16>,
    pub file_system: String,
    pub bytes: u64,
    pub free_bytes: u64,
    pub log_used_bytes: u64,
    pub log_budget_bytes: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Clients {
    pub connections: u64,
    /// What `clients.connections_max` and the file descriptors allow, on all cores together.
    pub connections_limit: u64,
    /// Clients that were turned away at a limit.
    pub recent_refused: u64,
    pub is_calm: bool,
    pub recent_writes_per_s: f64,
    pub recent_reads_per_s: f64,
    pub recent_write_p99_ms: Option<f64>,
    pub recent_read_p99_ms: Option<f64>,
    pub nearly_full: Vec<Collection>,
}

/// A collection that is close to its size limit. A report needs no login, so it does not name the key.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Collection {
    pub slot: u16,
    pub bytes: u64,
    pub bytes_max: u64,
}

impl From<logdrive::kv::NearlyFull> for Collection {
    fn from(logdrive::kv::NearlyFull { slot, bytes, bytes_max, .. }: logdrive::kv::NearlyFull) -> Collection {
        Collection { slot, bytes, bytes_max }
    }
}

/// The timeouts that a node uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Timing {
    pub election_base_ms: u64,
    pub heartbeat_ms: u64,
    pub is_auto: bool,
}

impl Timing {
    pub fn of(config: &Config) -> Timing {
        Timing {
            election_base_ms: config.election_base.as_millis() as u64,
            heartbeat_ms: config.heartbeat_interval.as_millis() as u64,
            is_auto: false,
        }
    }

    /// Follows an automatic timeout.
    pub fn update(&mut self, election_base_ms: u64) {
        if self.is_auto {
            (self.election_base_ms, self.heartbeat_ms) =
                (election_base_ms, self.heartbeat_ms.min(election_base_ms / 5));
        }
    }
}
