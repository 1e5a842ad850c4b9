//! Table files. This is the only module that uses what lsm-tree and fjall hide from their documentation.
//!
//! lsm-tree's own tree is not used: no other crate can choose its compactions, or replace one of its tables.

mod reader;

use std::borrow::Cow;
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Weak};

use fjall::config::{PartitioningPolicy, PinningPolicy};
use fjall::{Database, KeyspaceCreateOptions, PersistMode};
use lsm_tree::file_accessor::FileAccessor;
use lsm_tree::table::block::BlockType;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::filter::standard_bloom::Builder as Bloom;
use lsm_tree::table::util::load_block;
use lsm_tree::table::{Block, BlockHandle, IndexBlock, KeyedBlockHandle, Writer};
use lsm_tree::{
    Cache, Checksum, CompressionType, DescriptorTable, GlobalTableId, InternalValue, Result, SeqNo, Slice,
    ValueType,
};
use rustix::fs::{Advice, fadvise};

use super::files::{begin_writeback, check_footer};
use super::list::{Listed, TableId};
use crate::Options;
use crate::batch::Row;
use crate::keys::Span;

pub(super) use self::reader::{Bounds, EntryBuffer, Reader};

pub(super) const BLOCK_BYTES: u64 = 4096;
/// A table goes to the disk in pieces of this size. All at once, it would hold up the log and the reads.
pub(super) const PIECE_BYTES: u64 = 1 << 20;
const PRIVATE_CACHE_BYTES: u64 = 1 << 20;
/// About one absent key in 200 passes a filter in memory.
const FILTER_KEYS_PER_WORD: usize = 4;
/// A compaction of this many bytes takes about as long as a seek, and as a look at a filter in the cache.
const SEEK_COST_BYTES: u64 = 2048;
const PROBE_COST_BYTES: u64 = 128;
/// One in this many probes is charged for all, so that threads rarely write to the same counter. A prime meets all layers alike.
const PROBES_PER_CHARGE: u64 = 61;

thread_local! {
    static PROBES: Cell<u64> = const { Cell::new(0) };
}

pub(super) type Entries = Box<dyn Iterator<Item = Result<Entry>> + Send>;

/// A row or a deletion in a table.
pub(super) struct Entry(InternalValue);

impl Entry {
    pub(super) fn new((key, value): Row<'_>, seqno: SeqNo) -> Entry {
        let kind = value.map_or(ValueType::Tombstone, |_| ValueType::Value);
        Entry(InternalValue::from_components(key, value.unwrap_or_default(), seqno, kind))
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.0.key.user_key
    }

    pub(super) fn value(&self) -> Option<&[u8]> {
        (!self.0.is_tombstone()).then_some(&self.0.value)
    }

    pub(super) fn seqno(&self) -> SeqNo {
        self.0.key.seqno
    }

    pub(super) fn bytes(&self) -> u64 {
        (self.key().len() + self.0.value.len()) as u64
    }
}

/// The hash for [`Table::get`].
pub(super) fn hash_of(key: &[u8]) -> u64 {
    Bloom::get_hash(key)
}

/// The directory of the tables, and what they share.
pub(super) struct Folder {
    dir: PathBuf,
    cache: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
    next_id: AtomicU64,
}

impl Folder {
    pub(super) fn new(dir: PathBuf, cache_bytes: u64, next_id: TableId) -> Folder {
        Folder {
            dir,
            cache: Arc::new(Cache::with_capacity_bytes(cache_bytes)),
            descriptors: Arc::new(DescriptorTable::new(Options::OPEN_FILES as usize)),
            next_id: next_id.into(),
        }
    }

    /// Released builds flush tables whose filter and index are one block each. On the first level, those stay in memory.
    pub(super) fn open(&self, listed: &Listed) -> Result<Table> {
        Table::open(listed, Arc::clone(&self.cache), Some(Arc::clone(&self.descriptors)))
    }

    /// Filters and indexes go through the block cache in small pieces, so memory does not grow with the data. A table that
    /// `is_recent` has a faster filter in memory as well.
    pub(super) fn create(&self, is_compressed: bool, is_recent: bool) -> Result<TableWriter<'_>> {
        let id = self.next_id.fetch_add(1, SeqCst);
        let path = self.dir.join(id.to_string());
        let writer = Writer::new(path.clone(), id, 1)?
            .use_partitioned_filter()
            .use_partitioned_index()
            .use_data_block_compression(if is_compressed {
                CompressionType::Lz4
            } else {
                CompressionType::None
            });
        Ok(TableWriter {
            folder: self,
            writer,
            piece_bytes: 0,
            hashes: is_recent.then(Vec::new),
            file: Unfinished(Some(path)),
        })
    }
}

