//! The keys of one group.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use super::expiry::NEVER;
use super::record::{Content, Record};
use super::view::{Overlay, RECORD_HEADER_BYTES, clock_digest};
use crate::api::VIEWS_PER_GROUP_MAX;

/// Keys per chunk at which the next chunk is split off, on average. Smaller ones make shorter pauses (a split moves the keys of one
/// chunk) and more of them; at 128 a million keys have 8 thousand chunks, whose headers are 256 KiB.
const CHUNK_KEYS: usize = 128;

/// Chunks that a load makes in advance because the snapshot says how many keys it has: 2 MiB of headers if it lies.
const CHUNKS_IN_ADVANCE_MAX: usize = 1 << 16;

/// What a key costs beside its bytes and its value's, about: bucket, free buckets, the allocator's share.
const KEY_OVERHEAD_BYTES: u64 = 64;

/// What a key that ends costs beside that, about.
const END_OVERHEAD_BYTES: u64 = 24;

/// Keys that one scan returns, in bytes; it may be one key more.
const SCAN_BYTES_MAX: usize = 1 << 20;

/// Steps of matching a key with a pattern that cost as much as a look at a short one.
const STEPS_PER_LOOK: usize = 1 << 10;

/// Where epochs begin anew, once no view is alive.
const EPOCHS_MAX: u32 = u32::MAX / 2;

mod edit;
mod prefetch;

pub(super) use prefetch::{PREFETCH_BATCH, prefetch_keys};

/// The value of a bucket of a chunk.
pub(super) type Chunk = HashTable<Record>;

/// Keys that end, in the order in which they do: when, and the key's hash.
pub(super) type Expiries = BTreeSet<(u64, u64)>;

/// A key that is there.
#[derive(Clone, Copy)]
pub(super) struct LiveValue<'a> {
    pub(super) value: Content<'a>,
    /// When it ends, or [`NEVER`].
    pub(super) end: u64,
}

