//! Reads entries from in-memory batches or from the disk, and verifies each record's checksum. Scattered
//! entries are fetched with several concurrent disk reads.

use std::collections::VecDeque;

use super::damage::{Place, classify_block};
use super::writer::BatchBytes;
use super::{
    CLASS_READ, Damage, DamageKind, EntryHeader, Health, ReadDone, ReadError, StreamSlot, Wal, token,
};
use crate::buffer::Buffer;
use crate::disk::{Completion, Disk, DiskError, Done, Op};
use crate::format::{
    BLOCK, BatchHeader, Kind, Lsn, RECORD_ALIGN, Record, RecordFault, SegmentId, decode_record,
};

/// The maximum span of one disk read.
const WINDOW_BYTES_MAX: u64 = 64 << 10;
/// The maximum gap between two entries in one window.
const WINDOW_GAP_MAX: u64 = 12 << 10;
/// Guess at the size of a record, for the end of a window.
const RECORD_BYTES_GUESS: u64 = 1024;
/// The maximum windows in flight for one read.
const WINDOWS_MAX: usize = 16;
/// Bits of a token for the number of a window.
const WINDOW_BITS: u32 = 24;

/// Entries that lie near each other, read together.
struct Window {
    number: u64,
    first: u64,
    last: u64,
    segment_id: SegmentId,
    file_offset: u64,
    /// Position of the byte at `file_offset`.
    lsn: Lsn,
    len: u32,
    arrived: Option<Result<(Buffer, u32), DiskError>>,
}

struct ReadJob {
    token: u64,
    stream: StreamSlot,
    /// The log itself issued this read, to rewrite the stream.
    own: bool,
    /// The windows in flight are obsolete, because the stream was rewritten or an entry must be reread.
    stale: bool,
    /// An entry that failed its first read and is being reread on its own.
    tried: Option<u64>,
    /// Set for the scrubber's reads, which return nothing and skip damaged entries. Holds the kind of damage
    /// that it saw.
    check: Option<DamageKind>,
    /// The next entry to return.
    next: u64,
    /// Next entry to plan a window for.
    plan: u64,
    last: u64,
    bytes_max: u64,
    bytes: u64,
    entries: Vec<(EntryHeader, Vec<u8>)>,
    windows: VecDeque<Window>,
    /// Windows in flight.
    pending: u32,
    next_window: u64,
    error: Option<ReadError>,
    ended: bool,
}

/// The result of an internal read.
type OwnDone = Result<Vec<(EntryHeader, Vec<u8>)>, ReadError>;

/// All reads of a log.
#[derive(Default)]
pub(super) struct Reader {
    /// Active jobs by slot; `None` is a free slot.
    jobs: Vec<Option<ReadJob>>,
    /// Waiting for a slot.
    queue: VecDeque<ReadJob>,
    done: VecDeque<ReadDone>,
    own_done: Option<OwnDone>,
    reads_in_flight: u32,
    /// Some job may be able to make progress.
    has_work: bool,
}

/// The maximum number of active jobs. Further ones are queued.
const JOBS_MAX: usize = 256;

impl Reader {
    pub(super) fn begin(&mut self, token: u64, stream: StreamSlot, first: u64, last: u64, bytes_max: u32) {
        let job = ReadJob {
            token,
            stream,
            own: false,
            stale: false,
            tried: None,
            check: None,
            next: first,
            plan: first,
            last,
            bytes_max: u64::from(bytes_max),
            bytes: 0,
            entries: Vec::new(),
            windows: VecDeque::new(),
            pending: 0,
            next_window: 0,
            error: None,
            ended: false,
        };
        self.queue.push_back(job);
        self.has_work = true;
    }

    /// Starts an internal read. Only one may run at a time.
    pub(super) fn begin_own(&mut self, stream: StreamSlot, first: u64, last: u64, bytes_max: u32) {
        self.begin(0, stream, first, last, bytes_max);
        if let Some(job) = self.queue.back_mut() {
            job.own = true;
        }
    }

    /// Reads entries only to verify them, and marks those that fail as damaged.
    pub(super) fn begin_check(&mut self, stream: StreamSlot, first: u64, last: u64, kind: DamageKind) {
        self.begin(0, stream, first, last, u32::MAX);
        if let Some(job) = self.queue.back_mut() {
            job.check = Some(kind);
        }
    }

