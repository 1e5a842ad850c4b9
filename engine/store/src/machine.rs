//! The engine's contract for machines on disk.

use logdrive::api::{
    ApplyEntry, DiskMachine, DiskResult, DiskSettings, RecordWrite, Replies, Shortage, SnapshotStream,
};
use logdrive::kv::Draft;
use logdrive::kv::slots::Split;
use logdrive::kv::stored::StoredGroup;
use logdrive_shard::GroupId;

use crate::backend::Backend;
use crate::buffer::{BufferedTree, Commit};
use crate::cache::{CollectionCache, KvGroup};
use crate::{Options, StoreError};

/// The keys of all groups of a node, on disk.
pub struct KvStore {
    backend: Backend,
    cache: CollectionCache,
}

impl KvStore {
    /// The files are opened at the first call. By then the engine has checked and locked the node's data directory, so the store can
    /// live inside it.
    pub fn new(options: Options) -> KvStore {
        KvStore {
            cache: CollectionCache::new(options.collection_cache_bytes()),
            backend: Backend::new(options),
        }
    }

    /// Passes `run` a draft of a group at `time`. Up to 4 MiB of `keys` are read beforehand, and any others as the draft needs them.
    pub fn draft<R>(
        &self,
        group: &KvGroup,
        time: u64,
        keys: &[&[u8]],
        run: impl FnOnce(Draft<'_>) -> R,
    ) -> DiskResult<R> {
        self.cache.with(group, |group| group.draft(self.rows()?, time, keys, run))
    }

    /// Returns the space of deleted keys to the file system, which otherwise happens as a side effect of further writes, or when space
    /// is short. Call it every few seconds, on a thread that may block for long. Returns whether it freed space.
    ///
    /// It acts only if little was written since the last call and at least half of the store is dead. It works a few files at a time,
    /// and uses at most `free_bytes` meanwhile. A quiet store with room to spare also joins small files.
    pub fn reclaim(&self, free_bytes: u64) -> DiskResult<bool> {
        self.backend.reclaim(free_bytes, |rows| StoredGroup::total_bytes(rows))
    }

    /// How much more data fits before the store reaches its reserve.
    pub fn room_bytes(&self) -> u64 {
        self.backend.room_bytes()
    }

    /// How many damaged files the store has found since it was opened.
    pub fn damage_count(&self) -> u64 {
        self.backend.damage_count()
    }

    /// Changes [`Options::scrub_bytes_per_s`] while the store is open.
    pub fn set_scrub_rate(&self, bytes_per_s: u64) {
        self.backend.set_scrub_rate(bytes_per_s);
    }

    /// The bytes that the store has written since it was opened: its journal, and the tables of flushes and compactions. A table counts
    /// once it is complete.
    pub fn written_bytes(&self) -> u64 {
        self.backend.written_bytes()
    }

    fn rows(&self) -> Result<&BufferedTree, StoreError> {
        self.backend.rows()
    }
}

impl DiskMachine for KvStore {
    type Group = KvGroup;

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        self.backend.records(prefix)
    }

    fn open(&self, group: GroupId) -> DiskResult<KvGroup> {
        self.rows()?.groups.note_opened(group);
        StoredGroup::open(self.rows()?, group).map(|group| self.cache.handle(group))
    }

    fn apply(
        &self,
        group: &mut KvGroup,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        let rows = self.rows()?;
        self.cache.with(group, |group| {
            let before = group.bytes();
            group.apply(rows, entries, replies)?;
            // The entries are applied later, with the same result.
            let lacks_room = rows.tree().space().headroom() == 0 && group.bytes() > before;
            if lacks_room { Err(rows.tree().out_of_space().into()) } else { Ok(()) }
        })
    }

