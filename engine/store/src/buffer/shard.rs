//! One shard of the write buffer.
//!
//! Ranges that were split from one share a shard. So its open batch is divided by key into *stripes*, each with a lock of its own. Their
//! bounds follow the keys of the last batch, and change only while all stripes are empty.

use std::ops::Range;
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};

use crate::batch::{Batch, HashedKey};
use crate::keys::SPACES;
use crate::runs::{self, Run, Runs};

/// A range read searches an open batch of up to this size. A larger one becomes a run.
pub(super) const SEARCHED_ROWS_MAX: usize = 128;
const SEARCHED_BYTES_MAX: usize = 24 << 10;
/// Each load looks for rows in its span, and rarely finds one. So a loaded row pays for comparing this many keys, which saves the runs.
const COMPARISONS_PER_LOADED_ROW: usize = 32;
/// The number of keys that choose the bounds.
const SAMPLED_KEYS: usize = 256;

pub(super) struct Shard {
    /// Its part of the sealed batch. Of two runs with the same key, the later one is newer.
    pub(super) sealed: Vec<Run>,
    /// The first key of each stripe but the first, ascending.
    bounds: Vec<Vec<u8>>,
    stripes: Vec<RwLock<Stripe>>,
}

#[derive(Default)]
#[repr(align(128))]
pub(super) struct Stripe {
    /// The older rows of the open batch, which range reads have needed.
    runs: Runs,
    open: Batch,
    paid_comparisons: usize,
}

impl Default for Shard {
    fn default() -> Shard {
        Shard { sealed: Vec::new(), bounds: Vec::new(), stripes: vec![RwLock::default()] }
    }
}

impl Shard {
    pub(super) fn stripe_of(&self, key: &[u8]) -> usize {
        self.bounds.partition_point(|bound| **bound <= *key)
    }

    pub(super) fn lock(&self, stripe: usize) -> RwLockWriteGuard<'_, Stripe> {
        self.stripes[stripe].write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, key: HashedKey<'_>) -> Option<Option<Vec<u8>>> {
        let stripe = self.stripes[self.stripe_of(key.bytes)].read().unwrap_or_else(PoisonError::into_inner);
        let older = || runs::get(self.sealed.iter().chain(stripe.runs.as_slice()), key);
        stripe.open.get(key).or_else(older).map(|value| value.map(<[u8]>::to_vec))
    }

    /// Appends runs that have all its rows in a range, the older ones of a key first.
    pub(super) fn collect(&self, keys: &Range<Vec<u8>>, out: &mut Vec<Run>) {
        out.extend_from_slice(&self.sealed);
        (self.stripe_of(&keys.start)..=self.stripe_of(&keys.end))
            .for_each(|at| self.lock(at).collect(keys, out));
    }

    /// Ends the open batch, and divides the next into at most `stripes`.
    pub(super) fn seal(&mut self, batch_bytes: usize, stripes: usize) {
        for stripe in &mut self.stripes {
            let stripe = stripe.get_mut().unwrap_or_else(PoisonError::into_inner);
            self.sealed.extend_from_slice(std::mem::take(&mut stripe.runs).as_slice());
            let open = stripe.open.take(batch_bytes);
            self.sealed.extend((!open.is_empty()).then(|| Arc::new(open.trimmed())));
            stripe.paid_comparisons = 0;
        }
        let rows: usize = self.sealed.iter().map(|run| run.len()).sum();
        if stripes > 1 && rows >= SAMPLED_KEYS {
            // Rows come in the order of their hashes.
            let sample = self.sealed.iter().flat_map(|run| run.rows().take(run.len() * SAMPLED_KEYS / rows));
            let mut keys =
                Vec::from_iter(sample.map(|(key, _)| key).filter(|key| key.starts_with(&[SPACES])));
            keys.sort_unstable();
            self.bounds =
                keys.iter().step_by(SAMPLED_KEYS.div_ceil(stripes)).skip(1).map(|key| key.to_vec()).collect();
            self.stripes.resize_with(self.bounds.len() + 1, RwLock::default);
        }
    }
}

impl Stripe {
    /// Returns the memory that this adds.
    pub(super) fn put(&mut self, key: HashedKey<'_>, value: Option<&[u8]>, is_loaded: bool) -> usize {
        let before = self.open.memory_bytes();
        self.open.put_hashed(key, value);
        self.paid_comparisons += usize::from(is_loaded) * COMPARISONS_PER_LOADED_ROW;
        self.open.memory_bytes() - before
    }

    fn collect(&mut self, keys: &Range<Vec<u8>>, out: &mut Vec<Run>) {
        let (is_inside, mut found) = (|key: &[u8]| *keys.start <= *key && *key < *keys.end, Batch::default());
        if self.open.len() <= SEARCHED_ROWS_MAX && self.open.row_bytes() <= SEARCHED_BYTES_MAX {
            self.open.rows().filter(|(key, _)| is_inside(key)).for_each(|(key, value)| found.put(key, value));
        } else if self.paid_comparisons >= self.open.len() && !self.open.rows().any(|(key, _)| is_inside(key))
        {
            self.paid_comparisons -= self.open.len();
        } else {
            self.runs.push(Arc::new(self.open.take(SEARCHED_BYTES_MAX)));
        }
        out.extend_from_slice(self.runs.as_slice());
        out.extend((!found.is_empty()).then(|| Arc::new(found)));
    }
}
