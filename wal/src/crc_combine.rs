//! Computes the CRC-32C of a concatenation from the CRCs of its pieces, so that bytes which several checksums
//! cover are read only once.
//!
//! A CRC is a polynomial remainder over GF(2). Appending bytes multiplies the prefix by a power of x, and
//! addition is XOR, so `crc(front ++ back) = crc(front) * x^(8 * len(back)) + crc(back)`. The initial and
//! final inversions cancel out.

/// The CRC-32C polynomial without its leading term. In this module, the highest bit is the lowest power.
const POLYNOMIAL: u32 = 0x82F6_3B78;
/// The polynomial 1.
const ONE: u32 = 1 << 31;
/// x^8, which shifts by one byte.
const BYTE: u32 = 1 << 23;

/// `SHIFTS[place][digit]` shifts by `digit * 256^place` bytes.
static SHIFTS: [[u32; 256]; size_of::<usize>()] = {
    let mut shifts = [[ONE; 256]; size_of::<usize>()];
    let (mut place, mut unit) = (0, BYTE);
    while place < shifts.len() {
        let mut digit = 1;
        while digit < 256 {
            shifts[place][digit] = multiply(shifts[place][digit - 1], unit);
            digit += 1;
        }
        unit = multiply(shifts[place][255], unit);
        place += 1;
    }
    shifts
};

/// Combines checksums for a second piece of a fixed length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrcCombiner {
    /// The factor for the first piece's checksum.
    factor: u32,
}

impl CrcCombiner {
    /// Prepares for a second piece of length `bytes`.
    pub fn new(bytes: usize) -> CrcCombiner {
        let digits = bytes.to_le_bytes().into_iter().zip(&SHIFTS).filter(|(digit, _)| *digit > 0);
        let factor = digits.map(|(digit, shifts)| shifts[usize::from(digit)]).reduce(multiply);
        CrcCombiner { factor: factor.unwrap_or(ONE) }
    }

    /// The checksum of the concatenation.
    pub fn join(self, front: u32, back: u32) -> u32 {
        multiply(self.factor, front) ^ back
    }
}

/// Element `n` is x^(64n + 31). A carry-less product and its reduction add x^33, so it shifts by `n + 1` words.
#[cfg(target_arch = "x86_64")]
pub(crate) const fn word_factors<const N: usize>() -> [u32; N] {
    let (mut factors, mut n) = ([ONE >> 31; N], 1);
    while n < N {
        factors[n] = multiply(factors[n - 1], SHIFTS[0][8]);
        n += 1;
    }
    factors
}

const fn multiply(a: u32, mut b: u32) -> u32 {
    let (mut product, mut power) = (0, 0);
    // Masks instead of branches: the bits of a checksum cannot be predicted.
    while power < 32 {
        product ^= b & (a << power >> 31).wrapping_neg();
        b = b >> 1 ^ POLYNOMIAL & (b & 1).wrapping_neg();
        power += 1;
    }
    product
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_crc_equals_crc_of_whole() {
        let bytes: Vec<u8> = (0..70_000_u32).map(|n| (n * 131 % 251) as u8).collect();
        for len in [0, 1, 2, 7, 31, 32, 4096, 65_535, 65_536, 70_000] {
            let join = CrcCombiner::new(len);
            for front in [0, 1, 4, 100, 4096] {
                let Some((whole, _)) = bytes.split_at_checked(front + len) else { continue };
                let (front, back) = whole.split_at(front);
                let joined = join.join(crc32c::crc32c(front), crc32c::crc32c(back));
                assert_eq!(joined, crc32c::crc32c(whole), "{} and {len} bytes", front.len());
            }
        }
    }

    #[test]
    fn long_pieces_combine_as_in_reference_crate() {
        for len in [255, 256, 0x01_02_03, (1 << 24) - 1, 1 << 24, (1 << 28) - 1, u32::MAX as usize] {
            let expected = crc32c::crc32c_combine(0xDEAD_BEEF, 77, len);
            assert_eq!(CrcCombiner::new(len).join(0xDEAD_BEEF, 77), expected, "{len} bytes");
        }
    }
}
