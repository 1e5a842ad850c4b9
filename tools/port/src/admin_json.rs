//! The JSON replies of the admin commands. The server writes these types, and the command line reads them.
//!
//! The two may differ in version. Readers ignore unknown fields, and a new field needs a default. `--json` prints
//! [`NodeReport`], [`GroupDetails`], [`Drained`] and [`Refusal`] again, so their fields are part of that output too.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::api::ClockStatus;
use logdrive::runtime::RuntimeCounters;
use logdrive_catalog::Keys;
use serde::{Deserialize, Serialize};

use crate::product::Product;

/// The part of a [`Status`] that the command line reads and prints. The fields that it skips stay empty.
pub type NodeReport = Status<CoreReport, PeerReport, false>;

/// The reply to `STATUS`. The server writes every field, with the engine's own types for cores and peers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Status<Core, Peer, const IS_SERVER: bool> {
    pub node: u32,
    #[serde(skip_deserializing, skip_serializing_if = "Self::is_omitted")]
    pub version: String,
    #[serde(skip_deserializing, skip_serializing_if = "Self::is_omitted")]
    pub client: String,
    #[serde(default, skip_serializing_if = "Product::is_redis")]
    pub product: Product,
    /// The number of groups in the cluster.
    pub groups: u64,
    /// Those of them that were created or split off. Empty with key ranges.
    #[serde(default, skip_serializing_if = "Self::is_omitted")]
    pub dynamic_groups: BTreeSet<u64>,
    /// The node knows that the cluster has a catalog.
    #[serde(default, skip_serializing_if = "Self::is_omitted")]
    pub has_catalog: bool,
    /// What it last heard from the catalog's leader.
    #[serde(default, skip_serializing_if = "Self::is_omitted")]
    pub placement: Option<logdrive_catalog::Overview>,
    #[serde(skip_deserializing, skip_serializing_if = "Self::is_omitted")]
    pub leaderless: u64,
    #[serde(skip_deserializing, skip_serializing_if = "Self::is_omitted")]
    pub uptime_s: u64,
    #[serde(skip_deserializing, skip_serializing_if = "Self::is_omitted")]
    pub memory_bytes: u64,
    #[serde(skip_deserializing, skip_serializing_if = "Self::is_omitted")]
    pub connections: u64,
    #[serde(skip_deserializing, skip_serializing_if = "Self::is_omitted")]
    pub commands: u64,
    pub cores: Vec<Core>,
    /// One entry per other node.
    #[serde(default)]
    pub peers: Vec<Peer>,
    #[serde(skip_deserializing, skip_serializing_if = "Self::is_omitted")]
    pub runtime: RuntimeCounters,
    /// The feature level as this node knows it; 0 from versions that predate levels.
    #[serde(default)]
    pub level: u16,
    /// The highest level that the node's version supports.
    #[serde(default)]
    pub level_max: u16,
    /// The programs of the node and its cluster. Older versions do not say.
    #[serde(default)]
    pub machine: Option<logdrive::wire::program::ProgramStatus>,
    /// `io_uring` or `threads`. Older versions do not say, and use io_uring.
    #[serde(default)]
    pub disk_backend: Option<String>,
    /// The node was started from a copy of its directory, and the cluster is not recovered yet.
    #[serde(default)]
    pub awaits_recovery: bool,
    /// Problems that the node has detected, each with its remedy.
    #[serde(default)]
    pub warnings: Vec<String>,
    #[serde(skip_deserializing, skip_serializing_if = "Self::is_omitted")]
    pub security: crate::security::Report,
}

impl<Core, Peer, const IS_SERVER: bool> Status<Core, Peer, IS_SERVER> {
    fn is_omitted<T>(_: &T) -> bool {
        !IS_SERVER
    }
}

/// The state of a node's connections to one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct PeerReport {
    /// The other node.
    pub node: u32,
    /// Connections that are up.
    pub links: u64,
    /// Why the last handshake was refused, by either side.
    pub refused: Option<String>,
}

