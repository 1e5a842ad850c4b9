//! Opens a log: lists its segments, replays the chain, flushes what was read and starts a fresh segment.

mod chain;
pub(crate) mod extent;
mod flush_recovered;
mod hole;
mod lost_header;
mod move_tail;
mod replay_index;
mod replay_rewrites;
mod resume;
mod rewrite_recovery;
mod scan;
mod scattered;

use std::collections::VecDeque;

use self::chain::Replay;
use self::flush_recovered::flush_recovered;
use self::lost_header::{check_same_history, forget_copies, is_recycled, reads_elsewhere, rebuild};
use self::move_tail::move_tail;
use self::replay_index::ReplayIndex;
use self::resume::resume_last;
use self::scan::SegmentFile;
use super::blocking_io::{is_unreadable, perform, read_past_errors};
use super::damage::{FoundDamage, Scrub};
use super::marks::{FoundMarks, Marks, create_marks, find_marks};
use super::pacing::Pacing;
use super::reader::Reader;
use super::reclaim::Reclaim;
use super::sharing::Sharing;
use super::space::{SEGMENTS_MIN, Segments, Spare, capacity, directory_bytes_max};
use super::{Health, OpenError, Options, Recovered, Recovery, Stats, StreamSlot, Ticket, Wal};
use crate::disk::{Disk, DiskError, Done, FileId, Op, OpenMode};
use crate::erased::ErasedDisk;
use crate::format::{
    BATCH_HEADER_BYTES, BLOCK, Directory, FORMAT_VERSION, FileName, HeaderBlock, LINK_UNKNOWN, MARKS_FILE,
    PAYLOAD_MAX, RECORD_OVERHEAD_MAX, SegmentHeader, SegmentId, parse_file_name, unfinished_serial,
};
use crate::mutant;

/// The upper limit of the default budget.
const BUDGET_BYTES_MAX: u64 = 64 << 30;

/// Stands in for the log's id while no record of it is readable. Derived ids are odd, so none equals it.
const LOG_ID_UNKNOWN: u64 = u64::MAX - 1;

/// What the directory holds.
struct Listing {
    /// Ascending by id.
    segments: Vec<SegmentFile>,
    unfinished: Vec<String>,
    marks: FoundMarks,
}

pub(super) fn open(
    mut disk: ErasedDisk,
    options: Options,
    now_nanos: u64,
    recovery: &mut dyn Recovery,
) -> Result<Wal<ErasedDisk>, OpenError> {
    let budget_bytes = check_options(&options, || disk.total_bytes())?;
    let mut listing = list(&mut disk)?;
    let log_id = check_identity(&listing, options.log_id, now_nanos)?;
    let mut replay = Replay::new();
    replay.follow(&mut disk, &listing.segments, &listing.marks, recovery)?;
    let judged = replay.records.finish(recovery);
    let segment_id = listing.segments.last().map_or(SegmentId::NONE, |f| f.segment_id).next();
    let mut segments = Segments::new(&options, budget_bytes, segment_id);
    // Changes to the directory start here. The recovered data may have come from caches, so it must be made
    // durable before the owner acts on it. A dead process's writes must also finish before their blocks are
    // reused.
    if !mutant::RECOVERY_UNFLUSHED.on() {
        flush_recovered(&mut disk, &listing, &replay)?;
    }
    segments.skip_serials(remove_unfinished(&mut disk, &listing.unfinished)?);
    create_marks(&mut disk, &mut listing.marks)?;
    retire(&mut replay, &listing, &mut segments);
    let durable_end = replay.chain.lsn;
    let (trimmed_at, _) = replay.records.rewrites.counted(durable_end);
    let ReplayIndex {
        mut index,
        mut losses,
        rewrites,
        newest_moved,
        states,
        replaced,
        directory: last_directory,
        last_batch,
        ..
    } = replay.records;
    let last_rewrites = rewrites.into_last_rewrites(&mut index);
    losses.judged = judged;
    let mut directory = Directory::new(directory_bytes_max(options.segment_bytes) as usize);
    let last_batch = last_batch.filter(|_| directory.take_over(last_directory));
    let mut wal = Wal {
        disk,
        disk_type: std::marker::PhantomData,
        log_id,
        index,
        losses,
        open: None,
        closed: VecDeque::new(),
        closed_bytes: 0,
        entry_room: 0,
        append_room: 0,
        reserve_room: 0,
        next_lsn: durable_end,
        next_ticket: Ticket(1),
        writes: VecDeque::new(),
        first_write_number: 0,
        batches_in_flight: 0,
        bytes_in_flight: 0,
        pace: Pacing::new(now_nanos),
        sharing: Sharing::default(),
        retry_at: None,
        chain: replay.chain.crc.unwrap_or(LINK_UNKNOWN),
        directory,
        previous_batch: last_batch,
        states,
        replaced,
        copy_from: None,
        marks: Marks::new(&listing.marks, now_nanos),
        durable: Ticket(0),
        durable_end,
        segments,
        reclaim: Reclaim::new(trimmed_at, last_rewrites, newest_moved),
        reader: Reader::default(),
        scrub: Scrub::new(options.scrub_bytes_per_s, options.scrub_interval_s, now_nanos),
        damage: FoundDamage::default(),
        health: Health::Running,
        news: false,
        stats: Stats::default(),
        last_write_nanos: None,
        last_submit_nanos: 0,
        mean_write_nanos: 0,
        allows_long_batches: true,
        write_latency: crate::Histogram::default(),
        recovered: replay.recovered,
        completions: Vec::new(),
        others: VecDeque::new(),
        batch_bytes_peak: options.batch_bytes_max,
        options,
    };
    wal.count_dead();
    wal.admit_recovered_moves();
    wal.segments.allow_existing_segments();
    start(&mut wal, &listing, now_nanos)?;
    wal.write_verdicts();
    wal.copy_states_from(StreamSlot(0));
    for damage in &wal.recovered.damage {
        tracing::error!(%damage, "acknowledged bytes are damaged");
    }
    if let Some((segment, offset)) = &wal.recovered.cut {
        tracing::info!(segment, offset, "the log ends here; any later data was never acknowledged");
    }
    Ok(wal)
}

