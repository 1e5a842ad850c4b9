//! Counts the bytes that the store writes. fjall does not say what a compaction has produced, so its new tables are looked for.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lsm_tree::{AbstractTree, Table, TableId};

use crate::lock::lock;

pub(super) struct Written {
    bytes: AtomicU64,
    counted: Mutex<BTreeSet<TableId>>,
}

impl Written {
    /// The present tables do not count.
    pub(super) fn new(lsm: &lsm_tree::Tree) -> Written {
        let counted = lsm.current_version().iter_tables().map(Table::id).collect();
        Written { bytes: AtomicU64::new(0), counted: Mutex::new(counted) }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(super) fn add(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Call it after each flush, and before and after each compaction.
    pub(super) fn add_new_tables(&self, lsm: &lsm_tree::Tree) {
        let (mut counted, version) = (lock(&self.counted), lsm.current_version());
        let new = version.iter_tables().filter(|table| !counted.contains(&table.id()));
        self.add(new.map(|table| table.metadata.file_size).sum());
        *counted = version.iter_tables().map(Table::id).collect();
    }
}
