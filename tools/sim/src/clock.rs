//! The world's clock, and node clocks that drift or jump.

/// A moment of the world's clock, in nanoseconds.
pub type Nanos = u64;

/// One microsecond.
pub const MICROSECOND: Nanos = 1_000;

/// One millisecond.
pub const MILLISECOND: Nanos = 1_000_000;

/// One second.
pub const SECOND: Nanos = 1_000_000_000;

/// A time that is never reached.
pub const NEVER: Nanos = Nanos::MAX;

/// A node's CLOCK_BOOTTIME. It may drift or jump ahead (as in a suspended virtual machine) but never goes
/// back. After a reboot it may start from any value.
#[derive(Clone, Debug)]
pub struct NodeClock {
    /// World time of the last adjustment.
    world: Nanos,
    /// The clock's reading at that time.
    shown: Nanos,
    /// Drift in parts per million; positive is fast.
    drift_ppm: i64,
}

impl NodeClock {
    /// A clock that shows `shown` at `world`.
    pub fn new(world: Nanos, shown: Nanos) -> NodeClock {
        NodeClock { world, shown, drift_ppm: 0 }
    }

    /// The clock's reading at a given world time.
    pub fn shows(&self, world: Nanos) -> Nanos {
        let passed = world.saturating_sub(self.world);
        if self.drift_ppm == 0 {
            return self.shown + passed;
        }
        let speed = 1_000_000 + i128::from(self.drift_ppm);
        self.shown + (i128::from(passed) * speed / 1_000_000) as Nanos
    }

    /// The earliest world time at which the clock reads at least `shown`.
    pub fn moment(&self, shown: Nanos) -> Nanos {
        if shown == NEVER {
            return NEVER;
        }
        let ahead = shown.saturating_sub(self.shown);
        if self.drift_ppm == 0 {
            return self.world.saturating_add(ahead);
        }
        let speed = 1_000_000 + i128::from(self.drift_ppm);
        let passed = (i128::from(ahead) * 1_000_000 + speed - 1) / speed;
        self.world.saturating_add(Nanos::try_from(passed).unwrap_or(NEVER))
    }

    /// Sets the drift from `now` on, in parts per million; positive is fast.
    pub fn drift(&mut self, now: Nanos, ppm: i64) {
        *self = NodeClock { world: now, shown: self.shows(now), drift_ppm: ppm };
    }

    /// The clock jumps ahead.
    pub fn step(&mut self, now: Nanos, ahead: Nanos) {
        *self = NodeClock { world: now, shown: self.shows(now) + ahead, drift_ppm: self.drift_ppm };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drifting_clock_is_monotonic_and_invertible() {
        let mut clock = NodeClock::new(1_000, 77);
        let mut last = 0;
        for (n, ppm) in [0, 40_000, -40_000, 3, -7].into_iter().enumerate() {
            let now = 1_000 + n as u64 * 10_000;
            clock.drift(now, ppm);
            clock.step(now + 5, n as u64 * 13);
            for at in (now + 5..now + 9_000).step_by(777) {
                let shown = clock.shows(at);
                assert!(shown >= last, "{shown} after {last}");
                last = shown;
                let wanted = shown + 1234;
                let moment = clock.moment(wanted);
                assert!(clock.shows(moment) >= wanted);
                assert!(moment == at || clock.shows(moment - 1) < wanted);
            }
        }
        assert_eq!(clock.moment(NEVER), NEVER);
    }
}
