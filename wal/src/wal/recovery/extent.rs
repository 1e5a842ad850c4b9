//! Proves that a closed log is whole, against a record that its owner keeps elsewhere.
//!
//! A log that has lost its newest files looks like a shorter one. So the owner notes the log's [`Extent`] now and then. No write waits
//! for that, because the seals cover the time since: nothing in a segment is acknowledged before its predecessor's seal is durable, and
//! the segments of one run have consecutive ids.

use super::chain::{Replay, chain_of};
use super::hole::is_sealed;
use super::rewrite_recovery::RewriteRecovery;
use super::scan::{Chain, SegmentFile, scan_segment};
use super::{LOG_ID_UNKNOWN, Listing, check_identity, list};
use crate::disk::Disk;
use crate::format::{Lsn, SegmentId};
use crate::mutant;
use crate::wal::{EntryHeader, OpenError, Recovery, StreamId, Wal};

/// How far a log had come at some time. The default holds for every log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extent {
    /// The log's id, or 0.
    pub log_id: u64,
    /// Everything before this position was durable.
    pub end: u64,
    /// The id of the newest segment in use, or 0.
    pub segment: u64,
    /// The id of the segment after it, or 0 if the log may have been opened since.
    pub successor: u64,
}

impl Extent {
    /// What still holds once the log begins to open again, which renames its unused files.
    #[must_use]
    pub fn reopened(self) -> Extent {
        Extent { log_id: 0, successor: 0, ..self }
    }

    /// Checks that the log on `disk` opens and has all of this extent, and returns how far it reaches. It changes nothing. Of an
    /// undamaged log it reads only the headers and the tail.
    pub fn check<D: Disk>(self, disk: &mut D) -> Result<Extent, OpenError> {
        let listing = list(disk)?;
        check_identity(&listing, self.log_id, 0)?;
        let (last, end) = match plain_end(disk, &listing)? {
            Some(found) => found,
            None => {
                let mut replay = Replay::new();
                let followed = replay.follow(disk, &listing.segments, &listing.marks, &mut Ignored);
                followed.map_err(|error| self.with_right_name(error, &listing))?;
                (replay.kept.last().map_or(SegmentId::NONE, |last| last.segment_id), replay.chain.lsn)
            }
        };
        let file = |id| listing.segments.iter().find(|found| found.segment_id == id);
        let recorded = SegmentId(self.segment);
        let needed =
            match file(last) {
                _ if listing.segments.is_empty() => recorded,
                _ if self.successor == 0 => last,
                _ if last < recorded => recorded,
                Some(found) if is_sealed(disk, found, end)? && !mutant::SEAL_IGNORED.on() => {
                    if last == recorded { SegmentId(self.successor) } else { last.next() }
                }
                _ => last,
            };
        if needed != SegmentId::NONE && file(needed).is_none() {
            return Err(OpenError::MissingSegment { segment: needed.file_name() });
        }
        if end.0 < self.end {
            return Err(OpenError::Shortened {
                segment: recorded.file_name(),
                end: end.0,
                durable_end: self.end,
            });
        }
        Ok(Extent { end: end.0, segment: last.0, ..Extent::default() })
    }

    /// A replay has to guess the id of a segment that is missing at the end, and a restart skips ids.
    fn with_right_name(self, error: OpenError, listing: &Listing) -> OpenError {
        let recorded = SegmentId(self.segment);
        let is_reached =
            listing.segments.iter().any(|found| found.segment_id >= recorded && found.header().is_some());
        match error {
            OpenError::MissingSegment { .. } if recorded != SegmentId::NONE && !is_reached => {
                OpenError::MissingSegment { segment: recorded.file_name() }
            }
            error => error,
        }
    }
}

impl<D: Disk> Wal<D> {
    /// How far the log has come.
    #[doc(hidden)]
    #[inline]
    pub fn extent(&self) -> Extent {
        Extent {
            log_id: if self.log_id == LOG_ID_UNKNOWN { 0 } else { self.log_id },
            end: self.durable_end.0,
            segment: self.segments.last_id().0,
            successor: self.segments.successor().0,
        }
    }
}

/// The last segment and the end of a log, unless something is amiss that only a replay can judge.
fn plain_end<D: Disk>(disk: &mut D, listing: &Listing) -> Result<Option<(SegmentId, Lsn)>, OpenError> {
    let (files, missing) = chain_of(&listing.segments);
    let intact = |found: &&SegmentFile| found.header().copied().filter(|_| found.rebuilt.is_none());
    let headers: Vec<_> = files.iter().map(intact).collect::<Option<_>>().unwrap_or_default();
    let (Some(oldest), Some(newest)) = (headers.first(), headers.last()) else { return Ok(None) };
    let attested = newest.durable_end.max(listing.marks.durable_end);
    if missing != SegmentId::NONE
        && newest.first_live < oldest.segment_id
        && RewriteRecovery::find(disk, &files, missing, attested)?.first_live() < oldest.segment_id
    {
        return Ok(None);
    }
    let from = headers.iter().rposition(|header| header.start <= newest.durable_end).unwrap_or(0);
    let mut end = headers[from].start;
    for (at, header) in headers.iter().enumerate().skip(from) {
        if header.start != end {
            return Ok(None);
        }
        let mut chain = Chain { lsn: header.start, crc: Some(header.crc) };
        let limit = headers.get(at + 1).map(|next| next.start);
        scan_segment(disk, files[at], header, limit, &mut chain, &mut |_, _, _| Ok::<_, OpenError>(()))??;
        end = chain.lsn;
    }
    let last = files[files.len() - 1];
    let attested = attested.max(super::scan::attested(disk, last, last.offset(end))?);
    Ok((end >= attested).then_some((newest.segment_id, end)))
}

struct Ignored;

impl Recovery for Ignored {
    fn entry(&mut self, _: StreamId, _: EntryHeader, _: &[u8]) {}
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
}
