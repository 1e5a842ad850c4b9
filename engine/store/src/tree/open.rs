//! Creating and opening the files.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Arc;

use lsm_tree::SeqNo;

use super::files::{LOCK, ROWS, TEMPORARY, at};
use super::journal::{FORMAT_KEY, Journal, LINK_KEY};
use super::layers::{self, Layer, Tables};
use super::list::{self, List, TableId};
use super::lsm::{Entry, Folder, create_database};
use super::memtables::Memtables;
use super::replay::Replay;
use super::verify::{Verified, verify};
use super::{DAMAGED, DATABASE};
use crate::error::{Absent, OPEN, failed};
use crate::{Options, StoreError};

/// After damage, this many sequence numbers are skipped. A batch that was cut off can then never pass for a later one.
const SEQNOS_SKIPPED: SeqNo = 1 << 32;

/// Where released builds rewrite tables.
const REWRITTEN: &str = "rewritten";

/// An open tree, with the journals replayed.
pub(super) struct Opened {
    pub(super) folder: Folder,
    pub(super) tables: Tables,
    /// The next sequence number.
    pub(super) seqno: SeqNo,
    pub(super) journal: Journal,
    pub(super) lock: File,
    pub(super) was_damaged: bool,
}

/// Whether the database exists. Fails if it does not, and creating one could hide a drive that is not mounted.
pub(super) fn exists(store: &Path, has_run: bool) -> Result<bool, StoreError> {
    let dir = store.join(DATABASE);
    if dir.try_exists().map_err(failed(OPEN, store))? {
        return Ok(true);
    }
    let absent = match [store, &dir].into_iter().find(|path| path.is_symlink() && !path.exists()) {
        Some(link) => Absent::Target(link.to_owned()),
        None if has_run && store.exists() && !dir.with_added_extension("new").is_dir() => {
            Absent::Database(dir.clone())
        }
        None => return Ok(false),
    };
    Err(StoreError::Access { doing: OPEN, dir: store.to_owned(), cause: Arc::new(absent) })
}

/// Verifies a database that exists, and changes nothing.
pub(super) fn check(options: &Options) -> Result<Verified, StoreError> {
    let (store, known) = (&options.dir, options.format);
    let dir = store.join(DATABASE);
    let lock = File::options().write(true).open(dir.join(LOCK)).ok();
    lock.iter().try_for_each(try_lock).map_err(failed(OPEN, store))?;
    let verified = verify(&dir, known);
    let verified = lock.iter().try_for_each(File::unlock).and(verified).map_err(failed(OPEN, store))?;
    match verified.format.filter(|found| *found != known) {
        None => Ok(verified),
        Some(found) => Err(StoreError::Format { dir: store.to_owned(), found, known }),
    }
}

/// The file is empty, so a missing one is simply created.
pub(super) fn lock_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(LOCK);
    File::options().write(true).create(true).truncate(false).open(&path).map_err(at(&path))
}

pub(super) fn open(
    options: &Options,
    list: &List,
    replay: &Replay,
    memtables: &Memtables,
) -> fjall::Result<Opened> {
    let (dir, keep_in) = (options.dir.join(DATABASE), options.dir.join(DAMAGED));
    let lock = lock_file(&dir)?;
    try_lock(&lock)?;
    if List::read(&dir.join(ROWS))?.number != list.number {
        // Another process has run since the checks.
        return Err(fjall::Error::Locked);
    }
    let damage = replay.cut(&dir, &keep_in)?;
    if let Some(place) = &damage {
        tracing::error!(
            place,
            kept_in = %keep_in.display(),
            "the store's journal is damaged where it had been synced. The store starts from before that place, and its groups catch \
             up from their logs or their leaders. Check the disk"
        );
    }
    // A crash may have left files there.
    let _ = std::fs::remove_dir_all(options.dir.join(REWRITTEN));
    let _ = std::fs::remove_file(dir.join(TEMPORARY));
    let keyspace = std::path::absolute(dir.join(ROWS))?;
    let next_id = delete_unlisted(&keyspace, list)?;
    let (folder, mut layers) =
        (Folder::new(keyspace.join("tables"), options.block_cache_bytes(), next_id), Vec::new());
    for (listed, id) in list.layers.iter().zip(0..) {
        let tables = listed.iter().map(|table| folder.open(table).map_err(at(&table.path)));
        layers.push(Layer { id, tables: tables.collect::<io::Result<_>>()? });
    }
    replay.fill(&dir, options.format, memtables)?;
    let seqno = replay.highest_seqno() + 1 + if damage.is_some() { SEQNOS_SKIPPED } else { 0 };
    // Any other row may be compacted away, and its sequence number with it.
    let lasting = [FORMAT_KEY, LINK_KEY].map(|key| layers::get(&layers, key).ok().flatten());
    let previous = lasting.iter().flatten().map(Entry::seqno).fold(replay.lasting_seqno(), SeqNo::max);
    let (tables, journal) = (Tables::new(list.number, layers), Journal::open(&dir, previous)?);
    Ok(Opened { folder, tables, seqno, journal, lock, was_damaged: damage.is_some() })
}

/// Deletes the other lists and tables that a crash has left, and returns an id above those of all tables.
fn delete_unlisted(keyspace: &Path, list: &List) -> io::Result<TableId> {
    std::fs::create_dir_all(keyspace.join("tables"))?;
    // The process that made this list the current one may have died before its sync.
    File::open(keyspace)?.sync_all()?;
    for entry in keyspace.read_dir()? {
        let entry = entry?;
        let (name, path) = (entry.file_name(), entry.path());
        let is_list = name.as_encoded_bytes().starts_with(b"v") || name == TEMPORARY;
        if is_list && path.is_file() && path != list::path(keyspace, list.number) {
            std::fs::remove_file(path)?;
        }
    }
    let (listed, mut next) = (BTreeSet::from_iter(list.tables().map(|table| table.id)), 1);
    for entry in keyspace.join("tables").read_dir()? {
        let entry = entry?;
        match entry.file_name().to_str().and_then(|name| name.parse::<TableId>().ok()) {
            Some(id) if listed.contains(&id) => next = next.max(id + 1),
            Some(_) => std::fs::remove_file(entry.path())?,
            None => {}
        }
    }
    Ok(next)
}

/// Builds a new store under a temporary name, because fjall cannot recover from a crash during its creation.
pub(super) fn create(options: &Options) -> fjall::Result<()> {
    let dir = std::path::absolute(options.dir.join(DATABASE))?;
    let temporary = dir.with_added_extension("new");
    // The directory itself stays, because it permits the creation.
    for entry in temporary.read_dir().into_iter().flatten() {
        let path = entry?.path();
        if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }?;
    }
    create_database(&temporary, FORMAT_KEY, &[options.format])?;
    std::fs::rename(&temporary, &dir)?;
    Ok(dir.ancestors().skip(1).take(2).try_for_each(|parent| File::open(parent)?.sync_all())?)
}

fn try_lock(file: &File) -> fjall::Result<()> {
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => fjall::Error::Locked,
        TryLockError::Error(error) => error.into(),
    })
}
