//! Reads and drafts.

use std::cell::RefCell;

use logdrive_api::DiskResult;

use super::layout::{HEADS, Head, suffix};
use super::working_set::WorkingSet;
use super::{Rows, StoredGroup};
use crate::answer::{answer, type_name};
use crate::glob::matches;
use crate::order::order_of;
use crate::pack::reading_from;
use crate::read_context::ReadContext;
use crate::reply::put_scanned;
use crate::table::{MATCH_STEPS_PER_ITEM, SCAN_BYTES_MAX};
use crate::{AnyQueryView, Draft, QueryView, Reply};

/// A scan reads values along with their keys. This many bytes count as one more key.
const SCAN_BYTES_PER_LOOK: usize = 16 << 10;

impl StoredGroup {
    /// See [`StateMachine::query_at`](logdrive_api::StateMachine::query_at).
    pub fn query_at(
        &mut self,
        rows: &dyn Rows,
        time: u64,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        let number = match AnyQueryView::decode(request) {
            Ok(AnyQueryView::Basic(QueryView::Count)) => self.summary.keys,
            Ok(AnyQueryView::Basic(QueryView::Digest)) => self.digest(rows)?,
            Ok(AnyQueryView::Scan { from, looks, pattern, type_name }) => {
                return self.scan(rows, time, (from, looks as usize), (pattern, type_name), reply);
            }
            Ok(query) => {
                let seed = self.next_seed();
                let mut set = WorkingSet::new(self, rows);
                // A plain read has the rules of a limited entry.
                set.table.begin(0, true);
                return set.answer(query, (time, seed), reply).inspect(|_| set.release());
            }
            Err(_) => {
                answer(&ReadContext::new(&self.summary.empty_table(), time, 0), request, reply);
                return Ok(false);
            }
        };
        Reply::Integer(number as i64).encode(reply);
        Ok(false)
    }

    /// Passes `run` a draft of the group at `time`. Up to 4 MiB of `keys` are read beforehand, and any others as the draft needs them.
    pub fn draft<R>(
        &mut self,
        rows: &dyn Rows,
        time: u64,
        keys: &[&[u8]],
        run: impl FnOnce(Draft<'_>) -> R,
    ) -> DiskResult<R> {
        let (mut empty, seed) = (self.summary.empty_table(), self.next_seed());
        empty.begin(self.index, false);
        empty.watches = self.watches.frozen();
        let mut set = WorkingSet::new(self, rows);
        keys.iter()
            .try_for_each(|key| if set.is_full() { Ok(()) } else { set.fetch_for_draft(key).map(drop) })?;
        let state = RefCell::new((set, DiskResult::Ok(())));
        let fetch = |key: &[u8]| {
            let (set, outcome) = &mut *state.borrow_mut();
            outcome.as_ref().ok()?;
            set.fetch_for_draft(key).map_err(|error| *outcome = Err(error)).ok()?.cloned()
        };
        let survey = |request: &[u8], reply: &mut Vec<u8>| {
            let (set, outcome) = &mut *state.borrow_mut();
            set.group.query_at(rows, time, request, reply).unwrap_or_else(|error| {
                *outcome = Err(error);
                false
            })
        };
        let draft = Draft::new(&empty, time, seed).reading_from(&fetch).surveying(&survey);
        let result = reading_from(&|key| rows.get(key), || run(draft));
        let (set, outcome) = state.into_inner();
        set.release();
        outcome.and(result)
    }

    /// The counterpart of `Table::scan`, with the same cursors.
    fn scan(
        &self,
        rows: &dyn Rows,
        time: u64,
        (from, looks_max): (u32, usize),
        (pattern, wanted_type): (&[u8], &[u8]),
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        let empty = self.summary.empty_table();
        let context = ReadContext::new(&empty, time, 0);
        let (mut keys, mut looks, mut bytes, mut last, mut next) = (Vec::new(), 0, 0, None, None);
        for row in rows.range(self.summary.section(HEADS, &from.to_be_bytes()))? {
            let (key, row) = row?;
            let head = Head::decode(suffix(&key), &row)?;
            let order = Some(order_of(head.key));
            if order != last && (looks >= looks_max || bytes >= SCAN_BYTES_MAX) {
                next = order;
                break;
            }
            last = order;
            looks += 1
                + head.key.len().saturating_mul(pattern.len()) / MATCH_STEPS_PER_ITEM
                + row.len() / SCAN_BYTES_PER_LOOK;
            if head.end > self.summary.clock
                && (wanted_type.is_empty() || wanted_type == type_name(head.kind))
                && (pattern.is_empty() || matches(pattern, head.key))
                && context.is_live(head.end)
            {
                bytes += head.key.len();
                keys.push(head.key.to_vec());
            }
        }
        put_scanned(reply, next, &keys.iter().map(Vec::as_slice).collect::<Vec<_>>());
        Ok(context.saw_expired())
    }

    fn next_seed(&mut self) -> u64 {
        self.reads = self.reads.wrapping_add(1);
        self.reads
    }
}
