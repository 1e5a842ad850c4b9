//! Tells each table from an older file of the same name, without reading all of it.
//!
//! Released builds rewrite a table under its name, and names recur after a crash. The older file passes all its own checksums. The inventory is
//! only a lower bound, so it may lag behind the tables, and a build that does not know it may run in between.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_64;

use super::layers::Tables;
use super::list::{Listed, TableId};
use super::lsm::Table;

const VERSION: u64 = 1;

#[derive(Default)]
pub(super) struct Inventory {
    /// The number of the list of tables.
    pub(super) list: u64,
    /// By id and listed checksum: the time of creation and the number of rows.
    tables: BTreeMap<(TableId, u64), (u64, u64)>,
}

impl Inventory {
    pub(super) fn path(dir: &Path) -> PathBuf {
        dir.join("inventory")
    }

    pub(super) fn encode(all: &Tables) -> Vec<u8> {
        let tables =
            all.iter().flat_map(|it| [it.id(), it.checksum() as u64, it.created_at(), it.entry_count()]);
        let mut bytes: Vec<u8> =
            [VERSION, all.number].into_iter().chain(tables).flat_map(u64::to_le_bytes).collect();
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes
    }

    /// One that is missing or invalid vouches for nothing.
    pub(super) fn read(dir: &Path) -> Inventory {
        let decode = |bytes: io::Result<Vec<u8>>| {
            let (body, checksum) = bytes.as_ref().ok()?.split_last_chunk()?;
            let words: Vec<_> = body.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
            let [VERSION, list, tables @ ..] = &words[..] else { return None };
            let tables = tables.as_chunks().0.iter().map(|&[id, sum, time, rows]| ((id, sum), (time, rows)));
            (xxh3_64(body).to_le_bytes() == *checksum)
                .then(|| Inventory { list: *list, tables: tables.collect() })
        };
        decode(std::fs::read(Inventory::path(dir))).unwrap_or_default()
    }

    /// Whether `file` can be the listed table, or a later rewrite of it.
    pub(super) fn admits(&self, listed: &Listed, file: &Table) -> bool {
        let known = self.tables.get(&(listed.id, listed.checksum as u64));
        file.id() == listed.id
            && known.is_none_or(|&(time, rows)| file.created_at() >= time && file.entry_count() <= rows)
    }
}
