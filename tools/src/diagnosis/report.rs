//! What a node reports about itself: the answer to `LOGDRIVE REPORT` and `/report.json`.
//!
//! Unknown fields are ignored and missing ones take their defaults, so that different versions can read each other. "Recent" means the last
//! minute. `is_calm` says that the trouble which those counts show has not occurred in the last few seconds.

use std::collections::BTreeMap;

use logdrive_shard::Config;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Report {
    /// As text: JavaScript would round the number.
    pub(crate) cluster: String,
    pub(crate) node: u32,
    pub(crate) zone: Option<String>,
    pub(crate) version: String,
    pub(crate) level: u16,
    pub(crate) level_max: u16,
    pub(crate) uptime_s: u64,
    /// Cores that did not answer. All counts leave them out.
    pub(crate) cores_silent: u16,
    pub(crate) draining: bool,
    pub(crate) stopping: bool,
    /// Why a core is much slower than its peers, while it is.
    pub(crate) slow: Option<String>,
    pub(crate) serves_metrics: bool,
    /// The node was started from a copy of its directory, and the cluster is not recovered yet.
    pub(crate) awaits_recovery: bool,
    /// The cluster has gone on without it.
    pub(crate) left_out: bool,
    /// The time of the newest complete backup that it took part in.
    pub(crate) last_backup_ms: Option<u64>,
    /// The nodes that it knows to be removed, which may include itself.
    pub(crate) removed: Vec<u32>,
    pub(crate) clients_listen: Option<std::net::SocketAddr>,
    /// The settings that should be the same on every node, by key.
    pub(crate) settings: BTreeMap<String, String>,
    pub(crate) timing: Timing,
    pub(crate) groups: Groups,
    /// The node knows that the cluster has a catalog.
    pub(crate) has_catalog: bool,
    /// `None` unless it hears the catalog's leader.
    pub(crate) placement: Option<logdrive_catalog::Overview>,
    pub(crate) peers: Vec<Peer>,
    /// The nodes that it has ever been connected to.
    pub(crate) met_nodes: Vec<u32>,
    pub(crate) clock: logdrive::api::ClockStatus,
    pub(crate) elections: Elections,
    pub(crate) storage: Storage,
    pub(crate) host: Host,
    pub(crate) clients: Clients,
    pub(crate) security: logdrive_redis::security::Report,
}

/// The start of the keys in [`Report::settings`] that hold client addresses. The node's id follows.
pub(crate) const CLIENT_ADDRESS_OF: &str = "client address of node ";

impl Report {
    /// The nodes in its own list and in the catalog, with their client addresses.
    pub(crate) fn known_nodes(&self) -> impl Iterator<Item = (u32, &str)> {
        let listed = self.settings.iter().filter_map(|(key, address)| {
            Some((key.strip_prefix(CLIENT_ADDRESS_OF)?.parse().ok()?, address.as_str()))
        });
        let in_catalog = self.placement.iter().flat_map(|overview| &overview.nodes);
        listed.chain(in_catalog.map(|(node, it)| (*node, it.record.address.as_str())))
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Groups {
    /// The cluster's total. The other counts cover only the groups that this node is a member of.
    pub(crate) total: u64,
    pub(crate) leading: u64,
    pub(crate) following: u64,
    pub(crate) campaigning: u64,
    pub(crate) leaderless: u64,
    /// The groups whose replicas differ, the first few of each core, and how many of them are quarantined on this node.
    pub(crate) differing: u64,
    pub(crate) differing_groups: Vec<u64>,
    pub(crate) quarantined: u64,
    pub(crate) first_leaderless: Option<u64>,
    pub(crate) damaged: u64,
    pub(crate) stopped: u64,
    pub(crate) stopped_at: Vec<String>,
    pub(crate) commit_lag: u64,
    pub(crate) apply_lag: u64,
    pub(crate) voter_sets: Vec<VoterSet>,
    /// What the groups led here depend on, the catalog included; `None` from older versions.
    pub(crate) quorums: Option<Vec<Quorum>>,
    pub(crate) catalog_damaged: bool,
    /// The groups that apply their logs and write a snapshot after a restore or a recovery.
    pub(crate) refounding: u64,
}

/// Groups whose voters are in the same state: see [`logdrive::core::Quorum`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Quorum {
    pub(crate) voters: Vec<u32>,
    pub(crate) outgoing: Vec<u32>,
    pub(crate) behind: Vec<u32>,
    pub(crate) is_catalog: bool,
    pub(crate) groups: u64,
    /// One of them.
    pub(crate) group: Option<u64>,
}

/// How many groups have exactly these voters.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct VoterSet {
    pub(crate) voters: Vec<u32>,
    pub(crate) groups: u64,
    /// Those of them that this node leads; `None` from older versions.
    pub(crate) led: Option<u64>,
}

