//! Operations on groups. The catalog holds all their state, so any node can finish them.

use std::collections::BTreeMap;
use std::fmt;

use logdrive_formats::api::KeyRange;
use logdrive_shard::{GroupId, SPLIT_ARGUMENT_BYTES_MAX};
use serde::{Deserialize, Serialize};

use crate::keys::{Key, Keys};
use crate::record::GroupRecord;

/// A change to one group.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Change {
    /// Creates an empty group without slots.
    Create { voters: Vec<u32> },
    /// Gives the slots from `at` on to a new group.
    Split { group: u64, at: u16 },
    /// Replaces the voters.
    Move { group: u64, voters: Vec<u32> },
    /// Removes a group that has no slots.
    Remove { group: u64 },
    /// Gives the slots from the end of this group's up to `end` to a new, empty group. They belonged to its upper neighbour `lost`,
    /// which has no replica left. `next` was split off at `end`. From feature level 6 on.
    #[doc(hidden)]
    Reclaim { group: u64, lost: u64, end: u16, next: Option<u64> },
    /// Gives the keys from `key` on to a new group. From feature level 6 on.
    SplitAt { group: u64, key: Key },
    /// Moves the group's upper neighbour to the same nodes, and gives its keys or slots to the group. From feature level 6 on.
    Merge { group: u64, upper: u64 },
    /// The same as `Reclaim` for keys: the group ends at `from`, and `next` is the first key and the id of the range above the lost ones.
    #[doc(hidden)]
    ReclaimKeys { group: u64, lost: u64, from: Key, next: Option<(Key, u64)> },
}

impl Change {
    /// The length of its long keys.
    pub(crate) fn long_bytes(&self) -> usize {
        match self {
            Change::SplitAt { key, .. } => key.long_bytes(),
            Change::ReclaimKeys { from, next, .. } => {
                from.long_bytes() + next.as_ref().map_or(0, |(end, _)| end.long_bytes())
            }
            _ => 0,
        }
    }

    /// Whether builds before feature level 8 refuse it for its keys. They reclaim from any key that a short argument sorts above.
    pub(crate) fn needs_long_bounds(&self) -> bool {
        self.long_bytes() > 0 && self.reclaim_argument().is_none_or(|it| it.len() > SPLIT_ARGUMENT_BYTES_MAX)
    }

    /// The existing group that it changes.
    pub fn group(&self) -> Option<u64> {
        match *self {
            Change::Create { .. } => None,
            Change::Split { group, .. }
            | Change::Move { group, .. }
            | Change::Remove { group }
            | Change::Reclaim { group, .. }
            | Change::ReclaimKeys { group, .. }
            | Change::SplitAt { group, .. }
            | Change::Merge { group, .. } => Some(group),
        }
    }

    /// The argument of the split that carries out a `ReclaimKeys`, if that is valid.
    pub(crate) fn reclaim_argument(&self) -> Option<Vec<u8>> {
        let Change::ReclaimKeys { lost, from, next, .. } = self else { return None };
        let next = next.as_ref().map(|(end, group)| (&**end, GroupId(*group)));
        KeyRange::reclaim_argument(from, GroupId(*lost), next)
    }

    /// All existing groups that it changes.
    pub(crate) fn groups(&self) -> impl Iterator<Item = u64> + use<> {
        let upper = if let Change::Merge { upper, .. } = *self { Some(upper) } else { None };
        self.group().into_iter().chain(upper)
    }
}

/// The progress of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Phase {
    /// A move, a split or a merge waits for its turn.
    Queued,
    /// The group is carrying it out.
    Running,
    /// A move is being called off, for this reason.
    Cancelling(String),
    /// It has taken effect.
    Done,
    /// It was refused or called off, for this reason.
    Failed(String),
}