pub(super) struct TableWriter<'a> {
    folder: &'a Folder,
    writer: Writer,
    piece_bytes: u64,
    hashes: Option<Vec<u64>>,
    file: Unfinished,
}

struct Unfinished(Option<PathBuf>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        // The next start deletes it otherwise.
        let _ = self.0.take().map(std::fs::remove_file);
    }
}

impl TableWriter<'_> {
    /// Keys must ascend.
    pub(super) fn push(&mut self, entry: Entry) -> Result<()> {
        if let Some(hashes) = &mut self.hashes {
            hashes.push(hash_of(entry.key()));
        }
        self.piece_bytes += entry.bytes();
        if self.piece_bytes >= PIECE_BYTES {
            self.piece_bytes = 0;
            self.file.0.iter().for_each(|path| begin_writeback(path, PIECE_BYTES));
        }
        self.writer.write(entry.0)
    }

    /// Makes the file durable, unless it is empty. It is not [kept](Table::set_kept) yet.
    pub(super) fn finish(mut self) -> Result<Option<Table>> {
        let Some((id, checksum)) = self.writer.finish()? else { return Ok(None) };
        let (path, checksum) = (self.folder.dir.join(id.to_string()), checksum.into_u128());
        let mut table = self.folder.open(&Listed { id, path, checksum, ..Listed::default() })?;
        self.file.0 = None;
        table.set_kept(false);
        table.filter = self.hashes.map(|hashes| {
            let mut words = vec![0; hashes.len().div_ceil(FILTER_KEYS_PER_WORD)];
            for hash in hashes {
                let (at, bits) = filter_bits(&words, hash);
                words[at] |= bits;
            }
            words.into()
        });
        Ok(Some(table))
    }
}

fn filter_bits(words: &[u64], hash: u64) -> (usize, u64) {
    let bits = (0..5).fold(0, |bits, n| bits | 1 << (hash >> (6 * n) & 63));
    ((((hash >> 32) * words.len() as u64) >> 32) as usize, bits)
}

/// Sorted entries in a file that never changes.
#[derive(Clone)]
pub(super) struct Table {
    file: Arc<TableFile>,
    filter: Option<Arc<[u64]>>,
}

pub(super) struct TableFile {
    table: lsm_tree::Table,
    descriptors: Option<Arc<DescriptorTable>>,
    /// Unless it is a large one of a released build.
    top_index: Option<IndexBlock>,
    seek_cost: AtomicU64,
    probe_cost: AtomicU64,
    is_read_at_random: AtomicBool,
    is_kept: AtomicBool,
    is_revoked: AtomicBool,
}

impl TableFile {
    /// Deletes the file, although views may still want it. A read in progress may keep it open until the next call.
    pub(super) fn revoke(&self) {
        if !self.is_revoked.swap(true, SeqCst) {
            // The next start deletes it otherwise.
            let _ = std::fs::remove_file(&*self.table.path);
        }
        self.descriptors.iter().for_each(|open| open.remove_for_table(&self.cache_id()));
    }

    fn cache_id(&self) -> GlobalTableId {
        (0, self.table.id()).into()
    }
}

impl Drop for TableFile {
    fn drop(&mut self) {
        if !self.is_kept.load(SeqCst) {
            self.revoke();
        }
    }
}

impl Table {
    /// Opens a table apart from the tree and its cache. If it `is_pinned`, an undivided filter and index are read as well.
    pub(super) fn open_apart(path: &Path, is_pinned: bool) -> Result<Table> {
        let listed = Listed { path: path.to_owned(), is_pinned, ..Listed::default() };
        Table::open(&listed, Arc::new(Cache::with_capacity_bytes(PRIVATE_CACHE_BYTES)), None)
    }

    fn open(listed: &Listed, cache: Arc<Cache>, descriptors: Option<Arc<DescriptorTable>>) -> Result<Table> {
        check_footer(&listed.path)?;
        let (path, checksum, pin) =
            (std::path::absolute(&listed.path)?, Checksum::from_raw(listed.checksum), listed.is_pinned);
        let table = lsm_tree::Table::recover(
            path,
            checksum,
            listed.base_seqno,
            0,
            cache,
            descriptors.clone(),
            pin,
            pin,
        )?;
        let read_top = || {
            Block::from_file(
                &File::open(&listed.path)?,
                table.regions.tli,
                table.metadata.index_block_compression,
            )
        };
        let top_index =
            (pin || table.regions.index.is_some()).then(read_top).transpose()?.map(IndexBlock::new);
        let file = TableFile {
            table,
            descriptors,
            top_index,
            seek_cost: 0.into(),
            probe_cost: 0.into(),
            is_read_at_random: false.into(),
            is_kept: true.into(),
            is_revoked: false.into(),
        };
        Ok(Table { file: Arc::new(file), filter: None })
    }

