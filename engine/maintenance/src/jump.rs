//! Where a group's log continues after a recovery or a restore.
//!
//! Sessions and feed positions are indexes, so the new history must use none that an earlier one could have reached. That includes
//! histories of which nothing is left, such as an earlier recovery on nodes that were then lost. So the new position follows the time of day, at a
//! rate that no group can match. It stays below 2^53 until 2090, and so survives JSON.
//!
//! A restore passes the backup's time, on which all its nodes agree, and adds an offset that follows from the new cluster's id.

use logdrive_shard::{LogEnd, LogIndex, Random, Term};

/// The start of 2026, in seconds since 1970.
const EPOCH_S: u64 = 1_767_225_600;
/// A clock beyond this is wrong, and would use up the numbers.
const ELAPSED_MAX_S: u64 = 1 << 31;
const INDEXES_PER_S: u64 = 1 << 22;
const TERMS_PER_S: u64 = 1 << 6;
/// The least distance from what is known, in case the clock is behind.
const INDEXES_MIN: u64 = 1 << 40;
const TERMS_MIN: u64 = 1 << 20;
/// The terms of a thousand jumps before merges, which the survivors of a recovery may have missed.
const MISSED_TERMS_MAX: u64 = 1 << 30;
/// Two recoveries from the same logs start up to this far apart, so that they do not take each other's sessions.
const SPREAD_INDEXES: u64 = 1 << 44;

/// The position of the first snapshot of a new history. `index` and `term` are the highest that are known of the old one.
#[doc(hidden)]
pub fn jump(index: LogIndex, term: Term, unix_ms: u64) -> LogEnd {
    let elapsed_s = (unix_ms / 1000).saturating_sub(EPOCH_S).min(ELAPSED_MAX_S);
    LogEnd {
        term: Term(term.0.saturating_add(TERMS_MIN).max(elapsed_s * TERMS_PER_S)),
        index: LogIndex(index.0.saturating_add(INDEXES_MIN).max(elapsed_s * INDEXES_PER_S)),
    }
}

/// Where a recovery continues a group, if up to `missed` recoveries may have come after `known`. The clock alone does not pass them,
/// because their spread is worth weeks.
pub(crate) fn recovery_start(known: LogEnd, missed: usize, unix_ms: u64) -> LogEnd {
    let spreads = std::iter::repeat_n(SPREAD_INDEXES, missed);
    spreads.chain([Random::new(unix_ms).next_u64() % SPREAD_INDEXES]).fold(known, |known, spread| {
        let start = jump(known.index, Term(known.term.0.saturating_add(MISSED_TERMS_MAX)), unix_ms);
        LogEnd { index: start.index.plus(spread), ..start }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_recovery_starts_beyond_the_earlier_ones_history() {
        let in_2027 = (EPOCH_S + 400 * 86_400) * 1000;
        let first = jump(LogIndex(100), Term(3), in_2027);
        let second = jump(LogIndex(100), Term(3), in_2027 + 60_000);
        assert!(second.index.0 > first.index.0 + 60 * 4_000_000 && second.term > first.term);
    }

    #[test]
    fn group_without_a_survivor_starts_beyond_the_recoveries_that_are_forgotten() {
        let founded = LogEnd { term: Term(3), index: LogIndex(100) };
        for first_ms in (0..100).map(|day| (EPOCH_S + (400 + day) * 86_400) * 1000) {
            let mut lost = founded;
            for (missed, unix_ms) in (0..8).zip((first_ms..).step_by(60_000)) {
                let start = recovery_start(founded, missed, unix_ms);
                assert!(start.index.0 >= lost.index.0 + INDEXES_MIN && start.term > lost.term, "{missed}");
                lost = recovery_start(lost, 0, unix_ms);
            }
        }
    }

    #[test]
    fn wrong_clock_still_jumps_and_stays_in_range() {
        assert_eq!(jump(LogIndex(5), Term(2), 0).index, LogIndex(5 + INDEXES_MIN));
        assert!(jump(LogIndex(5), Term(2), u64::MAX).index.0 <= 1 << 53);
    }
}
