//! What a link contributes to its core's timing, and how it follows that.

use std::time::Duration;

use super::Link;
use crate::owners::peers::timing::Measured;
use crate::wire::Vitals;

impl Link {
    pub(crate) fn peer_vitals(&self) -> Option<&Vitals> {
        self.delays.vitals()
    }

    /// What was measured since the last call.
    pub(crate) fn take_measured(&mut self) -> Measured {
        let round_trip = self.round_trips.shortest();
        let delay = self.delays.take_longest(round_trip.unwrap_or(Duration::MAX));
        Measured { round_trip: round_trip.unwrap_or_default(), delay }
    }

    /// Whether the peer is drained, or too slow to lead.
    pub(crate) fn is_peer_drained(&self) -> bool {
        self.peer_drained
    }

    /// What loss and pauses have added to a round trip, on average, in the `period` since the last call.
    pub(crate) fn take_mean_delay(&mut self, period: Duration) -> Option<Duration> {
        self.delays.take_mean(period, self.round_trips.shortest())
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.limits.timeout
    }

    /// Changes the timeout, and the promise if this core makes any. A pulse announces the new length for what it has echoed before, too.
    pub(crate) fn set_timing(&mut self, timeout: Duration, promise: Duration) {
        self.limits.timeout = timeout;
        self.window.set_timeout(timeout);
        if !self.limits.promise.is_zero()
            && std::mem::replace(&mut self.limits.promise, promise) < promise
            && self.seen > 0
        {
            self.extend_promise();
        }
    }
}
