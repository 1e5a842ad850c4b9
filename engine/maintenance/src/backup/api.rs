//! The options, progress, result and errors of a backup.

use std::fmt;
use std::time::Duration;

use logdrive_shard::{GroupId, NodeId};

use crate::archive::{ArchiveError, BackupInfo};

/// The most groups that an error's text names for one obstacle.
const NAMED_MAX: usize = 32;

/// How to take a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupOptions {
    /// The most bytes to copy per second, from all nodes together; 0 for no limit. Default: 128 MiB.
    pub bytes_per_s: u64,
    /// How long to keep trying while a group is missing or no cut holds. Default: 30 s.
    pub patience: Duration,
    /// The most bytes of entries that a core keeps only for this backup. It never keeps more than a quarter of its log, the default.
    pub retained_bytes_max: u64,
    /// Dynamic groups that the backup must have, unless it finds their removal. Only a group's members know it, so one that is not
    /// listed here is overlooked if all of them are lost, or silent since before the backup saw it. That does not apply to a group that
    /// has a part of another's keys. Without the catalog, the backup fails anyway if as many nodes are silent as any group has voters.
    pub expected_groups: Vec<GroupId>,
    /// Once the patience is over, takes a [partial](crate::archive::Completeness::Partial) backup of the groups that have a leader.
    pub allows_partial: bool,
    /// Begins each group with its newest snapshot, instead of continuing the files of earlier backups.
    pub is_full: bool,
    /// For simulations.
    #[doc(hidden)]
    pub skips_syncs: bool,
}

impl Default for BackupOptions {
    fn default() -> BackupOptions {
        BackupOptions {
            bytes_per_s: 128 << 20,
            patience: Duration::from_secs(30),
            retained_bytes_max: u64::MAX,
            expected_groups: Vec::new(),
            allows_partial: false,
            is_full: false,
            skips_syncs: false,
        }
    }
}

/// How far a backup has come.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct BackupProgress<'a> {
    /// The number of groups found so far.
    pub groups: u64,
    /// How many of them are copied, except for their latest entries.
    pub groups_copied: u64,
    /// The bytes received from the nodes.
    pub bytes_copied: u64,
    /// The error that the backup ends with unless its cause passes.
    pub setback: Option<&'a BackupError>,
}

/// A backup that was taken.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupReport {
    /// The backup.
    pub info: BackupInfo,
    /// The bytes received from the nodes. The directory had the rest.
    pub bytes_copied: u64,
    /// How often writes were paused for a cut.
    pub pauses: u32,
    /// The longest pause of any core.
    pub longest_pause: Duration,
    /// The nodes that did not answer at the cut.
    pub silent_nodes: Vec<NodeId>,
}

/// Why there is no backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// No node takes the requests of a backup.
    #[error("no node takes part in a backup: {cause}")]
    NoNodes {
        /// The error of one node.
        cause: String,
    },
    /// Some groups cannot be backed up.
    #[error("the backup would be incomplete: {}{}", ByObstacle(missing), Silent(silent_nodes))]
    Incomplete {
        /// Ascending by id.
        missing: Vec<MissingGroup>,
        /// The nodes that do not answer.
        silent_nodes: Vec<NodeId>,
    },
    /// So many nodes are silent that a whole group could be on them.
    #[error("the backup could lack groups that the other nodes do not know of{}", Silent(silent_nodes))]
    TooFewNodes {
        /// The nodes that do not answer.
        silent_nodes: Vec<NodeId>,
    },
    /// A node could not pause its writes for the cut.
    #[error(
        "node {node} could not pause its writes for the cut: {cause}; try again when it is less busy and no other backup runs"
    )]
    NoCut {
        /// The node.
        node: NodeId,
        /// What happened there.
        cause: String,
    },
    /// A group discarded its entries several times before they were copied.
    #[error(
        "group {group} is written faster than it is copied; raise the rate limit, or try again under less load"
    )]
    TooSlow {
        /// The group.
        group: GroupId,
    },
    /// The progress callback asked for it.
    #[error("the backup was cancelled")]
    Cancelled,
    /// The directory cannot be written.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
}

