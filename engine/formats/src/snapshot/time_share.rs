//! Limits the share of a core's time spent on snapshots, by alternating budgeted slices with pauses. The
//! caller supplies the time.

use std::time::Duration;

use logdrive_shard::Moment;

/// A slice needs at least 1/N of the budget, because starting one has a cost.
const GRANTS_PER_BUDGET: u64 = 2;
/// The most that one slice is charged, in budgets. A longer slice must have been descheduled.
const BUDGETS_OWED_MAX: u64 = 320;
/// The slice length on an otherwise idle core, in budgets. It trades the delay for new work against the few
/// microseconds that each slice costs to start.
const BUDGETS_ALONE: u64 = 4;
/// An idle core pauses for 1/N of a slice's duration to check for new work.
const RESTS_PER_SLICE: u64 = 4;

/// Limits snapshot work on a busy core to `budget` per `interval`, in slices of at most `budget`.
///
/// Credit accrues over time, and slices spend it. A core that asks often gets small slices; one that wakes
/// only for this gets full ones. If a slice overruns, on a slow machine or in a step that cannot be split, a
/// longer pause follows, so the share holds at any speed.
///
/// A core that has been otherwise idle for an interval needs no credit. It runs slices of four budgets with
/// short pauses, and is charged only for overruns.
#[derive(Clone, Debug)]
pub struct Share {
    budget: u64,
    interval: u64,
    /// Unspent credit in nanoseconds, scaled by `interval` to avoid rounding. Negative after an overrun.
    earned: i128,
    at: Moment,
    /// The last grant, if it was free because the core was idle.
    free: Option<u64>,
    /// The end of an idle core's pause.
    rests_until: Moment,
}

impl Share {
    /// The interval is raised to at least two budgets, so snapshots get at most half of a busy core.
    pub fn new(budget: Duration, interval: Duration) -> Share {
        let budget = (budget.as_nanos() as u64).max(1);
        let interval = (interval.as_nanos() as u64).max(2 * budget);
        let earned = i128::from(budget) * i128::from(interval);
        Share { budget, interval, earned, at: Moment(0), free: None, rests_until: Moment(0) }
    }

    /// How long a slice starting now may run, or `None` if that is too short. `others_at` is when the core
    /// last had other work.
    pub fn grant(&mut self, now: Moment, others_at: Moment) -> Option<Duration> {
        let nanos = i128::from(now.0.saturating_sub(self.at.0));
        self.at = self.at.max(now);
        self.earned = self.full().min(self.earned + nanos * i128::from(self.budget));
        let is_alone = now >= self.alone_at(others_at) && self.earned >= 0;
        self.free = is_alone.then_some(BUDGETS_ALONE * self.budget);
        if let Some(free) = self.free {
            return Some(Duration::from_nanos(free));
        }
        let granted = self.earned / i128::from(self.interval);
        let least = i128::from((self.budget / GRANTS_PER_BUDGET).max(1));
        // This is at most the budget, which fits in 64 bits.
        (granted >= least).then(|| Duration::from_nanos(granted as u64))
    }

