//! Writing one group of a backup into a core's directories.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::PathBuf;

use logdrive_shard::{HardState, Intent, LogEnd, LogIndex, Lost, Membership, NodeId, RESTORED_SPLIT};
use logdrive_wal::{AppendError, Disk};

use super::error::{RestoreError, cannot_write};
use crate::core::{Disks, RestoredLog, RestoredReplica};
use crate::maintenance::archive::{Entry, GroupBackup, Piece, Reader};
use crate::snapshot::{HEADER_BYTES, SnapshotHeader};
use crate::wire::EntryKind;

/// A group of the backup, and what it becomes.
pub(super) struct NewGroup<'b> {
    pub(super) backup: &'b GroupBackup,
    pub(super) replica: RestoredReplica,
    pub(super) members: Membership,
    /// The position of the first snapshot of its new log.
    pub(super) start: LogEnd,
    /// A payload to apply after the backup's entries.
    pub(super) last_payload: Option<&'b [u8]>,
}

pub(super) struct CoreWriter<'r, D: Disk> {
    pub(super) me: NodeId,
    pub(super) reader: &'r Reader,
    pub(super) dirs: Disks<PathBuf>,
    pub(super) log: RestoredLog<D>,
}

impl<D: Disk> CoreWriter<'_, D> {
    /// Writes the snapshot, the entries, and a fenced end as `shard/src/refound.rs` describes it. `copied` gets the bytes of the backup that
    /// were read.
    pub(super) fn write(
        &mut self,
        group: &NewGroup<'_>,
        copied: &mut dyn FnMut(u64),
    ) -> Result<(), RestoreError> {
        let NewGroup { backup, replica, members, start, last_payload } = group;
        let base = backup.pieces.first().filter(|piece| piece.after.is_none());
        if let Some(base) = base {
            self.copy_snapshot(group, base, copied)?;
        }
        let log_dir = &self.dirs.log;
        let failed = |error| match error {
            AppendError::PayloadTooLarge { bytes, limit } => {
                RestoreError::EntryTooLarge { group: replica.group, bytes, limit }
            }
            // The log's budget was raised to fit, so its figures would only confuse.
            AppendError::OutOfSpace { .. } => {
                RestoreError::Write { path: log_dir.clone(), error: ErrorKind::StorageFull.into() }
            }
            error => cannot_write(log_dir, error),
        };
        let stream =
            self.log.begin(replica, base.map_or(LogIndex(0), |base| base.end.index)).map_err(failed)?;
        for run in backup.pieces.iter().filter(|piece| piece.after.is_some()) {
            let mut entries = self.reader.entries(&backup.key, run)?;
            while let Some(entry) = entries.next_entry()? {
                let configuration = new_configuration(&entry, members);
                let (kind, payload) = match &configuration {
                    Some(bytes) => (EntryKind::Config, &bytes[..]),
                    None if entry.kind == EntryKind::Config => (EntryKind::Empty, &[][..]),
                    None => (entry.kind, entry.payload),
                };
                self.log.append(stream, entry.position, kind, payload).map_err(failed)?;
            }
            copied(run.bytes);
        }

        let refound = Intent::Refound { index: start.index, voters: members.voters().to_vec() };
        let (plain, refound) = (members.with_numbers().encode(), members.with_intent(Some(refound)).encode());
        let added = last_payload
            .iter()
            .flat_map(|last| [(EntryKind::Config, &plain[..]), (EntryKind::Payload, last)]);
        let mut last = LogEnd { term: start.term, index: backup.cut().index };
        for (kind, payload) in added.chain([(EntryKind::Config, &refound[..])]) {
            last.index = last.index.next();
            self.log.append(stream, last, kind, payload).map_err(failed)?;
        }
        let lost = Lost { log: Some(*start), state: false };
        let state = HardState { term: start.term, vote: self.me, commit: last.index, lost };
        self.log.end(stream, replica, state).map_err(failed)
    }

    /// Only the header changes.
    fn copy_snapshot(
        &self,
        group: &NewGroup<'_>,
        base: &Piece,
        copied: &mut dyn FnMut(u64),
    ) -> Result<(), RestoreError> {
        let mut source = self.reader.snapshot(&group.backup.key, base)?;
        let header = SnapshotHeader {
            group: group.replica.group,
            life: group.replica.life(),
            membership: group.members.with_numbers().encode(),
            membership_index: LogIndex(0),
            ..source.header().clone()
        };
        let path = self.dirs.snapshots.join(header.file_name());
        let failed = |error| RestoreError::Write { path: path.clone(), error };
        let mut file = File::create_new(&path).map_err(failed)?;
        file.write_all(&header.encode()).map_err(failed)?;
        copied(HEADER_BYTES as u64);
        while let Some(bytes) = source.next_bytes()? {
            file.write_all(bytes).map_err(failed)?;
            copied(bytes.len() as u64);
        }
        Ok(())
    }
}

/// The configuration that takes an entry's place, if any does.
///
/// A split must still cut the group, though its child has its own state, and a merge must still add the other's. And a log without a snapshot needs members from its first entry
/// on, which is a leader's no-op.
fn new_configuration(entry: &Entry<'_>, members: &Membership) -> Option<Vec<u8>> {
    let old = (entry.kind == EntryKind::Config).then(|| Membership::decode(entry.payload).ok()).flatten();
    let intent = match old.as_ref().and_then(Membership::intent) {
        Some(Intent::Split { child, argument, .. }) => {
            Some(Intent::Split { child: *child, argument: argument.clone(), reserved_at: RESTORED_SPLIT })
        }
        Some(merge @ (Intent::PrepareMerge { .. } | Intent::Absorb { .. })) => Some(merge.clone()),
        _ if entry.position.index == LogIndex(1) && (old.is_some() || entry.kind == EntryKind::Empty) => None,
        _ => return None,
    };
    Some(members.with_intent(intent).encode())
}
