//! Finding damaged tables, and replacing them by what can still be read.
//!
//! A table is a **suspect** after a read that may have touched it has failed, or when its file does not match its checksum. An
//! examination then reads all of it. Damage that costs no row is repaired at once. Otherwise the table stays as it is, with a known
//! [`Hole`], until the engine has a replacement for a group in that hole.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::time::{Duration, Instant};

use lsm_tree::SeqNo;
use xxhash_rust::xxh3::Xxh3Default;

use super::journal::LINK_KEY;
use super::list::TableId;
use super::lsm::{Entries, Entry, Table, hash_of};
use super::rewrite::Rewritten;
use super::{DAMAGED, Shared, Tree, files};
use crate::StoreError;
use crate::error::{READ, failed};
use crate::lock::lock;

/// A small store is scrubbed no more often than this.
const PASS_MIN: Duration = Duration::from_secs(30);
/// A scrub that was not called for long makes up for no more than this.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
const PIECE_BYTES: usize = 256 << 10;
/// The most suspects that one scrub examines.
const EXAMINED_MAX: usize = 4;
/// However many cores call, the files are checked no more often than this.
const MEND_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The keys from `first` to `last` of a table, between which its rows cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hole {
    pub(crate) first: Vec<u8>,
    pub(crate) last: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Findings {
    suspects: BTreeSet<TableId>,
    /// A table without a hole still has all its rows, if only in the cache.
    damaged: BTreeMap<TableId, Option<Hole>>,
    count: u64,
}

impl Findings {
    pub(super) fn new(has_damaged_journal: bool) -> Findings {
        Findings { count: has_damaged_journal.into(), ..Findings::default() }
    }
}

/// The progress of a pass over all files.
#[derive(Default)]
pub(super) struct Scrub {
    called_at: Option<Instant>,
    began_at: Option<Instant>,
    mended_at: Option<Instant>,
    /// The tables that are left, with the next one last.
    tables: Vec<TableId>,
    reading: Option<(TableId, File, Box<Xxh3Default>)>,
}

impl Tree {
    /// Checks that all files are in place, verifies as much as is due at this rate, and examines suspects.
    #[allow(clippy::disallowed_methods, reason = "background work paces itself by the clock")]
    pub(crate) fn scrub(&self, bytes_per_s: u64) -> Result<(), StoreError> {
        let shared = &*self.shared;
        // Every core calls, and one at a time is enough.
        if let Ok(mut scrub) = shared.scrub.try_lock() {
            let now = Instant::now();
            let since = scrub.called_at.replace(now).map_or(CATCH_UP_MAX / 2, |then| now - then);
            if scrub.tables.is_empty() && scrub.began_at.is_none_or(|then| now - then >= PASS_MIN) {
                scrub.tables = shared.tables().iter().map(Table::id).collect();
                scrub.began_at = Some(now);
                if bytes_per_s > 0 {
                    shared.scrub_journal();
                }
            }
            if scrub.mended_at.is_none_or(|then| now - then >= MEND_INTERVAL_MIN) {
                scrub.mended_at = Some(now);
                shared.mend()?;
            }
            shared.verify(&mut scrub, (since.min(CATCH_UP_MAX).as_secs_f64() * bytes_per_s as f64) as u64);
            shared.examine_suspects(EXAMINED_MAX)?;
        }
        Ok(())
    }

    pub(crate) fn holes(&self) -> Vec<Hole> {
        lock(&self.shared.findings).damaged.values().flatten().cloned().collect()
    }

    /// The keys with this first byte that would be left without the holes. A scan of the whole tree ends at the first hole.
    pub(crate) fn keys_beside_holes(&self, tag: u8) -> Result<Vec<Vec<u8>>, StoreError> {
        let shared = &*self.shared;
        shared.flush_all(&mut lock(&shared.journal))?;
        let mut newest = BTreeMap::<_, (SeqNo, bool)>::new();
        for table in shared.tables().overlapping(&(vec![tag]..vec![tag + 1])) {
            let rows = || table.range(&[tag], Some(&[tag + 1]));
            let ends: [&mut dyn Iterator<Item = _>; 2] = [&mut rows(), &mut rows().rev()];
            for rows in ends {
                for row in rows {
                    let row: Entry = match row.map_err(failed(READ, &shared.dir)) {
                        Err(error) if error.is_damage() || shared.is_unreadable(table) => break,
                        row => row?,
                    };
                    // A table that fjall wrote may have several entries of a key, and from the end the oldest comes first.
                    let known = newest.entry(row.key().to_vec()).or_default();
                    *known = (row.seqno(), row.value().is_none()).max(*known);
                }
            }
        }
        Ok(newest.into_iter().filter(|(_, (_, is_deleted))| !is_deleted).map(|(key, _)| key).collect())
    }

    /// How many damaged files were found since the tree was opened.
    pub(crate) fn damage_count(&self) -> u64 {
        lock(&self.shared.findings).count
    }

    pub(crate) fn examine_suspects(&self) -> Result<(), StoreError> {
        self.shared.examine_suspects(usize::MAX)
    }

    /// Replaces the damaged tables that have no hole, or a hole that `may_go`, by their readable rows. Before one with a hole goes,
    /// `give_up` must record the loss durably. It returns whether the old file is to be kept.
    ///
    /// The store cannot start while a table lacks its file or footer, so all those go together. If one of them may not, nothing
    /// goes unless a group `is_replaced`.
    pub(crate) fn drop_holes(
        &self,
        may_go: impl Fn(&Hole) -> bool,
        is_replaced: bool,
        give_up: impl Fn(&Hole) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let shared = &*self.shared;
        let due = || {
            let damaged = lock(&shared.findings).damaged.clone();
            damaged.into_iter().find(|(_, hole)| hole.as_ref().is_none_or(&may_go))
        };
        while due().is_some() {
            let _rewriting = lock(&shared.rewriting);
            let Some((first, _)) = due() else { break };
            let mut going = lock(&shared.findings).damaged.clone();
            let is_obstacle = |table: Table| {
                let opened = Table::open_apart(table.path(), false).map_err(files::at(table.path()));
                opened.is_err_and(|error| !files::is_transient(&error))
            };
            going.retain(|id, _| *id == first || shared.table(*id).is_some_and(is_obstacle));
            if !is_replaced && !going.values().flatten().all(&may_go) {
                break;
            }
            shared.drop_together(&going, &give_up)?;
            lock(&shared.findings).damaged.retain(|id, _| !going.contains_key(id));
        }
        Ok(())
    }

    /// Deletes the damaged tables that were kept.
    pub(crate) fn delete_kept_tables(&self) -> Result<(), StoreError> {
        let Ok(files) = self.shared.dir.join(DAMAGED).read_dir() else { return Ok(()) };
        let mut tables = files.flatten().map(|file| file.path());
        tables
            .try_for_each(|path| match path.extension() == Some("table".as_ref()) {
                true => std::fs::remove_file(path),
                false => Ok(()),
            })
            .map_err(failed("write to", &self.shared.dir))
    }
}

impl Shared {
    /// The error for a read between two keys. Any table there may be the cause.
    #[cold]
    pub(super) fn read_failed(&self, error: lsm_tree::Error, first: &[u8], last: &[u8]) -> StoreError {
        let error = failed(READ, &self.dir)(error);
        let (all, keys) = (self.tables(), first.to_vec()..[last, &[0]].concat());
        // An iterator reads the tables of a layer one after the other.
        let tables = all.layers.iter().flat_map(|layer| layer.overlapping(&keys).iter().take(2));
        let explains = |hole: &Hole| hole.first[..] <= *last && *first <= hole.last[..];
        if error.is_damage() && !lock(&self.findings).damaged.values().flatten().any(explains) {
            self.suspect(tables);
        }
        error
    }

    pub(super) fn suspect<'a>(&self, tables: impl Iterator<Item = &'a Table>) {
        lock(&self.findings).suspects.extend(tables.map(Table::id));
    }

    /// Forgets what is known of a table whose file has changed.
    pub(super) fn examine_anew(&self, table: &Table) {
        let findings = &mut *lock(&self.findings);
        findings.damaged.remove(&table.id());
        findings.suspects.insert(table.id());
    }

    /// Call it when a table has left the list.
    pub(super) fn forget_damage(&self, table: &Table) {
        lock(&self.findings).damaged.remove(&table.id());
    }

    pub(super) fn note_missing(&self, table: &Table) {
        let findings = &mut *lock(&self.findings);
        let hole = Hole { first: table.first().to_vec(), last: table.last().to_vec() };
        if findings.damaged.insert(table.id(), Some(hole)).is_none() {
            tracing::error!(file = %table.path().display(), "a table of the store was deleted or replaced; its groups need a refill");
            findings.count += 1;
        }
    }

    pub(super) fn count_damage(&self) {
        lock(&self.findings).count += 1;
    }

    /// Whether a table is known to be damaged.
    pub(super) fn is_unreadable(&self, table: &Table) -> bool {
        lock(&self.findings).damaged.contains_key(&table.id())
    }

    pub(super) fn are_readable(&self, tables: &[Table]) -> bool {
        let damaged = &lock(&self.findings).damaged;
        damaged.is_empty() || !tables.iter().any(|table| damaged.contains_key(&table.id()))
    }

    /// Compares the next `bytes` of the files with their checksums.
    fn verify(&self, scrub: &mut Scrub, mut bytes: u64) {
        // The descriptor would keep the space of a table that has left.
        scrub.reading.take_if(|(id, ..)| self.table(*id).is_none());
        let mut piece = Vec::new();
        while bytes > 0 {
            let Some((id, file, checksum)) = &mut scrub.reading else {
                let Some(id) = scrub.tables.pop() else { return };
                let Some(table) = self.table(id).filter(|table| !self.is_unreadable(table)) else { continue };
                match File::open(table.path()) {
                    Ok(file) => scrub.reading = Some((id, file, Box::new(Xxh3Default::new()))),
                    Err(_) => self.suspect([&table].into_iter()),
                }
                continue;
            };
            piece.resize(PIECE_BYTES, 0);
            let read = file.read(&mut piece);
            if let Ok(len @ 1..) = read {
                checksum.update(&piece[..len]);
                bytes = bytes.saturating_sub(len as u64);
                continue;
            }
            // A table that a released build has rewritten has the checksum of its first file, so a mismatch proves nothing yet.
            let differs = |table: &Table| read.is_err() || table.checksum() != checksum.digest128();
            self.suspect(self.table(*id).iter().filter(|table| differs(table)));
            scrub.reading = None;
        }
    }

    fn examine_suspects(&self, count_max: usize) -> Result<(), StoreError> {
        for _ in 0..count_max {
            if lock(&self.findings).suspects.is_empty() {
                break;
            }
            let _rewriting = lock(&self.rewriting);
            let Some(id) = lock(&self.findings).suspects.pop_first() else { break };
            let Some(table) = self.table(id) else { continue };
            let is_known = lock(&self.findings).damaged.get(&id).is_some_and(Option::is_some);
            if is_known {
                continue;
            }
            // The file under its name may be none of the store's.
            self.check_home().map_err(failed("repair", &self.dir))?;
            let Err(error) = read_all(&table).map_err(failed(READ, &self.dir)) else { continue };
            if self.table(id).is_none() {
                continue;
            }
            if !error.is_damage() {
                return Err(error);
            }
            let hole = find_hole(&table);
            tracing::error!(file = %table.path().display(), %error, has_lost_rows = hole.is_some(), "a table of the store is damaged; check the disk");
            let findings = &mut *lock(&self.findings);
            findings.count += u64::from(findings.damaged.insert(id, hole).is_none());
        }
        Ok(())
    }

    fn drop_together(
        &self,
        damaged: &BTreeMap<TableId, Option<Hole>>,
        give_up: impl Fn(&Hole) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let mut rewritten = Rewritten::new();
        for (table, hole) in damaged.iter().filter_map(|(id, hole)| Some((self.table(*id)?, hole.as_ref()))) {
            let readable = self.rewrite(&table, readable_rows(&table, hole), None).inspect_err(|_| {
                // The cache may have hidden a part of the damage.
                lock(&self.findings).damaged.insert(table.id(), find_hole(&table));
            })?;
            rewritten.insert(table.id(), readable);
            if let Some(hole) = hole {
                if give_up(hole)? {
                    self.keep(&table).map_err(failed("write to", &self.dir))?;
                }
                if hole.first[..] <= *LINK_KEY {
                    // The row with the highest sequence number may be in the hole.
                    let _journal = lock(&self.journal);
                    self.renew_format_row();
                }
            }
        }
        if rewritten.is_empty() {
            return Ok(());
        }
        let _alone = self.alone();
        self.flush_all(&mut lock(&self.journal))?;
        // A compaction relies on the copies that it has made.
        self.abandon_compactions();
        self.replace(rewritten)
    }

    pub(super) fn keep(&self, table: &Table) -> io::Result<()> {
        let dir = self.dir.join(DAMAGED);
        std::fs::create_dir_all(&dir)?;
        match std::fs::hard_link(table.path(), dir.join(format!("{}.table", table.id()))) {
            Err(error) if !matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) => {
                Err(error)
            }
            _ => dir.ancestors().take(2).try_for_each(|dir| File::open(dir)?.sync_all()),
        }
    }
}

