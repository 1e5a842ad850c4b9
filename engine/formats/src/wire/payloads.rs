//! Large payloads, which a node checksums once and does not copy into its frames. The bytes on the wire are the same as if it did.

use std::sync::Arc;

use logdrive_wal::{Checksum, crc32c_append};

/// From this size on, a payload is large. Below it, copying and checksumming cost less than avoiding them.
#[doc(hidden)]
pub const LARGE_PAYLOAD_BYTES: usize = 4 << 10;

/// A large payload with its checksum, held by the entry cache and by the frames that carry it. It never changes while it is shared.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct SharedPayload(Arc<Contents>);

#[derive(Debug)]
struct Contents {
    bytes: Vec<u8>,
    checksum: Checksum,
}

impl SharedPayload {
    /// Copies `payload`, whose checksum is given, into a buffer of `capacity` bytes.
    pub fn new(capacity: usize, payload: &[u8], checksum: Checksum) -> SharedPayload {
        let mut bytes = Vec::with_capacity(capacity);
        bytes.extend_from_slice(payload);
        SharedPayload(Arc::new(Contents { bytes, checksum }))
    }

    /// Reuses the buffer for another payload. `None` if a frame still holds it.
    pub fn refill(mut self, payload: &[u8], checksum: Checksum) -> Option<SharedPayload> {
        let contents = Arc::get_mut(&mut self.0)?;
        contents.bytes.clear();
        contents.bytes.extend_from_slice(payload);
        contents.checksum = checksum;
        Some(self)
    }

    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    pub fn capacity(&self) -> usize {
        self.0.bytes.capacity()
    }
}

/// A payload that is sent as if it stood before offset `at` of a buffer. A buffer's splices are listed in the order of sending.
#[derive(Debug)]
#[doc(hidden)]
pub struct Splice {
    pub at: usize,
    pub payload: SharedPayload,
}

/// The CRC of `bytes` from `start` on, with its splices. It reads none of their payloads.
pub(super) fn spliced_crc(bytes: &[u8], start: usize, splices: &[Splice]) -> u32 {
    let (mut crc, mut summed) = (0, start);
    for Splice { at, payload } in splices {
        crc = payload.0.checksum.append_to(crc32c_append(crc, &bytes[summed..*at]));
        summed = *at;
    }
    crc32c_append(crc, &bytes[summed..])
}

/// Appends a frame to `out`, by a swap of buffers if possible. Its payloads are copied, unless `out` has a list of splices too.
pub(super) fn move_frame(
    (frame, splices): (&mut Vec<u8>, &mut Vec<Splice>),
    out: &mut Vec<u8>,
    out_splices: Option<&mut Vec<Splice>>,
) {
    let mut copied = 0;
    if let Some(out_splices) = out_splices {
        out_splices.extend(splices.drain(..).map(|splice| Splice { at: out.len() + splice.at, ..splice }));
    }
    for Splice { at, payload } in splices {
        out.extend_from_slice(&frame[copied..*at]);
        out.extend_from_slice(payload.bytes());
        copied = *at;
    }
    if out.is_empty() {
        std::mem::swap(out, frame);
    } else {
        out.extend_from_slice(&frame[copied..]);
    }
}

/// The checksums of the large payloads in the frame that was parsed last. Verifying the frame computes them, and the log reuses them.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct PayloadChecksums {
    /// By the payload's address, ascending.
    by_address: Vec<(usize, Checksum)>,
}

impl PayloadChecksums {
    /// The checksum of a large payload that is borrowed from that frame.
    #[inline]
    pub fn of(&self, payload: &[u8]) -> Option<Checksum> {
        let found = self.by_address.binary_search_by_key(&payload.as_ptr().addr(), |(address, _)| *address);
        Some(self.by_address[found.ok()?].1).filter(|checksum| checksum.bytes() == payload.len())
    }

    pub(super) fn clear(&mut self) {
        self.by_address.clear();
    }

    /// The CRC of `bytes`, in which payloads of the given lengths follow each other from `start` on.
    pub(super) fn crc(&mut self, bytes: &[u8], start: usize, lengths: impl Iterator<Item = usize>) -> u32 {
        let (mut crc, mut summed, mut at) = (0, 0, start);
        for len in lengths {
            if len >= LARGE_PAYLOAD_BYTES {
                let payload = &bytes[at..at + len];
                let checksum = Checksum::of(payload);
                self.by_address.push((payload.as_ptr().addr(), checksum));
                crc = checksum.append_to(crc32c_append(crc, &bytes[summed..at]));
                summed = at + len;
            }
            at += len;
        }
        crc32c_append(crc, &bytes[summed..])
    }
}

#[cfg(test)]
#[path = "payloads_tests.rs"]
mod tests;
