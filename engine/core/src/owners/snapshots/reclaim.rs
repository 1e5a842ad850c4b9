//! The state and arithmetic of freeing the log's old segments; see [`activities::snapshots::reclaim`](crate::activities::snapshots::reclaim).

use logdrive_shard::Moment;

use crate::base::flow::scale;

/// Snapshots begin when the log is this many times as large as all of them, so that they write at most half as much as the log.
const LOG_PER_STATE: u64 = 2;
/// The entries that are moved instead may fill the space divided by this.
const MOVED_DIVISOR: u64 = 8;
/// Moving a byte costs as much as this many bytes of a snapshot: it is read, written, and replayed at each start.
const MOVED_BYTE_COST: u64 = 4;
/// Until their first move, a group's entries lie apart, and each costs a read.
const SCATTERED_ENTRY_COST: u64 = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    /// When to look at the log again, unless it gains or loses a segment before.
    pub(crate) next_check: Moment,
    pub(crate) used_bytes: u64,
    /// The log has more segments than it should, and they are being freed.
    pub(crate) has_excess: bool,
    pub(crate) is_active: bool,
    /// How far that is behind: 0 when it begins, and 1,000 when the log is nearly full.
    pub(crate) urgency_permille: u64,
    /// Totals that grow while snapshots or syncs get on, and while the log moves entries or frees segments. Each has the time of its last change.
    pub(crate) snapshot_progress: (u64, Moment),
    pub(crate) log_progress: (u64, Moment),
    /// By slot. It is empty until the log first has an excess.
    pub(crate) pins: Vec<Pin>,
}

impl Reclaim {
    #[inline]
    pub(crate) fn next_deadline(&self) -> Moment {
        if self.is_active { self.next_check } else { Moment::NEVER }
    }
}

/// How a group leaves the old segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Remedy {
    #[default]
    Undecided,
    Move,
    Snapshot,
    /// Neither has helped. The log's own rounds deal with it.
    Exhausted,
}

/// A group's hold on old segments.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pin {
    /// The position of its oldest entry, and when that was first found in an old segment.
    pub(crate) position: u64,
    pub(crate) since: Moment,
    pub(crate) remedy: Remedy,
    /// How often its entries were moved since its last snapshot.
    pub(crate) moves: u32,
}

/// The sizes that decide how a core frees its log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    /// The space for entries.
    pub(crate) space: u64,
    pub(crate) segment: u64,
    /// The newest snapshots of all groups.
    pub(crate) state: u64,
}

impl Sizes {
    /// The used bytes from which old segments are freed. The rest is room for the writes that arrive meanwhile.
    pub(crate) fn start(self) -> u64 {
        // The newest segment may be empty, and the groups leave all of the oldest.
        let wanted = self.state.saturating_mul(LOG_PER_STATE).saturating_add(2 * self.segment);
        wanted.clamp(self.space / 2, self.space / 2 + self.space / 8)
    }

    pub(crate) fn urgency_permille(self, used_bytes: u64) -> u64 {
        let (start, end) = (self.start(), self.space - self.space / 8);
        scale(used_bytes.saturating_sub(start), 1000, end.saturating_sub(start)).min(1000)
    }

    /// Whether moving a group's `entries`, of `log_bytes`, once more is cheaper than its snapshot of `file_bytes`. All moves since the last
    /// snapshot count, so they never cost more than the one that they put off, and a start replays less than it loads.
    pub(crate) fn prefers_move(self, pin: Pin, entries: u64, log_bytes: u64, file_bytes: u64) -> bool {
        let copies = log_bytes.saturating_mul(MOVED_BYTE_COST * (u64::from(pin.moves) + 1));
        copies.saturating_add(entries.saturating_mul(SCATTERED_ENTRY_COST)) < file_bytes
            && log_bytes <= scale(self.space / MOVED_DIVISOR, file_bytes, self.state)
    }
}