/// Another node, as this one sees it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Peer {
    pub(crate) node: u32,
    /// Its peer port.
    pub(crate) address: String,
    pub(crate) connected: bool,
    pub(crate) in_contact: bool,
    /// Why the last handshake was refused, by either side.
    pub(crate) refused: Option<String>,
    /// The node that this refusal finds fault with, if it names one.
    pub(crate) at_fault: Option<u32>,
    pub(crate) dial_error: Option<String>,
    /// The groups that it leads.
    pub(crate) leading: u64,
    /// Committed entries of the groups led here that it has not confirmed.
    pub(crate) lag: u64,
    /// The groups led here in which it votes, and waits for a snapshot.
    pub(crate) catching_up: u64,
    /// The median on the slowest link, which includes load.
    pub(crate) round_trip_ms: Option<f64>,
    /// The minimum over all links, which approximates the network's own latency.
    pub(crate) round_trip_min_ms: Option<f64>,
    pub(crate) timing_margin_ms: Option<f64>,
    pub(crate) clock_offset_ms: Option<i64>,
    /// The count on the link that lost contact most often.
    pub(crate) contact_losses: u64,
    pub(crate) recent_contact_losses: u64,
    pub(crate) recent_segments: u64,
    pub(crate) recent_retransmissions: u64,
    pub(crate) is_calm: bool,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Elections {
    /// Groups taken over from a lost leader since the start.
    pub(crate) failovers: u64,
    /// Campaigns not caused by startup, a transfer or an operator.
    pub(crate) recent_unplanned: u64,
    pub(crate) is_calm: bool,
    /// Only entries whose latest refusal is recent.
    pub(crate) refused_votes: Vec<RefusedVotes>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct RefusedVotes {
    pub(crate) candidate: u32,
    pub(crate) reason: String,
    /// Since the start.
    pub(crate) count: u64,
    /// The group of the latest refusal.
    pub(crate) group: u64,
    pub(crate) age_s: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Storage {
    pub(crate) log_used_bytes: u64,
    pub(crate) log_budget_bytes: u64,
    pub(crate) out_of_space: bool,
    pub(crate) log_held_by: Option<String>,
    pub(crate) disk_failing: bool,
    /// Durable writes since the start.
    pub(crate) writes: u64,
    pub(crate) write_p99_ms: Option<f64>,
    pub(crate) recent_writes: u64,
    pub(crate) recent_write_p99_ms: Option<f64>,
    pub(crate) is_calm: bool,
    pub(crate) oldest_write_ms: f64,
    pub(crate) keys_on_disk: bool,
    /// The disk has no room for more data: what is free is needed for compactions or snapshots.
    pub(crate) below_reserve: bool,
    /// The groups that wait for a peer to refill them in the store, and the first few of each core.
    pub(crate) store_damaged: u64,
    pub(crate) store_damaged_groups: Vec<u64>,
    /// Found since the start.
    pub(crate) store_damaged_files: u64,
    /// Damaged places found in the log and the snapshots since the start, repaired or not.
    pub(crate) damage_found: u64,
    /// Damaged places that the log had at the start, and that no group needed.
    pub(crate) harmless_damage: u64,
    pub(crate) snapshots_automatic: bool,
    pub(crate) snapshots: u64,
    pub(crate) snapshot_bytes: u64,
    pub(crate) snapshots_failing: Option<String>,
}

/// Measurements from the operating system.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Host {
    /// Equal for nodes that run on one kernel; empty if unknown.
    pub(crate) machine: String,
    /// The type of the data directory's file system.
    pub(crate) file_system: String,
    pub(crate) disk_bytes: u64,
    pub(crate) disk_free_bytes: u64,
    pub(crate) open_files: u64,
    pub(crate) open_files_limit: u64,
    /// Enough for a full log and the maximum number of clients.
    pub(crate) open_files_wanted: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) memory_limit_bytes: u64,
    pub(crate) resident_bytes: u64,
    /// How long standard error has taken no message.
    pub(crate) output_stalled_s: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Clients {
    pub(crate) connections: u64,
    /// What `clients.connections_max` and the file descriptors allow, on all cores together.
    pub(crate) connections_limit: u64,
    /// Clients that were turned away at a limit.
    pub(crate) recent_refused: u64,
    pub(crate) is_calm: bool,
    pub(crate) recent_writes_per_s: f64,
    pub(crate) recent_reads_per_s: f64,
    pub(crate) recent_write_p99_ms: Option<f64>,
    pub(crate) recent_read_p99_ms: Option<f64>,
    pub(crate) nearly_full: Vec<Collection>,
}

/// A collection that is close to its size limit. A report needs no login, so it does not name the key.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Collection {
    pub(crate) slot: u16,
    pub(crate) bytes: u64,
    pub(crate) bytes_max: u64,
}

impl From<logdrive::kv::NearlyFull> for Collection {
    fn from(logdrive::kv::NearlyFull { slot, bytes, bytes_max, .. }: logdrive::kv::NearlyFull) -> Collection {
        Collection { slot, bytes, bytes_max }
    }
}

/// The timeouts that a node uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Timing {
    pub(crate) election_base_ms: u64,
    pub(crate) heartbeat_ms: u64,
    pub(crate) is_auto: bool,
}

impl Timing {
    pub(crate) fn of(config: &Config) -> Timing {
        Timing {
            election_base_ms: config.election_base.as_millis() as u64,
            heartbeat_ms: config.heartbeat_interval.as_millis() as u64,
            is_auto: false,
        }
    }

    /// Follows an automatic timeout.
    pub(crate) fn update(&mut self, election_base_ms: u64) {
        if self.is_auto {
            (self.election_base_ms, self.heartbeat_ms) =
                (election_base_ms, self.heartbeat_ms.min(election_base_ms / 5));
        }
    }
}