    /// Whether no read is in flight or queued.
    pub(super) fn is_idle(&self) -> bool {
        self.reads_in_flight == 0 && self.queue.is_empty()
    }

    /// Whether the result of an internal read is waiting.
    pub(super) fn has_own(&self) -> bool {
        self.own_done.is_some()
    }

    pub(super) fn take_own(&mut self) -> Option<OwnDone> {
        self.own_done.take()
    }

    pub(super) fn take_done(&mut self) -> Option<ReadDone> {
        self.done.pop_front()
    }

    /// Moves waiting jobs to free slots.
    fn assign_slots(&mut self) {
        while !self.queue.is_empty() {
            let free = match self.jobs.iter().position(Option::is_none) {
                Some(free) => free,
                None if self.jobs.len() < JOBS_MAX => {
                    self.jobs.push(None);
                    self.jobs.len() - 1
                }
                None => return,
            };
            self.jobs[free] = self.queue.pop_front();
        }
    }

    fn finish(&mut self, job: ReadJob) {
        let result = match job.error {
            // Newly found damage takes priority over the entries read before it.
            Some(error) => match error {
                ReadError::NotFound { .. } | ReadError::Damaged { .. } if !job.entries.is_empty() => {
                    Ok(job.entries)
                }
                error => Err(error),
            },
            None => Ok(job.entries),
        };
        if job.check.is_some() {
            return;
        }
        if job.own {
            self.own_done = Some(result);
        } else {
            self.done.push_back(ReadDone { token: job.token, result });
        }
    }
}

impl ReadJob {
    fn fail(&mut self, error: ReadError) {
        self.error.get_or_insert(error);
        self.ended = true;
    }

    fn take(&mut self, record: &Record<'_>) {
        if self.check.is_some() {
            return self.pass();
        }
        let header =
            EntryHeader { index: record.header.index, tag: record.header.tag, note: record.header.note };
        self.entries.push((header, record.payload.to_vec()));
        self.bytes += record.payload.len() as u64;
        self.next += 1;
        self.plan = self.plan.max(self.next);
        if self.next > self.last || self.bytes >= self.bytes_max {
            self.ended = true;
        }
    }

    /// Moves past an entry without returning it.
    fn pass(&mut self) {
        self.next += 1;
        self.plan = self.plan.max(self.next);
        self.ended |= self.next > self.last;
    }

    /// Whether this payload would exceed `bytes_max`.
    fn over(&self, payload_bytes: usize) -> bool {
        !self.entries.is_empty() && self.bytes + payload_bytes as u64 > self.bytes_max
    }
}

impl<D: Disk> Wal<D> {
    /// Advances all reads as far as possible.
    pub(super) fn step_reads(&mut self) {
        if !self.reader.has_work {
            return;
        }
        self.reader.has_work = false;
        self.reader.assign_slots();
        for slot in 0..self.reader.jobs.len() {
            let Some(mut job) = self.reader.jobs[slot].take() else { continue };
            self.step_job(slot, &mut job);
            if job.ended && job.pending == 0 {
                for window in job.windows.drain(..) {
                    if let Some(Ok((buffer, _))) = window.arrived {
                        self.disk.recycle(buffer);
                    }
                }
                self.reader.finish(job);
                self.news = true;
                self.reader.has_work |= !self.reader.queue.is_empty();
            } else {
                self.reader.jobs[slot] = Some(job);
            }
        }
    }

    fn step_job(&mut self, slot: usize, job: &mut ReadJob) {
        while !job.ended {
            if job.windows.front().is_some_and(|w| w.arrived.is_some()) {
                if let Some(window) = job.windows.pop_front() {
                    self.consume(slot, job, window);
                }
                continue;
            }
            if job.stale && job.windows.is_empty() {
                (job.stale, job.plan) = (false, job.next);
            }
            if job.windows.is_empty() && self.take_from_memory(job) {
                continue;
            }
            break;
        }
        while !job.ended && !job.stale && job.windows.len() < WINDOWS_MAX && self.plan_window(slot, job) {}
        // The entries may be in a batch in flight. Its completion wakes the reads, unless the write failed.
        if let (Health::Poisoned(error), true) = (&self.health, job.windows.is_empty()) {
            job.fail(ReadError::Disk(error.clone()));
        }
    }

