//! Whether the log's backlog has room for more writes. `intake` explains the limit and the shares.

use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_wal::Health;

use super::Log;
use super::intake::SMALL_BACKLOG_FACTOR;
use super::pacing::Pacing;
use super::throttle::Position;
use crate::base::flow::{DrainRate, scale};
use crate::wire::Grant;

impl Log {
    /// Measures how fast the log drains. Call it once per turn, after [`Log::submit`].
    #[inline]
    pub(crate) fn update_intake(&mut self, now: Moment) {
        if self.throttle.is_on(now) {
            self.update_throttle(now);
        }
        let (wal, debt) = (&self.wal, self.throttle.debt());
        let is_writing = (wal.durable() < wal.last_ticket() || debt > 0) && *wal.health() == Health::Running;
        self.intake.update(now, wal.durable_end().saturating_sub(debt), is_writing.then(|| self.backlog()));
        self.wal.allow_long_batches(!self.intake.mix.is_mixed());
    }

    #[cold]
    fn update_throttle(&mut self, now: Moment) {
        let stats = self.wal.stats();
        let position = Position {
            written: self.wal.durable_end().saturating_sub(stats.rewritten_bytes),
            freed: stats.segments_recycled,
            // The margin is for the writes that were granted already.
            room: self.wal.entry_room().saturating_sub(2 * self.headroom),
        };
        self.throttle.update(now, position, self.intake.limit());
    }

    /// Says that old segments are being freed, so that writes are [slowed](super::throttle) until then if they outrun that.
    pub(crate) fn throttle_until(&mut self, until: Moment) {
        self.throttle.until = until;
    }

    /// Whether writes wait because old segments are freed too slowly.
    #[inline]
    pub(crate) fn is_throttled(&self) -> bool {
        self.throttle.is_binding()
    }

    /// For how long that was so in total.
    pub(crate) fn throttled_time(&self) -> Duration {
        Duration::from_nanos(self.throttle.bound_nanos)
    }

    #[inline]
    pub(crate) fn next_throttle_update(&self) -> Moment {
        self.throttle.next_update()
    }

    /// The bytes that wait for the disk, and the throttle's debt.
    #[inline]
    fn backlog(&self) -> u64 {
        self.wal.backlog_bytes() + self.throttle.backlog()
    }

    pub(crate) fn drain_rate(&self) -> &DrainRate {
        &self.intake.rate
    }

    /// Returns the options that are now in force.
    pub(crate) fn retune(&mut self, now: Moment, options: &logdrive_wal::Options) -> logdrive_wal::Options {
        let options = self.wal.retune(options, now.0).clone();
        self.intake.set_batches(&options);
        self.cold_reads.end_pauses(now);
        options
    }

    pub(crate) fn set_large_write_percent(&mut self, percent: u8) {
        self.intake.pacing = Pacing::new(percent);
    }

    #[inline]
    pub(crate) fn owes_pause(&self) -> bool {
        self.intake.pacing.owes_pause()
    }

    /// When large writes, which pause now, may go on.
    #[inline]
    pub(crate) fn pause_end(&self) -> Moment {
        self.intake.pacing.pause_end().unwrap_or(Moment::NEVER)
    }

    /// The bytes that may be proposed without a look at their size.
    #[inline]
    pub(crate) fn free_bytes(&self) -> u64 {
        let room = self.intake.limit().saturating_sub(self.backlog());
        if self.owes_pause() { 0 } else { room }
    }

    /// Whether the backlog has reached its limit. A log that is out of space does not count: it refuses entries anyway.
    #[inline]
    pub(crate) fn is_behind(&self) -> bool {
        self.backlog() >= self.intake.limit() && *self.wal.health() == Health::Running
    }

    /// Whether the backlog has room for a proposal of this kind.
    pub(crate) fn takes(&self, is_small: bool) -> bool {
        let (share, factor) =
            if is_small { (&self.intake.small, SMALL_BACKLOG_FACTOR) } else { (&self.intake.large, 1) };
        // Until a pause begins, this core keeps its share beside the large entries of other leaders.
        let pacing = &self.intake.pacing;
        let (must_share, must_pause) =
            (!is_small && pacing.owes_pause(), !is_small && pacing.pause_end().is_some());
        !(self.is_behind() || must_share)
            || (share.left() > 0
                && !must_pause
                && self.wal.backlog_bytes() <= self.intake.backlog_max.saturating_mul(factor))
    }

    /// Charges a write to its share, if it needs that.
    pub(crate) fn charge(&mut self, is_small: bool, bytes: u64) {
        let (is_behind, is_paced) = (self.is_behind(), self.owes_pause());
        if is_behind || (is_paced && !is_small) {
            if is_small { &mut self.intake.small } else { &mut self.intake.large }.spend(bytes);
        }
        self.intake.mix.has_small |= is_small && (is_behind || is_paced);
    }

    /// What a peer that is `round_trip` away may send. It shrinks to nothing as the backlog grows.
    pub(crate) fn grant(&self, round_trip: Duration) -> Grant {
        let intake = &self.intake;
        let backlog = if *self.wal.health() == Health::Running { self.backlog() } else { 0 };
        let on_the_way = intake.rate.bytes_in(round_trip);
        // Twice what drains in a round trip, so that a peer can show that the log is faster than its estimate.
        let most = intake.limit().saturating_add(on_the_way).saturating_mul(2);
        let closed_at = most.min(intake.backlog_max.max(2 * intake.limit()));
        let reserve = if self.takes(true) { intake.small.left().saturating_add(on_the_way / 4) } else { 0 };
        let word = |bytes| u32::try_from(bytes).unwrap_or(u32::MAX);
        Grant {
            bytes: word(scale(most, closed_at.saturating_sub(backlog), closed_at)),
            reserve: word(reserve),
        }
    }
}
