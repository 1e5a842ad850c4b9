//! The state of a node's clock.

use crate::levels;

/// Clocks that are at most this many milliseconds apart agree. NTP keeps them far closer.
pub const CLOCK_TOLERANCE_MS: u64 = 500;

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
    #[error(
        "correcting the time needs feature level {}: upgrade the cluster first",
        levels::TIME_CORRECTIONS
    )]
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
