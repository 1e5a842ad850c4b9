//! Group commit: submits batches and segment headers, and acknowledges them in log order.

use super::batch::Batch;
use super::{
    CLASS_MARK, CLASS_OPEN, CLASS_READ, CLASS_SCRUB, CLASS_SPACE, CLASS_WRITE, Health, StreamSlot, TOKEN_WAL,
    Ticket, Wal, token, token_parts,
};
use crate::buffer::Buffer;
use crate::buggify::{Buggify, CUT_BATCH};
use crate::disk::{Completion, Disk, DiskError, FileId, Op};
use crate::format::{
    BATCH_HEADER_BYTES, BLOCK, BatchHeader, Kind, Lsn, RECORD_OVERHEAD_MAX, RecordHeader, SegmentHeader,
    SegmentId, decode_record, digest_append,
};
use crate::mutant;

/// How long the log waits before it repeats a write that found the disk full.
pub(super) const RETRY_NANOS: u64 = 100_000_000;
/// A batch of this size wastes little by its padding.
const PACKED_BYTES: usize = 4 * BLOCK as usize;
/// How long a full log lets a smaller batch wait for the copies of reclaim.
const PACKING_NANOS_MAX: u64 = 50_000_000;
/// Limits on injected batch cuts: the maximum queued batches, and the minimum room left for entries.
const CUT_BATCHES_MAX: usize = 8;
const CUT_ROOM_BYTES: u64 = 64 * BLOCK;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteKind {
    Header,
    /// The end of a segment, which holds its last batch's directory.
    Seal,
    Batch {
        ticket: Ticket,
        end: Lsn,
        appended: u32,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteState {
    InFlight,
    Done,
    /// The disk was full. The same bytes will be retried at the same offset.
    Repeat,
}

/// A write that is in flight, or complete but waiting for an earlier one.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    what: WriteKind,
    state: WriteState,
    file: FileId,
    offset: u64,
    len: u32,
    lsn: Lsn,
    /// Present only while the write waits for a retry.
    buffer: Option<Buffer>,
    repeated: bool,
    submitted_nanos: u64,
    pub(super) first_submitted_nanos: u64,
}

impl PendingWrite {
    pub(super) fn is_done(&self) -> bool {
        self.state == WriteState::Done
    }
}

impl<D: Disk> Wal<D> {
    /// Like [`Wal::oldest_write_nanos`], but a write that has found the disk full counts from its latest attempt.
    #[doc(hidden)]
    pub fn oldest_attempt_nanos(&self) -> Option<u64> {
        let write = self.writes.iter().find(|write| write.state == WriteState::InFlight);
        write.map(|write| write.submitted_nanos).into_iter().chain(self.marks.in_flight_since()).min()
    }

    /// Whether fault injection closes the open batch early. That needs room, because each batch starts a new
    /// block.
    #[inline(always)]
    pub(super) fn is_cut_here(&mut self) -> bool {
        let strikes = cfg!(feature = "fault-points") && self.disk.strikes(CUT_BATCH);
        if !strikes || self.closed.len() >= CUT_BATCHES_MAX {
            return false;
        }
        let has_room = self.entry_room >= CUT_ROOM_BYTES;
        if has_room {
            self.count_cut();
        }
        has_room
    }

    /// Charges the extra block that an early cut may waste.
    fn count_cut(&mut self) {
        let rooms =
            [&mut self.entry_room, &mut self.append_room, &mut self.reserve_room, &mut self.reclaim.room];
        rooms.into_iter().for_each(|room| *room = room.saturating_sub(BLOCK));
    }

    /// Closes the open batch early, and opens one with room for this payload.
    pub(super) fn cut_batch(&mut self, payload_bytes: usize) {
        self.count_cut();
        self.next_batch(payload_bytes, 0);
    }

    /// Closes the open batch, and opens one with room for this payload, and for `least_bytes` in all.
    #[cold]
    pub(super) fn next_batch(&mut self, payload_bytes: usize, least_bytes: usize) {
        if let Some(batch) = self.open.take() {
            self.stats.batches_full += 1;
            self.closed_bytes += batch.len as u64;
            self.closed.push_back(batch);
        }
        let lsn = self.closed.back().map_or(self.next_lsn, Batch::end);
        let (previous, long) = (self.previous_batch.replace(lsn), self.long_batch_bytes(payload_bytes));
        // The previous batch's directory is now complete. Store it here, out of reach of damage to that
        // batch.
        let directory = if previous.is_some() { self.directory.finish() } else { &[] };
        let need = BATCH_HEADER_BYTES + directory.len() + payload_bytes + 2 * RECORD_OVERHEAD_MAX;
        let wanted = long.max(least_bytes).max(self.options.batch_bytes_max as usize);
        let limit = need.max(wanted).min(self.segments.batch_bytes_max());
        assert!(need <= limit, "a record of {payload_bytes} bytes was admitted and fits into no segment");
        let buffer = self.disk.buffer(limit);
        let mut batch = Batch::new(buffer, limit, lsn, self.next_ticket);
        (batch.states, batch.replaced) = (self.states, self.replaced);
        batch.wanted_len = long.saturating_sub(payload_bytes + RECORD_OVERHEAD_MAX);
        let index = previous.map_or(0, |p| lsn.since(p));
        batch.put(
            &RecordHeader { kind: Kind::Directory, stream: 0, index, tag: 0, note: 0 },
            directory,
            None,
        );
        self.directory.clear();
        let bytes = batch.len as u64;
        self.entry_room = self.entry_room.saturating_sub(bytes);
        self.append_room = self.append_room.saturating_sub(bytes);
        self.reserve_room = self.reserve_room.saturating_sub(bytes);
        self.open = Some(batch);
        self.next_ticket.0 += 1;
    }

    /// Submits batches while fewer than `writes_in_flight` are in flight; otherwise the open batch keeps
    /// growing, as one that lingers does. Call it once per turn, after the appends. If it returns true, call [`Wal::poll`] before
    /// sleeping, because the disk does not signal a completion twice.
    pub fn submit(&mut self, now_nanos: u64) -> bool {
        if matches!(self.health, Health::Poisoned(_)) {
            return self.news;
        }
        self.repeat_writes(now_nanos);
        if self.has_unwritten_verdicts() {
            self.write_verdicts();
        }
        self.maybe_reclaim(now_nanos);
        self.copy_states();
        self.submit_batches(now_nanos);
        self.maybe_mark(now_nanos);
        self.maybe_prepare(now_nanos);
        self.step_reads();
        self.maybe_scrub(now_nanos);
        self.update_room();
        let mut completions = std::mem::take(&mut self.completions);
        self.disk.poll(&mut completions);
        self.completions = completions;
        self.handle_completions(now_nanos);
        self.news
    }

    /// Whether the owner should call [`Wal::submit`] in the middle of a long turn: enough data is ready for a
    /// write, and the disk is either idle or the bottleneck.
    #[inline]
    pub fn wants_submit(&self) -> bool {
        let Some(open) = &self.open else { return false };
        self.batches_in_flight < self.options.writes_in_flight
            && self.pace.is_worth_a_write(open.len as u64, open.records, self.batches_in_flight)
            && !self.is_filling(open)
            && self.sharing.due_nanos.is_none()
    }

    /// Collects disk completions and submits full batches. Returns whether [`Wal::durable`] advanced, a read
    /// or an owner's operation completed, or the health changed. Call [`Wal::submit`] afterwards. While the
    /// log is out of space, call both at least every 100 ms.
    pub fn poll(&mut self, now_nanos: u64) -> bool {
        let mut completions = std::mem::take(&mut self.completions);
        self.disk.poll(&mut completions);
        self.completions = completions;
        self.handle_completions(now_nanos);
        self.submit_full(now_nanos);
        std::mem::take(&mut self.news)
    }

    /// Like [`Wal::poll`], but blocks for a completion if there is nothing to report and operations are in
    /// flight. It reads the clock after waiting, so that latencies include the wait. For programs without an
    /// event loop, such as benchmarks and tools; never call it from a running core.
    pub fn wait(&mut self, now_nanos: impl FnOnce() -> u64) -> bool {
        if !self.news {
            self.wait_for_disk();
            let now_nanos = now_nanos();
            self.handle_completions(now_nanos);
            self.submit_full(now_nanos);
        }
        std::mem::take(&mut self.news)
    }

    /// Submits full batches, which need not wait for the end of the owner's turn.
    fn submit_full(&mut self, now_nanos: u64) {
        if self.closed.is_empty() || matches!(self.health, Health::Poisoned(_)) {
            return;
        }
        let closed = self.closed.len();
        self.submit_batches_while(now_nanos, |log| !log.closed.is_empty());
        if self.closed.len() < closed {
            let mut completions = std::mem::take(&mut self.completions);
            self.disk.poll(&mut completions);
            self.completions = completions;
            self.handle_completions(now_nanos);
        }
    }

    pub(super) fn submit_batches(&mut self, now_nanos: u64) {
        self.sharing.due_nanos = None;
        self.submit_batches_while(now_nanos, |_| true);
    }

    fn submit_batches_while(&mut self, now_nanos: u64, wanted: impl Fn(&Wal<D>) -> bool) {
        while wanted(self)
            && self.retry_at.is_none()
            && self.batches_in_flight < self.options.writes_in_flight
        {
            if self.closed.is_empty() && self.awaits_turn(now_nanos) {
                return;
            }
            let Some(batch) = self.closed.front().or(self.open.as_ref()) else { return };
            if self.closed.is_empty() && self.worth_waiting(batch, now_nanos) {
                return;
            }
            let padded = batch.padded();
            if self.segments.active_room() < padded && !self.rotate(now_nanos) {
                return;
            }
            let batch = match self.closed.pop_front() {
                Some(batch) => {
                    self.closed_bytes -= batch.len as u64;
                    batch
                }
                None => match self.open.take() {
                    Some(batch) => batch,
                    None => return,
                },
            };
            self.submit_batch(batch, now_nanos);
        }
    }

    /// Whether to let a small open batch grow. Its acknowledgement has to wait for earlier writes anyway, or the log cannot
    /// afford its padding.
    fn worth_waiting(&self, open: &Batch, now_nanos: u64) -> bool {
        let (bytes, waited) = (open.len, now_nanos.saturating_sub(self.last_submit_nanos));
        let is_small = bytes < self.options.batch_bytes_min as usize || self.is_filling(open);
        (self.batches_in_flight > 0 && is_small && waited < self.mean_write_nanos / 2)
            || (self.awaits_copies() && bytes < PACKED_BYTES && waited < PACKING_NANOS_MAX)
    }

    /// Starts the next segment. Its header is written like a batch, and nothing after it is acknowledged
    /// first.
    pub(super) fn rotate(&mut self, now_nanos: u64) -> bool {
        let Some(prepared) = self.segments.take_prepared() else { return false };
        self.seal_segment(now_nanos);
        let predecessor = self.segments.last_id();
        let mut header = SegmentHeader {
            log_id: self.log_id,
            segment_id: prepared.segment_id,
            segment_bytes: prepared.bytes,
            start: self.next_lsn,
            predecessor,
            previous_crc: self.chain,
            durable_end: self.durable_end,
            first_live: self.segments.first_id().unwrap_or(prepared.segment_id),
            trim: self.reclaim.trimmed_at,
            crc: 0,
        };
        let mut buffer = self.disk.buffer(BLOCK as usize);
        header.crc = header.encode(buffer.as_mut_slice());
        self.chain = header.crc;
        let (file, lsn) = (prepared.file, self.next_lsn);
        self.segments.start(prepared, header);
        self.submit_write(WriteKind::Header, file, 0, BLOCK as u32, lsn, buffer, now_nanos);
        self.copy_states_from(StreamSlot(0));
        true
    }

    /// Ends a full segment with its last batch's directory. The next segment's first batch holds a second
    /// copy.
    fn seal_segment(&mut self, now_nanos: u64) {
        let (true, Some(next)) = (self.segments.is_active(), self.closed.front().or(self.open.as_ref()))
        else {
            return;
        };
        // The seal has the next batch's position, so that batch's directory record is valid here unchanged.
        let Some(last) = self.segments.last() else { return };
        let Ok(directory) = decode_record(&next.buffer.as_slice()[BATCH_HEADER_BYTES..next.len], None) else {
            unreachable!("the first record of a batch is its directory")
        };
        let len = BATCH_HEADER_BYTES + directory.bytes;
        let padded = (len as u64).next_multiple_of(BLOCK);
        let (file, offset) = (last.file, last.offset(last.end));
        assert!(offset + padded <= last.bytes, "no room for the seal at {offset} of {}", last.bytes);
        let mut buffer = self.disk.buffer(padded as usize);
        let header = BatchHeader {
            segment_id: last.segment_id,
            lsn: self.next_lsn,
            durable_end: self.durable_end,
            previous_crc: self.chain,
            states: next.states,
            replaced: next.replaced,
            ..BatchHeader::default()
        };
        put_seal(header, &next.buffer.as_slice()[BATCH_HEADER_BYTES..len], buffer.as_mut_slice());
        self.segments.note_seal();
        self.submit_write(WriteKind::Seal, file, offset, padded as u32, self.next_lsn, buffer, now_nanos);
    }

    fn submit_batch(&mut self, mut batch: Batch, now_nanos: u64) {
        assert_eq!(batch.lsn, self.next_lsn, "batches are submitted in the order of the log");
        assert!(
            batch.ticket > self.durable,
            "{:?} is submitted after {:?} became durable",
            batch.ticket,
            self.durable
        );
        let padded = batch.padded();
        let (file, segment_id, offset): (FileId, SegmentId, u64) = self.segments.place(padded);
        self.segments.count_entries(batch.entries, batch.dead, batch.live_bytes);
        let header = BatchHeader {
            length: batch.len as u32,
            segment_id,
            lsn: batch.lsn,
            durable_end: self.durable_end,
            previous_crc: self.chain,
            records: batch.records,
            states: batch.states,
            replaced: batch.replaced,
            digest: batch.digest,
            seal: false,
            crc: 0,
        };
        let len = batch.len;
        let bytes = batch.buffer.as_mut_slice();
        bytes[len..padded as usize].fill(0);
        self.chain = header.seal(bytes);
        self.next_lsn = batch.end();
        let what = WriteKind::Batch { ticket: batch.ticket, end: batch.end(), appended: batch.appended() };
        self.sharing.on_submitted(batch.appended(), self.last_submit_nanos, now_nanos);
        self.batches_in_flight += 1;
        self.bytes_in_flight += padded;
        self.pace.on_submitted(padded, self.bytes_in_flight + self.closed_bytes);
        self.last_submit_nanos = now_nanos;
        self.submit_write(what, file, offset, padded as u32, batch.lsn, batch.buffer, now_nanos);
    }

    #[allow(clippy::too_many_arguments)]
    fn submit_write(
        &mut self,
        what: WriteKind,
        file: FileId,
        offset: u64,
        len: u32,
        lsn: Lsn,
        buffer: Buffer,
        now: u64,
    ) {
        let number = self.first_write_number + self.writes.len() as u64;
        self.writes.push_back(PendingWrite {
            what,
            state: WriteState::InFlight,
            file,
            offset,
            len,
            lsn,
            buffer: None,
            repeated: false,
            submitted_nanos: now,
            first_submitted_nanos: now,
        });
        self.disk.submit(token(CLASS_WRITE, number), Op::Write { file, offset, buffer, len, durable: true });
    }

    fn repeat_writes(&mut self, now_nanos: u64) {
        if self.retry_at.is_none_or(|at| now_nanos < at) {
            return;
        }
        // Until all have succeeded no new batch is submitted.
        self.retry_at = Some(now_nanos.saturating_add(RETRY_NANOS));
        for (number, write) in (self.first_write_number..).zip(self.writes.iter_mut()) {
            if write.state != WriteState::Repeat {
                continue;
            }
            let Some(buffer) = write.buffer.take() else { continue };
            write.state = WriteState::InFlight;
            write.repeated = true;
            write.submitted_nanos = now_nanos;
            self.stats.writes_repeated += 1;
            let PendingWrite { file, offset, len, .. } = *write;
            self.disk
                .submit(token(CLASS_WRITE, number), Op::Write { file, offset, buffer, len, durable: true });
        }
    }

    pub(super) fn handle_completions(&mut self, now_nanos: u64) {
        let mut completions = std::mem::take(&mut self.completions);
        for completion in completions.drain(..) {
            if completion.token.0 & TOKEN_WAL == 0 {
                self.others.push_back(completion);
                self.news = true;
                continue;
            }
            match token_parts(completion.token) {
                (CLASS_WRITE, number) => self.on_written(number, completion, now_nanos),
                (CLASS_READ, number) => self.on_read(number, completion),
                (CLASS_SPACE, number) => self.on_space(number, completion, now_nanos),
                (CLASS_SCRUB, 0) => self.on_scrubbed(completion, now_nanos),
                (CLASS_SCRUB, _) => self.on_part(completion, now_nanos),
                (CLASS_MARK, _) => self.on_marked(completion, now_nanos),
                (CLASS_OPEN, _) | (_, _) => {
                    if let Some(buffer) = completion.buffer {
                        self.disk.recycle(buffer);
                    }
                }
            }
        }
        self.completions = completions;
        self.advance();
        let reads = self.stats.reads;
        self.step_reads();
        // New reads reach the disk only with `submit` or `poll`, so the owner must not sleep.
        self.news |= self.stats.reads != reads;
    }

    fn on_written(&mut self, number: u64, completion: Completion, now_nanos: u64) {
        let place = number.checked_sub(self.first_write_number).and_then(|n| usize::try_from(n).ok());
        let Some(write) = place.and_then(|p| self.writes.get_mut(p)) else {
            unreachable!("write {number} completed, the oldest in flight is {}", self.first_write_number)
        };
        let (what, len, offset) = (write.what, write.len, write.offset);
        match completion.written(offset, len) {
            Ok(()) => {
                write.state = WriteState::Done;
                let nanos = now_nanos.saturating_sub(write.submitted_nanos);
                self.stats.writes += 1;
                self.stats.write_bytes += u64::from(len);
                self.stats.write_nanos += nanos;
                self.write_latency.record(nanos);
                // A moving average over about sixteen writes.
                self.mean_write_nanos = self.mean_write_nanos - self.mean_write_nanos / 16 + nanos / 16;
                self.last_write_nanos = Some(now_nanos);
                if let WriteKind::Batch { appended, .. } = what {
                    self.sharing.on_written(appended, self.open.as_ref().map_or(0, Batch::appended));
                    self.sharing.measure(nanos, len, 0);
                    self.batches_in_flight -= 1;
                    self.bytes_in_flight -= u64::from(len);
                    let (in_flight, may_be) = (self.batches_in_flight, self.options.writes_in_flight);
                    self.pace.on_written(nanos, in_flight, may_be, now_nanos);
                }
                if let Some(buffer) = completion.buffer {
                    self.disk.recycle(buffer);
                }
                self.wake_reads();
            }
            Err(error) if error.is_out_of_space() || mutant::FAILED_WRITE_REPEATED.on() => {
                write.state = WriteState::Repeat;
                write.buffer = completion.buffer;
                self.retry_at = Some(now_nanos.saturating_add(RETRY_NANOS));
                self.set_health(Health::OutOfSpace);
            }
            Err(error) => self.poison(error),
        }
    }

    /// Acknowledges the contiguous prefix.
    fn advance(&mut self) {
        if matches!(self.health, Health::Poisoned(_)) {
            return;
        }
        while self.writes.front().is_some_and(PendingWrite::is_done) {
            let Some(write) = self.writes.pop_front() else { break };
            self.first_write_number += 1;
            match write.what {
                WriteKind::Batch { ticket, end, .. } => {
                    assert_eq!(write.lsn, self.durable_end, "batches become durable in order, without gaps");
                    self.durable = ticket;
                    self.durable_end = end;
                    self.news = true;
                }
                WriteKind::Header => self.segments.spares.extend(self.segments.held.drain(..)),
                WriteKind::Seal => {}
            }
        }
        if mutant::OLD_SEGMENT_UNSYNCED.on() {
            let newest = self.writes.back().map(|f| f.file);
            let done = self.writes.iter().filter(|f| Some(f.file) == newest).take_while(|f| f.is_done());
            for write in done {
                if let WriteKind::Batch { ticket, .. } = write.what {
                    self.durable = self.durable.max(ticket);
                }
            }
        }
        let unsettled = |f: &PendingWrite| {
            f.state == WriteState::Repeat || (f.repeated && f.state == WriteState::InFlight)
        };
        if self.retry_at.is_some() && !self.writes.iter().any(unsettled) {
            self.retry_at = None;
        }
        self.update_room();
    }

    /// Where the submitted bytes at `lsn` can be read.
    pub(super) fn batch_bytes_at(&self, lsn: Lsn) -> BatchBytes<'_> {
        let after = self.writes.partition_point(|f| f.lsn <= lsn);
        for write in self.writes.iter().take(after).rev() {
            let WriteKind::Batch { end, .. } = write.what else { continue };
            if lsn >= end {
                break;
            }
            return match (write.state, &write.buffer) {
                (WriteState::Done, _) => BatchBytes::OnDisk,
                (_, Some(buffer)) => BatchBytes::InMemory(
                    &buffer.as_slice()[lsn.since(write.lsn) as usize..write.len as usize],
                ),
                (_, None) => BatchBytes::InFlight,
            };
        }
        BatchBytes::OnDisk
    }

    pub(super) fn set_health(&mut self, health: Health) {
        if self.health == health || matches!(self.health, Health::Poisoned(_)) {
            return;
        }
        match &health {
            Health::Running => tracing::info!("the log accepts writes again"),
            Health::OutOfSpace => tracing::warn!(
                used_bytes = self.segments.used_bytes(),
                budget_bytes = self.segments.budget_bytes,
                "the log is out of space: writes wait, reads continue"
            ),
            Health::Poisoned(error) => {
                tracing::error!(%error, "the log is poisoned: no further writes will be acknowledged")
            }
        }
        self.health = health;
        self.news = true;
    }

    /// Stops all acknowledgements after a failed write or sync. The disk's contents are unknown, and a retry
    /// would prove nothing, because a failed fsync marks pages clean.
    pub(super) fn poison(&mut self, error: DiskError) {
        self.set_health(Health::Poisoned(error));
        (self.entry_room, self.append_room, self.reserve_room, self.reclaim.room) = (0, 0, 0, 0);
        self.news = true;
        self.wake_reads();
    }
}

/// Encodes a seal into `out` from a partial header and a directory record. Returns its padded size.
pub(super) fn put_seal(header: BatchHeader, record: &[u8], out: &mut [u8]) -> u32 {
    let length = BATCH_HEADER_BYTES + record.len();
    let padded = length.next_multiple_of(BLOCK as usize);
    out[BATCH_HEADER_BYTES..length].copy_from_slice(record);
    out[length..padded].fill(0);
    let record_crc = u32::from_le_bytes([0, 1, 2, 3].map(|n| record[n]));
    let digest = digest_append(0, record_crc);
    BatchHeader { length: length as u32, records: 1, digest, seal: true, ..header }.seal(out);
    padded as u32
}

/// Where the bytes of a submitted batch are.
pub(super) enum BatchBytes<'a> {
    /// Written, so they can be read from the disk.
    OnDisk,
    /// Waiting for a retry. The slice starts at the requested position.
    InMemory(&'a [u8]),
    /// Being written; the disk owns the buffer.
    InFlight,
}
