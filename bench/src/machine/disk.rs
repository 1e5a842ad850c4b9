//! The store on disk, with a count of its entries.

use std::sync::Arc;

use logdrive::api::{
    ApplyEntry, DigestScheme, DiskMachine, DiskResult, DiskSettings, KeyRange, RecordWrite, Replies,
    Shortage, SnapshotStream,
};
use logdrive_shard::GroupId;
use logdrive_store::{KvGroup, KvStore};

use super::applied::Applied;

pub(super) struct CountingStore {
    inner: Arc<KvStore>,
    applied: Arc<Applied>,
}

impl CountingStore {
    pub(super) fn new(inner: Arc<KvStore>, applied: Arc<Applied>) -> CountingStore {
        CountingStore { inner, applied }
    }
}

// A method left out would silently use the default instead of the store's own.
#[deny(clippy::missing_trait_methods)]
impl DiskMachine for CountingStore {
    type Group = KvGroup;

    fn apply(
        &self,
        group: &mut KvGroup,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        self.inner.apply(group, entries, replies).map(|()| self.applied.add(entries))
    }

    forward! { &self:
        records(prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>>;
        open(group: GroupId) -> DiskResult<KvGroup>;
        commit(groups: &mut [&mut KvGroup], records: &[RecordWrite]) -> DiskResult<()>;
        sync() -> DiskResult<()>;
        query(group: &KvGroup, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()>;
        query_at(time: u64, group: &KvGroup, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<bool>;
        snapshot(group: &KvGroup) -> DiskResult<SnapshotStream>;
        load(group: &mut KvGroup, bytes: &[u8]) -> DiskResult<usize>;
        finish_load(group: &mut KvGroup) -> DiskResult<()>;
        destroy(group: GroupId) -> DiskResult<()>;
        verify(has_run: bool) -> DiskResult<()>;
        recover() -> DiskResult<()>;
        scrub() -> DiskResult<Vec<GroupId>>;
        discard_damage(group: GroupId, is_replaced: bool) -> DiskResult<()>;
        headroom_bytes() -> u64;
        digest(group: &KvGroup) -> DiskResult<u64>;
        digest_scheme(group: &KvGroup) -> DigestScheme;
        state_bytes(group: &KvGroup) -> u64;
        key_range(group: &KvGroup) -> Option<KeyRange>;
        holdings(group: &KvGroup) -> logdrive::api::Holdings;
        split_key(group: &KvGroup) -> DiskResult<Option<Vec<u8>>>;
        may_grow(payload: &[u8]) -> bool;
        shortage() -> Option<Shortage>;
        is_commit_due(group: &KvGroup) -> bool;
        feeds_replies() -> bool;
        is_costly(payload: &[u8]) -> bool;
        needs_tidying(group: &KvGroup) -> bool;
        tidy(group: &mut KvGroup) -> DiskResult<()>;
        time_at(payload: &[u8]) -> Option<usize>;
        time_entry() -> &[u8];
        correction_entry() -> &[u8];
        applied_time(group: &KvGroup) -> u64;
        next_expiry(group: &KvGroup) -> Option<u64>;
        supports_splits() -> bool;
        accepts_split(group: &KvGroup, argument: &[u8]) -> bool;
        fork(parent: &KvGroup, child: &mut KvGroup, argument: &[u8]) -> DiskResult<()>;
        split(parent: &mut KvGroup, child: GroupId, argument: &[u8]) -> DiskResult<()>;
        forks_in_place() -> bool;
        refound(group: &mut KvGroup) -> DiskResult<()>;
        entry_moved(group: &KvGroup, payload: &[u8]) -> Option<GroupId>;
        query_moved(group: &KvGroup, request: &[u8]) -> Option<GroupId>;
        supports_merges() -> bool;
        accepts_merge(group: &KvGroup, right: GroupId, state: &[u8]) -> bool;
        merge(group: &mut KvGroup, right: GroupId, state: &[u8]) -> DiskResult<()>;
        state_in_place(group: &KvGroup) -> DiskResult<Option<Vec<u8>>>;
        set_level(level: u16);
        settings() -> DiskSettings;
    }
}
