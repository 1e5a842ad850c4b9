//! The byte cursor of this crate and all above it.

/// Reads little-endian fields from the front of a slice. If the input is too short, a method returns `None` and consumes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader(bytes)
    }

    #[inline]
    pub fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (field, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(field)
    }

    #[inline]
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.first_chunk().copied()
    }

    #[inline]
    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    #[inline]
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    #[inline]
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads `N` numbers of one type, such as `u64::from_le_bytes` decodes.
    #[inline]
    pub fn numbers<T, const WIDTH: usize, const N: usize>(
        &mut self,
        decode: impl Fn([u8; WIDTH]) -> T,
    ) -> Option<[T; N]> {
        Some(self.bytes(WIDTH * N)?.as_chunks().0.first_chunk()?.map(decode))
    }

    /// Reads a length (u32) and that many bytes.
    #[inline]
    pub fn prefixed(&mut self) -> Option<&'a [u8]> {
        let mut ahead = self.clone();
        let len = ahead.u32()?;
        ahead.bytes(len as usize).inspect(|_| *self = ahead)
    }

    /// The remaining bytes, without consuming them.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// The number of bytes remaining.
    #[inline]
    pub fn left(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_read_consumes_nothing() {
        let mut reader = Reader::new(&[1, 0, 0, 0, 7, 2, 0, 0, 0, 9]);
        assert_eq!(reader.prefixed(), Some(&[7][..]));
        assert_eq!((reader.prefixed(), reader.u64(), reader.bytes(usize::MAX)), (None, None, None));
        assert_eq!((reader.numbers(u16::from_le_bytes), reader.rest()), (Some([2, 0]), &[9][..]));
    }
}
