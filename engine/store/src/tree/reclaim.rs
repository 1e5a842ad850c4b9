//! Returning the space of dead rows, a few tables at a time.
//!
//! A row is dead once a later row has its key, and a deletion also once no earlier row has. So the values go first, from the oldest layer
//! up, and their deletions in the next round or cycle.

use std::sync::atomic::Ordering;

use lsm_tree::SeqNo;

use super::layers::{self, Tables};
use super::list::TableId;
use super::lsm::{Entry, Table};
use super::rewrite::{Rewritten, entries_of};
use super::{Shared, Tree};
use crate::StoreError;
use crate::error::{READ, failed};
use crate::lock::lock;

/// A table is rewritten if its dead rows are at least its size divided by this: when space is short, and when the store is quiet.
const PRESSED_DIVISOR: u64 = 16;
const QUIET_DIVISOR: u64 = 4;
/// One cycle for the values, and one for their deletions.
const QUIET_CYCLES: u32 = 2;
/// A round examines at most this many tables, and ends by replacing those that it has rewritten.
const ROUND_TABLES_MAX: usize = 16;
/// How many rows of a table are looked up to estimate its dead part, unless it is compressed.
const SAMPLES: u64 = 128;
/// A smaller table frees no block.
const TABLE_BYTES_MIN: u64 = 8 << 10;

/// Where the later rows may be that make a row dead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Successors {
    Anywhere,
    InTables,
}

/// One pass over all tables.
#[derive(Default)]
pub(super) struct Cycle {
    /// The tables that are left, with the next one last.
    tables: Vec<TableId>,
    /// The store's last write and its list of tables when the pass began, if another pass is useless until one of them changes.
    began_at: Option<(SeqNo, u64)>,
}

impl Tree {
    /// Rewrites the tables that are largely dead, with at most `bytes_max` of temporary files. Returns whether it has freed space, or
    /// `None` if it could not finish.
    pub(crate) fn reclaim(&self, bytes_max: u64) -> Result<Option<bool>, StoreError> {
        let (shared, mut has_freed) = (&*self.shared, false);
        if shared.may_flush_to_reclaim() {
            shared.flush_all(&mut lock(&shared.journal))?;
        }
        for _ in 0..QUIET_CYCLES {
            *lock(&shared.rewriting) = Cycle::default();
            loop {
                let Some(freed) = shared.reclaim_round(QUIET_DIVISOR, bytes_max)? else { return Ok(None) };
                has_freed |= freed;
                if lock(&shared.rewriting).tables.is_empty() {
                    break;
                }
            }
        }
        Ok(Some(has_freed))
    }
}

impl Shared {
    /// Returns whether it has freed space.
    pub(super) fn reclaim_under_pressure(&self) -> bool {
        self.reclaim_round(PRESSED_DIVISOR, u64::MAX)
            .inspect_err(|error| tracing::debug!(%error, "cannot reclaim space now"))
            .is_ok_and(|freed| freed == Some(true))
    }

    /// Returns whether it has freed space, or `None` if there is nothing to do now.
    fn reclaim_round(&self, divisor: u64, bytes_max: u64) -> Result<Option<bool>, StoreError> {
        let mut cycle = lock(&self.rewriting);
        let position = (self.visible.load(Ordering::Acquire), self.tables().number);
        if self.background.is_closed() || (cycle.tables.is_empty() && cycle.began_at == Some(position)) {
            return Ok(None);
        }
        if cycle.tables.is_empty() {
            let tables = by_promise(&self.tables(), divisor);
            *cycle = Cycle { tables, began_at: Some(position) };
        }
        // Compactions wait, or they would take the same room and the same tables.
        let _alone = self.alone();
        let (mut room, mut rewritten) = (self.space.step_bytes_max().min(bytes_max), Rewritten::new());
        let successors =
            if self.may_flush_to_reclaim() { Successors::Anywhere } else { Successors::InTables };
        let _lent = self.space.lend(room);
        for _ in 0..ROUND_TABLES_MAX {
            let Some(id) = cycle.tables.pop() else { break };
            let tables = self.tables();
            let Some((table, depth)) = tables.find(id) else { continue };
            if self.is_being_compacted(&tables.layers[depth], table) {
                // The compaction may be abandoned.
                cycle.began_at = None;
                continue;
            }
            self.mend_around(&tables, table).map_err(failed("compact", &self.dir))?;
            let is_dead = self.judge(&tables, depth, successors);
            let Some(live_bytes) = self.worthwhile_size(table, divisor, &is_dead)? else { continue };
            if live_bytes > room {
                // Room that is added, or freed by this round, makes it worth another look.
                cycle.began_at = None;
                continue;
            }
            let live = entries_of(table).filter(|row| !row.as_ref().is_ok_and(&is_dead));
            let new = self.rewrite(table, live, None).inspect_err(|_| cycle.began_at = None)?;
            room = room.saturating_sub(new.iter().map(Table::bytes).sum());
            rewritten.insert(id, new);
        }
        if rewritten.is_empty() {
            return Ok(Some(false));
        }
        cycle.began_at = None;
        if successors == Successors::Anywhere {
            self.flush_all(&mut lock(&self.journal))?;
        }
        self.replace(rewritten).map(|()| Some(true))
    }

