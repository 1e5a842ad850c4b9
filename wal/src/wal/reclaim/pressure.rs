//! How short space is, which decides how much haste reclaim makes.

use crate::disk::Disk;
use crate::mutant;
use crate::wal::Wal;

/// How short space is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    /// Less than half of what entries may use is used.
    Low,
    /// Owners are asked, and after a while what is live is rewritten if a quarter of the log is garbage.
    Moderate,
    /// More than three quarters: what is live is rewritten as soon as the owner has heard of it.
    Urgent,
    /// More than seven eighths: at once, and not even the rate is limited, for the alternative is to refuse writers.
    Critical,
}

impl<D: Disk> Wal<D> {
    pub(super) fn pressure(&self) -> Pressure {
        if self.segments.blocked_until.is_some() {
            // The disk is full before the budget is used.
            return Pressure::Urgent;
        }
        // Space is taken by the segment: a part of one is of no use to anybody.
        let limit = self.segments.budget_bytes - self.segments.reserve_bytes();
        let part = if mutant::PART_IS_ROOM.on() { 0 } else { limit % self.segments.segment_bytes };
        let limit = limit - part;
        let used = match self.segments.used_bytes().saturating_mul(8) / limit.max(1) {
            0..4 => Pressure::Low,
            4..6 => Pressure::Moderate,
            6 => Pressure::Urgent,
            _ => Pressure::Critical,
        };
        let left = self.segments.room(limit, 0);
        // Owners may leave half a segment to others, want to write as much at once, and the log keeps up to half for itself.
        let is_short = left < self.segments.segment_bytes / 2 * 3 && !mutant::PART_IS_ROOM.on();
        let used = if is_short { used.max(Pressure::Urgent) } else { used };
        // A round that began early may still have to be fast: what writers leave of the room must do for it.
        let round = self.reclaim.pending_bytes();
        match () {
            () if round == 0 || left > round + round / 2 => used,
            () if left > round => used.max(Pressure::Urgent),
            () => Pressure::Critical,
        }
    }

    /// Whether to rewrite is worth what it costs: it cannot free more than what is dead.
    pub(super) fn is_worth_rewriting(&self) -> bool {
        let dead = self.segments.dead_bytes();
        let enough = self.pressure() >= Pressure::Urgent || dead >= self.segments.used_bytes() / 4;
        self.pressure() > Pressure::Low && enough && dead >= self.segments.segment_bytes
    }
}