impl Options {
    /// Checks the options as opening a log on a file system of this size does. Returns the budget.
    #[doc(hidden)]
    pub fn check(&self, file_system_bytes: u64) -> Result<u64, OpenError> {
        check_options(self, || file_system_bytes)
    }
}

fn check_options(options: &Options, total_bytes: impl FnOnce() -> u64) -> Result<u64, OpenError> {
    let fail = |why: String| Err(OpenError::Options { why });
    let Options { segment_bytes, payload_bytes_max, .. } = *options;
    if !segment_bytes.is_multiple_of(BLOCK) || !(4 * BLOCK..=1 << 31).contains(&segment_bytes) {
        return fail(format!(
            "segment_bytes is {segment_bytes}: it must be a multiple of 4096 from 16384 to 2^31"
        ));
    }
    let record = u64::from(payload_bytes_max)
        + directory_bytes_max(segment_bytes)
        + (BATCH_HEADER_BYTES + 2 * RECORD_OVERHEAD_MAX) as u64;
    if payload_bytes_max > PAYLOAD_MAX || record > capacity(segment_bytes) {
        return fail(format!(
            "payload_bytes_max is {payload_bytes_max}: a segment of {segment_bytes} bytes has no room for it"
        ));
    }
    if options.writes_in_flight == 0 || options.reads_in_flight == 0 || options.batch_bytes_max < BLOCK as u32
    {
        return fail(
            "writes_in_flight and reads_in_flight must be at least 1, and batch_bytes_max at least 4096"
                .to_owned(),
        );
    }
    let budget = match options.budget_bytes {
        0 => (total_bytes() / 10).min(BUDGET_BYTES_MAX),
        bytes => bytes,
    };
    if budget / segment_bytes < SEGMENTS_MIN {
        return fail(format!(
            "the budget of {budget} bytes holds fewer than {SEGMENTS_MIN} segments of {segment_bytes} bytes: \
             raise budget_bytes (0 takes a tenth of the file system) or lower segment_bytes"
        ));
    }
    Ok(budget)
}

fn list<D: Disk>(disk: &mut D) -> Result<Listing, OpenError> {
    let Ok(Done::Listed(names)) = perform(disk, Op::List)?.result else {
        unreachable!("a list answers with names")
    };
    let marked = names.iter().any(|(name, _)| name == MARKS_FILE);
    let marks = find_marks(disk, marked)?;
    let mut listing = Listing { segments: Vec::new(), unfinished: Vec::new(), marks };
    for (name, len) in names {
        match parse_file_name(&name) {
            None => {}
            Some(FileName::Unfinished) => listing.unfinished.push(name),
            Some(FileName::Segment(segment_id)) => {
                if len < BLOCK || len % BLOCK != 0 {
                    let why = format!("{len} bytes is not a valid segment size");
                    return Err(OpenError::ForeignFile { name, why });
                }
                let opened = perform(disk, Op::Open { name: name.clone(), mode: OpenMode::ReadWrite })?;
                let Ok(Done::Opened { file, len }) = opened.result else {
                    unreachable!("an open answers with a file")
                };
                let (head, unreadable) = read_head(disk, file)?;
                let mut found = SegmentFile { segment_id, file, bytes: len, head, rebuilt: None };
                found.rebuilt = rebuild(disk, &found)?;
                if let (Some(error), None) = (unreadable, &found.rebuilt)
                    && !reads_elsewhere(disk, &found)?
                {
                    // None of the file is readable; the whole device may have failed.
                    return Err(error.into());
                }
                if let (HeaderBlock::Foreign, None) = (&head, &found.rebuilt)
                    && !is_recycled(disk, &found)?
                {
                    return Err(OpenError::ForeignFile { name, why: "it has no segment header".to_owned() });
                }
                if let HeaderBlock::Version(found) = head {
                    return Err(OpenError::Version { segment: name, found, supported: FORMAT_VERSION });
                }
                listing.segments.push(found);
            }
        }
    }
    listing.segments.sort_by_key(|f| f.segment_id);
    check_same_history(disk, &listing.segments)?;
    forget_copies(disk, &mut listing.segments, &listing.marks)?;
    Ok(listing)
}

