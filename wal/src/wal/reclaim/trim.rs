//! Freeing segments that no entry pins: copy the remaining states, write a trim record, recycle the files.

use super::{LastRewrite, RECLAIM_NANOS};
use crate::disk::Disk;
use crate::format::{Kind, Lsn, MOVE_BYTES, RecordHeader, SCATTERED, SegmentId, encode_moves};
use crate::mutant;
use crate::wal::damage::Verdict;
use crate::wal::space::{Segment, Spare};
use crate::wal::{StreamSlot, Ticket, Wal};

/// The maximum number of states copied in one turn.
const STATES_PER_TURN: usize = 1024;

/// The progress of a trim.
#[derive(Debug)]
pub(super) enum TrimStage {
    /// Nothing is free.
    Idle,
    /// Segments before this id are unneeded once the ticket is durable. The trim record's payload is fixed
    /// now, because the ticket does not cover later rewrites.
    AwaitDurable(Ticket, SegmentId, Vec<u8>),
    /// The trim record is being written.
    Trim(Ticket, Lsn, SegmentId),
}

impl<D: Disk> Wal<D> {
    /// Starts a trim. No live entry lies before `limit`, and no needed record lies before `low`.
    pub(super) fn free(&mut self, low: Lsn, limit: Lsn, now_nanos: u64) {
        if self.has_unwritten_verdicts() {
            // Their positions are not known yet.
            self.reclaim.wanted = true;
            return;
        }
        let begins = self.reclaim.last_rewrites.iter().filter_map(|rewrite| self.begin_needed(rewrite));
        let low = begins.min().map_or(low, |begin| begin.min(low));
        let first_live = self.segments.first_needed(low);
        if Some(first_live) > self.segments.first_id() {
            let start = self.segments.start_of(first_live);
            // Forget a rewrite once it has neither superseded entries nor live copies in the log.
            let index = &self.index;
            let copied = |m: &LastRewrite| {
                index.stream(m.slot).first_at().is_some_and(|at| m.begin < at && at < m.end)
            };
            self.reclaim.last_rewrites.retain(|m| m.dead_until >= start || copied(m));
            // A relocated stream is back in order once all its moved entries are gone.
            let scattered = &mut self.reclaim.scattered;
            scattered.retain(|&slot, newest| {
                index.stream(StreamSlot(slot)).oldest_at().is_some_and(|oldest| oldest <= *newest)
            });
            let named = self.reclaim.last_rewrites.iter().filter(|m| m.dead_until >= start);
            let rewritten = named.map(|m| (m.slot, m.begin));
            let scattered = self.reclaim.scattered.keys().map(|slot| (StreamSlot(*slot), SCATTERED));
            let named = rewritten.chain(scattered).map(|(slot, begin)| (index.stream(slot).id.0, begin));
            let payload = encode_moves(named);
            if payload.len() > self.moves_in(self.batch_bytes_peak) * MOVE_BYTES {
                // More streams were replaced than one record can list. Retry as more segments become free.
                tracing::warn!(
                    streams = payload.len() / MOVE_BYTES,
                    "cannot free old segments yet: too many rewritten streams for one trim record; if this lasts, raise the size of a batch"
                );
                self.reclaim.next_scan_at = now_nanos.saturating_add(RECLAIM_NANOS);
                return;
            }
            self.reclaim.stage = TrimStage::AwaitDurable(self.last_ticket(), first_live, payload);
            self.reclaim.wanted = true;
            return;
        }
        // Only states, compactions and verdicts still pin the oldest segment.
        self.rewrite_states(limit);
        self.reclaim.next_scan_at = now_nanos.saturating_add(RECLAIM_NANOS);
    }

    /// Copies a bounded number of states and compaction records from before `limit`.
    fn rewrite_states(&mut self, limit: Lsn) {
        let (mut rewritten, mut lacks_room) = (0, false);
        for slot in 0..self.index.streams.len() as u32 {
            let stream = &self.index.streams[slot as usize];
            let state_old = stream.state_low().is_some_and(|at| at < limit);
            let mark_old = stream.compacted_at.is_some_and(|at| at < limit);
            if !state_old && !mark_old {
                continue;
            }
            lacks_room = self.reclaim.room < (stream.state.len() + 4096) as u64;
            if rewritten == STATES_PER_TURN || lacks_room {
                break;
            }
            rewritten += 1;
            let slot = StreamSlot(slot);
            let (id, index) = (stream.id, stream.compacted);
            if mark_old {
                let record = RecordHeader { kind: Kind::Compacted, stream: id.0, index, tag: 0, note: 0 };
                let (lsn, _) = self.put(&record, &[]);
                self.index.stream_mut(slot).compacted_at = Some(lsn);
            }
            if state_old {
                self.copy_state(slot);
            }
        }
        // Move verdicts too. One for an abandoned stream will never be healed.
        let old = |verdict: &Verdict| verdict.at.is_some_and(|at| at < limit && !mutant::VERDICT_PINS.on());
        let verdicts: Vec<_> = self.losses.verdicts().filter(|(_, verdict)| old(verdict)).collect();
        for (slot, verdict) in &verdicts {
            self.losses.add_verdict(*slot, Verdict { at: None, ..*verdict });
        }
        // Otherwise wait for the next event.
        self.reclaim.wanted = rewritten > 0 || lacks_room || !verdicts.is_empty();
    }

    /// The maximum number of streams that a trim record can list, also after a restart with the present options.
    pub(super) fn moves_max(&self) -> usize {
        self.moves_in(self.options.batch_bytes_max)
    }

    /// Lets a trim record list the streams that an earlier run has moved. Its batches may have been larger.
    pub(in crate::wal) fn admit_recovered_moves(&mut self) {
        let bytes = (self.reclaim.last_rewrites.len() + self.reclaim.scattered.len()) * MOVE_BYTES;
        self.batch_bytes_peak =
            self.batch_bytes_peak.max(bytes.min(self.options.payload_bytes_max as usize) as u32);
    }

    fn moves_in(&self, batch_bytes: u32) -> usize {
        (self.options.payload_bytes_max.min(batch_bytes) as usize / MOVE_BYTES).max(1)
    }

    /// Advances a trim: writes the record once the copies are durable, and frees the files once the record
    /// is.
    pub(super) fn maybe_trim(&mut self) {
        if let TrimStage::AwaitDurable(ticket, first_live, payload) = &mut self.reclaim.stage
            && (self.durable >= *ticket || mutant::TRIM_UNSETTLED.on())
        {
            let (first_live, payload) = (*first_live, std::mem::take(payload));
            let record = RecordHeader { kind: Kind::Trim, stream: 0, index: first_live.0, tag: 0, note: 0 };
            let (lsn, ticket) = self.put(&record, &payload);
            self.reclaim.stage = TrimStage::Trim(ticket, lsn, first_live);
        }
        let TrimStage::Trim(ticket, lsn, first_live) = self.reclaim.stage else { return };
        if self.durable < ticket {
            return;
        }
        self.reclaim.trimmed_at = lsn;
        while let Some(front) = self.segments.front() {
            if front.segment_id >= first_live {
                self.reclaim.stage = TrimStage::Idle;
                return;
            }
            if front.readers > 0 {
                return;
            }
            let Some(segment) = self.segments.pop_front() else { return };
            self.stats.segments_recycled += 1;
            let Segment { segment_id, file, bytes, .. } = segment;
            self.segments.spares.push_back(Spare { name: segment_id.file_name(), file, bytes });
        }
    }
}
