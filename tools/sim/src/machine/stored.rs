//! The key-value machine on disk: `logdrive::kv::stored` over rows in memory. The journal decides which writes survive a crash.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, MutexGuard};

use logdrive::api::{ApplyEntry, DiskMachine, DiskResult, RecordWrite, Replies, SnapshotStream};
use logdrive::kv::slots::Split;
use logdrive::kv::stored::{RowIter, Rows, StoredGroup};
use logdrive_shard::GroupId;

use super::journal::lock;

/// An ordered map of byte strings.
#[derive(Default)]
struct MapRows(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);

impl MapRows {
    fn with_prefix(&self, prefix: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let rows = lock(&self.0);
        let found = rows.iter().filter(|(key, _)| key.starts_with(prefix));
        found.map(|(key, value)| (key.clone(), value.clone())).collect()
    }
}

impl Rows for MapRows {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        Ok(lock(&self.0).get(key).cloned())
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        let rows = lock(&self.0);
        let found = rows.range(keys.start..).take_while(|(key, _)| **key < keys.end);
        let copy: Vec<_> = found.map(|(key, value)| Ok((key.clone(), value.clone()))).collect();
        Ok(Box::new(copy.into_iter()))
    }

    fn write(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        let mut map = lock(&self.0);
        for (key, value) in rows {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
        Ok(())
    }

    /// Nobody looks for collisions here.
    fn hash(&self, key: &[u8]) -> [u8; 32] {
        let crc = crc32c::crc32c(key).to_le_bytes();
        std::array::from_fn(|at| crc[at % crc.len()])
    }
}

/// The committed state of a node.
#[derive(Default)]
pub(crate) struct StoredKv {
    rows: MapRows,
    records: MapRows,
    level: AtomicU16,
}

type Handle = Mutex<StoredGroup>;

impl StoredKv {
    /// 0 until the engine reports it.
    fn level(&self) -> u16 {
        self.level.load(Ordering::Relaxed)
    }

    fn group<'a>(&self, handle: &'a Handle) -> MutexGuard<'a, StoredGroup> {
        let mut group = lock(handle);
        group.set_level(self.level());
        group
    }
}

fn decode_split(argument: &[u8]) -> DiskResult<Split> {
    Ok(Split::decode(argument).ok_or("the argument is no split")?)
}

impl DiskMachine for StoredKv {
    type Group = Handle;

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        Ok(self.records.with_prefix(prefix))
    }

    fn open(&self, group: GroupId) -> DiskResult<Handle> {
        StoredGroup::open(&self.rows, group).map(Mutex::new)
    }

    fn apply(&self, group: &mut Handle, entries: &[ApplyEntry<'_>], replies: &mut Replies) -> DiskResult<()> {
        self.group(group).apply(&self.rows, entries, replies)
    }

    fn commit(&self, groups: &mut [&mut Handle], records: &[RecordWrite]) -> DiskResult<()> {
        let mut staged = Vec::new();
        groups.iter().for_each(|group| lock(group).take_staged(&mut staged));
        self.rows.write(staged).and(self.records.write(records.to_vec()))
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(())
    }

    fn query(&self, group: &Handle, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        self.query_at(0, group, request, reply).map(drop)
    }

    fn query_at(&self, time: u64, group: &Handle, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<bool> {
        self.group(group).query_at(&self.rows, time, request, reply)
    }

    fn snapshot(&self, group: &Handle) -> DiskResult<SnapshotStream> {
        lock(group).snapshot(&self.rows)
    }

    fn load(&self, group: &mut Handle, bytes: &[u8]) -> DiskResult<usize> {
        self.group(group).load(&self.rows, bytes).map(|()| bytes.len())
    }

    fn finish_load(&self, group: &mut Handle) -> DiskResult<()> {
        lock(group).finish_load()
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        StoredGroup::destroy(&self.rows, group)
    }

    fn digest(&self, group: &Handle) -> DiskResult<u64> {
        lock(group).digest(&self.rows)
    }

    fn digest_scheme(&self, _: &Handle) -> logdrive::api::DigestScheme {
        logdrive::kv::DIGEST_SCHEME
    }

    fn state_bytes(&self, group: &Handle) -> u64 {
        lock(group).bytes()
    }

    fn needs_tidying(&self, group: &Handle) -> bool {
        lock(group).needs_tidying()
    }

    fn tidy(&self, group: &mut Handle) -> DiskResult<()> {
        self.group(group).tidy(&self.rows)
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        StoredGroup::time_at(payload)
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        StoredGroup::may_grow(payload)
    }

    fn time_entry(&self) -> &[u8] {
        StoredGroup::time_entry(self.level())
    }

    fn correction_entry(&self) -> &[u8] {
        StoredGroup::CORRECTION_ENTRY
    }

    fn holdings(&self, group: &Handle) -> logdrive::api::Holdings {
        logdrive::kv::slots::Ownership::holdings(lock(group).ownership())
    }

    fn applied_time(&self, group: &Handle) -> u64 {
        lock(group).applied_time()
    }

    fn next_expiry(&self, group: &Handle) -> Option<u64> {
        // Like the real store, it assumes the newest level until it knows better.
        let (group, level) = (lock(group), if self.level() == 0 { u16::MAX } else { self.level() });
        group.next_expiry().into_iter().chain(group.marks_due(level)).min()
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn accepts_split(&self, group: &Handle, argument: &[u8]) -> bool {
        Split::decode(argument).is_some_and(|split| split.fits(lock(group).ownership()))
    }

    fn fork(&self, parent: &Handle, child: &mut Handle, argument: &[u8]) -> DiskResult<()> {
        lock(parent).fork(&self.rows, &mut self.group(child), decode_split(argument)?)
    }

    fn split(&self, parent: &mut Handle, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        self.group(parent).split(&self.rows, child, decode_split(argument)?)
    }

    fn entry_moved(&self, group: &Handle, payload: &[u8]) -> Option<GroupId> {
        lock(group).ownership()?.entry_moved(payload)
    }

    fn query_moved(&self, group: &Handle, request: &[u8]) -> Option<GroupId> {
        lock(group).ownership()?.query_moved(request)
    }

    fn supports_merges(&self) -> bool {
        true
    }

    fn accepts_merge(&self, group: &Handle, right: GroupId, state: &[u8]) -> bool {
        lock(group).accepts_merge(right, state)
    }

    fn merge(&self, group: &mut Handle, _: GroupId, state: &[u8]) -> DiskResult<()> {
        self.group(group).merge(&self.rows, state)
    }

    fn set_level(&self, level: u16) {
        self.level.store(level, Ordering::Relaxed);
    }
}
