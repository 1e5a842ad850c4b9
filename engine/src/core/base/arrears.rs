//! The memory that entries may still take which a core has accepted to catch up, and has not applied yet.

use logdrive_shard::Moment;
use logdrive_wal::Ticket;

#[derive(Debug, Default)]
pub(crate) struct Arrears {
    /// This much is settled once the ticket is durable and nothing waits to be applied.
    older: (u64, Ticket),
    newer_bytes: u64,
    /// The core's share of the node's room, and when it was measured.
    room: Option<(Moment, Option<u64>)>,
    /// Entries were refused for lack of room, and none were taken since.
    pub(crate) is_refusing: bool,
}

impl Arrears {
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
    pub(crate) fn room(&mut self, now: Moment, measure: impl FnOnce() -> Option<u64>) -> Option<u64> {
        let known = self.room.filter(|(at, _)| *at == now);
        self.room.insert(known.unwrap_or_else(|| (now, measure()))).1
    }
}
