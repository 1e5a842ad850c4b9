//! How many bytes the log lets wait for the disk, and whose.
//!
//! Every write waits behind the log's backlog, so that holds only what the disk writes in [`BACKLOG_TIME`]. This core's proposals fill it up to that
//! *limit*. Other leaders have already appended their entries, so they are granted twice as much, and what drains while a grant is on its way.
//! Beyond the limit, small writes and this core's large ones each keep a [`Share`], so that nobody starves.
//!
//! A log keeps its order, so small writes cannot pass large ones that are in it. While both kinds meet, the limit is therefore lower, and
//! the large ones may be [paced](super::pacing).

use std::time::Duration;

use logdrive_shard::Moment;

use super::pacing::Pacing;
use crate::api::CoreSettings;
use crate::base::flow::{DrainRate, Load, Share};

/// The time that the backlog may take to drain.
const BACKLOG_TIME: Duration = Duration::from_millis(10);
/// The same while small writes wait behind large ones.
const MIXED_BACKLOG_TIME: Duration = Duration::from_millis(2);
/// The sizes of writes are judged once per period, and a small one counts for this many periods.
const MIX_PERIOD: Duration = Duration::from_millis(200);
const MIXED_PERIODS: u8 = 10;
/// The lowest limit. The grant of an empty log must exceed what a link may leave unacknowledged.
const LIMIT_BYTES_MIN: u64 = 4 << 10;
/// Small writes are taken until the backlog exceeds `log_backlog_bytes_max` by this factor.
pub(crate) const SMALL_BACKLOG_FACTOR: u64 = 2;

/// The log's limit, and the shares of its writers.
#[derive(Debug)]
pub(super) struct Intake {
    pub(super) rate: DrainRate,
    limit: u64,
    /// The same without regard to the mix.
    usual_limit: u64,
    /// What the log can submit at once. With that much waiting, the disk is never short of work.
    limit_min: u64,
    pub(super) backlog_max: u64,
    batch_bytes: u64,
    /// The durable end at the last update.
    durable_end: u64,
    pub(super) small: Share,
    pub(super) large: Share,
    pub(super) mix: Mix,
    pub(super) pacing: Pacing,
    /// Whether a large entry was appended since the last update, and the durable end that covers all earlier ones.
    has_new_large: bool,
    large_end: u64,
}

/// Whether small writes meet a backlog that consists mostly of large ones.
#[derive(Debug, Default)]
pub(super) struct Mix {
    period_end: Moment,
    /// In this period: all bytes that drained, the bytes of large entries, whether those were paused, and whether a small write found the
    /// log at its limit.
    drained: u64,
    large_bytes: u64,
    has_paused: bool,
    pub(super) has_small: bool,
    periods_left: u8,
}

impl Mix {
    pub(super) fn is_mixed(&self) -> bool {
        self.periods_left > 0
    }

    /// Returns whether a period has ended.
    #[inline]
    fn update(&mut self, now: Moment, drained: u64) -> bool {
        self.drained += drained;
        if now < self.period_end {
            return false;
        }
        let is_mixed = self.has_small && (self.has_paused || self.large_bytes > self.drained / 2);
        let periods_left = if is_mixed { MIXED_PERIODS } else { self.periods_left.saturating_sub(1) };
        *self = Mix { period_end: now.after(MIX_PERIOD), periods_left, ..Mix::default() };
        true
    }
}

impl Intake {
    pub(super) fn new(settings: &CoreSettings, durable_end: u64) -> Intake {
        let mut intake = Intake {
            rate: DrainRate::default(),
            limit: 0,
            usual_limit: 0,
            limit_min: 0,
            backlog_max: settings.log_backlog_bytes_max,
            batch_bytes: 0,
            durable_end,
            small: Share::default(),
            large: Share::default(),
            mix: Mix::default(),
            pacing: Pacing::new(100),
            has_new_large: false,
            large_end: 0,
        };
        intake.set_batches(&settings.wal);
        intake
    }

    pub(super) fn set_batches(&mut self, options: &logdrive_wal::Options) {
        self.batch_bytes = options.batch_bytes_max.into();
        self.limit_min = self.batch_bytes * u64::from(options.writes_in_flight);
        self.update_limit();
    }

    #[inline]
    pub(super) fn limit(&self) -> u64 {
        self.limit
    }

    pub(super) fn on_large_entry(&mut self, bytes: u64) {
        self.mix.large_bytes += bytes;
        self.has_new_large = true;
    }

    /// Measures how fast the log drains. `backlog` is `None` if the log has nothing to write, or cannot write.
    #[inline]
    pub(super) fn update(&mut self, now: Moment, durable_end: u64, backlog: Option<u64>) {
        let drained = durable_end.saturating_sub(self.durable_end);
        self.durable_end += drained;
        let load = match backlog {
            None => Load::Idle,
            Some(bytes) if bytes < self.batch_bytes.min(self.limit) => Load::Busy,
            Some(_) => Load::Saturated,
        };
        if self.rate.update(now, drained, load) | self.mix.update(now, drained) {
            self.update_limit();
        }
        if self.pacing.is_on() {
            self.update_pacing(now, backlog);
        }
        // An idle log forgives all debts.
        let drained = if load == Load::Idle { u64::MAX } else { drained };
        self.small.earn(drained, self.usual_limit / 4);
        // A pause can begin only if the shares of all leaders add up to less than what drains.
        self.large.earn(if self.pacing.owes_pause() { drained / 4 } else { drained }, self.limit / 4);
    }

    fn update_pacing(&mut self, now: Moment, backlog: Option<u64>) {
        if std::mem::take(&mut self.has_new_large) {
            self.large_end = self.durable_end + backlog.unwrap_or(0);
        }
        self.pacing.update(now, backlog.is_some() && self.durable_end < self.large_end, self.mix.is_mixed());
        self.mix.has_paused |= self.pacing.owes_pause();
    }

    fn update_limit(&mut self) {
        let within_bounds = |wanted: u64| wanted.min(self.backlog_max / 2).max(LIMIT_BYTES_MIN);
        let mixed = within_bounds(self.rate.bytes_in(MIXED_BACKLOG_TIME).max(self.batch_bytes));
        self.usual_limit = within_bounds(self.rate.bytes_in(BACKLOG_TIME).max(self.limit_min));
        self.limit = if self.mix.is_mixed() { mixed } else { self.usual_limit };
    }
}
