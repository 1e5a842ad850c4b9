//! Follows the chain of batches through all segments. It replays every record, cuts off a torn tail, and
//! reports and skips damage to durable data.

use super::hole::{DamageSite, HoleDirectory, is_sealed};
use super::lost_header::original_id;
use super::replay_index::ReplayIndex;
use super::rewrite_recovery::RewriteRecovery;
use super::scan::{Chain, ChainBreak, SegmentFile, attested, scan_segment};
use crate::disk::Disk;
use crate::format::{
    BLOCK, BatchHeader, HeaderBlock, Kind, LINK_UNKNOWN, Lsn, Records, SegmentHeader, SegmentId,
};
use crate::mutant;
use crate::wal::marks::FoundMarks;
use crate::wal::space::Segment;
use crate::wal::{Damage, DamageKind, OpenError, Recovered, Recovery};

/// The result of following the chain.
pub(super) struct Replay {
    /// Segments of the chain that are kept, oldest first.
    pub(super) kept: Vec<Segment>,
    /// Trimmed segments of the chain, which were not read.
    pub(super) skipped: Vec<Segment>,
    /// The oldest needed segment, according to the headers.
    pub(super) needed: SegmentId,
    pub(super) chain: Chain,
    /// The highest known end of the durable prefix.
    pub(super) durable_end: Lsn,
    /// All headers have been searched for the highest `durable_end`.
    attested: bool,
    pub(super) records: ReplayIndex,
    pub(super) recovered: Recovered,
}

/// How a segment ended.
enum SegmentEnd {
    /// Where the next one starts.
    Reached,
    /// The log ends in it.
    Cut,
}

/// The segment being replayed, and its successor.
struct SegmentSpan<'a> {
    found: &'a SegmentFile,
    header: SegmentHeader,
    /// Where the next segment starts.
    limit: Option<Lsn>,
    next: Option<&'a SegmentFile>,
}

impl Replay {
    pub(super) fn new() -> Replay {
        Replay {
            kept: Vec::new(),
            skipped: Vec::new(),
            needed: SegmentId::NONE,
            chain: Chain { lsn: Lsn(0), crc: None },
            durable_end: Lsn(0),
            attested: false,
            records: ReplayIndex::new(),
            recovered: Recovered::default(),
        }
    }

    /// Follows the whole log, without changing anything on the disk.
    pub(super) fn follow<D: Disk>(
        &mut self,
        disk: &mut D,
        segments: &[SegmentFile],
        marks: &FoundMarks,
        recovery: &mut dyn Recovery,
    ) -> Result<(), OpenError> {
        let (mut chain, missing) = chain_of(segments);
        let oldest = chain.first().map_or(SegmentId::NONE, |first| original_id(segments, first));
        self.durable_end = marks.durable_end;
        for header in chain.iter().filter_map(|f| f.header()) {
            self.durable_end = self.durable_end.max(header.durable_end);
            self.records.first_live = self.records.first_live.max(header.first_live);
        }
        self.needed = self.records.first_live;
        self.records.rewrites = RewriteRecovery::find(disk, &chain, missing, self.durable_end)?;
        self.skip_segments(&mut chain);
        let total: u64 = chain.iter().map(|f| f.bytes).sum();
        let mut done = 0;
        for (number, &found) in chain.iter().enumerate() {
            let next = chain.get(number + 1).copied();
            let Some(header) = found.header().copied() else {
                let at = head_damage(found);
                if !self.is_torn_tail(disk, segments, found, &at)? {
                    return Err(self.corrupt(found, &at));
                }
                self.recovered.cut = Some((found.name(), 0));
                break;
            };
            if number == 0 {
                let crc = found.rebuilt.is_none().then_some(header.previous_crc);
                self.chain = Chain { lsn: header.start, crc };
                self.records.begins_late = header.start > Lsn(0);
            }
            if self.enter(disk, segments, found, &header)? {
                break;
            }
            let successor = next.filter(|n| follows(n, found)).and_then(SegmentFile::header);
            let span = SegmentSpan { found, header, limit: successor.map(|h| h.start), next };
            let end = self.segment(disk, segments, &span, marks, recovery)?;
            self.kept.push(Segment {
                header: found.rebuilt.is_none().then_some(header),
                end: self.chain.lsn,
                entries: std::mem::take(&mut self.records.entries),
                ..Segment::empty(found.segment_id, found.file, found.bytes, header.start)
            });
            self.recovered.segments += 1;
            done += found.bytes;
            recovery.progress(done, total);
            if let SegmentEnd::Cut = end {
                break;
            }
        }
        self.check_end(disk, segments, &chain)?;
        self.records.replay_scattered(disk, &self.kept, recovery)?;
        let newest = chain.last().map_or(SegmentId::NONE, |found| found.segment_id);
        self.recovered.damage.splice(0..0, marks.certain_damage(self.chain.lsn, newest));
        if missing != SegmentId::NONE && self.records.first_live < oldest {
            return Err(OpenError::MissingSegment { segment: missing.file_name() });
        }
        Ok(())
    }

