//! Marks record the durable end outside the segments, whenever the log goes idle and once a second. They let
//! the next open distinguish damage from a torn tail, and show the owner that the disk still completes
//! writes.

use super::blocking_io::{perform, read_past_errors, write_piece};
use super::writer::RETRY_NANOS;
use super::{CLASS_MARK, Damage, DamageKind, Health, OpenError, Wal, token};
use crate::disk::{Completion, Disk, DiskError, Done, FileId, Op, OpenMode};
use crate::format::{FORMAT_VERSION, Lsn, MARK_SLOT_BYTES, MARKS_FILE, Mark, MarkSlot, SegmentId};
use crate::mutant;

/// The log counts as idle after this long without a write.
const REST_NANOS: u64 = 2_000_000;
/// The maximum time between marks, which also probe the disk.
const PROBE_NANOS: u64 = 1_000_000_000;

/// The marks of a log.
#[derive(Debug)]
pub(super) struct Marks {
    file: Option<FileId>,
    /// The number of the newest mark, intact or not.
    sequence: u64,
    /// The durable end in the newest complete mark.
    marked: Lsn,
    /// When the last mark completed, or when the log opened.
    probed_nanos: u64,
    /// The mark in flight: its submit time, durable end and length.
    in_flight: Option<(u64, Lsn, u32)>,
    /// The number of the mark in each slot; `None` if it is unknown or being written.
    slots: [Option<u64>; 2],
    /// A slot found damaged. Marks are written without delay until it is replaced.
    damaged: Option<u64>,
    /// No mark is written before this time: the last one found no room.
    not_before: u64,
    /// The log resumed its last segment and has not written to it yet. See [`Marks::wait_for_batch`].
    waits: bool,
}

/// The contents of the slots at open.
#[derive(Debug, Default)]
pub(super) struct FoundMarks {
    pub(super) file: Option<FileId>,
    /// The newest of the valid ones.
    pub(super) newest: Option<Mark>,
    /// The number of each valid mark.
    pub(super) slots: [Option<u64>; 2],
    /// The highest `durable_end` of both.
    pub(super) durable_end: Lsn,
    /// Slots that are neither valid nor empty: either torn by a crash or damaged.
    pub(super) damaged: [bool; 2],
}

impl FoundMarks {
    /// The slots that are certainly damaged rather than torn. A crash tears at most one slot, and none if the
    /// log was closed cleanly and not reopened. Such a log ends where its mark says, in the same segment.
    pub(super) fn certain_damage(&self, end: Lsn, newest: SegmentId) -> impl Iterator<Item = Damage> {
        let ends_there = |mark: &Mark| {
            mark.closed
                && ((mark.durable_end, mark.segment_id) == (end, newest) || mutant::TORN_MARK_IS_DAMAGE.on())
        };
        let certain = self.damaged == [true; 2] || self.newest.as_ref().is_some_and(ends_there);
        let slots = (0..2).filter(move |&slot| certain && self.damaged[slot as usize]);
        slots.map(|slot| mark_damage(slot, (0, 0)))
    }
}

/// Describes a damaged slot, given the stored and computed checksums.
pub(super) fn mark_damage(slot: u64, (expected_crc, found_crc): (u32, u32)) -> Damage {
    Damage {
        segment: MARKS_FILE.to_owned(),
        offset: slot * MARK_SLOT_BYTES,
        bytes: MARK_SLOT_BYTES,
        kind: DamageKind::Mark,
        expected_crc,
        found_crc,
        entries: Vec::new(),
        states: Vec::new(),
        is_exact: true,
    }
}

impl Marks {
    pub(super) fn new(found: &FoundMarks, now_nanos: u64) -> Marks {
        let newest = found.newest.as_ref();
        // Continue from the newest valid mark, so that a damaged slot is written next.
        let sequence = newest.map_or(0, |mark| mark.sequence);
        let (marked, probed_nanos) = (found.durable_end, now_nanos);
        let (file, slots) = (found.file, found.slots);
        Marks {
            file,
            sequence,
            marked,
            probed_nanos,
            in_flight: None,
            slots,
            damaged: None,
            not_before: 0,
            waits: false,
        }
    }

    /// The number of the next mark. It never overwrites the newest intact mark, and while none is intact it
    /// reuses the same slot. A crash therefore leaves at most one torn slot.
    fn next_sequence(&self) -> u64 {
        let newest = self.slots.iter().flatten().max();
        let slot = newest.map_or(self.sequence.max(1) & 1, |newest| !newest & 1);
        let next = self.sequence + 1;
        if next & 1 == slot || mutant::LAST_MARK_OVERWRITTEN.on() { next } else { next + 1 }
    }

