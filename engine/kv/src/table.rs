//! The keys of one group.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use hashbrown::HashTable;
use logdrive_api::{DigestHash, GroupClock, VIEWS_PER_GROUP_MAX};

use super::digest::clock_digest;
use super::expiry::NEVER;
use super::order::{address, bucket_hash, hash_of, order, shrink_if_sparse};
use super::record::{Content, RECORD_HEADER_BYTES, Record};
use super::size_limit::{Fullest, SizeLimit};
use super::slots::Ownership;
use super::watches::Watches;

/// The average number of keys per chunk that triggers a split. A split moves one chunk's keys, so smaller
/// chunks give shorter but more frequent pauses. At 128, a million keys need 8,000 chunks with 256 KiB of
/// headers.
const CHUNK_KEYS: usize = 128;

/// The most chunks that a load preallocates from the snapshot's key count. A false count wastes 2 MiB of
/// headers.
const CHUNKS_IN_ADVANCE_MAX: usize = 1 << 16;

/// The approximate overhead per key: its bucket, empty buckets and allocator metadata.
const KEY_OVERHEAD_BYTES: u64 = 64;

/// The approximate extra overhead of an expiring key.
const EXPIRY_OVERHEAD_BYTES: u64 = 24;

/// A larger collection has so many parts that freeing it counts as work.
const LARGE_BYTES: usize = 256 << 10;

/// Past this value, epochs restart from 0 once no view is live.
const EPOCHS_MAX: u32 = u32::MAX / 2;

mod edit;
mod overlay;
mod relocate;
mod saving;
mod scan;
mod split_off;

pub(super) use overlay::{AHEAD, Overlay};
pub(super) use relocate::Relocation;
use saving::{is_alive, note_undo, save, seen};
pub(super) use scan::{MATCH_STEPS_PER_ITEM, SCAN_BYTES_MAX};

/// One of the small hash tables that make up a [`Table`].
pub(super) type Chunk = HashTable<Record>;

/// The expiring keys as `(expiry time, key hash)`, earliest first.
pub(super) type Expiries = BTreeSet<(u64, u64)>;

/// The value and expiry of an unexpired key.
#[derive(Clone, Copy)]
pub(super) struct LiveValue<'a> {
    pub(super) value: Content<'a>,
    /// The expiry time, or [`NEVER`].
    pub(super) end: u64,
}

