//! What became of each group, as seen on all nodes together. No node knows this much.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut, Range};

use logdrive::api::SYSTEM_GROUPS;
use logdrive_shard::{GroupId, Intent, LogIndex, Membership, NodeId, Random};

use crate::machine::effects::{Cut, CutLog, Forwarding, Join};
use crate::machine::keys::KEYS;

/// The catalog's first group. Only a recovery of rows replaces it.
pub(crate) const CATALOG: GroupId = GroupId(SYSTEM_GROUPS.start);

/// An operation that fails early leaves its id unused.
const SKIPPED_IDS_MAX: u64 = 1_000;

/// How far a group has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// It may never exist.
    #[default]
    Requested,
    /// Its parent has given up the keys, so it must come to exist.
    CutOff,
    /// It is configured, or has committed an entry.
    Established,
    /// It has committed that another group has absorbed it.
    Merged,
    /// Its removal is committed.
    Removed,
}

/// One group.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupRecord {
    pub(crate) stage: Stage,
    /// The ancestor without a parent. A root and a key identify a value.
    pub(crate) root: GroupId,
    pub(crate) parent: Option<GroupId>,
    /// The members that it was founded with. Empty for the child of a split.
    pub(crate) founders: Vec<NodeId>,
    pub(crate) cut: Option<Cut>,
    /// The index of the parent's entry that made the cut.
    pub(crate) cut_at: Option<LogIndex>,
    /// The keys that it began with.
    pub(crate) keys: Range<u32>,
    /// The cuts of its own keys, in order.
    pub(crate) children: Vec<Cut>,
    /// The merges that it has survived, in order.
    pub(crate) joins: Vec<Join>,
    /// Its keys after each split and merge, with the number of commands before that.
    reshaped: Vec<(u64, Range<u32>)>,
    /// The keys that it has ever passed on, and to whom.
    forwards: Vec<(Range<u32>, GroupId)>,
    /// The index of its latest committed freeze.
    pub(crate) frozen_at: Option<LogIndex>,
    /// The group that has committed to absorbing it, and the index of that entry.
    pub(crate) successor: Option<(GroupId, LogIndex)>,
    /// Set once a replica of that group has applied the entry.
    pub(crate) joined: Option<Join>,
    /// A group of another family was asked to absorb it. That ends its keys, so it is never split.
    pub(crate) is_guest: bool,
    /// Two creations with different voters compete for the id. At most one can win, but it may lack a member for ever. So the group
    /// gets no clients, and need not be available.
    pub(crate) is_contested: bool,
    pub(crate) is_removal_requested: bool,
    pub(crate) is_leader_requested: bool,
    /// The index of its committed removal.
    pub(crate) removed_at: Option<LogIndex>,
    /// The voters of its committed configurations.
    pub(crate) voter_sets: Vec<Vec<NodeId>>,
    /// The number of client operations that had begun when its removal was acknowledged.
    pub(crate) removed_after_ops: Option<u64>,
}

impl GroupRecord {
    /// The keys that it has once it has applied `commands` commands.
    pub(crate) fn owned_at(&self, commands: u64) -> Range<u32> {
        self.reshaped
            .iter()
            .rfind(|(place, _)| *place <= commands)
            .map_or(&self.keys, |(_, keys)| keys)
            .clone()
    }

    /// The keys that it has now.
    pub(crate) fn owned(&self) -> Range<u32> {
        self.owned_at(u64::MAX)
    }

    /// The ranges of keys that it has had.
    pub(crate) fn ever_owned(&self) -> impl Iterator<Item = Range<u32>> {
        self.reshaped.iter().map(|(_, keys)| keys).chain([&self.keys]).cloned()
    }

    /// Whether a request for a key may be sent on to `group`.
    pub(crate) fn forwards(&self, key: u32, group: GroupId) -> bool {
        self.successor.is_some_and(|(left, _)| left == group)
            || self.forwards.iter().any(|(keys, to)| keys.contains(&key) && *to == group)
    }
}

/// All groups. Most of their ids are consecutive, and start at 1.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    records: Vec<GroupRecord>,
    /// The catalogs, and the groups of one that was replaced, whose ids jump ahead.
    distant: BTreeMap<GroupId, GroupRecord>,
    /// The groups that must be available.
    live: Vec<GroupId>,
    pub(crate) cuts: CutLog,
    /// The creation ids of dynamic groups.
    pub(crate) creations: Vec<(u32, GroupId)>,
}

