//! Key hashes, and the stable order that views and scans follow.

use xxhash_rust::xxh3::xxh3_64;

/// This must be the same on every machine, because it determines the order in snapshots.
#[inline]
pub(super) fn hash_of(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// A key's *order*: its sort position in views and scans.
///
/// It uses hash bits that a chunk ignores. A chunk uses the top seven bits, and the low bits for the bucket.
#[inline]
pub(super) fn order_of(key: &[u8]) -> u32 {
    order(hash_of(key))
}

#[inline]
pub(super) fn order(hash: u64) -> u32 {
    address(hash).reverse_bits()
}

#[inline]
pub(super) fn address(hash: u64) -> u32 {
    (hash >> 25) as u32
}
