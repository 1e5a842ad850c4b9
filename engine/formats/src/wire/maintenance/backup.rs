//! The questions of a backup: which groups there are, the cut, and reading a group's snapshot and log.
//!
//! `backup` is a number that the coordinator chooses. A core keeps files and entries for it until [`Finish`], or until it has not heard
//! that number for [`LEASE`]. An `origin` is encoded as in `groups.rs`, and is empty for a configured group.

use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

use super::codec::questions;
use super::common::Held;

questions! {
    16 Survey -> Census,
    17 Hold -> Option<Vec<Replica>>,
    18 Release -> Released,
    19 OpenBase -> Result<Option<Vec<u8>>, Refusal>,
    20 ReadBase -> Result<Vec<u8>, Refusal>,
    21 ReadLog -> Result<Vec<LogEntry>, Refusal>,
    22 Renew -> Vec<(u64, u64)>,
    23 Finish -> (),
    24 Inspect -> Vec<Inspected>,
    25 Calm -> (),
    26 SurveyPart -> (Census, Option<u64>),
    27 HaveEnded -> Vec<u64>,
}

/// How long a core keeps files and entries for a silent coordinator.
pub const LEASE: Duration = Duration::from_secs(30);
/// The longest lease that a coordinator may ask for.
pub const LEASE_MAX: Duration = Duration::from_secs(3600);
/// The longest hold. It is below the time after which a waiting proposal is refused.
pub const HOLD_MAX: Duration = Duration::from_millis(750);
/// The longest [`Calm`].
pub const CALM_MAX: Duration = Duration::from_secs(3);
/// The most snapshots that one backup has open on a core.
pub const BASES_MAX: usize = 4;
/// The most requests for chunks of one snapshot that wait.
pub const CHUNKS_MAX: usize = 16;
/// An answer to [`ReadLog`] ends with the entry that reaches this size.
pub const LOG_BATCH_BYTES: u32 = 256 << 10;

/// Asks which groups a core has, or once had.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Survey;

/// A [`Survey`] of the groups with ids from `from` on. The answer has the id at which the next part begins, if there is one.
/// Builds without feature level 8 cannot read this.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct SurveyPart {
    pub from: u64,
    pub tombstones_max: u32,
}

/// Asks a node which of these groups ended so long ago that their tombstones may be gone. Builds without feature level 8 cannot read this.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct HaveEnded {
    pub groups: Vec<u64>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Census {
    /// The id of the node's data directory; 0 for a core without a runtime.
    pub incarnation: u64,
    /// A random number that the core drew when it started.
    pub run: u64,
    pub level: u16,
    pub replicas: Vec<Replica>,
    pub departures: Vec<Departure>,
}

/// A core's replica of a group.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Replica {
    pub group: u64,
    pub origin: Vec<u8>,
    pub term: u64,
    pub last: u64,
    pub commit: u64,
    /// It has never had an entry or a snapshot.
    pub is_blank: bool,
    /// It is a member, applies entries, and knows of no damage.
    pub is_fit: bool,
    /// If it leads: its latest configuration, encoded.
    pub leads: Option<Vec<u8>>,
}

/// A dynamic group that has left a core, and the committed configuration that said so.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Departure {
    pub group: u64,
    pub origin: Vec<u8>,
    pub index: u64,
    pub membership: Vec<u8>,
}

/// Makes all proposals wait, and asks for the replicas as they are then. The answer is `None` during another hold.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Hold {
    pub backup: u64,
    pub attempt: u32,
    pub limit_ms: u32,
}

/// Ends a hold.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Release {
    pub backup: u64,
    pub attempt: u32,
    /// Answer only when each leader has committed its reported entry, and a quorum has confirmed that it still leads.
    pub confirms: bool,
    /// The groups whose leader here need not confirm, because another has reported a later term.
    pub superseded: Vec<u64>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Released {
    /// The hold lasted from its request to its release.
    Held { micros: u64 },
    /// It ended early, after at most this time; or it is not known.
    Expired { micros: Option<u64> },
    /// These groups came, went, or changed their leader or members during the hold; or their leaders could not confirm.
    Unsettled { groups: Vec<u64>, micros: u64 },
}

/// Opens a snapshot that the log continues, and keeps that log. The answer is the file's header, or `None` if the log begins with the
/// group.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct OpenBase {
    pub backup: u64,
    pub group: u64,
    pub origin: Vec<u8>,
}

/// Reads a chunk of an open snapshot, as it is in the file.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct ReadBase {
    pub backup: u64,
    pub snapshot: u64,
    pub chunk: u64,
}

/// Reads committed entries that follow the one at `after`, up to `last`, and keeps the later ones. Closes the group's snapshot.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct ReadLog {
    pub backup: u64,
    pub group: u64,
    pub origin: Vec<u8>,
    pub after: u64,
    pub after_term: u64,
    pub last: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct LogEntry {
    pub term: u64,
    /// An [`EntryKind`](crate::wire::EntryKind).
    pub kind: u8,
    pub payload: Vec<u8>,
}

/// Why a replica gives no data.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The core has no capacity for the request, or the replica has not committed that far. Ask again.
    Wait,
    /// The snapshot is being written. Ask again.
    Preparing,
    NoReplica,
    /// The snapshot is closed, or the log does not continue from there.
    Gone,
    Failed(String),
}

/// Extends the lease. The answer lists the groups whose logs should be read soon, each with its commit index.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Renew {
    pub backup: u64,
    /// How long the lease lasts after each request, from now on.
    pub lease_s: u64,
    /// The most bytes of entries to keep only for this backup. The core may allow fewer.
    pub retained_bytes_max: u64,
    /// Groups that the backup no longer reads here.
    pub dropped: Vec<u64>,
}

/// Ends the lease.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Finish {
    pub backup: u64,
}

/// Asks about the replicas of these groups, and if the flag is set, about their keys. The answer leaves out those that the core lacks.
/// Builds without feature level 7 cannot read this, nor [`Calm`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct Inspect {
    pub groups: Vec<(u64, bool)>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Inspected {
    pub group: u64,
    pub commit: u64,
    /// The index of the last configuration in its log.
    pub configured_at: u64,
    pub held: Held,
    /// About how much a first backup would copy from this replica.
    pub fresh_bytes: u64,
    /// That is the size of a snapshot that is yet to be written, and may be far too high.
    pub is_estimate: bool,
}

/// Makes the core's leaders refuse new splits, merges, moves and removals for a while. Those that have begun go on.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Calm {
    pub limit_ms: u32,
}
