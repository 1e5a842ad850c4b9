//! CRC-32C for the log.
//!
//! Most records are short, and for them a general implementation spends more on setup (alignment, choosing a
//! kernel) than on the checksum. Here they take one instruction per eight bytes, from a few hundred bytes on in three
//! interleaved streams. Long inputs go to the `crc32c` crate.

use crate::crc_combine::CrcCombiner;

/// The length from which interleaving three streams pays off.
#[cfg(target_arch = "x86_64")]
const MEDIUM_BYTES: usize = 256;
/// The length from which that crate's setup pays off.
const LONG_BYTES: usize = 1536;

/// Continues the CRC-32C `crc`, which is 0 at the beginning. Faster than a general implementation for short
/// inputs.
#[inline]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    #[cfg(feature = "mutants")]
    CHECKSUMMED_BYTES.set(CHECKSUMMED_BYTES.get() + bytes.len() as u64);
    #[cfg(target_arch = "x86_64")]
    if bytes.len() < LONG_BYTES && std::arch::is_x86_feature_detected!("sse4.2") {
        if bytes.len() >= MEDIUM_BYTES && std::arch::is_x86_feature_detected!("pclmulqdq") {
            // SAFETY: the checks above confirmed that the processor supports the required instructions.
            return unsafe { medium(crc, bytes) };
        }
        // SAFETY: the check above confirmed that the processor supports the required instructions.
        return unsafe { short(crc, bytes) };
    }
    crc32c::crc32c_append(crc, bytes)
}

/// The checksum of `bytes`.
#[inline]
pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

/// The CRC-32C of a payload, from which the checksums of its record and its frames follow without another pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum {
    crc: u32,
    combiner: CrcCombiner,
    bytes: usize,
}

impl Checksum {
    /// Reads the payload.
    pub fn of(payload: &[u8]) -> Checksum {
        Checksum { crc: crc32c(payload), combiner: CrcCombiner::new(payload.len()), bytes: payload.len() }
    }

    /// The same as [`crc32c_append`] with the payload.
    pub fn append_to(self, crc: u32) -> u32 {
        self.combiner.join(crc, self.crc)
    }

    /// The payload's length.
    pub fn bytes(self) -> usize {
        self.bytes
    }
}

#[cfg(feature = "mutants")]
thread_local! {
    static CHECKSUMMED_BYTES: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// For tests: how many bytes this thread has passed to [`crc32c_append`].
#[cfg(feature = "mutants")]
pub fn checksummed_bytes() -> u64 {
    CHECKSUMMED_BYTES.get()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn short(crc: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64};
    let (words, rest) = bytes.as_chunks::<8>();
    let mut state = u64::from(!crc);
    for word in words {
        state = _mm_crc32_u64(state, u64::from_le_bytes(*word));
    }
    // The instruction leaves the upper half zero.
    let mut state = state as u32;
    let (halves, rest) = rest.as_chunks::<4>();
    if let Some(half) = halves.first() {
        state = _mm_crc32_u32(state, u32::from_le_bytes(*half));
    }
    for byte in rest {
        state = _mm_crc32_u8(state, *byte);
    }
    !state
}

/// An instruction takes three cycles, and one can begin in each. A carry-less product shifts each stream past the later ones.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2,pclmulqdq")]
fn medium(crc: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64};
    static FACTORS: [u32; LONG_BYTES / 12] = crate::crc_combine::word_factors();
    let (words, third) = (bytes.as_chunks::<8>().0, bytes.len() / 24);
    let mut states = [u64::from(!crc), 0, 0];
    for ((a, b), c) in words[..third].iter().zip(&words[third..]).zip(&words[2 * third..]) {
        states[0] = _mm_crc32_u64(states[0], u64::from_le_bytes(*a));
        states[1] = _mm_crc32_u64(states[1], u64::from_le_bytes(*b));
        states[2] = _mm_crc32_u64(states[2], u64::from_le_bytes(*c));
    }
    let shift = |state: u64, words: usize| {
        let factor = _mm_cvtsi64_si128(FACTORS[words - 1].into());
        _mm_cvtsi128_si64(_mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(state as i64), factor)) as u64
    };
    let state = _mm_crc32_u64(0, shift(states[0], 2 * third) ^ shift(states[1], third)) ^ states[2];
    short(!(state as u32), &bytes[24 * third..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_reference_crate_at_all_lengths() {
        let bytes: Vec<u8> = (0..4 * LONG_BYTES).map(|n| (n * 131 % 251) as u8).collect();
        assert_eq!(crc32c(b"123456789"), 0xe306_9283, "the check value of CRC-32C");
        for len in (0..=LONG_BYTES + 1).chain([bytes.len()]) {
            for at in [0, 1, 3, 7, 8] {
                let piece = &bytes[at.min(bytes.len() - len)..][..len];
                assert_eq!(crc32c_append(77, piece), crc32c::crc32c_append(77, piece), "{len} bytes at {at}");
            }
        }
    }
}