/// What becomes of a key. One that is not there has an empty value and no end.
#[derive(Clone, Copy)]
pub(super) enum Change<'v> {
    Nothing,
    /// Another value, and when the key ends.
    Set(&'v [u8], u64),
    /// Another end.
    End(u64),
    /// Writes a part of the value from a place on.
    Write(usize, &'v [u8]),
    Remove,
}

/// The same on every machine: the order of a snapshot comes from it.
fn hash_of(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// A key's place in the order in which views are written.
///
/// It is made of bits that a chunk's own table does not look at (that one takes the top seven, and the low ones for the bucket).
pub(super) fn order_of(key: &[u8]) -> u32 {
    order(hash_of(key))
}

fn order(hash: u64) -> u32 {
    address(hash).reverse_bits()
}

fn address(hash: u64) -> u32 {
    (hash >> 25) as u32
}

/// A table of keys that is cut into small hash tables ("chunks") by linear hashing: when the keys have become too many for the chunks,
/// one chunk is split in two, so that no insertion ever waits for all keys to move.
///
/// The chunk of a key is told by the low bits of its address. Seen in the order of the reversed bits, each chunk is a range, and a split cuts
/// a range in two: a position in this order stays good whatever the table does. Views are written along it. While views are alive,
/// a record that is changed or removed before they came to it goes to them (see [`Overlay`]); while none is, the price of all this
/// is one comparison per write.
///
/// A key that has ended by the group's clock is not there for anybody, whether or not its memory is free already: [`Table::sweep`] frees it
/// bit by bit, on each member in its own time, so that a million keys that end at once stop nobody.
#[derive(Default)]
pub(super) struct Table {
    /// Most groups have no other chunk.
    first: Chunk,
    /// Chunks 1 and up.
    rest: Vec<Chunk>,
    /// The number of chunks, rounded up to a power of two, less one.
    mask: u32,
    /// How often the group was frozen.
    epoch: u32,
    len: usize,
    /// Of keys and values.
    bytes: u64,
    views: Vec<Rc<RefCell<Overlay>>>,
    /// The latest time that an entry has brought.
    clock: u64,
    /// The entry that is being applied.
    index: u64,
    /// What an operation looks at counts as copied: it may be far more than its own bytes.
    is_long: bool,
    /// There was a key that held no string. Equal on all members, also where no such key is left.
    is_typed: bool,
    ends: Expiries,
    /// Bytes of records that were copied or built by commands that did not bring them, since somebody asked.
    copied: u64,
}

impl Table {
    /// An empty table that has the chunks for so many keys, within reason.
    pub(super) fn with_keys(keys: u64) -> Table {
        let chunks = keys.div_ceil(CHUNK_KEYS as u64).clamp(1, CHUNKS_IN_ADVANCE_MAX as u64) as usize;
        let mut table = Table::default();
        table.rest.resize_with(chunks - 1, Chunk::new);
        table.mask = mask_of(chunks);
        table
    }

    /// With those that have ended and whose memory is not free yet.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// About the memory taken, with what views made it keep.
    pub(super) fn state_bytes(&self) -> u64 {
        let kept: u64 = self.views.iter().map(|view| view.borrow().saved_bytes()).sum();
        let ends = self.ends.len() as u64 * END_OVERHEAD_BYTES;
        self.bytes + self.len as u64 * KEY_OVERHEAD_BYTES + ends + kept
    }

    /// Bytes that commands have copied or built since the last call beside those that they brought.
    pub(super) fn take_copied(&mut self) -> u64 {
        std::mem::take(&mut self.copied)
    }

    /// The time that the group has come to.
    pub(super) fn clock(&self) -> u64 {
        self.clock
    }

    /// An entry brought the time. It never goes back.
    pub(super) fn come_to(&mut self, time: u64) {
        self.clock = self.clock.max(time);
    }

    /// An entry is about to take effect.
    pub(super) fn begin(&mut self, index: u64) {
        self.index = index;
    }

    /// Whether the operation that begins may look at far more than its own bytes.
    pub(super) fn set_long(&mut self, is_long: bool) {
        self.is_long = is_long;
    }

    /// So many bytes were looked at.
    pub(super) fn charge(&mut self, bytes: usize) {
        self.copied += if self.is_long { bytes as u64 } else { 0 };
    }

    /// The entry that takes effect.
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    /// Whether there ever was a key that held no string.
    pub(super) fn is_typed(&self) -> bool {
        self.is_typed
    }

    /// It comes from a snapshot of a group in which there was such a key.
    pub(super) fn set_typed(&mut self) {
        self.is_typed = true;
    }

    /// Whether there ever was a time, or a key with an end.
    pub(super) fn is_timed(&self) -> bool {
        self.clock > 0 || !self.ends.is_empty()
    }

    /// When the next key ends, or [`NEVER`].
    pub(super) fn next_end(&self) -> u64 {
        match self.ends.first() {
            None => NEVER,
            Some(first) if first.0 > self.clock => first.0,
            // Those before have ended, and are to be freed.
            Some(_) => self.ends.range((self.clock + 1, 0)..).next().map_or(NEVER, |first| first.0),
        }
    }

    /// Whether memory of keys that have ended waits to be freed.
    pub(super) fn has_ended(&self) -> bool {
        self.ends.first().is_some_and(|first| first.0 <= self.clock)
    }

    /// Frees the memory of some keys that have ended; how many.
    pub(super) fn sweep(&mut self, keys_max: usize) -> usize {
        let mut swept = 0;
        while swept < keys_max && self.has_ended() {
            let Some((_, hash)) = self.ends.pop_first() else { break };
            let place = place(address(hash), self.mask, self.chunks());
            let clock = self.clock;
            swept += 1;
            // All that have this hash: the ends of two such keys may have been one.
            while let Ok(found) = chunk_mut(&mut self.first, &mut self.rest, place)
                .find_entry(hash, |record| !record.is_there(clock))
            {
                let (record, _) = found.remove();
                self.let_go(hash, record);
            }
        }
        swept
    }

    /// The value of a key that holds a string.
    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.find(key).and_then(|present| present.value.string().ok())
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<LiveValue<'_>> {
        self.record(key).map(|record| LiveValue { value: record.content(), end: record.end() })
    }

    /// The record of a key that is there.
    pub(super) fn record(&self, key: &[u8]) -> Option<&Record> {
        let hash = hash_of(key);
        self.chunk(place(address(hash), self.mask, self.chunks()))
            .find(hash, |record| record.key() == key)
            .filter(|record| record.is_there(self.clock))
    }

    /// Shows a key to `decide` and does what it says.
    pub(super) fn change<'v, R>(
        &mut self,
        key: &[u8],
        decide: impl FnOnce(Option<LiveValue<'_>>) -> (Change<'v>, R),
    ) -> R {
        let hash = hash_of(key);
        let place = place(address(hash), self.mask, self.chunks());
        let chunk = chunk_mut(&mut self.first, &mut self.rest, place);
        let Some(record) = chunk.find_mut(hash, |record| record.key() == key) else {
            let (change, result) = decide(None);
            self.add(key, hash, change);
            return result;
        };
        let end = record.end();
        if end <= self.clock {
            let (change, result) = decide(None);
            if !matches!(change, Change::Nothing | Change::Remove) {
                self.remove(key);
                self.add(key, hash, change);
            }
            return result;
        }
        let (change, result) = decide(Some(LiveValue { value: record.content(), end }));
        let bytes = record.len() as u64;
        let is_seen = !self.views.is_empty() && seen(&self.views, record);
        match change {
            Change::Nothing => return result,
            Change::Remove => {
                self.remove(key);
                return result;
            }
            Change::Set(value, end) if is_seen => {
                let record_now = Record::new(key, value, end, self.epoch, record.order());
                save(&self.views, std::mem::replace(record, record_now));
            }
            Change::Set(value, end) => record.set(value, end),
            Change::End(_) | Change::Write(..) => {
                if is_seen {
                    save(&self.views, record.clone());
                    record.set_born(self.epoch);
                }
                match change {
                    Change::End(end) => record.set_end(end),
                    Change::Write(at, part) => record.write(at, part),
                    _ => {}
                }
                if record.object().is_none() && (is_seen || record.len() as u64 != bytes) {
                    self.copied += record.len() as u64;
                }
            }
        }
        self.bytes = self.bytes + record.len() as u64 - bytes;
        let end_now = record.end();
        if end_now != end {
            self.ends.remove(&(end, hash));
            if end_now != NEVER {
                self.ends.insert((end_now, hash));
            }
        }
        result
    }

    /// Adds a key that the table does not have, if `change` gives it a value.
    fn add(&mut self, key: &[u8], hash: u64, change: Change<'_>) {
        let (value, end) = match change {
            Change::Set(value, end) => (value, end),
            Change::Write(..) => (&[][..], NEVER),
            Change::Nothing | Change::End(_) | Change::Remove => return,
        };
        let mut record = Record::new(key, value, end, self.epoch, order(hash));
        if let Change::Write(at, part) = change {
            record.write(at, part);
            self.copied += record.len() as u64;
        }
        self.insert(hash, place(address(hash), self.mask, self.chunks()), record);
    }

    /// Whether there was such a key.
    pub(super) fn remove(&mut self, key: &[u8]) -> bool {
        let hash = hash_of(key);
        let place = place(address(hash), self.mask, self.chunks());
        let chunk = chunk_mut(&mut self.first, &mut self.rest, place);
        let Ok(found) = chunk.find_entry(hash, |record| record.key() == key) else { return false };
        let (record, _) = found.remove();
        let was_there = record.is_there(self.clock);
        self.let_go(hash, record);
        was_there
    }

    /// A record is out of its chunk.
    fn let_go(&mut self, hash: u64, record: Record) {
        self.len -= 1;
        self.bytes -= record.len() as u64;
        if record.end() != NEVER {
            self.ends.remove(&(record.end(), hash));
        }
        if !self.views.is_empty() {
            save(&self.views, record);
        }
    }

    /// Adds a key that the table does not have; returns its part of the digest.
    pub(super) fn insert_new(&mut self, key: &[u8], value: &[u8], end: u64) -> u64 {
        let hash = hash_of(key);
        let record = Record::new(key, value, end, self.epoch, order(hash));
        let digest = record.digest();
        self.insert(hash, place(address(hash), self.mask, self.chunks()), record);
        digest
    }

    fn insert(&mut self, hash: u64, place: usize, record: Record) {
        self.len += 1;
        self.bytes += record.len() as u64;
        if record.end() != NEVER {
            self.ends.insert((record.end(), hash));
        }
        let chunk = chunk_mut(&mut self.first, &mut self.rest, place);
        if chunk.len() == chunk.capacity() {
            // It grows, and hashes every key again.
            chunk.iter().for_each(Record::prefetch_key);
        }
        chunk.insert_unique(hash, record, |record| hash_of(record.key()));
        if self.len > self.chunks() * CHUNK_KEYS {
            self.split();
        }
    }

    /// Adds a chunk, which takes its keys from one other.
    fn split(&mut self) {
        let added = self.chunks();
        self.mask = mask_of(added + 1);
        self.rest.push(Chunk::new());
        let from = added & (self.mask >> 1) as usize;
        let keys = std::mem::take(chunk_mut(&mut self.first, &mut self.rest, from));
        let mut halves = [Chunk::with_capacity(keys.len() / 2), Chunk::with_capacity(keys.len() / 2)];
        keys.iter().for_each(Record::prefetch_key);
        for record in keys {
            let hash = hash_of(record.key());
            let half = usize::from(place(address(hash), self.mask, added + 1) == added);
            halves[half].insert_unique(hash, record, |record| hash_of(record.key()));
        }
        let [stay, go] = halves;
        *chunk_mut(&mut self.first, &mut self.rest, from) = stay;
        *chunk_mut(&mut self.first, &mut self.rest, added) = go;
    }

    /// A view of the table as it is now.
    pub(super) fn freeze(&mut self) -> Rc<RefCell<Overlay>> {
        self.views.retain(is_alive);
        assert!(
            self.views.len() < VIEWS_PER_GROUP_MAX,
            "the group already has {VIEWS_PER_GROUP_MAX} live views"
        );
        if self.epoch >= EPOCHS_MAX && self.views.is_empty() {
            // Once in two billion snapshots of a group.
            std::iter::once(&mut self.first)
                .chain(&mut self.rest)
                .for_each(|chunk| chunk.iter_mut().for_each(|record| record.set_born(0)));
            self.epoch = 0;
        }
        assert!(
            self.epoch < u32::MAX,
            "view counter overflow: two billion overlapping snapshots of one group"
        );
        self.epoch += 1;
        let view = Rc::new(RefCell::new(Overlay::new(self)));
        self.views.push(Rc::clone(&view));
        view
    }

    /// The view needs nothing any more.
    pub(super) fn release(&mut self, view: &Rc<RefCell<Overlay>>) {
        self.views.retain(|other| !Rc::ptr_eq(other, view));
    }

    /// The table is not the group's any more: gives it to its views, or back if it has none.
    pub(super) fn retire(mut self) -> Option<Table> {
        let mut views = std::mem::take(&mut self.views);
        views.retain(is_alive);
        if views.is_empty() {
            return Some(self);
        }
        let table = Rc::new(self);
        for view in views {
            view.borrow_mut().detach(Rc::clone(&table));
        }
        None
    }

    /// The chunk that has the keys from `order` on, the order at which they end, and how long the whole range is.
    pub(super) fn range_from(&self, order: u32) -> (&Chunk, u64, u64) {
        let chunks = self.chunks();
        let low = order.reverse_bits() & (self.mask >> 1);
        let half = (self.mask as usize).div_ceil(2);
        // The half of the address space that this chunk was split from has a chunk of its own, or not yet.
        let split = self.mask > 0 && low as usize + half < chunks;
        let mask = if split { self.mask } else { self.mask >> 1 };
        let bits = 32 - mask.count_ones();
        let end = ((u64::from(order) >> bits) + 1) << bits;
        (self.chunk((order.reverse_bits() & mask) as usize), end, 1 << bits)
    }

    /// About the bytes of what is in a chunk, as a view writes it.
    pub(super) fn chunk_bytes(&self, chunk: &Chunk) -> u64 {
        let each = self.bytes / self.len.max(1) as u64 + RECORD_HEADER_BYTES as u64;
        chunk.len() as u64 * each
    }

    /// Looks at about `looks_max` records from an order on and returns the keys of those that are `wanted`, and the order of the next one; `None`
    /// at the end. Keys of one order stay together, so that a scan neither misses a key nor finds one twice, whatever is added meanwhile.
    /// Matching may take as many steps as a key is long times `pattern_len`: a long key counts as many looks.
    pub(super) fn scan(
        &self,
        from: u32,
        looks_max: usize,
        pattern_len: usize,
        wanted: impl Fn(&Record) -> bool,
    ) -> (Vec<&[u8]>, Option<u32>) {
        let (mut looks, mut bytes, mut keys) = (0, 0, Vec::new());
        let mut next = u64::from(from);
        while let Ok(start) = u32::try_from(next) {
            if looks >= looks_max {
                return (keys, Some(start));
            }
            let (chunk, end, _) = self.range_from(start);
            let mut records: Vec<&Record> = chunk.iter().filter(|record| record.order() >= start).collect();
            records.sort_unstable_by_key(|record| record.order());
            for same in records.chunk_by(|a, b| a.order() == b.order()) {
                if looks >= looks_max || bytes >= SCAN_BYTES_MAX {
                    return (keys, Some(same[0].order()));
                }
                let cost =
                    |record: &&Record| 1 + record.key().len().saturating_mul(pattern_len) / STEPS_PER_LOOK;
                looks += same.iter().map(cost).sum::<usize>();
                for record in same.iter().filter(|record| record.is_there(self.clock) && wanted(record)) {
                    bytes += record.key().len();
                    keys.push(record.key());
                }
            }
            // An empty chunk costs a look, too.
            looks += 1;
            next = end;
        }
        (keys, None)
    }

    /// All keys that are there.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        let records = self.first.iter().chain(self.rest.iter().flatten());
        records.filter(|record| record.is_there(self.clock))
    }

    /// A sum over all keys, so that their order in the table does not matter. Costs a pass over the group.
    pub(super) fn digest(&self) -> u64 {
        self.iter().map(Record::digest).fold(clock_digest(self.clock), u64::wrapping_add)
    }

    /// What it is made of, for whoever takes it down piece by piece.
    pub(super) fn into_parts(mut self) -> (Vec<Chunk>, Expiries) {
        self.rest.push(self.first);
        (self.rest, self.ends)
    }

    /// How often the group was frozen.
    pub(super) fn epoch(&self) -> u32 {
        self.epoch
    }

    fn chunks(&self) -> usize {
        self.rest.len() + 1
    }

    fn chunk(&self, place: usize) -> &Chunk {
        if place == 0 { &self.first } else { &self.rest[place - 1] }
    }
}