    /// Drops trimmed segments from the front of the chain. Their records make no sense without the earlier
    /// ones, which are gone.
    fn skip_segments(&mut self, chain: &mut Vec<&SegmentFile>) {
        self.records.first_live = self.records.first_live.max(self.records.rewrites.first_live());
        let first_live = self.records.first_live;
        let kept = chain.split_off(chain.partition_point(|found| found.segment_id < first_live));
        let skipped = std::mem::replace(chain, kept);
        let ends = skipped.iter().skip(1).chain(chain.first()).map(|next| next.header().map(|h| h.start));
        for (found, end) in skipped.iter().zip(ends) {
            let (Some(header), Some(end)) = (found.header(), end) else { continue };
            let segment = Segment::empty(found.segment_id, found.file, found.bytes, header.start);
            self.skipped.push(Segment { end, ..segment });
        }
    }

    /// Enters a segment, which must start where the previous one ended. Returns whether the log ends before
    /// it.
    fn enter<D: Disk>(
        &mut self,
        disk: &mut D,
        segments: &[SegmentFile],
        found: &SegmentFile,
        header: &SegmentHeader,
    ) -> Result<bool, OpenError> {
        let rebuilt = found.rebuilt.is_some();
        let links = rebuilt
            || (header.previous_crc == LINK_UNKNOWN && !mutant::UNKNOWN_LINK_REJECTED.on())
            || self.chain.crc.is_none_or(|crc| crc == header.previous_crc);
        if header.start == self.chain.lsn && links && !rebuilt {
            self.chain.crc = Some(header.crc);
            return Ok(false);
        }
        let (expected_crc, found_crc) = match found.head {
            HeaderBlock::Damaged { stored, computed } => (stored, computed),
            _ => (self.chain.crc.unwrap_or(0), header.previous_crc),
        };
        let at = ChainBreak { offset: 0, expected_crc, found_crc };
        // A missing header counts as never written, unless something attests that it was durable.
        if self.is_torn_tail(disk, segments, found, &at)? {
            self.recovered.cut = Some((found.name(), 0));
            return Ok(true);
        }
        if header.start != self.chain.lsn || !links {
            return Err(self.corrupt(found, &at));
        }
        self.recovered.damage.push(Damage {
            segment: found.name(),
            offset: 0,
            bytes: 0,
            kind: DamageKind::Header,
            expected_crc,
            found_crc,
            entries: Vec::new(),
            states: Vec::new(),
            is_exact: true,
        });
        self.chain.crc = None;
        Ok(false)
    }