/// Reads a segment's first block. Also returns the read error if the block is unreadable.
fn read_head<D: Disk>(disk: &mut D, file: FileId) -> Result<(HeaderBlock, Option<DiskError>), DiskError> {
    let buffer = disk.buffer(BLOCK as usize);
    match perform(disk, Op::Read { file, offset: 0, buffer, len: BLOCK as u32 }) {
        Ok(read) => {
            let Some(buffer) = read.buffer else { unreachable!("a read returns its buffer") };
            let head = SegmentHeader::decode(buffer.as_slice());
            disk.recycle(buffer);
            if matches!(head, HeaderBlock::Damaged { .. } | HeaderBlock::Foreign) {
                // Rule out a bad read. Before the first mark, this may be the only record of the log's id.
                let reread = SegmentHeader::decode(&read_past_errors(disk, file, 0, BLOCK)?);
                if let HeaderBlock::Header(_) = reread {
                    return Ok((reread, None));
                }
            }
            Ok((head, None))
        }
        Err(error) if error.is_unreadable() => {
            let block = read_past_errors(disk, file, 0, BLOCK)?;
            if is_unreadable(&block) {
                return Ok((HeaderBlock::Damaged { stored: 0, computed: 0 }, Some(error)));
            }
            Ok((SegmentHeader::decode(&block), None))
        }
        Err(error) => Err(error),
    }
}

/// Returns the log's id, after checking that all files agree with each other and with `wanted`.
fn check_identity(listing: &Listing, wanted: u64, now_nanos: u64) -> Result<u64, OpenError> {
    let mut id = wanted;
    if let Some(mark) = listing.marks.newest.as_ref().filter(|mark| mark.log_id != LOG_ID_UNKNOWN) {
        if id != 0 && mark.log_id != id {
            let why = format!("it belongs to log {:#x}, this is log {id:#x}", mark.log_id);
            return Err(OpenError::ForeignFile { name: MARKS_FILE.to_owned(), why });
        }
        id = mark.log_id;
    }
    for found in &listing.segments {
        let HeaderBlock::Header(header) = &found.head else { continue };
        let foreign = |why: String| Err(OpenError::ForeignFile { name: found.name(), why });
        if header.log_id != LOG_ID_UNKNOWN {
            if id != 0 && header.log_id != id {
                return foreign(format!("it belongs to log {:#x}, this is log {id:#x}", header.log_id));
            }
            id = header.log_id;
        }
        if header.segment_id > found.segment_id {
            return foreign(format!("its header belongs to segment {}", header.segment_id.file_name()));
        }
        if header.segment_id == found.segment_id && header.segment_bytes != found.bytes {
            return foreign(format!("it has {} bytes and should have {}", found.bytes, header.segment_bytes));
        }
    }
    let hides_id = |found: &SegmentFile| {
        found.rebuilt.is_some() || matches!(found.head, HeaderBlock::Damaged { .. } | HeaderBlock::Foreign)
    };
    if id == 0 && listing.segments.iter().any(hides_id) {
        // The header may become readable again, and would then contradict a new id.
        return Ok(LOG_ID_UNKNOWN);
    }
    if id == 0 {
        // A nonzero hash of the time is enough to distinguish the logs on one machine.
        id = now_nanos.wrapping_add(0x9E37_79B9_7F4A_7C15).wrapping_mul(0xBF58_476D_1CE4_E5B9) | 1;
    }
    Ok(id)
}

/// Damaged entries, or those that may be lost: stream, first and last index.
pub(crate) type Missing = Vec<(u64, u64, u64)>;

