//! Dropping spans of keys.
//!
//! A **drop row** says that nobody will read or write a span again. It is a row of an ordinary batch, so it is atomic with what gives the
//! span up, and it takes effect only once it is in a table. It is deleted when no table has a row of the span.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use logdrive::api::RecordWrite;

use super::list::TableId;
use super::lsm::Table;
use super::memtables::divide;
use super::rewrite::{Rewritten, entries_of};
use super::{Shared, Tree, now};
use crate::StoreError;
use crate::error::failed;
use crate::keys::{SPACES, Span, group_prefix};
use crate::lock::lock;
use crate::runs::Run;

const DROP_ROWS: [u8; 2] = [0, 1];
const DROP_ROWS_END: [u8; 2] = [0, 2];
/// A table is rewritten at once if its dropped rows are at least its size divided by this. The others wait for further drops.
const AT_ONCE_DIVISOR: u64 = 4;
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) fn has_drop_row(run: &Run) -> bool {
    run.rank_of(&DROP_ROWS) < run.rank_of(&DROP_ROWS_END)
}

impl Tree {
    /// The row that drops a span, if that lies within one space. Views from before it keep their rows.
    pub(crate) fn drop_row(span: &Span) -> Option<RecordWrite> {
        group_prefix(&span.start).filter(|space| space[0] == SPACES && span.end.starts_with(space))?;
        let key = [&DROP_ROWS[..], &span.start, &span.end].concat();
        u16::try_from(key.len()).ok()?;
        Some((key, Some((span.start.len() as u16).to_be_bytes().to_vec())))
    }

    /// Removes the rows of all dropped spans now, as far as room and damage allow. Returns whether it has removed any.
    pub(crate) fn finish_drops(&self) -> Result<bool, StoreError> {
        self.shared.drop_spans(true)
    }
}

impl Shared {
    /// Does what is due for the dropped spans. Returns whether it has removed any rows.
    pub(super) fn drop_spans(self: &Arc<Shared>, is_urgent: bool) -> Result<bool, StoreError> {
        let waiting_since = &mut *lock(&self.dropping);
        let is_due = |since: Instant| is_urgent || now() >= since + PATIENCE;
        if !self.has_new_drops.swap(false, SeqCst) && !waiting_since.is_some_and(is_due) {
            return Ok(false);
        }
        let is_thorough = is_due(*waiting_since.get_or_insert_with(now));
        if is_thorough {
            *waiting_since = Some(now());
        }
        let rows: Vec<_> =
            self.range(DROP_ROWS.to_vec()..DROP_ROWS_END.to_vec()).collect::<Result<_, _>>()?;
        let mut drops =
            Vec::from_iter(rows.iter().filter_map(|(key, value)| Some((&key[..], span_of(key, value)?))));
        if drops.is_empty() {
            *waiting_since = None;
            return Ok(false);
        }
        let are_stored = drops.iter().all(|(key, _)| self.is_only_in_tables(key));
        let flushed = if are_stored { Ok(()) } else { self.empty_journals() };
        if flushed.is_err() {
            // The earlier drops may free the room that the flush lacks.
            drops.retain(|(key, _)| self.is_only_in_tables(key));
        }
        let (spans, mut has_removed) = (united(drops.iter().map(|(_, span)| span.clone()).collect()), false);
        let mut spared = BTreeSet::new();
        while !self.background.is_closed() && self.remove_some(&spans, is_thorough, &mut spared)? {
            has_removed = true;
        }
        let tables = self.tables();
        let done =
            drops.iter().filter(|(_, span)| !tables.overlapping(span).any(|table| has_rows(table, span)));
        let deletions = divide(done.map(|(key, _)| (*key, None)));
        drop(tables);
        self.write(deletions, 0).and(flushed).map(|()| has_removed)
    }

    /// Removes the tables within `spans`, or else rewrites one that reaches into them. Returns false if there is none. The tables in
    /// `spared` have too few dropped rows, and are not examined again.
    fn remove_some(
        &self,
        spans: &[Span],
        is_thorough: bool,
        spared: &mut BTreeSet<TableId>,
    ) -> Result<bool, StoreError> {
        let (_alone, room) = (self.alone(), self.space.step_bytes_max());
        let _lent = self.space.lend(room.min(self.space.unit_bytes));
        let tables = self.tables();
        let from = |key: &[u8]| &spans[spans.partition_point(|span| *span.end <= *key)..];
        let covers = |first: &[u8], last: &[u8]| from(last).first().is_some_and(|span| *span.start <= *first);
        let touched = || spans.iter().flat_map(|span| tables.overlapping(span));
        let within = touched().filter(|table| covers(table.first(), table.last()));
        let mut rewritten: Rewritten = within.map(|table| (table.id(), Vec::new())).collect();
        let mut edges = touched();
        while rewritten.is_empty() {
            let Some(table) = edges.find(|table| !spared.contains(&table.id())) else { return Ok(false) };
            self.mend_tables([table]).map_err(failed("compact", &self.dir))?;
            let mut own = from(table.first()).iter().take_while(|span| *span.start <= *table.last());
            let dropped: u64 = own.clone().filter_map(|span| table.bytes_in(span).ok()).sum();
            let is_due = (is_thorough || dropped * AT_ONCE_DIVISOR >= table.plain_bytes())
                && !self.is_unreadable(table)
                && own.any(|span| has_rows(table, span));
            if !is_due {
                spared.insert(table.id());
            } else if table.bytes().min(table.plain_bytes().saturating_sub(dropped)) <= room {
                let others =
                    entries_of(table).filter(|it| !it.as_ref().is_ok_and(|it| covers(it.key(), it.key())));
                rewritten.insert(table.id(), self.rewrite(table, others, None)?);
            }
        }
        self.replace(rewritten).map(|()| true)
    }
}

/// In doubt, it has.
pub(super) fn has_rows(table: &Table, span: &Span) -> bool {
    table.range(&span.start, Some(&span.end)).next().is_some()
}

fn span_of(key: &[u8], value: &[u8]) -> Option<Span> {
    let start_len = u16::from_be_bytes(value.try_into().ok()?);
    let (start, end) = key[DROP_ROWS.len()..].split_at_checked(start_len.into())?;
    Some(start.to_vec()..end.to_vec()).filter(|span| Tree::drop_row(span).is_some())
}

/// The same keys in ascending spans that do not touch.
fn united(mut spans: Vec<Span>) -> Vec<Span> {
    spans.retain(|span| !span.is_empty());
    spans.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    spans.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches && next.end > last.end {
            last.end.clone_from(&next.end);
        }
        touches
    });
    spans
}
