//! Space pressure, which sets how aggressively reclaim works.

use crate::disk::Disk;
use crate::format::SegmentId;
use crate::mutant;
use crate::wal::Wal;

/// How much of the space for entries is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    /// Less than half, or than the owner lets the log grow to.
    Low,
    /// Half or more. If a quarter of the log is garbage, the owner is asked to compact, and live data is
    /// rewritten after a delay.
    Moderate,
    /// Three quarters or more. Live data is rewritten as soon as the owner has received the requests.
    Urgent,
    /// Seven eighths or more. Rewriting starts at once with no rate limit, because writes would otherwise be
    /// refused.
    Critical,
}

/// What decides whether a round moves anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outlook {
    oldest: Option<SegmentId>,
    pub(super) pressure: Pressure,
    pub(super) is_worth_rewriting: bool,
}

impl<D: Disk> Wal<D> {
    pub(super) fn outlook(&self) -> Outlook {
        let (oldest, pressure) = (self.segments.first_id(), self.pressure());
        Outlook { oldest, pressure, is_worth_rewriting: self.is_worth_rewriting() }
    }

    pub(super) fn pressure(&self) -> Pressure {
        if self.segments.blocked_until.is_some() {
            // The disk is full before the budget is used.
            return Pressure::Urgent;
        }
        // Space is allocated in whole segments, so a remainder is unusable.
        let limit = self.segments.budget_bytes - self.segments.reserve_bytes();
        let part = if mutant::PART_IS_ROOM.on() { 0 } else { limit % self.segments.segment_bytes };
        let limit = limit - part;
        let used = match self.segments.used_bytes().saturating_mul(8) / limit.max(1) {
            0..4 => Pressure::Low,
            4..6 if self.segments.used_bytes() < self.reclaim.owner_start_bytes => Pressure::Low,
            4..6 => Pressure::Moderate,
            6 => Pressure::Urgent,
            _ => Pressure::Critical,
        };
        let left = self.segments.room(limit, 0);
        // An owner may keep half a segment free and write another half at once, and the log keeps up to half
        // for itself.
        let is_short = left < self.segments.segment_bytes / 2 * 3 && !mutant::PART_IS_ROOM.on();
        let used = if is_short { used.max(Pressure::Urgent) } else { used };
        // Even a round that started early must speed up when writers use the room that it needs.
        let round = self.reclaim.pending_bytes();
        match () {
            () if round == 0 || left > round + round / 2 => used,
            () if left > round => used.max(Pressure::Urgent),
            () => Pressure::Critical,
        }
    }

    /// Whether enough of the log is dead to justify rewriting.
    pub(super) fn is_worth_rewriting(&self) -> bool {
        let dead = self.segments.dead_bytes();
        let enough = self.pressure() >= Pressure::Urgent || dead >= self.segments.used_bytes() / 4;
        self.pressure() > Pressure::Low && enough && dead >= self.segments.segment_bytes
    }
}
