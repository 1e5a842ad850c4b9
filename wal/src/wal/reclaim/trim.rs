//! Freeing segments that no entry pins: copy the remaining states, write a trim record, recycle the files.

use super::{LastRewrite, RECLAIM_NANOS};
use crate::disk::Disk;
use crate::format::{Kind, Lsn, MOVE_BYTES, RecordHeader, SCATTERED, SegmentId, encode_moves};
use crate::mutant;
use crate::wal::damage::Verdict;
use crate::wal::space::{Segment, Spare};
use crate::wal::{StreamSlot, Ticket, Wal};

/// Streams whose state is written again in one turn at most.
const STATES_PER_TURN: usize = 1024;

/// Where giving up segments stands.
#[derive(Debug)]
pub(super) enum TrimStage {
    /// Nothing is free.
    Idle,
    /// Segments before this one are not needed, once the ticket is durable; and what the trim record will say of rewrites. That
    /// is kept from now: later ones are not covered by the ticket.
    AwaitDurable(Ticket, SegmentId, Vec<u8>),
    /// The trim record that says so is on its way.
    Trim(Ticket, Lsn, SegmentId),
}

impl<D: Disk> Wal<D> {
    /// No entry lies before `limit`; what does not lie before `low` is all that is needed.
    pub(super) fn free(&mut self, low: Lsn, limit: Lsn, now_nanos: u64) {
        if self.has_unwritten_verdicts() {
            // Nothing tells yet where they will be.
            self.reclaim.wanted = true;
            return;
        }
        let begins = self.reclaim.last_rewrites.iter().filter_map(|rewrite| self.begin_needed(rewrite));
        let low = begins.min().map_or(low, |begin| begin.min(low));
        let first_live = self.segments.first_needed(low);
        if Some(first_live) > self.segments.first_id() {
            let start = self.segments.start_of(first_live);
            // Rewrites whose superseded entries are all gone need not be named, and those without a copy not be known.
            let index = &self.index;
            let copied = |m: &LastRewrite| {
                index.stream(m.slot).first_at().is_some_and(|at| m.begin < at && at < m.end)
            };
            self.reclaim.last_rewrites.retain(|m| m.dead_until >= start || copied(m));
            // Streams that were moved in parts are in order again once all that was moved is gone.
            let scattered = &mut self.reclaim.scattered;
            scattered.retain(|&slot, newest| {
                index.stream(StreamSlot(slot)).oldest_at().is_some_and(|oldest| oldest <= *newest)
            });
            let named = self.reclaim.last_rewrites.iter().filter(|m| m.dead_until >= start);
            let rewritten = named.map(|m| (m.slot, m.begin));
            let scattered = self.reclaim.scattered.keys().map(|slot| (StreamSlot(*slot), SCATTERED));
            let named = rewritten.chain(scattered).map(|(slot, begin)| (index.stream(slot).id.0, begin));
            let payload = encode_moves(named);
            if payload.len() > self.moves_max() * MOVE_BYTES {
                // Owners have replaced more streams at once than a record has room for. It is tried again as segments come to an end.
                tracing::warn!(
                    streams = payload.len() / MOVE_BYTES,
                    "too many streams to give up old segments"
                );
                self.reclaim.next_scan_at = now_nanos.saturating_add(RECLAIM_NANOS);
                return;
            }
            self.reclaim.stage = TrimStage::AwaitDurable(self.last_ticket(), first_live, payload);
            self.reclaim.wanted = true;
            return;
        }
        // No entry holds the oldest segment back, only states, marks and verdicts.
        self.rewrite_states(limit);
        self.reclaim.next_scan_at = now_nanos.saturating_add(RECLAIM_NANOS);
    }

    /// Writes states and compaction marks from before `limit` again, a bounded number at a time.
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
        // Verdicts may be of streams that are over, so that no owner will ever deal with them.
        let old = |verdict: &Verdict| verdict.at.is_some_and(|at| at < limit && !mutant::VERDICT_PINS.on());
        let verdicts: Vec<_> = self.losses.verdicts().filter(|(_, verdict)| old(verdict)).collect();
        for (slot, verdict) in &verdicts {
            self.losses.add_verdict(*slot, Verdict { at: None, ..*verdict });
        }
        // Otherwise there is nothing to be done before something happens.
        self.reclaim.wanted = rewritten > 0 || lacks_room || !verdicts.is_empty();
    }

    /// Streams that a trim record has to name may be so many.
    pub(super) fn moves_max(&self) -> usize {
        (self.options.payload_bytes_max.min(self.options.batch_bytes_max) as usize / MOVE_BYTES).max(1)
    }

    /// Takes what is free one step further: everything settled, so the trim record; that durable, so the files.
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
