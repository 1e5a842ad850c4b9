//! Reading a table entry by entry. lsm-tree's iterator would allocate for each key, and search each block for both bounds.

use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom, Take};

use logdrive::api::prefetch::prefetch_bytes;
use lsm_tree::table::block::BlockType;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::data_block::DataBlockParsedItem;
use lsm_tree::table::util::SliceIndexes;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock};
use lsm_tree::{Result, SeqNo, Slice};

use super::{BLOCK_BYTES, Entry, SEEK_COST_BYTES, Table};

const SCAN_BYTES: usize = 128 << 10;
/// One search of the index finds this many blocks.
const HANDLES_AT_ONCE: usize = 12;

/// What to read. With an `end`, blocks come through the cache. Without one, the file is read upwards in large pieces.
pub(in crate::tree) struct Bounds {
    pub(in crate::tree) start: Vec<u8>,
    pub(in crate::tree) end: Option<Vec<u8>>,
    pub(in crate::tree) is_descending: bool,
}

impl Bounds {
    pub(in crate::tree) fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// An entry whose memory serves for the next one.
pub(in crate::tree) struct EntryBuffer {
    key: Vec<u8>,
    block: Slice,
    item: Option<DataBlockParsedItem>,
}

impl EntryBuffer {
    pub(in crate::tree) fn empty() -> EntryBuffer {
        EntryBuffer { key: Vec::new(), block: Slice::empty(), item: None }
    }

    pub(in crate::tree) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(in crate::tree) fn value(&self) -> Option<&[u8]> {
        self.item.as_ref()?.value.as_ref().map(|value| &self.block[value.0..value.1])
    }

    pub(in crate::tree) fn to_entry(&self) -> Option<Entry> {
        self.item.as_ref().map(|item| Entry(item.materialize(&self.block)))
    }
}

/// A position in a table. Released builds write several entries of a key, of which the newest is the first in the file.
pub(in crate::tree) struct Reader {
    /// That of the current entry, or at first the bound.
    key: Vec<u8>,
    block: Slice,
    /// The rest of the block. The current one is last.
    items: Vec<DataBlockParsedItem>,
    is_last_block: bool,
    blocks: Blocks,
}

enum Blocks {
    File(Take<BufReader<File>>),
    /// The next one is last. `offset` is that of the current one.
    Cached {
        handles: Vec<BlockHandle>,
        offset: Option<u64>,
    },
}

impl Reader {
    /// It stands before the first entry. All its calls take the same table and bounds.
    pub(in crate::tree) fn new(table: &Table, bounds: &Bounds) -> Result<Reader> {
        let blocks = if bounds.end.is_some() {
            table.charge(SEEK_COST_BYTES);
            Blocks::Cached { handles: Vec::with_capacity(HANDLES_AT_ONCE), offset: None }
        } else {
            let (mut file, offset) = (File::open(table.path())?, table.offset_of(&bounds.start)?);
            file.seek(SeekFrom::Start(offset))?;
            Blocks::File(
                BufReader::with_capacity(SCAN_BYTES, file).take(table.bytes().saturating_sub(offset)),
            )
        };
        let key = bounds.end.as_ref().filter(|_| bounds.is_descending).unwrap_or(&bounds.start).clone();
        Ok(Reader { key, block: Slice::empty(), items: Vec::new(), is_last_block: false, blocks })
    }

    pub(in crate::tree) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(in crate::tree) fn copy_to(&self, table: &Table, entry: &mut EntryBuffer) {
        let item = self.items.last().expect("the reader has advanced to an entry");
        entry.key.clone_from(&self.key);
        // Threads that read the same block would contend for its count.
        if entry.block.as_ptr() != self.block.as_ptr() {
            entry.block = self.block.clone();
        }
        let copy = |part: &SliceIndexes| SliceIndexes(part.0, part.1);
        entry.item = Some(DataBlockParsedItem {
            value_type: item.value_type,
            seqno: item.seqno + table.file.table.global_seqno(),
            prefix: item.prefix.as_ref().map(copy),
            key: copy(&item.key),
            value: item.value.as_ref().map(copy),
        });
    }

