//! Tracks which chunks of an incoming snapshot have arrived.

use super::format::SnapshotHeader;

/// The state of a snapshot being received.
pub(super) struct Reception {
    /// The header to store, with this node's generation of the group.
    pub(super) header: SnapshotHeader,
    pub(super) here: Vec<u64>,
    pub(super) count: u64,
    /// All chunks below this number have arrived.
    pub(super) next: u64,
    /// An earlier process started this file, and its progress is still being checked.
    pub(super) resumes: bool,
    pub(super) reserve: ReceiveReserve,
}

/// What a received file leaves free.
#[derive(Clone, Copy)]
pub(super) struct ReceiveReserve {
    /// Replaces the usual reserve, if the file may borrow from that.
    pub(super) lowered: Option<u64>,
    /// A store without room to delete the old rows could not load the file, which would then stay for ever.
    pub(super) for_store: u64,
}

impl Reception {
    pub(super) fn is_complete(&self) -> bool {
        self.count == self.header.chunks()
    }

    pub(super) fn next_missing(&self) -> u64 {
        self.next
    }

    pub(super) fn has(&self, chunk: u64) -> bool {
        self.here.get((chunk / 64) as usize).is_some_and(|word| word >> (chunk % 64) & 1 == 1)
    }

    pub(super) fn set(&mut self, chunk: u64) {
        let word = (chunk / 64) as usize;
        if word >= self.here.len() {
            self.here.resize(word + 1, 0);
        }
        self.here[word] |= 1 << (chunk % 64);
        self.count += 1;
        while self.has(self.next) {
            self.next += 1;
        }
    }
}
