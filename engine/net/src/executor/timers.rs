//! Sleeping tasks by deadline.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use logdrive_shard::Moment;

use super::clock;

#[derive(Default)]
pub struct Timers {
    /// By deadline and a unique number.
    sleepers: RefCell<BTreeMap<(Moment, u64), Waker>>,
    next_number: Cell<u64>,
}

/// Removes a sleeper whose future is dropped.
struct Registration<'a>(&'a Timers, (Moment, u64));

impl Timers {
    /// Sleeps until the first call of [`Timers::expire`] at or after `deadline`.
    pub async fn sleep_until(&self, deadline: Moment) {
        let key = (deadline, self.next_number.replace(self.next_number.get() + 1));
        self.sleepers.borrow_mut().insert(key, Waker::noop().clone());
        let _registration = Registration(self, key);
        poll_fn(|context| match self.sleepers.borrow_mut().get_mut(&key) {
            Some(waker) => {
                waker.clone_from(context.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
    }

    /// Sleeps for about `period`, until a multiple of it. So in a loop, the delays do not add up.
    pub async fn tick(&self, period: Duration) {
        let (now, period) = (clock::now().0, (period.as_nanos() as u64).max(1));
        self.sleep_until(Moment((now + period / 2).next_multiple_of(period))).await;
    }

    pub fn earliest(&self) -> Moment {
        self.sleepers.borrow().first_key_value().map_or(Moment::NEVER, |((deadline, _), _)| *deadline)
    }

    /// Wakes the sleepers that are due.
    pub fn expire(&self, now: Moment) {
        while let Some(waker) = self.pop_due(now) {
            waker.wake();
        }
    }

    fn pop_due(&self, now: Moment) -> Option<Waker> {
        self.sleepers
            .borrow_mut()
            .first_entry()
            .filter(|first| first.key().0 <= now)
            .map(|first| first.remove())
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.sleepers.borrow_mut().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn sleep_fires_after_deadline_and_drop_cancels_it() {
        let timers = Timers::default();
        let mut sleep = pin!(timers.sleep_until(Moment(10)));
        assert_eq!(block_on(poll_once(timers.sleep_until(Moment(10)))), None);
        for now in [0, 9] {
            timers.expire(Moment(now));
            assert_eq!(block_on(poll_once(&mut sleep)), None);
        }
        assert_eq!(timers.sleepers.borrow().len(), 1);
        timers.expire(Moment(10));
        assert_eq!(block_on(poll_once(&mut sleep)), Some(()));
    }
}