    pub(super) fn listed(&self) -> Listed {
        let base_seqno = self.file.table.global_seqno();
        Listed { id: self.id(), checksum: self.checksum(), base_seqno, ..Listed::default() }
    }

    pub(super) fn id(&self) -> TableId {
        self.file.table.id()
    }

    pub(super) fn path(&self) -> &Path {
        &self.file.table.path
    }

    pub(super) fn checksum(&self) -> u128 {
        self.file.table.checksum().into_u128()
    }

    /// In nanoseconds.
    pub(super) fn created_at(&self) -> u64 {
        *self.file.table.metadata.created_at as u64
    }

    pub(super) fn first(&self) -> &[u8] {
        self.file.table.metadata.key_range.min()
    }

    pub(super) fn last(&self) -> &[u8] {
        self.file.table.metadata.key_range.max()
    }

    /// The size of its blocks of entries.
    pub(super) fn bytes(&self) -> u64 {
        self.file.table.metadata.file_size
    }

    /// The same without compression, or less.
    pub(super) fn plain_bytes(&self) -> u64 {
        self.bytes().max(self.file.table.metadata.data_block_count.saturating_sub(1) * BLOCK_BYTES)
    }

    pub(super) fn entry_count(&self) -> u64 {
        self.file.table.metadata.item_count
    }

    pub(super) fn deletion_count(&self) -> u64 {
        self.file.table.tombstone_count()
    }

    pub(super) fn highest_seqno(&self) -> SeqNo {
        self.file.table.get_highest_seqno()
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.file.table.metadata.data_block_compression != CompressionType::None
    }

    pub(super) fn has_divided_index(&self) -> bool {
        self.file.table.regions.index.is_some()
    }

    /// What range reads have spent on finding their place in it since it entered its layer, in bytes of a compaction.
    pub(super) fn seek_cost(&self) -> u64 {
        self.file.seek_cost.load(Relaxed)
    }

    /// The same for point reads.
    pub(super) fn probe_cost(&self) -> u64 {
        self.file.probe_cost.load(Relaxed)
    }

    fn charge(&self, bytes: u64) {
        self.file.seek_cost.fetch_add(bytes, Relaxed);
    }

    /// The same table for another layer.
    pub(super) fn moved(self, is_recent: bool) -> Table {
        self.file.seek_cost.store(0, Relaxed);
        self.file.probe_cost.store(0, Relaxed);
        Table { filter: self.filter.filter(|_| is_recent), file: self.file }
    }

    /// Unless it is kept, the file goes with the last clone.
    pub(super) fn set_kept(&self, is_kept: bool) {
        self.file.is_kept.store(is_kept, SeqCst);
    }

    pub(super) fn downgrade(&self) -> Weak<TableFile> {
        Arc::downgrade(&self.file)
    }

    pub(super) fn descriptor(&self) -> Option<Arc<File>> {
        self.file.descriptors.as_ref()?.access_for_table(&self.file.cache_id())
    }

    pub(super) fn set_descriptor(&self, file: Option<File>) {
        let Some(open) = &self.file.descriptors else { return };
        match file {
            Some(file) => open.insert_for_table(self.file.cache_id(), Arc::new(file)),
            None => open.remove_for_table(&self.file.cache_id()),
        }
    }

    /// Gets turn the kernel's readahead off, and scans turn it on. The kernel takes cached neighbours for a scan, so with half of a file
    /// cached, each get would read twice the bytes. Gets repeat this now and then, because lsm-tree reopens files.
    fn advise(&self, advice: Advice) {
        let is_random = advice == Advice::Random;
        if (self.file.is_read_at_random.swap(is_random, Relaxed) || is_random)
            && let Some(file) = self.descriptor()
        {
            // It is only advice.
            let _ = fadvise(&*file, 0, None, advice);
        }
    }

    pub(super) fn get(&self, key: &[u8], hash: u64) -> Result<Option<Entry>> {
        if let Some(words) = &self.filter
            && let (at, bits) = filter_bits(words, hash)
            && words[at] & bits != bits
        {
            return Ok(None);
        }
        if PROBES.replace((PROBES.get() + 1) % PROBES_PER_CHARGE) == 0 {
            self.file.probe_cost.fetch_add(PROBES_PER_CHARGE * PROBE_COST_BYTES, Relaxed);
            self.advise(Advice::Random);
        }
        Ok(self.file.table.get(key, SeqNo::MAX, hash).map_err(|error| self.explain(error))?.map(Entry))
    }