/// Reads every block of a table from its file.
fn read_all(table: &Table) -> lsm_tree::Result<()> {
    let copy = Table::open_apart(table.path(), true)?;
    files::check_unused_fields(table.path())?;
    copy.range(&[], None)
        .try_for_each(|row| row.and_then(|row| copy.get(row.key(), hash_of(row.key()))).map(drop))
}

/// Reads a table from both ends, up to the first error. The hole includes the last keys that were read, since a key may have rows in
/// two blocks.
fn find_hole(table: &Table) -> Option<Hole> {
    fn last_before_error(
        rows: impl Iterator<Item = lsm_tree::Result<Entry>>,
        start: &[u8],
    ) -> Option<Vec<u8>> {
        let mut last = start.to_vec();
        for row in rows {
            let Ok(row) = row else { return Some(last) };
            row.key().clone_into(&mut last);
        }
        None
    }
    let first = last_before_error(table.range(&[], None), table.first())?;
    let last = last_before_error(table.range(&[], None).rev(), table.last())
        .unwrap_or_else(|| table.last().to_vec());
    Some(Hole { last: last.max(first.clone()), first })
}

fn readable_rows(table: &Table, hole: Option<&Hole>) -> Entries {
    let Some(Hole { first, last }) = hole.cloned() else { return Box::new(table.range(&[], None)) };
    // Both stop at the hole's edge, and never read the block beyond it.
    let before = (*table.first() < *first).then(|| {
        table.range(&[], None).take_while(move |row| !row.as_ref().is_ok_and(|row| *row.key() >= *first))
    });
    let after = (*table.last() > *last).then(|| table.range(&[&last[..], &[0]].concat(), None));
    Box::new(before.into_iter().flatten().chain(after.into_iter().flatten()))
}