/// One core's counters in a [`NodeReport`]. Unknown fields are ignored and missing ones are 0, so the tools work with nodes of
/// other versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct CoreReport {
    pub core: u16,
    pub groups: u64,
    pub leaders: u64,
    pub followers: u64,
    pub candidates: u64,
    pub leaderless: u64,
    pub damaged: u64,
    pub stopped: u64,
    pub stopped_at: Vec<String>,
    pub commit_lag: u64,
    pub apply_lag: u64,
    pub applied: u64,
    pub busy: u64,
    pub held_back: u64,
    pub appends_refused: u64,
    pub reads_given_up: u64,
    pub log_used_bytes: u64,
    pub log_budget_bytes: u64,
    pub log_out_of_space: bool,
    pub log_held_by: Option<String>,
    pub links_alive: u64,
    pub draining: bool,
    pub making_way: bool,
    pub disk_failing: bool,
    pub snapshots_failing: Option<String>,
    pub clock: ClockStatus,
}

impl NodeReport {
    /// The ids of all groups, unless they are key ranges.
    pub fn group_ids(&self) -> BTreeSet<u64> {
        (1..=self.groups.saturating_sub(self.dynamic_groups.len() as u64))
            .chain(self.dynamic_groups.iter().copied())
            .collect()
    }

    /// The clocks of all cores.
    pub fn clock(&self) -> ClockStatus {
        self.cores.iter().map(|core| core.clock).fold(ClockStatus::default(), ClockStatus::merge)
    }

    /// A counter's total over all cores.
    pub fn sum(&self, of: impl Fn(&CoreReport) -> u64) -> u64 {
        self.cores.iter().map(of).sum()
    }
}

/// The reply to `GROUP LIST`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct GroupList {
    pub node: u32,
    pub groups: Vec<GroupRow>,
}

/// One group in a list.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GroupRow {
    pub group: u64,
    pub role: String,
    pub term: u64,
    pub leader: u32,
    pub commit: u64,
    pub applied: u64,
    pub last: u64,
}

/// The reply to `GROUP SHOW`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GroupDetails {
    pub node: u32,
    pub group: u64,
    pub core: u16,
    pub role: String,
    pub term: u64,
    pub leader: u32,
    /// Where the leader's clients connect; empty if there is none.
    pub leader_address: String,
    pub preferred_leader: u32,
    pub commit: u64,
    pub applied: u64,
    pub durable: u64,
    pub last: u64,
    /// Data lost from disk that the other members have not repaired yet.
    ///
    /// Here and in `stopped`, the server writes `Some(None)` as `null`. That is read as `None`, which `--json` omits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<Option<String>>,
    /// The entry at which the state machine panicked, and the message. The group is stopped on this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopped: Option<Option<String>>,
    pub configuration: Configuration,
    /// The number of open sessions in the group's replicated state.
    pub sessions: u64,
    pub snapshot: Snapshots,
    /// Snapshot transfers to or from other nodes.
    pub transfers: Vec<Transfer>,
    pub peers: Vec<Peer>,
    /// The member's recent events, oldest first.
    pub history: Vec<GroupEvent>,
}

/// A group's membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Configuration {
    /// The index of its entry; 0 for the initial configuration.
    pub index: u64,
    pub voters: Vec<u32>,
    /// The previous voters, whose majority is also needed while the configuration is joint.
    pub outgoing: Vec<u32>,
    pub learners: Vec<u32>,
    /// Outgoing voters that will be learners.
    pub learners_next: Vec<u32>,
    /// It is committed and not joint, so another change can start.
    pub settled: bool,
}

impl std::fmt::Display for Configuration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let list = |nodes: &[u32]| nodes.iter().map(u32::to_string).collect::<Vec<_>>().join(" ");
        write!(f, "voters {}", list(&self.voters))?;
        let others = [
            ("outgoing", &self.outgoing),
            ("learners", &self.learners),
            ("future learners", &self.learners_next),
        ];
        for (name, nodes) in others.into_iter().filter(|(_, nodes)| !nodes.is_empty()) {
            write!(f, "; {name} {}", list(nodes))?;
        }
        if self.settled { Ok(()) } else { f.write_str(" (change in progress)") }
    }
}

