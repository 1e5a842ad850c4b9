//! For an owner that plans how its streams leave the old segments, instead of waiting for the log's requests.

use super::CRITICAL_PAUSE_NANOS;
use super::pressure::Pressure;
use crate::disk::Disk;
use crate::wal::{StreamSlot, Wal};

impl<D: Disk> Wal<D> {
    /// The position of the stream's oldest entry, if it has one.
    #[doc(hidden)]
    pub fn oldest_position(&self, stream: StreamSlot) -> Option<u64> {
        self.first_needed(stream).map(|at| at.0)
    }

    /// The end of the segments that must be freed until less than `keep_bytes` are used. They include the oldest, but never the newest.
    #[doc(hidden)]
    pub fn excess_end(&self, keep_bytes: u64) -> Option<u64> {
        let (mut used, mut end) = (self.segments.used_bytes(), None);
        for segment in (0..self.segments.count().saturating_sub(1)).map(|number| self.segments.get(number)) {
            (used, end) = (used - segment.bytes, Some(segment.end.0));
            if used < keep_bytes {
                break;
            }
        }
        end
    }

    /// The bytes that [`Wal::admit`] would still accept.
    #[doc(hidden)]
    pub fn entry_room(&self) -> u64 {
        self.entry_room
    }

    /// Whether a stream is being moved, or waits for the move that [`Wal::rewrite`] has queued.
    #[doc(hidden)]
    pub fn is_moving(&self) -> bool {
        self.reclaim.rewriter.is_busy() || self.reclaim.rewriter.has_orders()
    }

    /// Whether the log would move all these streams out of the old segments now. Until space is short, it leaves a large one, and any
    /// while little is dead. A round that has moved nothing is expected to do no better until the outlook changes.
    #[doc(hidden)]
    pub fn would_move(&self, streams: &[StreamSlot]) -> bool {
        let outlook = self.outlook();
        let is_hopeful = self.is_moving() || self.reclaim.fruitless != Some(outlook);
        streams.iter().all(|&stream| {
            let is_small = self.index.stream(stream).bytes <= self.options.rewrite_bytes_max;
            is_hopeful && (outlook.pressure >= Pressure::Urgent || (is_small && outlook.is_worth_rewriting))
        })
    }

    /// Lets the log grow beyond half, up to `used_bytes` or three quarters, before anything is moved.
    #[doc(hidden)]
    pub fn reclaim_from(&mut self, used_bytes: u64) {
        let before = std::mem::replace(&mut self.reclaim.owner_start_bytes, used_bytes);
        self.reclaim.wanted |= used_bytes < before;
    }

    /// Names the streams that the owner is about to compact or has ordered to move. The log leaves them in place, because copies would
    /// only take room. It asks again in its next round.
    #[doc(hidden)]
    pub fn leave_to_owner(&mut self, mut streams: Vec<StreamSlot>) {
        self.reclaim.owner_plans = true;
        streams.sort_unstable_by_key(|stream| stream.0);
        if let Some(mut round) = self.reclaim.round.take() {
            let had_pins = !round.pins.is_empty();
            round.pins.retain(|&(stream, bytes)| {
                let is_left = streams.binary_search_by_key(&stream.0, |left| left.0).is_ok();
                if is_left && self.may_rewrite(stream, bytes) {
                    round.pending_bytes = round.pending_bytes.saturating_sub(bytes);
                }
                !is_left
            });
            if had_pins && round.pins.is_empty() {
                self.reclaim.next_round_at = round.since_nanos.saturating_add(CRITICAL_PAUSE_NANOS);
                self.reclaim.wanted = true;
            } else {
                self.reclaim.round = Some(round);
            }
        }
    }
}