    /// Replays one segment's batches, skipping damage, up to its end or the end of the log.
    fn segment<D: Disk>(
        &mut self,
        disk: &mut D,
        segments: &[SegmentFile],
        span: &SegmentSpan<'_>,
        marks: &FoundMarks,
        recovery: &mut dyn Recovery,
    ) -> Result<SegmentEnd, OpenError> {
        let found = span.found;
        while let Some(at) = self.scan(disk, span, recovery)? {
            if self.is_torn_tail(disk, segments, found, &at)? {
                self.recovered.cut = Some((found.name(), at.offset));
                return Ok(SegmentEnd::Cut);
            }
            // The extent of the damage must not depend on a mark that may be overwritten before the next
            // open.
            self.find_durable_end(disk, segments, found, &at)?;
            let site = DamageSite {
                found,
                chain: self.chain,
                limit: span.limit,
                next: span.next,
                durable_end: self.durable_end,
                mark: marks.newest.as_ref(),
            };
            if span.limit.is_none() && is_sealed(disk, found, self.chain.lsn)? {
                // The log continued in a segment that is missing, or is an unused copy. A restart skips ids.
                let unused = span.next.filter(|next| next.header().is_none());
                let segment = unused.map_or(found.segment_id.next(), |next| next.segment_id).file_name();
                return Err(OpenError::MissingSegment { segment });
            }
            let hole = site.survey(disk)?;
            let elsewhere = span.limit.is_none() && span.next.is_some();
            if elsewhere || found.offset(hole.end) > found.bytes {
                return Err(self.corrupt(found, &at));
            }
            let (expected_crc, found_crc) = match hole.checksums() {
                (0, 0) => (at.expected_crc, at.found_crc),
                checksums => checksums,
            };
            let mut damage = Damage {
                segment: found.name(),
                offset: at.offset,
                bytes: hole.end.since(hole.start),
                kind: hole.kind,
                expected_crc,
                found_crc,
                entries: Vec::new(),
                states: Vec::new(),
                is_exact: matches!(hole.directory, HoleDirectory::Whole(_)),
            };
            self.records.take_hole(recovery, &hole, &mut damage);
            self.recovered.damage.push(damage);
            self.chain = Chain { lsn: hole.end, crc: hole.head.map(|head| head.crc) };
        }
        Ok(SegmentEnd::Reached)
    }

    fn scan<D: Disk>(
        &mut self,
        disk: &mut D,
        span: &SegmentSpan<'_>,
        recovery: &mut dyn Recovery,
    ) -> Result<Option<ChainBreak>, OpenError> {
        let mut chain = self.chain;
        let found = span.found;
        let mut on_batch = |batch: &BatchHeader, bytes: &[u8], offset: u64| -> Result<(), OpenError> {
            self.durable_end = self.durable_end.max(batch.durable_end);
            self.recovered.batches += 1;
            self.recovered.bytes += batch.padded();
            self.records.begin(batch);
            let mut records = 0;
            for record in Records::new(batch, bytes) {
                let malformed = |why: String| OpenError::Malformed { segment: found.name(), offset, why };
                let (lsn, record) =
                    record.map_err(|fault| malformed(format!("record {records}: {fault:?}")))?;
                self.records.take(recovery, lsn, &record).map_err(malformed)?;
                records += u64::from(record.header.kind != Kind::Directory);
            }
            self.recovered.records += records;
            Ok(())
        };
        let (header, limit) = (&span.header, span.limit);
        let damage = scan_segment(disk, found, header, limit, &mut chain, &mut on_batch)??;
        self.chain = chain;
        Ok(damage)
    }

    /// Whether nothing at or after the chain's position is attested as durable.
    fn is_torn_tail<D: Disk>(
        &mut self,
        disk: &mut D,
        segments: &[SegmentFile],
        found: &SegmentFile,
        at: &ChainBreak,
    ) -> Result<bool, OpenError> {
        if self.chain.lsn < self.durable_end && !mutant::CUT_ACKNOWLEDGED.on() {
            return Ok(false);
        }
        self.find_durable_end(disk, segments, found, at)?;
        Ok(self.chain.lsn >= self.durable_end || mutant::CUT_ACKNOWLEDGED.on())
    }

