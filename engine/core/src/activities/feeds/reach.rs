//! How far back a replica's feeds reach.

use logdrive_shard::{Group, LogIndex};

use crate::owners::machine::sessions::Sessions;
use crate::parts::Parts;

/// The first entry that a feed can read from the log. A start keeps the first stored entry from Raft, which needs only its term.
pub(super) fn first_stored(parts: &Parts, raft: &Group, slot: u32) -> LogIndex {
    let (first, stored) = (raft.first_index(), parts.log.wal().entries(parts.groups[slot].stream));
    let skipped = stored.map(|(first, _)| LogIndex(first)).filter(|stored| stored.next() == first);
    skipped.filter(|_| !parts.dynamic.is_log_untouched(slot)).unwrap_or(first)
}

/// The first index that a feed can get, including what a jump has carried.
pub(crate) fn first_fed(parts: &Parts, raft: &Group, sessions: &Sessions, slot: u32) -> LogIndex {
    let first = first_stored(parts, raft, slot);
    sessions.outcomes.carried(slot, first).map_or(first, |carried| carried.from)
}
