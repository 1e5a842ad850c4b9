//! What became of each group, as seen on all nodes together. No node knows this much.

use std::ops::{Index, IndexMut, Range};

use logdrive_shard::{GroupId, Intent, LogIndex, Membership, NodeId};

use crate::machine::effects::{Cut, CutLog};
use crate::machine::range::KEYS;

/// How far a group has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// It may never exist.
    Requested,
    /// Its parent has given up the keys, so it must come to exist.
    CutOff,
    /// It is configured, or has committed an entry.
    Established,
    /// Its removal is committed.
    Removed,
}

/// One group.
#[derive(Clone, Debug)]
pub(crate) struct GroupRecord {
    pub(crate) stage: Stage,
    /// The ancestor without a parent. A root and a key identify a value.
    pub(crate) root: GroupId,
    pub(crate) parent: Option<GroupId>,
    pub(crate) cut: Option<Cut>,
    /// The index of the parent's entry that made the cut.
    pub(crate) cut_at: Option<LogIndex>,
    /// The keys that it began with.
    pub(crate) keys: Range<u32>,
    /// The cuts of its own keys, in order.
    pub(crate) children: Vec<Cut>,
    /// Two creations with different voters compete for the id. At most one can win, but it may lack a member for ever. So the group
    /// gets no clients, and need not be available.
    pub(crate) is_contested: bool,
    pub(crate) is_removal_requested: bool,
    /// The index of its committed removal.
    pub(crate) removed_at: Option<LogIndex>,
    /// The voters of its committed configurations.
    pub(crate) voter_sets: Vec<Vec<NodeId>>,
    /// The number of client operations that had begun when its removal was acknowledged.
    pub(crate) removed_after_ops: Option<u64>,
}

impl GroupRecord {
    /// The child that has a key once this group has applied `commands` commands.
    pub(crate) fn moved_to(&self, key: u32, commands: u64) -> Option<GroupId> {
        self.children.iter().find(|cut| cut.key <= key && cut.place <= commands).map(|cut| cut.child)
    }

    /// The keys that it has now.
    pub(crate) fn owned(&self) -> Range<u32> {
        self.keys.start..self.children.last().map_or(self.keys.end, |cut| cut.key)
    }
}

/// All groups. Their ids are consecutive, and start at 1.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    records: Vec<GroupRecord>,
    /// The groups that must be available.
    live: Vec<GroupId>,
    pub(crate) cuts: CutLog,
    /// The creation ids of dynamic groups.
    pub(crate) creations: Vec<(u32, GroupId)>,
}

impl Directory {
    pub(crate) fn new(configured: u32) -> Directory {
        let mut directory = Directory::default();
        for _ in 0..configured {
            let group = directory.add(None);
            directory.advance(group, Stage::Established);
        }
        directory
    }

    /// Allocates an id.
    pub(crate) fn add(&mut self, parent: Option<GroupId>) -> GroupId {
        let group = GroupId(self.records.len() as u64 + 1);
        self.records.push(GroupRecord {
            stage: Stage::Requested,
            root: parent.map_or(group, |parent| self[parent].root),
            parent,
            cut: None,
            cut_at: None,
            keys: 0..KEYS as u32,
            children: Vec::new(),
            is_contested: false,
            is_removal_requested: false,
            removed_at: None,
            voter_sets: Vec::new(),
            removed_after_ops: None,
        });
        group
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = GroupId> + use<> {
        (1..=self.records.len() as u64).map(GroupId)
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        (1..=self.records.len() as u64).contains(&group.0)
    }

    pub(crate) fn live(&self) -> &[GroupId] {
        &self.live
    }

    /// Enters a committed configuration. Returns whether it is news of the group's removal.
    pub(super) fn on_committed(&mut self, group: GroupId, index: LogIndex, membership: &Membership) -> bool {
        if !self[group].voter_sets.iter().any(|voters| voters == membership.voters()) {
            self[group].voter_sets.push(membership.voters().to_vec());
        }
        match membership.intent() {
            Some(Intent::Remove) => self[group].removed_at = Some(index),
            Some(Intent::Split { child, .. }) => self[*child].cut_at = Some(index),
            _ => {}
        }
        membership.is_removal() && self.advance(group, Stage::Removed)
    }

    /// Returns whether the stage is new.
    pub(crate) fn advance(&mut self, group: GroupId, stage: Stage) -> bool {
        if self[group].stage >= stage {
            return false;
        }
        self[group].stage = stage;
        match stage {
            Stage::Established if !self[group].is_contested => self.live.push(group),
            Stage::Removed => self.live.retain(|live| *live != group),
            _ => {}
        }
        true
    }
}

impl Index<GroupId> for Directory {
    type Output = GroupRecord;

    fn index(&self, group: GroupId) -> &GroupRecord {
        &self.records[group.0 as usize - 1]
    }
}

impl IndexMut<GroupId> for Directory {
    fn index_mut(&mut self, group: GroupId) -> &mut GroupRecord {
        &mut self.records[group.0 as usize - 1]
    }
}
