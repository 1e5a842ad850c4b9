//! The tree as the store of `logdrive-rows`.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use logdrive::api::{DiskResult, DiskSettings, RecordWrite, Shortage};
use logdrive::kv::stored::Rows;
use logdrive_rows::{Cursor, Frozen, RowIter, RowMachine, Store, stored_bytes};
use logdrive_shard::GroupId;
use ring::rand::{SecureRandom, SystemRandom};

use crate::backend::Backend;
use crate::buffer::Commit;
use crate::options::ORDERED_FORMAT;
use crate::tree::{FrozenTree, RangeRows};
use crate::{Options, Tree};

/// A memtable that fills between two syncs needs no journal.
const BUSY_SYNC_INTERVAL: Duration = Duration::from_secs(8);

/// The ranges of a node on disk, run by a [`Machine`](logdrive_rows::Machine). `docs/build/rows.md` is the manual.
///
/// Make it with `OrderedStore::new(options, machine)`, and pass it to `Engine::start_on_disk_with_options` inside a `WithCatalog`. Its
/// files are opened at the first call. Its method `store` returns the [`RowStore`].
///
/// A machine of your own that wraps it must forward **every** method of `DiskMachine`, including those that the documentation hides.
/// Put `#[deny(clippy::missing_trait_methods)]` on its `impl`, which names them.
pub type OrderedStore<M> = RowMachine<M, RowStore>;

/// The files of an [`OrderedStore`]. Clones share them, and the last one closes them.
#[derive(Clone)]
pub struct RowStore(Arc<Backend>);

impl From<Options> for RowStore {
    fn from(options: Options) -> RowStore {
        RowStore(Arc::new(Backend::new(Options { format: ORDERED_FORMAT, ..options })))
    }
}

impl RowStore {
    /// See [`KvStore::reclaim`](crate::KvStore::reclaim).
    pub fn reclaim(&self, free_bytes: u64) -> DiskResult<bool> {
        self.0.reclaim(free_bytes, |_| stored_bytes(self).map(Some))
    }

    /// See [`KvStore::room_bytes`](crate::KvStore::room_bytes).
    pub fn room_bytes(&self) -> u64 {
        self.0.room_bytes()
    }

    /// See [`KvStore::damage_count`](crate::KvStore::damage_count).
    pub fn damage_count(&self) -> u64 {
        self.0.damage_count()
    }

    /// Changes [`Options::scrub_bytes_per_s`] while the store is open.
    pub fn set_scrub_rate(&self, bytes_per_s: u64) {
        self.0.set_scrub_rate(bytes_per_s);
    }

    /// See [`KvStore::written_bytes`](crate::KvStore::written_bytes).
    pub fn written_bytes(&self) -> u64 {
        self.0.written_bytes()
    }
}

// A method left out would silently ignore damage or a full disk.
#[deny(clippy::missing_trait_methods)]
impl Store for RowStore {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        self.0.rows()?.get(key)
    }

    fn lend(&self, key: &[u8], take: &mut dyn FnMut(Option<&[u8]>)) -> DiskResult<()> {
        self.get(key).map(|value| take(value.as_deref()))
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        self.0.rows()?.range(keys)
    }

    fn write(&self, commit: logdrive_rows::Commit<'_>) -> DiskResult<()> {
        self.write_loaded(commit, 0)
    }

    fn write_loaded(&self, commit: logdrive_rows::Commit<'_>, loaded_bytes: usize) -> DiskResult<()> {
        let logdrive_rows::Commit { rows, records, is_loading, handover } = commit;
        Ok(self.0.rows()?.admit(Commit { rows, records, handover, loaded_bytes }, is_loading)?)
    }

    fn drop_row(&self, keys: &Range<Vec<u8>>) -> Option<RecordWrite> {
        Tree::drop_row(keys)
    }

    fn cursor(&self, keys: Range<Vec<u8>>, is_descending: bool) -> DiskResult<Box<dyn Cursor>> {
        Ok(Box::new(self.0.rows()?.frozen_tree(&keys)?.cursor(keys, is_descending)))
    }

    fn range_rev(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        Ok(self.0.rows()?.frozen_tree(&keys)?.cursor(keys, true).boxed())
    }

    fn freeze(&self, keys: Range<Vec<u8>>) -> DiskResult<Arc<dyn Frozen>> {
        Ok(Arc::new(self.0.rows()?.frozen_tree(&keys)?))
    }

    fn span_bytes(&self, keys: &Range<Vec<u8>>) -> Option<u64> {
        self.0.rows().ok()?.frozen_tree(keys).ok()?.span_bytes(keys).ok()
    }

    fn span_middle(&self, keys: &Range<Vec<u8>>) -> Option<Vec<u8>> {
        self.0.rows().ok()?.frozen_tree(keys).ok()?.span_middle(keys).ok()?
    }

    /// A counter could go back with a damaged block.
    fn new_space(&self) -> DiskResult<u64> {
        let mut bytes = [0; 8];
        SystemRandom::new().fill(&mut bytes).map_err(|_| "the system gives no random bytes")?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        self.0.records(prefix)
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(self.0.rows()?.sync()?)
    }

    fn check(&self, group: GroupId) -> DiskResult<()> {
        let rows = self.0.rows()?;
        if rows.groups.has_lost(group) { Err(rows.tree().lost().into()) } else { Ok(()) }
    }

    fn is_damaged(&self, group: GroupId) -> bool {
        self.0.opened().is_some_and(|rows| rows.has_hole(group))
    }

    fn set_present(&self, group: GroupId, is_present: bool) {
        if let Ok(rows) = self.0.rows() {
            if is_present { rows.groups.note_opened(group) } else { rows.groups.note_destroyed(group) }
        }
    }

    fn save_handovers(&self) {
        self.0.opened().inspect(|rows| rows.save_handovers());
    }

    fn verify(&self, has_run: bool) -> DiskResult<()> {
        self.0.verify(has_run)
    }

    fn recover(&self) -> DiskResult<()> {
        Ok(self.0.rows()?.recover()?)
    }

    fn scrub(&self) -> DiskResult<Vec<GroupId>> {
        self.0.scrub()
    }

    fn discard_damage(&self, group: GroupId, is_replaced: bool) -> DiskResult<()> {
        self.0.rows()?.discard_damage(group, is_replaced)
    }

    fn headroom_bytes(&self) -> u64 {
        self.0.headroom_bytes()
    }

    fn shortage(&self) -> Option<Shortage> {
        self.0.shortage()
    }

    fn settings(&self) -> DiskSettings {
        let mut settings = self.0.settings();
        settings.row_cache_bytes = self.0.options.row_cache_bytes();
        if settings.sync_interval == DiskSettings::default().sync_interval {
            settings.busy_sync_interval = BUSY_SYNC_INTERVAL;
        }
        settings
    }
}

impl Frozen for FrozenTree {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        Ok(FrozenTree::get(self, key)?)
    }

    fn lend(&self, key: &[u8], take: &mut dyn FnMut(Option<&[u8]>)) -> DiskResult<()> {
        Ok(FrozenTree::lend(self, key, take)?)
    }

    fn cursor(&self, keys: Range<Vec<u8>>, is_descending: bool) -> Box<dyn Cursor> {
        Box::new(FrozenTree::cursor(self, keys, is_descending))
    }
}

impl Cursor for RangeRows {
    fn advance(&mut self) -> DiskResult<bool> {
        Ok(RangeRows::advance(self)?)
    }

    fn row(&self) -> (&[u8], &[u8]) {
        RangeRows::row(self)
    }
}