/// Replays a log as [`Wal::open`] would, but changes nothing. Returns its end, and whether no entry is missing. It blocks, and the files
/// stay open until the disk is dropped.
#[doc(hidden)]
pub fn replay<D: Disk>(disk: &mut D, recovery: &mut dyn Recovery) -> Result<(u64, bool), OpenError> {
    let mut replay = Replay::new();
    replay_all(disk, &mut replay, recovery)?;
    Ok((replay.chain.lsn.0, replay.records.missing().is_empty()))
}

fn replay_all<D: Disk>(
    disk: &mut D,
    replay: &mut Replay,
    recovery: &mut dyn Recovery,
) -> Result<(), OpenError> {
    let listing = list(disk)?;
    check_identity(&listing, 0, 0)?;
    replay.follow(disk, &listing.segments, &listing.marks, recovery)?;
    replay.records.finish(recovery);
    Ok(())
}

/// Runs the read-only part of opening: replays the whole log and checks its end.
pub(crate) fn verify_log<D: Disk>(
    disk: &mut D,
    recovery: &mut dyn Recovery,
) -> (Recovered, Missing, Option<OpenError>) {
    let mut replay = Replay::new();
    let outcome = replay_all(disk, &mut replay, recovery);
    let missing = replay.records.missing();
    (replay.recovered, missing, outcome.err())
}

/// Removes unfinished segment files, unless the file system is too full even for that. Returns their highest
/// serial number.
fn remove_unfinished<D: Disk>(disk: &mut D, names: &[String]) -> Result<u64, DiskError> {
    let mut highest = 0;
    for name in names {
        highest = highest.max(unfinished_serial(name).unwrap_or(0));
        if let Err(error) = perform(disk, Op::Unlink { name: name.clone() })
            && !error.is_out_of_space()
        {
            return Err(error);
        }
    }
    Ok(highest)
}

/// Sorts the files into live segments and spares. A spare is unused, cut off, superseded or trimmed.
fn retire(replay: &mut Replay, listing: &Listing, segments: &mut Segments) {
    let mut kept = std::mem::take(&mut replay.kept);
    // An empty segment starts where its successor does. Only its header records where the log ends, and a
    // dead process's late write may lie past that end. So keep it until the successor's header is durable.
    let mut held: Vec<SegmentId> = Vec::new();
    while let Some(last) = kept.pop_if(|s| s.start == s.end) {
        held.push(last.segment_id);
        if let Some(header) = header_of(listing, last.segment_id) {
            replay.chain.crc = Some(header.previous_crc);
        }
    }
    // A trim record past the end of the log is true but not part of the log. Keep its segments until a new
    // one is durable.
    let (_, first_live) = replay.records.rewrites.counted(replay.chain.lsn);
    kept.splice(0..0, std::mem::take(&mut replay.skipped));
    kept.retain(|s| s.segment_id >= first_live.max(replay.needed));
    for found in &listing.segments {
        if !kept.iter().any(|s| s.segment_id == found.segment_id) {
            let spare = Spare { name: found.name(), file: found.file, bytes: found.bytes };
            match held.contains(&found.segment_id) && !mutant::EMPTY_SEGMENT_RECYCLED.on() {
                true => segments.held.push(spare),
                false => segments.spares.push_back(spare),
            }
        }
    }
    kept.into_iter().for_each(|segment| segments.push(segment));
}

fn header_of(listing: &Listing, segment_id: SegmentId) -> Option<SegmentHeader> {
    listing.segments.iter().find(|f| f.segment_id == segment_id).and_then(SegmentFile::header).copied()
}

/// Prepares segments and starts the first. Once its header is durable, the recovered end is final.
fn start<D: Disk>(wal: &mut Wal<D>, listing: &Listing, now_nanos: u64) -> Result<(), OpenError> {
    let wanted = wal.options.segments_ahead.max(1);
    loop {
        if !wal.segments.is_active() && wal.segments.prepared_count() > 0 {
            // No operation is in flight here, because the next file is prepared afterwards.
            if !move_tail(wal, &listing.segments)? {
                wal.rotate(now_nanos);
            }
        }
        wal.maybe_prepare(now_nanos);
        let ready = wal.writes.is_empty() && wal.segments.prepared_count() >= wanted;
        // On a full disk, open with the existing files.
        let blocked = wal.segments.is_idle() && (wal.writes.is_empty() || wal.retry_at.is_some());
        if blocked && !ready {
            resume_last(wal, &listing.segments)?;
        }
        if ready || blocked {
            wal.update_room();
            return Ok(());
        }
        wal.wait_once(now_nanos);
        if let Health::Poisoned(error) = &wal.health {
            return Err(OpenError::Disk(error.clone()));
        }
    }
}
