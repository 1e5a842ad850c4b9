//! What a group was at one moment, written out piece by piece.
//!
//! ```text
//! header    magic "LDKV", version (u32), number of keys (u64)
//! records   key length (u32), value length (u32), key, value; ascending by (order, key), no key twice
//! trailer   digest (u64)
//! ```
//!
//! That is version 1 (first: 251487c), and still what is written of a group that no entry has brought a time. Version 2 (first: ef663d2), from level 2
//! of a cluster on, has a clock and keys that end:
//!
//! ```text
//! header    magic "LDKV", version (u32), number of keys (u64): about, for some may have ended
//! clock     (u64)
//! records   as above, but if bit 31 of the key length is set, the key's end (u64) comes before the key
//! end       two words of ones
//! trailer   digest (u64)
//! ```
//!
//! Version 3 (first: 1832d61), from level 3 of a cluster on, is written of a group in which a key has held more than a string. It is version 2 with records of another
//! form where bit 30 of the key length is set:
//!
//! ```text
//! object    key length (u32), kind (u32: 1 hash, 2 set, 3 list, 4 sorted set), end if there is one, key,
//!           index of the entry that changed it last (u64), number of items (u64), items as `pack.rs` has them
//! ```
//!
//! The name of an item is the field of a hash or the member of a set, behind its order (u32, big-endian); in a sorted set the member behind its score,
//! as eight bytes that sort like the scores; nothing in a list. Items come in the order of their names, those of a list in its own.
//!
//! Integers are little-endian, times are milliseconds since 1970. The order of a key is a 32-bit number from its XXH3 hash, the bits 25 to 56 reversed: the same on every
//! machine, so that equal states are equal bytes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use super::digest::mix;
use super::expiry::NEVER;
use super::record::{Content, ObjectDigest, Record};
use super::saved::Saved;
use super::table::{Chunk, Table};

pub(super) const MAGIC: [u8; 4] = *b"LDKV";
pub(super) const VERSION_UNTIMED: u32 = 1;
pub(super) const VERSION_TIMED: u32 = 2;
pub(super) const VERSION: u32 = 3;
pub(super) const HEADER_BYTES: usize = 16;
pub(super) const CLOCK_BYTES: usize = 8;
/// The bit of a key's length that says that the key ends.
pub(super) const ENDS: u32 = 1 << 31;
/// The bit of a key's length that says that the key holds more than a string.
pub(super) const IS_OBJECT: u32 = 1 << 30;
/// What follows the last record of version 2.
pub(super) const END_OF_RECORDS: [u8; RECORD_HEADER_BYTES] = [0xff; RECORD_HEADER_BYTES];
pub(super) const RECORD_HEADER_BYTES: usize = 8;
pub(super) const TRAILER_BYTES: usize = 8;

/// More than this of a key is written in pieces: other things are to be done meanwhile.
const WHOLE_BYTES_MAX: usize = 64 << 10;

/// The end of all orders.
const END: u64 = 1 << 32;

/// A chunk is looked through so many times at most.
const PARTS_PER_CHUNK_MAX: u64 = 16;

/// Records are asked for so many places before they are written.
const AHEAD: usize = 6;

/// Records that are asked for before they are put in order.
const PREFETCHED_MAX: usize = 16;

/// What looking at a record that the view does not write costs the part's budget.
const VISIT_COST_BYTES: usize = 16;

/// What a table and a view of it share: how far the view is written, and what changed before it was.
///
/// A view sees the records of the table that were born before it, and the ones saved here: these were born before it too, and were
/// changed or removed since. What is saved is dropped as it is written. So a view makes the table keep at most what it held
/// when it was frozen, and that only if everything is changed before anything is written.
pub(super) struct Overlay {
    /// Records born at this epoch or later are not seen.
    epoch: u32,
    /// Keys at the freeze.
    keys: u64,
    /// The time at the freeze: what had ended is not seen. Nothing of it is written if the group had no times.
    clock: u64,
    version: u32,
    /// All keys of a lower order are written.
    next: u64,
    saved: Saved,
    /// The table, if it is not the group's any more.
    detached: Option<Rc<Table>>,
}

impl Overlay {
    /// Of a table that has just begun another epoch.
    pub(super) fn new(table: &Table) -> Overlay {
        let keys = table.len() as u64;
        Overlay {
            epoch: table.epoch(),
            keys,
            clock: table.clock(),
            version: match (table.is_typed(), table.is_timed()) {
                (true, _) => VERSION,
                (false, true) => VERSION_TIMED,
                (false, false) => VERSION_UNTIMED,
            },
            next: 0,
            saved: Saved::new(keys),
            detached: None,
        }
    }

    fn is_timed(&self) -> bool {
        self.version > VERSION_UNTIMED
    }

    /// Whether it sees the record, written or not.
    fn sees(&self, record: &Record) -> bool {
        record.born() < self.epoch && record.is_there(self.clock)
    }

    /// Whether it sees the record and has not written it yet.
    pub(super) fn awaits(&self, record: &Record) -> bool {
        u64::from(record.order()) >= self.next && self.sees(record)
    }

    pub(super) fn save(&mut self, record: Record) {
        self.saved.push(record);
    }

    pub(super) fn saved_bytes(&self) -> u64 {
        self.saved.bytes()
    }

    pub(super) fn detach(&mut self, table: Rc<Table>) {
        self.detached = Some(table);
    }

