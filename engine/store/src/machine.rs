//! The engine's contract for machines on disk.

use std::sync::{Mutex, OnceLock};

use logdrive::api::{
    ApplyEntry, DiskMachine, DiskResult, DiskSettings, RecordWrite, Replies, SnapshotStream,
};
use logdrive::kv::Draft;
use logdrive::kv::slots::Split;
use logdrive::kv::stored::{Rows, StoredGroup};
use logdrive_shard::GroupId;

use crate::buffer::{BufferedTree, lock};
use crate::cache::{CollectionCache, KvGroup};
use crate::{Options, StoreError};

/// The first byte of the keys of the engine's records.
const RECORDS: u8 = 3;

/// The keys of all groups of a node, on disk.
pub struct KvStore {
    options: Options,
    tree: OnceLock<Result<BufferedTree, StoreError>>,
    cache: CollectionCache,
    reclaiming: Mutex<Reclaiming>,
}

/// What [`KvStore::reclaim`] remembers between calls.
#[derive(Default)]
struct Reclaiming {
    /// The size of the tree at the previous call.
    tree_bytes: u64,
    /// How far the last compaction stayed above the estimate. Another one would not free that either.
    excess_bytes: u64,
}

impl KvStore {
    /// The files are opened at the first call. By then the engine has checked and locked the node's data directory, so the store can
    /// live inside it.
    pub fn new(options: Options) -> KvStore {
        KvStore {
            cache: CollectionCache::new(options.collection_cache_bytes()),
            tree: OnceLock::new(),
            reclaiming: Mutex::default(),
            options,
        }
    }

    /// Passes `run` a draft of a group at `time`. `keys` are read beforehand, and any others as the draft needs them.
    pub fn draft<R>(
        &self,
        group: &KvGroup,
        time: u64,
        keys: &[&[u8]],
        run: impl FnOnce(Draft<'_>) -> R,
    ) -> DiskResult<R> {
        self.cache.with(group, |group| group.draft(self.rows()?, time, keys, run))
    }

    /// Returns the space of deleted keys to the file system, which otherwise happens only as a side effect of further writes. Call it
    /// every few seconds, on a thread that may block for long. Returns whether it compacted the store.
    ///
    /// It acts only if little was written since the last call, at least half of the store is dead, and the rest fits twice in `free_bytes`.
    pub fn reclaim(&self, free_bytes: u64) -> DiskResult<bool> {
        let Some(Ok(rows)) = self.tree.get() else { return Ok(false) };
        let (mut state, little) = (lock(&self.reclaiming), self.options.buffer_bytes() as u64);
        let bytes = rows.tree().bytes();
        if std::mem::replace(&mut state.tree_bytes, bytes).abs_diff(bytes) > little
            || bytes < self.options.memtable_bytes()
        {
            return Ok(false);
        }
        let Some(live) = StoredGroup::total_bytes(rows)? else { return Ok(false) };
        if 2 * (live + state.excess_bytes) > bytes.min(free_bytes) {
            return Ok(false);
        }
        rows.tree().compact()?;
        state.excess_bytes = rows.tree().bytes().saturating_sub(live);
        Ok(true)
    }

    fn rows(&self) -> Result<&BufferedTree, StoreError> {
        self.tree.get_or_init(|| BufferedTree::open(&self.options)).as_ref().map_err(Clone::clone)
    }
}

impl DiskMachine for KvStore {
    type Group = KvGroup;

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let start = [&[RECORDS], prefix].concat();
        let mut end = start.clone();
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        *end.last_mut().expect("the first byte is lower") += 1;
        self.rows()?
            .range(start..end)?
            .map(|row| row.map(|(key, value)| (key[1..].to_vec(), value)))
            .collect()
    }

    fn open(&self, group: GroupId) -> DiskResult<KvGroup> {
        StoredGroup::open(self.rows()?, group).map(|group| self.cache.handle(group))
    }