    /// Charges the actual duration of the granted slice.
    pub fn spend(&mut self, took: Duration) {
        let most = self.budget.saturating_mul(BUDGETS_OWED_MAX);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX).min(most);
        self.rests_until = Moment(self.at.0.saturating_add(nanos + nanos / RESTS_PER_SLICE));
        let owed = match self.free.take() {
            // A free slice earns no credit, so new work is not immediately delayed by another slice.
            Some(free) => {
                self.earned = self.earned.min(0);
                self.at = Moment(self.at.0.saturating_add(nanos));
                nanos.saturating_sub(free)
            }
            None => nanos,
        };
        self.earned -= i128::from(owed) * i128::from(self.interval);
    }

    /// When to wake for the next slice if nothing else happens first.
    pub fn due_at(&self, others_at: Moment) -> Moment {
        let alone_at = self.alone_at(others_at).max(self.earned_at(0));
        self.earned_at(self.full()).min(alone_at)
    }

    /// When the core will have been idle for an interval and finished its pause.
    fn alone_at(&self, others_at: Moment) -> Moment {
        self.rests_until.max(Moment(others_at.0.saturating_add(self.interval)))
    }

    fn earned_at(&self, earned: i128) -> Moment {
        let missing = (earned - self.earned).max(0);
        let nanos = (missing + i128::from(self.budget) - 1) / i128::from(self.budget);
        Moment(self.at.0.saturating_add(u64::try_from(nanos).unwrap_or(u64::MAX)))
    }

    fn full(&self) -> i128 {
        i128::from(self.budget) * i128::from(self.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: u64 = 1_000;
    /// A time in the far future, so the core always counts as busy.
    const BUSY: Moment = Moment(u64::MAX);

    fn us(n: u64) -> Duration {
        Duration::from_micros(n)
    }

    /// Runs slices for 100 ms, asking at least every `every` microseconds. Each takes `times` its grant.
    /// Returns their total time and count.
    fn take(share: &mut Share, (every, times): (u64, u32), others_at: Moment) -> (u64, u64) {
        let (mut now, mut took, mut slices) = (Moment(0), 0, 0);
        while now.0 < 100_000 * US {
            now = now.after(us(every));
            if let Some(granted) = share.grant(now, others_at) {
                let slice = granted * times;
                share.spend(slice);
                now = now.after(slice);
                took += slice.as_nanos() as u64;
                slices += 1;
            }
        }
        (took, slices)
    }

    #[test]
    fn slice_size_adapts_to_poll_rate_within_share() {
        let share = || Share::new(us(10), us(50));
        let (often, many) = take(&mut share(), (1, 1), BUSY);
        let (rarely, few) = take(&mut share(), (60, 1), BUSY);
        assert!((19_000 * US..=20_050 * US).contains(&often), "{often} ns of 100 ms");
        assert!(many > 3_500, "{many} slices");
        assert!(rarely <= 100_000 / 60 * 10 * US && few <= 100_000 / 60, "{rarely} ns in {few} slices");
        let mut whole = share();
        assert_eq!(whole.grant(Moment(1), BUSY), Some(us(10)), "never more than a budget");
        whole.spend(us(10));
        assert_eq!(whole.grant(Moment(1), BUSY), None);
        assert_eq!(whole.due_at(BUSY), Moment(1 + 50 * US));
        assert_eq!(whole.grant(whole.due_at(BUSY), BUSY), Some(us(10)));
    }

    #[test]
    fn slice_overruns_are_repaid_with_pauses() {
        let (took, _) = take(&mut Share::new(us(10), us(50)), (1, 5), BUSY);
        assert!(took <= 20_500 * US, "{took} ns of 100 ms, with slices five times too long");
        let mut share = Share::new(us(10), us(50));
        assert!(share.grant(Moment(0), BUSY).is_some());
        // A thread descheduled for one second must not delay a snapshot by five.
        share.spend(Duration::from_secs(1));
        assert_eq!(share.due_at(BUSY), Moment(320 * 50 * US));
    }

    #[test]
    fn snapshots_take_at_most_half_of_busy_core() {
        for interval in [0, 1, 10, 19] {
            let (took, _) = take(&mut Share::new(us(10), us(interval)), (1, 1), BUSY);
            assert!(took <= 50_050 * US, "{took} ns of 100 ms");
        }
    }

    #[test]
    fn idle_core_runs_short_slices_back_to_back() {
        let (took, slices) = take(&mut Share::new(us(10), us(50)), (1, 1), Moment(0));
        assert!((75_000 * US..=80_100 * US).contains(&took), "{took} ns of 100 ms");
        assert!(took / slices <= 40 * US, "{took} ns in {slices} slices");
        // `due_at` causes no wasted wake-ups and leaves a short pause before each slice.
        let (mut share, mut now) = (Share::new(us(10), us(50)), Moment(1_000 * US));
        for _ in 0..10 {
            assert_eq!(share.grant(now, Moment(0)), Some(us(40)));
            share.spend(us(40));
            assert_eq!(share.due_at(Moment(0)), now.after(us(50)));
            assert_eq!(share.clone().grant(now.after(us(49)), Moment(0)), None);
            now = share.due_at(Moment(0));
        }
    }

    #[test]
    fn new_work_defers_next_slice_and_restores_busy_share() {
        let mut share = Share::new(us(10), us(50));
        let start = Moment(1_000 * US);
        assert_eq!(share.grant(start, Moment(0)), Some(us(40)));
        share.spend(us(42));
        // A frame arrived meanwhile.
        let (came, now) = (start.after(us(20)), start.after(us(42)));
        assert_eq!(share.grant(now, came), None);
        assert_eq!(
            share.due_at(came),
            came.after(us(50)),
            "nothing more came: a core with nothing else to do"
        );
        let mut busy = share.clone();
        let (mut now, mut took) = (now, 0);
        while now < start.after(us(10_000)) {
            // Other work arrives every 30 microseconds.
            let came = Moment(now.0 / (30 * US) * 30 * US);
            if let Some(granted) = busy.grant(now, came) {
                assert!(granted <= us(10), "{granted:?}");
                busy.spend(granted);
                took += granted.as_nanos() as u64;
                now = now.after(granted);
            }
            now = now.after(us(1));
        }
        assert!((1_900 * US..=2_010 * US).contains(&took), "{took} ns of 10 ms");
    }

    #[test]
    fn descheduled_idle_core_is_charged_for_overruns() {
        // On a contended machine, overruns are charged even if the core is idle.
        let (took, slices) = take(&mut Share::new(us(10), us(50)), (1, 10), Moment(0));
        assert!(took <= 26_000 * US, "{took} ns of 100 ms in {slices} slices");
    }
}
