//! Removing the deleted rows that range reads keep passing.
//!
//! Each such read adds to the **debt** of its span. Once the reads have cost about as much as rewriting the span's tables, those are
//! rewritten. So neither cost can be much larger than the other, and neither grows with the span's history.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::lsm::Table;
use super::reclaim::Successors;
use super::rewrite::entries_of;
use super::spans::has_rows;
use super::{Shared, now};
use crate::StoreError;
use crate::error::failed;
use crate::keys::Span;
use crate::lock::lock;
use crate::options::ORDERED_FORMAT;

/// A read that passes fewer dead rows, or twice as many live ones, adds no debt.
const DEAD_ROWS_MIN: u64 = 64;
const DEBTS_MAX: usize = 256;
/// Passing a row pays for rewriting this much.
const BYTES_PER_ROW: u64 = 16;
/// After this long without such a read, a span is purged if that pays within this many further reads. Otherwise it is forgotten.
pub(super) const REST: Duration = Duration::from_secs(5);
const READS_EXPECTED: u64 = 256;

/// What a read has passed.
#[derive(Clone, Default)]
pub(super) struct Passed {
    pub(super) live: u64,
    pub(super) dead: u64,
    /// From the lowest dead row to the highest.
    span: Span,
}

impl Passed {
    pub(super) fn add_dead(&mut self, key: &[u8], versions: u64, is_descending: bool) {
        if self.dead == 0 || is_descending {
            key.clone_into(&mut self.span.start);
        }
        if self.dead == 0 || !is_descending {
            key.clone_into(&mut self.span.end);
            self.span.end.push(0);
        }
        self.dead += versions;
    }

    fn add(&mut self, other: Passed, times: u64) {
        if !other.span.is_empty() {
            let own = std::mem::take(&mut self.span);
            self.span = own.start.min(other.span.start)..own.end.max(other.span.end);
            self.dead += other.dead * times;
        }
    }

    pub(super) fn is_wasteful(&self) -> bool {
        self.dead >= DEAD_ROWS_MIN.max(self.live / 2)
    }
}

pub(super) struct Debt {
    passed: Passed,
    /// The bounds, order and time of the last read.
    read: Span,
    is_descending: bool,
    read_at: Instant,
}

impl Shared {
    pub(super) fn note_passed(&self, passed: Passed, read: Span, is_descending: bool) {
        self.add_debt(Debt { passed, read, is_descending, read_at: now() });
    }

    /// Whether reads keep passing dead rows within the table's bounds.
    pub(super) fn has_debt(&self, table: &Table) -> bool {
        let overlaps = |span: &Span| *span.start <= *table.last() && *table.first() < *span.end;
        lock(&self.debts).iter().any(|debt| overlaps(&debt.passed.span))
    }

    fn add_debt(&self, mut new: Debt) {
        let (mut debts, span) = (lock(&self.debts), new.passed.span.clone());
        for old in
            debts.extract_if(.., |old| old.passed.span.start < span.end && span.start < old.passed.span.end)
        {
            new.passed.add(old.passed, 1);
            new.read_at = new.read_at.max(old.read_at);
        }
        // A full list loses the newcomers, so that the others can reach their price.
        if debts.len() < DEBTS_MAX {
            debts.push(new);
        }
    }

    /// Purges the spans whose debt is due.
    pub(super) fn purge(self: &Arc<Shared>, now: Instant) -> Result<(), StoreError> {
        let debts = std::mem::take(&mut *lock(&self.debts));
        let mut due = Vec::new();
        for mut debt in debts {
            let has_rested = now >= debt.read_at + REST;
            // A store of keys reads its expiry rows from where it left off.
            if has_rested && self.format == ORDERED_FORMAT {
                // The last reader may have deleted what it found.
                let (dead, read) = (debt.passed.span.clone(), debt.read.clone());
                let keys = if debt.is_descending { read.start..dead.end } else { dead.start..read.end };
                debt.passed.add(self.cursor(keys, debt.is_descending).passed_to_first(), READS_EXPECTED);
            }
            if self.is_worth_purging(&debt.passed) {
                due.push(debt.passed.span.clone());
                debt.passed.dead = 0;
            }
            if !has_rested {
                self.add_debt(debt);
            }
        }
        if due.is_empty() || !self.may_flush_to_reclaim() {
            return Ok(());
        }
        self.empty_journals()?;
        due.iter().try_for_each(|span| self.purge_span(span))
    }

    fn is_worth_purging(&self, Passed { dead, span, .. }: &Passed) -> bool {
        let for_tables = (dead * BYTES_PER_ROW).checked_sub(self.fixed_cost_bytes());
        let Some(paid) = for_tables else { return false };
        let tables = self.tables();
        let mut sizes = tables.overlapping(span).filter(|table| has_rows(table, span)).map(Table::bytes);
        sizes.try_fold(paid, u64::checked_sub).is_some()
    }

    /// The oldest table goes first, so that the deletions above it have nothing left to hide.
    fn purge_span(&self, span: &Span) -> Result<(), StoreError> {
        let ids = Vec::from_iter(
            self.tables().overlapping(span).filter(|table| has_rows(table, span)).map(Table::id),
        );
        for id in ids.into_iter().rev().take_while(|_| !self.background.is_closed()) {
            let (_alone, room) = (self.alone(), self.space.step_bytes_max());
            let _lent = self.space.lend(room.min(self.space.unit_bytes));
            let tables = self.tables();
            let Some((table, depth)) = tables.find(id) else { continue };
            self.mend_around(&tables, table).map_err(failed("compact", &self.dir))?;
            let is_dead = self.judge(&tables, depth, Successors::InTables);
            let mut in_span = table.range(&span.start, Some(&span.end)).map_while(Result::ok);
            if table.bytes() <= room && !self.is_unreadable(table) && in_span.any(|entry| is_dead(&entry)) {
                let live = entries_of(table).filter(|entry| !entry.as_ref().is_ok_and(&is_dead));
                self.replace([(id, self.rewrite(table, live, Some(&span.start))?)].into())?;
            }
        }
        Ok(())
    }
}
