//! The questions of a recovery. Each may be repeated.

use rkyv::{Archive, Deserialize, Serialize};

use super::codec::questions;

questions! {
    48 Survey -> Surveyed,
    49 Probe -> Vec<Position>,
    50 Fence -> Fenced,
    51 Refound -> (),
    52 Discard -> (),
    53 Abandon -> (),
    54 Dissolve -> (),
}

/// The most replicas in one answer to a [`Survey`].
pub(crate) const SURVEYED_MAX: usize = 2048;

/// Lists a core's replicas and tombstones by ascending id.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Survey {
    pub(crate) from: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Surveyed {
    pub(crate) boot: u64,
    /// The ticket up to which the log is durable.
    pub(crate) durable: u64,
    pub(crate) replicas: Vec<ReplicaReport>,
}

/// A term and an index in a group's log.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) group: u64,
    pub(crate) term: u64,
    pub(crate) index: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct ReplicaReport {
    pub(crate) group: u64,
    /// Empty for a configured group.
    pub(crate) origin: Vec<u8>,
    /// 0 without a replica.
    pub(crate) number: u32,
    /// The lowest number that a new replica may have.
    pub(crate) lowest: u32,
    /// The index and bytes of the configuration that retired the last replica.
    pub(crate) retired_by: Option<(u64, Vec<u8>)>,
    pub(crate) term: u64,
    pub(crate) leads: bool,
    /// As `Group::terms_from_commit`: terms with their last indexes. The first is at the commit index, and the last ends the log.
    pub(crate) terms: Vec<(u64, u64)>,
    /// The end of the log before the disk lost a part of it, if that is known.
    pub(crate) floor: Option<(u64, u64)>,
    /// The last configuration in the log; empty without one.
    pub(crate) membership: Vec<u8>,
    /// The index of the last one that is committed.
    pub(crate) committed_membership: u64,
    /// The group has no write that the log has yet to accept or complete.
    pub(crate) is_durable: bool,
    /// Its store is loading a snapshot.
    pub(crate) is_loading: bool,
    /// Why the replica cannot apply its log, or write a snapshot.
    #[serde(rename = "hindrance")]
    pub(crate) problem: Option<String>,
    /// The latest groups whose states it has absorbed, each with the index of that entry.
    pub(crate) absorbed: Vec<(u64, u64)>,
}

/// Appends an empty entry to each of these groups that the core leads, and answers with the entries' positions.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Probe {
    pub(crate) groups: Vec<u64>,
}

/// Fences the core's replicas of these groups.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct Fence {
    pub(crate) floors: Vec<Position>,
    /// Configured groups of which the core first creates an empty replica, with its number, unless it has one.
    pub(crate) create: Vec<(u64, u32)>,
}

/// The fences that a [`Survey`] shows are durable once it reports this ticket, or another boot.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug)]
pub(crate) struct Fenced {
    pub(crate) boot: u64,
    pub(crate) written: u64,
}

/// Forces configurations into the logs of replicas that are fenced at these floors.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct Refound {
    pub(crate) groups: Vec<(Position, Vec<Vec<u8>>)>,
}

/// Removes these dynamic groups from the core, if its replicas of them are empty.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct Discard {
    pub(crate) groups: Vec<u64>,
}

/// Empties the core's replicas of these groups, if they report a problem. One with work in progress is skipped.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct Abandon {
    pub(crate) groups: Vec<u64>,
}

/// Ends the core's replicas of groups that others have absorbed. Each comes with the index and bytes of its last configuration.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct Dissolve {
    pub(crate) groups: Vec<(u64, u64, Vec<u8>)>,
}
