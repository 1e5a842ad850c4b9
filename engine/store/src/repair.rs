//! Finds and discards damaged tables, and deletes the groups that lose rows with them. `lost.rs` explains why.

use std::collections::BTreeSet;

use logdrive::api::{DiskResult, RecordWrite};
use logdrive::kv::stored::Rows;
use logdrive_rows::{RowIter, layout};
use logdrive_shard::GroupId;

use crate::StoreError;
use crate::buffer::BufferedTree;
use crate::keys::{DATA, LOST, RECORDS, SPACES, SUMMARIES, Span, group_of, group_prefix, key_of};
use crate::lock::lock;
use crate::lost::named_in;
use crate::tree::{Hole, Tree};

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
        for mut gap in layout::unclaimed(&all, lost, &extents)? {
            while !gap.is_empty()
                && let Some(writes) = free_start(rows(gap.clone()), &mut gap)?
            {
                self.commit(writes)?;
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

/// The writes that free the first `rows` of an unclaimed `gap`, which then begins after them.
///
/// Many rows are dropped, but only within a space that has some: a new space may fall anywhere else in the gap.
fn free_start(mut rows: RowIter, gap: &mut Span) -> DiskResult<Option<Vec<RecordWrite>>> {
    let mut writes = layout::next_deletions(&mut rows)?;
    let Some((last, _)) = writes.last() else { return Ok(None) };
    let from = std::mem::replace(&mut gap.start, [&last[..], &[0]].concat());
    let in_space = group_prefix(last)
        .map(|space| from.max(space.to_vec())..[space, &[u8::MAX]].concat().min(gap.end.clone()));
    if let Some(span) = in_space.filter(|span| span.contains(last) && rows.next().is_some())
        && let Some(row) = Tree::drop_row(&span)
    {
        writes.retain(|(key, _)| !span.contains(key));
        writes.push(row);
        gap.start = span.end;
    }
    Ok(Some(writes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(space: u64, rest: &[u8]) -> Vec<u8> {
        [&key_of(SPACES, GroupId(space))[..], rest].concat()
    }

    #[test]
    fn repair_drops_many_rows_but_neither_claimed_keys_nor_unused_spaces() {
        let many = |space| (0..2000_u32).map(move |n| key(space, &n.to_be_bytes()));
        let keys = Vec::from_iter(many(1).chain([key(3, &[0])]).chain(many(5)));
        let (mut gap, mut writes) = (key(1, &[0, 0])..key(5, &[0, 9]), Vec::new());
        while !gap.is_empty() {
            let rows = Vec::from_iter(keys.iter().filter(|key| gap.contains(*key)).cloned());
            let rows: RowIter = Box::new(rows.into_iter().map(|key| Ok((key, Vec::new()))));
            writes.extend(free_start(rows, &mut gap).unwrap().unwrap());
        }
        let [first, last] = [key(1, &[0, 0])..key(1, &[255]), key(5, &[])..key(5, &[0, 9])]
            .map(|span| Tree::drop_row(&span).unwrap());
        assert_eq!(writes, [first, (key(3, &[0]), None), last]);
    }
}
