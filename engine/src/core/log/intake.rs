//! How many bytes the log lets wait for the disk, and whose.
//!
//! Every write waits behind the log's backlog, so that holds only what the disk writes in [`BACKLOG_TIME`]. This core's proposals fill it up to that
//! *limit*. Other leaders have already appended their entries, so they are granted twice as much, and what drains while a grant is on its way.
//! Beyond the limit, small writes and this core's large ones each keep a [`Share`], so that nobody starves.

use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_wal::{Disk, Health};

use super::Log;
use crate::api::CoreSettings;
use crate::core::base::flow::{DrainRate, Load, Share, scale};
use crate::wire::Grant;

/// The time that the backlog may take to drain.
const BACKLOG_TIME: Duration = Duration::from_millis(10);
/// The lowest limit. The grant of an empty log must exceed what a link may leave unacknowledged.
const LIMIT_BYTES_MIN: u64 = 4 << 10;
/// Small writes are taken until the backlog exceeds `log_backlog_bytes_max` by this factor.
pub(crate) const SMALL_BACKLOG_FACTOR: u64 = 2;

/// The log's limit, and the shares of its writers.
#[derive(Debug)]
pub(super) struct Intake {
    rate: DrainRate,
    limit: u64,
    /// What the log can submit at once. With that much waiting, the disk is never short of work.
    limit_min: u64,
    backlog_max: u64,
    batch_bytes: u64,
    /// The durable end at the last update.
    durable_end: u64,
    small: Share,
    large: Share,
}

impl Intake {
    pub(super) fn new(settings: &CoreSettings, durable_end: u64) -> Intake {
        let batch_bytes = u64::from(settings.wal.batch_bytes_max);
        let mut intake = Intake {
            rate: DrainRate::default(),
            limit: 0,
            limit_min: batch_bytes * u64::from(settings.wal.writes_in_flight),
            backlog_max: settings.log_backlog_bytes_max,
            batch_bytes,
            durable_end,
            small: Share::default(),
            large: Share::default(),
        };
        intake.update_limit();
        intake
    }

    #[inline]
    pub(super) fn limit(&self) -> u64 {
        self.limit
    }

    fn update_limit(&mut self) {
        let wanted = self.rate.bytes_in(BACKLOG_TIME).max(self.limit_min);
        self.limit = wanted.min(self.backlog_max / 2).max(LIMIT_BYTES_MIN);
    }
}

impl<D: Disk> Log<D> {
    /// Measures how fast the log drains. Call it once per turn, after [`Log::submit`].
    #[inline]
    pub(crate) fn update_intake(&mut self, now: Moment) {
        let (wal, intake) = (&self.wal, &mut self.intake);
        let drained = wal.durable_end().saturating_sub(intake.durable_end);
        intake.durable_end = wal.durable_end();
        let load = if wal.durable() >= wal.last_ticket() || *wal.health() != Health::Running {
            Load::Idle
        } else if wal.backlog_bytes() < intake.batch_bytes.min(intake.limit) {
            Load::Busy
        } else {
            Load::Saturated
        };
        if intake.rate.update(now, drained, load) {
            intake.update_limit();
        }
        // An idle log forgives all debts.
        let drained = if load == Load::Idle { u64::MAX } else { drained };
        intake.small.earn(drained, intake.limit / 4);
        intake.large.earn(drained, intake.limit / 4);
    }

    pub(crate) fn drain_rate(&self) -> &DrainRate {
        &self.intake.rate
    }

    /// The bytes that the backlog may grow by before it reaches its limit.
    #[inline]
    pub(crate) fn free_bytes(&self) -> u64 {
        self.intake.limit.saturating_sub(self.wal.backlog_bytes())
    }

    /// Whether the backlog has reached its limit. A log that is out of space does not count: it refuses entries anyway.
    #[inline]
    pub(crate) fn is_behind(&self) -> bool {
        self.free_bytes() == 0 && *self.wal.health() == Health::Running
    }

    /// Whether the backlog has room for a proposal of this kind.
    pub(crate) fn takes(&self, is_small: bool) -> bool {
        let (share, factor) =
            if is_small { (&self.intake.small, SMALL_BACKLOG_FACTOR) } else { (&self.intake.large, 1) };
        !self.is_behind()
            || (share.left() > 0
                && self.wal.backlog_bytes() <= self.intake.backlog_max.saturating_mul(factor))
    }

    /// Charges a write to its share, if the backlog has reached its limit.
    pub(crate) fn charge(&mut self, is_small: bool, bytes: u64) {
        if self.is_behind() {
            if is_small { &mut self.intake.small } else { &mut self.intake.large }.spend(bytes);
        }
    }

    /// What a peer that is `round_trip` away may send. It shrinks to nothing as the backlog grows.
    pub(crate) fn grant(&self, round_trip: Duration) -> Grant {
        let intake = &self.intake;
        let backlog = if *self.wal.health() == Health::Running { self.wal.backlog_bytes() } else { 0 };
        let on_the_way = intake.rate.bytes_in(round_trip);
        // Twice what drains in a round trip, so that a peer can show that the log is faster than its estimate.
        let most = intake.limit.saturating_add(on_the_way).saturating_mul(2);
        let closed_at = most.min(intake.backlog_max.max(2 * intake.limit));
        let reserve = if self.takes(true) { intake.small.left().saturating_add(on_the_way / 4) } else { 0 };
        let word = |bytes| u32::try_from(bytes).unwrap_or(u32::MAX);
        Grant {
            bytes: word(scale(most, closed_at.saturating_sub(backlog), closed_at)),
            reserve: word(reserve),
        }
    }
}