    /// Takes the next entry from an in-memory batch, if possible. Ends the job if the entry does not exist.
    fn take_from_memory(&mut self, job: &mut ReadJob) -> bool {
        let lsn = match self.place_of(job.stream, job.next) {
            Place::At(lsn) => lsn,
            Place::Damaged if job.check.is_some() => {
                job.pass();
                return true;
            }
            Place::Damaged => {
                let stream = self.index.stream(job.stream).id.0;
                job.fail(ReadError::Damaged { stream, index: job.next });
                return true;
            }
            Place::Nowhere => {
                job.fail(ReadError::NotFound { index: job.next });
                return true;
            }
        };
        let batches = self.closed.iter().chain(self.open.as_ref());
        let bytes = match batches.filter_map(|b| b.bytes_at(lsn)).next() {
            Some(bytes) => bytes,
            None => match self.batch_bytes_at(lsn) {
                BatchBytes::InMemory(bytes) => bytes,
                BatchBytes::OnDisk | BatchBytes::InFlight => return false,
            },
        };
        match decode_record(bytes, Some(lsn)) {
            Ok(record) if job.over(record.payload.len()) => job.ended = true,
            Ok(record) => job.take(&record),
            Err(fault) => unreachable!("record at {lsn} in memory: {fault:?}"),
        }
        true
    }

    /// Submits a read for the next entries that are on disk. Returns whether it did.
    fn plan_window(&mut self, slot: usize, job: &mut ReadJob) -> bool {
        let planned: u64 = job.windows.iter().map(|w| u64::from(w.len)).sum();
        let enough = !job.windows.is_empty() && (job.bytes + planned >= job.bytes_max || job.check.is_some());
        if job.plan > job.last || enough || self.reader.reads_in_flight >= self.options.reads_in_flight {
            // The next completion wakes the reads again.
            return false;
        }
        let stream = self.index.stream(job.stream);
        // Repairs are stored apart from their neighbours, so read such a stream entry by entry.
        let again = job.tried == Some(job.plan);
        let alone = again || self.losses.contains(job.stream);
        // A retry reads as little as possible, so that a neighbour's damage does not affect it.
        let guess = if again { 1 } else { RECORD_BYTES_GUESS };
        let Place::At(lsn) = self.place_of(job.stream, job.plan) else { return false };
        if lsn >= self.next_lsn || !matches!(self.batch_bytes_at(lsn), BatchBytes::OnDisk) {
            return false;
        }
        let Some(number) = self.segments.at(lsn) else { return false };
        let segment = self.segments.get(number);
        let offset = segment.offset(lsn);
        let file_offset = offset / BLOCK * BLOCK;
        let (first, mut last, mut end, mut previous) = (job.plan, job.plan, offset + guess, lsn);
        while last < job.last && !alone {
            let Some(next) = stream.lsn(last + 1) else { break };
            // In a relocated stream, the next entry may be anywhere.
            let same = next >= previous && next < segment.end;
            if !same || !matches!(self.batch_bytes_at(next), BatchBytes::OnDisk) {
                break;
            }
            let offset = segment.offset(next);
            if offset > end + WINDOW_GAP_MAX || offset + RECORD_BYTES_GUESS > file_offset + WINDOW_BYTES_MAX {
                break;
            }
            last += 1;
            previous = next;
            end = offset + RECORD_BYTES_GUESS;
        }
        let written = segment.offset(segment.end);
        let end = end.next_multiple_of(BLOCK).min(written);
        let window = Window {
            number: job.next_window,
            first,
            last,
            segment_id: segment.segment_id,
            file_offset,
            lsn: Lsn(lsn.0 - (offset - file_offset)),
            len: (end - file_offset) as u32,
            arrived: None,
        };
        job.next_window += 1;
        job.plan = last + 1;
        self.submit_window(slot, job, &window);
        job.windows.push_back(window);
        true
    }

