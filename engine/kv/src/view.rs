//! A frozen group, serialised incrementally.
//!
//! Version 1 (since 251487c) is written for a group that has never applied a timestamp:
//!
//! ```text
//! header    magic "LDKV", version (u32), number of keys (u64)
//! records   key length (u32), value length (u32), key, value; ascending by (order, key), no key twice
//! trailer   digest (u64)
//! ```
//!
//! Version 2 (since ef663d2, feature level 2) adds the clock and key expiry:
//!
//! ```text
//! header    magic "LDKV", version (u32), number of keys (u64), which may count expired ones
//! clock     (u64)
//! records   as above; if bit 31 of the key length is set, the expiry time (u64) precedes the key
//! end       eight bytes of 0xff
//! trailer   digest (u64)
//! ```
//!
//! Version 3 (since 1832d61, feature level 3) is written for a group that has ever held a collection. It
//! extends version 2 with a second record type, marked by bit 30 of the key length:
//!
//! ```text
//! object    key length (u32), kind (u32: 1 hash, 2 set, 3 list, 4 sorted set, 5 stream), optional expiry time, key,
//!           index of the last entry that changed it (u64), number of items (u64), items as in `pack.rs`
//! ```
//!
//! In a hash or set, an item's name is its order (u32, big-endian) followed by the field or member. In a
//! sorted set, it is the score, as eight bytes that sort numerically, followed by the member. These items are
//! sorted by name. List items have empty names and keep their list order. Streams exist from feature
//! level 6, and `stream.rs` describes their items.
//!
//! Version 4 (feature level 5) is written for a group that was part of a split. The digest covers its slots:
//!
//! ```text
//! header    magic "LDKV", version (u32), first slot (u16), end of the slots (u16), next group (u32) or 0
//! state     in version 1, 2 or 3, with its own header
//! ```
//!
//! Version 5 (since 5ad0fa5, feature level 6) is written for a group whose clock was corrected. The clock and the expiry times in its
//! state are ahead of the time of day by the offset, which the digest covers:
//!
//! ```text
//! header    magic "LDKV", version (u32), offset (u64), which is not 0
//! state     in version 2, 3 or 4, with its own header
//! ```
//!
//! Version 6 (feature level 6) is written for a group with [watched keys](super::watches). It comes after the headers of versions 5 and
//! 4, if there are any. It was first written by commit a84ddc93. The digest covers the marks:
//!
//! ```text
//! header    magic "LDKV", version (u32), number of marks (u64): 1 to 65,536
//! marks     the clock at the last WATCH (u64), the key's XXH3 hash (u64), stamp (u64), slot (u16); ascending by the first two
//! state     in version 1, 2 or 3, with its own header
//! ```
//!
//! Other integers are little-endian, and times are milliseconds since 1970. A key's order is bits 25 to 56 of
//! its XXH3 hash, reversed. It is the same on every machine, so equal states give equal bytes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use logdrive_api::{DigestHash, GroupClock};

use super::digest::clock_digest;
use super::expiry::NEVER;
use super::record::{Content, ObjectDigest, RECORD_HEADER_BYTES, Record};
use super::slots::Ownership;
use super::table::{AHEAD, Overlay, Table};
use super::undo::Undo;
use super::watches::Watches;

pub(super) const MAGIC: [u8; 4] = *b"LDKV";
pub(super) const VERSION_UNTIMED: u32 = 1;
pub(super) const VERSION_TIMED: u32 = 2;
pub(super) const VERSION: u32 = 3;
pub(super) const VERSION_SPLIT: u32 = 4;
pub(super) const VERSION_CORRECTED: u32 = 5;
pub(super) const VERSION_WATCHED: u32 = 6;
pub(super) const HEADER_BYTES: usize = 16;
pub(super) const CLOCK_BYTES: usize = 8;
/// The key length bit that marks an expiring key.
pub(super) const HAS_EXPIRY: u32 = 1 << 31;
/// The key length bit that marks a collection.
pub(super) const IS_OBJECT: u32 = 1 << 30;
/// The marker after the last record, in version 2 and later.
pub(super) const END_OF_RECORDS: [u8; RECORD_HEADER_BYTES] = [0xff; RECORD_HEADER_BYTES];
pub(super) const TRAILER_BYTES: usize = 8;

