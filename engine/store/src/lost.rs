//! Groups that damage has cost rows.
//!
//! While a damaged table is in the tree, only the reads that need its [`Hole`] fail. It goes when the engine has a replacement for one
//! of its groups. Older rows would then show through the hole, so every other group there is marked as **lost** first, and fails all
//! reads and ignores all writes until its own replacement arrives. Their other rows and the damaged file are kept until then.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use logdrive::api::{DiskResult, RecordWrite};
use logdrive_shard::GroupId;

use crate::buffer::{BufferedTree, lock};
use crate::tree::Hole;
use crate::{StoreError, Tree};

// The first byte of each kind of row.
const SUMMARIES: u8 = 1;
const DATA: u8 = 2;
pub(crate) const RECORDS: u8 = 3;
const LOST: u8 = 4;
/// The tag and the core in front of the group in a record's key.
const RECORD_PREFIX_BYTES: usize = 3;
const DELETED_AT_ONCE: usize = 1024;

/// The groups of a store, as far as damage is concerned.
#[derive(Default)]
pub(crate) struct Groups {
    /// Those that were opened. The rows that name the others may be the damaged ones.
    known: Mutex<BTreeSet<GroupId>>,
    lost: Mutex<BTreeSet<GroupId>>,
    any_lost: AtomicBool,
    /// Those that were to be deleted, but share a hole. They go with it. Held while damage is discarded.
    unwanted: Mutex<BTreeSet<GroupId>>,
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

    fn mark_lost(&self, groups: &BTreeSet<GroupId>) {
        let mut lost = lock(&self.lost);
        lost.extend(groups);
        self.any_lost.store(!lost.is_empty(), Ordering::Release);
    }

    /// Returns whether none is left.
    fn forget(&self, group: GroupId) -> bool {
        let mut lost = lock(&self.lost);
        lost.remove(&group);
        self.any_lost.store(!lost.is_empty(), Ordering::Release);
        lost.is_empty()
    }
}

impl BufferedTree {
    /// Continues the scrub, and returns the groups that need a replacement.
    pub(crate) fn scrub(&self, bytes_per_s: u64) -> Vec<GroupId> {
        let scrubbed = self.tree().scrub(bytes_per_s);
        if let Err(error) =
            scrubbed.and_then(|()| self.drop_holes(|hole| self.groups_in(hole).is_empty(), None))
        {
            tracing::warn!(%error, "the scrub could not finish; will keep retrying");
        }
        let mut groups = lock(&self.groups.lost).clone();
        groups.extend(self.tree().holes().iter().flat_map(|hole| self.groups_in(hole)));
        groups.into_iter().collect()
    }

    /// Deletes a group whose rows are damaged, with its records. Only a replacement is worth the loss of other groups.
    pub(crate) fn discard_damage(&self, group: GroupId, is_replaced: bool) -> DiskResult<()> {
        let mut unwanted = lock(&self.groups.unwanted);
        unwanted.remove(&group);
        self.tree().examine_suspects()?;
        let is_own = |hole: &Hole| self.groups_in(hole).iter().all(|other| *other == group);
        let may_go = |hole: &Hole| hole.touches(group) && (is_replaced || is_own(hole));
        self.tree().repairing(|| {
            if self.tree().holes().iter().any(may_go) && self.flush().is_err() {
                // The damage may be what has stopped the writes.
                self.recover()?;
            }
            self.drop_holes(may_go, Some(group))
        })?;
        if self.tree().holes().iter().any(|hole| hole.touches(group)) {
            unwanted.insert(group);
        }
        let lost = lock(&self.groups.lost).clone();
        let mut due = lost.into_iter().filter(|lost| *lost == group || unwanted.contains(lost));
        due.try_for_each(|group| self.delete_lost(group))
    }

    fn delete_lost(&self, group: GroupId) -> DiskResult<()> {
        self.flush()?;
        let data = key_of(DATA, group)..[&key_of(DATA, group)[..], &[u8::MAX; 9]].concat();
        let mut keys = self.tree().range(data).chain(self.tree().range(vec![RECORDS]..vec![LOST])).peekable();
        while keys.peek().is_some() {
            let rows = keys.by_ref().take(DELETED_AT_ONCE).collect::<DiskResult<Vec<_>>>()?;
            let own = rows.into_iter().filter(|(key, _)| group_of(key) == Some(group));
            self.commit(own.map(|(key, _)| (key, None)).collect())?;
        }
        self.commit(vec![(key_of(SUMMARIES, group), None), (key_of(LOST, group), None)])?;
        self.sync()?;
        if self.groups.forget(group) {
            self.tree().delete_kept_tables()?;
        }
        Ok(())
    }

    /// Gives up the groups whose records cannot be read, so that the node can start with the others.
    pub(crate) fn drop_damaged_records(&self) -> Result<(), StoreError> {
        self.tree().examine_suspects()?;
        self.drop_holes(|hole| hole.last[..] >= [RECORDS][..], None)
    }

    fn drop_holes(
        &self,
        may_go: impl Fn(&Hole) -> bool,
        replaced: Option<GroupId>,
    ) -> Result<(), StoreError> {
        self.tree().drop_holes(may_go, |hole| {
            self.flush()?;
            let mut groups = self.groups_in(hole);
            groups.extend(replaced);
            self.groups.mark_lost(&groups);
            self.commit(groups.iter().flat_map(|group| self.mark_rows(*group)).collect())?;
            self.sync()?;
            Ok(groups.iter().any(|group| Some(*group) != replaced))
        })
    }

    /// Moves the summary into the mark. Every build refuses a group whose summary is empty.
    fn mark_rows(&self, group: GroupId) -> [RecordWrite; 2] {
        let row = |tag| self.tree().get(&key_of(tag, group)).ok().flatten();
        let summary = row(LOST).or_else(|| row(SUMMARIES)).unwrap_or_default();
        [(key_of(LOST, group), Some(summary)), (key_of(SUMMARIES, group), Some(Vec::new()))]
    }

    fn groups_in(&self, hole: &Hole) -> BTreeSet<GroupId> {
        let mut groups = lock(&self.groups.known).clone();
        groups.extend([SUMMARIES, RECORDS].into_iter().flat_map(|tag| named_in(self.tree(), tag)));
        groups.retain(|group| hole.touches(*group));
        groups
    }
}

impl Hole {
    /// Whether rows of a group may be among the unreadable ones.
    fn touches(&self, group: GroupId) -> bool {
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
fn named_in(tree: &Tree, tag: u8) -> impl Iterator<Item = GroupId> {
    tree.range(vec![tag]..vec![tag + 1]).map_while(Result::ok).filter_map(|(key, _)| group_of(&key))
}

fn key_of(tag: u8, group: GroupId) -> Vec<u8> {
    [&[tag][..], &group.0.to_be_bytes()].concat()
}

fn group_of(key: &[u8]) -> Option<GroupId> {
    let id = key.get(if key.first() == Some(&RECORDS) { RECORD_PREFIX_BYTES } else { 1 }..)?;
    Some(GroupId(u64::from_be_bytes(*id.first_chunk()?)))
}
