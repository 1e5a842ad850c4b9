//! Noticing files that are deleted, replaced or changed while the store is open, and writing them again.
//!
//! | file | written again from |
//! |---|---|
//! | the journal, and the list of tables | memory, by a flush |
//! | fjall's settings, the lock, the mark and the inventory | memory |
//! | a table | its descriptor, if one is open; otherwise all its keys are a [`Hole`](super::Hole) |
//!
//! Nothing is written if the database's directory was moved, unmounted or replaced: putting it back is then the whole cure.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::files::{self, LOCK, ROWS, SETTINGS, at, damaged, is_at, is_transient};
use super::inventory::Inventory;
use super::list::{List, TableId};
use super::lsm::Table;
use super::{DATABASE, Shared, Tree, open, replay};
use crate::StoreError;
use crate::error::failed;
use crate::lock::lock;

/// A file's device, inode, length and time of change, unless it is missing.
type Stamp = Option<(u64, u64, u64, i64, i64)>;

/// What the store expects of its files.
pub(super) struct Watched {
    pub(super) lock: File,
    pub(super) constants: Vec<(PathBuf, Vec<u8>)>,
    /// Each table when it was last checked.
    pub(super) stamps: BTreeMap<TableId, Stamp>,
}

impl Tree {
    /// Whether a restart would lack files that the store cannot write again. A single attempt may only have met a deletion in progress.
    pub(crate) fn has_lost_files(&self) -> bool {
        self.shared.failed_mends.load(Ordering::Acquire) > 1
    }
}

impl Shared {
    /// Checks all files, and writes again those that need it. After an error, no sync succeeds until this does. The caller holds no
    /// lock but the scrub's.
    pub(super) fn mend(&self) -> Result<(), StoreError> {
        let mended = match self.mend_files() {
            Err(error) if is_transient(&error) => return Err(failed("repair", &self.dir)(error)),
            Err(error) => Err(failed("repair", &self.dir)(error)),
            Ok(bad_list) => self.mend_by_flush(bad_list),
        };
        match &mended {
            Ok(()) => self.failed_mends.store(0, Ordering::Release),
            Err(error) if self.failed_mends.fetch_add(1, Ordering::AcqRel) == 0 => {
                tracing::error!(%error, "the store has lost files, and syncs nothing until they are back");
                self.count_damage();
            }
            Err(_) => {}
        }
        mended
    }

    /// Fails unless the database's path leads to its own directory. Whatever creates or deletes files asks first.
    pub(super) fn check_home(&self) -> io::Result<()> {
        let dir = self.dir.join(DATABASE);
        match is_at(&lock(&self.home), &dir) {
            true => Ok(()),
            false => Err(damaged(&dir, "was deleted, moved or replaced; put it back, or restart the node")),
        }
    }

