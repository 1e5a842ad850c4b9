//! The disk and its in-flight operations.

use std::collections::BTreeMap;

use logdrive_shard::GroupId;
use logdrive_wal::{Completion, Disk, ErasedDisk, FileId, Op, Token};

/// The range that a write should cover. Unused for other operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WriteRange {
    pub(super) offset: u64,
    pub(super) len: u32,
}

/// What an operation was for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A file that is being written.
    Output { output: u64, place: WriteRange },
    /// A chunk read back for verification.
    Verify { output: u64 },
    /// A bundle that is being written.
    Bundle { bundle: u64 },
    /// A file that is being read.
    Read { read: u64 },
    /// A chunk of a file that is being read.
    Chunk { read: u64, number: u64 },
    /// Looking for a group's file, which must have at least `bytes`.
    Probe { group: GroupId, name: String, bytes: u64 },
    /// Closing a file whose owner is gone.
    Close,
    /// Removing an obsolete file.
    Removal { name: String, bytes: u64 },
    /// Syncing the directory after removals.
    Removed,
}

pub(super) struct DiskQueue {
    pub(super) disk: ErasedDisk,
    in_flight: BTreeMap<u64, Purpose>,
    next: u64,
    /// Something was submitted since the disk was last polled.
    pub(super) fresh: bool,
}

impl DiskQueue {
    pub(super) fn new(disk: ErasedDisk) -> DiskQueue {
        DiskQueue { disk, in_flight: BTreeMap::new(), next: 0, fresh: false }
    }

    pub(super) fn submit(&mut self, what: Purpose, op: Op) {
        let token = self.next;
        self.next += 1;
        self.in_flight.insert(token, what);
        self.fresh = true;
        self.disk.submit(Token(token), op);
    }

    /// Closes a file without waiting for the result.
    pub(super) fn close(&mut self, file: FileId) {
        self.submit(Purpose::Close, Op::Close { file });
    }

    /// Returns the purpose of a completed operation and stops tracking it.
    pub(super) fn ended(&mut self, completion: &Completion) -> Purpose {
        let what = self.in_flight.remove(&completion.token.0);
        what.expect("a disk completes only submitted operations, once each")
    }

    pub(super) fn is_removing(&self, file: &str) -> bool {
        self.in_flight.values().any(|what| matches!(what, Purpose::Removal { name, .. } if name == file))
    }

    pub(super) fn oldest(&self) -> Option<u64> {
        self.in_flight.keys().next().copied()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }
}
