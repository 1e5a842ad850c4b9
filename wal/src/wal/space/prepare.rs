//! Preparing segment files in the background: filling new ones and renaming spares.
//!
//! A durable write to a zeroed file changes no metadata, which makes small writes faster. But zeroing doubles
//! the bytes that a growing log writes. So under a heavy load, or when the segment is needed soon, the rest of a
//! new file is only allocated. It reads as zeros either way, so recovery sees no difference.

use super::surplus::READY_KEPT;
use super::{Prepared, Spare};
use crate::buffer::Buffer;
use crate::disk::{Completion, Disk, DiskError, Done, FileId, Op, OpenMode};
use crate::format::{BLOCK, SegmentId, unfinished_name};
use crate::mutant;
use crate::wal::writer::RETRY_NANOS;
use crate::wal::{CLASS_SPACE, Health, Wal, token};

/// The size of each zeroing write: small enough not to delay the log's own writes.
const ZERO_PIECE: u64 = 1 << 20;
/// For this many attempts, about ten seconds, a deleted file does not poison the log. An owner that watches the
/// [`Ledger`](crate::Ledger) needs that time to notice the loss, and to put the files in use back.
const MISSED_TRIES_MAX: u32 = 100;

/// The phase of preparing a segment. Only one is prepared at a time.
#[derive(Debug)]
pub(super) enum PreparePhase {
    Idle,
    Opening {
        name: String,
    },
    Zeroing {
        name: String,
        file: FileId,
        offset: u64,
    },
    /// Allocating the file from `offset` to its end.
    Allocating {
        name: String,
        file: FileId,
        offset: u64,
    },
    Syncing {
        name: String,
        file: FileId,
    },
    /// Taking back a segment's name whose sync has failed, so that giving it again is a new change of the directory.
    Unnaming {
        name: String,
        file: FileId,
        bytes: u64,
    },
    Renaming {
        name: String,
        file: FileId,
        bytes: u64,
        segment_id: SegmentId,
    },
    SyncingDir {
        file: FileId,
        bytes: u64,
        segment_id: SegmentId,
    },
    /// Unlinking an unfinished file that is already closed.
    Removing,
}

impl<D: Disk> Wal<D> {
    /// The new segments since open that were allocated instead of zeroed, in whole or in part.
    pub fn segments_allocated(&self) -> u64 {
        self.segments.allocated
    }

    /// Tells the log whether the owner is short of space on the same file system. While it is, the log keeps only
    /// a few freed segments for reuse.
    pub fn set_disk_short(&mut self, is_short: bool) {
        self.segments.surplus.is_unwanted = is_short;
    }

    /// Begins to prepare a segment if one is wanted and allowed.
    pub(in crate::wal) fn maybe_prepare(&mut self, now_nanos: u64) {
        if !self.segments.is_idle() || self.segments.blocked_until.is_some_and(|at| now_nanos < at) {
            return;
        }
        let wanted = self.segments.ahead;
        let is_ready = self.segments.prepared_count() >= wanted;
        let wrong_size = self.segments.spares.front().is_some_and(|s| s.bytes != self.segments.segment_bytes);
        if wrong_size || (is_ready && self.has_too_many_spares(now_nanos)) {
            return self.drop_spare();
        }
        if is_ready {
            return;
        }
        if let Some(spare) = self.segments.spares.pop_front() {
            return self.rename_prepared(spare.name, spare.file, spare.bytes);
        }
        let over = self.segments.files_bytes() + self.segments.segment_bytes > self.segments.limit_bytes();
        // Admitted data must be written before anything can be freed. Space is wasted at the end of each
        // segment, so it may need one more segment than planned.
        let is_stuck = self.batches_in_flight == 0 && self.waits_for_segment();
        if over && (self.segments.prepared_count() > 0 || (self.segments.active && !is_stuck)) {
            return;
        }
        self.segments.serial += 1;
        let name = unfinished_name(self.segments.serial);
        self.segments.phase = PreparePhase::Opening { name: name.clone() };
        self.disk.submit(token(CLASS_SPACE, 0), Op::Open { name, mode: OpenMode::CreateNew });
    }

    /// Whether the files that exist have room for all that waits to be written. If not, a full disk may still hold it up.
    #[doc(hidden)]
    #[inline]
    pub fn has_files_for_backlog(&self) -> bool {
        let segments = &self.segments;
        // Half, because a batch never straddles two segments.
        let prepared = u64::from(segments.prepared_count()) * (segments.segment_bytes / 2);
        self.backlog_bytes() + BLOCK <= segments.active_room().max(prepared)
    }

    /// Whether the next batch does not fit into the active segment.
    fn waits_for_segment(&self) -> bool {
        let next = self.closed.front().or(self.open.as_ref());
        next.is_some_and(|batch| batch.padded() > self.segments.active_room())
    }

    /// Whether the segment in preparation is the next one, and is needed now or soon.
    fn is_behind(&self) -> bool {
        let segments = &self.segments;
        let is_nearly_full = segments.active && segments.active_room() < segments.segment_bytes / 4;
        segments.prepared_count() == 0 && (is_nearly_full || self.waits_for_segment())
    }