/// A group's snapshots on one node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Snapshots {
    /// The last entry that the newest durable snapshot covers; 0 if there is no snapshot.
    pub index: u64,
    pub bytes: u64,
    /// `null` if it was taken before this process started.
    pub ms_ago: Option<u64>,
    /// The log bytes that it does not cover.
    pub log_bytes: u64,
    /// First index of the log.
    pub log_first: u64,
    /// A snapshot is being written or installed.
    pub busy: bool,
    /// Why the last snapshot failed.
    pub failure: Option<String>,
}

/// A snapshot transfer to or from another node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Transfer {
    /// The other node.
    pub peer: u32,
    /// Whether this node is the sender.
    pub outgoing: bool,
    pub step: String,
    /// The last entry that the snapshot covers; 0 if no snapshot is chosen yet.
    pub index: u64,
    /// The bytes transferred so far.
    pub bytes: u64,
    pub bytes_total: u64,
}

/// Another member of the group.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Peer {
    pub node: u32,
    pub kind: String,
    #[serde(rename = "match")]
    pub matched: u64,
    pub next: u64,
    pub state: String,
    pub in_flight: u32,
    pub in_flight_bytes: u64,
    pub in_contact: bool,
    /// `null` if the peer is not connected or has not sent anything yet.
    pub last_contact_ms: Option<u64>,
}

/// An event in a member's history.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GroupEvent {
    pub ms_ago: u64,
    pub term: u64,
    /// The number of consecutive occurrences.
    pub count: u32,
    pub what: String,
}

/// The reply to `GROUP TRANSFER` and `GROUP CAMPAIGN`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct LeaderReply {
    pub group: u64,
    pub leader: u32,
}

/// The reply to `GROUP TRANSFER ... CANCEL`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Cancelled {
    pub group: u64,
    pub leader: u32,
    /// The target of the cancelled transfer; 0 if none was in progress.
    pub cancelled: u32,
}

/// The reply to `GROUP DIGEST`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Digest {
    pub node: u32,
    pub group: u64,
    pub applied: u64,
    /// The digest of the whole state at the applied index, in hexadecimal.
    pub digest: String,
}

impl Digest {
    /// The word after `GROUP` that asks for the best digest that all nodes of a cluster at this feature level have.
    pub fn verb(level: u16) -> &'static str {
        match logdrive::core::DigestHash::at_level(level) {
            logdrive::core::DigestHash::Crc32c => "DIGEST",
            logdrive::core::DigestHash::Xxh3 => "HASH",
        }
    }
}

/// The reply to `GROUP COMPARE`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Compared {
    /// All are at the same index.
    pub digests: Vec<Digest>,
    /// The members that gave none.
    pub missing: Vec<u32>,
    pub quarantined: Vec<u32>,
}

/// The reply to `GROUP REFILL`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Refilled {
    /// The file on that node with the replaced state.
    pub evidence: String,
}

/// The reply to `GROUP SNAPSHOT`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Snapshot {
    pub node: u32,
    pub group: u64,
    /// The last entry that the snapshot covers.
    pub index: u64,
}

/// The reply to a membership change.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Changed {
    pub group: u64,
    /// The index of the committed configuration entry.
    pub index: u64,
}

/// One element of the reply to `GROUP REPLICAS`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Replica {
    pub group: u64,
    pub term: u64,
    pub state_bytes: u64,
}

/// The reply to `GROUP SLOTS`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct NodeSlots {
    /// The number of configured groups.
    pub groups: u64,
    /// The replicas that were part of a split: the first slot, the end, and the group that begins there or 0.
    pub split: BTreeMap<u64, (u16, u16, u64)>,
    /// All replicas, with the last index that each has applied; 0 if it cannot be read at present.
    pub applied: BTreeMap<u64, u64>,
    /// The groups that this node has heard of and that were created or split off, with their first slots.
    pub heard_of: BTreeMap<u64, Option<u16>>,
    /// The catalog's group that this node uses. It ignores older ones.
    pub catalog: Option<u64>,
    /// The replicas of groups that were merged into another. They stay while a feed holds their logs.
    #[serde(default)]
    pub merged: BTreeSet<u64>,
}

