//! Decides how much of the journals is replayed: whole batches that continue the tables without a gap.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use lsm_tree::{SeqNo, ValueType};
use xxhash_rust::xxh3::Xxh3Default;

use super::files::{ROWS, at, damaged, is_transient, take};
use super::journal::{
    END, FORMAT_KEY, ITEM, ITEM_HEADER_BYTES, LINK_KEY, MARK, Position, START, TRAILER, list, path,
    read_mark, write_mark,
};
use super::memtables::{Divided, Memtables, divide};

/// No store ever gets this far.
const SEQNO_MAX: SeqNo = 1 << 56;
const READ_BYTES: usize = 256 << 10;
/// The key and the value of a link row.
const LINK_BYTES: usize = LINK_KEY.len() + 16;

/// What the journals hold.
pub(super) struct Replay {
    numbers: Vec<u64>,
    mark: Position,
    /// The end of the whole batches.
    end: Position,
    is_torn: bool,
    chain: Chain,
}

/// The batches that were read so far.
#[derive(Default)]
struct Chain {
    /// The highest sequence number in the tables. The batches up to it are skipped.
    flushed: Option<SeqNo>,
    last: Option<SeqNo>,
    /// The last batch with a link that is not skipped.
    last_linked: SeqNo,
    /// The last batch with a link or a format row that is not skipped.
    last_lasting: SeqNo,
    has_unlinked: bool,
    has_gap: bool,
    format: Option<u8>,
}

#[derive(Default)]
struct Batch {
    seqno: SeqNo,
    bytes: u64,
    /// From its link, which earlier builds do not write.
    previous: Option<SeqNo>,
    format: Option<u8>,
}

impl Replay {
    /// Reads the journals up to the first batch that is not whole. Fails if a journal is missing, because it may still be put back.
    pub(super) fn read(dir: &Path, flushed: Option<SeqNo>) -> io::Result<Replay> {
        let (numbers, mark) = (list(dir).map_err(at(dir))?, read_mark(dir));
        if numbers.last().is_none_or(|last| *last < mark.0) {
            return Err(match mark {
                (0, 0) => damaged(
                    dir,
                    format!("has no journal (*.jnl), and {} names none", dir.join(MARK).display()),
                ),
                _ => damaged(&path(dir, mark.0), "is missing"),
            });
        }
        let (mut chain, mut end, mut is_torn) = (Chain { flushed, ..Chain::default() }, (0, 0), false);
        for &number in &numbers {
            if chain.last > flushed && number != end.0 + 1 {
                return Err(damaged(&path(dir, end.0 + 1), "is missing"));
            }
            let journal = path(dir, number);
            let (len, has_more) = scan(&journal, &mut chain).map_err(at(&journal))?;
            if chain.has_gap {
                let (before, rows) = (path(dir, number.saturating_sub(1)), dir.join(ROWS));
                let causes = format!(
                    "{} is missing or cut short, or {} is an older copy",
                    before.display(),
                    rows.display()
                );
                return Err(damaged(&journal, format!("follows writes that are gone: {causes}")));
            }
            (end, is_torn) = ((number, len), has_more);
            if is_torn || (number == mark.0 && len < mark.1) {
                break;
            }
        }
        Ok(Replay { numbers, mark, end, is_torn, chain })
    }

    /// The version in the last format row that is replayed.
    pub(super) fn format(&self) -> Option<u8> {
        self.chain.format
    }

    pub(super) fn has_rows(&self) -> bool {
        self.chain.flushed.or(self.chain.last).is_some()
    }

    /// Whether data is in batches whose sequence numbers no checksum covers.
    pub(super) fn has_unlinked(&self) -> bool {
        self.chain.has_unlinked
    }

    /// The highest sequence number in the tables and the whole batches.
    pub(super) fn highest_seqno(&self) -> SeqNo {
        self.chain.flushed.max(self.chain.last).unwrap_or(0)
    }

    /// That of the last link or format row that is replayed, or 0.
    pub(super) fn lasting_seqno(&self) -> SeqNo {
        self.chain.last_lasting
    }

