//! Gets and scans, which run none of the user's code.

use logdrive_api::DiskResult;
use logdrive_api::views::{OnRowChanged, ReadPlan};

use crate::layout::{Lane, PREFIX_BYTES};
use crate::range::RangeHandle;
use crate::store::Store;
use crate::wire::spans::Ask;
use crate::wire::{self, Query};

pub(crate) fn plan(request: &[u8]) -> ReadPlan {
    match Query::decode(request) {
        None => ReadPlan::InOrder,
        Some((key, Query::Scan { end, .. })) if wire::is_get(key, end) => {
            ReadPlan::Row(wire::SCAN_KEY_AT..wire::SCAN_KEY_AT + key.len())
        }
        Some((_, Query::Scan { .. } | Query::Time)) => ReadPlan::Plain,
        Some((_, Query::Span(query))) if matches!(query.ask, Ask::Keys | Ask::LastKeys | Ask::LastRows) => {
            ReadPlan::Plain
        }
        Some(_) => ReadPlan::Query,
    }
}

/// Appends the reply to a scan. Each row is copied once, from where the store has it.
pub(crate) fn put_page(
    (range, store): (&RangeHandle, &dyn Store),
    (from, end): (&[u8], Option<&[u8]>),
    (rows_max, bytes_max): (u32, u32),
    reply: &mut Vec<u8>,
) -> DiskResult<()> {
    let view = range.view(store);
    if wire::is_get(from, end) && range.header.keys.contains(from) {
        return store.lend(&view.stored_key(from), &mut |value| {
            page_of_row(from, value, |pieces| {
                reply.reserve(pieces.iter().map(|piece| piece.len()).sum());
                pieces.iter().for_each(|piece| reply.extend_from_slice(piece));
            });
        });
    }
    reply.push(wire::OK);
    let (full, mut count, mut after) = (reply.len() + bytes_max.min(wire::PAGE_BYTES_MAX) as usize, 0, None);
    view.visit(from, end, false, |key, value| {
        wire::put_row(reply, key, value);
        count += 1;
        after = (count >= rows_max || reply.len() >= full).then(|| [key, &[0]].concat());
        after.is_none()
    })?;
    let next = after.as_deref().or(range.header.keys.end());
    wire::put_prefixed(reply, next.filter(|next| end.is_none_or(|end| *next < end)).unwrap_or_default());
    Ok(())
}

/// See [`DiskMachine::changed_rows`](logdrive_api::DiskMachine::changed_rows).
pub(crate) fn changed_rows(range: &RangeHandle, on_changed: &mut OnRowChanged<'_>) -> bool {
    if range.unsaved.extents || range.merging.is_some() || !range.unread.is_empty() {
        return false;
    }
    for (stored_key, value) in &range.staged {
        let (prefix, key) = stored_key.split_at(PREFIX_BYTES);
        if prefix.ends_with(&[Lane::Rows as u8]) {
            page_of_row(key, value.as_deref(), |pieces| on_changed(key, pieces));
        }
    }
    true
}

/// Passes on the pieces of the reply to a get.
fn page_of_row(key: &[u8], value: Option<&[u8]>, take: impl FnOnce(&[&[u8]])) {
    let length = |bytes: &[u8]| (bytes.len() as u32).to_le_bytes();
    match value {
        Some(value) => take(&[&[wire::OK], &length(key), key, &length(value), value, &length(&[])]),
        None => take(&[&[wire::OK], &length(&[])]),
    }
}
