//! How long a client may keep finished replies that do not fit in the memory for clients.
//!
//! Ending its connection would have them computed again, and a slow client would never get them. But nothing else limits that memory.
//! So any client may stay while it reads fast, and a few while they read at all. Only the fast ones hold up the reads of other clients.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use logdrive_shard::Moment;

/// A fast client takes this many bytes in this time.
const FAST: (usize, Duration) = (4 << 20, Duration::from_secs(2));
/// A slow one takes at least these. The time covers TCP's retransmissions, and the steps in which a receiver opens its window.
const SLOW: (usize, Duration) = (128 << 10, Duration::from_secs(10));
/// The most that one slow client's replies count for.
const SHARE_BYTES_MAX: usize = 4 << 20;
/// The most that those of a node count for together.
const SHARES_BYTES_MAX: usize = 3 * SHARE_BYTES_MAX;

/// A time in which one client's replies do not fit.
pub(super) struct Overdraft {
    fast: Pace,
    slow: Pace,
    /// It has missed the fast pace, and keeps its share until its replies fit.
    pub(super) is_slow: bool,
    share_bytes: usize,
    /// The sum of the node's shares.
    shares_bytes: Arc<AtomicUsize>,
}

/// A number of bytes to take by a deadline, again and again.
struct Pace {
    step: (usize, Duration),
    taken_bytes: usize,
    deadline: Moment,
}

impl Overdraft {
    pub(super) fn new(now: Moment, shares_bytes: Arc<AtomicUsize>) -> Overdraft {
        let (fast, slow) = (Pace::new(FAST, now), Pace::new(SLOW, now));
        Overdraft { fast, slow, is_slow: false, share_bytes: 0, shares_bytes }
    }

    /// The client's socket has taken these bytes.
    pub(super) fn on_taken(&mut self, now: Moment, bytes: usize) {
        self.fast.on_taken(now, bytes);
        self.slow.on_taken(now, bytes);
    }

    /// Whether the client may keep its connection, with this many bytes of unsent replies.
    pub(super) fn goes_on(&mut self, now: Moment, reply_bytes: usize) -> bool {
        self.is_slow |= now >= self.fast.deadline;
        !self.is_slow || (now < self.slow.deadline && self.set_share(reply_bytes.min(SHARE_BYTES_MAX)))
    }

    fn set_share(&mut self, bytes: usize) -> bool {
        let held = self.share_bytes;
        let exchange = |sum: usize| Some(sum - held + bytes).filter(|sum| *sum <= SHARES_BYTES_MAX);
        let fits = self.shares_bytes.fetch_update(Relaxed, Relaxed, exchange).is_ok();
        if fits {
            self.share_bytes = bytes;
        }
        fits
    }
}

impl Drop for Overdraft {
    fn drop(&mut self) {
        self.shares_bytes.fetch_sub(self.share_bytes, Relaxed);
    }
}

impl Pace {
    fn new(step: (usize, Duration), now: Moment) -> Pace {
        Pace { step, taken_bytes: 0, deadline: now.after(step.1) }
    }

    fn on_taken(&mut self, now: Moment, bytes: usize) {
        self.taken_bytes += bytes;
        if self.taken_bytes >= self.step.0 {
            *self = Pace::new(self.step, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HUGE_BYTES: usize = 30_000_000;

    fn at(second: u64) -> Moment {
        Moment(0).after(Duration::from_secs(second))
    }

    /// Takes `bytes` in each second of a minute. Returns the second in which the client is dropped.
    fn dropped_at(overdraft: &mut Overdraft, bytes: usize, reply_bytes: usize) -> Option<u64> {
        (1..=60).find(|second| {
            overdraft.on_taken(at(*second), bytes);
            !overdraft.goes_on(at(*second), reply_bytes)
        })
    }

    #[test]
    fn slow_client_stays_and_stalled_one_is_dropped() {
        let ends = [100_000, 1_000, 0]
            .map(|bytes| dropped_at(&mut Overdraft::new(at(0), Arc::default()), bytes, HUGE_BYTES));
        assert_eq!(ends, [None, Some(10), Some(10)]);
    }

    #[test]
    fn node_keeps_few_slow_clients_and_any_fast_one() {
        let shares = Arc::new(AtomicUsize::new(0));
        let new = || Overdraft::new(at(0), shares.clone());
        let mut kept = [new(), new(), new()];
        for overdraft in &mut kept {
            assert_eq!(dropped_at(overdraft, 100_000, HUGE_BYTES), None);
        }
        assert_eq!(dropped_at(&mut new(), 100_000, HUGE_BYTES), Some(2));
        assert_eq!(dropped_at(&mut new(), 3 << 20, HUGE_BYTES), None);
        assert!(kept.iter_mut().all(|overdraft| overdraft.goes_on(at(60), HUGE_BYTES)));
        drop(kept);
        assert_eq!(shares.load(Relaxed), 0);
    }

    #[test]
    fn small_replies_take_small_shares() {
        let shares = Arc::new(AtomicUsize::new(0));
        let mut all = [(); 20].map(|()| Overdraft::new(at(0), shares.clone()));
        let ends = all.each_mut().map(|overdraft| dropped_at(overdraft, 100_000, 1 << 20));
        assert_eq!(ends.iter().filter(|end| end.is_none()).count(), 12);
    }
}
