//! How far back a replica's feeds reach, and which holds count.

use logdrive_shard::{Consumer, Group, LogIndex};

use crate::owners::groups::Groups;
use crate::owners::log::Log;
use crate::owners::machine::sessions::Sessions;
use crate::parts::Parts;

/// The consumers of one group may hold the space for entries divided by this.
const HELD_DIVISOR: u64 = 4;

/// The first entry that a feed can read from the log. A start keeps the first stored entry from Raft, which needs only its term.
pub(super) fn first_stored(parts: &Parts, raft: &Group, slot: u32) -> LogIndex {
    let (first, stored) = (raft.first_index(), parts.log.wal().entries(parts.groups[slot].stream));
    let skipped = stored.map(|(first, _)| LogIndex(first)).filter(|stored| stored.next() == first);
    skipped.filter(|_| !parts.dynamic.is_log_untouched(slot)).unwrap_or(first)
}

/// The first index that a feed can get, including what a snapshot has carried.
pub(crate) fn first_fed(parts: &Parts, raft: &Group, sessions: &Sessions, slot: u32) -> LogIndex {
    let first = first_stored(parts, raft, slot);
    sessions.outcomes.carried(slot, first).map_or(first, |carried| carried.from.min(first))
}

/// The consumers that hold a replica's log. One that is beyond its bound or has lost entries holds nothing, and neither does any when the
/// log is nearly full.
pub(crate) fn holders<'a>(
    parts: &'a Parts,
    raft: &Group,
    sessions: &'a Sessions,
    slot: u32,
) -> impl Iterator<Item = &'a Consumer> + use<'a> {
    let (first, first_fed) = (raft.first_index(), first_fed(parts, raft, sessions, slot));
    sessions.consumers(slot).iter().filter(move |consumer| {
        let (bytes, bytes_max) = held_bytes(parts, slot, first, consumer);
        consumer.position.max(LogIndex(1)) >= first_fed && parts.log.has_ample_room() && bytes <= bytes_max
    })
}

/// About how much a consumer needs of a log that begins at `first`, and the most that it may hold.
pub(crate) fn held_bytes(parts: &Parts, slot: u32, first: LogIndex, consumer: &Consumer) -> (u64, u64) {
    let (log, position) = (&parts.log, consumer.position.max(LogIndex(1)));
    // The first is an estimate from the mean size, and the second includes the entries of other groups.
    let bytes = bytes_after(&parts.groups, log, slot, LogIndex(position.0 - 1))
        .min(log.wal().bytes_since(parts.groups[slot].stream, position.max(first).0));
    (bytes, consumer.bytes_max.min(log.wal().entry_bytes_max() / HELD_DIVISOR))
}

/// The approximate size of a group's entries after `index`.
pub(crate) fn bytes_after(groups: &Groups, log: &Log, slot: u32, index: LogIndex) -> u64 {
    let Some((first, last)) = log.wal().entries(groups[slot].stream) else { return 0 };
    log.estimate_bytes(&groups[slot], last.saturating_sub(index.0.max(first - 1)))
}
