//! Scrubs and repairs metadata: segment headers, seals and marks.
//!
//! These hold no records, but recovery from later damage may need them, so they are rewritten in place. A
//! header gets its original bytes, a seal is rebuilt from the next segment, and a mark is replaced by the
//! next mark. A part that is damaged again is not repaired twice; the disk counts as failing instead.

use std::collections::BTreeSet;

use crate::buffer::Buffer;
use crate::disk::{Completion, Disk, DiskError, Done, FileId, Op};
use crate::format::{
    BATCH_HEADER_BYTES, BLOCK, BatchHeader, HeaderBlock, Kind, Lsn, MARK_SLOT_BYTES, Mark, MarkSlot,
    SegmentHeader, SegmentId, decode_record,
};
use crate::mutant;
use crate::wal::marks::mark_damage;
use crate::wal::space::{Seal, seal_bytes};
use crate::wal::writer::put_seal;
use crate::wal::{CLASS_SCRUB, Damage, DamageKind, Wal, token};

/// The maximum number of parts remembered as reported, and as repaired.
const PARTS_MAX: usize = 4096;
/// The token number of metadata reads and writes.
const TOKEN_NUMBER: u64 = 1;

/// One piece of metadata, one or a few blocks long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MetadataPart {
    Mark(u64),
    Header(SegmentId),
    Seal(SegmentId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairPhase {
    Check,
    Recheck,
    /// Reads the start of the next segment, from which a seal can be rebuilt.
    ReadSource,
    /// Writes the part.
    Write,
}

#[derive(Clone, Copy, Debug)]
struct RepairTask {
    part: MetadataPart,
    phase: RepairPhase,
    /// The chain's last checksum before the seal, if known.
    crc: Option<u32>,
    /// Number of the mark that a slot held when the read began.
    mark: Option<u64>,
    /// The segment that the operation in flight protects from being recycled.
    held: Option<SegmentId>,
}

/// The scrubber's state for metadata.
#[derive(Debug, Default)]
pub(super) struct MetadataRepair {
    task: Option<RepairTask>,
    /// The number of mark slots checked in this pass.
    pub(super) slots: u64,
    reported: BTreeSet<MetadataPart>,
    repaired: BTreeSet<MetadataPart>,
}

impl MetadataRepair {
    pub(super) fn is_busy(&self) -> bool {
        self.task.is_some()
    }

    pub(super) fn begin_check(&mut self, part: MetadataPart, crc: Option<u32>) {
        self.task = Some(RepairTask { part, phase: RepairPhase::Check, crc, mark: None, held: None });
    }
}

/// What was read.
enum Read<'a> {
    Bytes(&'a [u8]),
    Unreadable,
}

/// The result of checking a part.
enum CheckResult {
    Intact,
    /// There is nothing to check it against.
    Inconclusive,
    /// The stored and computed checksums, where they are meaningful.
    Damaged(u32, u32),
}

impl<D: Disk> Wal<D> {
    /// Whether a durable seal may follow a segment's batches, which end at `end`.
    pub(super) fn has_seal_at(&self, segment_id: SegmentId, end: Lsn) -> bool {
        let Some((segment, Some(next))) = self.segments.with_next(segment_id) else { return false };
        // The seal is durable once a later batch is.
        segment.seal != Seal::Missing && segment.end == end && next.start < self.durable_end
    }

    /// Starts the next operation for the current part.
    pub(super) fn step_part(&mut self) {
        let Some(mut task) = self.scrub.metadata.task.take() else { return };
        let begun = match (task.phase, task.part) {
            (RepairPhase::Check | RepairPhase::Recheck, MetadataPart::Mark(slot)) => {
                task.mark = self.marks.in_slot(slot);
                let file = self.marks.file().filter(|_| task.mark.is_some());
                let read =
                    |file| self.scrub_read(TOKEN_NUMBER, file, slot * MARK_SLOT_BYTES, MARK_SLOT_BYTES);
                file.map(read).is_some()
            }
            (RepairPhase::Check | RepairPhase::Recheck, MetadataPart::Header(_)) => {
                self.read_part(&mut task, 0, BLOCK)
            }
            (RepairPhase::Check | RepairPhase::Recheck, MetadataPart::Seal(segment_id)) => {
                let segment = self.segments.by_id(segment_id);
                let place =
                    segment.map(|s| (s.offset(s.end), seal_bytes(s.bytes).min(s.bytes - s.offset(s.end))));
                place.is_some_and(|(offset, len)| len > 0 && self.read_part(&mut task, offset, len))
            }
            (RepairPhase::ReadSource, part) => self.read_source(&mut task, part),
            (RepairPhase::Write, part) => self.write_header(&mut task, part),
        };
        match begun {
            true => self.scrub.metadata.task = Some(task),
            // The part has been reclaimed, or its contents are unknown.
            false => self.finish_part(task.part),
        }
    }

    fn read_part(&mut self, task: &mut RepairTask, offset: u64, len: u64) -> bool {
        let (MetadataPart::Header(segment_id) | MetadataPart::Seal(segment_id)) = task.part else {
            return false;
        };
        let Some(file) = self.hold(task, segment_id) else { return false };
        self.scrub_read(TOKEN_NUMBER, file, offset, len);
        true
    }

    /// Returns a segment's file, and protects it from being recycled until the operation completes.
    fn hold(&mut self, task: &mut RepairTask, segment_id: SegmentId) -> Option<FileId> {
        let segment = self.segments.by_id(segment_id)?;
        segment.readers += 1;
        task.held = Some(segment_id);
        Some(segment.file)
    }

    /// Reads the header and first batch of the segment after the damaged seal.
    fn read_source(&mut self, task: &mut RepairTask, part: MetadataPart) -> bool {
        let MetadataPart::Seal(segment_id) = part else { return false };
        let Some((segment, Some(next))) = self.segments.with_next(segment_id) else { return false };
        let (next, len) = (next.segment_id, (BLOCK + seal_bytes(segment.bytes)).min(next.bytes));
        let Some(file) = self.hold(task, next) else { return false };
        self.scrub_read(TOKEN_NUMBER, file, 0, len);
        true
    }

    fn write_header(&mut self, task: &mut RepairTask, part: MetadataPart) -> bool {
        let MetadataPart::Header(segment_id) = part else { return false };
        let header = self.segments.by_id(segment_id).and_then(|segment| segment.header);
        let (Some(header), Some(file)) = (header, self.hold(task, segment_id)) else { return false };
        let mut buffer = self.disk.buffer(BLOCK as usize);
        header.encode(buffer.as_mut_slice());
        self.write_part(file, 0, BLOCK as u32, buffer);
        true
    }

    fn write_part(&mut self, file: FileId, offset: u64, len: u32, buffer: Buffer) {
        self.scrub.in_flight = Some(len.into());
        self.disk
            .submit(token(CLASS_SCRUB, TOKEN_NUMBER), Op::Write { file, offset, buffer, len, durable: true });
    }

    pub(in crate::wal) fn on_part(&mut self, completion: Completion, now_nanos: u64) {
        let len = self.throttle_scrub(now_nanos);
        let Some(mut task) = self.scrub.metadata.task.take() else { unreachable!("a read of no part ended") };
        if let Some(segment) = task.held.take().and_then(|held| self.segments.by_id(held)) {
            segment.readers -= 1;
        }
        match task.phase {
            RepairPhase::Check | RepairPhase::Recheck => self.on_checked(task, &completion),
            RepairPhase::ReadSource => self.on_source(task, &completion),
            RepairPhase::Write if mutant::SHORT_REPAIR_ACCEPTED.on() => {
                self.on_repaired(task.part, completion.result.map(drop))
            }
            RepairPhase::Write => self.on_repaired(task.part, completion.written(0, len as u32)),
        }
        if let Some(buffer) = completion.buffer {
            self.disk.recycle(buffer);
        }
    }

    fn on_checked(&mut self, task: RepairTask, completion: &Completion) {
        let read = match (&completion.result, &completion.buffer) {
            (Ok(Done::Transferred(bytes)), Some(buffer)) => {
                Read::Bytes(&buffer.as_slice()[..*bytes as usize])
            }
            (Err(error), _) if error.is_unreadable() => Read::Unreadable,
            (result, _) => {
                tracing::warn!(?result, "the scrubber cannot read a part of the log");
                return self.finish_part(task.part);
            }
        };
        let result = match task.part {
            MetadataPart::Mark(slot) => self.check_mark(slot, task.mark, &read),
            MetadataPart::Header(segment_id) => self.check_header(segment_id, &read),
            MetadataPart::Seal(segment_id) => self.check_seal(segment_id, &read),
        };
        let CheckResult::Damaged(expected_crc, found_crc) = result else {
            if let (CheckResult::Intact, MetadataPart::Seal(segment_id)) = (result, task.part)
                && let Some(segment) = self.segments.by_id(segment_id)
            {
                segment.seal = Seal::Written;
            }
            return self.finish_part(task.part);
        };
        if task.phase == RepairPhase::Check {
            // The error may be transient, so read again.
            self.scrub.metadata.task = Some(RepairTask { phase: RepairPhase::Recheck, ..task });
            return;
        }
        let repairs = self.report_part(task.part, expected_crc, found_crc);
        match task.part {
            MetadataPart::Mark(slot) if repairs => {
                self.marks.replace(slot);
                self.note_repaired(task.part);
                self.finish_part(task.part);
            }
            MetadataPart::Header(_) if repairs => {
                self.scrub.metadata.task = Some(RepairTask { phase: RepairPhase::Write, ..task })
            }
            MetadataPart::Seal(_) if repairs => {
                self.scrub.metadata.task = Some(RepairTask { phase: RepairPhase::ReadSource, ..task })
            }
            part => self.finish_part(part),
        }
    }

    /// Reports a damaged part. Returns whether to repair it, which is false if it was repaired before.
    fn report_part(&mut self, part: MetadataPart, expected_crc: u32, found_crc: u32) -> bool {
        let (segment_id, kind) = match part {
            MetadataPart::Mark(_) => (SegmentId::NONE, DamageKind::Mark),
            MetadataPart::Header(segment_id) => (segment_id, DamageKind::Header),
            MetadataPart::Seal(segment_id) => (segment_id, DamageKind::Seal),
        };
        let mut place = mark_damage(0, (expected_crc, found_crc));
        match (part, self.segments.by_id(segment_id)) {
            (MetadataPart::Mark(slot), _) => place = mark_damage(slot, (expected_crc, found_crc)),
            (_, Some(segment)) => {
                let offset = if kind == DamageKind::Header { 0 } else { segment.offset(segment.end) };
                place = Damage { segment: segment_id.file_name(), offset, bytes: BLOCK, kind, ..place };
            }
            (_, None) => return false,
        }
        let metadata = &mut self.scrub.metadata;
        let came_back = metadata.repaired.contains(&part);
        let new = metadata.reported.len() < PARTS_MAX && metadata.reported.insert(part);
        if new {
            tracing::error!(
                damage = %place, came_back, disk = %self.disk.describe(), directory = %self.disk.root(),
                "the scrubber found damage; nothing is lost"
            );
            self.stats.scrub_damage += 1;
            self.report_place(place.clone());
        }
        if came_back {
            self.mark_disk_failing(&place);
        }
        !came_back && self.scrub.metadata.repaired.len() < PARTS_MAX
    }

    /// Rebuilds the seal from the start of the next segment, and writes it.
    fn on_source(&mut self, task: RepairTask, completion: &Completion) {
        let MetadataPart::Seal(segment_id) = task.part else { return };
        let source = match (&completion.result, &completion.buffer) {
            (Ok(Done::Transferred(bytes)), Some(buffer)) => &buffer.as_slice()[..*bytes as usize],
            _ => &[],
        };
        let durable_end = self.durable_end;
        let place = self
            .segments
            .by_id(segment_id)
            .map(|segment| (segment.offset(segment.end), segment.bytes, segment.end));
        let Some((offset, bytes, end)) = place else { return };
        let mut buffer = self.disk.buffer(seal_bytes(bytes) as usize);
        let len = match seal_of(source, segment_id, end, task.crc) {
            Some((header, record)) if record.len() + BATCH_HEADER_BYTES <= seal_bytes(bytes) as usize => {
                put_seal(BatchHeader { durable_end, ..header }, record, buffer.as_mut_slice())
            }
            _ => 0,
        };
        let mut task = RepairTask { phase: RepairPhase::Write, ..task };
        match self.hold(&mut task, segment_id) {
            Some(file) if len > 0 && offset + u64::from(len) <= bytes => {
                self.write_part(file, offset, len, buffer);
                self.scrub.metadata.task = Some(task);
            }
            held => {
                if let (Some(_), Some(segment)) = (held, self.segments.by_id(segment_id)) {
                    segment.readers -= 1;
                }
                self.disk.recycle(buffer);
            }
        }
    }

    fn on_repaired(&mut self, part: MetadataPart, written: Result<(), DiskError>) {
        match written {
            Ok(()) => {
                if let MetadataPart::Seal(segment_id) = part
                    && let Some(segment) = self.segments.by_id(segment_id)
                {
                    segment.seal = Seal::Written;
                }
                self.note_repaired(part);
            }
            // The next pass tries it again.
            Err(error) if error.is_out_of_space() => {}
            // No record depends on this part, so the log keeps running. Treat it as recurring damage.
            Err(error) => {
                tracing::error!(%error, "cannot rewrite a damaged segment header or seal");
                self.scrub.metadata.repaired.insert(part);
                self.report_part(part, 0, 0);
            }
        }
        self.finish_part(part);
    }

    fn note_repaired(&mut self, part: MetadataPart) {
        self.scrub.metadata.reported.remove(&part);
        self.scrub.metadata.repaired.insert(part);
        self.stats.scrub_mended += 1;
    }

    /// Finishes a part. After a header, the scrubber continues with the segment's batches.
    fn finish_part(&mut self, part: MetadataPart) {
        if let MetadataPart::Header(segment_id) = part {
            let header = self.segments.by_id(segment_id).and_then(|segment| segment.header);
            self.scrub.after = segment_id;
            self.begin_walk(segment_id, header.map(|header| header.crc));
        }
    }

    fn check_mark(&self, slot: u64, expected: Option<u64>, read: &Read<'_>) -> CheckResult {
        if expected.is_none() || self.marks.in_slot(slot) != expected {
            // It was written meanwhile.
            return CheckResult::Inconclusive;
        }
        match read {
            Read::Bytes(bytes) => match Mark::decode(bytes, slot) {
                // A dead process's newer mark may have landed after the open read the slot.
                MarkSlot::Mark(mark) if Some(mark.sequence) >= expected => CheckResult::Intact,
                _ => CheckResult::Damaged(0, 0),
            },
            Read::Unreadable => CheckResult::Damaged(0, 0),
        }
    }

    fn check_header(&mut self, segment_id: SegmentId, read: &Read<'_>) -> CheckResult {
        let known = self.segments.by_id(segment_id).and_then(|segment| segment.header);
        // A header that was already lost at open was reported then, and its contents are unknown.
        let Some(known) = known else { return CheckResult::Inconclusive };
        match read {
            Read::Bytes(bytes) => match SegmentHeader::decode(bytes) {
                HeaderBlock::Header(header) if header.crc == known.crc => CheckResult::Intact,
                HeaderBlock::Damaged { stored, computed } => CheckResult::Damaged(stored, computed),
                HeaderBlock::Header(header) => CheckResult::Damaged(known.crc, header.crc),
                _ => CheckResult::Damaged(known.crc, 0),
            },
            Read::Unreadable => CheckResult::Damaged(known.crc, 0),
        }
    }

    /// A seal from an earlier process counts as damaged only if traces of it remain, because that process may
    /// have stopped before writing it.
    fn check_seal(&mut self, segment_id: SegmentId, read: &Read<'_>) -> CheckResult {
        let Some(segment) = self.segments.by_id(segment_id) else { return CheckResult::Inconclusive };
        let Read::Bytes(bytes) = read else {
            return if segment.seal == Seal::Written {
                CheckResult::Damaged(0, 0)
            } else {
                CheckResult::Inconclusive
            };
        };
        if is_seal(bytes, segment_id, segment.end) {
            return CheckResult::Intact;
        }
        if segment.seal == Seal::Written || is_torn_seal(bytes, segment_id, segment.end) {
            let fault = BatchHeader::decode(bytes).and_then(|header| header.check(bytes).err());
            let (expected, found) = fault.map_or((0, 0), |fault| fault.checksums());
            return CheckResult::Damaged(expected, found);
        }
        segment.seal = Seal::Missing;
        CheckResult::Inconclusive
    }
}

/// Whether these bytes begin with the seal of a segment whose batches end at `end`.
fn is_seal(bytes: &[u8], segment_id: SegmentId, end: Lsn) -> bool {
    BatchHeader::decode(bytes).is_some_and(|header| {
        header.seal && header.segment_id == segment_id && header.lsn == end && header.check(bytes).is_ok()
    })
}

/// Whether these bytes are the remains of this segment's seal, as opposed to a truncated batch or a seal from
/// the file's previous use.
pub(in crate::wal) fn is_torn_seal(bytes: &[u8], segment_id: SegmentId, end: Lsn) -> bool {
    let word =
        |at: usize| bytes.get(at..at + 8).map(|word| u64::from_le_bytes(word.try_into().unwrap_or([0; 8])));
    let (names, stands) = (word(8) == Some(segment_id.0), word(16) == Some(end.0));
    let is_trace = match BatchHeader::decode(bytes) {
        Some(header) => header.seal && (names || stands),
        None => names && stands,
    };
    is_trace && !is_seal(bytes, segment_id, end)
}

/// Rebuilds a seal's header and directory record from `source`, the first bytes of the next segment.
fn seal_of(source: &[u8], segment_id: SegmentId, end: Lsn, crc: Option<u32>) -> Option<(BatchHeader, &[u8])> {
    let (block, batch) = source.split_at_checked(BLOCK as usize)?;
    let first = BatchHeader::decode(batch).filter(|first| first.lsn == end && !first.seal)?;
    first.check_header(batch).ok()?;
    let bytes = &batch[BATCH_HEADER_BYTES..];
    let record = decode_record(bytes, Some(end.plus(BATCH_HEADER_BYTES as u64))).ok()?;
    // A seal without a directory is useless.
    if record.header.kind != Kind::Directory || record.header.index == 0 {
        return None;
    }
    let linked = match SegmentHeader::decode(block) {
        HeaderBlock::Header(header) => Some(header.previous_crc),
        _ => None,
    };
    let header = BatchHeader {
        segment_id,
        lsn: end,
        previous_crc: crc.or(linked).unwrap_or(0),
        states: first.states,
        replaced: first.replaced,
        ..BatchHeader::default()
    };
    Some((header, &bytes[..record.bytes]))
}
