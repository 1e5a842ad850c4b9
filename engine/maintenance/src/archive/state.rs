//! Reading a snapshot of a backup.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use logdrive_shard::GroupId;

use super::error::{ArchiveError, Flaw};
use super::piece::Piece;
use crate::snapshot::{HEADER_BYTES, SnapshotHeader};

const BUFFER_BYTES: u64 = 1 << 20;

/// Reads a snapshot file. Only its end confirms that all of it was intact.
#[doc(hidden)]
pub struct StateReader {
    path: PathBuf,
    file: File,
    header: SnapshotHeader,
    bytes_left: u64,
    crc: u32,
    expected_crc: u32,
    buffer: Vec<u8>,
}

impl StateReader {
    pub(super) fn open(path: &Path, group: GroupId, piece: Piece) -> Result<StateReader, Flaw> {
        let mut file = File::open(path)?;
        let found = file.metadata()?.len();
        if found != piece.bytes {
            return Err(Flaw::Length { expected: piece.bytes, found });
        }
        let mut buffer = vec![0; HEADER_BYTES];
        file.read_exact(&mut buffer)?;
        let header = SnapshotHeader::decode(&buffer).map_err(Flaw::malformed)?;
        let named = (group, piece.end.index, piece.end.term, found);
        if (header.group, header.index, header.term, header.file_bytes()) != named {
            return Err(Flaw::malformed("its header does not match its name"));
        }
        let (bytes_left, crc) = (found - HEADER_BYTES as u64, crc32c::crc32c(&buffer));
        Ok(StateReader {
            path: path.to_owned(),
            file,
            header,
            bytes_left,
            crc,
            expected_crc: piece.crc,
            buffer,
        })
    }

    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// The next bytes after the header, or `None` at the end.
    pub fn next_bytes(&mut self) -> Result<Option<&[u8]>, ArchiveError> {
        let has_more = self.advance().map_err(|flaw| flaw.at(&self.path))?;
        Ok(has_more.then_some(&self.buffer))
    }

    /// Reads the machine's whole state into memory.
    pub fn into_state(mut self) -> Result<Vec<u8>, ArchiveError> {
        let mut chunks = Vec::new();
        while let Some(bytes) = self.next_bytes()? {
            chunks.extend_from_slice(bytes);
        }
        crate::snapshot::offline::state_in(&self.header, &chunks)
            .map_err(|kind| Flaw::malformed(kind).at(&self.path))
    }

    /// The writer has checked the chunks of these very bytes, so the file's checksum is enough.
    pub(super) fn advance(&mut self) -> Result<bool, Flaw> {
        if self.bytes_left == 0 && self.crc != self.expected_crc {
            return Err(Flaw::Checksum { expected: self.expected_crc, found: self.crc });
        }
        self.buffer.resize(self.bytes_left.min(BUFFER_BYTES) as usize, 0);
        self.file.read_exact(&mut self.buffer)?;
        self.bytes_left -= self.buffer.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
        Ok(!self.buffer.is_empty())
    }
}