    fn submit_window(&mut self, slot: usize, job: &mut ReadJob, window: &Window) {
        let Some(segment) = self.segments.by_id(window.segment_id) else {
            unreachable!("a segment with readers is not given away: {:?}", window.segment_id)
        };
        segment.readers += 1;
        let file = segment.file;
        job.pending += 1;
        self.reader.reads_in_flight += 1;
        self.stats.reads += 1;
        let buffer = self.disk.buffer(window.len as usize);
        let number = (slot as u64) << WINDOW_BITS | (window.number & ((1 << WINDOW_BITS) - 1));
        let (offset, len) = (window.file_offset, window.len);
        self.disk.submit(token(CLASS_READ, number), Op::Read { file, offset, buffer, len });
    }

    pub(super) fn on_read(&mut self, number: u64, completion: Completion) {
        let (slot, window) = ((number >> WINDOW_BITS) as usize, number & ((1 << WINDOW_BITS) - 1));
        self.reader.reads_in_flight -= 1;
        self.reader.has_work = true;
        // The owner must call `submit` again to advance the reads.
        self.news = true;
        let Some(Some(job)) = self.reader.jobs.get_mut(slot) else { unreachable!("read {slot} has ended") };
        job.pending -= 1;
        let found = job.windows.iter_mut().find(|w| w.number & ((1 << WINDOW_BITS) - 1) == window);
        let Some(window) = found else { unreachable!("window {window} of read {slot} has ended") };
        window.arrived = Some(match (completion.result, completion.buffer) {
            (Ok(Done::Transferred(bytes)), Some(buffer)) => Ok((buffer, bytes)),
            (Err(error), buffer) => {
                if let Some(buffer) = buffer {
                    self.disk.recycle(buffer);
                }
                Err(error)
            }
            (done, _) => unreachable!("a read ended as {done:?}"),
        });
        let segment_id = window.segment_id;
        if let Some(segment) = self.segments.by_id(segment_id) {
            segment.readers -= 1;
        }
    }

    /// Decodes the entries of a completed window.
    fn consume(&mut self, slot: usize, job: &mut ReadJob, mut window: Window) {
        let (buffer, bytes) = match window.arrived.take() {
            Some(Ok(arrived)) => arrived,
            Some(Err(_)) if job.stale => return,
            Some(Err(error)) if error.is_unreadable() => {
                let kind = DamageKind::Unreadable;
                return self.retry_or_report(
                    job,
                    &window,
                    RecordDamage { kind, expected_crc: 0, found_crc: 0 },
                );
            }
            Some(Err(error)) => return job.fail(ReadError::Disk(error)),
            None => unreachable!("only windows that arrived are consumed"),
        };
        if job.stale {
            return self.disk.recycle(buffer);
        }
        let (mut again, mut bad) = (None, None);
        {
            let data = &buffer.as_slice()[..bytes.min(window.len) as usize];
            while !job.ended && job.next <= window.last {
                match self.entry_in(job, &window, data) {
                    Ok(record) if job.over(record.payload.len()) => job.ended = true,
                    Ok(record) => job.take(&record),
                    Err(EntryFault::Longer(len)) if bytes == window.len => {
                        again = Some(len);
                        break;
                    }
                    // The file ends before the record does.
                    Err(EntryFault::Longer(_)) => {
                        bad =
                            Some(RecordDamage { kind: DamageKind::LostWrite, expected_crc: 0, found_crc: 0 });
                        break;
                    }
                    Err(EntryFault::Moved) => {
                        job.stale = true;
                        break;
                    }
                    Err(EntryFault::Damaged(found)) => {
                        bad = Some(found);
                        break;
                    }
                    Err(EntryFault::Error(error)) => job.fail(error),
                }
            }
        }
        self.disk.recycle(buffer);
        if let Some(bad) = bad {
            return self.retry_or_report(job, &window, bad);
        }
        if let Some(len) = again {
            // A record extends past the window, so reread with a longer one.
            window.first = job.next;
            window.len = len;
            self.submit_window(slot, job, &window);
            job.windows.push_front(window);
        }
    }

