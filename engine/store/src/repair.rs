//! Finds and discards damaged tables, and deletes the groups that lose rows with them. `lost.rs` explains why.

use std::collections::BTreeSet;

use logdrive::api::{DiskResult, RecordWrite};
use logdrive::kv::stored::Rows;
use logdrive_rows::layout;
use logdrive_shard::GroupId;

use crate::StoreError;
use crate::buffer::BufferedTree;
use crate::keys::{DATA, LOST, RECORDS, SPACES, SUMMARIES, group_of, key_of};
use crate::lock::lock;
use crate::lost::named_in;
use crate::tree::Hole;

const DELETED_AT_ONCE: usize = 1024;

impl BufferedTree {
    /// Continues the scrub, and returns the groups that need a replacement.
    pub(crate) fn scrub(&self, bytes_per_s: u64) -> Vec<GroupId> {
        let scrubbed = self.tree().scrub(bytes_per_s);
        if let Err(error) =
            scrubbed.and_then(|()| self.drop_holes(|hole| self.groups_in(hole).is_empty(), None, false))
            && !self.tree().has_lost_files()
        {
            tracing::warn!(%error, "the scrub could not finish; will keep retrying");
        }
        let mut groups = lock(&self.groups.lost).clone();
        groups.extend(self.tree().holes().iter().flat_map(|hole| self.groups_in(hole)));
        if self.tree().has_lost_files() {
            groups.extend(lock(&self.groups.known).iter());
        }
        groups.into_iter().collect()
    }

    /// Deletes a group whose rows are damaged, with its records. Only a replacement is worth the loss of other groups.
    pub(crate) fn discard_damage(&self, group: GroupId, is_replaced: bool) -> DiskResult<()> {
        if self.tree().has_lost_files() {
            // A group must keep its rows for as long as no replacement can become durable.
            self.sync()?;
        }
        let mut unwanted = lock(&self.groups.unwanted);
        unwanted.remove(&group);
        self.tree().examine_suspects()?;
        let is_own = |hole: &Hole| self.groups_in(hole).iter().all(|other| *other == group);
        let may_go = |hole: &Hole| self.touches(hole, group) && (is_replaced || is_own(hole));
        self.tree().repairing(|| {
            if self.tree().holes().iter().any(may_go) && self.flush().is_err() {
                // The damage may be what has stopped the writes.
                self.recover()?;
            }
            self.drop_holes(may_go, Some(group), is_replaced)
        })?;
        if self.has_hole(group) {
            unwanted.insert(group);
        }
        let lost = lock(&self.groups.lost).clone();
        let mut due = lost.into_iter().filter(|lost| *lost == group || unwanted.contains(lost));
        due.try_for_each(|group| self.delete_lost(group))
    }

    fn delete_lost(&self, group: GroupId) -> DiskResult<()> {
        assert!(self.groups.has_lost(group), "group {group}: a repair deletes only what is marked as lost");
        self.flush()?;
        let data = key_of(DATA, group)..[&key_of(DATA, group)[..], &[u8::MAX; 9]].concat();
        let mut keys = self.tree().range(data).chain(self.tree().range(vec![RECORDS]..vec![LOST])).peekable();
        while keys.peek().is_some() {
            let rows = keys.by_ref().take(DELETED_AT_ONCE).collect::<DiskResult<Vec<_>>>()?;
            let own = rows.into_iter().filter(|(key, _)| group_of(key) == Some(group));
            self.commit(own.map(|(key, _)| (key, None)).collect())?;
        }
        if self.has_extents
            && let Err(error) = self.delete_unclaimed(group)
        {
            tracing::warn!(%group, %error, "some rows of a damaged group stay in the store until the next repair");
        }
        self.commit(vec![(key_of(SUMMARIES, group), None), (key_of(LOST, group), None)])?;
        self.sync()?;
        // The rows in the hole were not deleted one by one.
        self.outlines.clear();
        if self.groups.forget(group) {
            self.tree().delete_kept_tables()?;
        }
        Ok(())
    }

    /// Deletes the rows that no other group claims. The lost group's own extents may be gone, or outdated.
    fn delete_unclaimed(&self, lost: GroupId) -> DiskResult<()> {
        let all = vec![SPACES]..vec![SPACES + 1];
        let (rows, extents) =
            self.between_commits(|| (self.freeze(all.clone()), self.range(vec![DATA]..vec![DATA + 1])));
        let (rows, extents) = (rows?, extents?.collect::<DiskResult<Vec<_>>>()?);
        for gap in layout::unclaimed(&all, lost, &extents)? {
            let mut rows = rows(gap);
            while let Some(deletions) = Some(layout::next_deletions(&mut rows)?).filter(|it| !it.is_empty()) {
                self.commit(deletions)?;
            }
        }
        Ok(())
    }

    /// Gives up the groups whose records cannot be read, so that the node can start with the others.
    pub(crate) fn drop_damaged_records(&self) -> Result<(), StoreError> {
        self.tree().examine_suspects()?;
        // No group is open yet, and one that is overlooked would keep a part of its rows.
        for tag in [SUMMARIES, RECORDS] {
            let keys = self.tree().keys_beside_holes(tag)?;
            lock(&self.groups.known).extend(keys.iter().filter_map(|key| group_of(key)));
        }
        self.drop_holes(|hole| hole.last[..] >= [RECORDS][..] && hole.first[..] < [SPACES][..], None, false)
    }

    fn drop_holes(
        &self,
        may_go: impl Fn(&Hole) -> bool,
        replaced: Option<GroupId>,
        is_replaced: bool,
    ) -> Result<(), StoreError> {
        self.tree().drop_holes(may_go, is_replaced, |hole| {
            self.flush()?;
            // No commit may keep only some rows of a group, add one after its mark, or hand the hole to another.
            let groups = self.between_commits(|| {
                let groups = self.groups_in(hole).into_iter().chain(replaced).collect();
                self.groups.mark_lost(&groups);
                groups
            });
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

    pub(crate) fn has_hole(&self, group: GroupId) -> bool {
        self.tree().holes().iter().any(|hole| self.touches(hole, group))
    }

    /// Whether rows of a group may be among the unreadable ones.
    fn touches(&self, hole: &Hole, group: GroupId) -> bool {
        let is_in_extents = || -> DiskResult<bool> {
            let Some(row) = self.get_unchecked(&key_of(DATA, group))? else { return Ok(false) };
            Ok(layout::claimed_by(&row)?.iter().any(|span| span.start <= hole.last && hole.first < span.end))
        };
        hole.names(group)
            || (self.has_extents && hole.last[..] >= [SPACES][..] && is_in_extents().unwrap_or(true))
    }

    fn groups_in(&self, hole: &Hole) -> BTreeSet<GroupId> {
        let mut groups = lock(&self.groups.known).clone();
        groups.extend([SUMMARIES, RECORDS].into_iter().flat_map(|tag| named_in(self.tree(), tag)));
        groups.retain(|group| self.touches(hole, *group));
        groups
    }
}
