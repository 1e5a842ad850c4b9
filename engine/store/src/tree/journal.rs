//! The journal, in fjall's format. The store writes, checks and replays it.
//!
//! fjall itself would refuse a torn page in one place, cut off damage silently in another, and give up for good after a failed write.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use lsm_tree::{SeqNo, ValueType};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use super::files::{damaged, is_at};
use crate::batch::Row;
use crate::runs::Run;

pub(super) const FORMAT_KEY: &[u8] = &[0];
/// The last row of each batch. It repeats the sequence number, which fjall's checksum leaves out, and names the previous batch. Only a
/// later link replaces it, so the highest sequence number in the tables always covers the batches that were flushed.
pub(super) const LINK_KEY: &[u8] = &[0, 0];

pub(super) const START: u8 = 1;
pub(super) const ITEM: u8 = 2;
pub(super) const END: u8 = 3;
pub(super) const TRAILER: [u8; 4] = *b"FJL\x03";
pub(super) const ITEM_HEADER_BYTES: usize = 21;
/// The id of the keyspace with the rows.
const KEYSPACE: u64 = 1;
const WRITE_BYTES: usize = 256 << 10;
/// A value of this size is written from where it is.
const LENT_BYTES_MIN: usize = 512;

/// The file that says how far the journal is known to be synced.
pub(super) const MARK: &str = "synced";

/// A journal's number and an offset in it.
pub(super) type Position = (u64, u64);

/// The journal that is being written.
pub(super) struct Journal {
    dir: PathBuf,
    file: File,
    end: Position,
    synced: Position,
    /// After a write or a sync has failed, nothing is known about the file, so it is neither written nor synced again.
    has_failed: bool,
    /// The scrub has found a batch that is not whole.
    is_damaged: bool,
    /// What the next batch links to.
    previous: SeqNo,
    pending: Vec<u8>,
    /// The latest batches of the active memtable, which are not in the file, and how much of them was loaded.
    deferred: Vec<(SeqNo, Vec<(usize, Run)>)>,
    loaded_bytes: u64,
    skipped: SeqNo,
}

impl Journal {
    /// Continues the last journal, which was cut and synced.
    pub(super) fn open(dir: &Path, previous: SeqNo) -> io::Result<Journal> {
        let number = list(dir)?.pop().ok_or(io::ErrorKind::NotFound)?;
        let file = File::options().append(true).open(path(dir, number))?;
        let end = (number, file.metadata()?.len());
        let (dir, pending) = (dir.to_owned(), Vec::new());
        Ok(Journal {
            dir,
            file,
            end,
            synced: end,
            has_failed: false,
            is_damaged: false,
            previous,
            pending,
            deferred: Vec::new(),
            loaded_bytes: 0,
            skipped: 0,
        })
    }

    pub(super) fn number(&self) -> u64 {
        self.end.0
    }

    /// The file and its length, unless a write has failed.
    pub(super) fn written(&self) -> Option<(PathBuf, u64)> {
        (!self.has_failed).then(|| (path(&self.dir, self.end.0), self.end.1))
    }

    pub(super) fn note_damage(&mut self, file: &Path) {
        self.is_damaged |= file == path(&self.dir, self.end.0);
    }

    /// Fails if a start would not find what was written. Writes and syncs of a deleted file still succeed.
    pub(super) fn check(&self) -> io::Result<()> {
        let path = path(&self.dir, self.end.0);
        if !is_at(&self.file, &path) {
            return Err(damaged(&path, "was deleted, moved or replaced"));
        }
        if self.is_damaged || (!self.has_failed && self.file.metadata()?.len() != self.end.1) {
            return Err(damaged(&path, "no longer holds what was written"));
        }
        Ok(())
    }

    pub(super) fn mend_mark(&self) {
        if read_mark(&self.dir) != self.synced {
            // As in `sync`, a failure does no harm.
            let _ = write_mark(&self.dir, self.synced);
        }
    }

    /// The value of the link row for the next batch.
    pub(super) fn link(&self, seqno: SeqNo) -> [u8; 16] {
        (u128::from(seqno) << 64 | u128::from(self.previous)).to_be_bytes()
    }

