//! The budget for repeating what an overloaded node has refused.
//!
//! Answers pay for retries, so their number follows the capacity of the nodes instead of the number of waiting calls.

use std::cell::Cell;
use std::time::Duration;

use logdrive_shard::Moment;

/// More than one, so that a backlog which consists only of retries can gain speed.
const RETRIES_PER_ANSWER: u32 = 2;
const SAVED_MAX: u32 = 1024;
/// Without answers, there is one retry in this time.
const INTERVAL: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct RetryBudget {
    /// All retries so far are paid for at this time.
    paid_at: Cell<Moment>,
}

impl RetryBudget {
    pub(super) fn on_answer(&self) {
        let earned = (INTERVAL * RETRIES_PER_ANSWER).as_nanos() as u64;
        self.paid_at.update(|at| Moment(at.0.saturating_sub(earned)));
    }

    pub(super) fn take(&self, now: Moment) -> bool {
        let paid_at = self.paid_at.get().max(now).after(INTERVAL);
        let is_covered = paid_at.since(now) <= INTERVAL * SAVED_MAX;
        if is_covered {
            self.paid_at.set(paid_at);
        }
        is_covered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_and_time_pay_for_retries_up_to_a_limit() {
        let budget = RetryBudget::default();
        let take_all =
            |seconds: u64| (0..).take_while(|_| budget.take(Moment(seconds * 1_000_000_000))).count();
        assert_eq!([1, 1, 2].map(take_all), [1024, 0, 200]);
        (0..10).for_each(|_| budget.on_answer());
        assert_eq!([2, 3_600].map(take_all), [20, 1024]);
    }
}
