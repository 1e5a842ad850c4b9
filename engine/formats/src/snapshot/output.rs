//! The stages of writing one file: chunks, header, fsync, verification (if received), rename and directory
//! fsync. A failure at any stage leads to cleanup.

use std::collections::VecDeque;

use logdrive_shard::Moment;
use logdrive_wal::{Buffer, Completion, Disk, Done, FileId, Op, OpenMode};

use super::bundle_format::MEMBER_BYTES_MAX;
use super::content::{Decoder, Encoder, Piece};
use super::error::{Damage, DamageKind, WriteFailure};
use super::format::{HEADER_BYTES, SnapshotHeader, open};
use super::io::{DiskQueue, Purpose, WriteRange};
use super::names::FileKey;
use super::reception::Reception;
use crate::mutant;

/// The maximum number of full, unwritten chunks per file. One compressed block may be added on top.
pub(super) const CHUNKS_QUEUED_MAX: usize = 4;

/// Where a file's bytes come from.
pub(super) enum Source {
    /// From this node's state machine.
    Local(Box<LocalWrite>),
    /// From another node.
    Remote(Box<Reception>),
}

/// A local snapshot being written.
pub(super) struct LocalWrite {
    pub(super) encoder: Encoder,
    pub(super) sessions: Vec<u8>,
    /// How much of the sessions went to the encoder.
    pub(super) fed: usize,
    /// The caller has supplied the whole state.
    pub(super) finished: bool,
    /// Becomes the header of the file when its totals are known.
    pub(super) header: SnapshotHeader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// It has no file, and stays in memory in order to join a bundle that is written by `due`.
    Held {
        due: Moment,
    },
    Opening,
    /// A received file gets its header first, so that it can be resumed after a restart.
    Begin,
    /// Reading the chunks that an earlier process received, up to the first invalid one.
    Resume,
    Body,
    Header,
    Sync,
    /// Reading back the received file.
    Verify,
    Closing,
    Renaming,
    SyncDir,
    /// Durable.
    Done,
    /// Failed. Once in-flight operations complete, the file is closed and removed.
    Failing,
    CleanClose,
    CleanUnlink,
    /// Failed and cleaned up.
    Gone,
}

pub(super) struct Output {
    pub(super) number: u64,
    pub(super) key: FileKey,
    pub(super) source: Source,
    pub(super) stage: Stage,
    pub(super) file: Option<FileId>,
    /// Chunks waiting for the file to open, for the rate limit, or for earlier chunks.
    pub(super) queue: VecDeque<Piece>,
    pub(super) in_flight: u32,
    /// The bytes of chunks that were handed to the disk.
    pub(super) written_bytes: u64,
    pub(super) failure: Option<WriteFailure>,
    /// The caller is waiting for room.
    pub(super) wants_room: bool,
    /// Known when the body is complete.
    pub(super) header: Option<SnapshotHeader>,
    renamed: bool,
    /// Keep the incomplete file if the output is abandoned.
    pub(super) stays: bool,
    /// It gets a name under which the store neither loads nor removes it.
    pub(super) is_evidence: bool,
    decoder: Decoder,
    scratch: Vec<u8>,
}

impl Output {
    pub(super) fn new(number: u64, key: FileKey, source: Source) -> Output {
        Output {
            number,
            key,
            source,
            stage: Stage::Opening,
            file: None,
            queue: VecDeque::new(),
            in_flight: 0,
            written_bytes: 0,
            failure: None,
            wants_room: false,
            header: None,
            renamed: false,
            stays: false,
            is_evidence: false,
            decoder: Decoder::new(),
            scratch: Vec::new(),
        }
    }

    pub(super) fn open(&mut self, io: &mut DiskQueue) {
        let mode = if self.resumes() { OpenMode::ReadWrite } else { OpenMode::CreateNew };
        self.submit(io, Op::Open { name: self.working_name(), mode });
    }

    /// The file's name until it is complete.
    pub(super) fn working_name(&self) -> String {
        match self.source {
            Source::Local(_) => self.key.temporary(),
            Source::Remote(_) => self.key.partial(),
        }
    }

    pub(super) fn final_name(&self) -> String {
        if self.is_evidence { self.key.evidence() } else { self.key.name() }
    }