/// A change to a key. A missing key counts as empty, with no expiry.
#[derive(Clone, Copy)]
pub(super) enum Change<'v> {
    Nothing,
    /// Sets the value and the expiry time.
    Set(&'v [u8], u64),
    /// Sets the expiry time.
    Expire(u64),
    /// Overwrites part of the value at an offset.
    Write(usize, &'v [u8]),
    Remove,
}

/// A key table made of small hash tables ("chunks") that grows by linear hashing. It splits one chunk at a
/// time, so an insertion never has to rehash all keys.
///
/// The low bits of a key's address select its chunk. With the bits reversed, each chunk is a contiguous range
/// and a split halves that range, so a position in this order stays valid as the table changes. Views are
/// written in this order. If a record changes before a live view reaches it, the view gets the old record
/// (see [`Overlay`]). Without live views, this costs one comparison per write.
///
/// A key that has expired by the group's clock is invisible even if it is still in memory. [`Table::sweep`]
/// frees such keys incrementally, at each replica's own pace, so a million simultaneous expiries cause no
/// stall.
#[derive(Default)]
pub(super) struct Table {
    /// Most groups have no other chunk.
    first: Chunk,
    /// Chunks 1 and up.
    rest: Vec<Chunk>,
    /// The number of chunks, rounded up to a power of two, less one.
    mask: u32,
    /// How many times the group has been frozen.
    epoch: u32,
    /// The chunk that [`Table::insert_new`] last added to.
    loaded_into: u32,
    len: usize,
    /// The total size of the keys and values.
    bytes: u64,
    views: Vec<Rc<RefCell<Overlay>>>,
    /// The two parts of the group's [`GroupClock`]. All expiry times are readings of that clock.
    clock: u64,
    clock_offset: u64,
    /// The entry that is being applied.
    index: u64,
    /// Whether that entry is [limited](super::limit_entry).
    is_limited: bool,
    /// Whether that entry is from below feature level 7, so that its reads search for names along the [parts](super::pack) of a set.
    pub(super) searches_parts: bool,
    /// What that entry allows a collection.
    pub(super) size_limit: SizeLimit,
    pub(super) fullest: Fullest,
    /// Whether an entry may have had [another effect elsewhere](super::entry::warn_of_ambiguity).
    pub(super) is_ambiguous: bool,
    /// Whether it belongs to a [draft](super::Draft), and so is gone soon.
    pub(super) is_draft: bool,
    /// Whether the current operation is charged for the data it examines, which may far exceed its arguments.
    is_long: bool,
    /// Whether the group has ever held a collection. All replicas agree on this, even after the last one is
    /// deleted.
    is_typed: bool,
    ends: Expiries,
    /// The work accumulated for `take_copied`.
    copied: u64,
    /// If present, it takes the large values that are removed, for the caller to free bit by bit.
    pub(super) discarded: Option<Vec<Record>>,
    /// `None` unless the group was part of a split.
    pub(super) ownership: Option<Ownership>,
    /// Invariant: whatever writes a key, or removes one that has not expired, tells these.
    pub(super) watches: Watches,
}

impl Table {
    /// An empty table with chunks preallocated for `keys` keys, up to a limit.
    pub(super) fn with_keys(keys: u64) -> Table {
        let chunks = keys.div_ceil(CHUNK_KEYS as u64).clamp(1, CHUNKS_IN_ADVANCE_MAX as u64) as usize;
        let mut table = Table::default();
        table.rest.resize_with(chunks - 1, Chunk::new);
        table.mask = mask_of(chunks);
        table
    }

    /// The number of keys, including expired keys that have not been freed yet.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The approximate memory used, including records saved for views.
    pub(super) fn state_bytes(&self) -> u64 {
        let kept: u64 = self.views.iter().map(|view| view.borrow().saved_bytes()).sum();
        let ends = self.ends.len() as u64 * EXPIRY_OVERHEAD_BYTES;
        self.bytes + self.len as u64 * KEY_OVERHEAD_BYTES + ends + kept + self.watches.memory_bytes()
    }

    /// Returns and resets the bytes that commands copied or built in addition to their own payloads.
    pub(super) fn take_copied(&mut self) -> u64 {
        std::mem::take(&mut self.copied)
    }

    /// What the group's clock shows.
    pub(super) fn clock(&self) -> u64 {
        self.clock
    }

    pub(super) fn group_clock(&self) -> GroupClock {
        GroupClock::new(self.clock, self.clock_offset)
    }

    pub(super) fn set_clock(&mut self, clock: GroupClock) {
        (self.clock, self.clock_offset) = (clock.now(), clock.offset());
    }

    /// Starts applying the entry at `index`.
    pub(super) fn begin(&mut self, index: u64, is_limited: bool) {
        (self.index, self.is_limited) = (index, is_limited);
    }

    /// Whether the entry being applied is [limited](super::limit_entry).
    pub(super) fn is_limited(&self) -> bool {
        self.is_limited
    }

    /// Sets whether the next operation is charged for the data it examines.
    pub(super) fn set_long(&mut self, is_long: bool) {
        self.is_long = is_long;
    }

    /// Charges a long operation for examining `bytes` bytes.
    pub(super) fn charge(&mut self, bytes: usize) {
        self.copied += if self.is_long { bytes as u64 } else { 0 };
    }

    /// Adds work that counts like copying `bytes`.
    pub(super) fn add_copied(&mut self, bytes: u64) {
        self.copied += bytes;
    }

    /// The index of the entry being applied.
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    /// Whether the group has ever held a collection.
    pub(super) fn is_typed(&self) -> bool {
        self.is_typed
    }

    /// Restores `is_typed` from a snapshot.
    pub(super) fn set_typed(&mut self) {
        self.is_typed = true;
    }

    /// Whether the group has a clock or an expiring key.
    pub(super) fn is_timed(&self) -> bool {
        self.clock > 0 || !self.ends.is_empty()
    }

    /// The time of day of the next expiry, or [`NEVER`].
    pub(super) fn next_end(&self) -> u64 {
        match self.ends.first() {
            None => NEVER,
            Some(first) if first.0 > self.clock => first.0 - self.clock_offset,
            // Skip keys that have expired but are not freed yet.
            Some(_) => self
                .ends
                .range((self.clock + 1, 0)..)
                .next()
                .map_or(NEVER, |first| first.0 - self.clock_offset),
        }
    }

    /// Whether any expired keys are waiting to be freed.
    pub(super) fn has_expired(&self) -> bool {
        self.ends.first().is_some_and(|first| first.0 <= self.clock)
    }

    /// Frees about `keys_max` expired keys and returns the count. A large one counts as several.
    pub(super) fn sweep(&mut self, keys_max: usize) -> usize {
        let mut swept = 0;
        while swept < keys_max && self.has_expired() {
            let Some((_, hash)) = self.ends.pop_first() else { break };
            let place = place(address(hash), self.mask, self.chunks());
            let clock = self.clock;
            swept += 1;
            // Free every expired key with this hash: colliding keys may have shared one expiry entry.
            while let Ok(found) = chunk_mut(&mut self.first, &mut self.rest, place)
                .find_entry(bucket_hash(order(hash)), |record| !record.is_live(clock))
            {
                let (record, _) = found.remove();
                swept += record.len() / LARGE_BYTES;
                self.on_removed(hash, record);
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

    /// The record of an unexpired key.
    pub(super) fn record(&self, key: &[u8]) -> Option<&Record> {
        let hash = hash_of(key);
        self.chunk(place(address(hash), self.mask, self.chunks()))
            .find(bucket_hash(order(hash)), |record| record.key() == key)
            .filter(|record| record.is_live(self.clock))
    }

    /// Passes a key's current value to `decide` and applies the change that it returns.
    pub(super) fn change<'v, R>(
        &mut self,
        key: &[u8],
        decide: impl FnOnce(Option<LiveValue<'_>>) -> (Change<'v>, R),
    ) -> R {
        let hash = hash_of(key);
        let place = place(address(hash), self.mask, self.chunks());
        let chunk = chunk_mut(&mut self.first, &mut self.rest, place);
        let Some(record) = chunk.find_mut(bucket_hash(order(hash)), |record| record.key() == key) else {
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
            Change::Expire(_) | Change::Write(..) => {
                let is_seen = is_seen && !note_undo(&self.views, record, change);
                if is_seen {
                    save(&self.views, record.clone());
                    record.set_epoch(self.epoch);
                }
                match change {
                    Change::Expire(end) => record.set_expiry(end),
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
        // GETEX with PERSIST does not change a key that has no expiry.
        if !matches!((change, end), (Change::Expire(NEVER), NEVER)) {
            self.watches.on_change(hash);
        }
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
            Change::Nothing | Change::Expire(_) | Change::Remove => return,
        };
        let mut record = Record::new(key, value, end, self.epoch, order(hash));
        if let Change::Write(at, part) = change {
            record.write(at, part);
            self.copied += record.len() as u64;
        }
        self.insert(hash, place(address(hash), self.mask, self.chunks()), record);
    }

    /// Returns true if the key existed.
    pub(super) fn remove(&mut self, key: &[u8]) -> bool {
        let hash = hash_of(key);
        let place = place(address(hash), self.mask, self.chunks());
        let chunk = chunk_mut(&mut self.first, &mut self.rest, place);
        let Ok(found) = chunk.find_entry(bucket_hash(order(hash)), |record| record.key() == key) else {
            return false;
        };
        let (record, _) = found.remove();
        let was_there = record.is_live(self.clock);
        if was_there {
            self.watches.on_change(hash);
        }
        self.on_removed(hash, record);
        was_there
    }

    /// Does the bookkeeping for a record that was removed from its chunk.
    fn on_removed(&mut self, hash: u64, record: Record) {
        self.len -= 1;
        self.bytes -= record.len() as u64;
        self.shrink(hash);
        if record.end() != NEVER {
            self.ends.remove(&(record.end(), hash));
        }
        if !self.views.is_empty() && seen(&self.views, &record) {
            save(&self.views, record);
        } else if let Some(discarded) = &mut self.discarded
            && record.len() > LARGE_BYTES
            && record.object().is_some()
        {
            discarded.push(record);
        }
    }

    /// Gives back the buckets that the removal of a key has left over.
    fn shrink(&mut self, hash: u64) {
        let place = place(address(hash), self.mask, self.chunks());
        let chunk = chunk_mut(&mut self.first, &mut self.rest, place);
        if place > 0 && chunk.is_empty() {
            *chunk = Chunk::new();
        }
        shrink_if_sparse(chunk, |record| bucket_hash(record.order()));
    }

    /// Adds a key that the table does not have; returns its part of the digest.
    pub(super) fn insert_new(&mut self, hash: u64, key: &[u8], value: &[u8], end: u64) -> u64 {
        let record = Record::new(key, value, end, self.epoch, order(hash));
        let digest = record.digest(DigestHash::Crc32c);
        let place = place(address(hash), self.mask, self.chunks());
        // Keys arrive chunk by chunk, and chunks are of similar size. Growing from nothing would move each key twice more.
        let before = self.chunk(self.loaded_into as usize).len();
        self.loaded_into = place as u32;
        let chunk = chunk_mut(&mut self.first, &mut self.rest, place);
        if chunk.capacity() == 0 {
            *chunk = Chunk::with_capacity(before.min(2 * CHUNK_KEYS) * 3 / 4);
        }
        self.insert(hash, place, record);
        digest
    }

    fn insert(&mut self, hash: u64, place: usize, record: Record) {
        self.watches.on_change(hash);
        self.len += 1;
        self.bytes += record.len() as u64;
        if record.end() != NEVER {
            self.ends.insert((record.end(), hash));
        }
        let chunk = chunk_mut(&mut self.first, &mut self.rest, place);
        insert_into(chunk, record);
        if self.len > self.chunks() * CHUNK_KEYS {
            self.split();
        }
    }

    /// Splits one chunk in two.
    fn split(&mut self) {
        let added = self.chunks();
        self.mask = mask_of(added + 1);
        self.rest.push(Chunk::new());
        let from = added & (self.mask >> 1) as usize;
        let keys = std::mem::take(chunk_mut(&mut self.first, &mut self.rest, from));
        let mut halves = [Chunk::with_capacity(keys.len() / 2), Chunk::with_capacity(keys.len() / 2)];
        for record in keys {
            let half = usize::from(place(record.order().reverse_bits(), self.mask, added + 1) == added);
            insert_into(&mut halves[half], record);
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
                .for_each(|chunk| chunk.iter_mut().for_each(|record| record.set_epoch(0)));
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

    /// Stops saving records for a view.
    pub(super) fn release(&mut self, view: &Rc<RefCell<Overlay>>) {
        self.views.retain(|other| !Rc::ptr_eq(other, view));
    }

    /// Hands a replaced table over to its live views, or returns it if there are none.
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

    /// The chunk that contains `order`, the end of its range, and the length of that range.
    pub(super) fn range_from(&self, order: u32) -> (&Chunk, u64, u64) {
        let chunks = self.chunks();
        let low = order.reverse_bits() & (self.mask >> 1);
        let half = (self.mask as usize).div_ceil(2);
        // Check whether this chunk has already been split in the current round.
        let split = self.mask > 0 && low as usize + half < chunks;
        let mask = if split { self.mask } else { self.mask >> 1 };
        let bits = 32 - mask.count_ones();
        let end = ((u64::from(order) >> bits) + 1) << bits;
        (self.chunk((order.reverse_bits() & mask) as usize), end, 1 << bits)
    }

    /// Estimates a chunk's size in a snapshot.
    pub(super) fn chunk_bytes(&self, chunk: &Chunk) -> u64 {
        let each = self.bytes / self.len.max(1) as u64 + RECORD_HEADER_BYTES as u64;
        chunk.len() as u64 * each
    }

    /// All unexpired records.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        let records = self.first.iter().chain(self.rest.iter().flatten());
        records.filter(|record| record.is_live(self.clock))
    }

    /// A sum over all keys, so that their order in the table does not matter. Costs a pass over the group.
    pub(super) fn digest(&self) -> u64 {
        let hash = DigestHash::wanted();
        self.iter()
            .map(|record| record.digest(hash))
            .chain(self.ownership.map(Ownership::digest))
            .chain([self.watches.digest()])
            .fold(clock_digest(self.group_clock()), u64::wrapping_add)
    }

    /// Takes the table apart for incremental freeing.
    pub(super) fn into_parts(mut self) -> (Vec<Chunk>, Expiries) {
        self.rest.push(self.first);
        (self.rest, self.ends)
    }

    /// How many times the group has been frozen.
    pub(super) fn epoch(&self) -> u32 {
        self.epoch
    }

    /// The chunk that holds the keys with this hash.
    #[inline]
    pub(super) fn chunk_with(&self, hash: u64) -> &Chunk {
        self.chunk(place(address(hash), self.mask, self.chunks()))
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

fn insert_into(chunk: &mut Chunk, record: Record) {
    chunk.insert_unique(bucket_hash(record.order()), record, |record| bucket_hash(record.order()));
}

fn mask_of(chunks: usize) -> u32 {
    (chunks.next_power_of_two() - 1) as u32
}

/// Linear hashing: use enough low bits to address all chunks, or one fewer if that chunk is not split yet.
fn place(address: u32, mask: u32, chunks: usize) -> usize {
    let place = (address & mask) as usize;
    if place < chunks { place } else { (address & (mask >> 1)) as usize }
}
