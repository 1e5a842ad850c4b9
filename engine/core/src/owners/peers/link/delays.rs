//! How late a link's pulses and echoes are. The worst case sets automatic timeouts, and the mean shows a lossy link.

use std::time::Duration;

use crate::base::mean::Mean;
use crate::wire::Vitals;

/// A connection is new for this many of the peer's periodic pulses.
const SETTLING_PULSES: u64 = 10;

/// One connection's measurements.
#[derive(Debug, Default)]
pub(super) struct Delays {
    /// What the peer last reported; `None` from an older build.
    vitals: Option<Vitals>,
    reports: u64,
    /// The longest interval that the peer has reported since its last pulse was noticed.
    gap_allowed: Duration,
    /// Since the last round of pulses.
    longest_overdue: Duration,
    longest_round_trip: Duration,
    /// Since the last review: round trips that had no queue of this core's own making, and the time for which pulses were overdue.
    round_trips: Mean,
    overdue: Duration,
}

impl Delays {
    pub(super) fn on_vitals(&mut self, vitals: Vitals) {
        self.reports += 1;
        (self.vitals, self.gap_allowed) = (Some(vitals), self.gap_allowed.max(vitals.interval));
    }

    /// A pulse was noticed, `gap` after the previous one. `None` if the peer need not have been punctual.
    pub(super) fn on_pulse(&mut self, gap: Option<Duration>) {
        let Some(vitals) = &self.vitals else { return };
        let allowed = std::mem::replace(&mut self.gap_allowed, vitals.interval);
        let overdue = gap.unwrap_or_default().saturating_sub(allowed);
        self.longest_overdue = self.longest_overdue.max(overdue);
        self.overdue += overdue;
    }

    pub(super) fn on_round_trip(&mut self, took: Duration, was_queued: bool) {
        self.longest_round_trip = self.longest_round_trip.max(took);
        if !was_queued {
            self.round_trips.add(took);
        }
    }

    pub(super) fn vitals(&self) -> Option<&Vitals> {
        self.vitals.as_ref()
    }

    /// The most that a pulse or echo was late since the last call, on a path with this `round_trip`. Nothing counts while the connection
    /// is new, because a peer that has just started has long turns.
    pub(super) fn take_longest(&mut self, round_trip: Duration) -> Duration {
        let echo = std::mem::take(&mut self.longest_round_trip).saturating_sub(round_trip);
        let longest = echo.max(std::mem::take(&mut self.longest_overdue));
        if self.reports >= SETTLING_PULSES { longest } else { Duration::ZERO }
    }

    /// What loss and pauses have added to the `round_trip`, on average, in the `period` since the last call.
    pub(super) fn take_mean(&mut self, period: Duration, round_trip: Option<Duration>) -> Option<Duration> {
        let (mean, overdue) = (self.round_trips.take(), std::mem::take(&mut self.overdue));
        let pulses = (period.as_micros() / self.vitals?.interval.as_micros().max(1)).max(1);
        let longer = mean.unwrap_or_default().saturating_sub(round_trip?);
        Some(longer + overdue / u32::try_from(pulses).unwrap_or(u32::MAX))
    }
}
