//! Loading a group from a snapshot.

use logdrive_api::{BadSnapshot, GroupClock};

use super::digest::clock_digest;
use super::expiry::NEVER;
use super::object::{Kind, Object, Value};
use super::order::{hash_of, order};
use super::pack::{Unpacked, unpack};
use super::record::{ObjectDigest, RECORD_HEADER_BYTES};
use super::slots::Ownership;
use super::table::Table;
use super::view::{
    CLOCK_BYTES, END_OF_RECORDS, HAS_EXPIRY, HEADER_BYTES, IS_OBJECT, MAGIC, TRAILER_BYTES, VERSION,
    VERSION_CORRECTED, VERSION_SPLIT, VERSION_UNTIMED, VERSION_WATCHED,
};
use super::watches::{MARKS_MAX, Mark, Watches};

/// The maximum size of a key plus value, equal to the log's payload limit.
const RECORD_BYTES_MAX: u64 = 1 << 28;

/// An incomplete item grows by at least this much before it is tried again.
const PENDING_STEP_BYTES: usize = 512;

/// What is read next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expect {
    Header,
    /// This many more marks, and then another header.
    Marks(u64),
    Clock,
    /// This many more records.
    Records(u64),
    /// Records up to the end marker.
    TimedRecords,
    /// This many more items of [`KvLoading::object`].
    Items(u64),
    Trailer,
    /// Nothing: the trailer was read.
    End,
}

/// A state that is being loaded into a [`KvMachine`](super::KvMachine).
///
/// It holds the keys received so far and at most one incomplete record. A false length or key count wastes at
/// most 2 MiB.
pub struct KvLoading {
    expect: Expect,
    table: Table,
    /// The bytes consumed by complete items.
    at: u64,
    /// An incomplete item.
    pending: Vec<u8>,
    digest: u64,
    /// From the header of version 5; otherwise 0.
    clock_offset: u64,
    /// Kept out of the table until the end, where adding the keys would remove them.
    watches: Watches,
    /// Order and key of the last record.
    last: Option<(u32, Vec<u8>)>,
    /// The collection whose items are being read.
    object: Option<Box<PartialObject>>,
}

/// A partly loaded collection.
struct PartialObject {
    object: Object,
    digest: ObjectDigest,
    /// The name of the last item.
    last: Vec<u8>,
}

impl KvLoading {
    pub(super) fn new() -> KvLoading {
        let table = Table::default();
        KvLoading {
            expect: Expect::Header,
            table,
            at: 0,
            pending: Vec::new(),
            digest: 0,
            clock_offset: 0,
            watches: Watches::default(),
            last: None,
            object: None,
        }
    }

    /// A load that needs no bytes.
    pub(super) fn complete(mut table: Table) -> KvLoading {
        let watches = std::mem::take(&mut table.watches);
        KvLoading { expect: Expect::End, table, watches, ..KvLoading::new() }
    }

    /// Consumes the next bytes.
    pub(super) fn push(&mut self, mut bytes: &[u8]) -> Result<(), BadSnapshot> {
        // Only about as much is copied as completes the pending item. The rest is read in place.
        while !self.pending.is_empty() && !bytes.is_empty() {
            let mut pending = std::mem::take(&mut self.pending);
            let earlier = pending.len();
            let added = bytes.len().min(earlier.max(PENDING_STEP_BYTES));
            pending.extend_from_slice(&bytes[..added]);
            let used = self.read(&pending)?;
            if used >= earlier {
                pending.clear();
                bytes = &bytes[used - earlier..];
            } else {
                pending.drain(..used);
                bytes = &bytes[added..];
            }
            self.pending = pending;
        }
        let used = self.read(bytes)?;
        self.pending.extend_from_slice(&bytes[used..]);
        Ok(())
    }

    /// The keys read so far. The caller may take them, but must leave the rest of the table's state.
    pub(super) fn table_mut(&mut self) -> &mut Table {
        &mut self.table
    }

    /// The collection whose items are being read. The caller may move them to a store.
    pub(super) fn partial_mut(&mut self) -> Option<&mut Object> {
        self.object.as_mut().map(|partial| &mut partial.object)
    }

    /// The table, if it is complete.
    pub(super) fn finish(mut self) -> Result<Table, BadSnapshot> {
        self.table.watches = self.watches;
        match self.expect {
            Expect::End => Ok(self.table),
            _ => Err(BadSnapshot::Truncated { bytes: self.at + self.pending.len() as u64 }),
        }
    }

    #[cfg(test)]
    pub(super) fn pending_bytes(&self) -> usize {
        self.pending.capacity()
    }

