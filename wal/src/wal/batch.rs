//! The batch that is being filled.

use crate::buffer::Buffer;
use crate::crc::Checksum;
use crate::format::{
    BATCH_HEADER_BYTES, Kind, Lsn, RECORD_OVERHEAD_MAX, RecordHeader, digest_append, encode_record_with,
};
use crate::wal::Ticket;

/// How far past its end a batch's buffer is prefetched: a few short records.
const PREFETCH_AHEAD_BYTES: usize = 512;

/// A batch in memory. It is open while it grows, then closed, and gets its header when it is submitted.
pub(crate) struct Batch {
    pub(crate) buffer: Buffer,
    /// Bytes of header and records.
    pub(crate) len: usize,
    /// The size limit in bytes.
    pub(crate) limit: usize,
    /// A long batch lingers until it has this size. 0 for any other.
    pub(crate) wanted_len: usize,
    pub(crate) records: u32,
    /// The number of entries and copies, and how many of them are dead.
    pub(crate) entries: u32,
    pub(crate) dead: u32,
    /// How many of them are copies.
    copies: u32,
    /// Bytes of the live ones.
    pub(crate) live_bytes: u64,
    /// The digest of the record checksums so far.
    pub(crate) digest: u32,
    /// Its position, directly after the previous batch.
    pub(crate) lsn: Lsn,
    pub(crate) ticket: Ticket,
    /// The log's counters before this batch; see [`crate::format::BatchHeader`].
    pub(crate) states: u32,
    pub(crate) replaced: u32,
}

impl Batch {
    pub(crate) fn new(buffer: Buffer, limit: usize, lsn: Lsn, ticket: Ticket) -> Batch {
        let limit = limit.min(buffer.capacity());
        Batch {
            buffer,
            len: BATCH_HEADER_BYTES,
            limit,
            wanted_len: 0,
            records: 0,
            digest: 0,
            lsn,
            ticket,
            states: 0,
            replaced: 0,
            entries: 0,
            dead: 0,
            copies: 0,
            live_bytes: 0,
        }
    }

    /// Whether a record with this payload size fits.
    #[inline]
    pub(crate) fn fits(&self, payload_bytes: usize) -> bool {
        self.len + payload_bytes + RECORD_OVERHEAD_MAX <= self.limit
    }

    /// Appends a record, which must fit, and returns its position.
    #[inline(always)]
    pub(crate) fn put(&mut self, header: &RecordHeader, payload: &[u8], checksum: Option<Checksum>) -> Lsn {
        let lsn = self.lsn.plus(self.len as u64);
        let out = &mut self.buffer.as_mut_slice()[self.len..];
        // The checksum reads the record back, and would wait for each of its cache lines.
        if let Some(ahead) = out.get(PREFETCH_AHEAD_BYTES..PREFETCH_AHEAD_BYTES + 192) {
            ahead.as_chunks::<64>().0.iter().for_each(|line| crate::index::prefetch(&line[0]));
        }
        let (bytes, crc) = encode_record_with(out, lsn, header, payload, checksum);
        self.len += bytes;
        self.digest = digest_append(self.digest, crc);
        self.records += 1;
        if matches!(header.kind, Kind::Entry | Kind::Copy | Kind::Moved) {
            self.entries += 1;
            self.copies += u32::from(header.kind != Kind::Entry);
            self.live_bytes += bytes as u64;
        }
        lsn
    }

    /// The number of entries that the owner has appended.
    pub(crate) fn appended(&self) -> u32 {
        self.entries - self.copies
    }

    /// Bytes on disk.
    pub(crate) fn padded(&self) -> u64 {
        (self.len as u64).next_multiple_of(crate::format::BLOCK)
    }

    pub(crate) fn end(&self) -> Lsn {
        self.lsn.plus(self.padded())
    }

    /// The bytes from a position on, if it lies in this batch.
    pub(crate) fn bytes_at(&self, lsn: Lsn) -> Option<&[u8]> {
        let at = usize::try_from(lsn.0.checked_sub(self.lsn.0)?).ok()?;
        if at >= self.len {
            return None;
        }
        Some(&self.buffer.as_slice()[at..self.len])
    }
}
