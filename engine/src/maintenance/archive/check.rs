//! Verifying one data file.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use logdrive_shard::{GroupId, LogEnd};

use super::entries::EntriesReader;
use super::error::Flaw;
use super::piece::{NUMBER_MAX, Piece};
use crate::snapshot::offline::{Depth, examine};

const BUFFER_BYTES: u64 = 1 << 20;

/// Reads the whole file, and compares it with what the manifest or its name says.
pub(super) fn check_piece(path: &Path, group: GroupId, piece: Piece) -> Result<(), Flaw> {
    if piece.after.is_some() {
        let mut entries = EntriesReader::open(path, group, piece)?;
        while entries.advance()?.is_some() {}
        return Ok(());
    }
    let file = File::open(path)?;
    let found = file.metadata()?.len();
    if found != piece.bytes {
        return Err(Flaw::Length { expected: piece.bytes, found });
    }
    let found = checksum(BufReader::with_capacity(found.min(BUFFER_BYTES) as usize, file))?;
    if found != piece.crc {
        return Err(Flaw::Checksum { expected: piece.crc, found });
    }
    // The writer has checked the chunks of these very bytes.
    if check_snapshot(path, group, Depth::Header)? != piece.end {
        return Err(Flaw::malformed("its header does not match its name"));
    }
    Ok(())
}

/// Checks that the file is a snapshot of the group. Returns the last entry that it covers.
pub(super) fn check_snapshot(path: &Path, group: GroupId, depth: Depth) -> Result<LogEnd, Flaw> {
    let examined = examine(path, depth)?;
    if let Some(damage) = examined.damages.first() {
        return Err(Flaw::malformed(&damage.kind));
    }
    let header = examined.header.filter(|header| {
        header.group == group
            && header.file_bytes() == examined.bytes
            && header.index.0.max(header.term.0) <= NUMBER_MAX
    });
    let header = header.ok_or_else(|| Flaw::malformed(format_args!("it is no snapshot of group {group}")))?;
    Ok(LogEnd { index: header.index, term: header.term })
}

fn checksum(mut file: impl BufRead) -> std::io::Result<u32> {
    let mut crc = 0;
    loop {
        let bytes = file.fill_buf()?;
        let len = bytes.len();
        if len == 0 {
            return Ok(crc);
        }
        crc = crc32c::crc32c_append(crc, bytes);
        file.consume(len);
    }
}
