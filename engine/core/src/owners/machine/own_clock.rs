//! The time of day as one core keeps it: set once, then run by the monotonic clock.

use std::time::Duration;

use logdrive_shard::Moment;

use crate::api::CLOCK_TOLERANCE_MS;

/// The kept time moves towards the system clock by a millisecond this often.
const SLEW_INTERVAL: Duration = Duration::from_secs(1);
/// A larger distance would take many hours to close, and is left to the operator.
const SLEWED_MS_MAX: u64 = 10_000;

/// A clock, as the offset in milliseconds from [`Moment`] to the time since 1970.
pub(super) type Offset = i64;

/// A core's own time, and its system clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnClock {
    /// The time that the core uses and reports. A step of the system clock does not move it.
    pub(super) kept: Offset,
    /// The last reading of the system clock.
    pub(super) system: Offset,
    /// The time at which `kept` was last set.
    pub(super) set_at: u64,
    slewed_at: Moment,
}

impl OwnClock {
    pub(super) fn new(now: Moment, time: u64) -> OwnClock {
        let system = offset_of(now, time);
        OwnClock { kept: system, system, set_at: time, slewed_at: now }
    }

    /// Takes a reading of the system clock.
    #[inline]
    pub(super) fn read(&mut self, now: Moment, time: u64) {
        self.system = offset_of(now, time);
        if now >= self.slewed_at.after(SLEW_INTERVAL) {
            let steps = now.since(self.slewed_at).as_nanos() / SLEW_INTERVAL.as_nanos();
            self.slewed_at = now;
            if self.system.abs_diff(self.kept) <= SLEWED_MS_MAX {
                self.kept += self.system_ahead().clamp(-(steps as i64), steps as i64);
            }
        }
    }

    pub(super) fn set(&mut self, now: Moment, clock: Offset) {
        (self.kept, self.set_at) = (clock, time_at(clock, now));
    }

    pub(super) fn system_ahead(&self) -> i64 {
        self.system - self.kept
    }
}

pub(super) fn agree(a: Offset, b: Offset) -> bool {
    a.abs_diff(b) <= CLOCK_TOLERANCE_MS
}

/// The clock that shows `time` at `now`.
pub(super) fn offset_of(now: Moment, time: u64) -> Offset {
    // The limit leaves room to subtract any two clocks.
    time.min(1 << 61) as i64 - millis(now)
}

pub(super) fn time_at(clock: Offset, now: Moment) -> u64 {
    u64::try_from(millis(now).saturating_add(clock)).unwrap_or(0)
}

fn millis(now: Moment) -> i64 {
    (now.0 / 1_000_000) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_clock_step_is_slewed_and_large_one_ignored() {
        for (step, followed) in [(40, 40), (-3_000, -100), (86_400_000, 0), (-86_400_000, 0)] {
            let mut clock = OwnClock::new(Moment(0), 1 << 40);
            for ms in (0..=100_000).step_by(250) {
                clock.read(Moment(ms * 1_000_000), ((1 << 40) + ms).saturating_add_signed(step));
            }
            assert_eq!(clock.kept - (1 << 40), followed, "a step of {step} ms");
        }
    }
}
