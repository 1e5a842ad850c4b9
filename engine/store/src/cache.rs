//! The handles of groups, and one memory limit for the collections that they keep decoded. Only chains are kept: see `FORMAT.md`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use logdrive::kv::slots::Ownership;
use logdrive::kv::stored::StoredGroup;

use crate::lock::lock;

/// The handle of one group of a [`KvStore`](crate::KvStore).
pub struct KvGroup(Arc<Mutex<Shared>>);

/// Shared with the cache, which evicts from idle groups.
pub(crate) struct Shared {
    pub(crate) group: StoredGroup,
    /// The group's key in [`Usage::groups`].
    last_use: Option<u64>,
    level: Arc<AtomicU16>,
}

impl KvGroup {
    /// The group's hash slots, if it was part of a split.
    pub fn ownership(&self) -> Option<Ownership> {
        self.lock().group.ownership()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Shared> {
        let mut shared = lock(&self.0);
        let level = shared.level.load(Ordering::Relaxed);
        shared.group.set_level(level);
        shared
    }
}

pub(crate) struct CollectionCache {
    bytes_max: usize,
    usage: Mutex<Usage>,
    /// The feature level, which all handles follow.
    level: Arc<AtomicU16>,
}

#[derive(Default)]
struct Usage {
    uses: u64,
    bytes: usize,
    /// The idle groups that hold collections, and their bytes, least recently used first.
    groups: BTreeMap<u64, (Weak<Mutex<Shared>>, usize)>,
}

impl CollectionCache {
    pub(crate) fn new(bytes_max: usize) -> CollectionCache {
        CollectionCache { bytes_max, usage: Mutex::default(), level: Arc::default() }
    }

    pub(crate) fn set_level(&self, level: u16) {
        self.level.fetch_max(level, Ordering::Relaxed);
    }

    /// `None` until the engine has reported it.
    pub(crate) fn level(&self) -> Option<u16> {
        Some(self.level.load(Ordering::Relaxed)).filter(|level| *level > 0)
    }

    pub(crate) fn handle(&self, group: StoredGroup) -> KvGroup {
        KvGroup(Arc::new(Mutex::new(Shared { group, last_use: None, level: Arc::clone(&self.level) })))
    }

    /// Runs a call that may decode collections, and then enforces the limit. The latest collection stays even if it exceeds the limit
    /// alone, or every command on it would read all of it.
    pub(crate) fn with<R>(&self, handle: &KvGroup, call: impl FnOnce(&mut StoredGroup) -> R) -> R {
        let mut shared = handle.lock();
        if let Some(last_use) = shared.last_use.take() {
            let mut usage = lock(&self.usage);
            usage.bytes -= usage.groups.remove(&last_use).map_or(0, |(_, bytes)| bytes);
        }
        let result = call(&mut shared.group);
        if shared.group.cached_bytes() > self.bytes_max {
            shared.group.shrink_cache(1);
        }
        let bytes = shared.group.cached_bytes();
        if bytes > 0 {
            let usage = &mut *lock(&self.usage);
            usage.shrink_to(self.bytes_max.saturating_sub(bytes));
            usage.uses += 1;
            usage.bytes += bytes;
            usage.groups.insert(usage.uses, (Arc::downgrade(&handle.0), bytes));
            shared.last_use = Some(usage.uses);
        }
        result
    }
}

impl Usage {
    fn shrink_to(&mut self, bytes_max: usize) {
        let mut busy = Vec::new();
        while self.bytes > bytes_max
            && let Some((last_use, (group, bytes))) = self.groups.pop_first()
        {
            match group.upgrade().as_deref().map(Mutex::try_lock) {
                Some(Ok(mut shared)) => shared.group.shrink_cache(0),
                Some(Err(_)) => {
                    busy.push((last_use, (group, bytes)));
                    continue;
                }
                None => {}
            }
            self.bytes -= bytes;
        }
        self.groups.extend(busy);
    }
}

#[cfg(test)]
mod tests {
    use logdrive::api::{ApplyEntry, DiskMachine, Replies};
    use logdrive::kv::{AnyCommand, Operation};
    use logdrive_shard::{GroupId, LogIndex};

    use crate::{KvStore, Options};

    #[test]
    fn least_recently_used_groups_are_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let store = KvStore::new(Options { memory_bytes: 8 << 20, ..Options::new(dir.path().join("store")) });
        let mut payload = Vec::new();
        AnyCommand::Call { operation: Operation::RPush, arguments: &[&[7; 2000][..]; 200] }
            .encode(&mut payload);
        let groups = [1, 2, 3, 4].map(GroupId).map(|group| {
            let mut handle = store.open(group).unwrap();
            let entry = ApplyEntry { slot: 0, group, index: LogIndex(1), payload: &payload };
            store.apply(&mut handle, &[entry], &mut Replies::default()).unwrap();
            handle
        });
        assert_eq!(groups.map(|handle| handle.lock().group.cached_bytes() > 0), [false, false, true, true]);
    }
}