/// A larger collection is written in pieces, so that other work can run in between.
const WHOLE_BYTES_MAX: usize = 64 << 10;

/// One past the highest order.
const END: u64 = 1 << 32;

/// The charge to a part's budget for examining a record without writing it.
const VISIT_COST_BYTES: usize = 16;

/// A point-in-time view of one group of a [`KvMachine`](super::KvMachine).
///
/// Equal states serialise to equal bytes on every machine. A part exceeds the requested size only if a single
/// key and value do, or the marks of watched keys. It may be empty if many keys were added after the freeze.
pub struct KvView {
    pub(super) slot: u32,
    pub(super) overlay: Rc<RefCell<Overlay>>,
    begun: bool,
    keys: u64,
    hash: DigestHash,
    digest: u64,
    /// Keys with the same order, one of them large. They are finished before any others.
    unfinished: VecDeque<Unfinished>,
}

/// A copy of a record that is being written in pieces.
struct Unfinished {
    record: Record,
    /// The next piece, and the digest of those before; `None` before the first.
    pieces: Option<(usize, ObjectDigest)>,
}

impl KvView {
    pub(super) fn new(slot: u32, overlay: Rc<RefCell<Overlay>>) -> KvView {
        let hash = DigestHash::wanted();
        KvView { slot, overlay, begun: false, keys: 0, hash, digest: 0, unfinished: VecDeque::new() }
    }

    /// Appends the next part and returns true if it was the last. `table` is the group's current table.
    pub(super) fn write(&mut self, table: &Table, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        let overlay = Rc::clone(&self.overlay);
        let mut overlay = overlay.borrow_mut();
        let detached = overlay.detached.clone();
        let table = detached.as_deref().unwrap_or(table);
        let start = out.len();
        if !self.begun {
            self.begun = true;
            put_clock_offset(overlay.clock, out);
            if let Some(ownership) = overlay.ownership {
                out.extend_from_slice(&MAGIC);
                out.extend_from_slice(&VERSION_SPLIT.to_le_bytes());
                out.extend_from_slice(&ownership.encode());
            }
            let watches = std::mem::take(&mut overlay.watches);
            put_watches(&watches, out);
            let version = match (overlay.is_typed, overlay.is_timed) {
                (true, _) => VERSION,
                (false, true) => VERSION_TIMED,
                (false, false) => VERSION_UNTIMED,
            };
            out.extend_from_slice(&MAGIC);
            out.extend_from_slice(&version.to_le_bytes());
            out.extend_from_slice(&overlay.keys.to_le_bytes());
            if overlay.is_timed {
                out.extend_from_slice(&overlay.clock.now().to_le_bytes());
                self.digest = clock_digest(overlay.clock);
            }
            self.digest = self.digest.wrapping_add(watches.digest());
        }
        let mut looked = 0;
        if !self.put_unfinished(start + bytes_max, out) {
            return false;
        }
        while overlay.next < END {
            let (chunk, end, range) = table.range_from(overlay.next as u32);
            let left = bytes_max.saturating_sub(out.len() - start);
            let end = end.min(overlay.end_for(left, table.chunk_bytes(chunk), range));
            let records = overlay.unwritten(chunk, end);
            looked += chunk.len().saturating_sub(records.len());
            let next = self.put(&records, &overlay.undo, start..start + bytes_max, out).unwrap_or(end);
            overlay.advance(next);
            if !self.put_unfinished(start + bytes_max, out) {
                return false;
            }
            if next < end || out.len() - start + looked * VISIT_COST_BYTES >= bytes_max {
                break;
            }
        }
        if overlay.next < END {
            return false;
        }
        if overlay.is_timed {
            out.extend_from_slice(&END_OF_RECORDS);
        }
        let is_complete = self.keys == overlay.keys || (overlay.is_timed && self.keys < overlay.keys);
        assert!(is_complete, "a view writes what was there when it was frozen");
        let digest = self.digest.wrapping_add(overlay.ownership.map_or(0, Ownership::digest));
        out.extend_from_slice(&digest.to_le_bytes());
        true
    }

