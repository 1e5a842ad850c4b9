//! The questions of a recovery. Each may be repeated.

use rkyv::{Archive, Deserialize, Serialize};

use super::backup::LogEntry;
use super::codec::questions;
use super::common::Held;

questions! {
    48 Survey -> Surveyed,
    49 Probe -> Vec<Position>,
    50 Fence -> Fenced,
    51 Refound -> (),
    52 Discard -> (),
    53 Abandon -> (),
    54 Dissolve -> (),
    55 SurveyDetails -> Detailed,
    56 SetAside -> Vec<Aside>,
    57 Forgive -> Result<(), String>,
    58 Dismiss -> (),
    59 ReadRemains -> Result<Remains, String>,
}

/// The most replicas in one answer to a [`Survey`].
pub const SURVEYED_MAX: usize = 2048;

/// Lists a core's replicas and tombstones by ascending id.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Survey {
    pub from: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Surveyed {
    pub boot: u64,
    /// The ticket up to which the log is durable.
    pub durable: u64,
    pub replicas: Vec<ReplicaReport>,
}

/// A [`Survey`] that also describes each replica's state. Builds without feature level 7 cannot read it, nor the later kinds.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct SurveyDetails(pub Survey);

#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Detailed {
    pub surveyed: Surveyed,
    /// In the order of the replicas.
    pub details: Vec<Details>,
    /// The free space for snapshots.
    pub free_bytes: u64,
    /// The log may have lost all records of some group, so the core takes no new ones.
    pub has_unknown_losses: bool,
}

/// A replica's state, as of the entries that it has applied.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct Details {
    pub applied: u64,
    /// The members that are quarantined.
    pub quarantined: Vec<u32>,
    pub held: Held,
    /// Its machine supports splits.
    pub may_split: bool,
    /// The expected size of a snapshot.
    pub file_bytes: u64,
    /// Its disk has lost the end of its log. The floor says how much.
    pub is_damaged: bool,
    /// Its problem ends once there is room.
    pub only_waits: bool,
    /// The log has no room for its last write.
    pub is_unwritten: bool,
    /// Its group has removed it, or has been merged. The core keeps it for an hour, or until a [`Dismiss`].
    pub is_kept: bool,
    /// It has ended in a merge, but stays until the absorbing group on its node has taken its data over.
    pub is_awaited: bool,
    /// For a copy that has lagged since its node's start: the highest commit index that it has heard of.
    pub heard_commit: u64,
}

/// A term and an index in a group's log.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub group: u64,
    pub term: u64,
    pub index: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct ReplicaReport {
    pub group: u64,
    /// Empty for a configured group.
    pub origin: Vec<u8>,
    /// 0 without a replica.
    pub number: u32,
    /// The lowest number that a new replica may have.
    pub lowest: u32,
    /// The index and bytes of the configuration that retired the last replica.
    pub retired_by: Option<(u64, Vec<u8>)>,
    pub term: u64,
    pub leads: bool,
    /// As `Group::terms_from_commit`: terms with their last indexes. The first is at the commit index, and the last ends the log.
    pub terms: Vec<(u64, u64)>,
    /// The end of the log before the disk lost a part of it, if that is known.
    pub floor: Option<(u64, u64)>,
    /// The last configuration in the log; empty without one.
    pub membership: Vec<u8>,
    /// The index of the last one that is committed.
    pub committed_membership: u64,
    /// The group has no write that the log has yet to accept or complete.
    pub is_durable: bool,
    /// Its store is loading a snapshot.
    pub is_loading: bool,
    /// Why the replica cannot apply its log, or write a snapshot.
    pub problem: Option<String>,
    /// The latest groups whose states it has absorbed, each with the index of that entry.
    pub absorbed: Vec<(u64, u64)>,
}

/// Appends an empty entry to each of these groups that the core leads, and answers with the entries' positions.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Probe {
    pub groups: Vec<u64>,
}

/// Fences the core's replicas of these groups.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct Fence {
    pub floors: Vec<Position>,
    /// Configured groups of which the core first creates an empty replica, with its number, unless it has one.
    pub create: Vec<(u64, u32)>,
}

/// The fences that a [`Survey`] shows are durable once it reports this ticket, or another boot.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug)]
pub struct Fenced {
    pub boot: u64,
    pub written: u64,
}

/// Forces configurations into the logs of replicas that are fenced at these floors.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct Refound {
    pub groups: Vec<(Position, Vec<Vec<u8>>)>,
}

/// Removes these dynamic groups from the core, if its replicas of them are empty.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct Discard {
    pub groups: Vec<u64>,
}

/// Empties the core's replicas of these groups, if they report a problem. One with work in progress is skipped.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct Abandon {
    pub groups: Vec<u64>,
}

/// Ends the core's replicas of groups that others have absorbed. Each comes with the index and bytes of its last configuration.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct Dissolve {
    pub groups: Vec<(u64, u64, Vec<u8>)>,
}

/// Writes the states of these groups to files that nothing loads or removes. A fenced replica first applies its log up
/// to the given index. Repeat it for each group until it is done.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct SetAside {
    pub groups: Vec<(u64, u64)>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Aside {
    /// The file is durable at this path.
    Done(String),
    /// The replica is gone, or has applied nothing.
    Empty,
    /// The core is applying the log, or writing this file or another. The number changes as this state gets on.
    Writing(u64),
    /// With the reason, if there is one.
    Waiting(Option<String>),
}

/// The node has a replica of every group that counts on it, so new groups are new to it, whatever its log has lost.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Forgive;

/// These groups live on in other replicas, or have ended. So the core need not keep the replicas that they have removed.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct Dismiss {
    pub groups: Vec<u64>,
}

/// Reads the first intact entries from an index on, also where damage has cut them off from the replica's log. It changes nothing.
/// Builds without feature level 8 cannot read it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct ReadRemains {
    pub group: u64,
    pub from: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub enum Remains {
    /// Each with its index, ascending.
    Entries(Vec<(u64, LogEntry)>),
    /// The read has found more damage, which the next one skips.
    Damaged,
    End,
}
