//! The arithmetic of snapshot scheduling: how often to check a group, its thresholds, the length of slices, and the backoff after failures.

use std::time::Duration;

use logdrive_shard::{Moment, Random};

use crate::api::SnapshotSettings;
use crate::base::flow::scale;
use crate::mutant;

/// The most snapshots in progress while the log is half full, including those that only wait for the disk.
pub(crate) const OVERLAPPING_MAX: u32 = 16;
/// A group's growth is checked this many times per `every_entries`. Each check misses the cache, so from a threshold of 128 on they
/// are at least 8 entries apart.
const CHECKS: u64 = 64;
const FEWER_CHECKS_FROM: u64 = 128;
const BETWEEN_CHECKS_MIN: u64 = 8;
/// The base-2 logarithm of the most entries between two checks.
const CHECK_SHIFT_MAX: u32 = 10;
/// The first pause after a failure; it doubles with each one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest backoff.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// With a default trigger, a snapshot waits until the log is this many times as large as the last one (dissertation, 5.1.2).
/// Otherwise a large group would rewrite its state all the time.
const EXPANSION: u64 = 4;
/// The share of a busy core that snapshots get when they are most urgent.
const SHARE_PERMILLE_MAX: u64 = 900;

/// The [snapshot settings](SnapshotSettings) that are followed exactly even at their default values, which otherwise grow with a large group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExactTriggers {
    /// For [`SnapshotSettings::every_entries`].
    pub every_entries: bool,
    /// For [`SnapshotSettings::every_bytes`].
    pub every_bytes: bool,
    /// For [`SnapshotSettings::group_log_bytes_max`].
    pub group_log_bytes_max: bool,
}

/// When a group's log is long enough for a snapshot, and when it is too long. Defaults follow the size of the group's last snapshot, and
/// values that an operator has set are followed exactly.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Triggers {
    /// Entries and bytes of log after which a snapshot is taken if it is worth its cost, and after which it is taken anyway. 0 is never.
    if_worth_it: (u64, u64),
    anyway: (u64, u64),
    /// The same as they were set.
    set: (u64, u64),
    /// The limit of a group's log, and how far that grows for a large group.
    log_bytes: (u64, u64),
}

impl Triggers {
    /// `bounded` is `set` after [`CoreSettings::bound_groups`](crate::api::CoreSettings::bound_groups), for that `space`.
    pub(crate) fn new(set: &SnapshotSettings, bounded: &SnapshotSettings, space: u64) -> Triggers {
        let default = SnapshotSettings::default();
        let mut triggers = Triggers {
            if_worth_it: (bounded.every_entries, bounded.every_bytes),
            anyway: (0, 0),
            set: (set.every_entries, set.every_bytes),
            log_bytes: (bounded.group_log_bytes_max, space / 2),
        };
        triggers.follow(ExactTriggers {
            every_entries: set.every_entries != default.every_entries,
            every_bytes: set.every_bytes != default.every_bytes,
            group_log_bytes_max: set.group_log_bytes_max != default.group_log_bytes_max
                || set.are_on_order_only(),
        });
        triggers
    }

    /// Follows these settings exactly, too.
    pub(crate) fn follow(&mut self, exact: ExactTriggers) {
        if exact.every_entries {
            self.anyway.0 = self.set.0;
        }
        if exact.every_bytes {
            self.anyway.1 = self.set.1;
        }
        if exact.group_log_bytes_max {
            self.log_bytes.1 = 0;
        }
    }

    /// The log at which a group refuses writes.
    pub(crate) fn log_bytes_max(&self, file_bytes: u64) -> u64 {
        scale(file_bytes, 4 * EXPANSION, 3).min(self.log_bytes.1).max(self.log_bytes.0)
    }

    /// A snapshot is worth any cost from here on. The last quarter is for the writes that arrive while it is written.
    fn late_bytes(&self, file_bytes: u64) -> u64 {
        self.log_bytes_max(file_bytes) / 4 * 3
    }

    /// `threshold` makes the group's own from a configured one.
    pub(crate) fn are_due(
        &self,
        entries: u64,
        log_bytes: u64,
        file_bytes: u64,
        threshold: impl Fn(u64) -> u64,
    ) -> bool {
        let reaches = |(every_entries, every_bytes): (u64, u64)| {
            (every_entries > 0 && entries >= threshold(every_entries))
                || (every_bytes > 0 && log_bytes >= threshold(every_bytes))
        };
        let is_worth_it = log_bytes >= file_bytes.saturating_mul(EXPANSION).min(self.late_bytes(file_bytes))
            || mutant::SNAPSHOT_COST_IGNORED.on();
        reaches(self.anyway) || (is_worth_it && reaches(self.if_worth_it))
    }

