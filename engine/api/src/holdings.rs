//! What a group's state says about the keys that it holds. Backups and recoveries judge by it.

use logdrive_shard::GroupId;

use crate::KeyRange;

/// The part of its family's keys that a group holds. A *family* is a configured or created group, and all that was split from it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Holdings {
    /// The machine cannot say.
    Unknown,
    /// A range of keys.
    Keys(KeyRange),
    /// Hash slots.
    Slots {
        /// The lowest; 0 in a group that was never part of a split.
        first: u16,
        /// The first slot and the id of the upper neighbour in the family.
        next: Option<(u16, GroupId)>,
    },
    /// The group has no keys, but an index of the cluster's groups.
    Directory {
        /// The groups that no other group's range leads to.
        keyless: Vec<GroupId>,
    },
    /// A merge has handed its data to the absorbing group on this node. It is no copy of any key.
    Absorbed {
        /// Its snapshot is still its last state. Otherwise that only records the merge.
        has_snapshot: bool,
    },
}

impl From<Option<KeyRange>> for Holdings {
    fn from(range: Option<KeyRange>) -> Holdings {
        range.map_or(Holdings::Unknown, Holdings::Keys)
    }
}