impl BackupError {
    /// Whether waiting may help.
    pub(super) fn may_pass(&self) -> bool {
        matches!(self, Self::Incomplete { .. } | Self::TooFewNodes { .. } | Self::NoCut { .. })
    }

    /// Whether any group has such an obstacle.
    pub(super) fn has(&self, wanted: impl Fn(&Obstacle) -> bool) -> bool {
        matches!(self, Self::Incomplete { missing, .. } if missing.iter().any(|group| wanted(&group.obstacle)))
    }

    /// What a partial backup lacks that was taken in spite of this; `None` if there can be none.
    pub(super) fn lack(&self) -> Option<String> {
        match self {
            _ if self.has(|obstacle| !obstacle.is_lack()) => None,
            Self::Incomplete { missing, .. } => Some(ByObstacle(missing).to_string()),
            Self::TooFewNodes { silent_nodes } => {
                Some(format!("any group that only silent nodes know of{}", Silent(silent_nodes)))
            }
            _ => None,
        }
    }
}

/// A group that cannot be backed up.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingGroup {
    /// The group.
    pub group: GroupId,
    /// The reason.
    pub obstacle: Obstacle,
}

/// Why a group cannot be backed up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Obstacle {
    /// No node that answers has a replica.
    #[error("no replica answers")]
    NoReplica,
    /// No node that answers leads it.
    #[error("no leader answers")]
    NoLeader,
    /// It is in the middle of a split, a removal or a recovery.
    #[error("a split, removal or recovery has not ended")]
    Busy,
    /// It changed during the cut, or its leader could not confirm the cut with a quorum.
    #[error("the leader did not confirm the cut")]
    Unconfirmed,
    /// Two unrelated groups were created with this id.
    #[error("two groups have this id; remove one")]
    Ambiguous,
    /// Its lower neighbour ends where it began, and no group has the keys from there on.
    #[error("its keys or slots are in no group")]
    Gap,
    /// It has keys that belong to its upper neighbour.
    #[error("it has keys or slots of group {upper}")]
    Overlap {
        /// That neighbour.
        upper: GroupId,
    },
    /// No replica gave its data.
    #[error("node {node} gives no data: {cause}")]
    Unreadable {
        /// The node that was asked last.
        node: NodeId,
        /// What happened there.
        cause: String,
    },
}

impl Obstacle {
    /// Whether a partial backup can do without the group.
    pub(super) fn is_lack(&self) -> bool {
        matches!(self, Self::NoReplica | Self::NoLeader | Self::Gap | Self::Overlap { .. })
    }
}

struct ByObstacle<'a>(&'a [MissingGroup]);

impl fmt::Display for ByObstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut kinds: Vec<(&Obstacle, Vec<String>)> = Vec::new();
        for MissingGroup { group, obstacle } in self.0 {
            match kinds.iter_mut().find(|kind| kind.0 == obstacle) {
                Some(kind) => kind.1.push(group.to_string()),
                None => kinds.push((obstacle, vec![group.to_string()])),
            }
        }
        for (at, (obstacle, groups)) in kinds.iter().enumerate() {
            let (separator, plural) =
                (if at > 0 { "; " } else { "" }, if groups.len() > 1 { "s" } else { "" });
            write!(f, "{separator}group{plural} {}", groups[..groups.len().min(NAMED_MAX)].join(", "))?;
            if groups.len() > NAMED_MAX {
                write!(f, " and {} more", groups.len() - NAMED_MAX)?;
            }
            write!(f, ": {obstacle}")?;
        }
        Ok(())
    }
}

struct Silent<'a>(&'a [NodeId]);

impl fmt::Display for Silent<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<String> = self.0.iter().map(NodeId::to_string).collect();
        match &nodes[..] {
            [] => Ok(()),
            [node] => write!(f, "; node {node} does not answer"),
            _ => write!(f, "; nodes {} do not answer", nodes.join(", ")),
        }
    }
}
