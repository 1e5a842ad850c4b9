//! Dividing sorted entries into tables, so that a table overlaps few others.
//!
//! Ordered rows never share a table with the records and summaries, which every batch changes. At any other **seam**, a table ends
//! only if the stretch before or after it is large enough for a table of its own.

use lsm_tree::Result;

use super::lsm::{BLOCK_BYTES, Entry, Folder, Table, TableWriter};
use crate::keys::{LANE_PREFIX_BYTES, SPACES};

/// A table is compressed if that saves an eighth of a sample of this size.
const SAMPLE_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    Never,
    IfWorthwhile,
    Always,
}

#[derive(Clone, Copy)]
pub(super) struct Shape {
    /// A stretch of this size gets its own table.
    pub(super) bytes_min: u64,
    pub(super) bytes_max: u64,
    /// Whether each lane of each space begins at a seam.
    pub(super) parts_lanes: bool,
    pub(super) compression: Compression,
    /// See [`Folder::create`].
    pub(super) is_recent: bool,
}

/// The new files are deleted unless they enter the list.
pub(super) struct Output<'a> {
    folder: &'a Folder,
    shape: Shape,
    tables: Vec<Table>,
    writer: Option<TableWriter<'a>>,
    table_bytes: u64,
    /// The entries since the last seam, while they are less than `bytes_min`.
    stretch: Vec<Entry>,
    stretch_bytes: u64,
    /// That of the last ordered row.
    lane: Option<[u8; LANE_PREFIX_BYTES]>,
    /// The size of all entries so far.
    pub(super) bytes: u64,
}

impl<'a> Output<'a> {
    pub(super) fn new(folder: &'a Folder, shape: Shape) -> Output<'a> {
        let (tables, stretch) = (Vec::new(), Vec::new());
        Output {
            folder,
            shape,
            tables,
            writer: None,
            table_bytes: 0,
            stretch,
            stretch_bytes: 0,
            lane: None,
            bytes: 0,
        }
    }

    pub(super) fn push(&mut self, entry: Entry) -> Result<()> {
        if let Some(lane @ [SPACES, ..]) = entry.key().first_chunk::<LANE_PREFIX_BYTES>() {
            match self.lane.replace(*lane) {
                None => self.cut()?,
                Some(last) if self.shape.parts_lanes && last != *lane => self.seam()?,
                Some(_) => {}
            }
        }
        if self.table_bytes >= self.shape.bytes_max {
            self.cut()?;
        }
        let was_large = self.stretch_bytes >= self.shape.bytes_min;
        self.bytes += entry.bytes();
        self.stretch_bytes += entry.bytes();
        self.stretch.push(entry);
        if self.stretch_bytes < self.shape.bytes_min {
            return Ok(());
        }
        if !was_large {
            self.end_table()?;
        }
        self.write_stretch()
    }

    /// Takes a table as it is.
    pub(super) fn push_table(&mut self, table: Table) -> Result<()> {
        self.cut().map(|()| self.tables.push(table.moved(self.shape.is_recent)))
    }

    pub(super) fn seam(&mut self) -> Result<()> {
        if std::mem::take(&mut self.stretch_bytes) >= self.shape.bytes_min {
            self.end_table()
        } else {
            self.write_stretch()
        }
    }

    /// Ends the table, whatever its size.
    pub(super) fn cut(&mut self) -> Result<()> {
        self.seam().and_then(|()| self.end_table())
    }

    pub(super) fn finish(mut self) -> Result<Vec<Table>> {
        self.cut().map(|()| self.tables)
    }

    fn write_stretch(&mut self) -> Result<()> {
        if self.writer.is_none() && !self.stretch.is_empty() {
            self.writer = Some(self.folder.create(self.compresses(), self.shape.is_recent)?);
        }
        let Some(writer) = &mut self.writer else { return Ok(()) };
        for entry in self.stretch.drain(..) {
            self.table_bytes += entry.bytes();
            writer.push(entry)?;
        }
        Ok(())
    }

    fn end_table(&mut self) -> Result<()> {
        self.table_bytes = 0;
        self.tables.extend(self.writer.take().map_or(Ok(None), TableWriter::finish)?);
        Ok(())
    }

    fn compresses(&self) -> bool {
        if self.shape.compression != Compression::IfWorthwhile {
            return self.shape.compression == Compression::Always;
        }
        let values = self.stretch.iter().filter_map(Entry::value);
        let sample: Vec<u8> = values.flatten().copied().take(SAMPLE_BYTES).collect();
        let blocks = sample.chunks(BLOCK_BYTES as usize).map(|block| lz4_flex::block::compress(block).len());
        blocks.sum::<usize>() < sample.len() / 8 * 7
    }
}