    /// Reads through the cache, for repairs and checks. A [`Reader`] is faster.
    pub(super) fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = Result<Entry>> + Send + use<> {
        self.advise(Advice::Normal);
        // Each block is searched for the bounds, so needless ones are left out.
        let from = if from > self.first() { Bound::Included(Slice::from(from)) } else { Bound::Unbounded };
        let end =
            end.filter(|end| *end <= self.last()).map_or(Bound::Unbounded, |end| Bound::Excluded(end.into()));
        let table = self.clone();
        self.file
            .table
            .range((from, end))
            .map(move |row| row.map(Entry).map_err(|error| table.explain(error)))
    }

    /// Estimates the part of [`Table::plain_bytes`] in a span, to a block.
    pub(super) fn bytes_in(&self, span: &Span) -> Result<u64> {
        let bytes = self.offset_of(&span.end)?.saturating_sub(self.offset_of(&span.start)?);
        Ok((u128::from(bytes) * u128::from(self.plain_bytes()) / u128::from(self.bytes().max(1))) as u64)
    }

    /// About `count` evenly spaced keys in a span, from the index.
    pub(super) fn samples(&self, span: &Span, count: usize) -> Result<Vec<Vec<u8>>> {
        let read = |handle: &BlockHandle| -> Result<Vec<KeyedBlockHandle>> {
            let block = self.index_block(handle)?;
            let all = block.iter().map(|item| item.materialize(block.as_slice()));
            let mut items: Vec<_> = all.filter(|item| **item.end_key() >= *span.start).collect();
            items.truncate(1 + items.partition_point(|item| **item.end_key() < *span.end));
            Ok(items)
        };
        let mut items = read(&self.file.table.regions.tli)?;
        if self.has_divided_index() && items.len() < count {
            items = items.iter().map(|item| read(item.as_ref())).collect::<Result<Vec<_>>>()?.concat();
        }
        let keys = items.iter().step_by(1 + items.len() / count).map(|item| item.end_key().to_vec());
        Ok(keys.filter(|key| span.contains(key)).collect())
    }

    /// Where the first block begins that has `key` or a higher one.
    fn offset_of(&self, key: &[u8]) -> Result<u64> {
        if key <= self.first() || key > self.last() {
            return Ok(if key > self.last() { self.bytes() } else { 0 });
        }
        let mut handle = self.file.table.regions.tli;
        for _ in 0..=u8::from(self.has_divided_index()) {
            let block = self.index_block(&handle)?;
            let mut items = block.iter();
            items.seek(key, SeqNo::MAX);
            handle = items
                .next()
                .ok_or(lsm_tree::Error::Unrecoverable)?
                .materialize(block.as_slice())
                .into_inner();
        }
        Ok(*handle.offset())
    }

    fn top_index(&self) -> Result<Cow<'_, IndexBlock>> {
        match &self.file.top_index {
            Some(index) => Ok(Cow::Borrowed(index)),
            None => self.index_block(&self.file.table.regions.tli).map(Cow::Owned),
        }
    }

    fn index_block(&self, handle: &BlockHandle) -> Result<IndexBlock> {
        self.block(handle, BlockType::Index, self.file.table.metadata.index_block_compression)
            .map(IndexBlock::new)
    }

    fn block(&self, handle: &BlockHandle, kind: BlockType, compression: CompressionType) -> Result<Block> {
        let (cache, id) = (&self.file.table.cache, self.file.cache_id());
        if let Some(block) = cache.get_block(id, handle.offset()) {
            return Ok(block);
        }
        self.advise(Advice::Normal);
        let file = match &self.file.descriptors {
            Some(open) => FileAccessor::DescriptorTable(Arc::clone(open)),
            None => FileAccessor::File(Arc::new(File::open(self.path())?)),
        };
        load_block(id, self.path(), &file, cache, handle, kind, compression)
            .map_err(|error| self.explain(error))
    }

    /// A revoked table is not damaged. The engine repeats what has failed for lack of room.
    #[cold]
    fn explain(&self, error: lsm_tree::Error) -> lsm_tree::Error {
        let why = "the read took so long that its files were deleted to free their space; try it again";
        if self.file.is_revoked.load(SeqCst) {
            io::Error::new(io::ErrorKind::StorageFull, why).into()
        } else {
            error
        }
    }
}

/// Creates a fjall database with one row. Its settings matter only to released builds.
pub(super) fn create_database(dir: &Path, key: &[u8], value: &[u8]) -> fjall::Result<()> {
    let database = Database::builder(dir).worker_threads_unchecked(0).open()?;
    let rows = database.keyspace("rows", || {
        KeyspaceCreateOptions::default()
            .max_memtable_size(u64::MAX)
            .filter_block_pinning_policy(PinningPolicy::new([true, false]))
            .index_block_pinning_policy(PinningPolicy::new([true, false]))
            .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
            .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
    })?;
    rows.insert(key, value)?;
    database.persist(PersistMode::SyncAll)
}
