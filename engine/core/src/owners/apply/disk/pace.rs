//! How fast a group applies. An appended entry cannot be withdrawn, so its wait must be foreseen.

use std::time::Duration;

use logdrive_shard::Moment;

#[derive(Clone, Copy, Default)]
pub(crate) struct Pace {
    /// The time of an entry in recent jobs.
    entry_micros: u32,
    /// When the latest job began. It wraps around.
    began_micros: u32,
}

impl Pace {
    pub(crate) fn begin(&mut self, now: Moment) {
        self.began_micros = (now.0 / 1_000) as u32;
    }

    /// The time rises in steps, so that one stall of the store refuses little. It falls slowly, or one cheap entry would let in all
    /// that waits.
    pub(crate) fn end(&mut self, now: Moment, entries: usize) {
        let micros = self.elapsed_micros(now) / (entries as u32).max(1);
        let old = self.entry_micros;
        self.entry_micros = micros.clamp(old - old / 8, old.max(50).saturating_mul(8));
    }

    /// How long `entries` will still take. Counting what a job has done so far lets the next one fill meanwhile. A job that
    /// overruns is expected to go on for half as long again.
    #[inline]
    pub(crate) fn time_for(self, now: Moment, entries: u64, is_applying: bool) -> Duration {
        let done = if is_applying { u64::from(self.elapsed_micros(now)) } else { 0 };
        let left = entries.saturating_mul(self.entry_micros.into()).saturating_sub(done);
        Duration::from_micros(left.max(done / 2))
    }

    fn elapsed_micros(self, now: Moment) -> u32 {
        ((now.0 / 1_000) as u32).wrapping_sub(self.began_micros)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_follows_slow_jobs_in_steps_and_falls_while_one_runs() {
        let (mut pace, at) = (Pace::default(), |ms: u64| Moment(ms * 1_000_000));
        for (began, expected_ms) in [(0, 4), (100, 32), (200, 200)] {
            pace.begin(at(began));
            pace.end(at(began + 40), 2);
            assert_eq!(pace.time_for(at(began + 90), 10, false).as_millis(), expected_ms);
        }
        pace.begin(at(300));
        assert_eq!([350, 900].map(|ms| pace.time_for(at(ms), 10, true).as_millis()), [150, 300]);
        pace.end(at(300), 1);
        assert_eq!(pace.time_for(at(300), 10, false).as_millis(), 175);
    }
}
