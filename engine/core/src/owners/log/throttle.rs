//! Slowing writes while old segments are freed more slowly than new ones fill.
//!
//! Writes may use half of the remaining room in the time that freeing a segment takes. That time is the longer of the recent waits and the
//! present one. So the rate falls smoothly the longer a snapshot takes, the log never fills, and no setting has to fit the machine.
//!
//! What is written beyond that rate is a *debt*. Flow control counts it as backlog, as if the disk were slower. So proposals wait, and
//! other leaders are granted less, which holds them back only while their quorums need this node.

use std::time::Duration;

use logdrive_shard::Moment;

use crate::base::flow::scale;

/// Writes may use the room divided by this, per wait for a free segment.
const ROOM_DIVISOR: u64 = 2;
/// The debt at which writes wait is at most the room divided by this, which matters in a small log.
const BURST_DIVISOR: u64 = 8;
/// A wait is forgotten after this many times its length. Segments are often freed in bursts, so counting frees would forget it at once.
const MEMORY_WAITS: u64 = 8;
/// How often a core looks whether its debt has shrunk.
const REPAY_INTERVAL: Duration = Duration::from_millis(1);

/// The log at the end of a turn.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Position {
    /// The bytes that have become durable in total, without reclaim's copies.
    pub(super) written: u64,
    /// The segments that were freed in total.
    pub(super) freed: u64,
    /// The bytes left until proposals are refused.
    pub(super) room: u64,
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Until then, old segments are being freed. Otherwise slowing down would gain nothing.
    pub(super) until: Moment,
    /// The last update, if the throttle was on.
    last: Option<(Moment, Position)>,
    /// How long the log has waited for the next free segment, and a fading maximum of the earlier waits.
    waited_nanos: u64,
    usual_nanos: u64,
    /// It also fades while the throttle is off.
    faded_at: Moment,
    debt: u64,
    /// The debt in terms of the log's backlog.
    backlog: u64,
    is_binding: bool,
    /// The total time in which it has held writes back.
    pub(super) bound_nanos: u64,
}

impl Throttle {
    /// Whether [`Throttle::update`] has anything to do.
    #[inline]
    pub(super) fn is_on(&self, now: Moment) -> bool {
        now < self.until || self.last.is_some()
    }

    /// Call once per turn. `limit` is the backlog at which proposals wait.
    pub(super) fn update(&mut self, now: Moment, log: Position, limit: u64) {
        let (since, before) = self.last.unwrap_or((now, log));
        // A copy counts as one before it is durable, so the total dips.
        let log = Position { written: log.written.max(before.written), ..log };
        self.last = Some((now, log));
        let faded = now.0.saturating_sub(std::mem::replace(&mut self.faded_at, now).0) / MEMORY_WAITS;
        self.usual_nanos = self.usual_nanos.saturating_sub(faded);
        let passed = now.0.saturating_sub(since.0);
        self.bound_nanos += if self.is_binding { passed } else { 0 };
        self.waited_nanos += passed;
        let wait = self.waited_nanos.max(self.usual_nanos);
        let allowed = scale(log.room, passed, wait.saturating_mul(ROOM_DIVISOR));
        self.debt = (self.debt + (log.written - before.written)).saturating_sub(allowed);
        // Some writes cannot be held back. More debt than this slows nothing further, and only takes longer to repay.
        self.debt = self.debt.min(log.room.max(limit.saturating_mul(BURST_DIVISOR)));
        if log.freed > before.freed {
            self.usual_nanos = std::mem::take(&mut self.waited_nanos).max(self.usual_nanos);
        }
        if now >= self.until {
            (self.last, self.waited_nanos, self.debt) = (None, 0, 0);
        }
        let burst = (log.room / BURST_DIVISOR).clamp(1, limit.max(1));
        // Beyond this, everything is closed anyway.
        self.backlog = scale(self.debt, limit, burst).min(limit.saturating_mul(BURST_DIVISOR));
        self.is_binding = self.backlog > limit / 2;
    }

    #[inline]
    pub(super) fn debt(&self) -> u64 {
        self.debt
    }

    #[inline]
    pub(super) fn backlog(&self) -> u64 {
        self.backlog
    }

    #[inline]
    pub(super) fn is_binding(&self) -> bool {
        self.is_binding
    }

    /// Nothing else wakes a core whose writers all wait.
    #[inline]
    pub(super) fn next_update(&self) -> Moment {
        self.last.filter(|_| self.is_binding).map_or(Moment::NEVER, |(at, _)| at.after(REPAY_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 1 << 20;
    const SEGMENT: u64 = 64 << 20;

    /// Offers 100 KB a millisecond for 60 s, and frees a segment in the given seconds. Returns the bytes taken in each second.
    fn rates(room: u64, frees: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut throttle = Throttle { until: Moment::NEVER, ..Throttle::default() };
        let (mut log, mut rates) = (Position { room, ..Position::default() }, vec![0; 60]);
        for ms in 0..60_000 {
            let bytes = if throttle.backlog() < LIMIT { 100_000 } else { 0 };
            (log.written, log.room) = (log.written + bytes, log.room.checked_sub(bytes).expect("it is full"));
            rates[ms as usize / 1000] += bytes;
            if ms % 1000 == 999 && frees(ms / 1000) {
                (log.freed, log.room) = (log.freed + 1, log.room + SEGMENT);
            }
            throttle.update(Moment(ms * 1_000_000), log, LIMIT);
        }
        rates
    }

    #[test]
    fn rate_settles_at_that_of_freeing() {
        let settled = &rates(6 * SEGMENT, |second| second % 4 == 3)[40..];
        let mean = settled.iter().sum::<u64>() / settled.len() as u64;
        assert!(mean.abs_diff(SEGMENT / 4) < SEGMENT / 40, "{settled:?}");
        assert!(settled.iter().all(|rate| *rate > mean * 3 / 4), "{settled:?}");
    }

    #[test]
    fn long_wait_is_forgotten_while_the_throttle_is_off() {
        let (mut throttle, second) = (Throttle::default(), |count: u64| Moment(count * 1_000_000_000));
        let mut log = Position { room: 6 * SEGMENT, ..Position::default() };
        throttle.until = second(60);
        throttle.update(second(0), log, LIMIT);
        log.freed = 1;
        throttle.update(second(60), log, LIMIT);
        throttle.until = Moment::NEVER;
        throttle.update(second(600), log, LIMIT);
        log.written = SEGMENT;
        throttle.update(second(601), log, LIMIT);
        assert_eq!(throttle.debt(), 0);
    }

    #[test]
    fn writes_that_cannot_be_held_back_leave_a_bounded_debt() {
        let mut throttle = Throttle { until: Moment::NEVER, ..Throttle::default() };
        for second in 0..103 {
            let log = Position { written: second.min(100) * SEGMENT, freed: second, room: SEGMENT };
            throttle.update(Moment(second * 1_000_000_000), log, LIMIT);
            assert_eq!(throttle.is_binding(), (1..102).contains(&second), "{second}: {throttle:?}");
        }
    }

    #[test]
    fn long_wait_slows_writes_but_neither_stops_them_nor_fills_the_log() {
        let rates = rates(6 * SEGMENT, |_| false);
        assert_eq!(rates[0], 100_000_000);
        assert!(rates[59] > 0 && rates[59] < rates[10] / 5, "{rates:?}");
    }
}
