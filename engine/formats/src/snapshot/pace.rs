//! A token bucket that limits bytes per second. The caller supplies the time.

use logdrive_shard::Moment;

const SECOND: i128 = 1_000_000_000;
/// The bucket holds 1/N of a second's bytes, and at least one chunk.
const BURST_SHARE: u64 = 20;

pub struct Pace {
    bytes_per_s: u64,
    /// The available bytes, scaled by 10^9 to avoid rounding. Negative if the last write overdrew the bucket.
    level: i128,
    full: i128,
    at: Moment,
}

impl Pace {
    /// A rate of 0 means no limit.
    pub fn new(bytes_per_s: u64, chunk_bytes: u32) -> Pace {
        let full = i128::from((bytes_per_s / BURST_SHARE).max(u64::from(chunk_bytes))) * SECOND;
        Pace { bytes_per_s, level: full, full, at: Moment(0) }
    }

    /// Another rate starts with a full bucket.
    pub fn set_rate(&mut self, bytes_per_s: u64, chunk_bytes: u32) {
        if bytes_per_s != self.bytes_per_s {
            *self = Pace { at: self.at, ..Pace::new(bytes_per_s, chunk_bytes) };
        }
    }

    /// Refills the bucket. Time never goes back.
    pub fn advance(&mut self, now: Moment) {
        let nanos = i128::from(now.0.saturating_sub(self.at.0));
        self.at = self.at.max(now);
        self.level = self.full.min(self.level + nanos * i128::from(self.bytes_per_s));
    }

    pub fn is_open(&self) -> bool {
        self.bytes_per_s == 0 || self.level > 0
    }

    pub fn take(&mut self, bytes: u32) {
        if self.bytes_per_s > 0 {
            // Cap the debt, so that a forced burst does not cause minutes of stalling.
            self.level = (self.level - i128::from(bytes) * SECOND).max(self.level.min(-self.full));
        }
    }

    /// Takes a write that may be larger than the bucket. It has waited for [`Pace::is_open`], which bounds the debt.
    pub(crate) fn take_in_full(&mut self, bytes: u32) {
        if self.bytes_per_s > 0 {
            self.level -= i128::from(bytes) * SECOND;
        }
    }

    /// When the next write is allowed.
    pub fn opens_at(&self) -> Moment {
        if self.is_open() {
            return self.at;
        }
        let nanos = -self.level / i128::from(self.bytes_per_s) + 1;
        Moment(self.at.0.saturating_add(u64::try_from(nanos).unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_run_throughput_matches_limit() {
        let (rate, chunk) = (1_000_000, 65_536_u32);
        let mut pace = Pace::new(rate, chunk);
        let (mut now, mut sent) = (Moment(0), 0);
        while now.0 < 10_000_000_000 {
            pace.advance(now);
            if pace.is_open() {
                pace.take(chunk);
                sent += u64::from(chunk);
            } else {
                now = pace.opens_at();
            }
        }
        assert!(
            (10_000_000..=10_000_000 + 2 * u64::from(chunk)).contains(&sent),
            "{sent} bytes in ten seconds"
        );
    }

    #[test]
    fn unlimited_pace_never_blocks() {
        let mut pace = Pace::new(0, 4096);
        pace.take(u32::MAX);
        pace.advance(Moment(5));
        assert!(pace.is_open());
        assert_eq!(pace.opens_at(), Moment(5));
    }
}
