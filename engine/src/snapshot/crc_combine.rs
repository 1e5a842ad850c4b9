//! Computes the CRC-32C of a concatenation from the CRCs of its pieces. This avoids a pass over each chunk
//! when it fills, and avoids reading bytes twice when two checksums cover them.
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

/// Combines checksums for a second piece of a fixed length.
#[derive(Clone, Copy, Debug)]
pub(super) struct CrcCombiner {
    /// The factor for the first piece's checksum.
    factor: u32,
}

impl CrcCombiner {
    /// Prepares for a second piece of length `bytes`.
    pub(super) fn new(bytes: usize) -> CrcCombiner {
        let (mut bytes, mut power, mut factor) = (bytes, BYTE, ONE);
        while bytes > 0 {
            if bytes & 1 == 1 {
                factor = multiply(factor, power);
            }
            power = multiply(power, power);
            bytes >>= 1;
        }
        CrcCombiner { factor }
    }

    /// The checksum of the concatenation.
    pub(super) fn join(self, front: u32, back: u32) -> u32 {
        multiply(self.factor, front) ^ back
    }
}

fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        if a & ONE != 0 {
            product ^= b;
        }
        a <<= 1;
        b = if b & 1 == 1 { (b >> 1) ^ POLYNOMIAL } else { b >> 1 };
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
}
