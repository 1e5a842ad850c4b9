//! The rows that are in a journal and not yet in a table.
//!
//! They stay in the batches that brought them. fjall's memtable, a skip list, would cost three allocations and dozens of cache misses
//! for each. Small batches are merged, so that a read looks at few.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use crossbeam_utils::sync::{ShardedLock, ShardedLockReadGuard, ShardedLockWriteGuard};
use lsm_tree::SeqNo;

use crate::batch::{Batch, HashedKey, Row};
use crate::lock::lock;
use crate::runs::{self, Run, Runs};
use crate::shards;

/// The active memtable and the sealed ones. Only the holder of the journal's lock inserts and seals.
pub(super) struct Memtables {
    /// They are written once for each batch and read for each row, so a reader locks only its own part of the lock.
    shards: Box<[ShardedLock<Shard>]>,
    /// Once this much has arrived, it becomes one run in each shard, and is not copied again.
    settle_bytes: u64,
    recent_bytes: AtomicU64,
    /// What the active memtable has taken, including rows that were replaced since. So it also bounds the journal.
    active_bytes: AtomicU64,
    /// The last sequence number of each sealed memtable.
    sealed: Mutex<Vec<SeqNo>>,
}

#[derive(Default)]
struct Shard {
    /// Oldest first, each with the sequence number at which it settled.
    settled: Vec<(SeqNo, Run)>,
    recent: Runs,
}

impl Shard {
    fn runs(&self) -> impl DoubleEndedIterator<Item = &Run> {
        self.settled.iter().map(|(_, run)| run).chain(self.recent.as_slice())
    }
}

/// Rows in one batch for each shard. Of two rows with the same key, the later one counts.
pub(super) struct Divided(Vec<Batch>);

impl Default for Divided {
    fn default() -> Divided {
        Divided(shards::all().map(|_| Batch::default()).collect())
    }
}

impl Divided {
    pub(super) fn put(&mut self, (key, value): Row<'_>) {
        self.0[shards::of_key(key)].put(key, value);
    }

    /// The shards that have rows, each with its run.
    pub(super) fn into_parts(self) -> Vec<(usize, Run)> {
        let batches = self.0.into_iter().enumerate().filter(|(_, batch)| !batch.is_empty());
        batches.map(|(shard, batch)| (shard, Arc::new(batch))).collect()
    }
}

pub(super) fn divide<'a>(rows: impl IntoIterator<Item = Row<'a>>) -> Vec<(usize, Run)> {
    let mut divided = Divided::default();
    rows.into_iter().for_each(|row| divided.put(row));
    divided.into_parts()
}

impl Memtables {
    pub(super) fn new(settle_bytes: u64) -> Memtables {
        Memtables {
            shards: shards::all().map(|_| ShardedLock::default()).collect(),
            settle_bytes,
            recent_bytes: AtomicU64::new(0),
            active_bytes: AtomicU64::new(0),
            sealed: Mutex::default(),
        }
    }

    /// `Some(None)` if the row was deleted.
    pub(super) fn get(&self, key: HashedKey<'_>) -> Option<Option<Vec<u8>>> {
        let shard = self.read(shards::of_key(key.bytes));
        runs::get(shard.runs(), key).map(|value| value.map(<[u8]>::to_vec))
    }

    /// Whether a row in a table, with this sequence number, has a later version here.
    pub(super) fn has_later(&self, key: &[u8], seqno: SeqNo) -> bool {
        let shard = self.read(shards::of_key(key));
        // A run stays for a moment after its flush.
        let later = shard.settled.iter().filter(|(settled_at, _)| *settled_at > seqno).map(|(_, run)| run);
        runs::get(later.chain(shard.recent.as_slice()), HashedKey::new(key)).is_some()
    }

    /// Appends the runs of a shard to `out`, oldest first.
    pub(super) fn collect(&self, shard: usize, out: &mut Vec<Run>) {
        out.extend(self.read(shard).runs().cloned());
    }

    pub(super) fn active_bytes(&self) -> u64 {
        self.active_bytes.load(Relaxed)
    }

    pub(super) fn sealed_count(&self) -> usize {
        lock(&self.sealed).len()
    }

    pub(super) fn insert(&self, seqno: SeqNo, parts: &[(usize, Run)]) {
        for (shard, run) in parts {
            // Reads go on during a merge.
            let mut recent = self.read(*shard).recent.clone();
            recent.push(Arc::clone(run));
            std::mem::swap(&mut self.write(*shard).recent, &mut recent);
        }
        let bytes = parts.iter().map(|(_, run)| run.memory_bytes() as u64).sum();
        self.active_bytes.fetch_add(bytes, Relaxed);
        if self.recent_bytes.fetch_add(bytes, Relaxed) + bytes >= self.settle_bytes {
            self.settle(seqno);
        }
    }

    /// Begins the next memtable. `seqno` is that of the last insert.
    pub(super) fn seal(&self, seqno: SeqNo) {
        self.settle(seqno);
        self.active_bytes.store(0, Relaxed);
        lock(&self.sealed).push(seqno);
    }

    /// The last sequence number of the sealed memtables, and their runs. Those of each shard come oldest first.
    pub(super) fn sealed(&self) -> Option<(SeqNo, Vec<Run>)> {
        let (last, mut runs) = (*lock(&self.sealed).last()?, Vec::new());
        for shard in shards::all().map(|shard| self.read(shard)) {
            runs.extend(
                shard.settled.iter().filter(|(seqno, _)| *seqno <= last).map(|(_, run)| Arc::clone(run)),
            );
        }
        Some((last, runs))
    }

    /// Forgets the memtables up to this sequence number. Reads must find their table already.
    pub(super) fn on_flushed(&self, last: SeqNo) {
        shards::all().for_each(|shard| self.write(shard).settled.retain(|(seqno, _)| *seqno > last));
        lock(&self.sealed).retain(|seqno| *seqno > last);
    }

    fn read(&self, shard: usize) -> ShardedLockReadGuard<'_, Shard> {
        self.shards[shard].read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, shard: usize) -> ShardedLockWriteGuard<'_, Shard> {
        self.shards[shard].write().unwrap_or_else(PoisonError::into_inner)
    }

    fn settle(&self, seqno: SeqNo) {
        for shard in shards::all() {
            let recent = self.read(shard).recent.clone();
            let Some(run) = runs::merge(recent.as_slice()) else { continue };
            let mut shard = self.write(shard);
            shard.settled.push((seqno, run));
            shard.recent = Runs::default();
        }
        self.recent_bytes.store(0, Relaxed);
    }
}