    /// Whether to remove a spare now.
    fn has_too_many_spares(&mut self, now_nanos: u64) -> bool {
        let (options, segments) = (&self.options, &mut self.segments);
        let beyond = |ready: u32| {
            let spares = ready.saturating_sub(options.segments_ahead);
            (segments.spares.len() as u64).saturating_sub(spares.into())
        };
        let (files, is_over_limit) = (beyond(READY_KEPT), beyond(options.segments_ready_max) > 0);
        if segments.surplus.take_unused(files, now_nanos) || is_over_limit {
            return true;
        }
        files > 0
            && (segments.files_bytes() > segments.budget_bytes
                || files > segments.surplus.allowed(&mut self.disk, segments.segment_bytes, now_nanos))
    }

    /// Removes the oldest spare file.
    fn drop_spare(&mut self) {
        let Some(spare) = self.segments.spares.pop_front() else { return };
        self.segments.removals = 2;
        self.disk.submit(token(CLASS_SPACE, 1), Op::Close { file: spare.file });
        self.disk.submit(token(CLASS_SPACE, 1), Op::Unlink { name: spare.name });
    }

    fn rename_prepared(&mut self, from: String, file: FileId, bytes: u64) {
        let segment_id = self.segments.next_id;
        if from == segment_id.file_name() {
            self.segments.serial += 1;
            let to = unfinished_name(self.segments.serial);
            self.segments.phase = PreparePhase::Unnaming { name: from.clone(), file, bytes };
            return self.disk.submit(token(CLASS_SPACE, 0), Op::Rename { from, to });
        }
        self.segments.phase = PreparePhase::Renaming { name: from.clone(), file, bytes, segment_id };
        self.disk.submit(token(CLASS_SPACE, 0), Op::Rename { from, to: segment_id.file_name() });
    }

    /// Continues a new file that is filled up to `offset`.
    fn fill(&mut self, name: String, file: FileId, offset: u64) {
        let rest = self.segments.segment_bytes - offset;
        if rest == 0 {
            return self.sync_filled(name, file);
        }
        if self.segments.can_allocate && (self.pace.is_heavy() || self.is_behind()) {
            // Without a journal, a crash during the first write to an allocated block can expose a deleted
            // file's data. In a batch that is a torn tail, but in the header it would be a foreign file.
            if offset == 0 {
                return self.write_zeros(name, file, 0, BLOCK);
            }
            if self.disk.submit_allocate(token(CLASS_SPACE, 0), file, offset, rest) {
                self.segments.phase = PreparePhase::Allocating { name, file, offset };
                return;
            }
            self.segments.can_allocate = false;
        }
        self.write_zeros(name, file, offset, rest.min(ZERO_PIECE));
    }

    fn sync_filled(&mut self, name: String, file: FileId) {
        self.segments.zeros = None;
        self.segments.phase = PreparePhase::Syncing { name, file };
        self.disk.submit(token(CLASS_SPACE, 0), Op::Sync { file });
    }

    fn write_zeros(&mut self, name: String, file: FileId, offset: u64, len: u64) {
        // A private buffer, reused between pieces so that it is zeroed only once.
        let zeros = self.segments.zeros.take().filter(|zeros| zeros.capacity() as u64 >= len);
        let buffer = zeros.unwrap_or_else(|| Buffer::heap(len as usize));
        self.segments.phase = PreparePhase::Zeroing { name, file, offset };
        let op = Op::Write { file, offset, buffer, len: len as u32, durable: false };
        self.disk.submit(token(CLASS_SPACE, 0), op);
    }

