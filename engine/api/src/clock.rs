//! The time of a group.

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
    #[inline]
    pub fn new(now: u64, offset: u64) -> GroupClock {
        GroupClock { now, offset: offset.min(now) }
    }

    /// What the clock shows; 0 before the first timestamp.
    #[inline]
    pub fn now(self) -> u64 {
        self.now
    }

    /// How far it is ahead of the time of day.
    #[inline]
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

    /// The clock after a merge with a group that had the clock `right`. It shows the later time of day, so nothing returns that has
    /// expired in either. The number is what to add to the deadlines of `right`: 0 unless the two were corrected by different amounts.
    #[must_use]
    pub fn merged(self, right: GroupClock) -> (GroupClock, i64) {
        (self.advanced(right.time_of_day()), self.offset.wrapping_sub(right.offset).cast_signed())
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
    #[inline]
    pub fn time_of_day(self) -> u64 {
        self.now - self.offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrected_clock_stays_continuous() {
        let ahead = GroupClock::default().advanced(9_000).advanced(1_000);
        assert_eq!((ahead.now(), ahead.time_of_day()), (9_000, 9_000));
        let corrected = ahead.corrected(1_000);
        assert_eq!((corrected.now(), corrected.time_of_day()), (9_000, 1_000));
        assert_eq!((corrected.reading_at(1_500), corrected.time_of_day_at(9_500)), (9_500, 1_500));
        assert_eq!(corrected.advanced(1_200).now(), 9_200);
        assert_eq!(corrected.corrected(1_200), corrected.advanced(1_200), "it is no longer ahead");
        assert_eq!([corrected.advanced(0), corrected.corrected(0)], [corrected; 2]);
    }

    #[test]
    fn merged_clock_shows_the_later_time_of_day() {
        let (plain, corrected) = (GroupClock::new(2_000, 0), GroupClock::new(9_500, 8_000));
        assert_eq!(plain.merged(corrected), (plain, -8_000));
        assert_eq!(corrected.merged(plain), (GroupClock::new(10_000, 8_000), 8_000));
    }
}
