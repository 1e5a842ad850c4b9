//! The journal, in fjall's format. fjall replays it at a start, but the store writes and checks it.
//!
//! fjall itself would refuse a torn page in one place, cut off damage silently in another, and give up for good after a failed write.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use lsm_tree::{InternalValue, SeqNo};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const TRAILER: [u8; 4] = *b"FJL\x03";
const ITEM_HEADER_BYTES: usize = 21;
/// The checksum leaves out a batch's sequence number. No store ever gets this far.
const SEQNO_MAX: SeqNo = 1 << 56;
const WRITE_BYTES: usize = 256 << 10;

/// The file that says how far the journal is known to be synced.
const MARK: &str = "synced";

/// A journal's number and an offset in it.
type Position = (u64, u64);

/// The journal that is being written.
pub(super) struct Journal {
    dir: PathBuf,
    keyspace: u64,
    file: File,
    end: Position,
    synced: Position,
    /// After a write or a sync has failed, nothing is known about the file, so it is neither written nor synced again.
    has_failed: bool,
    pending: Vec<u8>,
}

impl Journal {
    /// Continues the last journal of a checked directory.
    pub(super) fn open(dir: &Path, keyspace: u64) -> io::Result<Journal> {
        let number = list(dir)?.pop().ok_or(io::ErrorKind::NotFound)?;
        let file = File::options().append(true).open(path(dir, number))?;
        let end = (number, file.metadata()?.len());
        let (dir, pending) = (dir.to_owned(), Vec::new());
        Ok(Journal { dir, keyspace, file, end, synced: (number, 0), has_failed: false, pending })
    }

    pub(super) fn number(&self) -> u64 {
        self.end.0
    }

    /// Appends a batch, and returns its size.
    pub(super) fn append(&mut self, seqno: SeqNo, rows: &[InternalValue]) -> io::Result<u64> {
        self.guarded(|journal| {
            let (before, mut checksum) = (journal.end.1, Xxh3Default::new());
            let count = u32::try_from(rows.len()).map_err(io::Error::other)?;
            journal.put(&[&[START][..], &count.to_le_bytes(), &seqno.to_le_bytes()].concat())?;
            for row in rows {
                for bytes in [&item_header(journal.keyspace, row)[..], &row.key.user_key, &row.value] {
                    checksum.update(bytes);
                    journal.put(bytes)?;
                }
            }
            journal.put(&[&[END][..], &checksum.digest().to_le_bytes(), &TRAILER].concat())?;
            journal.write_pending()?;
            Ok(journal.end.1 - before)
        })
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.guarded(|journal| journal.file.sync_data())?;
        if std::mem::replace(&mut self.synced, self.end) != self.end {
            // An outdated mark only makes some damage pass for a torn tail. The engine still notices what is missing.
            let _ = write_mark(&self.dir, self.end);
        }
        Ok(())
    }

    /// Begins the next journal. All rows of this one must be durable, here or in tables.
    pub(super) fn rotate(&mut self) -> io::Result<()> {
        // An earlier attempt may have left the file. Rows must not go to a journal that is no longer the last.
        self.has_failed = true;
        let number = self.number() + 1;
        self.file = File::options().append(true).create(true).open(path(&self.dir, number))?;
        File::open(&self.dir)?.sync_all()?;
        (self.end, self.has_failed) = ((number, 0), false);
        self.pending.clear();
        Ok(())
    }

    fn guarded<T>(&mut self, call: impl FnOnce(&mut Journal) -> io::Result<T>) -> io::Result<T> {
        if std::mem::replace(&mut self.has_failed, true) {
            return Err(io::Error::other("an earlier write failed"));
        }
        call(self).inspect(|_| self.has_failed = false)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.end.1 += bytes.len() as u64;
        if self.pending.len() + bytes.len() > WRITE_BYTES {
            self.write_pending()?;
        }
        if bytes.len() > WRITE_BYTES { self.file.write_all(bytes) } else { self.pending.write_all(bytes) }
    }

    fn write_pending(&mut self) -> io::Result<()> {
        self.file.write_all(&self.pending).map(|()| self.pending.clear())
    }
}

