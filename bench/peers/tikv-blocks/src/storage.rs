//! Where raft-rs reads entries: TiKV's entry cache.
//!
//! An entry stays until it is applied and, on a leader, held by every follower. Leaders never change, so nothing older is read.

use std::collections::VecDeque;

use peer_common::NODES;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

#[derive(Default)]
pub(crate) struct EntryCache {
    /// The index and term of the entry before the first.
    trimmed: (u64, u64),
    entries: VecDeque<Entry>,
}

impl EntryCache {
    /// Replaces all entries from the first new one's index on.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        self.entries.truncate(self.position(first.index));
        self.entries.extend(entries);
    }

    /// Drops the entries up to and including `index`.
    pub(crate) fn trim(&mut self, index: u64) {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            self.trimmed = (entry.index, entry.term);
        }
    }

    fn position(&self, index: u64) -> usize {
        (index - self.trimmed.0 - 1) as usize
    }
}

impl Storage for EntryCache {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(HardState::default(), ConfState::from((1..=NODES as u64, []))))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low <= self.trimmed.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        let mut entries = self.entries.range(self.position(low)..self.position(high)).cloned().collect();
        raft::util::limit_size(&mut entries, bytes_max.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64> {
        match self.trimmed {
            (trimmed, _) if index < trimmed => Err(Error::Store(StorageError::Compacted)),
            (trimmed, term) if index == trimmed => Ok(term),
            _ => {
                let entry = self.entries.get(self.position(index));
                entry.map(|entry| entry.term).ok_or(Error::Store(StorageError::Unavailable))
            }
        }
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.trimmed.0 + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.trimmed.0 + self.entries.len() as u64)
    }

    fn snapshot(&self, _: u64, _: u64) -> Result<Snapshot> {
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
