//! The stages of writing one bundle: copying from the bundle that it replaces, if any; then one write, fsync, rename and
//! directory fsync. One operation is in flight at a time. A failure at any stage leads to cleanup.

use logdrive_wal::{Buffer, Completion, Disk, Done, FileId, Op, OpenMode};

use super::bundle_format::{Draft, Part};
use super::error::{Damage, DamageKind, WriteFailure};
use super::format::{HEADER_BYTES, SnapshotHeader};
use super::io::{DiskQueue, Purpose};
use super::names::{FileKey, bundle_name, bundle_temporary};
use crate::mutant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Opening the old bundle, or reading a snapshot from it.
    Copy,
    CloseOld,
    Create,
    Write,
    Sync,
    Close,
    Rename,
    SyncDir,
    CleanClose,
    CleanTemporary,
    CleanName,
}

pub(super) struct BundleJob {
    pub(super) bundle: u64,
    /// The bundle that this one replaces.
    pub(super) old: Option<u64>,
    /// The snapshots still to copy from it, with their offsets. The last is next.
    to_copy: Vec<(u64, SnapshotHeader)>,
    /// The content, until it is handed to the disk.
    draft: Option<Draft>,
    /// The snapshots, from then on.
    written: Vec<Part>,
    len: u32,
    stage: Stage,
    file: Option<FileId>,
    renamed: bool,
    pub(super) failure: Option<WriteFailure>,
    /// The snapshot that could not be copied, if that is the failure.
    pub(super) unreadable: Option<FileKey>,
}

impl BundleJob {
    /// Starts writing `draft` as a new bundle.
    pub(super) fn write(io: &mut DiskQueue, bundle: u64, draft: Draft) -> BundleJob {
        let mut job = BundleJob::new(bundle, draft);
        job.create(io);
        job
    }

    /// Starts replacing the bundle `old` with one that holds only `to_copy`. The empty `draft` must have room for those.
    pub(super) fn rewrite(
        io: &mut DiskQueue,
        bundle: u64,
        draft: Draft,
        old: u64,
        to_copy: Vec<(u64, SnapshotHeader)>,
    ) -> BundleJob {
        let mut job = BundleJob { old: Some(old), to_copy, ..BundleJob::new(bundle, draft) };
        job.submit(io, Stage::Copy, Op::Open { name: bundle_name(old), mode: OpenMode::ReadOnly });
        job
    }

    fn new(bundle: u64, draft: Draft) -> BundleJob {
        BundleJob {
            bundle,
            old: None,
            to_copy: Vec::new(),
            draft: Some(draft),
            written: Vec::new(),
            len: 0,
            stage: Stage::Create,
            file: None,
            renamed: false,
            failure: None,
            unreadable: None,
        }
    }

    /// The bundle's snapshots.
    pub(super) fn parts(&mut self) -> &mut Vec<Part> {
        self.draft.as_mut().map_or(&mut self.written, |draft| &mut draft.parts)
    }

    /// Handles the completion and submits the next operation. Returns true once the bundle is durable, or has failed and is removed.
    pub(super) fn on_completion(&mut self, io: &mut DiskQueue, completion: Completion) -> bool {
        let Completion { result, buffer, .. } = completion;
        let was_read = self.stage == Stage::Copy && self.file.is_some();
        let read = self.to_copy.last().filter(|_| was_read).map(|(_, header)| header.key());
        let checked = result.map_err(WriteFailure::Disk).and_then(|done| self.on_done(done, buffer.as_ref()));
        self.unreadable = self.unreadable.or(read.filter(|_| checked.is_err()));
        buffer.into_iter().for_each(|buffer| io.disk.recycle(buffer));
        // Cleanup is best effort. Leftovers are removed when the store next opens.
        self.failure = self.failure.take().or(checked.err());
        if self.failure.is_some() { self.clean_up(io) } else { self.advance(io) }
    }

    fn on_done(&mut self, done: Done, buffer: Option<&Buffer>) -> Result<(), WriteFailure> {
        match (done, buffer) {
            (Done::Opened { file, .. }, _) => self.file = Some(file),
            (Done::Transferred(len), Some(buffer)) if self.stage == Stage::Copy => {
                return self.copy(&buffer.as_slice()[..len as usize]);
            }
            (Done::Transferred(written), _) if written != self.len => {
                let file = bundle_temporary(self.bundle);
                return Err(WriteFailure::Short { file, offset: 0, asked: self.len, written });
            }
            _ => {}
        }
        Ok(())
    }