    pub(super) fn table(&self, id: TableId) -> Option<Table> {
        self.tables().find(id).map(|(table, _)| table.clone())
    }

    /// Estimates the size of a table without its dead rows, if that is enough of a gain.
    fn worthwhile_size(
        &self,
        table: &Table,
        divisor: u64,
        is_dead: impl Fn(&Entry) -> bool,
    ) -> Result<Option<u64>, StoreError> {
        let file_bytes = table.bytes();
        if file_bytes < TABLE_BYTES_MIN || self.is_unreadable(table) {
            return Ok(None);
        }
        let estimate = || -> lsm_tree::Result<Option<u64>> {
            let (mut all, mut dead, mut unsampled) = (1_u64, 0, 0);
            for row in entries_of(table) {
                let row = row?;
                unsampled += row.bytes();
                if unsampled >= file_bytes / SAMPLES {
                    dead += if is_dead(&row) { unsampled } else { 0 };
                    all += std::mem::take(&mut unsampled);
                }
            }
            let live = u128::from(file_bytes) * u128::from(all - dead) / u128::from(all);
            Ok((dead * divisor >= all).then_some(live as u64 + TABLE_BYTES_MIN))
        };
        estimate().map_err(failed(READ, &self.dir)).inspect_err(|_| self.suspect([table].into_iter()))
    }

    /// Checks the files that a [judge](Shared::judge) of `table` may open. Another table under such a name would condemn live rows.
    pub(super) fn mend_around(&self, tables: &Tables, table: &Table) -> std::io::Result<()> {
        let span = table.first().to_vec()..[table.last(), &[0]].concat();
        self.mend_tables(tables.overlapping(&span))
    }

    /// Tells whether no read can depend on an entry of the layer at `depth`. In doubt, it is alive.
    pub(super) fn judge(
        &self,
        tables: &Tables,
        depth: usize,
        successors: Successors,
    ) -> impl Fn(&Entry) -> bool {
        let (newer, older) = (&tables.layers[..depth], &tables.layers[depth + 1..]);
        move |entry| {
            (successors == Successors::Anywhere && self.memtables.has_later(entry.key(), entry.seqno()))
                || matches!(layers::get(newer, entry.key()), Ok(Some(_)))
                || (entry.value().is_none() && matches!(layers::get(older, entry.key()), Ok(None)))
        }
    }
}

/// All tables, newest first. Those that seem to lie under enough deletions come last. It reads only indexes.
pub(super) fn by_promise(tables: &Tables, divisor: u64) -> Vec<TableId> {
    let (mut others, mut promising) = (Vec::new(), Vec::new());
    for (depth, layer) in tables.layers.iter().enumerate() {
        for table in &layer.tables {
            let span = table.first().to_vec()..[table.last(), &[0]].concat();
            let share =
                |it: &Table| it.deletion_count() * it.bytes_in(&span).unwrap_or(0) / it.plain_bytes().max(1);
            let newer = tables.layers[..depth].iter().flat_map(|layer| layer.overlapping(&span));
            let deletions: u64 = newer.filter(|it| it.deletion_count() > 0).map(share).sum();
            let list = if deletions * divisor >= table.entry_count() { &mut promising } else { &mut others };
            list.push(table.id());
        }
    }
    [others, promising].concat()
}