    /// Reads whole items; returns how many bytes they took.
    fn read(&mut self, bytes: &[u8]) -> Result<usize, BadSnapshot> {
        let mut rest = bytes;
        while let Some(after) = self.read_item(rest)? {
            self.at += (rest.len() - after.len()) as u64;
            rest = after;
        }
        Ok(bytes.len() - rest.len())
    }

    /// Reads one item and returns the remaining bytes, or `None` if the item is incomplete.
    fn read_item<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<&'a [u8]>, BadSnapshot> {
        match self.expect {
            Expect::Header => match bytes.split_first_chunk() {
                Some((header, rest)) => self.read_header(header).map(|()| Some(rest)),
                None => Ok(None),
            },
            Expect::Marks(left) => Ok(bytes.split_first_chunk().map(|(mark, rest)| {
                self.watches.insert(Mark::decode(mark));
                self.expect = if left > 1 { Expect::Marks(left - 1) } else { Expect::Header };
                rest
            })),
            Expect::Clock => Ok(bytes.split_first_chunk::<CLOCK_BYTES>().map(|(clock, rest)| {
                let clock = GroupClock::new(u64::from_le_bytes(*clock), self.clock_offset);
                self.table.set_clock(clock);
                self.digest = clock_digest(clock);
                self.expect = Expect::TimedRecords;
                rest
            })),
            Expect::Records(0) | Expect::Trailer => match bytes.split_first_chunk() {
                Some((trailer, rest)) => self.read_trailer(trailer).map(|()| Some(rest)),
                None => Ok(None),
            },
            Expect::TimedRecords if bytes.starts_with(&END_OF_RECORDS) => {
                self.expect = Expect::Trailer;
                Ok(Some(&bytes[END_OF_RECORDS.len()..]))
            }
            Expect::Records(_) | Expect::TimedRecords => self.read_record(bytes),
            Expect::Items(left) => self.read_object_item(bytes, left),
            Expect::End if bytes.is_empty() => Ok(None),
            Expect::End => Err(BadSnapshot::Trailing { at: self.at }),
        }
    }

    fn read_header(&mut self, header: &[u8; HEADER_BYTES]) -> Result<(), BadSnapshot> {
        let (magic, version) = (u32_at(header, 0), u32_at(header, 4));
        if magic != u32::from_le_bytes(MAGIC) {
            return Err(BadSnapshot::Malformed { at: 0, what: "the wrong magic", found: u64::from(magic) });
        }
        if !(VERSION_UNTIMED..=VERSION_WATCHED).contains(&version) {
            return Err(BadSnapshot::Version { found: version, known: VERSION_WATCHED });
        }
        let keys = u64::from(u32_at(header, 12)) << 32 | u64::from(u32_at(header, 8));
        if version == VERSION_CORRECTED {
            self.clock_offset = keys;
            let invalid =
                BadSnapshot::Malformed { at: self.at, what: "an invalid clock offset", found: keys };
            return if self.at == 0 && keys > 0 { Ok(()) } else { Err(invalid) };
        }
        if version == VERSION_WATCHED {
            self.expect = Expect::Marks(keys);
            let invalid =
                BadSnapshot::Malformed { at: self.at, what: "an invalid number of marks", found: keys };
            let is_valid = self.watches.is_empty() && (1..=MARKS_MAX as u64).contains(&keys);
            return if is_valid { Ok(()) } else { Err(invalid) };
        }
        if version == VERSION_SPLIT {
            let is_first = self.table.ownership.is_none();
            let invalid = BadSnapshot::Malformed { at: self.at, what: "invalid slots", found: keys };
            self.table.ownership = Some(Ownership::decode(&header[8..]).filter(|_| is_first).ok_or(invalid)?);
            return Ok(());
        }
        let ownership = self.table.ownership;
        self.table = Table::with_keys(keys);
        self.table.ownership = ownership;
        if version == VERSION {
            self.table.set_typed();
        }
        self.expect = if version > VERSION_UNTIMED { Expect::Clock } else { Expect::Records(keys) };
        Ok(())
    }

    fn read_record<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<&'a [u8]>, BadSnapshot> {
        let Some((header, rest)) = bytes.split_first_chunk::<RECORD_HEADER_BYTES>() else { return Ok(None) };
        let is_timed = self.expect == Expect::TimedRecords;
        let (key_len, second) = (u32_at(header, 0), u32_at(header, 4));
        let ends = is_timed && key_len & HAS_EXPIRY != 0;
        let key_len = if ends { key_len & !HAS_EXPIRY } else { key_len };
        let is_object = self.table.is_typed() && key_len & IS_OBJECT != 0;
        let key_len = u64::from(if is_object { key_len & !IS_OBJECT } else { key_len });
        // A collection's key is followed by the index of its last change and its item count.
        let value_len = if is_object { 16 } else { u64::from(second) };
        if key_len + value_len > RECORD_BYTES_MAX {
            return Err(BadSnapshot::TooLarge {
                at: self.at,
                bytes: key_len + value_len,
                bytes_max: RECORD_BYTES_MAX,
            });
        }
        let (end, rest) = match rest.split_first_chunk() {
            _ if !ends => (NEVER, rest),
            Some((end, rest)) => (u64::from_le_bytes(*end), rest),
            None => return Ok(None),
        };
        let Some((record, rest)) = rest.split_at_checked((key_len + value_len) as usize) else {
            return Ok(None);
        };
        if end <= self.table.clock() || (ends && end == NEVER) {
            let what = "an expired key with expiry time";
            return Err(BadSnapshot::Malformed { at: self.at, what, found: end });
        }
        let (key, value) = record.split_at(key_len as usize);
        let hash = hash_of(key);
        self.check_order(order(hash), key)?;
        if is_object {
            self.begin_object(key, end, second, value)?;
            return Ok(Some(rest));
        }
        self.digest = self.digest.wrapping_add(self.table.insert_new(hash, key, value, end));
        if let Expect::Records(left) = &mut self.expect {
            *left -= 1;
        }
        Ok(Some(rest))
    }

    /// Starts a collection. `numbers` holds the index of its last change and its item count.
    fn begin_object(&mut self, key: &[u8], end: u64, kind: u32, numbers: &[u8]) -> Result<(), BadSnapshot> {
        let number = |at: usize| u64::from_le_bytes(*numbers[at..].first_chunk().expect("there are two"));
        let malformed = |what, found| Err(BadSnapshot::Malformed { at: self.at, what, found });
        let Some(kind) = Kind::numbered(kind) else {
            return malformed("a key of unknown type", u64::from(kind));
        };
        let items = number(8);
        if items == 0 {
            return malformed("an empty collection of type", kind as u64);
        }
        let object = Object { key: key.into(), end, changed: number(0), value: Value::new(kind) };
        let digest = ObjectDigest::new(&object);
        self.object = Some(Box::new(PartialObject { object, digest, last: Vec::new() }));
        self.expect = Expect::Items(items);
        Ok(())
    }

    /// Reads the next item of a key, of which `left` are still to come.
    fn read_object_item<'a>(&mut self, bytes: &'a [u8], left: u64) -> Result<Option<&'a [u8]>, BadSnapshot> {
        let unloaded = self.object.as_deref_mut().expect("a collection is being loaded");
        let (item, len) = match unpack(bytes) {
            Unpacked::Item(item, len) if unloaded.object.value.load(item, &unloaded.last) => (item, len),
            Unpacked::Incomplete => return Ok(None),
            _ => {
                let what = "an invalid item with remaining count";
                return Err(BadSnapshot::Malformed { at: self.at, what, found: left });
            }
        };
        unloaded.digest.add(&bytes[..len]);
        unloaded.last.clear();
        unloaded.last.extend_from_slice(item.name);
        self.expect = Expect::Items(left - 1);
        if left == 1 {
            self.expect = Expect::TimedRecords;
            if let Some(unloaded) = self.object.take() {
                self.digest = self.digest.wrapping_add(unloaded.digest.end());
                self.table.insert_object(unloaded.object);
            }
        }
        Ok(Some(&bytes[len..]))
    }

    /// Requires strictly ascending keys, which rules out duplicates and detects reordered parts.
    fn check_order(&mut self, order: u32, key: &[u8]) -> Result<(), BadSnapshot> {
        match &mut self.last {
            Some((last, last_key)) => {
                if (order, key) <= (*last, &last_key[..]) {
                    let what = "an out-of-order key with sort position";
                    return Err(BadSnapshot::Malformed { at: self.at, what, found: u64::from(order) });
                }
                *last = order;
                last_key.clear();
                last_key.extend_from_slice(key);
            }
            None => self.last = Some((order, key.to_vec())),
        }
        Ok(())
    }

    fn read_trailer(&mut self, trailer: &[u8; TRAILER_BYTES]) -> Result<(), BadSnapshot> {
        let expected = u64::from_le_bytes(*trailer);
        self.digest = self.digest.wrapping_add(self.table.ownership.map_or(0, Ownership::digest));
        self.digest = self.digest.wrapping_add(self.watches.digest());
        if self.digest != expected {
            return Err(BadSnapshot::Digest { expected, found: self.digest });
        }
        self.expect = Expect::End;
        Ok(())
    }
}

/// Reads a field that is known to lie within the header.
fn u32_at(header: &[u8], at: usize) -> u32 {
    let field = header[at..].first_chunk().expect("headers are arrays and longer than their fields");
    u32::from_le_bytes(*field)
}
