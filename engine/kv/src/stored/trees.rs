//! Staging the trees of a collection, and deleting those that are no longer used.

use std::ops::Range;

use logdrive_api::DiskResult;

use super::layout::{DEAD_TREES, Head, suffix, take_number};
use super::staging::Original;
use super::{Rows, StoredGroup};
use crate::object::Value;
use crate::pack::{Pack, Root, page_key};

impl StoredGroup {
    /// Stages the pages that turn the `old` trees into those of `value`, and returns the new roots.
    pub(super) fn stage_trees(
        &mut self,
        rows: &dyn Rows,
        name: &[u8],
        old: &[Root],
        value: Option<&Value>,
    ) -> DiskResult<Vec<Root>> {
        let mut roots = Vec::new();
        for (number, pack) in (0..).zip(value.map_or([None; 2], Value::packs)) {
            let (old, is_same_tree) = (old.get(usize::from(number)), pack.is_some_and(Pack::is_paged));
            if old.is_none() && pack.is_none() {
                break;
            }
            let tree = [name, &[number]].concat();
            if let Some(old) = old.filter(|_| !is_same_tree) {
                self.drop_tree(rows, &tree, old)?;
            }
            if let Some(pack) = pack {
                let dead = if is_same_tree { None } else { self.dead_ids(rows, &tree)? };
                let (prefix, first_id) = (self.summary.pages_prefix(&tree), dead.map_or(1, |ids| ids.end));
                roots.push(
                    pack.store(&prefix, first_id, &mut |(key, row)| drop(self.staged.insert(key, row))),
                );
            }
        }
        Ok(roots)
    }

    /// Takes constant time. The pages of a large tree are left to [`StoredGroup::tidy`], and its successors get higher ids.
    fn drop_tree(&mut self, rows: &dyn Rows, tree: &[u8], root: &Root) -> DiskResult<()> {
        if let Some(ids) = root.all_pages() {
            let prefix = self.summary.pages_prefix(tree);
            self.staged.extend(ids.into_iter().map(|id| (page_key(&prefix, id), None)));
            return Ok(());
        }
        let first = self.dead_ids(rows, tree)?.map_or(root.ids.start, |earlier| earlier.start);
        self.stage_dead_ids(tree, Some(first..root.ids.end));
        self.summary.has_garbage = true;
        Ok(())
    }

    fn dead_ids(&self, rows: &dyn Rows, tree: &[u8]) -> DiskResult<Option<Range<u64>>> {
        let Some(row) = self.row(rows, &self.summary.dead_tree_key(tree))? else { return Ok(None) };
        let row = &mut &row[..];
        Ok(Some(take_number(row)?..take_number(row)?))
    }

    fn stage_dead_ids(&mut self, tree: &[u8], ids: Option<Range<u64>>) {
        let row = ids.map(|ids| [ids.start, ids.end].map(u64::to_be_bytes).concat());
        self.staged.insert(self.summary.dead_tree_key(tree), row);
    }

    /// Stages the deletion of some pages of a dropped tree. Returns false if there is none.
    pub(super) fn delete_dead_pages(&mut self, rows: &dyn Rows) -> DiskResult<bool> {
        let section = self.summary.section(DEAD_TREES, &[]);
        let staged = self.staged.range(section.clone()).next().map(|(key, _)| key.clone());
        let stored = rows.range(section)?.next().transpose()?.map(|(key, _)| key);
        let Some(key) = stored.or(staged) else { return Ok(false) };
        let (tree, prefix) = (suffix(&key), self.summary.pages_prefix(suffix(&key)));
        let ids = self.dead_ids(rows, tree)?.unwrap_or_default();
        let next = self.delete_some(rows, page_key(&prefix, ids.start)..page_key(&prefix, ids.end))?;
        let next = next.map(|key| take_number(&mut &key[prefix.len()..])).transpose()?;
        self.stage_dead_ids(tree, next.map(|next| next..ids.end));
        Ok(true)
    }

    /// Stages a collection as trees, if it is still a chain.
    pub(super) fn convert(&mut self, rows: &dyn Rows, name: Vec<u8>) -> DiskResult<()> {
        let head_key = self.summary.head_key(&name);
        let Some(row) = rows.get(&head_key)? else { return Ok(()) };
        let head = Head::decode(&name, &row)?;
        if head.first_part == 0 || head.end <= self.summary.clock {
            return Ok(());
        }
        let chain = self.take_cached(&head);
        let read = |part| rows.get(&self.summary.part_key(&name, part));
        let record = match &chain {
            Some(chain) => chain.record.clone(),
            None => head.record(&self.summary, &name, read)?.0,
        };
        let original = Original { head_key, head: Some(row), omitted_bytes: 0, chain, is_converted: true };
        self.stage_key(rows, original, Some(&record)).map(drop)
    }
}
