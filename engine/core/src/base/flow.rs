//! What the queues on a write's way have in common: how fast one drains, and how it is shared.

use std::time::Duration;

use logdrive_shard::Moment;

/// A group with at most this many bytes outstanding has *small* writes. They may pass large ones that wait.
pub(crate) const SMALL_BYTES: u32 = 16 << 10;

/// The least working time in a sample.
const SAMPLE_NANOS: u64 = 10_000_000;
/// The most working time that an estimate remembers. A sample also ends after this long without progress.
const MEMORY_NANOS: u64 = 200_000_000;
/// A queue that was never measured is assumed to drain 100 MiB/s.
const ASSUMED_BYTES_PER_SAMPLE: u64 = 1 << 20;

/// How much work a queue has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    Idle,
    /// It works, and might drain faster if it had more.
    Busy,
    /// It drains as fast as it can.
    Saturated,
}

/// How fast a queue can drain. Only a saturated queue lowers the estimate, so a limit that is derived from it cannot drag it down.
#[derive(Debug)]
pub(crate) struct DrainRate {
    /// The estimate: these bytes in this time. Both decay with each sample.
    bytes: u64,
    nanos: u64,
    sample_bytes: u64,
    sample_nanos: u64,
    sample_is_saturated: bool,
    /// The load since the last update, and the time of that update.
    load: Load,
    since: Moment,
}

impl Default for DrainRate {
    fn default() -> DrainRate {
        DrainRate {
            bytes: ASSUMED_BYTES_PER_SAMPLE,
            nanos: SAMPLE_NANOS,
            sample_bytes: 0,
            sample_nanos: 0,
            sample_is_saturated: false,
            load: Load::Idle,
            since: Moment(0),
        }
    }
}

impl DrainRate {
    /// Counts the bytes that have `drained` since the last call, and notes the load from now on. Returns whether the estimate has changed.
    #[inline]
    pub(crate) fn update(&mut self, now: Moment, drained: u64, load: Load) -> bool {
        let (was, since) = (std::mem::replace(&mut self.load, load), std::mem::replace(&mut self.since, now));
        if was == Load::Idle {
            return false;
        }
        self.sample_bytes += drained;
        self.sample_nanos += now.0.saturating_sub(since.0);
        self.sample_is_saturated |= was == Load::Saturated;
        self.sample_nanos >= if drained > 0 { SAMPLE_NANOS } else { MEMORY_NANOS } && self.end_sample()
    }

    fn end_sample(&mut self) -> bool {
        let (bytes, nanos) = (std::mem::take(&mut self.sample_bytes), std::mem::take(&mut self.sample_nanos));
        if !std::mem::take(&mut self.sample_is_saturated) && bytes <= scale(self.bytes, nanos, self.nanos) {
            return false;
        }
        let kept = self.nanos.min(MEMORY_NANOS) / 8 * 7;
        (self.bytes, self.nanos) = (scale(self.bytes, kept, self.nanos) + bytes, kept + nanos);
        true
    }

    /// The bytes that drain in `time`.
    pub(crate) fn bytes_in(&self, time: Duration) -> u64 {
        scale(self.bytes, time.as_nanos() as u64, self.nanos)
    }

    /// The time that `bytes` take to drain.
    pub(crate) fn time_for(&self, bytes: u64) -> Duration {
        Duration::from_nanos(scale(self.nanos, bytes, self.bytes))
    }
}

/// `value * by / per`, saturating.
pub(crate) fn scale(value: u64, by: u64, per: u64) -> u64 {
    u64::try_from(u128::from(value) * u128::from(by) / u128::from(per.max(1))).unwrap_or(u64::MAX)
}

/// One writer's claim on a queue that others keep full: a quarter of what drains. The last write may overdraw it.
#[derive(Debug, Default)]
pub(crate) struct Share(i64);

impl Share {
    /// Credits its part of the bytes that have `drained`, up to a balance of `most`.
    #[inline]
    pub(crate) fn earn(&mut self, drained: u64, most: u64) {
        self.0 = self.0.saturating_add_unsigned(drained / 4).min(i64::try_from(most).unwrap_or(i64::MAX));
    }

    pub(crate) fn spend(&mut self, bytes: u64) {
        self.0 = self.0.saturating_sub_unsigned(bytes);
    }

    pub(crate) fn left(&self) -> u64 {
        self.0.max(0).unsigned_abs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Drains `bytes` each millisecond for a second, and returns the estimate in the same unit.
    fn drain(rate: &mut DrainRate, bytes: u64, load: Load) -> u64 {
        for _ in 0..1_000 {
            rate.update(Moment(rate.since.0 + 1_000_000), bytes, load);
        }
        rate.bytes_in(Duration::from_millis(1))
    }

    #[test]
    fn estimate_falls_only_under_saturation_and_rises_under_any_load() {
        let mut rate = DrainRate::default();
        assert!(drain(&mut rate, 10, Load::Busy) > 100_000);
        assert!((990..1_010).contains(&drain(&mut rate, 1_000, Load::Saturated)));
        assert!((49_000..51_000).contains(&drain(&mut rate, 50_000, Load::Busy)));
        assert!(drain(&mut rate, 0, Load::Idle) > 49_000);
        assert!(drain(&mut rate, 0, Load::Saturated) < 1_000, "a stall counts");
    }
}
