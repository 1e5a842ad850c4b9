//! Slowing writes down to what compaction can take.
//!
//! Each flush adds a layer. While there are too many and a compaction is running, every byte has a price in time,
//! which grows with the square of the excess. So writes settle at the speed of any disk, and never stop. They pay before they enter
//! the store, where they hold no lock that a sync needs.
//!
//! A compaction that is not behind slows down instead. At full speed it would halve the rate of requests for seconds, and then be idle.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::lock::lock;

/// Writes are free up to this many waiting layers.
const LAYERS_FREE_MAX: usize = 14;
/// This is 100 KB/s.
const NANOS_PER_BYTE_MAX: u64 = 10_000;
/// A sync may have to wait for a worker, and so for one write. After 30 seconds, the store would count as hung.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A write does not sleep for less than this. The next one pays its debt.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// How soon a write notices that the backlog has ended, and how much unused time it may claim.
const POLL: Duration = Duration::from_millis(10);
/// Each written byte lets compactions write this many without a rest.
const CREDIT_PER_BYTE: u64 = 4;
/// Without credit, they rest at most this many times as long as they work, and only for so long after the last write.
const REST_FACTOR: u32 = 2;
const QUIET_AFTER: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Pacer {
    nanos_per_byte: AtomicU64,
    /// The end of the time that writes have reserved.
    paid_until: Mutex<Option<Instant>>,
    /// What compactions may write without a rest, and when that last rose.
    credit: Mutex<(u64, Option<Instant>)>,
}

impl Pacer {
    /// `layers` is 0 if no compaction is running: waiting would then gain nothing.
    pub(super) fn set_backlog(&self, layers: usize) {
        let excess = layers.saturating_sub(LAYERS_FREE_MAX) as u64;
        self.nanos_per_byte.store(excess.pow(2).min(NANOS_PER_BYTE_MAX), Relaxed);
        if excess == 0 {
            *lock(&self.paid_until) = None;
        }
    }

    pub(super) fn nanos_per_byte(&self) -> u64 {
        self.nanos_per_byte.load(Relaxed)
    }

    /// Call it for each batch. Unused credit lapses after two such batches.
    pub(super) fn add_credit(&self, bytes: u64, now: Instant) {
        let (mut credit, added) = (lock(&self.credit), CREDIT_PER_BYTE * bytes);
        *credit = ((credit.0 + added).min(credit.0.max(2 * added)), Some(now));
    }

    /// Returns when a compaction may go on that has written `bytes` since it `began` them.
    #[allow(clippy::disallowed_methods, reason = "compactions are paced by the clock")]
    pub(super) fn rest(&self, bytes: u64, began: Instant, may_rest: impl Fn() -> bool) {
        let (until, mut owed) = (began + began.elapsed() * (1 + REST_FACTOR), bytes);
        while let now = Instant::now()
            && self.is_ahead(&mut owed, now)
            && now < until
            && may_rest()
        {
            std::thread::sleep((until - now).min(POLL));
        }
    }

    /// Pays what it can of the bytes that a compaction has `owed`, and tells whether that should wait for more writes.
    fn is_ahead(&self, owed: &mut u64, now: Instant) -> bool {
        let (credit, written_at) = &mut *lock(&self.credit);
        (*credit, *owed) = (credit.saturating_sub(*owed), owed.saturating_sub(*credit));
        *owed > 0 && self.nanos_per_byte() == 0 && written_at.is_some_and(|at| now < at + QUIET_AFTER)
    }

    /// Returns when a write of `bytes` may proceed.
    #[allow(clippy::disallowed_methods, reason = "writes are paced by the clock")]
    pub(super) fn admit(&self, bytes: usize) {
        self.admit_by(bytes, Instant::now, std::thread::sleep);
    }

    fn admit_by(&self, bytes: usize, now: impl Fn() -> Instant, sleep: impl Fn(Duration)) {
        if self.nanos_per_byte() == 0 {
            return;
        }
        let (mut paid_until, began) = (lock(&self.paid_until), now());
        let from = paid_until.max(began.checked_sub(POLL)).unwrap_or(began);
        let price = Duration::from_nanos(self.nanos_per_byte().saturating_mul(bytes as u64));
        let until = *paid_until.insert((from + price.min(PAUSE_MAX)).min(began + PAUSE_MAX));
        drop(paid_until);
        loop {
            let left = until.saturating_duration_since(now());
            if left < PAUSE_MIN || self.nanos_per_byte() == 0 {
                return;
            }
            sleep(left.min(POLL));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Admits a write on a clock that moves only by sleeping, and returns its pause.
    fn pause(pacer: &Pacer, clock: &Cell<Instant>, bytes: usize, on_sleep: impl Fn()) -> Duration {
        let (began, sleep) = (clock.get(), |time| (clock.set(clock.get() + time), on_sleep()).0);
        pacer.admit_by(bytes, || clock.get(), sleep);
        clock.get() - began
    }

    #[allow(clippy::disallowed_methods, reason = "any moment will do")]
    fn clock() -> Cell<Instant> {
        Cell::new(Instant::now())
    }

    #[test]
    fn endless_load_settles_at_any_compaction_speed() {
        const MEMTABLE: usize = 32 << 20;
        const WRITE: usize = 256 << 10;
        for mib_per_s in [2.0, 20.0, 200.0] {
            let (pacer, clock, mut runs) = (Pacer::default(), clock(), 8);
            let (mut longest, mut runs_max) = (Duration::ZERO, 0);
            for _compaction in 0..12 {
                // It rewrites its runs and a level of 512 MiB. The writer alone would reach 500 MiB/s.
                let ends = clock.get() + Duration::from_secs_f64(f64::from(32 * runs + 512) / mib_per_s);
                let mut written = 0;
                while clock.get() < ends {
                    pacer.set_backlog(runs as usize + written / MEMTABLE);
                    longest = longest.max(pause(&pacer, &clock, WRITE, || ()));
                    clock.set(clock.get() + Duration::from_micros(500));
                    written += WRITE;
                }
                runs_max = runs_max.max(runs as usize + written / MEMTABLE);
                runs = (written / MEMTABLE).max(8) as u32;
            }
            assert!(
                runs_max < 64 && longest < Duration::from_secs(1),
                "{mib_per_s}: {runs_max}, {longest:?}"
            );
        }
    }

    #[test]
    fn compaction_rests_only_while_it_is_ahead_of_recent_writes() {
        let (pacer, now) = (Pacer::default(), clock().get());
        assert!(!pacer.is_ahead(&mut 1, now));
        (0..9).for_each(|_| pacer.add_credit(100, now));
        assert_eq!([400, 400, 1].map(|mut owed| pacer.is_ahead(&mut owed, now)), [false, false, true]);
        assert!(!pacer.is_ahead(&mut 1, now + QUIET_AFTER));
        pacer.set_backlog(LAYERS_FREE_MAX + 1);
        assert!(!pacer.is_ahead(&mut 1, now));
    }

    #[test]
    fn huge_write_pauses_briefly_and_ends_with_the_backlog() {
        let (pacer, clock) = (Pacer::default(), clock());
        pacer.set_backlog(199);
        assert!((PAUSE_MAX - 2 * POLL..=PAUSE_MAX).contains(&pause(&pacer, &clock, 1 << 30, || ())));
        assert!(pause(&pacer, &clock, 1 << 30, || pacer.set_backlog(0)) <= POLL);
    }
}