    fn apply(
        &self,
        group: &mut KvGroup,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        self.cache.with(group, |group| group.apply(self.rows()?, entries, replies))
    }

    fn commit(&self, groups: &mut [&mut KvGroup], records: &[RecordWrite]) -> DiskResult<()> {
        let mut rows = Vec::with_capacity(2 * groups.len() + records.len());
        groups.iter().for_each(|handle| handle.lock().group.take_staged(&mut rows));
        rows.extend(records.iter().map(|(key, value)| ([&[RECORDS], &key[..]].concat(), value.clone())));
        self.rows()?.write(rows)
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(self.rows()?.sync()?)
    }

    fn query(&self, group: &KvGroup, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        self.query_at(0, group, request, reply).map(drop)
    }

    fn query_at(&self, time: u64, group: &KvGroup, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<bool> {
        self.cache.with(group, |group| group.query_at(self.rows()?, time, request, reply))
    }

    fn snapshot(&self, group: &KvGroup) -> DiskResult<SnapshotStream> {
        group.lock().group.snapshot(self.rows()?)
    }

    fn load(&self, group: &mut KvGroup, bytes: &[u8]) -> DiskResult<usize> {
        group.lock().group.load(self.rows()?, bytes).map(|()| bytes.len())
    }

    fn finish_load(&self, group: &mut KvGroup) -> DiskResult<()> {
        group.lock().group.finish_load()
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        StoredGroup::destroy(self.rows()?, group)
    }

    fn digest(&self, group: &KvGroup) -> DiskResult<u64> {
        group.lock().group.digest(self.rows()?)
    }

    fn state_bytes(&self, group: &KvGroup) -> u64 {
        group.lock().group.bytes()
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        StoredGroup::may_grow(payload)
    }

    fn is_costly(&self, payload: &[u8]) -> bool {
        StoredGroup::is_costly(payload)
    }

    fn needs_tidying(&self, group: &KvGroup) -> bool {
        group.lock().group.needs_tidying()
    }

    fn tidy(&self, group: &mut KvGroup) -> DiskResult<()> {
        self.cache.with(group, |group| group.tidy(self.rows()?))
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        StoredGroup::time_at(payload)
    }

    fn time_entry(&self) -> &[u8] {
        StoredGroup::TIME_ENTRY
    }

    fn correction_entry(&self) -> &[u8] {
        StoredGroup::CORRECTION_ENTRY
    }

    fn applied_time(&self, group: &KvGroup) -> u64 {
        group.lock().group.applied_time()
    }

    fn next_expiry(&self, group: &KvGroup) -> Option<u64> {
        group.lock().group.next_expiry()
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn accepts_split(&self, group: &KvGroup, argument: &[u8]) -> bool {
        Split::decode(argument).is_some_and(|split| split.fits(group.ownership()))
    }

    fn fork(&self, parent: &KvGroup, child: &mut KvGroup, argument: &[u8]) -> DiskResult<()> {
        parent.lock().group.fork(self.rows()?, &mut child.lock().group, decode_split(argument)?)
    }

    fn split(&self, parent: &mut KvGroup, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        parent.lock().group.split(self.rows()?, child, decode_split(argument)?)
    }

    fn entry_moved(&self, group: &KvGroup, payload: &[u8]) -> Option<GroupId> {
        group.ownership()?.entry_moved(payload)
    }

    fn query_moved(&self, group: &KvGroup, request: &[u8]) -> Option<GroupId> {
        group.ownership()?.query_moved(request)
    }

    fn set_level(&self, level: u16) {
        self.cache.set_level(level);
    }

    fn settings(&self) -> DiskSettings {
        self.options.engine.clone()
    }
}

fn decode_split(argument: &[u8]) -> DiskResult<Split> {
    Ok(Split::decode(argument)
        .ok_or("the split has an argument that this build cannot read; upgrade this node")?)
}