    /// Appends records until `out` reaches the end of `part`, and at least one if it is still at its start. Returns the
    /// order of the first record left over.
    fn put(
        &mut self,
        records: &[&Record],
        undo: &Undo,
        part: Range<usize>,
        out: &mut Vec<u8>,
    ) -> Option<u64> {
        let (Range { start, end: len_max }, mut at) = (part, 0);
        // Progress is stored as an order, so the rare keys that share one must be written together.
        for same in records.chunk_by(|a, b| a.order() == b.order()) {
            let bytes: usize = same.iter().map(|record| RECORD_HEADER_BYTES + record.len()).sum();
            if out.len() + bytes > len_max && out.len() > start {
                return Some(u64::from(same[0].order()));
            }
            if same.iter().any(|record| record.object().is_some() && record.len() > WHOLE_BYTES_MAX) {
                let unfinished =
                    |record: &&Record| Unfinished { record: undo.restore(record).into_owned(), pieces: None };
                self.unfinished.extend(same.iter().map(unfinished));
                return Some(u64::from(same[0].order()) + 1);
            }
            for record in same {
                at += 1;
                if let Some(next) = records.get(at + AHEAD) {
                    next.prefetch();
                }
                let record = undo.restore(record);
                put_head(&record, out);
                if let Some(object) = record.object() {
                    object.value.pack().pieces().for_each(|piece| out.extend_from_slice(piece));
                }
                self.keys += 1;
                self.digest = self.digest.wrapping_add(record.digest(self.hash));
            }
        }
        None
    }

    /// Continues the unfinished keys until `out` reaches `len_max`. Returns true if all are written.
    fn put_unfinished(&mut self, len_max: usize, out: &mut Vec<u8>) -> bool {
        while let Some(Unfinished { record, pieces }) = self.unfinished.front_mut() {
            let digest = match record.object() {
                None => {
                    put_head(record, out);
                    record.digest(self.hash)
                }
                Some(object) => {
                    let (next, digest) = pieces.get_or_insert_with(|| {
                        put_head(record, out);
                        (0, ObjectDigest::new(object))
                    });
                    while let Some(piece) = object.value.pack().piece(*next) {
                        if out.len() >= len_max {
                            return false;
                        }
                        out.extend_from_slice(piece);
                        digest.add(piece);
                        *next += 1;
                    }
                    digest.end()
                }
            };
            self.keys += 1;
            self.digest = self.digest.wrapping_add(digest);
            self.unfinished.pop_front();
        }
        true
    }
}

/// Writes a record, excluding a collection's items.
pub(super) fn put_head(record: &Record, out: &mut Vec<u8>) {
    let (key, end) = (record.key(), record.end());
    let ends = if end == NEVER { 0 } else { HAS_EXPIRY };
    let (flag, second) = match record.content() {
        Content::String(value) => (0, value.len() as u32),
        Content::Object(object) => (IS_OBJECT, object.value.kind() as u32),
    };
    out.extend_from_slice(&(key.len() as u32 | ends | flag).to_le_bytes());
    out.extend_from_slice(&second.to_le_bytes());
    if end != NEVER {
        out.extend_from_slice(&end.to_le_bytes());
    }
    out.extend_from_slice(key);
    match record.content() {
        Content::String(value) => out.extend_from_slice(value),
        Content::Object(object) => {
            out.extend_from_slice(&object.changed.to_le_bytes());
            out.extend_from_slice(&(object.value.pack().len() as u64).to_le_bytes());
        }
    }
}

/// Appends the header and the marks of version 6, if there are any.
pub(super) fn put_watches(watches: &Watches, out: &mut Vec<u8>) {
    if !watches.is_empty() {
        out.extend(
            [&MAGIC[..], &VERSION_WATCHED.to_le_bytes(), &(watches.len() as u64).to_le_bytes()].concat(),
        );
        watches.iter().for_each(|mark| out.extend(mark.encode()));
    }
}

/// Appends the header of version 5, if the clock needs it.
pub(super) fn put_clock_offset(clock: GroupClock, out: &mut Vec<u8>) {
    if clock.offset() > 0 {
        out.extend([&MAGIC[..], &VERSION_CORRECTED.to_le_bytes(), &clock.offset().to_le_bytes()].concat());
    }
}
