//! Verifying one data file.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use logdrive_shard::{GroupId, LogEnd};

use super::entries::EntriesReader;
use super::error::Flaw;
use super::piece::{NUMBER_MAX, Piece};
use super::state::StateReader;
use crate::snapshot::offline::{Depth, examine};
use crate::snapshot::{HEADER_BYTES, SnapshotHeader};

/// Reads the whole file, and compares it with what the manifest or its name says.
pub(super) fn check_piece(path: &Path, group: GroupId, piece: Piece) -> Result<(), Flaw> {
    if piece.after.is_some() {
        let mut entries = EntriesReader::open(path, group, piece)?;
        while entries.advance()?.is_some() {}
        return Ok(());
    }
    let mut state = StateReader::open(path, group, piece)?;
    while state.advance()? {}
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

/// Verifies a snapshot file that is in no manifest.
pub(super) fn describe_snapshot(path: &Path) -> Result<(GroupId, Piece), Flaw> {
    let (mut file, mut header) = (File::open(path)?, vec![0; HEADER_BYTES]);
    file.read_exact(&mut header)?;
    let group = SnapshotHeader::decode(&header).map_err(Flaw::malformed)?.group;
    let end = check_snapshot(path, group, Depth::All)?;
    let mut whole = crc32c::Crc32cReader::new(header.as_slice().chain(file));
    let bytes = std::io::copy(&mut whole, &mut std::io::sink())?;
    Ok((group, Piece { after: None, end, bytes, crc: whole.crc32c() }))
}
