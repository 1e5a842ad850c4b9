//! Prefetches the records for a run of commands or queries.
//!
//! A lookup is a chain of cache misses: the table, the chunk, its control bytes, the bucket and the key. Commands run one by one would
//! wait for each miss in turn. Here each batch of commands follows one link at a time, while earlier batches execute.

use logdrive_api::ApplyEntry;
use logdrive_api::prefetch::prefetch;

use crate::basic::{CommandView, QueryView};
use crate::codec::AnyCommandView;
use crate::order::{bucket_hash, hash_of, order};
use crate::query::AnyQueryView;
use crate::record::Record;
use crate::table::{Chunk, Table};

/// The batch size: roughly the number of misses that a processor keeps in flight.
pub(crate) const PREFETCH_BATCH: usize = 12;
/// The first stage is this many batches ahead of execution.
const LEAD: usize = 4;

/// A command or a query.
pub(crate) trait Lookup {
    fn slot(&self) -> usize;
    /// Its key, if it is cheap enough for the lookup to dominate.
    fn key(&self) -> Option<&[u8]>;
}

/// The key hashes of the batches under way. It holds no references, because the tables change in between.
#[derive(Default)]
pub(crate) struct Prefetcher {
    hashes: [[Option<u64>; PREFETCH_BATCH]; LEAD],
}

impl Prefetcher {
    /// Call it before executing each batch of `entries`, in order. Changes nothing in the tables.
    pub(crate) fn before_batch(&mut self, batch: usize, groups: &[Table], entries: &[ApplyEntry<'_>]) {
        if entries.len() > 1 {
            // The first call catches up.
            let steps = if batch == 0 { 0..LEAD + 1 } else { batch + LEAD..batch + LEAD + 1 };
            steps.for_each(|step| self.advance(step, groups, entries));
        }
    }

    /// Takes all of `lookups` through all stages. They must be few enough to stay in the cache.
    pub(crate) fn all(&mut self, groups: &[Table], lookups: &[impl Lookup]) {
        let steps = lookups.len().div_ceil(PREFETCH_BATCH) + LEAD - 1;
        (0..steps).for_each(|step| self.advance(step, groups, lookups));
    }

    /// Starts the batch `first`, and takes each of the three before it one stage further.
    fn advance(&mut self, first: usize, groups: &[Table], entries: &[impl Lookup]) {
        let behind = |by: usize| {
            let batch = first.checked_sub(by)?;
            Some((batch % LEAD, entries.chunks(PREFETCH_BATCH).nth(batch)?))
        };
        if let Some((_, batch)) = behind(0) {
            batch.iter().for_each(|entry| prefetch(&groups[entry.slot()]));
        }
        if let Some((at, batch)) = behind(1) {
            for (hash, entry) in self.hashes[at].iter_mut().zip(batch) {
                *hash = entry.key().map(hash_of);
                hash.inspect(|hash| prefetch(chunk_of(groups, entry, *hash)));
            }
        }
        if let Some((at, batch)) = behind(2) {
            self.records(at, groups, batch).for_each(prefetch);
        }
        if let Some((at, batch)) = behind(3) {
            self.records(at, groups, batch).for_each(Record::prefetch);
        }
    }

    /// The first record with the hash of each key.
    fn records<'a>(
        &'a self,
        at: usize,
        groups: &'a [Table],
        batch: &'a [impl Lookup],
    ) -> impl Iterator<Item = &'a Record> {
        let first = |(hash, entry): (&Option<u64>, _)| {
            chunk_of(groups, entry, (*hash)?).iter_hash(bucket_hash(order((*hash)?))).next()
        };
        self.hashes[at].iter().zip(batch).filter_map(first)
    }
}

fn chunk_of<'a>(groups: &'a [Table], entry: &impl Lookup, hash: u64) -> &'a Chunk {
    groups[entry.slot()].chunk_with(hash)
}

impl Lookup for ApplyEntry<'_> {
    fn slot(&self) -> usize {
        self.slot as usize
    }

    fn key(&self) -> Option<&[u8]> {
        match AnyCommandView::decode_timed(self.payload).ok()?.1 {
            AnyCommandView::Basic(CommandView::Set { key, .. } | CommandView::Increment { key, .. })
            | AnyCommandView::SetFor { key, .. }
            | AnyCommandView::Expire { key, .. } => Some(key),
            _ => None,
        }
    }
}

impl Lookup for (u32, &[u8]) {
    fn slot(&self) -> usize {
        self.0 as usize
    }

    fn key(&self) -> Option<&[u8]> {
        match AnyQueryView::decode(self.1) {
            Ok(AnyQueryView::Basic(QueryView::Get { key })) => Some(key),
            _ => None,
        }
    }
}
