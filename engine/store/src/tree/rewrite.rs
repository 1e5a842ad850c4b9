//! Replacing a table by a part of its rows.
//!
//! A compaction needs room for all the tables that overlap, and cannot pass a damaged block. A rewrite needs room only for the rows that
//! stay. The new file takes the old one's id, name and place in the levels, and the tree is then opened anew.

use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use lsm_tree::table::Writer;
use lsm_tree::{AbstractTree, InternalValue, Table, TableId};

use super::inventory::Inventory;
use super::reading::Tables;
use super::{DATABASE, REWRITTEN, Shared, files, open};
use crate::StoreError;
use crate::error::failed;
use crate::lock::lock;

/// How often, and how far apart, a replacement looks for a moment without iterators.
const IDLE_ATTEMPTS_MAX: u32 = 200;
const IDLE_POLL: Duration = Duration::from_millis(1);

/// Where the rows are that have made the dropped ones unnecessary.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Successors {
    Anywhere,
    InTables,
}

/// A durable file that is to replace a table. It is deleted unless it does.
pub(super) struct Rewritten {
    id: TableId,
    path: PathBuf,
    pub(super) bytes: u64,
}

impl Drop for Rewritten {
    fn drop(&mut self) {
        // The next start deletes it otherwise.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Shared {
    /// Writes `rows`, which are some of those in `table`. `rewriting` must be locked.
    pub(super) fn rewrite(
        &self,
        table: &Table,
        rows: impl Iterator<Item = lsm_tree::Result<InternalValue>>,
    ) -> Result<Rewritten, StoreError> {
        let (id, dir) = (table.id(), self.dir.join(REWRITTEN));
        let mut rewritten = Rewritten { id, path: dir.join(id.to_string()), bytes: 0 };
        let write = || -> lsm_tree::Result<u64> {
            self.check_home()?;
            std::fs::create_dir_all(&dir)?;
            let mut writer = Writer::new(rewritten.path.clone(), id, 1)?
                .use_partitioned_filter()
                .use_partitioned_index()
                .use_data_block_compression(table.metadata.data_block_compression);
            let mut rows = rows.peekable();
            if rows.peek().is_none() {
                // A table cannot be empty. This key was dead or lost, and the lowest sequence number hides no other row.
                let key = table.metadata.key_range.max().clone();
                writer.write(InternalValue::new_tombstone(key, 0))?;
            }
            rows.try_for_each(|row| writer.write(row?))?;
            writer.finish()?;
            Ok(rewritten.path.metadata()?.len())
        };
        rewritten.bytes = write().map_err(failed("compact", &self.dir))?;
        self.written.add(rewritten.bytes);
        Ok(rewritten)
    }

    /// Puts the files in place, except those whose table a compaction has taken meanwhile. Returns false if an iterator was in the
    /// way, because it would find another file under the name that it knows. `rewriting` must be locked.
    pub(super) fn replace(&self, tables: &[Rewritten], successors: Successors) -> Result<bool, StoreError> {
        let replaced = self.try_replace(tables, successors).inspect_err(|_| self.delete_leftovers());
        self.save_inventory();
        self.space.measure();
        self.background.notify();
        replaced
    }

    fn try_replace(&self, tables: &[Rewritten], successors: Successors) -> Result<bool, StoreError> {
        let _alone = self.compacting.write();
        let mut journal = lock(&self.journal);
        match successors {
            // A damaged journal is cut, and the rows that it replaced must then be there again.
            Successors::Anywhere => self.flush_all(&mut journal)?,
            Successors::InTables => self.flush()?,
        }
        let _flushing = lock(&self.flushing);
        let mut watched = lock(&self.watched);
        for _ in 0..IDLE_ATTEMPTS_MAX {
            let mut lsm = self.lsm.write().unwrap_or_else(PoisonError::into_inner);
            let (no_reads, published) = (self.views.exclude_reads(), self.views.lock());
            if !published.has_iterators() {
                // The new tree has no descriptors yet.
                watched.stamps.clear();
                self.swap_files(&mut lsm, tables).map_err(failed("compact", &self.dir))?;
                published.publish(&Arc::new(Tables::of(&lsm)));
                return Ok(true);
            }
            drop((published, no_reads, lsm));
            std::thread::sleep(IDLE_POLL);
        }
        Ok(false)
    }

    /// A crash may leave any of the files replaced: each is valid with or without the others. After an error, the old files are put
    /// back, because the tree that stays open knows their offsets.
    fn swap_files(&self, lsm: &mut lsm_tree::Tree, tables: &[Rewritten]) -> fjall::Result<()> {
        let (version, mut swapped) = (lsm.current_version(), Vec::new());
        let mut swap = || -> fjall::Result<lsm_tree::Tree> {
            for new in tables {
                let Some(table) = version.iter_tables().find(|table| table.id() == new.id) else { continue };
                if files::open_table(&new.path, false)?.metadata.created_at < table.metadata.created_at {
                    // The clock was set back, so a start would take the new file for an older copy.
                    Inventory::remove(&self.dir.join(DATABASE))?;
                }
                let old = Rewritten { id: new.id, path: new.path.with_added_extension("old"), bytes: 0 };
                let old = table.path.try_exists()?.then_some(old);
                old.iter().try_for_each(|old| std::fs::hard_link(&*table.path, &old.path))?;
                std::fs::rename(&new.path, &*table.path)?;
                swapped.push((old, Arc::clone(&table.path)));
            }
            File::open(lsm.tree_config().path.join("tables"))?.sync_all()?;
            version.iter_tables().try_for_each(|table| files::check_footer(&table.path))?;
            open::reopen(lsm, &self.seqno)
        };
        match swap() {
            Ok(reopened) => *lsm = reopened,
            Err(error) => {
                swapped.iter().try_for_each(|(old, path)| match old {
                    Some(old) => std::fs::rename(&old.path, &**path),
                    None => std::fs::remove_file(&**path),
                })?;
                return Err(error);
            }
        }
        Ok(())
    }
}
