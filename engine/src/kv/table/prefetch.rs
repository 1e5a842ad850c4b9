//! Prefetches the records for a batch of commands.
//!
//! A lookup is a chain of cache misses: the chunk, its control bytes, the bucket and the key. Commands run
//! one by one would wait for each miss in turn. Following one link at a time for a whole batch overlaps the
//! misses.

use crate::api::ApplyEntry;
use crate::kv::basic::CommandView;
use crate::kv::codec::AnyCommandView;
use crate::kv::order::{address, hash_of};
use crate::prefetch::prefetch;

use super::{Table, place};

/// The batch size: roughly the number of misses that a processor keeps in flight.
pub(in crate::kv) const PREFETCH_BATCH: usize = 16;

/// Brings the records that these entries will change into the processor's cache. Changes nothing.
pub(in crate::kv) fn prefetch_keys(groups: &[Table], entries: &[ApplyEntry<'_>]) {
    entries.iter().for_each(|entry| prefetch(&groups[entry.slot as usize]));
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

/// The command's key, if the command is cheap enough for the lookup to dominate.
fn key_of(payload: &[u8]) -> Option<&[u8]> {
    match AnyCommandView::decode_timed(payload).ok()?.1 {
        AnyCommandView::Basic(CommandView::Set { key, .. } | CommandView::Increment { key, .. })
        | AnyCommandView::SetFor { key, .. }
        | AnyCommandView::Expire { key, .. } => Some(key),
        _ => None,
    }
}
