//! A run of unreadable entries found during recovery, and the entries after it.

use std::collections::BTreeMap;

use logdrive_shard::Term;
use logdrive_wal::EntryHeader;

/// The most bytes of entries after a gap that recovery keeps per group, in case later records repair the gap.
const HELD_BYTES_MAX: usize = 16 << 20;
/// The overhead of keeping an entry.
const HELD_ENTRY_BYTES: usize = 64;

/// Damage that starts at the current end of a group's log.
#[derive(Clone, Default)]
pub(super) struct Gap {
    /// The last index that was acknowledged; `u64::MAX` if unknown.
    pub(super) last: u64,
    /// Its term, if that can be read.
    pub(super) term: Option<Term>,
    /// Entries after the damage, and repaired ones within it. They are used if none is missing in the end.
    pub(super) held: BTreeMap<u64, (EntryHeader, Box<[u8]>)>,
    held_bytes: usize,
}

impl Gap {
    /// Keeps an entry that cannot be used yet. Over the limit, all are dropped, and the leader sends them again.
    pub(super) fn hold(&mut self, header: EntryHeader, payload: &[u8]) {
        self.held_bytes += payload.len() + HELD_ENTRY_BYTES;
        if self.held_bytes > HELD_BYTES_MAX {
            self.held.clear();
            return;
        }
        self.held.insert(header.index, (header, payload.into()));
    }
}
