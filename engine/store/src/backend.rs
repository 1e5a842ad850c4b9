//! What both kinds of store do in the same way.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use logdrive::api::{DiskResult, DiskSettings, Shortage};
use logdrive_shard::GroupId;

use crate::buffer::BufferedTree;
use crate::keys::RECORDS;
use crate::lock::lock;
use crate::space::Space;
use crate::{Options, StoreError, Tree};

/// A tree that opens at its first use. [`KvStore`](crate::KvStore) documents the methods.
pub(crate) struct Backend {
    pub(crate) options: Options,
    tree: OnceLock<Result<BufferedTree, StoreError>>,
    reclaiming: Mutex<Reclaiming>,
    scrub_bytes_per_s: AtomicU64,
}

/// What [`Backend::reclaim`] remembers between calls.
#[derive(Default)]
struct Reclaiming {
    /// The size of the tree at the previous call.
    tree_bytes: u64,
    /// How far the last compaction stayed above the estimate. Another one would not free that either.
    excess_bytes: u64,
}

impl Backend {
    pub(crate) fn new(options: Options) -> Backend {
        let scrub_bytes_per_s = AtomicU64::new(options.scrub_bytes_per_s);
        Backend { options, scrub_bytes_per_s, tree: OnceLock::new(), reclaiming: Mutex::default() }
    }

    /// The tree, without waiting for it to open.
    pub(crate) fn opened(&self) -> Option<&BufferedTree> {
        self.tree.get()?.as_ref().ok()
    }

    pub(crate) fn rows(&self) -> Result<&BufferedTree, StoreError> {
        self.tree.get_or_init(|| BufferedTree::open(&self.options)).as_ref().map_err(Clone::clone)
    }

    pub(crate) fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let start = [&[RECORDS], prefix].concat();
        let mut end = start.clone();
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        *end.last_mut().expect("the first byte is lower") += 1;
        let rows = self.rows()?;
        let read = || -> DiskResult<Vec<_>> {
            rows.flush()?;
            // Those of a lost group may be outdated or incomplete.
            let all = rows.tree().range(start.clone()..end.clone());
            let valid = all.filter(|row| !row.as_ref().is_ok_and(|(key, _)| rows.groups.is_lost(key)));
            valid.map(|row| row.map(|(key, value)| (key[1..].to_vec(), value))).collect()
        };
        match read() {
            // Only a start asks for a whole core.
            Err(_) if prefix.len() <= size_of::<u16>() => {
                rows.drop_damaged_records().map_err(Into::into).and_then(|()| read())
            }
            records => records,
        }
    }

    /// `live_bytes` estimates the size of all data, if it can. With unlimited `free_bytes`, dropped spans go at once.
    pub(crate) fn reclaim(
        &self,
        free_bytes: u64,
        live_bytes: impl FnOnce(&BufferedTree) -> DiskResult<Option<u64>>,
    ) -> DiskResult<bool> {
        let Some(rows) = self.opened() else { return Ok(false) };
        if rows.has_extents
            && free_bytes == u64::MAX
            && rows.flush().and_then(|()| rows.tree().finish_drops())?
        {
            return Ok(true);
        }
        let (mut state, little) = (lock(&self.reclaiming), self.options.buffer_bytes() as u64);
        let bytes = rows.tree().bytes();
        if std::mem::replace(&mut state.tree_bytes, bytes).abs_diff(bytes) > little
            || bytes < self.options.memtable_bytes()
        {
            return Ok(false);
        }
        let Some(live) = live_bytes(rows)? else { return Ok(false) };
        let mut has_freed = false;
        if 2 * (live + state.excess_bytes) <= bytes && free_bytes > 0 {
            rows.flush()?;
            let Some(freed) = rows.tree().reclaim(free_bytes)? else { return Ok(false) };
            (has_freed, state.excess_bytes) = (freed, rows.tree().bytes().saturating_sub(live));
        }
        if let Err(error) = rows.tree().join_small_tables(free_bytes, has_freed) {
            tracing::debug!(%error, "cannot join small tables now");
        }
        Ok(has_freed)
    }

    pub(crate) fn verify(&self, has_run: bool) -> DiskResult<()> {
        // An open tree has passed, and its files are changing.
        if self.opened().is_some() { Ok(()) } else { Ok(Tree::verify(&self.options, has_run)?) }
    }

    pub(crate) fn scrub(&self) -> DiskResult<Vec<GroupId>> {
        Ok(self.rows()?.scrub(self.scrub_bytes_per_s.load(Ordering::Relaxed)))
    }

    pub(crate) fn set_scrub_rate(&self, bytes_per_s: u64) {
        self.scrub_bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    pub(crate) fn settings(&self) -> DiskSettings {
        let mut settings = self.options.engine.clone();
        settings.deleting_bytes = Space::deleting_bytes(&self.options);
        settings
    }

    pub(crate) fn shortage(&self) -> Option<Shortage> {
        self.opened()?.tree().space().is_short().then_some(Shortage::Disk)
    }

    pub(crate) fn headroom_bytes(&self) -> u64 {
        self.opened().map_or(u64::MAX, |rows| rows.tree().space().headroom())
    }

    pub(crate) fn room_bytes(&self) -> u64 {
        self.opened().map_or(u64::MAX, |rows| rows.tree().space().room())
    }

    pub(crate) fn damage_count(&self) -> u64 {
        self.opened().map_or(0, |rows| rows.tree().damage_count())
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.opened().map_or(0, |rows| rows.tree().written_bytes())
    }
}
