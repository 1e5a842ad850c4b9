//! The time of a group, and the state of a node's clock.

use crate::node::LEVEL_WITH_LIMITS;

/// Clocks that are at most this many milliseconds apart agree. NTP keeps them far closer.
pub const CLOCK_TOLERANCE_MS: u64 = 500;

/// The clock of one group, for a state machine to keep in its replicated state. All times are in milliseconds.
///
/// It never goes back, so nothing that has expired returns. It shows the time of day, plus an offset if the group once ran ahead
/// and was [corrected](super::StateMachine::correction_entry). Keep deadlines on this clock, and convert those that clients give
/// or get as a time of day.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupClock {
    now: u64,
    /// Invariant: at most `now`.
    offset: u64,
}

impl GroupClock {
    /// Restores a clock from its [`now`](GroupClock::now) and its [`offset`](GroupClock::offset).
    pub fn new(now: u64, offset: u64) -> GroupClock {
        GroupClock { now, offset: offset.min(now) }
    }

    /// What the clock shows; 0 before the first timestamp.
    pub fn now(self) -> u64 {
        self.now
    }

    /// How far it is ahead of the time of day.
    pub fn offset(self) -> u64 {
        self.offset
    }

    /// The clock after an entry with this timestamp, or as a read at this time sees it.
    #[inline]
    #[must_use]
    pub fn advanced(self, timestamp: u64) -> GroupClock {
        GroupClock { now: self.now.max(self.reading_at(timestamp)), ..self }
    }

    /// The clock after a correction with this timestamp. It continues from what it shows, and that counts as this time of day.
    #[must_use]
    pub fn corrected(self, timestamp: u64) -> GroupClock {
        let GroupClock { now, offset } = self.advanced(timestamp);
        GroupClock { now, offset: if timestamp == 0 { offset } else { now - timestamp } }
    }

    /// What the clock shows at a time of day.
    #[inline]
    pub fn reading_at(self, time_of_day: u64) -> u64 {
        time_of_day.saturating_add(self.offset)
    }

    /// The time of day at which the clock shows `reading`.
    #[inline]
    pub fn time_of_day_at(self, reading: u64) -> u64 {
        reading.saturating_sub(self.offset)
    }

    /// The time of day that the group has reached.
    pub fn time_of_day(self) -> u64 {
        self.now - self.offset
    }
}

/// The cluster's time as one core sees it, and its distance from the system clock and the groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ClockStatus {
    /// The cluster's time in milliseconds since 1970; 0 if the core has no clock.
    pub time_ms: u64,
    /// How far this node's system clock is ahead of that; negative if it is behind.
    pub system_ahead_ms: i64,
    /// Replicas that have applied a time more than a second later. Nothing expires in them until they are corrected.
    pub groups_ahead: u32,
    /// How far the furthest of them is ahead.
    pub groups_ahead_ms: u64,
}

impl ClockStatus {
    /// Whether the system clock agrees with the cluster's time.
    pub fn agrees_with_system(&self) -> bool {
        self.system_ahead_ms.unsigned_abs() <= CLOCK_TOLERANCE_MS
    }

    /// Combines the cores of a node. The one furthest from the system clock gives the time.
    #[must_use]
    pub fn merge(self, other: ClockStatus) -> ClockStatus {
        let distance = |status: &ClockStatus| (status.system_ahead_ms.unsigned_abs(), status.time_ms);
        ClockStatus {
            groups_ahead: self.groups_ahead.saturating_add(other.groups_ahead),
            groups_ahead_ms: self.groups_ahead_ms.max(other.groups_ahead_ms),
            ..std::cmp::max_by_key(self, other, distance)
        }
    }
}

/// Why the cluster's time was not corrected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CorrectTimeError {
    /// Older builds could not apply a correction.
    #[error("correcting the time needs cluster level {LEVEL_WITH_LIMITS}: upgrade the cluster first")]
    NeedsLevel,
    /// The cluster is behind, and the caller has not allowed a step forward.
    #[error(
        "the system clock is {behind_ms} ms ahead of the cluster's time: following it expires everything that is due by then"
    )]
    Behind {
        /// The size of the step.
        behind_ms: u64,
    },
    /// The state machine depends on time, and its clock would stand still after a step back.
    #[error("the state machine cannot set its time back: implement `correction_entry` and `applied_time`")]
    Unsupported,
    /// A core has stopped or did not answer.
    #[error("a core of the node does not answer: repeat the correction when it runs")]
    Stopped,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrected_clock_continues_from_where_it_was() {
        let ahead = GroupClock::default().advanced(9_000).advanced(1_000);
        assert_eq!((ahead.now(), ahead.time_of_day()), (9_000, 9_000));
        let corrected = ahead.corrected(1_000);
        assert_eq!((corrected.now(), corrected.time_of_day()), (9_000, 1_000));
        assert_eq!((corrected.reading_at(1_500), corrected.time_of_day_at(9_500)), (9_500, 1_500));
        assert_eq!(corrected.advanced(1_200).now(), 9_200);
        assert_eq!(corrected.corrected(1_200), corrected.advanced(1_200), "it is no longer ahead");
        assert_eq!([corrected.advanced(0), corrected.corrected(0)], [corrected; 2]);
    }
}
