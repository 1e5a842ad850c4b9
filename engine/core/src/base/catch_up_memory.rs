//! The memory that entries may still take which a core has accepted to catch up, and has not applied yet.

use logdrive_shard::Moment;
use logdrive_wal::Ticket;

/// The memory that is left for catching up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    /// What one core may take at once.
    pub(crate) share: u64,
    pub(crate) node: u64,
}

#[derive(Debug, Default)]
pub(crate) struct CatchUpMemory {
    /// This much is settled once the ticket is durable and nothing waits to be applied.
    older: (u64, Ticket),
    newer_bytes: u64,
    /// With the time of the measurement. `None` inside if the node has no limit.
    room: Option<(Moment, Option<Room>)>,
    /// This core has accepted an entry that exceeds its share.
    pub(crate) has_turn: bool,
    /// Entries were refused for lack of room, and none were taken since.
    pub(crate) is_refusing: bool,
}

impl CatchUpMemory {
    pub(crate) fn bytes(&self) -> u64 {
        self.older.0 + self.newer_bytes
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        self.newer_bytes += bytes;
    }

    /// All committed entries up to `durable` are applied, and the log ends at `last`.
    #[inline]
    pub(crate) fn on_applied(&mut self, durable: Ticket, last: Ticket) {
        if durable >= self.older.1 {
            let newer = std::mem::take(&mut self.newer_bytes);
            self.older = (if durable >= last { 0 } else { newer }, last);
        }
    }

    /// Measures at most once per turn.
    pub(crate) fn room(&mut self, now: Moment, measure: impl FnOnce() -> Option<Room>) -> Option<Room> {
        let known = self.room.filter(|(at, _)| *at == now);
        self.room.insert(known.unwrap_or_else(|| (now, measure()))).1
    }
}
