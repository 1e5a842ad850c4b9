//! Groups that damage has cost rows.
//!
//! While a damaged table is in the tree, only the reads that need its [`Hole`] fail. It goes when the engine has a replacement for one
//! of its groups. Older rows would then show through the hole, so every other group there is marked as **lost** first, and fails all
//! reads and ignores all writes until its own replacement arrives. Their other rows and the damaged file are kept until then.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use logdrive_shard::GroupId;

use crate::Tree;
use crate::keys::{DATA, LOST, RECORD_PREFIX_BYTES, RECORDS, SUMMARIES, group_of, key_of};
use crate::lock::lock;
use crate::tree::Hole;

/// The groups of a store, as far as damage is concerned.
#[derive(Default)]
pub(crate) struct Groups {
    /// Those that were opened, or found at a start. The rows that name the others may be the damaged ones.
    pub(crate) known: Mutex<BTreeSet<GroupId>>,
    pub(crate) lost: Mutex<BTreeSet<GroupId>>,
    any_lost: AtomicBool,
    /// Those that were to be deleted, but share a hole. They go with it. Held while damage is discarded.
    pub(crate) unwanted: Mutex<BTreeSet<GroupId>>,
}

impl Groups {
    pub(crate) fn read(tree: &Tree) -> Groups {
        let groups = Groups::default();
        groups.mark_lost(&named_in(tree, LOST).collect());
        groups
    }

    pub(crate) fn note_opened(&self, group: GroupId) {
        lock(&self.known).insert(group);
        lock(&self.unwanted).remove(&group);
    }

    pub(crate) fn note_destroyed(&self, group: GroupId) {
        lock(&self.known).remove(&group);
    }

    /// Whether a row belongs to a lost group. Ask after reading it, because a group is marked before its table goes.
    #[inline]
    pub(crate) fn is_lost(&self, key: &[u8]) -> bool {
        self.any_lost.load(Ordering::Acquire)
            && group_of(key).is_some_and(|group| lock(&self.lost).contains(&group))
    }

    /// Like [`Groups::is_lost`], for rows that do not name their group.
    pub(crate) fn has_lost(&self, group: GroupId) -> bool {
        self.any_lost.load(Ordering::Acquire) && lock(&self.lost).contains(&group)
    }

    /// From now on, commits leave out the rows of these groups. Failing a commit would fail the other groups in it.
    pub(crate) fn mark_lost(&self, groups: &BTreeSet<GroupId>) {
        let mut lost = lock(&self.lost);
        lost.extend(groups);
        self.any_lost.store(!lost.is_empty(), Ordering::Release);
    }

    /// Returns whether none is left.
    pub(crate) fn forget(&self, group: GroupId) -> bool {
        let mut lost = lock(&self.lost);
        lost.remove(&group);
        self.any_lost.store(!lost.is_empty(), Ordering::Release);
        lost.is_empty()
    }
}

impl Hole {
    /// Whether rows that name a group may be among the unreadable ones.
    pub(crate) fn names(&self, group: GroupId) -> bool {
        let has_prefix = |prefix: &[u8]| {
            self.last[..] >= *prefix && (self.first[..] <= *prefix || self.first.starts_with(prefix))
        };
        // The records are sorted by core, and the group's core is unknown.
        let has_records =
            match self.first.get(..RECORD_PREFIX_BYTES).filter(|core| self.last.starts_with(core)) {
                Some(core) => core[0] == RECORDS && has_prefix(&[core, &group.0.to_be_bytes()].concat()),
                None => has_prefix(&[RECORDS]),
            };
        has_records || [SUMMARIES, DATA, LOST].into_iter().any(|tag| has_prefix(&key_of(tag, group)))
    }
}

/// The groups that the readable rows of one kind name.
pub(crate) fn named_in(tree: &Tree, tag: u8) -> impl Iterator<Item = GroupId> {
    tree.range(vec![tag]..vec![tag + 1]).map_while(Result::ok).filter_map(|(key, _)| group_of(&key))
}