    pub(in crate::wal) fn on_space(&mut self, number: u64, completion: Completion, now_nanos: u64) {
        // The next operation reaches the disk only with `submit` or `poll`, so the owner must not sleep.
        self.news = true;
        if number == 1 {
            // A spare was closed or unlinked. A failure only wastes space until the next open.
            self.segments.removals -= 1;
            if let Err(error) = completion.result {
                tracing::warn!(%error, "cannot remove an unused segment");
            }
            return;
        }
        if completion.buffer.is_some() {
            self.segments.zeros = completion.buffer;
        }
        let phase = std::mem::replace(&mut self.segments.phase, PreparePhase::Idle);
        match (completion.result, phase) {
            (Ok(Done::Opened { file, .. }), PreparePhase::Opening { name }) => self.fill(name, file, 0),
            (Ok(Done::Transferred(bytes)), PreparePhase::Zeroing { name, file, offset }) => {
                let end = offset + u64::from(bytes);
                if bytes == 0 || !end.is_multiple_of(BLOCK) {
                    self.segments.obstacle = None;
                    return self.discard_unfinished(name, Some(file), now_nanos);
                }
                self.fill(name, file, end);
            }
            (Ok(_), PreparePhase::Allocating { name, file, .. }) if mutant::ALLOCATION_UNSYNCED.on() => {
                self.rename_prepared(name, file, self.segments.segment_bytes);
            }
            (Ok(_), PreparePhase::Allocating { name, file, .. }) => {
                self.segments.allocated += 1;
                self.sync_filled(name, file);
            }
            (Err(error), PreparePhase::Allocating { name, file, offset }) if error.is_unsupported() => {
                tracing::info!(%error, "the file system cannot allocate space; new segments are always zeroed");
                self.segments.can_allocate = false;
                self.fill(name, file, offset);
            }
            (Ok(_), PreparePhase::Syncing { name, file }) => {
                self.stats.segments_created += 1;
                self.rename_prepared(name, file, self.segments.segment_bytes);
            }
            (Ok(_), PreparePhase::Unnaming { file, bytes, .. }) => {
                self.rename_prepared(unfinished_name(self.segments.serial), file, bytes);
            }
            (Ok(_), PreparePhase::Renaming { file, bytes, segment_id, .. }) => {
                self.segments.phase = PreparePhase::SyncingDir { file, bytes, segment_id };
                let op = if mutant::DIRECTORY_UNSYNCED.on() { Op::List } else { Op::SyncDir };
                self.disk.submit(token(CLASS_SPACE, 0), op);
            }
            (Ok(_), PreparePhase::SyncingDir { file, bytes, segment_id }) => {
                self.segments.prepared.push_back(Prepared { segment_id, file, bytes });
                self.segments.next_id = segment_id.next();
                (self.segments.blocked_until, self.segments.missed_tries) = (None, 0);
                self.segments.obstacle = None;
            }
            (_, PreparePhase::Removing) => {}
            (Err(error), phase) if self.may_prepare_again(&error) => {
                if self.segments.blocked_until.is_none() {
                    tracing::warn!(%error, "cannot prepare a segment; will retry");
                }
                self.segments.obstacle = Some(error);
                self.retry_prepare_later(phase, now_nanos);
            }
            (Err(error), _) => self.poison(error),
            (Ok(done), phase) => unreachable!("{done:?} while a segment was prepared: {phase:?}"),
        }
    }

    /// Whether the error may pass: a lack of space, descriptors or memory, or for a while a missing file.
    fn may_prepare_again(&mut self, error: &DiskError) -> bool {
        if error.errno != libc::ENOENT {
            return error.is_out_of_space() || error.is_postponed();
        }
        self.segments.missed_tries += 1;
        self.segments.missed_tries <= MISSED_TRIES_MAX
    }

    /// No record depends on the file yet.
    fn retry_prepare_later(&mut self, phase: PreparePhase, now_nanos: u64) {
        match phase {
            PreparePhase::Opening { name } => self.discard_unfinished(name, None, now_nanos),
            PreparePhase::Zeroing { name, file, .. }
            | PreparePhase::Allocating { name, file, .. }
            | PreparePhase::Syncing { name, file } => {
                self.discard_unfinished(name, Some(file), now_nanos);
            }
            PreparePhase::Unnaming { name, file, bytes }
            | PreparePhase::Renaming { name, file, bytes, .. } => self.postpone(name, file, bytes, now_nanos),
            // The directory's state is unknown, so rename and sync again.
            PreparePhase::SyncingDir { file, bytes, segment_id } => {
                self.postpone(segment_id.file_name(), file, bytes, now_nanos);
            }
            PreparePhase::Idle | PreparePhase::Removing => {}
        }
    }

    /// Removes a partial segment that did not fit on the disk, and schedules a retry.
    fn discard_unfinished(&mut self, name: String, file: Option<FileId>, now_nanos: u64) {
        self.segments.blocked_until = Some(now_nanos.saturating_add(RETRY_NANOS));
        if let Some(file) = file {
            self.segments.removals += 1;
            self.disk.submit(token(CLASS_SPACE, 1), Op::Close { file });
            self.segments.phase = PreparePhase::Removing;
            self.disk.submit(token(CLASS_SPACE, 0), Op::Unlink { name });
        }
    }

    /// Keeps the file as a spare until the directory has room for its new name.
    fn postpone(&mut self, name: String, file: FileId, bytes: u64, now_nanos: u64) {
        self.segments.blocked_until = Some(now_nanos.saturating_add(RETRY_NANOS));
        self.segments.spares.push_front(Spare { name, file, bytes });
    }

    /// Waits for background operations before the log closes.
    pub(in crate::wal) fn finish_background(&mut self, now_nanos: u64) -> Result<(), DiskError> {
        while !self.segments.is_idle() || !self.writes.is_empty() {
            let any = self.wait_once(now_nanos);
            if let Health::Poisoned(error) = &self.health {
                return Err(error.clone());
            }
            if !any {
                return Err(self.stalled_error());
            }
        }
        Ok(())
    }

    /// The error for a close that cannot make progress. Usually it lacks a segment, or a write found no space,
    /// possibly just a header or seal. Otherwise the disk has lost track of an operation.
    pub(in crate::wal) fn stalled_error(&self) -> DiskError {
        let is_idle = self.writes.is_empty() && self.segments.is_idle();
        let (op, errno) = match &self.segments.obstacle {
            Some(obstacle) if is_idle => return obstacle.clone(),
            _ if is_idle || self.health == Health::OutOfSpace => ("write", libc::ENOSPC),
            _ => ("wait", libc::EIO),
        };
        DiskError { op, name: self.disk.root(), offset: None, errno }
    }
}