    /// Returns false at the end.
    pub(in crate::tree) fn advance(&mut self, table: &Table, bounds: &Bounds) -> Result<bool> {
        self.items.pop();
        loop {
            if let Some(item) = self.items.last() {
                self.key.clear();
                for part in item.prefix.iter().chain([&item.key]) {
                    self.key.extend_from_slice(&self.block[part.0..part.1]);
                }
                return Ok(true);
            }
            match self.next_block(table, bounds)? {
                Some(block) => self.enter(DataBlock::new(block), bounds),
                None => return Ok(false),
            }
        }
    }

    fn enter(&mut self, block: DataBlock, bounds: &Bounds) {
        let bytes = block.as_slice();
        // A scan that has passed a block will probably copy this one. Parsing would wait for memory at each entry.
        if !self.block.is_empty() && bounds.end.is_some() {
            prefetch_bytes(&bytes[..bytes.len().min(2 * BLOCK_BYTES as usize)]);
        }
        let mut items = block.iter();
        // Upwards, only the first block can have lower keys.
        if bounds.is_descending || self.block.is_empty() {
            items.seek(&bounds.start);
        }
        self.items.reserve(block.len());
        self.items.extend(items);
        let is_below_end = |item: &DataBlockParsedItem| {
            bounds.end.as_ref().is_none_or(|end| item.compare_key(end, bytes).is_lt())
        };
        if !self.items.last().is_none_or(is_below_end) {
            self.items.truncate(self.items.partition_point(is_below_end));
            self.is_last_block = !bounds.is_descending;
        }
        if !bounds.is_descending {
            self.items.reverse();
        }
        self.block = block.inner.data;
    }

    fn next_block(&mut self, table: &Table, bounds: &Bounds) -> Result<Option<Block>> {
        let compression = table.file.table.metadata.data_block_compression;
        match &mut self.blocks {
            _ if self.is_last_block => Ok(None),
            Blocks::File(file) if file.limit() == 0 => Ok(None),
            Blocks::File(file) => match Block::from_reader(file, compression)? {
                block if block.header.block_type == BlockType::Data => Ok(Some(block)),
                _ => Err(lsm_tree::Error::InvalidHeader("Block")),
            },
            Blocks::Cached { handles, offset } => {
                if handles.is_empty() {
                    find_blocks(table, bounds, (&self.key, *offset), handles)?;
                }
                let Some(handle) = handles.pop() else { return Ok(None) };
                *offset = Some(*handle.offset());
                table.block(&handle, BlockType::Data, compression).map(Some)
            }
        }
    }
}

/// Finds the next few blocks from a key on, beyond the one at an offset.
fn find_blocks(
    table: &Table,
    bounds: &Bounds,
    (key, offset): (&[u8], Option<u64>),
    found: &mut Vec<BlockHandle>,
) -> Result<()> {
    let is_new = |handle: &BlockHandle| {
        offset
            .is_none_or(|at| if bounds.is_descending { *handle.offset() < at } else { *handle.offset() > at })
    };
    let mut search = |index: &IndexBlock| {
        found.extend(handles_in(index, key, bounds).filter(is_new).take(HANDLES_AT_ONCE));
        found.reverse();
        !found.is_empty()
    };
    let top = table.top_index()?;
    if table.has_divided_index() {
        for part in handles_in(&top, key, bounds) {
            if search(&table.index_block(&part)?) {
                break;
            }
        }
    } else {
        search(&top);
    }
    Ok(())
}

/// The blocks that may have `key` or the keys that are read after it.
fn handles_in(index: &IndexBlock, key: &[u8], bounds: &Bounds) -> impl Iterator<Item = BlockHandle> {
    let mut items = index.iter();
    let has_any =
        if bounds.is_descending { items.seek_upper(key, SeqNo::MAX) } else { items.seek(key, SeqNo::MAX) };
    std::iter::from_fn(move || {
        let item = match bounds.is_descending {
            _ if !has_any => None,
            true => {
                items.next_back().filter(|item| item.compare_key(&bounds.start, index.as_slice()).is_ge())
            }
            false => items.next(),
        };
        item.map(|item| BlockHandle::new(item.offset, item.size))
    })
}
