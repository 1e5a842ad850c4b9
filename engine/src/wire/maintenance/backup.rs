//! The questions of a backup: which groups there are, the cut, and reading a group's snapshot and log.
//!
//! `backup` is a number that the coordinator chooses. A core keeps files and entries for it until [`Finish`], or until it has not heard
//! that number for [`LEASE`]. An `origin` is encoded as in `groups.rs`, and is empty for a configured group.

use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

use super::codec::questions;

questions! {
    16 Survey -> Census,
    17 Hold -> Option<Vec<Replica>>,
    18 Release -> Released,
    19 OpenBase -> Result<Option<Vec<u8>>, Refusal>,
    20 ReadBase -> Result<Vec<u8>, Refusal>,
    21 ReadLog -> Result<Vec<LogEntry>, Refusal>,
    22 Renew -> Vec<(u64, u64)>,
    23 Finish -> (),
}

/// How long a core keeps files and entries for a silent coordinator.
pub(crate) const LEASE: Duration = Duration::from_secs(30);
/// The longest lease that a coordinator may ask for.
pub(crate) const LEASE_MAX: Duration = Duration::from_secs(3600);
/// The longest hold. It is below the time after which a waiting proposal is refused.
pub(crate) const HOLD_MAX: Duration = Duration::from_millis(750);
/// The most snapshots that one backup has open on a core.
pub(crate) const BASES_MAX: usize = 4;
/// The most requests for chunks of one snapshot that wait.
pub(crate) const CHUNKS_MAX: usize = 16;
/// An answer to [`ReadLog`] ends with the entry that reaches this size.
pub(crate) const LOG_BATCH_BYTES: u32 = 256 << 10;

/// Asks which groups a core has, or once had.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Survey;

#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Census {
    /// The id of the node's data directory; 0 for a core without a runtime.
    pub(crate) incarnation: u64,
    /// A random number that the core drew when it started.
    pub(crate) run: u64,
    pub(crate) level: u16,
    pub(crate) replicas: Vec<Replica>,
    pub(crate) departures: Vec<Departure>,
}

/// A core's replica of a group.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Replica {
    pub(crate) group: u64,
    pub(crate) origin: Vec<u8>,
    pub(crate) term: u64,
    pub(crate) last: u64,
    pub(crate) commit: u64,
    /// It has never had an entry or a snapshot.
    pub(crate) is_blank: bool,
    /// It is a member, applies entries, and knows of no damage.
    pub(crate) is_fit: bool,
    /// If it leads: its latest configuration, encoded.
    pub(crate) leads: Option<Vec<u8>>,
}

/// A dynamic group that has left a core, and the committed configuration that said so.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Departure {
    pub(crate) group: u64,
    pub(crate) origin: Vec<u8>,
    pub(crate) index: u64,
    pub(crate) membership: Vec<u8>,
}

/// Makes all proposals wait, and asks for the replicas as they are then. The answer is `None` during another hold.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Hold {
    pub(crate) backup: u64,
    pub(crate) attempt: u32,
    pub(crate) limit_ms: u32,
}

/// Ends a hold.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Release {
    pub(crate) backup: u64,
    pub(crate) attempt: u32,
    /// Answer only when each leader has committed its reported entry, and a quorum has confirmed that it still leads.
    pub(crate) confirms: bool,
    /// The groups whose leader here need not confirm, because another has reported a later term.
    pub(crate) superseded: Vec<u64>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Released {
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
pub(crate) struct OpenBase {
    pub(crate) backup: u64,
    pub(crate) group: u64,
    pub(crate) origin: Vec<u8>,
}

/// Reads a chunk of an open snapshot, as it is in the file.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct ReadBase {
    pub(crate) backup: u64,
    pub(crate) snapshot: u64,
    pub(crate) chunk: u64,
}

/// Reads committed entries that follow the one at `after`, up to `last`, and keeps the later ones. Closes the group's snapshot.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct ReadLog {
    pub(crate) backup: u64,
    pub(crate) group: u64,
    pub(crate) origin: Vec<u8>,
    pub(crate) after: u64,
    pub(crate) after_term: u64,
    pub(crate) last: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct LogEntry {
    pub(crate) term: u64,
    /// An [`EntryKind`](crate::wire::EntryKind).
    pub(crate) kind: u8,
    pub(crate) payload: Vec<u8>,
}

/// Why a replica gives no data.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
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
pub(crate) struct Renew {
    pub(crate) backup: u64,
    /// How long the lease lasts after each request, from now on.
    pub(crate) lease_s: u64,
    /// The most bytes of entries to keep only for this backup. The core may allow fewer.
    pub(crate) retained_bytes_max: u64,
    /// Groups that the backup no longer reads here.
    pub(crate) dropped: Vec<u64>,
}

/// Ends the lease.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Finish {
    pub(crate) backup: u64,
}
