//! The bytes that make snapshots large.

use std::ops::Range;
use std::sync::LazyLock;

/// Size of the random pool that filler is taken from, at an offset derived from the state.
const NOISE_BYTES: usize = 1 << 20;

/// Appends part of a state's filler. It depends on the digest, so a file spliced from two states fails to
/// load.
pub(super) fn fill(digest: u64, places: Range<u32>, out: &mut Vec<u8>) {
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut random = logdrive_shard::Random::new(1);
        (0..NOISE_BYTES / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect()
    });
    let mut from = (digest.wrapping_add(places.start.into()) % NOISE_BYTES as u64) as usize;
    let mut left = places.len();
    while left > 0 {
        let piece = &NOISE[from..NOISE_BYTES.min(from + left)];
        out.extend_from_slice(piece);
        (from, left) = (0, left - piece.len());
    }
}