    /// Reads the journals, once they are cut, into one memtable each.
    pub(super) fn fill(&self, dir: &Path, format: u8, memtables: &Memtables) -> io::Result<()> {
        for &number in self.numbers.iter().filter(|number| **number <= self.end.0) {
            let (path, mut last) = (path(dir, number), None);
            let mut reader = BufReader::with_capacity(READ_BYTES, File::open(&path)?);
            // fjall fills its journals with zeros beforehand.
            while reader.fill_buf()?.first() == Some(&START) {
                let (seqno, rows) = read_batch(&mut reader).map_err(at(&path))?;
                if Some(seqno) > self.chain.flushed {
                    memtables.insert(*last.insert(seqno), &rows.into_parts());
                }
            }
            if let Some(seqno) = last.filter(|_| number < self.end.0) {
                memtables.insert(seqno, &divide([(FORMAT_KEY, Some(&[format][..]))]));
                memtables.seal(seqno);
            }
        }
        Ok(())
    }

    /// Cuts the journals at the first batch that is not whole, and drops all later ones. If that batch was synced, this is damage: the
    /// files are first copied to `keep_in`, and the place is returned.
    pub(super) fn cut(&self, dir: &Path, keep_in: &Path) -> io::Result<Option<String>> {
        let Replay { ref numbers, mark, end, is_torn, .. } = *self;
        let later: Vec<u64> = numbers.iter().copied().filter(|number| *number > end.0).collect();
        // A journal is synced before the next one gets its first batch.
        let is_continued =
            later.iter().any(|later| path(dir, *later).metadata().is_ok_and(|file| file.len() > 0));
        let is_damaged = end < mark || is_continued;
        if is_damaged {
            keep(dir, numbers.iter().copied().filter(|number| *number >= end.0), keep_in)?;
        } else if is_torn {
            tracing::info!(journal = %path(dir, end.0).display(), offset = end.1, "cutting off a write that was never synced; the log replays it");
        }
        // The mark must never name a journal that is gone.
        if end < mark {
            write_mark(dir, end)?.sync_all()?;
        }
        // From the end, so that a crash leaves no gap.
        later.iter().rev().try_for_each(|later| std::fs::remove_file(path(dir, *later)))?;
        let file = File::options().append(true).open(path(dir, end.0))?;
        File::open(dir)?.sync_all()?;
        file.set_len(end.1)?;
        file.sync_all()?;
        Ok(is_damaged.then(|| format!("{} at offset {}", path(dir, end.0).display(), end.1)))
    }
}

/// Whether the first `len` bytes of a journal are anything but whole batches.
pub(super) fn is_damaged(path: &Path, len: u64) -> bool {
    let scanned = scan(path, &mut Chain::default()).map_err(at(path));
    scanned.map_or_else(|error| !is_transient(&error), |(whole, _)| whole < len)
}

impl Chain {
    fn push(&mut self, batch: &Batch) {
        if Some(batch.seqno) > self.flushed {
            if let Some(previous) = batch.previous {
                let reached = self.flushed.max(self.last).unwrap_or(0);
                self.has_gap |= !(self.last_linked..=reached).contains(&previous);
                self.last_linked = batch.seqno;
            }
            if batch.previous.is_some() || batch.format.is_some() {
                self.last_lasting = batch.seqno;
            }
            self.format = batch.format.or(self.format);
        }
        self.has_unlinked |= batch.previous.is_none() && batch.format.is_none();
        self.last = Some(batch.seqno);
    }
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
fn scan(path: &Path, chain: &mut Chain) -> io::Result<(u64, bool)> {
    let file = File::open(path)?;
    let (mut reader, mut len) = (BufReader::with_capacity(READ_BYTES, &file), 0);
    loop {
        match scan_batch(&mut reader, chain.last) {
            Ok(batch) => {
                chain.push(&batch);
                len += batch.bytes;
            }
            Err(error)
                if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) =>
            {
                break;
            }
            Err(error) => return Err(error),
        }
    }
    let (mut rest, mut at, zeros) = (vec![0; READ_BYTES], len, vec![0; READ_BYTES]);
    loop {
        match file.read_at(&mut rest, at)? {
            0 => return Ok((len, false)),
            read if rest[..read] != zeros[..read] => return Ok((len, true)),
            read => at += read as u64,
        }
    }
}

