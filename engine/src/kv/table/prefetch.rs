//! Fetching the records of several commands at once.
//!
//! A lookup is a chain of cache misses: the chunk, its control bytes, the bucket, the key. One command after the other waits for each of them
//! in turn. Taking one link of the chain for a whole batch lets the misses overlap.

use super::{Table, address, hash_of, place};
use crate::api::ApplyEntry;
use crate::kv::basic::CommandView;
use crate::kv::codec::AnyCommandView;
use crate::prefetch::prefetch;

/// Commands whose records are fetched together: about the misses that a processor keeps in flight.
pub(in crate::kv) const PREFETCH_BATCH: usize = 16;

/// Brings the records that these entries will change into the processor's cache. Changes nothing.
pub(in crate::kv) fn prefetch_keys(groups: &[Table], entries: &[ApplyEntry<'_>]) {
    let mut chunks = [None; PREFETCH_BATCH];
    for (found, entry) in chunks.iter_mut().zip(entries) {
        let Some(key) = key_of(entry.payload) else { continue };
        let (table, hash) = (&groups[entry.slot as usize], hash_of(key));
        let chunk = table.chunk(place(address(hash), table.mask, table.chunks()));
        prefetch(chunk);
        *found = Some((chunk, hash));
    }
    let records = chunks.map(|found| {
        let (chunk, hash) = found?;
        chunk.iter_hash(hash).next().inspect(|record| prefetch(*record))
    });
    records.into_iter().flatten().for_each(|record| record.prefetch());
}

/// The key of the commands that are short enough for the lookup to be most of their cost.
fn key_of(payload: &[u8]) -> Option<&[u8]> {
    match AnyCommandView::decode_timed(payload).ok()?.1 {
        AnyCommandView::Basic(CommandView::Set { key, .. } | CommandView::Increment { key, .. })
        | AnyCommandView::SetFor { key, .. }
        | AnyCommandView::Expire { key, .. } => Some(key),
        _ => None,
    }
}
