//! The limit on the size of a collection, and the collections that are close to it.
//!
//! From feature level 7, each entry says which limit it is subject to. So replicas agree whatever their own settings are, and a new
//! setting changes no entry in the log. A collection above the limit still loads and shrinks.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::object::Value;
use super::operations::limits::OBJECT_BYTES_MAX;
use super::reply::Failure;

/// The limits that an entry can carry are the powers of two in this range. The items of a larger pack would not fit a `u32`.
pub const COLLECTION_LIMITS: RangeInclusive<u64> = 1 << 20..=1 << 32;

/// The maximum overhead per item.
const ITEM_OVERHEAD_BYTES: usize = 16;

/// The binary logarithm of an entry's limit. Without one, that is [`OBJECT_BYTES_MAX`].
#[derive(Clone, Copy, Default)]
pub(super) struct SizeLimit(pub(super) Option<u8>);

impl SizeLimit {
    /// The highest limit up to `bytes`, or else the lowest.
    pub(super) fn log2(bytes: u64) -> u8 {
        bytes.clamp(*COLLECTION_LIMITS.start(), *COLLECTION_LIMITS.end()).ilog2() as u8
    }

    #[inline]
    pub(super) fn bytes(self) -> usize {
        self.0.map_or(OBJECT_BYTES_MAX, |log2| 1 << log2)
    }

    /// XADD stops at this size, so that a full stream can still be delivered.
    pub(super) fn adding_bytes(self) -> usize {
        self.bytes() - self.bytes() / 16
    }

    /// XREADGROUP stops at this size, so that new consumers can still claim what is pending.
    pub(super) fn delivering_bytes(self) -> usize {
        self.bytes() - self.bytes() / 64
    }

    /// What a command gets at the limit. `fixed` is the failure of an entry that carries none.
    pub(super) fn failure(self, fixed: Failure) -> Failure {
        if self.0.is_some() { Failure::CollectionFull } else { fixed }
    }

    pub(super) fn check(self, bytes: usize) -> Result<(), Failure> {
        if bytes > self.bytes() { Err(self.failure(Failure::KeyFull)) } else { Ok(()) }
    }

    /// Checks that the collection has room for `items` more items totalling `bytes`.
    pub(super) fn check_room(self, value: &Value, items: usize, bytes: usize) -> Result<(), Failure> {
        self.check(value.pack().bytes() + items * ITEM_OVERHEAD_BYTES + bytes)
    }

    /// The same for a command that may only replace items. Without a limit in the entry, it needs room for them all the same.
    pub(super) fn room(self, value: &Value, items: usize, bytes: usize) -> Result<Room, Failure> {
        match self.check_room(value, items, bytes) {
            Err(failure) if self.0.is_none() => Err(failure),
            checked => Ok(Room(checked)),
        }
    }

    /// Checks the result of combining sets. It is built at once, so a higher limit does not apply.
    pub(super) fn check_combined(self, bytes: usize) -> Result<(), Failure> {
        if bytes > OBJECT_BYTES_MAX { Err(Failure::KeyFull) } else { self.check(bytes) }
    }
}

/// Whether a collection may grow by what a command carries.
#[must_use]
pub(super) struct Room(Result<(), Failure>);

impl Room {
    /// Fails if there is none, and the command adds an item or makes one longer.
    #[inline]
    pub(super) fn check(self, grows: impl FnOnce() -> bool) -> Result<(), Failure> {
        self.0.or_else(|failure| if grows() { Err(failure) } else { Ok(()) })
    }
}

/// A collection that has more than three quarters of its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NearlyFull {
    /// The hash slot of its key.
    pub slot: u16,
    /// Its packed size.
    pub bytes: u64,
    /// The limit of its last write.
    pub bytes_max: u64,
}

struct Gauge {
    slot: u16,
    bytes: AtomicU64,
    bytes_max: u64,
}

/// Only reports read this.
static GAUGES: Mutex<Vec<Weak<Gauge>>> = Mutex::new(Vec::new());

/// The fullest such collection of each group in this process, among those that were written since the group was loaded.
pub fn nearly_full() -> Vec<NearlyFull> {
    let gauges = GAUGES.lock().unwrap_or_else(PoisonError::into_inner);
    let read = |it: Arc<Gauge>| NearlyFull {
        slot: it.slot,
        bytes: it.bytes.load(Ordering::Relaxed),
        bytes_max: it.bytes_max,
    };
    gauges.iter().filter_map(Weak::upgrade).map(read).collect()
}

/// The key that a group reports in [`nearly_full`], until this is dropped.
#[derive(Default)]
pub(super) struct Fullest(Option<Box<(Vec<u8>, Arc<Gauge>)>>);

impl Fullest {
    /// Call this with the size of a collection that a command has used.
    #[inline]
    pub(super) fn note(&mut self, key: &[u8], bytes: usize, limit: SizeLimit) {
        if is_near(bytes as u64, limit.bytes() as u64) {
            self.note_near(key, bytes as u64, limit.bytes() as u64);
        }
    }

    #[cold]
    fn note_near(&mut self, key: &[u8], bytes: u64, bytes_max: u64) {
        if let Some((known, gauge)) = self.0.as_deref()
            && gauge.bytes_max == bytes_max
            && (known == key || gauge.bytes.load(Ordering::Relaxed) >= bytes)
        {
            return;
        }
        let gauge = Arc::new(Gauge { slot: super::slots::slot_of(key), bytes: bytes.into(), bytes_max });
        let mut gauges = GAUGES.lock().unwrap_or_else(PoisonError::into_inner);
        gauges.retain(|gauge| gauge.strong_count() > 0);
        gauges.push(Arc::downgrade(&gauge));
        self.0 = Some(Box::new((key.to_vec(), gauge)));
    }

    #[inline]
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.0.as_deref().map(|(key, _)| &key[..])
    }

    /// Call this after entries, with the size that the key has by then and the limit of the last.
    pub(super) fn review(&mut self, bytes: u64, limit: SizeLimit) {
        self.0 = self.0.take().filter(|known| {
            known.1.bytes.store(bytes, Ordering::Relaxed);
            is_near(bytes, if limit.0.is_some() { limit.bytes() as u64 } else { known.1.bytes_max })
        });
    }
}

fn is_near(bytes: u64, bytes_max: u64) -> bool {
    bytes > bytes_max / 4 * 3
}
