//! The core's hot state for a group: one cache line, in addition to the 256 bytes of `shard`.
//!
//! The log and the requests keep their per-group cursors in this line too, so that a step misses the cache once and not once per part.

use logdrive_shard::LogIndex;
use logdrive_wal::StreamSlot;

use super::window::{CacheWindow, NIL};

/// One bit per queue that a slot may be in, so that it is in each at most once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SlotFlags(u16);

impl SlotFlags {
    /// Waits for [`logdrive_shard::Group::flush`] at the end of the turn.
    pub(crate) const FLUSH: SlotFlags = SlotFlags(1);
    /// Has entries to apply.
    pub(crate) const APPLY: SlotFlags = SlotFlags(1 << 1);
    /// Waits for its commit index to be told.
    pub(crate) const COMMIT_NOTICE: SlotFlags = SlotFlags(1 << 2);
    /// Has reads to be looked at.
    pub(crate) const READS: SlotFlags = SlotFlags(1 << 3);
    /// Its leader changed since the last report.
    pub(crate) const LEADER_CHANGED: SlotFlags = SlotFlags(1 << 4);
    /// Is led here and should not be.
    pub(crate) const MISPLACED: SlotFlags = SlotFlags(1 << 5);
    /// Cold entries are being read to be sent.
    pub(crate) const READING_TO_SEND: SlotFlags = SlotFlags(1 << 6);
    /// Cold entries are being read to be applied.
    pub(crate) const READING_TO_APPLY: SlotFlags = SlotFlags(1 << 7);
    /// The log refused something vital of this group, which is repeated before anything else of it is written.
    pub(crate) const UNWRITTEN: SlotFlags = SlotFlags(1 << 8);
    /// Is looked at again, whether it can be given up.
    pub(crate) const RETIRING: SlotFlags = SlotFlags(1 << 10);
    /// Has reads that wait.
    pub(crate) const HAS_READS: SlotFlags = SlotFlags(1 << 9);
    /// Its log is as long as it may be: no proposals are taken until a snapshot is durable.
    pub(crate) const LOG_FULL: SlotFlags = SlotFlags(1 << 11);
    /// Its reads are looked at again after a while.
    pub(crate) const WATCHED: SlotFlags = SlotFlags(1 << 12);
    /// Some replica of the group is not its node's first: messages name them. See `wire/replicas.rs`.
    pub(crate) const NUMBERED: SlotFlags = SlotFlags(1 << 13);
    /// The replica here was created by a write that is not durable yet: nobody is told of it.
    pub(crate) const CREATING: SlotFlags = SlotFlags(1 << 14);
    /// Its state machine panicked at an entry: it is applied up to there.
    pub(crate) const STOPPED: SlotFlags = SlotFlags(1 << 15);
    /// It takes no proposals, for one of these reasons.
    pub(crate) const REFUSES: SlotFlags = SlotFlags(SlotFlags::LOG_FULL.0 | SlotFlags::STOPPED.0);

    /// Sets a bit; whether it was clear.
    pub(crate) fn set(&mut self, flag: SlotFlags) -> bool {
        let was_clear = self.0 & flag.0 == 0;
        self.0 |= flag.0;
        was_clear
    }

    pub(crate) fn clear(&mut self, flag: SlotFlags) {
        self.0 &= !flag.0;
    }

    /// Whether a bit is set, or one of several.
    pub(crate) fn has(self, flag: SlotFlags) -> bool {
        self.0 & flag.0 != 0
    }
}

/// Hot state of the core for one slot.
#[derive(Debug)]
#[repr(C, align(64))]
pub(crate) struct SlotState {
    /// Handle of the group's stream in the log.
    pub(crate) stream: StreamSlot,
    /// Which creation of the group this is; a message for another one is not for us.
    pub(crate) creation_id: u32,
    /// Applied up to here.
    pub(crate) applied: LogIndex,
    /// Queues this slot is in.
    pub(crate) flags: SlotFlags,
    /// Bytes of entries applied that its growth does not count yet.
    pub(crate) uncounted_bytes: u16,
    /// Where this slot's last write is in the list of writes under way (a running number, wrapping).
    pub(crate) last_write: u32,
    /// Proposals to be answered, in index order: first and last in the slab.
    pub(crate) pending_head: u32,
    pub(crate) pending_tail: u32,
    /// Cached entries.
    pub(crate) window: CacheWindow,
}

const _: () = assert!(size_of::<SlotState>() == 64);

impl SlotState {
    pub(crate) fn new(stream: StreamSlot, creation_id: u32, applied: LogIndex) -> SlotState {
        SlotState {
            stream,
            creation_id,
            applied,
            flags: SlotFlags::default(),
            uncounted_bytes: 0,
            last_write: 0,
            pending_head: NIL,
            pending_tail: NIL,
            window: CacheWindow::default(),
        }
    }
}
