//! Replacing a table by a part of its rows.
//!
//! A compaction needs room for a table of each layer, and cannot pass a damaged block. A rewrite needs room only for the rows that
//! stay. The new tables take the old one's place in its layer.

use std::collections::BTreeMap;

use super::Shared;
use super::layers::Cursors;
use super::list::TableId;
use super::lsm::{Entry, Table};
use super::output::{Compression, Output, Shape};
use crate::StoreError;
use crate::error::failed;

/// Each table after a busy key is this many times larger than all before it.
const GROWTH: u64 = 4;

/// Tables, and what is to replace each.
pub(super) type Rewritten = BTreeMap<TableId, Vec<Table>>;

/// The newest entry of each key in a table, read past the cache.
pub(super) fn entries_of(table: &Table) -> Cursors {
    Cursors::scan([std::slice::from_ref(table)], &[])
}

impl Shared {
    /// Writes `entries`, which are some of those in `table`. The tables from a `busy` key on start small, so that the next rewrite
    /// there costs little.
    pub(super) fn rewrite(
        &self,
        table: &Table,
        entries: impl Iterator<Item = lsm_tree::Result<Entry>>,
        busy: Option<&[u8]>,
    ) -> Result<Vec<Table>, StoreError> {
        let compression = if table.is_compressed() { Compression::Always } else { Compression::Never };
        let shape =
            Shape { bytes_min: 1, bytes_max: u64::MAX, parts_lanes: false, compression, is_recent: false };
        let small = self.table_bytes_min();
        let busy = busy.filter(|_| table.plain_bytes() > 2 * small);
        let write = || {
            self.check_home()?;
            let (mut output, mut beyond, mut cut_at) = (Output::new(&self.folder, shape), 0, 0);
            for entry in entries {
                let entry = entry.inspect_err(|_| self.suspect([table].into_iter()))?;
                if busy.is_some_and(|busy| entry.key() >= busy) {
                    if beyond >= cut_at {
                        output.cut()?;
                        cut_at = small.max(beyond + GROWTH * beyond);
                    }
                    beyond += entry.bytes();
                }
                output.push(entry)?;
            }
            output.finish()
        };
        write().map_err(failed("compact", &self.dir))
    }

    /// Skips the tables that have left the list. The caller is [alone](Shared::alone).
    ///
    /// What has made the missing rows unnecessary must be in tables: a damaged journal is cut, and they would be needed again.
    pub(super) fn replace(&self, mut rewritten: Rewritten) -> Result<(), StoreError> {
        let changed = self.change(|layers| {
            for layer in layers {
                let old = std::mem::take(&mut layer.tables).into_iter();
                layer.tables =
                    old.flat_map(|old| rewritten.remove(&old.id()).unwrap_or_else(|| vec![old])).collect();
            }
        });
        self.save_inventory();
        changed.map_err(failed("compact", &self.dir))
    }
}