    /// Holds marks back until the first batch. Until then nothing shows that the log was reopened, so a torn
    /// mark would look like damage.
    pub(super) fn wait_for_batch(&mut self) {
        self.waits = true;
    }

    pub(super) fn file(&self) -> Option<FileId> {
        self.file
    }

    /// The number of the mark in a slot; `None` if that is not known or about to change.
    pub(super) fn in_slot(&self, slot: u64) -> Option<u64> {
        self.slots[slot as usize & 1]
    }

    /// Schedules a damaged slot to be rewritten.
    pub(super) fn replace(&mut self, slot: u64) {
        self.damaged = Some(slot);
        self.slots[slot as usize & 1] = None;
    }

    pub(super) fn in_flight_since(&self) -> Option<u64> {
        self.in_flight.map(|(nanos, ..)| nanos)
    }
}

/// Reads the marks, if the file exists.
pub(super) fn find_marks<D: Disk>(disk: &mut D, listed: bool) -> Result<FoundMarks, OpenError> {
    let mut found = FoundMarks::default();
    if !listed {
        return Ok(found);
    }
    let name = MARKS_FILE.to_owned();
    let opened = perform(disk, Op::Open { name, mode: OpenMode::ReadWrite })?;
    let Ok(Done::Opened { file, .. }) = opened.result else { unreachable!("an open answers with a file") };
    found.file = Some(file);
    for slot in 0..2 {
        let bytes = match read_slot(disk, file, slot) {
            Ok(bytes) => bytes,
            // A lack of memory or threads says nothing about the mark.
            Err(error) if error.is_postponed() => return Err(error.into()),
            Err(error) => {
                // Ignore an unreadable mark.
                tracing::warn!(%error, slot, "a mark cannot be read");
                found.damaged[slot as usize] = true;
                continue;
            }
        };
        match Mark::decode(&bytes, slot) {
            MarkSlot::Mark(mark) => {
                found.durable_end = found.durable_end.max(mark.durable_end);
                found.slots[slot as usize] = Some(mark.sequence);
                if found.newest.as_ref().is_none_or(|newest| newest.sequence < mark.sequence) {
                    found.newest = Some(mark);
                }
            }
            MarkSlot::Empty => {}
            // The disk filled up before this slot was zeroed.
            MarkSlot::Damaged if bytes.is_empty() => {}
            MarkSlot::Damaged => found.damaged[slot as usize] = true,
            MarkSlot::Version(version) => {
                let segment = MARKS_FILE.to_owned();
                return Err(OpenError::Version { segment, found: version, supported: FORMAT_VERSION });
            }
        }
    }
    Ok(found)
}

/// Reads a slot, twice if it looks damaged. Ignoring a valid mark could cut off the batches that it attests.
fn read_slot<D: Disk>(disk: &mut D, file: FileId, slot: u64) -> Result<Vec<u8>, DiskError> {
    let mut read = || read_past_errors(disk, file, slot * MARK_SLOT_BYTES, MARK_SLOT_BYTES);
    let bytes = read()?;
    if matches!(Mark::decode(&bytes, slot), MarkSlot::Damaged) { read() } else { Ok(bytes) }
}