    pub(super) fn defer(&mut self, seqno: SeqNo, parts: Vec<(usize, Run)>, loaded_bytes: u64) {
        self.deferred.push((seqno, parts));
        self.loaded_bytes += loaded_bytes;
    }

    pub(super) fn loaded_bytes(&self) -> u64 {
        self.loaded_bytes
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// The memory of the deferred batches.
    pub(super) fn deferred_bytes(&self) -> u64 {
        self.deferred.iter().flat_map(|(_, parts)| parts).map(|(_, run)| run.memory_bytes() as u64).sum()
    }

    /// The last batch that no journal will have, or 0. Nothing may be appended until it is in a table.
    pub(super) fn skipped(&self) -> SeqNo {
        self.skipped
    }

    /// Leaves the deferred batches to the flush of their memtable.
    pub(super) fn skip_deferred(&mut self) {
        if let Some((last, _)) = std::mem::take(&mut self.deferred).pop() {
            (self.skipped, self.previous, self.loaded_bytes) = (last, last, 0);
        }
    }

    /// Returns their size.
    pub(super) fn append_deferred(&mut self) -> io::Result<u64> {
        self.loaded_bytes = 0;
        std::mem::take(&mut self.deferred).iter().map(|(seqno, parts)| self.append(*seqno, parts)).sum()
    }

    /// Appends the rows of `parts` and the link as one batch, and returns its size.
    pub(super) fn append(&mut self, seqno: SeqNo, parts: &[(usize, Run)]) -> io::Result<u64> {
        let link = self.link(seqno);
        let rows = parts.iter().flat_map(|(_, run)| run.sorted()).chain([(LINK_KEY, Some(&link[..]))]);
        self.guarded(|journal| {
            let count = 1 + parts.iter().map(|(_, run)| run.len()).sum::<usize>();
            let count = u32::try_from(count).map_err(io::Error::other)?;
            let bytes = write_batch(&journal.file, &mut journal.pending, (seqno, count), rows)?;
            (journal.previous, journal.end.1) = (seqno, journal.end.1 + bytes);
            Ok(bytes)
        })
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.guarded(|journal| journal.file.sync_data())?;
        self.check()?;
        if std::mem::replace(&mut self.synced, self.end) != self.end {
            // An outdated mark only makes some damage pass for a torn tail. The engine still notices what is missing.
            let _ = write_mark(&self.dir, self.end);
        }
        Ok(())
    }

    /// Begins the next journal. This one must be synced.
    pub(super) fn rotate(&mut self) -> io::Result<()> {
        self.create_next().map(|()| self.resume())
    }

    /// Begins the next journal, and deletes the others, whose rows must be in tables. This one may be torn, which a start would take
    /// for damage once the mark has passed it or the next one has a batch.
    pub(super) fn replace(&mut self) -> io::Result<()> {
        self.create_next()?;
        delete_before(&self.dir, self.number()).map(|()| self.resume())
    }

    fn create_next(&mut self) -> io::Result<()> {
        // An earlier attempt may have left the file. Rows must not go to a journal that is no longer the last.
        self.has_failed = true;
        let number = self.number() + 1;
        let file = File::options().append(true).create(true).open(path(&self.dir, number))?;
        File::open(&self.dir)?.sync_all()?;
        (self.file, self.end, self.is_damaged) = (file, (number, 0), false);
        Ok(())
    }

    fn resume(&mut self) {
        (self.synced, self.has_failed) = (self.end, false);
        self.mend_mark();
    }

    fn guarded<T>(&mut self, call: impl FnOnce(&mut Journal) -> io::Result<T>) -> io::Result<T> {
        if std::mem::replace(&mut self.has_failed, true) {
            return Err(io::Error::other("an earlier write failed"));
        }
        call(self).inspect(|_| self.has_failed = false)
    }
}

/// Returns the size of the batch.
fn write_batch<'a>(
    file: &File,
    pending: &mut Vec<u8>,
    (seqno, count): (SeqNo, u32),
    rows: impl Iterator<Item = Row<'a>>,
) -> io::Result<u64> {
    pending.clear();
    pending.extend([START].into_iter().chain(count.to_le_bytes()).chain(seqno.to_le_bytes()));
    let (mut checksum, mut summed, mut written) = (Xxh3Default::new(), pending.len(), 0);
    let (mut lent, mut lent_bytes) = (Vec::new(), 0);
    for row in rows {
        if pending.len() + lent_bytes >= WRITE_BYTES {
            checksum.update(&pending[summed..]);
            written += write_pieces(file, pending, &mut lent)?;
            (summed, lent_bytes) = (0, 0);
        }
        pending.extend_from_slice(&item_header(row));
        pending.extend_from_slice(row.0);
        let value = row.1.unwrap_or_default();
        if value.len() < LENT_BYTES_MIN {
            pending.extend_from_slice(value);
        } else {
            checksum.update(&pending[summed..]);
            checksum.update(value);
            lent.push((pending.len(), value));
            (summed, lent_bytes) = (pending.len(), lent_bytes + value.len());
        }
    }
    checksum.update(&pending[summed..]);
    pending.extend([END].into_iter().chain(checksum.digest().to_le_bytes()).chain(TRAILER));
    Ok(written + write_pieces(file, pending, &mut lent)?)
}