    /// Rereads the job's next entry on its own after a first failure, and reports it as damaged after a
    /// second.
    fn retry_or_report(&mut self, job: &mut ReadJob, window: &Window, bad: RecordDamage) {
        job.stale = true;
        if job.tried != Some(job.next) {
            job.tried = Some(job.next);
            self.stats.reads_repeated += 1;
            return;
        }
        let Place::At(lsn) = self.place_of(job.stream, job.next) else { return };
        let Some(offset) = self.segments.at(lsn).map(|n| self.segments.get(n).offset(lsn)) else { return };
        let RecordDamage { kind, expected_crc, found_crc } = bad;
        // The scrubber has seen the whole batch.
        let kind = job.check.filter(|_| kind == DamageKind::Checksum).unwrap_or(kind);
        let segment = window.segment_id.file_name();
        let place = Damage {
            segment: segment.clone(),
            offset,
            bytes: RECORD_ALIGN as u64,
            kind,
            expected_crc,
            found_crc,
            entries: Vec::new(),
            states: Vec::new(),
            is_exact: true,
        };
        self.lose_entry(job.stream, job.next, place);
        if job.check.is_some() {
            job.pass();
        } else {
            self.scrub.prioritise(window.segment_id);
            job.fail(ReadError::Corrupt { kind, segment, offset, expected_crc, found_crc });
        }
    }

    /// The next entry of a job, in a window's bytes.
    fn entry_in<'a>(&self, job: &ReadJob, window: &Window, data: &'a [u8]) -> Result<Record<'a>, EntryFault> {
        let stream = self.index.stream(job.stream);
        let not_found = EntryFault::Error(ReadError::NotFound { index: job.next });
        let Place::At(lsn) = self.place_of(job.stream, job.next) else { return Err(not_found) };
        let written = match self.segments.at(lsn).map(|n| self.segments.get(n)) {
            Some(segment) if segment.segment_id == window.segment_id && lsn >= window.lsn => segment,
            // The entry was replaced or rewritten while it was read: it is somewhere else now.
            _ => return Err(EntryFault::Moved),
        };
        let at = lsn.since(window.lsn) as usize;
        if at >= window.len as usize {
            return Err(EntryFault::Moved);
        }
        let limit = written.offset(written.end) - window.file_offset;
        let corrupt = |expected_crc, found_crc| {
            let kind = kind_at(data, at, window);
            EntryFault::Damaged(RecordDamage { kind, expected_crc, found_crc })
        };
        match decode_record(data.get(at..).unwrap_or(&[]), Some(lsn)) {
            Ok(record) => {
                let wrong =
                    !matches!(record.header.kind, Kind::Entry | Kind::Repair | Kind::Copy | Kind::Moved)
                        || record.header.stream != stream.id.0
                        || record.header.index != job.next;
                if wrong { Err(corrupt(0, 0)) } else { Ok(record) }
            }
            Err(RecordFault::Short { bytes }) => {
                let len = ((at + bytes) as u64).next_multiple_of(BLOCK);
                // A length past the written part of the segment is damage too. A short read is a disk
                // failure.
                let short = data.len() < window.len as usize;
                if !short && (len > limit || len <= u64::from(window.len)) {
                    Err(corrupt(0, 0))
                } else {
                    Err(EntryFault::Longer(len as u32))
                }
            }
            Err(RecordFault::Crc { stored, computed }) => Err(corrupt(stored, computed)),
            Err(RecordFault::Kind(_)) => Err(corrupt(0, 0)),
        }
    }

    /// Wakes the reads after a write completes, because its entries are now readable.
    pub(super) fn wake_reads(&mut self) {
        self.reader.has_work |= self.reader.jobs.iter().any(Option::is_some) || !self.reader.queue.is_empty();
    }
}

/// Classifies the block in which a damaged record starts.
fn kind_at(data: &[u8], at: usize, window: &Window) -> DamageKind {
    let block = at / BLOCK as usize * BLOCK as usize;
    let Some(bytes) = data.get(block..block + BLOCK as usize) else { return DamageKind::Checksum };
    match BatchHeader::decode(bytes).filter(|header| header.check_header(bytes).is_ok()) {
        Some(header) if header.segment_id != window.segment_id => DamageKind::Recycled,
        Some(header) if header.lsn != window.lsn.plus(block as u64) => DamageKind::Misdirected,
        Some(_) => DamageKind::Checksum,
        None => classify_block(bytes),
    }
}

/// What is wrong with a record.
struct RecordDamage {
    kind: DamageKind,
    expected_crc: u32,
    found_crc: u32,
}

enum EntryFault {
    /// The record extends past the window, which must grow to this length.
    Longer(u32),
    /// The entry is not where it was when the window was planned.
    Moved,
    Damaged(RecordDamage),
    Error(ReadError),
}
