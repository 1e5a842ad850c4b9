//! One group's log. `append` returns at once and reports durability through its callback, as openraft advises.
//!
//! Entries also stay in memory until they are purged, so nothing is read from the disk.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};

use crate::types::{Types, lock};
use crate::writer::{Change, Writer};

#[derive(Clone)]
pub(crate) struct Log {
    memory: Arc<Mutex<Memory>>,
    writer: Writer,
}

#[derive(Default)]
struct Memory {
    vote: Option<VoteOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    entries: VecDeque<EntryOf<Types>>,
}

impl Memory {
    /// The number of entries below `index`.
    fn position(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(0, |entry| entry.log_id.index);
        (index.saturating_sub(first) as usize).min(self.entries.len())
    }
}

impl Log {
    pub(crate) fn new(writer: Writer) -> Log {
        Log { memory: Arc::default(), writer }
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let memory = lock(&self.memory);
        let start = memory.position(match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        });
        let entries = memory.entries.range(start..);
        Ok(entries.take_while(|entry| range.contains(&entry.log_id.index)).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(lock(&self.memory).vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let memory = lock(&self.memory);
        let last_log_id = memory.entries.back().map(|entry| entry.log_id).or(memory.purged);
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.writer.save("vote", vote).await?;
        lock(&self.memory).vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        lock(&self.memory).entries.extend(entries.iter().cloned());
        self.writer.submit(Change::Append(entries), Some(flushed))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let mut memory = lock(&self.memory);
        let kept = last.map_or(0, |last| memory.position(last.index + 1));
        // raft-engine drops its copies with the next append.
        memory.entries.truncate(kept);
        Ok(())
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let mut memory = lock(&self.memory);
        let count = memory.position(last.index + 1);
        memory.entries.drain(..count);
        memory.purged = Some(last);
        self.writer.put("purged", &last, None)?;
        self.writer.submit(Change::Purge(last.index), None)
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry;
    use openraft::storage::RaftLogStorageExt;
    use openraft::testing::log::{StoreBuilder, Suite};
    use openraft::testing::log_id;
    use peer_common::log::{self, Entries, LogOptions};
    use tempfile::TempDir;

    use super::*;
    use crate::machine::Machine;

    struct Builder;

    impl StoreBuilder<Types, Log, Machine, TempDir> for Builder {
        async fn build(&self) -> Result<(TempDir, Log, Machine), openraft::StorageError<Types>> {
            let directory = TempDir::new().unwrap();
            let writer = Writer::start(log::open(directory.path(), LogOptions::default()).unwrap());
            let machine = Machine::new(Default::default(), writer.for_group(0), directory.path().into(), 0);
            Ok((directory, Log::new(writer.for_group(0)), machine))
        }
    }

    fn block_on(test: impl Future<Output = ()>) {
        tokio::runtime::Runtime::new().unwrap().block_on(test);
    }

    #[test]
    fn storage_passes_the_suite_of_openraft() {
        block_on(async { Suite::test_all(Builder).await.unwrap() });
    }

    #[test]
    fn flushed_entries_are_in_raft_engine() {
        let directory = TempDir::new().unwrap();
        let engine = log::open(directory.path(), LogOptions::default()).unwrap();
        block_on(async {
            let entry = EntryOf::<Types>::new_blank(log_id::<Types>(1, 1, 0));
            let mut log = Log::new(Writer::start(Arc::clone(&engine)).for_group(4));
            log.blocking_append([entry.clone()]).await.unwrap();
            let stored = engine.get_entry::<Entries>(5, 1).unwrap().unwrap();
            assert_eq!(stored.data, postcard::to_stdvec(&entry).unwrap());
        });
    }
}