/// Writes `pending`, with each `lent` value at its offset, and empties both. Returns their size.
fn write_pieces(mut file: &File, pending: &mut Vec<u8>, lent: &mut Vec<(usize, &[u8])>) -> io::Result<u64> {
    let (mut slices, mut from, mut written) = (Vec::with_capacity(2 * lent.len() + 1), 0, 0);
    for (at, value) in lent.drain(..) {
        slices.extend([&pending[std::mem::replace(&mut from, at)..at], value].map(IoSlice::new));
    }
    slices.push(IoSlice::new(&pending[from..]));
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match file.write_vectored(rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(bytes) => {
                IoSlice::advance_slices(&mut rest, bytes);
                written += bytes as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    pending.clear();
    Ok(written)
}

/// The tag, the type, no compression, the keyspace, and the lengths of the key, the value and the stored value.
fn item_header((key, value): Row<'_>) -> [u8; ITEM_HEADER_BYTES] {
    let mut header = [0; ITEM_HEADER_BYTES];
    assert!((1..=usize::from(u16::MAX)).contains(&key.len()), "a row's key has {} bytes", key.len());
    // A batch checks the length of the value.
    let (key_len, value_len) = (key.len() as u16, value.map_or(0, <[u8]>::len) as u32);
    (header[0], header[1]) = (ITEM, value.map_or(ValueType::Tombstone, |_| ValueType::Value).into());
    header[3..11].copy_from_slice(&KEYSPACE.to_le_bytes());
    header[11..13].copy_from_slice(&key_len.to_le_bytes());
    header[13..17].copy_from_slice(&value_len.to_le_bytes());
    header[17..].copy_from_slice(&value_len.to_le_bytes());
    header
}

/// Deletes the journals before `number`, whose rows are in tables.
pub(super) fn delete_before(dir: &Path, number: u64) -> io::Result<()> {
    for old in list(dir)?.into_iter().filter(|old| *old < number) {
        std::fs::remove_file(path(dir, old))?;
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}

fn encode_mark((number, offset): Position) -> Vec<u8> {
    let position = [number, offset].map(u64::to_le_bytes).concat();
    [&position[..], &xxh3_64(&position).to_le_bytes()].concat()
}

pub(super) fn write_mark(dir: &Path, position: Position) -> io::Result<File> {
    let file = File::options().write(true).create(true).truncate(false).open(dir.join(MARK))?;
    file.write_all_at(&encode_mark(position), 0).map(|()| file)
}

/// A mark that is missing or invalid vouches for nothing.
pub(super) fn read_mark(dir: &Path) -> Position {
    let bytes = std::fs::read(dir.join(MARK)).unwrap_or_default();
    let [number, offset, _] = bytes.as_chunks().0 else { return (0, 0) };
    let position = (u64::from_le_bytes(*number), u64::from_le_bytes(*offset));
    if encode_mark(position) == bytes { position } else { (0, 0) }
}

pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number}.jnl"))
}

/// The journals' numbers, ascending.
pub(super) fn list(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in dir.read_dir()? {
        let name = entry?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_suffix(".jnl")?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}
