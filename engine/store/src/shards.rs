//! Rows in memory are divided by their group. A group has one call at a time, so two threads rarely want the same lock. Ordered
//! rows go by their space, which many ranges may have in common. So readers share the lock, and the buffer divides a shard further.

use std::ops::Range;
use std::sync::{LazyLock, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::keys::{group_of, group_prefix};
use crate::options::processors;

/// The number of shards. The first has the rows without a group.
static COUNT: LazyLock<usize> = LazyLock::new(|| 1 + (4 * processors()).clamp(8, 256));

/// A lock with cache lines of its own.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct Padded<T>(pub(crate) Mutex<T>);

#[derive(Default)]
#[repr(align(128))]
struct Shard<T>(RwLock<T>);

/// One value for each shard.
pub(crate) struct Shards<T>(Box<[Shard<T>]>);

impl<T: Default> Default for Shards<T> {
    fn default() -> Shards<T> {
        Shards(all().map(|_| Shard::default()).collect())
    }
}

impl<T> Shards<T> {
    pub(crate) fn lock(&self, shard: usize) -> RwLockWriteGuard<'_, T> {
        self.0[shard].0.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn read(&self, shard: usize) -> RwLockReadGuard<'_, T> {
        self.0[shard].0.read().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn all() -> Range<usize> {
    0..*COUNT
}

pub(crate) fn of_key(key: &[u8]) -> usize {
    // Consecutive ids spread evenly, and so do those that differ only in their high bits.
    let spread = |id: u64| (u128::from(id.wrapping_mul(0x9E37_79B9_7F4A_7C15)) * (*COUNT as u128 - 1)) >> 64;
    group_of(key).map_or(0, |group| 1 + spread(group.0) as usize)
}

/// The shards that may have keys in a range.
pub(crate) fn of_range(keys: &Range<Vec<u8>>) -> Range<usize> {
    match group_prefix(&keys.start).is_some_and(|prefix| keys.end.starts_with(prefix)) {
        true => of_key(&keys.start)..of_key(&keys.start) + 1,
        false => all(),
    }
}
