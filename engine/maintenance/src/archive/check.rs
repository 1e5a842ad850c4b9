//! Verifying one data file.

use std::path::Path;

use logdrive_shard::{GroupId, LogEnd};

use super::entries::EntriesReader;
use super::error::Flaw;
use super::piece::{NUMBER_MAX, Piece};
use super::state::StateReader;
use crate::snapshot::offline::{Depth, examine};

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