/// Reads a batch that [`scan_batch`] has passed.
fn read_batch(reader: &mut impl Read) -> io::Result<(SeqNo, Divided)> {
    let ([_start], count, seqno) =
        (take(reader)?, u32::from_le_bytes(take(reader)?), u64::from_le_bytes(take(reader)?));
    let (mut rows, mut bytes, mut checksum) = (Divided::default(), Vec::new(), Xxh3Default::new());
    for _ in 0..count {
        let header: [u8; ITEM_HEADER_BYTES] = take(reader)?;
        let [_, kind, compression, .., k0, k1, v0, v1, v2, v3, s0, s1, s2, s3] = header;
        let key_len = usize::from(u16::from_le_bytes([k0, k1]));
        bytes.resize(key_len + u32::from_le_bytes([s0, s1, s2, s3]) as usize, 0);
        reader.read_exact(&mut bytes)?;
        checksum.update(&header);
        checksum.update(&bytes);
        let (key, stored) = bytes.split_at(key_len);
        // Only fjall itself compresses values.
        let plain = (compression != 0)
            .then(|| lz4_flex::block::decompress(stored, u32::from_le_bytes([v0, v1, v2, v3]) as usize));
        let plain = plain.transpose().map_err(io::Error::other)?;
        rows.put((key, (kind == u8::from(ValueType::Value)).then(|| plain.as_deref().unwrap_or(stored))));
    }
    check_end(reader, &checksum).map(|()| (seqno, rows))
}

fn check_end(reader: &mut impl Read, checksum: &Xxh3Default) -> io::Result<()> {
    require(
        (take(reader)?, take(reader)?, take(reader)?) == ([END], checksum.digest().to_le_bytes(), TRAILER),
    )
}

fn require(holds: bool) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Verifies one batch in constant memory.
fn scan_batch(reader: &mut impl BufRead, last: Option<SeqNo>) -> io::Result<Batch> {
    let ([tag], count, number) =
        (take(reader)?, u32::from_le_bytes(take(reader)?), u64::from_le_bytes(take(reader)?));
    require(tag == START && Some(number) > last && number < SEQNO_MAX)?;
    let (mut checksum, mut batch) =
        (Xxh3Default::new(), Batch { seqno: number, bytes: 2 * 13, ..Batch::default() });
    for index in 0..count {
        let header: [u8; ITEM_HEADER_BYTES] = take(reader)?;
        require(header[0] == ITEM)?;
        checksum.update(&header);
        let [.., k0, k1, _, _, _, _, v0, v1, v2, v3] = header;
        let key_len = usize::from(u16::from_le_bytes([k0, k1]));
        let mut left = key_len + u32::from_le_bytes([v0, v1, v2, v3]) as usize;
        batch.bytes += (ITEM_HEADER_BYTES + left) as u64;
        if left <= LINK_BYTES {
            let row = &mut [0; LINK_BYTES][..std::mem::take(&mut left)];
            reader.read_exact(row)?;
            checksum.update(row);
            match row.split_at(key_len) {
                (FORMAT_KEY, value) => batch.format = value.first().copied(),
                (LINK_KEY, mut value) if index + 1 == count && value.len() == 16 => {
                    require(u64::from_be_bytes(take(&mut value)?) == number)?;
                    batch.previous = Some(u64::from_be_bytes(take(&mut value)?));
                }
                _ => {}
            }
        }
        while left > 0 {
            let piece = reader.fill_buf()?;
            let len = piece.len().min(left);
            require(len > 0)?;
            checksum.update(&piece[..len]);
            reader.consume(len);
            left -= len;
        }
    }
    check_end(reader, &checksum).map(|()| batch)
}