    /// Whether it is still checking what an earlier process received.
    pub(super) fn resumes(&self) -> bool {
        matches!(&self.source, Source::Remote(reception) if reception.resumes)
    }

    fn submit(&mut self, io: &mut DiskQueue, op: Op) {
        let place = match op {
            Op::Write { offset, len, .. } => WriteRange { offset, len },
            _ => WriteRange::default(),
        };
        if matches!(op, Op::Close { .. }) && !mutant::CLOSED_TWICE.on() {
            // Another file may get this id at once, even if the close fails or the write is aborted meanwhile.
            self.file = None;
        }
        self.in_flight += 1;
        io.submit(Purpose::Output { output: self.number, place }, op);
    }

    /// Whether it can accept more chunks.
    pub(super) fn has_room(&self) -> bool {
        !self.resumes() && self.queue.len() + (self.in_flight as usize) < CHUNKS_QUEUED_MAX
    }

    /// Whether a chunk may be written now.
    pub(super) fn is_ready(&self) -> bool {
        self.stage == Stage::Body && !self.queue.is_empty()
    }

    /// Writes the oldest queued chunk and returns its length.
    pub(super) fn write_next(&mut self, io: &mut DiskQueue) -> u32 {
        let (Some(file), Some(piece)) = (self.file, self.queue.pop_front()) else { return 0 };
        let Piece { offset, buffer, len } = piece;
        self.written_bytes += u64::from(len);
        self.submit(io, Op::Write { file, offset, buffer, len, durable: false });
        len
    }

    /// Records a failure and switches to cleanup.
    pub(super) fn fail(&mut self, io: &mut DiskQueue, failure: WriteFailure) {
        if matches!(self.stage, Stage::Failing | Stage::CleanClose | Stage::CleanUnlink | Stage::Gone) {
            return;
        }
        self.stage = if matches!(self.stage, Stage::Held { .. }) { Stage::Gone } else { Stage::Failing };
        self.failure = Some(failure);
        for piece in self.queue.drain(..) {
            io.disk.recycle(piece.buffer);
        }
        if let Source::Local(writing) = &mut self.source
            && let Some(buffer) = writing.encoder.take_buffer()
        {
            io.disk.recycle(buffer);
        }
    }

    /// Handles a completion. For a write, `place` is the range that it should have covered.
    pub(super) fn on_completion(&mut self, io: &mut DiskQueue, completion: Completion, place: WriteRange) {
        self.in_flight -= 1;
        if mutant::CLOSED_TWICE.on() && matches!(self.stage, Stage::Closing | Stage::CleanClose) {
            self.file = None;
        }
        if let Some(buffer) = completion.buffer {
            io.disk.recycle(buffer);
        }
        match completion.result {
            Ok(Done::Opened { file, .. }) => self.file = Some(file),
            Ok(Done::Transferred(written)) if written != place.len => {
                let (file, offset, asked) = (self.working_name(), place.offset, place.len);
                self.fail(io, WriteFailure::Short { file, offset, asked, written });
            }
            Ok(_) => {}
            // Cleanup is best effort. Leftovers are removed when the store next opens.
            Err(error) => self.fail(io, WriteFailure::Disk(error)),
        }
    }

    /// Handles a chunk read from a partly received file. Reception resumes at the first invalid or missing
    /// chunk.
    fn on_resumed(&mut self, io: &mut DiskQueue, completion: Completion) {
        let Source::Remote(reception) = &mut self.source else { return };
        let number = reception.next_missing();
        let is_good = match (&completion.result, &completion.buffer) {
            (Ok(Done::Transferred(len)), Some(buffer)) => {
                open(&reception.header, number, &buffer.as_slice()[..*len as usize]).is_ok()
            }
            _ => false,
        };
        if is_good {
            reception.set(number);
        }
        reception.resumes = is_good;
        if let Some(buffer) = completion.buffer {
            io.disk.recycle(buffer);
        }
    }