/// Creates the marks file if it is missing. It is zeroed first, so that marks change no file metadata. On a
/// full disk, the log runs without marks until the next open.
pub(super) fn create_marks<D: Disk>(disk: &mut D, found: &mut FoundMarks) -> Result<(), OpenError> {
    if found.file.is_some() {
        return Ok(());
    }
    let name = MARKS_FILE.to_owned();
    let opened = match perform(disk, Op::Open { name: name.clone(), mode: OpenMode::CreateNew }) {
        Ok(opened) => opened,
        Err(error) if error.is_out_of_space() => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let Ok(Done::Opened { file, .. }) = opened.result else { unreachable!("an open answers with a file") };
    match write_slots(disk, file) {
        Ok(()) => found.file = Some(file),
        Err(error) if error.is_out_of_space() => {
            perform(disk, Op::Close { file })?;
            // If even the unlink needs space, leave the file. Empty or missing slots are harmless.
            match perform(disk, Op::Unlink { name }) {
                Err(error) if error.is_out_of_space() => {}
                other => drop(other?),
            }
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

fn write_slots<D: Disk>(disk: &mut D, file: FileId) -> Result<(), DiskError> {
    write_piece(disk, file, 0, &[0; 2 * MARK_SLOT_BYTES as usize])?;
    perform(disk, Op::Sync { file })?;
    perform(disk, Op::SyncDir)?;
    Ok(())
}

impl<D: Disk> Wal<D> {
    /// When to call [`Wal::submit`] for the next mark: 2 ms after the last write, or one second after the
    /// last mark. `None` while a mark is in flight or the log is poisoned.
    pub fn mark_due_nanos(&self) -> Option<u64> {
        let poisoned = matches!(self.health, Health::Poisoned(_));
        if poisoned || self.marks.file.is_none() || self.marks.in_flight.is_some() {
            return None;
        }
        if self.marks.waits && self.durable_end <= self.marks.marked {
            return None;
        }
        if self.marks.damaged.is_some() {
            return Some(self.marks.not_before);
        }
        let probe = self.marks.probed_nanos.saturating_add(PROBE_NANOS);
        // A batch that lingers will say as much as the mark.
        let is_idle = self.writes.is_empty() && self.sharing.due_nanos.is_none();
        let at_rest = is_idle && self.marks.marked < self.durable_end;
        let last = self.last_write_nanos.unwrap_or(self.marks.probed_nanos);
        // A mark in each gap would double the writes on a drive that has too few.
        let rest = last.saturating_add(REST_NANOS + 2 * self.sharing.gap_nanos());
        Some(if at_rest { probe.min(rest) } else { probe }.max(self.marks.not_before))
    }

    /// Writes a mark if one is due.
    pub(super) fn maybe_mark(&mut self, now_nanos: u64) {
        if self.mark_due_nanos().is_some_and(|due| due <= now_nanos) {
            self.write_mark(false, now_nanos);
        }
    }

    fn write_mark(&mut self, closed: bool, now_nanos: u64) {
        let Some(file) = self.marks.file else { return };
        // The directory describes the newest batch, so include it only if that batch is durable.
        let at_rest = self.writes.is_empty() && self.open.is_none() && self.closed.is_empty();
        let previous = self.previous_batch.filter(|_| at_rest);
        let directory = if previous.is_some() { self.directory.finish() } else { &[] };
        let mark = Mark {
            log_id: self.log_id,
            sequence: self.marks.next_sequence(),
            durable_end: self.durable_end,
            segment_id: self.segments.last_id(),
            closed,
            back: previous.map_or(0, |at| self.durable_end.since(at)),
            directory: Vec::new(),
        };
        let mut buffer = self.disk.buffer(MARK_SLOT_BYTES as usize);
        let len = mark.encode(directory, buffer.as_mut_slice());
        self.marks.sequence = mark.sequence;
        self.marks.in_flight = Some((now_nanos, mark.durable_end, len));
        self.marks.slots[mark.sequence as usize & 1] = None;
        let offset = mark.offset();
        self.disk.submit(token(CLASS_MARK, 0), Op::Write { file, offset, buffer, len, durable: true });
    }

    pub(super) fn on_marked(&mut self, completion: Completion, now_nanos: u64) {
        let Some((since, marked, len)) = self.marks.in_flight.take() else {
            unreachable!("no mark is in flight")
        };
        let written = completion.written((self.marks.sequence & 1) * MARK_SLOT_BYTES, len);
        if let Some(buffer) = completion.buffer {
            self.disk.recycle(buffer);
        }
        self.marks.probed_nanos = now_nanos;
        match written {
            Ok(()) => {
                let slot = self.marks.sequence & 1;
                self.marks.slots[slot as usize] = Some(self.marks.sequence);
                self.marks.damaged = self.marks.damaged.filter(|damaged| *damaged != slot);
                self.marks.marked = marked;
                self.last_write_nanos = Some(now_nanos);
                self.stats.marks += 1;
                let idle_nanos = since.saturating_sub(self.last_submit_nanos);
                self.sharing.measure(now_nanos.saturating_sub(since), len, idle_nanos);
            }
            // The disk is full. The other slot is still valid, so retry later.
            Err(error) if error.is_out_of_space() => {
                self.marks.not_before = now_nanos.saturating_add(RETRY_NANOS);
            }
            Err(error) => self.poison(error),
        }
    }

    /// Writes the final mark of a clean shutdown.
    pub(super) fn mark_closed(&mut self, now_nanos: u64) -> Result<(), DiskError> {
        for last in [false, true] {
            while self.marks.in_flight.is_some() {
                self.wait_once(now_nanos);
                if let Health::Poisoned(error) = &self.health {
                    return Err(error.clone());
                }
            }
            if !last {
                self.write_mark(true, now_nanos);
            }
        }
        Ok(())
    }
}