    /// The records of a chunk that it sees and has not written, as far as `end`, in their order.
    fn unwritten<'a>(&'a self, chunk: &'a Chunk, end: u64) -> Vec<&'a Record> {
        let is_next =
            |record: &&Record| (self.next..end).contains(&u64::from(record.order())) && self.sees(record);
        let mut records: Vec<&Record> = Vec::with_capacity(2 * PREFETCHED_MAX);
        records.extend(chunk.iter().filter(is_next));
        records.extend(self.saved.range(self.next, end));
        // Each is somewhere else in memory: the first are on their way while they are put in order.
        records.iter().take(PREFETCHED_MAX).for_each(|record| record.prefetch());
        records.sort_unstable_by(|a, b| a.order().cmp(&b.order()).then_with(|| a.key().cmp(b.key())));
        records
    }

    /// How far to go for about so many bytes in a chunk of so many, whose keys are spread over a range of that length: what is not
    /// written now need not be put in order.
    fn end_for(&self, bytes: usize, chunk_bytes: u64, range: u64) -> u64 {
        // Not less than some records, however large they are.
        let bytes = u128::from((bytes as u64).max(chunk_bytes / PARTS_PER_CHUNK_MAX).max(1));
        let part = u128::from(range) * bytes / u128::from(chunk_bytes.max(1));
        self.next + part.clamp(1, u128::from(range)) as u64
    }

    /// All keys of an order below are written.
    fn advance(&mut self, next: u64) {
        self.next = next;
        self.saved.drop_below(next);
    }

    /// What is left of it, for whoever takes it down piece by piece.
    pub(super) fn into_parts(self) -> (Saved, Option<Rc<Table>>) {
        (self.saved, self.detached)
    }
}

/// A group of a [`KvMachine`](super::KvMachine) as it was at one moment.
///
/// Equal states are written as equal bytes, on every machine. A part is longer than it should be only if one key and its value are, and
/// may be empty if many keys were added since.
pub struct KvView {
    pub(super) slot: u32,
    pub(super) overlay: Rc<RefCell<Overlay>>,
    begun: bool,
    keys: u64,
    digest: u64,
    /// Keys of one order, one of which is large: they are written before all others.
    unfinished: VecDeque<Unfinished>,
}

/// A key that is written in pieces, as it was when that began.
struct Unfinished {
    record: Record,
    /// The next piece, and the digest of those before; `None` before the first.
    pieces: Option<(usize, ObjectDigest)>,
}

impl KvView {
    pub(super) fn new(slot: u32, overlay: Rc<RefCell<Overlay>>) -> KvView {
        KvView { slot, overlay, begun: false, keys: 0, digest: 0, unfinished: VecDeque::new() }
    }

    /// Appends the next part; `table` is what the group has now. Whether it was the last.
    pub(super) fn write(&mut self, table: &Table, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        let overlay = Rc::clone(&self.overlay);
        let mut overlay = overlay.borrow_mut();
        let detached = overlay.detached.clone();
        let table = detached.as_deref().unwrap_or(table);
        let start = out.len();
        if !self.begun {
            self.begun = true;
            out.extend_from_slice(&MAGIC);
            out.extend_from_slice(&overlay.version.to_le_bytes());
            out.extend_from_slice(&overlay.keys.to_le_bytes());
            if overlay.is_timed() {
                out.extend_from_slice(&overlay.clock.to_le_bytes());
                self.digest = clock_digest(overlay.clock);
            }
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
            let next = self.put(&records, start + bytes_max, start, out).unwrap_or(end);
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
        if overlay.is_timed() {
            out.extend_from_slice(&END_OF_RECORDS);
        }
        let is_complete = self.keys == overlay.keys || (overlay.is_timed() && self.keys < overlay.keys);
        assert!(is_complete, "a view writes what was there when it was frozen");
        out.extend_from_slice(&self.digest.to_le_bytes());
        true
    }

    /// Appends records until `out` has `len_max` bytes; at least one if it had only `start`. Returns the order of the first that was left.
    fn put(&mut self, records: &[&Record], len_max: usize, start: usize, out: &mut Vec<u8>) -> Option<u64> {
        let mut at = 0;
        // The position is an order, so that keys of one order (hardly ever two) are not torn apart.
        for same in records.chunk_by(|a, b| a.order() == b.order()) {
            let bytes: usize = same.iter().map(|record| RECORD_HEADER_BYTES + record.len()).sum();
            if out.len() + bytes > len_max && out.len() > start {
                return Some(u64::from(same[0].order()));
            }
            if same.iter().any(|record| record.object().is_some() && record.len() > WHOLE_BYTES_MAX) {
                let unfinished = |record: &&Record| Unfinished { record: (*record).clone(), pieces: None };
                self.unfinished.extend(same.iter().map(unfinished));
                return Some(u64::from(same[0].order()) + 1);
            }
            for record in same {
                at += 1;
                if let Some(next) = records.get(at + AHEAD) {
                    next.prefetch();
                }
                put_head(record, out);
                if let Some(object) = record.object() {
                    object.value.pack().pieces().for_each(|piece| out.extend_from_slice(piece));
                }
                self.keys += 1;
                self.digest = self.digest.wrapping_add(record.digest());
            }
        }
        None
    }

    /// Goes on with keys that are written in pieces, until `out` has `len_max` bytes. Whether all are written.
    fn put_unfinished(&mut self, len_max: usize, out: &mut Vec<u8>) -> bool {
        while let Some(Unfinished { record, pieces }) = self.unfinished.front_mut() {
            let digest = match record.object() {
                None => {
                    put_head(record, out);
                    record.digest()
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

/// A record as far as its items.
fn put_head(record: &Record, out: &mut Vec<u8>) {
    let (key, end) = (record.key(), record.end());
    let ends = if end == NEVER { 0 } else { ENDS };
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

/// What the time of a group adds to its digest.
pub(super) fn clock_digest(clock: u64) -> u64 {
    if clock == 0 { 0 } else { mix(clock) }
}