    /// A chunk was read back.
    pub(super) fn on_verified(&mut self, io: &mut DiskQueue, completion: Completion) {
        self.in_flight -= 1;
        if self.header.is_none() {
            return self.on_resumed(io, completion);
        }
        let Some(header) = &self.header else { unreachable!("verified before the header was written") };
        let number = self.decoder.next();
        let checked = match (&completion.result, &completion.buffer) {
            (Err(error), _) => Err(WriteFailure::Disk(error.clone())),
            (Ok(Done::Transferred(len)), Some(buffer)) => {
                let chunk = &buffer.as_slice()[..*len as usize];
                check(&mut self.decoder, header, chunk, &mut self.scratch).map_err(|kind| {
                    let (file, offset) = (self.working_name(), header.offset_of(number));
                    WriteFailure::Damaged(Damage { file, offset, kind })
                })
            }
            other => unreachable!("unexpected result of a read: {other:?}"),
        };
        if let Some(buffer) = completion.buffer {
            io.disk.recycle(buffer);
        }
        if let Err(failure) = checked {
            self.fail(io, failure);
        }
    }

    /// Advances through the stages until an operation is in flight.
    pub(super) fn advance(&mut self, io: &mut DiskQueue) {
        while self.in_flight == 0 {
            match self.stage {
                Stage::Held { .. } if self.fits_bundle() => return,
                Stage::Held { .. } => {
                    self.stage = Stage::Opening;
                    self.open(io);
                }
                Stage::Opening => match &self.source {
                    Source::Local(_) => self.stage = Stage::Body,
                    Source::Remote(reception) if reception.resumes => self.stage = Stage::Resume,
                    Source::Remote(reception) => {
                        let header = reception.header.encode();
                        self.write_header(io, &header, Stage::Begin);
                    }
                },
                Stage::Begin => self.stage = Stage::Body,
                Stage::Resume => self.resume_next(io),
                Stage::Body => match self.body_is_complete() {
                    Some(header) => {
                        self.write_header(io, &header.encode(), Stage::Header);
                        self.header = Some(header);
                    }
                    None => return,
                },
                Stage::Header => self.on_file(io, Stage::Sync, |file| Op::Sync { file }),
                Stage::Sync => match self.source {
                    Source::Local(_) => self.on_file(io, Stage::Closing, |file| Op::Close { file }),
                    Source::Remote(_) => self.stage = Stage::Verify,
                },
                Stage::Verify => self.verify_next(io),
                Stage::Closing => {
                    self.stage = Stage::Renaming;
                    // The rename may take effect even if it reports an error.
                    self.renamed = true;
                    self.submit(io, Op::Rename { from: self.working_name(), to: self.final_name() });
                }
                Stage::Renaming => {
                    self.stage = Stage::SyncDir;
                    self.submit(io, Op::SyncDir);
                }
                Stage::SyncDir => self.stage = Stage::Done,
                Stage::Failing if self.file.is_some() => {
                    self.on_file(io, Stage::CleanClose, |file| Op::Close { file });
                }
                Stage::Failing | Stage::CleanClose if self.stays && !self.renamed => self.stage = Stage::Gone,
                Stage::Failing | Stage::CleanClose => {
                    self.stage = Stage::CleanUnlink;
                    self.submit(io, Op::Unlink { name: self.working_name() });
                    if self.renamed {
                        self.submit(io, Op::Unlink { name: self.final_name() });
                    }
                }
                Stage::CleanUnlink => self.stage = Stage::Gone,
                Stage::Done | Stage::Gone => return,
            }
        }
    }

    /// Whether it can stay in memory: it is small, and is complete or has room to continue.
    fn fits_bundle(&self) -> bool {
        let bytes = self.queue.back().map_or(0, |piece| piece.offset + u64::from(piece.len));
        bytes <= MEMBER_BYTES_MAX && (self.header.is_some() || self.has_room())
    }

    fn on_file(&mut self, io: &mut DiskQueue, stage: Stage, op: impl FnOnce(FileId) -> Op) {
        let file = self.file.expect("the file is open from the first chunk until it is closed");
        self.stage = stage;
        self.submit(io, op(file));
    }

    /// The header, when all chunks are written.
    fn body_is_complete(&self) -> Option<SnapshotHeader> {
        match &self.source {
            _ if !self.queue.is_empty() => None,
            Source::Local(_) => self.header.clone(),
            Source::Remote(reception) => reception.is_complete().then(|| reception.header.clone()),
        }
    }

