//! The core's hot state for a group: one cache line, in addition to the 256 bytes of `shard`.
//!
//! The log and the requests keep their per-group cursors in this line too, so that a step misses the cache once and not once per part.

use logdrive_shard::LogIndex;
use logdrive_wal::StreamSlot;

use super::window::{CacheWindow, NIL};

/// A group's conditions, and one bit for each queue that it can be in, so that it is queued at most once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SlotFlags(u16);

impl SlotFlags {
    /// Waits for [`logdrive_shard::Group::flush`] at the end of the turn.
    pub(crate) const FLUSH: SlotFlags = SlotFlags(1);
    /// Has entries to apply.
    pub(crate) const APPLY: SlotFlags = SlotFlags(1 << 1);
    /// Waits to send its commit index to its followers.
    pub(crate) const COMMIT_NOTICE: SlotFlags = SlotFlags(1 << 2);
    /// Has reads that may be ready.
    pub(crate) const READS: SlotFlags = SlotFlags(1 << 3);
    /// Its leader changed since the last report.
    pub(crate) const LEADER_CHANGED: SlotFlags = SlotFlags(1 << 4);
    /// Is led here and should not be.
    pub(crate) const MISPLACED: SlotFlags = SlotFlags(1 << 5);
    /// Cold entries are being read to be sent.
    pub(crate) const READING_TO_SEND: SlotFlags = SlotFlags(1 << 6);
    /// Cold entries are being read to be applied.
    pub(crate) const READING_TO_APPLY: SlotFlags = SlotFlags(1 << 7);
    /// The log refused a write that Raft cannot do without. It is retried before the group writes anything else.
    pub(crate) const UNWRITTEN: SlotFlags = SlotFlags(1 << 8);
    /// Is queued to be checked for retirement.
    pub(crate) const RETIRING: SlotFlags = SlotFlags(1 << 10);
    /// Has reads that wait.
    pub(crate) const HAS_READS: SlotFlags = SlotFlags(1 << 9);
    /// Its log has reached its limit: it accepts no proposals until a snapshot is durable.
    pub(crate) const LOG_FULL: SlotFlags = SlotFlags(1 << 11);
    /// Its reads are watched for progress.
    pub(crate) const WATCHED: SlotFlags = SlotFlags(1 << 12);
    /// Some replica of the group is not its node's first, so messages carry replica numbers. See `wire/replicas.rs`.
    pub(crate) const NUMBERED: SlotFlags = SlotFlags(1 << 13);
    /// The write that created this replica is not durable yet, so the replica is not announced.
    pub(crate) const CREATING: SlotFlags = SlotFlags(1 << 14);
    /// Its state machine panicked at an entry. Only earlier entries are applied.
    pub(crate) const STOPPED: SlotFlags = SlotFlags(1 << 15);
    /// The conditions under which it accepts no proposals.
    pub(crate) const REFUSES: SlotFlags = SlotFlags(SlotFlags::LOG_FULL.0 | SlotFlags::STOPPED.0);

    /// Whether the group is in no queue that would act on the slot's next group, and has no I/O in progress.
    pub(crate) fn is_idle(self) -> bool {
        self.0 & !(SlotFlags::NUMBERED.0 | SlotFlags::LOG_FULL.0 | SlotFlags::LEADER_CHANGED.0) == 0
    }

    /// Sets a bit. Returns whether it was clear.
    pub(crate) fn set(&mut self, flag: SlotFlags) -> bool {
        let was_clear = self.0 & flag.0 == 0;
        self.0 |= flag.0;
        was_clear
    }

    pub(crate) fn clear(&mut self, flag: SlotFlags) {
        self.0 &= !flag.0;
    }

    /// Whether any of the given bits is set.
    pub(crate) fn has(self, flag: SlotFlags) -> bool {
        self.0 & flag.0 != 0
    }
}

/// Hot state of the core for one slot.
#[derive(Debug)]
#[repr(C, align(64))]
pub(crate) struct SlotState {
    /// The group's stream. Only the log changes it.
    pub(crate) stream: StreamSlot,
    /// Identifies this creation of the group. Messages for another creation are ignored.
    pub(crate) creation_id: u32,
    /// The last index applied on this node.
    pub(crate) applied: LogIndex,
    /// Its conditions, and the queues that it is in.
    pub(crate) flags: SlotFlags,
    /// For the snapshots: bytes applied that are not yet counted in the group's growth.
    pub(crate) uncounted_bytes: u16,
    /// For the log: the position of the group's last write among the pending writes (a wrapping sequence number).
    pub(crate) last_write: u32,
    /// For the requests: the first and last of the group's unanswered proposals.
    pub(crate) pending_head: u32,
    pub(crate) pending_tail: u32,
    /// For the log: the group's cached entries.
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

/// Sets a slot's element in a table. The slot is either in the table or the next one.
pub(crate) fn put<T>(table: &mut Vec<T>, slot: u32, value: T) {
    if slot as usize == table.len() {
        table.push(value);
    } else {
        table[slot as usize] = value;
    }
}