    fn commit(&self, groups: &mut [&mut KvGroup], records: &[RecordWrite]) -> DiskResult<()> {
        let mut rows = Vec::with_capacity(2 * groups.len());
        groups.iter().for_each(|handle| handle.lock().group.take_staged(&mut rows));
        let is_loading = matches!(groups, [handle] if handle.lock().group.is_loading());
        Ok(self.rows()?.admit(Commit { rows: &rows, records, handover: &[], loaded_bytes: 0 }, is_loading)?)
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
        let rows = self.rows()?;
        rows.save_handovers();
        StoredGroup::destroy(rows, group).inspect(|()| rows.groups.note_destroyed(group))
    }

    fn verify(&self, has_run: bool) -> DiskResult<()> {
        self.backend.verify(has_run)
    }

    fn recover(&self) -> DiskResult<()> {
        Ok(self.rows()?.recover()?)
    }

    fn scrub(&self) -> DiskResult<Vec<GroupId>> {
        self.backend.scrub()
    }

    fn discard_damage(&self, group: GroupId, is_replaced: bool) -> DiskResult<()> {
        self.rows()?.discard_damage(group, is_replaced)
    }

    fn shortage(&self) -> Option<Shortage> {
        self.backend.shortage()
    }

    fn headroom_bytes(&self) -> u64 {
        self.backend.headroom_bytes()
    }

    fn digest(&self, group: &KvGroup) -> DiskResult<u64> {
        group.lock().group.digest(self.rows()?)
    }

    fn digest_scheme(&self, _group: &KvGroup) -> logdrive::api::DigestScheme {
        logdrive::kv::DIGEST_SCHEME
    }

    fn state_bytes(&self, group: &KvGroup) -> u64 {
        group.lock().group.snapshot_bytes()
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
        StoredGroup::time_entry(self.cache.level().unwrap_or(0))
    }

    fn correction_entry(&self) -> &[u8] {
        StoredGroup::CORRECTION_ENTRY
    }

    fn holdings(&self, group: &KvGroup) -> logdrive::api::Holdings {
        logdrive::kv::slots::Ownership::holdings(group.ownership())
    }

    fn applied_time(&self, group: &KvGroup) -> u64 {
        group.lock().group.applied_time()
    }

    fn next_expiry(&self, group: &KvGroup) -> Option<u64> {
        // A start asks before it reports the level. If that turns out too low, one time entry is wasted.
        let (group, level) = (&group.lock().group, self.cache.level().unwrap_or(u16::MAX));
        group.next_expiry().into_iter().chain(group.marks_due(level)).min()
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
        self.rows()?.note_handover();
        parent.lock().group.split(self.rows()?, child, decode_split(argument)?)
    }

    fn entry_moved(&self, group: &KvGroup, payload: &[u8]) -> Option<GroupId> {
        group.ownership()?.entry_moved(payload)
    }

    fn router(&self, group: &KvGroup) -> Option<logdrive::api::Router> {
        let ownership = group.ownership()?;
        Some(Box::new(move |payload| ownership.entry_moved(payload)))
    }

    fn query_moved(&self, group: &KvGroup, request: &[u8]) -> Option<GroupId> {
        group.ownership()?.query_moved(request)
    }

    fn supports_merges(&self) -> bool {
        true
    }

    fn accepts_merge(&self, group: &KvGroup, right: GroupId, state: &[u8]) -> bool {
        group.lock().group.accepts_merge(right, state)
    }

    fn merge(&self, group: &mut KvGroup, _right: GroupId, state: &[u8]) -> DiskResult<()> {
        let rows = self.rows()?;
        if rows.tree().space().headroom() == 0 {
            return Err(rows.tree().out_of_space().into());
        }
        self.cache.with(group, |group| group.merge(rows, state))
    }

    fn set_level(&self, level: u16) {
        self.cache.set_level(level);
    }

    fn settings(&self) -> DiskSettings {
        self.backend.settings()
    }
}

fn decode_split(argument: &[u8]) -> DiskResult<Split> {
    Ok(Split::decode(argument)
        .ok_or("the split has an argument that this build cannot read; upgrade this node")?)
}