fn chunk_mut<'a>(first: &'a mut Chunk, rest: &'a mut [Chunk], place: usize) -> &'a mut Chunk {
    if place == 0 { first } else { &mut rest[place - 1] }
}

fn mask_of(chunks: usize) -> u32 {
    (chunks.next_power_of_two() - 1) as u32
}

/// Linear hashing: the low bits that all chunks together need, or one fewer where the chunk is not split yet.
fn place(address: u32, mask: u32, chunks: usize) -> usize {
    let place = (address & mask) as usize;
    if place < chunks { place } else { (address & (mask >> 1)) as usize }
}

/// Whether somebody else holds the view still.
fn is_alive(view: &Rc<RefCell<Overlay>>) -> bool {
    Rc::strong_count(view) > 1
}

/// Whether any view has yet to write the record.
#[inline(never)]
fn seen(views: &[Rc<RefCell<Overlay>>], record: &Record) -> bool {
    views.iter().any(|view| is_alive(view) && view.borrow().awaits(record))
}

/// Gives a record that was changed or removed to the views that have yet to write it.
#[inline(never)]
fn save(views: &[Rc<RefCell<Overlay>>], record: Record) {
    let mut waiting = views.iter().filter(|view| is_alive(view) && view.borrow().awaits(&record));
    let Some(last) = waiting.next_back() else { return };
    for view in waiting {
        view.borrow_mut().save(record.clone());
    }
    last.borrow_mut().save(record);
}