/// A change that the catalog has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Operation {
    /// Counts up from 1.
    pub id: u64,
    /// What it does.
    pub change: Change,
    /// The id allocated for the group that it creates or splits off.
    pub new_group: Option<u64>,
    /// The group when the change was accepted.
    pub before: GroupRecord,
    /// Its progress.
    pub phase: Phase,
    /// The voter that is to lead the group after a move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u32>,
    /// The copies after a move; `None` if they stay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<Vec<u32>>,
    /// Why the planner began it; `None` if it was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl Operation {
    /// Whether it is done or has failed.
    pub fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Done | Phase::Failed(_))
    }

    /// The groups that it changes or creates.
    pub(crate) fn groups(&self) -> impl Iterator<Item = u64> + use<> {
        self.change.groups().chain(self.new_group)
    }

    /// Whether an index shows its result.
    pub(crate) fn shows_in(&self, groups: &BTreeMap<u64, GroupRecord>) -> bool {
        let has_new_group = self.new_group.is_some_and(|group| groups.contains_key(&group));
        match &self.change {
            Change::Create { .. } | Change::Reclaim { .. } | Change::ReclaimKeys { .. } => has_new_group,
            Change::Split { group, at } => {
                has_new_group && groups.get(group).is_some_and(|parent| parent.slots.end <= *at)
            }
            Change::SplitAt { group, key } => {
                let keys = groups.get(group).and_then(|parent| parent.keys.as_ref());
                has_new_group && keys.is_some_and(|keys| !keys.contains(key))
            }
            Change::Merge { upper, .. } => !groups.contains_key(upper),
            Change::Move { group, voters } => groups.get(group).is_some_and(|group| {
                group.voters == *voters
                    && self.copies.as_ref().is_none_or(|copies| group.copies == *copies)
                    && self.leader.is_none_or(|node| group.preferred_leader == Some(node))
            }),
            Change::Remove { group } => !groups.contains_key(group),
        }
    }

    /// Why a split has failed, if its new id belongs to a group that begins elsewhere. A recovery can make a catalog repeat an id.
    pub(crate) fn clash_in(&self, groups: &BTreeMap<u64, GroupRecord>) -> Option<Phase> {
        let (id, child) = groups.get_key_value(&self.new_group?)?;
        let is_other = match &self.change {
            Change::Split { at, .. } => child.slots.start != *at,
            Change::SplitAt { key, .. } => child.keys.as_ref()?.start != *key,
            _ => false,
        };
        is_other
            .then(|| Phase::Failed(format!("group {id} exists already, and begins elsewhere; split again")))
    }

    pub(crate) fn is_move(&self) -> bool {
        matches!(self.change, Change::Move { .. })
    }

    pub(crate) fn is_split(&self) -> bool {
        matches!(self.change, Change::Split { .. } | Change::SplitAt { .. })
    }

    pub(crate) fn is_merge(&self) -> bool {
        matches!(self.change, Change::Merge { .. })
    }

    /// A running split, merge or removal cannot be called off.
    pub(crate) fn can_be_cancelled(&self) -> bool {
        matches!(
            (&self.phase, &self.change),
            (Phase::Queued, _) | (Phase::Running, Change::Create { .. } | Change::Move { .. })
        )
    }

    /// A creation is only abandoned: if the group appears after all, it is indexed.
    pub(crate) fn cancel(&mut self, reason: &str) {
        if self.can_be_cancelled() {
            let must_confirm = self.is_move() && self.phase == Phase::Running;
            let phase = if must_confirm { Phase::Cancelling } else { Phase::Failed };
            self.phase = phase(reason.to_owned());
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let new = self.new_group.unwrap_or(0);
        match &self.change {
            Change::Create { voters } => write!(f, "create group {new} on nodes {voters:?}"),
            Change::Split { group, at } => write!(f, "split group {new} off group {group} at slot {at}"),
            Change::SplitAt { group, key } => write!(f, "split group {new} off group {group} at key {key}"),
            Change::Merge { group, upper } => write!(f, "merge group {upper} into group {group}"),
            Change::Move { group, voters } if self.copies.is_some() && *voters == self.before.voters => {
                write!(f, "keep group {group} on nodes {voters:?}")
            }
            Change::Move { group, voters } if self.leader.is_some() && *voters == self.before.voters => {
                write!(f, "let node {} lead group {group}", self.leader.unwrap_or(0))
            }
            Change::Move { group, voters } => {
                write!(f, "move group {group} from nodes {:?} to {voters:?}", self.before.voters)
            }
            Change::Remove { group } => write!(f, "remove group {group}"),
            Change::ReclaimKeys { from, next, .. } => {
                let keys = Keys { start: from.clone(), end: next.clone().map(|(end, _)| end) };
                write!(f, "give the lost keys {keys} to group {new}")
            }
            Change::Reclaim { end, .. } => {
                write!(
                    f,
                    "give the lost slots {}-{} to group {new}",
                    self.before.slots.end,
                    end.saturating_sub(1)
                )
            }
        }?;
        self.copies.iter().try_for_each(|copies| write!(f, ", with copies on {copies:?}"))?;
        match &self.phase {
            Phase::Queued => write!(f, ": queued"),
            Phase::Running => write!(f, ": running"),
            Phase::Cancelling(reason) => write!(f, ": cancelling, {reason}"),
            Phase::Done => write!(f, ": done"),
            Phase::Failed(reason) => write!(f, ": failed, {reason}"),
        }
    }
}

/// An end of an operation that the index cannot show, as reported by the node that saw it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Removed,
    Cancelled,
    /// The move had changed the voters before it could be called off.
    Arrived,
    Refused(String),
}