impl Directory {
    pub(crate) fn new(configured: u32, has_catalog: bool) -> Directory {
        let catalog = has_catalog.then(|| (CATALOG, GroupRecord { root: CATALOG, ..GroupRecord::default() }));
        let mut directory = Directory { distant: catalog.into_iter().collect(), ..Directory::default() };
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
            root: parent.map_or(group, |parent| self[parent].root),
            parent,
            keys: 0..KEYS as u32,
            ..GroupRecord::default()
        });
        group
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = GroupId> + use<> {
        (1..=self.records.len() as u64).map(GroupId).chain(Vec::from_iter(self.distant.keys().copied()))
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        (1..=self.records.len() as u64).contains(&group.0) || self.distant.contains_key(&group)
    }

    /// Enters an id that the catalog has allocated. Returns false if it belongs to a group of another origin, or is far from all others.
    pub(crate) fn claim(&mut self, group: GroupId, parent: Option<GroupId>) -> bool {
        let is_distant = group.0 > self.records.len() as u64 + SKIPPED_IDS_MAX;
        if is_distant {
            self.distant.entry(group).or_default();
        }
        while !self.contains(group) {
            self.add(None);
        }
        if self[group].parent.is_none() && self[group].founders.is_empty() {
            (self[group].parent, self[group].root) =
                (parent, parent.map_or(group, |parent| self[parent].root));
        }
        self[group].parent == parent && (!is_distant || group == CATALOG)
    }

    /// Picks a group for a client from the first `count` live ones. The catalog's has no keys.
    pub(crate) fn choose(&self, random: &mut Random, count: usize) -> GroupId {
        let group = self.live[random.below(self.live.len().min(count) as u64) as usize];
        if group == CATALOG { GroupId(1) } else { group }
    }

    pub(crate) fn live(&self) -> &[GroupId] {
        &self.live
    }

    /// The group that serves a group's calls: itself, or the last that has absorbed it.
    pub(crate) fn heir(&self, group: GroupId) -> &GroupRecord {
        match self[group].successor {
            Some((left, _)) if self[group].stage >= Stage::Merged => self.heir(left),
            _ => &self[group],
        }
    }

    pub(super) fn on_cut(&mut self, parent: GroupId, cut: Cut) {
        let owned = self[parent].owned();
        let given = cut.key..owned.end.max(cut.key + 1);
        (self[cut.child].keys, self[cut.child].cut) = (given, Some(cut));
        self[cut.child].forwards = self[parent].forwards.clone();
        self[cut.child]
            .forwards
            .extend((cut.forwarding == Forwarding::BothWays).then_some((0..cut.key, parent)));
        self[parent].children.push(cut);
        self[parent].reshaped.push((cut.place, owned.start..cut.key));
        self[parent].forwards.push((cut.key..KEYS as u32, cut.child));
        self.advance(cut.child, Stage::CutOff);
    }

    pub(super) fn on_join(&mut self, join: Join) {
        self[join.right].joined = Some(join);
        self[join.left].joins.push(join);
        if !self[join.right].is_guest {
            let (own, other) = (self[join.left].owned(), self[join.right].owned());
            self[join.left].reshaped.push((join.place, own.start.min(other.start)..own.end.max(other.end)));
            let forwards = self[join.right].forwards.clone();
            self[join.left].forwards.extend(forwards);
        }
    }

    /// Enters a committed configuration. Returns whether it is news of the group's removal.
    pub(super) fn on_committed(&mut self, group: GroupId, index: LogIndex, membership: &Membership) -> bool {
        if !self[group].voter_sets.iter().any(|voters| voters == membership.voters()) {
            self[group].voter_sets.push(membership.voters().to_vec());
        }
        match membership.intent() {
            Some(Intent::Remove) => self[group].removed_at = Some(index),
            Some(Intent::Split { child, .. }) => self[*child].cut_at = Some(index),
            Some(Intent::Freeze { .. }) => self[group].frozen_at = self[group].frozen_at.max(Some(index)),
            Some(Intent::Absorb { right, .. }) => self[*right].successor = Some((group, index)),
            Some(Intent::Merged { .. }) => _ = self.advance(group, Stage::Merged),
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
            Stage::Merged | Stage::Removed => self.live.retain(|live| *live != group),
            _ => {}
        }
        true
    }
}

impl Index<GroupId> for Directory {
    type Output = GroupRecord;

    fn index(&self, group: GroupId) -> &GroupRecord {
        self.distant.get(&group).unwrap_or_else(|| &self.records[group.0 as usize - 1])
    }
}

impl IndexMut<GroupId> for Directory {
    fn index_mut(&mut self, group: GroupId) -> &mut GroupRecord {
        self.distant.get_mut(&group).unwrap_or_else(|| &mut self.records[group.0 as usize - 1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heir_follows_the_merges_that_have_ended() {
        let mut directory = Directory::new(3, false);
        for (left, right) in [(2, 3), (1, 2)] {
            directory[GroupId(right)].successor = Some((GroupId(left), LogIndex(5)));
            assert_eq!(directory.heir(GroupId(3)).root, GroupId(right));
            directory.advance(GroupId(right), Stage::Merged);
        }
        assert_eq!(directory.heir(GroupId(3)).root, GroupId(1));
    }
}