/// The argument of `RANGE MEND`: what a recovery has done.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Mend {
    pub lost_nodes: Vec<u32>,
    pub survivors: Vec<u32>,
    /// The groups that were healthy or are recovered.
    pub living: Vec<u64>,
    pub without_survivor: Vec<u64>,
    /// Lost keys go to new, empty ranges.
    pub empties_lost: bool,
    pub patience_ms: u64,
}

/// The reply to `RANGE MEND`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Mended {
    /// The keys whose data is lost, apart from those that an earlier request gave to new ranges.
    pub lost: Vec<Keys>,
    /// Why it must be repeated.
    pub unfinished: Option<String>,
}

/// The reply to `NODE ADD`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct NodeAdded {
    pub node: u32,
    pub added: u32,
}

/// The reply to `NODE REMOVE`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct NodeRemoved {
    pub node: u32,
    pub removed: u32,
}

/// The reply to `NODE DRAIN`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Drained {
    pub node: u32,
    pub draining: bool,
}

/// The reply to `NODE GROUPS`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct LedGroups {
    pub node: u32,
    pub led: Vec<u64>,
    pub with_member: Vec<u64>,
}

/// The reply to `NODE ADDRESSES`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Addresses {
    pub peers: String,
    pub clients: String,
}

/// The reply to `CLUSTER UPGRADE`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Upgraded {
    pub node: u32,
    pub level: u16,
}

/// Why a node refused an admin request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, thiserror::Error)]
#[serde(default)]
#[error("{message}")]
pub struct Refusal {
    /// `NOTLEADER`, `BUSY` and so on. The server leaves it empty, and sends the code before the JSON.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub code: String,
    /// A human-readable explanation.
    pub message: String,
    /// The leader, if it is known, and where its clients connect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// How long to wait before retrying.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_ms: Option<u64>,
    /// The expected and the current configuration index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expected: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actual: Option<u64>,
    /// The nodes that block the upgrade. Only `CLUSTER UPGRADE` sends it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_back_by: Option<Vec<UpgradeBlocker>>,
}

/// A node that blocks an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct UpgradeBlocker {
    pub node: u32,
    /// Includes the remedy.
    pub reason: String,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, to_string};

    use super::*;

    #[test]
    fn null_loss_is_sent_but_not_printed() {
        let stopped = Some(Some("why".to_owned()));
        let sent = to_string(&GroupDetails { lost: Some(None), stopped, ..GroupDetails::default() }).unwrap();
        assert!(sent.contains(r#""lost":null,"stopped":"why""#), "{sent}");
        let printed = to_string(&from_str::<GroupDetails>(&sent).unwrap()).unwrap();
        assert_eq!(printed, sent.replace(r#""lost":null,"#, ""));
    }

    #[test]
    fn status_of_other_versions_is_read_and_printed_in_part() {
        let json = r#"{"node":2,"groups":4,"runtime":9,"has_catalog":true,"cores":[{"leaders":3,"new":1},{"leaders":1}]}"#;
        let report: NodeReport = from_str(json).unwrap();
        assert_eq!((report.has_catalog, report.sum(|core| core.leaders)), (true, 4));
        assert!(to_string(&report).unwrap().starts_with(r#"{"node":2,"groups":4,"cores":"#));
    }

    #[test]
    fn details_of_other_versions_are_read() {
        let details: GroupDetails = from_str(r#"{"peers":[{"match":7}],"unknown":1}"#).unwrap();
        assert_eq!((details.peers[0].matched, details.stopped), (7, None));
    }

    #[test]
    fn refusals_keep_absent_and_empty_fields() {
        for text in [r#"{"message":"no"}"#, r#"{"message":"no","held_back_by":[]}"#] {
            assert_eq!(to_string(&from_str::<Refusal>(text).unwrap()).unwrap(), text);
        }
    }
}
