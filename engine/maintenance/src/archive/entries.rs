//! The encoding of a run of log entries.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use logdrive_shard::{GroupId, LogEnd, Membership, Term};

use super::error::{ArchiveError, Flaw};
use super::piece::{Piece, VERSION};
use crate::wire::EntryKind;
use crate::wire::bytes::Put;

const MAGIC: [u8; 8] = *b"LDENTS\r\n";
const HEADER_BYTES: usize = 36;
const ENTRY_HEAD_BYTES: usize = 13;
const BUFFER_BYTES: u64 = 256 << 10;

/// One log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'p> {
    /// Its index and term.
    pub position: LogEnd,
    /// What it is for.
    pub kind: EntryKind,
    /// Its bytes in the log.
    pub payload: &'p [u8],
}

pub(super) fn encode_header(group: GroupId, after: LogEnd) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.put_u32(VERSION);
    [group.0, after.index.0, after.term.0].into_iter().for_each(|number| out.put_u64(number));
    out
}

pub(super) fn encode_head(kind: EntryKind, term: Term, payload_bytes: u32) -> [u8; ENTRY_HEAD_BYTES] {
    let mut head = [0; ENTRY_HEAD_BYTES];
    head[..8].copy_from_slice(&term.0.to_le_bytes());
    head[8..12].copy_from_slice(&payload_bytes.to_le_bytes());
    head[12] = kind as u8;
    head
}

/// Reads a run of entries. Only its end confirms that all of them were intact.
pub struct EntriesReader {
    path: PathBuf,
    file: BufReader<File>,
    piece: Piece,
    last: LogEnd,
    bytes_left: u64,
    crc: u32,
    payload: Vec<u8>,
}

impl EntriesReader {
    pub(super) fn open(path: &Path, group: GroupId, piece: Piece) -> Result<EntriesReader, Flaw> {
        let after = piece.after.ok_or_else(|| Flaw::malformed("it is not a run of entries"))?;
        let mut file = BufReader::with_capacity(piece.bytes.min(BUFFER_BYTES) as usize, File::open(path)?);
        let found = file.get_ref().metadata()?.len();
        if found != piece.bytes {
            return Err(Flaw::Length { expected: piece.bytes, found });
        }
        let mut header = [0; HEADER_BYTES];
        file.read_exact(&mut header)?;
        if header[..] != encode_header(group, after) {
            return Err(Flaw::malformed("its header does not match its name"));
        }
        let (bytes_left, crc) = (found.saturating_sub(HEADER_BYTES as u64), crc32c::crc32c(&header));
        let (path, payload) = (path.to_owned(), Vec::new());
        Ok(EntriesReader { path, file, piece, last: after, bytes_left, crc, payload })
    }

    /// The next entry, or `None` after the last one.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn next_entry(&mut self) -> Result<Option<Entry<'_>>, ArchiveError> {
        let kind = self.advance().map_err(|flaw| flaw.at(&self.path))?;
        Ok(kind.map(|kind| Entry { position: self.last, kind, payload: &self.payload }))
    }

    pub(super) fn advance(&mut self) -> Result<Option<EntryKind>, Flaw> {
        if self.bytes_left == 0 {
            return self.check_end().map(|()| None);
        }
        let mut head = [0; ENTRY_HEAD_BYTES];
        self.file.read_exact(&mut head)?;
        let [term @ .., a, b, c, d, kind] = head;
        let (term, len) = (Term(u64::from_le_bytes(term)), u32::from_le_bytes([a, b, c, d]));
        let index = self.last.index.next();
        let bad = |what: &str| Flaw::malformed(format_args!("entry {index} {what}"));
        let left = self.bytes_left.checked_sub(ENTRY_HEAD_BYTES as u64 + u64::from(len));
        self.bytes_left = left.ok_or_else(|| bad("is longer than the file"))?;
        let kind = EntryKind::from_number(kind).ok_or_else(|| bad("has an unknown kind"))?;
        if term < self.last.term.max(Term(1)) || term > self.piece.end.term {
            return Err(bad("has a term that is out of order"));
        }
        self.payload.resize(len as usize, 0);
        self.file.read_exact(&mut self.payload)?;
        if kind == EntryKind::Config && Membership::decode(&self.payload).is_err() {
            return Err(bad("is not a valid configuration"));
        }
        self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, &head), &self.payload);
        self.last = LogEnd { index, term };
        Ok(Some(kind))
    }

    fn check_end(&self) -> Result<(), Flaw> {
        if self.crc != self.piece.crc {
            return Err(Flaw::Checksum { expected: self.piece.crc, found: self.crc });
        }
        if self.last != self.piece.end {
            return Err(Flaw::malformed("its last entry does not match its name"));
        }
        Ok(())
    }
}
