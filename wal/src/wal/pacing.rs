//! Decides when to submit the open batch in the middle of the owner's turn, and whether the disk has time to
//! zero segments.
//!
//! Without early submits, all appends in flight merge into one batch as soon as the owner has once waited for
//! all of them. From then on the disk and the CPU take turns instead of overlapping. But too many submits
//! waste CPU: a write of any size costs as much as a hundred appends.

/// The smallest early write, even on an idle disk.
const IDLE_BYTES_MIN: u64 = 8 << 10;
/// With other writes in flight, an early write saves less time, so it needs this many records or bytes.
const BUSY_RECORDS_MIN: u32 = 256;
const BUSY_BYTES_MIN: u64 = 64 << 10;
/// The mean number of writes in flight, in hundredths, at which the disk counts as the bottleneck. Below it,
/// more writes would only cost CPU.
const BUSY_DEPTH_MIN: u64 = 150;
/// The measuring window, in batches. It also ends when the disk goes idle.
const WINDOW_BATCHES: u32 = 16;
/// A load is heavy from this mean batch size and this mean number of writes in flight, in hundredths. Zeroing
/// costs per byte and an unwritten extent costs per write, so small batches gain by zeroing even on a busy disk.
const HEAVY_BYTES_MIN: u64 = 16 << 10;
const HEAVY_DEPTH_MIN: u64 = 25;

#[derive(Debug)]
pub(super) struct Pacing {
    /// The recent peak of bytes in flight or queued, divided among the write slots and the open batch.
    part_bytes: u64,
    /// The recent mean number of writes in flight, in hundredths.
    depth: u64,
    /// The recent mean size of a batch.
    batch_bytes: u64,
    /// The current window: peak bytes, batch count, total write time and start time.
    peak_bytes: u64,
    batches: u32,
    write_nanos: u64,
    since_nanos: u64,
}

impl Pacing {
    pub(super) fn new(now_nanos: u64) -> Pacing {
        Pacing {
            part_bytes: u64::MAX,
            depth: 0,
            batch_bytes: 0,
            peak_bytes: 0,
            batches: 0,
            write_nanos: 0,
            since_nanos: now_nanos,
        }
    }

    /// Records the submit of a batch of `bytes`. `total_bytes` are now in flight or queued.
    pub(super) fn on_submitted(&mut self, bytes: u64, total_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(total_bytes);
        // A moving average over about 32 batches.
        self.batch_bytes = self.batch_bytes - self.batch_bytes / 32 + bytes / 32;
    }

    /// Records a write that took `nanos`. `in_flight` of at most `writes_in_flight` writes remain.
    pub(super) fn on_written(&mut self, nanos: u64, in_flight: u32, writes_in_flight: u32, now_nanos: u64) {
        self.batches += 1;
        self.write_nanos = self.write_nanos.saturating_add(nanos);
        if in_flight > 0 && self.batches < WINDOW_BATCHES {
            return;
        }
        self.part_bytes = (self.peak_bytes / (u64::from(writes_in_flight) + 1)).max(IDLE_BYTES_MIN);
        let elapsed = now_nanos.saturating_sub(self.since_nanos).max(1);
        let depth = self.write_nanos.saturating_mul(100) / elapsed;
        // A moving average over about 130 batches, or fewer if the disk went idle.
        self.depth = self.depth - self.depth / 8 + depth.min(100 * u64::from(writes_in_flight)) / 8;
        (self.peak_bytes, self.batches, self.write_nanos, self.since_nanos) = (0, 0, 0, now_nanos);
    }

    /// Whether to submit an open batch of this size while `in_flight` writes are pending.
    #[inline]
    pub(super) fn is_worth_a_write(&self, bytes: u64, records: u32, in_flight: u32) -> bool {
        let worth = in_flight == 0
            || self.depth >= BUSY_DEPTH_MIN && (records >= BUSY_RECORDS_MIN || bytes >= BUSY_BYTES_MIN);
        worth && bytes >= self.part_bytes
    }

    /// Whether large batches keep the disk busy, so that zeroing would take its bandwidth from them.
    pub(super) fn is_heavy(&self) -> bool {
        self.batch_bytes >= HEAVY_BYTES_MIN && self.is_busy()
    }

    /// Whether the disk has had work for a good part of the recent time, and not just a burst.
    pub(super) fn is_busy(&self) -> bool {
        self.depth >= HEAVY_DEPTH_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_writes_are_issued_only_when_disk_is_bottleneck() {
        let mut pace = Pacing::new(0);
        assert!(!pace.is_worth_a_write(1 << 20, 5_000, 0), "nobody knows yet how much comes at once");
        // One write after another.
        let mut now = 0;
        for _ in 0..200 {
            pace.on_submitted(20 << 10, 100 << 10);
            now += 100_000;
            pace.on_written(100_000, 1, 4, now);
        }
        assert!(pace.is_worth_a_write(20 << 10, 10, 0), "the disk is idle, and a fifth is there");
        assert!(!pace.is_worth_a_write(19 << 10, 1_000, 0));
        assert!(!pace.is_worth_a_write(80 << 10, 1_000, 1), "one write at a time keeps up");
        // Two writes are always in flight, so the disk is the bottleneck.
        for _ in 0..200 {
            pace.on_submitted(20 << 10, 100 << 10);
            now += 50_000;
            pace.on_written(100_000, 1, 4, now);
        }
        assert!(pace.is_worth_a_write(20 << 10, 256, 1));
        assert!(!pace.is_worth_a_write(20 << 10, 255, 1), "a small one costs more than it saves");
        assert!(pace.is_worth_a_write(64 << 10, 5, 1));
    }
}