    /// How close a group is to its limit: 0 until the last quarter, and 1,000 halfway through that.
    pub(crate) fn urgency_permille(&self, log_bytes: u64, file_bytes: u64) -> u64 {
        let late = self.late_bytes(file_bytes);
        scale(log_bytes.saturating_sub(late), 1000, late / 6).min(1000)
    }
}

/// The time that snapshots get after the core has spent `busy` on other work. Their share is the configured one, and grows with their urgency.
pub(crate) fn time_after(busy: Duration, urgency_permille: u64, settings: &SnapshotSettings) -> Duration {
    let nanos = |time: Duration| time.as_nanos() as u64;
    let least = scale(1000, nanos(settings.slice_time), nanos(settings.slice_interval)).min(500);
    let share = least + (SHARE_PERMILLE_MAX - least) * urgency_permille / 1000;
    let busy = if urgency_permille > 0 { busy.max(settings.slice_interval) } else { busy };
    Duration::from_nanos(scale(nanos(busy), share, 1000 - share))
}

/// The backoff after consecutive failures. It applies to all groups, because the cause (usually a full disk) is likely to affect
/// them all.
#[derive(Debug, Default)]
pub(crate) struct FailureBackoff {
    count: u32,
    failed_at: Moment,
    /// No snapshot begins before this.
    pub(crate) pause_until: Moment,
}

impl FailureBackoff {
    pub(crate) fn add(&mut self, now: Moment) {
        if now < self.pause_until {
            // Snapshots that were in progress together fail together, and count once.
            return;
        }
        let pause = PAUSE_MIN * 2_u32.saturating_pow(self.count.min(16));
        self.pause_until = now.after(pause.min(PAUSE_MAX));
        self.count += 1;
        self.failed_at = now;
    }

    /// Cuts the pause to the shortest, for a snapshot that may succeed where others have failed.
    pub(crate) fn shorten(&mut self) {
        self.pause_until = self.pause_until.min(self.failed_at.after(PAUSE_MIN));
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.count > 0
    }

    pub(crate) fn clear(&mut self) {
        *self = FailureBackoff::default();
    }
}

/// The base-2 logarithm of the number of entries between two checks of a group's growth.
pub(super) fn check_shift(every_entries: u64) -> u32 {
    let between = match every_entries {
        0 => u64::MAX,
        1..FEWER_CHECKS_FROM => every_entries / CHECKS,
        _ => (every_entries / CHECKS).max(BETWEEN_CHECKS_MIN),
    };
    between.max(1).ilog2().min(CHECK_SHIFT_MAX)
}

/// A group's own threshold: up to `spread`/1024 below the configured one.
pub(crate) fn spread_out(threshold: u64, seed: u64, group: u64, spread: u64) -> u64 {
    let less = Random::new(seed ^ group).next_u64() % spread;
    (threshold - (u128::from(threshold) * u128::from(less) / 1024) as u64).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_check_interval_scales_with_threshold() {
        assert_eq!(
            [0, 1, 60, 200, 10_000, u64::MAX].map(check_shift),
            [CHECK_SHIFT_MAX, 0, 0, 3, 7, CHECK_SHIFT_MAX]
        );
    }

    #[test]
    fn threshold_jitter_is_deterministic_and_below_setting() {
        let of = |group| spread_out(10_000, 7, group, 256);
        let mut all: Vec<u64> = (1..=1000).map(of).collect();
        assert!(all.iter().all(|&entries| (7_500..=10_000).contains(&entries)));
        assert_eq!(all, (1..=1000).map(of).collect::<Vec<_>>());
        all.sort_unstable();
        let crowded = (0..900).map(|n| all[n + 100] - all[n]).min();
        assert!(crowded >= Some(100), "a hundred of a thousand groups within {crowded:?} entries");
        assert_eq!(spread_out(u64::MAX, 1, 2, 1024) / 2, spread_out(u64::MAX, 1, 2, 1024) / 2);
    }

    #[test]
    fn backoff_doubles_up_to_one_minute() {
        let mut failures = FailureBackoff::default();
        let mut pauses = Vec::new();
        for _ in 0..40 {
            let now = failures.pause_until;
            (0..16).for_each(|_| failures.add(now));
            pauses.push(failures.pause_until.since(now).as_secs());
        }
        assert_eq!(pauses[..7], [1, 2, 4, 8, 16, 32, 60]);
        assert_eq!(pauses[39], 60);
        failures.clear();
        assert_eq!(failures.pause_until, Moment(0));
    }
}