    /// Looks at those of `tables` whose files are new or have changed. Whatever opens a table by its name must come after this.
    pub(super) fn mend_tables<'a>(&self, tables: impl IntoIterator<Item = &'a Table>) -> io::Result<()> {
        let stamps = &mut lock(&self.watched).stamps;
        self.check_home()?;
        if stamps.len() as u64 > 2 * self.tables().count() {
            let listed = BTreeSet::from_iter(self.tables().iter().map(Table::id));
            stamps.retain(|id, _| listed.contains(id));
        }
        for table in tables {
            let file = table.path().metadata().ok();
            let stamp =
                file.map(|file| (file.dev(), file.ino(), file.len(), file.mtime(), file.mtime_nsec()));
            let before = stamps.get(&table.id());
            // A file that was written again may be deleted again before it has a stamp.
            if stamp.is_none() || before != Some(&stamp) {
                self.mend_table(table, before.is_some())?;
            }
            stamps.insert(table.id(), stamp);
        }
        Ok(())
    }

    /// An inventory that lags is still valid, so a full disk is no obstacle.
    pub(super) fn save_inventory(&self) {
        let (_alone, dir) = (lock(&self.watched), self.dir.join(DATABASE));
        let (path, bytes) = (Inventory::path(&dir), Inventory::encode(&self.tables()));
        if !files::read(&path).is_ok_and(|saved| saved == bytes)
            && let Err(error) = self.check_home().and_then(|()| files::put(&dir, &path, &bytes[..]))
        {
            tracing::debug!(%error, "cannot save the store's inventory now");
        }
    }

    /// Reads the active journal as a start would. The next [`Shared::mend`] replaces a damaged one.
    pub(super) fn scrub_journal(&self) {
        let Some((path, len)) = lock(&self.journal).written() else { return };
        if replay::is_damaged(&path, len) {
            lock(&self.journal).note_damage(&path);
        }
    }

    /// Returns what is wrong with the list of tables, which only a flush can write.
    fn mend_files(&self) -> io::Result<Option<io::Error>> {
        let (mut watched, dir) = (lock(&self.watched), self.dir.join(DATABASE));
        self.mend_home(&dir)?;
        create_dir(&dir.join("keyspaces"))?;
        for keyspace in [SETTINGS, ROWS].map(|keyspace| dir.join(keyspace)) {
            create_dir(&keyspace).and_then(|()| create_dir(&keyspace.join("tables")))?;
        }
        if !is_at(&watched.lock, &dir.join(LOCK)) {
            watched.lock = open::lock_file(&dir)?;
            // Only the lock of the data directory can keep out a process that has got here first.
            let _ = watched.lock.try_lock();
        }
        for (path, bytes) in &watched.constants {
            let why = match files::read(path) {
                Ok(found) if found == *bytes => continue,
                Ok(_) => damaged(path, "has changed"),
                Err(error) if is_transient(&error) => return Err(error),
                Err(error) => error,
            };
            files::put(&dir, path, &bytes[..])?;
            self.on_mended(&why);
        }
        drop(watched);
        self.mend_tables(self.tables().iter())?;
        match self.check_list(&dir.join(ROWS)) {
            Err(error) if is_transient(&error) => Err(error),
            checked => Ok(checked.err()),
        }
    }

    /// Creates the database's directory again if it was deleted, and its place is still on the same file system.
    fn mend_home(&self, dir: &Path) -> io::Result<()> {
        let Err(error) = self.check_home() else { return Ok(()) };
        let (old, path) = (lock(&self.home).metadata()?, std::path::absolute(dir)?);
        let place = path.ancestors().take(3).find_map(|path| path.metadata().ok());
        if old.nlink() > 0 || dir.exists() || place.is_none_or(|place| place.dev() != old.dev()) {
            return Err(error);
        }
        create_dir(&self.dir).and_then(|()| create_dir(dir))?;
        *lock(&self.home) = File::open(dir).map_err(at(dir))?;
        Ok(())
    }

    fn check_list(&self, keyspace: &Path) -> io::Result<()> {
        let number = self.tables().number;
        let check = || match List::read(keyspace)?.number < number {
            true => Err(damaged(&keyspace.join("current"), "is an older copy")),
            false => Ok(()),
        };
        // A flush may have replaced the list meanwhile. The lock prevents that, but also holds up flushes.
        check().or_else(|_| {
            let _unchanging = lock(&self.changes);
            check()
        })
    }

    fn mend_by_flush(&self, bad_list: Option<io::Error>) -> Result<(), StoreError> {
        let mut journal = lock(&self.journal);
        let reasons: Vec<_> = bad_list.into_iter().chain(journal.check().err()).collect();
        if !reasons.is_empty() {
            if self.memtables.sealed_count() == 0 {
                self.renew_format_row();
            }
            self.flush_all(&mut journal)?;
            reasons.iter().for_each(|why| self.on_mended(why));
        }
        journal.mend_mark();
        drop(journal);
        self.save_inventory();
        Ok(())
    }

    fn mend_table(&self, table: &Table, has_changed: bool) -> io::Result<()> {
        let path = table.path();
        let is_same = || match Table::open_apart(path, false).map_err(at(path)) {
            Err(error) if is_transient(&error) => Err(error),
            file => Ok(file.ok().map(|file| file.created_at() == table.created_at())),
        };
        let mut verdict = is_same()?;
        if verdict != Some(true) && self.table(table.id()).is_none() {
            // It has left the list meanwhile, so the store itself may have deleted it.
            return Ok(());
        }
        if verdict != Some(true)
            && let Some(open) = table.descriptor().filter(|open| !is_at(open, path))
        {
            (&*open).rewind()?;
            files::put(&self.dir.join(DATABASE), path, &*open)?;
            self.on_mended(&damaged(path, "was deleted or replaced"));
            verdict = is_same()?;
        }
        match verdict {
            Some(true) => {
                table.set_descriptor(Some(File::open(path).map_err(at(path))?));
                if has_changed {
                    self.examine_anew(table);
                }
            }
            None if path.exists() => self.suspect([table].into_iter()),
            _ => {
                if verdict.is_some() {
                    // The blocks of another table would pass their checksums.
                    self.keep(table).and_then(|()| std::fs::remove_file(path)).map_err(at(path))?;
                }
                table.set_descriptor(None);
                self.note_missing(table);
            }
        }
        Ok(())
    }

    fn on_mended(&self, why: &io::Error) {
        tracing::error!(%why, "the store has written a file again, and nothing is lost; find out what changed it");
        self.count_damage();
    }
}

fn create_dir(dir: &Path) -> io::Result<()> {
    match dir.is_dir() {
        true => Ok(()),
        false => std::fs::create_dir(dir).and_then(|()| files::sync_parent(dir)).map_err(at(dir)),
    }
}