    /// Verifies a snapshot before it copies it: the original will be removed, and may read correctly the next time.
    fn copy(&mut self, bytes: &[u8]) -> Result<(), WriteFailure> {
        let (Some((offset, header)), Some(draft), Some(old)) =
            (self.to_copy.pop(), &mut self.draft, self.old)
        else {
            unreachable!("only a rewrite reads, and only what it has to copy")
        };
        let damaged = |kind| Err(WriteFailure::Damaged(Damage { file: bundle_name(old), offset, kind }));
        let (expected, found) = (header.file_bytes(), bytes.len() as u64);
        if expected != found {
            return damaged(DamageKind::Length { expected, found });
        }
        let (expected, found) = (header.chunks_crc, crc32c::crc32c(&bytes[HEADER_BYTES..]));
        if expected != found {
            return damaged(DamageKind::Total { what: "chunks", expected, found });
        }
        let encoded = header.encode();
        let (head, chunks) = draft.add(header, None).split_at_mut(HEADER_BYTES);
        head.copy_from_slice(&encoded);
        chunks.copy_from_slice(&bytes[HEADER_BYTES..]);
        Ok(())
    }

    fn advance(&mut self, io: &mut DiskQueue) -> bool {
        match (self.stage, self.file) {
            (Stage::Copy, Some(file)) => match self.to_copy.last() {
                Some((offset, header)) => {
                    let (offset, len) = (*offset, header.file_bytes() as u32);
                    let buffer = io.disk.buffer(len as usize);
                    self.submit(io, Stage::Copy, Op::Read { file, offset, buffer, len });
                }
                None => self.submit(io, Stage::CloseOld, Op::Close { file }),
            },
            (Stage::CloseOld, _) => self.create(io),
            (Stage::Create, Some(file)) => {
                let mut draft = self.draft.take().expect("a bundle is written once");
                self.len = draft.seal(self.bundle);
                let (buffer, len) = (draft.buffer, self.len);
                self.written = draft.parts;
                self.submit(io, Stage::Write, Op::Write { file, offset: 0, buffer, len, durable: false });
            }
            (Stage::Write, Some(file)) if !mutant::BUNDLE_UNSYNCED.on() => {
                self.submit(io, Stage::Sync, Op::Sync { file });
            }
            (Stage::Write | Stage::Sync, Some(file)) => self.submit(io, Stage::Close, Op::Close { file }),
            (Stage::Close, _) => {
                // The rename may take effect even if it reports an error.
                self.renamed = true;
                let (from, to) = (bundle_temporary(self.bundle), bundle_name(self.bundle));
                self.submit(io, Stage::Rename, Op::Rename { from, to });
            }
            (Stage::Rename, _) if !mutant::BUNDLE_NAME_UNSYNCED.on() => {
                self.submit(io, Stage::SyncDir, Op::SyncDir)
            }
            (Stage::Rename | Stage::SyncDir, _) => return true,
            other => unreachable!("a bundle that has not failed is at {other:?}"),
        }
        false
    }

    fn clean_up(&mut self, io: &mut DiskQueue) -> bool {
        if let Some(draft) = self.draft.take() {
            io.disk.recycle(draft.buffer);
            self.written = draft.parts;
        }
        match (self.stage, self.file) {
            (_, Some(file)) => self.submit(io, Stage::CleanClose, Op::Close { file }),
            (Stage::CleanTemporary, _) if self.renamed => {
                self.submit(io, Stage::CleanName, Op::Unlink { name: bundle_name(self.bundle) });
            }
            (Stage::CleanTemporary | Stage::CleanName, _) => return true,
            _ => self.submit(io, Stage::CleanTemporary, Op::Unlink { name: bundle_temporary(self.bundle) }),
        }
        false
    }

    fn create(&mut self, io: &mut DiskQueue) {
        let name = bundle_temporary(self.bundle);
        self.submit(io, Stage::Create, Op::Open { name, mode: OpenMode::CreateNew });
    }

    fn submit(&mut self, io: &mut DiskQueue, stage: Stage, op: Op) {
        if matches!(op, Op::Close { .. }) {
            // Even if the close fails, the descriptor may be reused.
            self.file = None;
        }
        self.stage = stage;
        io.submit(Purpose::Bundle { bundle: self.bundle }, op);
    }
}
