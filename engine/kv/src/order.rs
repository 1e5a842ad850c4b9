//! Key hashes, and the stable order that views and scans follow.

use xxhash_rust::xxh3::xxh3_64;

/// This must be the same on every machine, because it determines the order in snapshots.
#[inline]
pub(super) fn hash_of(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// A key's *order*: its sort position in views and scans.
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

/// A key's hash within its chunk. Records store their order, so a chunk can grow or split without a cache miss for each key.
///
/// The keys of a chunk differ only in the low bits of the order. Those select the bucket, and the product spreads them to the top
/// seven bits, which a probe compares first.
#[inline]
pub(super) fn bucket_hash(order: u32) -> u64 {
    u64::from(order).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// Gives back the memory of a table that is less than a quarter full. The smallest ones stay, so that one key can come and go for free.
#[inline]
pub(super) fn shrink_if_sparse<T>(table: &mut hashbrown::HashTable<T>, hash: impl Fn(&T) -> u64) {
    if table.allocation_size() > (4 * table.len()).max(8) * (size_of::<T>() + 1) {
        table.shrink_to(table.len() * 3 / 2, hash);
    }
}