    /// Searches the rest of the log for the highest attested `durable_end`. Runs only once.
    fn find_durable_end<D: Disk>(
        &mut self,
        disk: &mut D,
        segments: &[SegmentFile],
        found: &SegmentFile,
        at: &ChainBreak,
    ) -> Result<(), OpenError> {
        if self.attested {
            return Ok(());
        }
        self.attested = true;
        for later in segments.iter().filter(|f| f.segment_id >= found.segment_id) {
            let offset = if later.segment_id == found.segment_id { at.offset } else { BLOCK };
            self.durable_end = self.durable_end.max(attested(disk, later, offset)?);
            if let Some(header) = later.header() {
                self.durable_end = self.durable_end.max(header.durable_end);
            }
        }
        Ok(())
    }

    /// Checks that no durable data lies past the end that was found.
    fn check_end<D: Disk>(
        &mut self,
        disk: &mut D,
        segments: &[SegmentFile],
        chain: &[&SegmentFile],
    ) -> Result<(), OpenError> {
        let end = chain.last().map_or(SegmentId::NONE, |f| f.segment_id);
        let next = segments.iter().find(|f| f.segment_id > end);
        if self.recovered.cut.is_none()
            && let Some(next) = next
        {
            // The last segment was completely full, or no header is intact. Later files must still be
            // searched.
            self.is_torn_tail(disk, segments, next, &ChainBreak { offset: BLOCK, ..ChainBreak::default() })?;
        }
        if self.chain.lsn >= self.durable_end || mutant::CUT_ACKNOWLEDGED.on() {
            return Ok(());
        }
        match next.filter(|f| matches!(f.head, HeaderBlock::Damaged { .. })) {
            Some(found) => Err(self.corrupt(found, &head_damage(found))),
            None => Err(OpenError::MissingSegment { segment: end.next().file_name() }),
        }
    }

    fn corrupt(&self, found: &SegmentFile, at: &ChainBreak) -> OpenError {
        OpenError::Corrupt {
            segment: found.name(),
            offset: at.offset,
            expected_crc: at.expected_crc,
            found_crc: at.found_crc,
            durable_end: self.durable_end.0,
        }
    }
}

/// Whether `next` follows `found`, as far as its header shows.
fn follows(next: &SegmentFile, found: &SegmentFile) -> bool {
    next.rebuilt.is_some() || next.header().is_some_and(|h| h.predecessor == found.segment_id)
}

/// Describes a missing or damaged segment header.
fn head_damage(found: &SegmentFile) -> ChainBreak {
    match found.head {
        HeaderBlock::Damaged { stored, computed } => {
            ChainBreak { offset: 0, expected_crc: stored, found_crc: computed }
        }
        _ => ChainBreak::default(),
    }
}

/// The segments that the newest header leads back to, oldest first, and the first one that is missing.
pub(super) fn chain_of(segments: &[SegmentFile]) -> (Vec<&SegmentFile>, SegmentId) {
    let Some(newest) = segments.iter().rev().find(|f| f.header().is_some()) else {
        return (Vec::new(), SegmentId::NONE);
    };
    let mut chain = vec![newest];
    let mut at = newest;
    loop {
        let below = segments.partition_point(|f| f.segment_id < at.segment_id);
        let before = match at.header() {
            Some(header) if at.rebuilt.is_none() => {
                let found = segments.binary_search_by_key(&header.predecessor, |f| f.segment_id);
                found.map_err(|_| header.predecessor)
            }
            // A lost header cannot name its predecessor, so take the newest segment that starts earlier.
            _ => {
                let is_earlier = |other: &SegmentHeader| at.rebuilt.is_none_or(|own| other.start < own.start);
                let before = (0..below).rev().find(|&n| segments[n].header().is_some_and(is_earlier));
                before.ok_or(SegmentId(at.segment_id.0 - 1))
            }
        };
        match before {
            Ok(number) if number < below => {
                at = &segments[number];
                chain.push(at);
            }
            Ok(_) => break (chain.into_iter().rev().collect(), at.segment_id),
            Err(missing) => break (chain.into_iter().rev().collect(), missing),
        }
    }
}