/// The tag, the type, no compression, the keyspace, and the lengths of the key, the value and the stored value.
fn item_header(keyspace: u64, row: &InternalValue) -> [u8; ITEM_HEADER_BYTES] {
    let mut header = [0; ITEM_HEADER_BYTES];
    // An `InternalValue` checks both lengths.
    let (key_len, value_len) = (row.key.user_key.len() as u16, row.value.len() as u32);
    (header[0], header[1]) = (ITEM, row.key.value_type.into());
    header[3..11].copy_from_slice(&keyspace.to_le_bytes());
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

/// Cuts the journals at the first batch that is not whole, and drops all later ones. If that batch was synced, this is damage: the
/// files are first copied to `keep_in`, and the place is returned.
pub(super) fn check(dir: &Path, keep_in: &Path) -> io::Result<Option<String>> {
    let (numbers, mark, mut seqno) = (list(dir)?, read_mark(dir), None);
    let (mut end, mut is_torn) = ((mark.0 + 1, 0), false);
    for &number in &numbers {
        let (len, has_more) = scan(&path(dir, number), &mut seqno)?;
        (end, is_torn) = ((number, len), has_more);
        if is_torn || (number == mark.0 && len < mark.1) {
            break;
        }
    }
    let later: Vec<u64> = numbers.iter().copied().filter(|number| *number > end.0).collect();
    // A journal is synced before the next one gets its first batch.
    let is_continued =
        later.iter().any(|later| path(dir, *later).metadata().is_ok_and(|file| file.len() > 0));
    let is_damaged = end < mark || is_continued || numbers.is_empty();
    if is_damaged {
        keep(dir, numbers.iter().copied().filter(|number| *number >= end.0), keep_in)?;
    } else if is_torn {
        tracing::info!(journal = %path(dir, end.0).display(), offset = end.1, "cutting off a write that was never synced; the log replays it");
    }
    // From the end, so that a crash leaves no gap.
    later.iter().rev().try_for_each(|later| std::fs::remove_file(path(dir, *later)))?;
    let file = File::options().append(true).create(true).open(path(dir, end.0))?;
    File::open(dir)?.sync_all()?;
    file.set_len(end.1)?;
    file.sync_all()?;
    if end < mark {
        write_mark(dir, end)?.sync_all()?;
    }
    Ok(is_damaged.then(|| format!("{} at offset {}", path(dir, end.0).display(), end.1)))
}

fn keep(dir: &Path, numbers: impl Iterator<Item = u64>, keep_in: &Path) -> io::Result<()> {
    std::fs::create_dir_all(keep_in)?;
    for number in numbers {
        // The same journal may be damaged twice.
        let mut names = (1_u32..).map(|copy| keep_in.join(format!("{number}.jnl.{copy}")));
        let name = names.find(|name| !name.exists()).ok_or(io::ErrorKind::AlreadyExists)?;
        std::fs::copy(path(dir, number), &name).inspect_err(|_| drop(std::fs::remove_file(&name)))?;
        File::open(name)?.sync_all()?;
    }
    keep_in.ancestors().take(2).try_for_each(|dir| File::open(dir)?.sync_all())
}

/// The length of a journal's whole batches, and whether anything but zeros follows them.
fn scan(path: &Path, seqno: &mut Option<SeqNo>) -> io::Result<(u64, bool)> {
    let file = File::open(path)?;
    let (mut reader, mut len) = (BufReader::with_capacity(WRITE_BYTES, &file), 0);
    loop {
        match scan_batch(&mut reader, seqno) {
            Ok(bytes) => len += bytes,
            Err(error)
                if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) =>
            {
                break;
            }
            Err(error) => return Err(error),
        }
    }
    let (mut rest, mut at, zeros) = (vec![0; WRITE_BYTES], len, vec![0; WRITE_BYTES]);
    loop {
        match file.read_at(&mut rest, at)? {
            0 => return Ok((len, false)),
            read if rest[..read] != zeros[..read] => return Ok((len, true)),
            read => at += read as u64,
        }
    }
}

/// Verifies one batch in constant memory, and returns its size.
fn scan_batch(reader: &mut impl BufRead, seqno: &mut Option<SeqNo>) -> io::Result<u64> {
    let require = |holds: bool| if holds { Ok(()) } else { Err(io::Error::from(io::ErrorKind::InvalidData)) };
    let ([tag], count, number) =
        (take(reader)?, u32::from_le_bytes(take(reader)?), u64::from_le_bytes(take(reader)?));
    require(tag == START && Some(number) > *seqno && number < SEQNO_MAX)?;
    let (mut checksum, mut bytes) = (Xxh3Default::new(), 2 * 13);
    for _ in 0..count {
        let header: [u8; ITEM_HEADER_BYTES] = take(reader)?;
        require(header[0] == ITEM)?;
        checksum.update(&header);
        let [.., k0, k1, _, _, _, _, v0, v1, v2, v3] = header;
        let mut left =
            usize::from(u16::from_le_bytes([k0, k1])) + u32::from_le_bytes([v0, v1, v2, v3]) as usize;
        bytes += (ITEM_HEADER_BYTES + left) as u64;
        while left > 0 {
            let piece = reader.fill_buf()?;
            let len = piece.len().min(left);
            require(len > 0)?;
            checksum.update(&piece[..len]);
            reader.consume(len);
            left -= len;
        }
    }
    require(
        (take(reader)?, take(reader)?, take(reader)?) == ([END], checksum.digest().to_le_bytes(), TRAILER),
    )?;
    *seqno = Some(number);
    Ok(bytes)
}

fn take<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map(|()| bytes)
}

fn encode_mark((number, offset): Position) -> Vec<u8> {
    let position = [number, offset].map(u64::to_le_bytes).concat();
    [&position[..], &xxh3_64(&position).to_le_bytes()].concat()
}

fn write_mark(dir: &Path, position: Position) -> io::Result<File> {
    let file = File::options().write(true).create(true).truncate(false).open(dir.join(MARK))?;
    file.write_all_at(&encode_mark(position), 0).map(|()| file)
}

/// A mark that is missing or invalid vouches for nothing.
fn read_mark(dir: &Path) -> Position {
    let bytes = std::fs::read(dir.join(MARK)).unwrap_or_default();
    let [number, offset, _] = bytes.as_chunks().0 else { return (0, 0) };
    let position = (u64::from_le_bytes(*number), u64::from_le_bytes(*offset));
    if encode_mark(position) == bytes { position } else { (0, 0) }
}

fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number}.jnl"))
}

/// The journals' numbers, ascending.
fn list(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in dir.read_dir()? {
        let name = entry?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_suffix(".jnl")?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}