    fn write_header(&mut self, io: &mut DiskQueue, header: &[u8], stage: Stage) {
        let mut buffer: Buffer = io.disk.buffer(HEADER_BYTES);
        buffer.as_mut_slice()[..HEADER_BYTES].copy_from_slice(header);
        let len = HEADER_BYTES as u32;
        self.on_file(io, stage, |file| Op::Write { file, offset: 0, buffer, len, durable: false });
    }

    /// Reads the next chunk that an earlier process may have received.
    fn resume_next(&mut self, io: &mut DiskQueue) {
        let (Source::Remote(reception), Some(file)) = (&mut self.source, self.file) else {
            unreachable!("only a reception can be resumed, and its file is open")
        };
        reception.resumes &= !reception.is_complete();
        if !reception.resumes {
            self.stage = Stage::Body;
            return;
        }
        let number = reception.next_missing();
        let (offset, len) = (reception.header.offset_of(number), reception.header.len_of(number));
        let buffer = io.disk.buffer(len as usize);
        self.in_flight += 1;
        io.submit(Purpose::Verify { output: self.number }, Op::Read { file, offset, buffer, len });
    }

    /// Reads back the next chunk, or moves on once all are verified.
    fn verify_next(&mut self, io: &mut DiskQueue) {
        let (Some(header), Some(file)) = (&self.header, self.file) else {
            unreachable!("verified too early")
        };
        let number = self.decoder.next();
        if number < header.chunks() {
            let (offset, len) = (header.offset_of(number), header.len_of(number));
            let buffer = io.disk.buffer(len as usize);
            self.in_flight += 1;
            return io
                .submit(Purpose::Verify { output: self.number }, Op::Read { file, offset, buffer, len });
        }
        match self.decoder.finish(header) {
            Ok(()) => self.on_file(io, Stage::Closing, |file| Op::Close { file }),
            Err(kind) => {
                let damage = Damage { file: self.working_name(), offset: 0, kind };
                self.fail(io, WriteFailure::Damaged(damage));
            }
        }
    }
}

fn check(
    decoder: &mut Decoder,
    header: &SnapshotHeader,
    chunk: &[u8],
    scratch: &mut Vec<u8>,
) -> Result<(), DamageKind> {
    let payload = decoder.push(header, chunk)?;
    let mut rest = &chunk[payload];
    while !rest.is_empty() {
        scratch.clear();
        let taken = decoder.content(header, rest, scratch)?;
        rest = &rest[taken..];
    }
    Ok(())
}

/// Passes as much of `bytes` to the encoder as fits, and returns that length.
pub(super) fn feed(output: &mut Output, io: &mut DiskQueue, bytes: &[u8]) -> usize {
    let Source::Local(writing) = &mut output.source else { return 0 };
    let taken = bytes.len().min(writing.encoder.room());
    let chunk_bytes = writing.header.chunk_bytes as usize;
    writing.encoder.push(&bytes[..taken], &mut || io.disk.buffer(chunk_bytes), &mut output.queue);
    taken
}

/// Encodes the sessions ahead of the state, and flushes the last chunk once the state is finished.
pub(super) fn pump(output: &mut Output, io: &mut DiskQueue) {
    if output.failure.is_some() || !matches!(output.stage, Stage::Held { .. } | Stage::Opening | Stage::Body)
    {
        return;
    }
    feed_sessions(output, io);
    let Source::Local(writing) = &mut output.source else { return };
    if !writing.finished || writing.fed < writing.sessions.len() || output.header.is_some() {
        return;
    }
    let chunk_bytes = writing.header.chunk_bytes as usize;
    let totals = writing.encoder.finish(&mut || io.disk.buffer(chunk_bytes), &mut output.queue);
    output.header = Some(SnapshotHeader {
        content_bytes: totals.content_bytes,
        content_crc: totals.content_crc,
        stored_bytes: totals.stored_bytes,
        chunks_crc: totals.chunks_crc,
        ..writing.header.clone()
    });
}

pub(super) fn feed_sessions(output: &mut Output, io: &mut DiskQueue) {
    let Source::Local(writing) = &mut output.source else { return };
    let sessions = std::mem::take(&mut writing.sessions);
    let mut fed = writing.fed;
    while fed < sessions.len() && output.has_room() {
        fed += feed(output, io, &sessions[fed..]);
    }
    if let Source::Local(writing) = &mut output.source {
        (writing.sessions, writing.fed) = (sessions, fed);
    }
}
