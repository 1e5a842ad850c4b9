//! The keys that clients watch.
//!
//! A key's content cannot show that it was changed and changed back, and a deleted key has no record that could hold a counter. So
//! [`AnyCommand::Watch`](super::AnyCommand::Watch) leaves a *mark* for the key, and any change of the key removes that. A later mark gets
//! another stamp. The version that a transaction compares is made of the stamp and of whether the key exists.
//!
//! | case | why it is right |
//! |---|---|
//! | a command writes or deletes the key | The mark is gone. |
//! | the key expires, or FLUSHALL removes it | It no longer exists, and creating it again removes the mark. |
//! | elections, snapshots, restarts | Marks are replicated state, which snapshots, digests and stores include. |
//! | splits and merges | A mark has its key's slot, and goes where the key goes. |
//! | other keys change | They have other marks. Keys that nobody watches have none, and take no more space. |
//! | a client goes away | Later WATCH entries drop old marks. That can only make a transaction fail. |
//! | no WATCH follows | From feature level 7, time entries drop them too. The leader chooses the [`Aging`], and the entry records it. |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hashbrown::HashTable;
use logdrive_api::{GroupClock, levels};

use super::digest::mix;
use super::expiry::NEVER;
use super::order::{hash_of, shrink_if_sparse};
use super::slots::slot_of;

/// The most marks in a group. Like the next two, it decides what entries do, so it never changes.
pub(super) const MARKS_MAX: usize = 1 << 16;
/// How long after the last WATCH of its key a mark may be dropped.
const MARK_AGE_MS_MAX: u64 = 600_000;
/// How many marks an entry drops for their age, beyond one for each key that it watches.
const AGED_PER_ENTRY: usize = 256;

/// The size of an encoded mark.
pub(super) const MARK_BYTES: usize = 26;
/// Its approximate size in memory.
const MARK_MEMORY_BYTES: u64 = 112;

/// What [`Aging::Early`] spares: the marks up to this age, and this many of the others. These never change either.
const EARLY_AGE_MS: u64 = 1_000;
const EARLY_KEPT: usize = 64;
/// Marks that reach their age within this time are dropped by one entry.
const AGING_INTERVAL_MS: u64 = 60_000;

/// The memory of all marks in this process, and the amount above which its leaders drop them early.
static ALL_BYTES: AtomicU64 = AtomicU64::new(0);
static ALL_BYTES_MAX: AtomicU64 = AtomicU64::new(u64::MAX);

/// Sets how much memory the marks of watched keys may take in this process before they are dropped early.
pub fn limit_marks(bytes: u64) {
    ALL_BYTES_MAX.store(bytes, Ordering::Relaxed);
}

/// Which marks a time entry drops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Aging {
    None,
    /// Those that are older than [`MARK_AGE_MS_MAX`].
    Usual,
    /// Also all that no transaction is likely to need.
    Early,
}

impl Aging {
    /// The choice of a leader in this process.
    pub(super) fn at(level: u16) -> Aging {
        match () {
            _ if level < levels::AGING_MARKS => Aging::None,
            _ if ALL_BYTES.load(Ordering::Relaxed) > ALL_BYTES_MAX.load(Ordering::Relaxed) => Aging::Early,
            _ => Aging::Usual,
        }
    }

    /// The age beyond which the oldest of `marks` marks is dropped.
    fn age_ms(self, marks: usize) -> u64 {
        match self {
            Aging::None => NEVER,
            Aging::Early if marks > EARLY_KEPT => EARLY_AGE_MS,
            _ => MARK_AGE_MS_MAX,
        }
    }
}

/// Says that a key has not changed since it was first watched.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    /// The group's clock at the last WATCH.
    watched_at: u64,
    /// The key's hash. A change to another key with that hash removes the mark, too.
    hash: u64,
    stamp: u64,
    slot: u16,
}

impl Mark {
    pub(super) fn encode(self) -> Vec<u8> {
        let numbers = [self.watched_at, self.hash, self.stamp].map(u64::to_le_bytes);
        [numbers.as_flattened(), &self.slot.to_le_bytes()].concat()
    }

    pub(super) fn decode(bytes: &[u8; MARK_BYTES]) -> Mark {
        let number = |n: usize| u64::from_le_bytes(bytes.as_chunks().0[n]);
        let slot = u16::from_le_bytes([bytes[24], bytes[25]]);
        Mark { watched_at: number(0), hash: number(1), stamp: number(2), slot }
    }

    /// What it adds to the group's digest.
    pub(super) fn digest(self) -> u64 {
        [self.watched_at, self.hash, self.stamp].into_iter().fold(self.slot.into(), |sum, n| mix(sum ^ n))
    }

    fn version(self, is_present: bool) -> u64 {
        mix(self.stamp ^ u64::from(is_present))
    }
}

#[derive(Default)]
struct Marks {
    by_hash: HashTable<Mark>,
    /// `(watched_at, hash)` of each.
    by_age: BTreeSet<(u64, u64)>,
}

impl Marks {
    fn bytes(&self) -> u64 {
        self.by_hash.len() as u64 * MARK_MEMORY_BYTES
    }
}

impl Clone for Marks {
    fn clone(&self) -> Marks {
        ALL_BYTES.fetch_add(self.bytes(), Ordering::Relaxed);
        Marks { by_hash: self.by_hash.clone(), by_age: self.by_age.clone() }
    }
}

impl Drop for Marks {
    fn drop(&mut self) {
        ALL_BYTES.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}

/// The marks of one group.
#[derive(Default)]
pub(super) struct Watches {
    /// `None` if there are none. Copied on write.
    marks: Option<Arc<Marks>>,
    /// In a store, the hashes whose rows are outdated.
    unsaved: Option<Vec<u64>>,
}

impl Watches {
    /// No marks yet, and a record of all changes for [`Watches::take_unsaved`].
    pub(super) fn stored() -> Watches {
        Watches { marks: None, unsaved: Some(Vec::new()) }
    }

    /// The marks as they are now, in constant time.
    pub(super) fn frozen(&self) -> Watches {
        Watches { marks: self.marks.clone(), unsaved: None }
    }

    pub(super) fn len(&self) -> usize {
        self.marks.as_ref().map_or(0, |marks| marks.by_hash.len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.marks.is_none()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.marks.as_deref().map_or(0, Marks::bytes)
    }

    pub(super) fn digest(&self) -> u64 {
        self.iter().map(Mark::digest).fold(0, u64::wrapping_add)
    }

    /// All marks, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = Mark> {
        self.marks.iter().flat_map(|marks| &marks.by_age).filter_map(|(_, hash)| self.find(*hash))
    }

    /// Whether a key has not changed since [`Watches::watch`] returned `version`.
    pub(super) fn is_unchanged(&self, key: &[u8], is_present: bool, version: u64) -> bool {
        self.find(hash_of(key)).is_some_and(|mark| mark.version(is_present) == version)
    }

    /// Marks a key and returns its version. `stamp` must differ from that of any earlier mark of the key.
    pub(super) fn watch(&mut self, key: &[u8], is_present: bool, stamp: u64, clock: u64) -> u64 {
        let (hash, slot) = (hash_of(key), slot_of(key));
        let stamp = self.find(hash).filter(|mark| mark.slot == slot).map_or(stamp, |mark| mark.stamp);
        let mark = Mark { watched_at: clock, hash, stamp, slot };
        self.insert(mark);
        mark.version(is_present)
    }

    /// Drops old marks before an entry watches `keys` keys.
    pub(super) fn drop_aged(&mut self, keys: usize, clock: u64) {
        self.drop_oldest(keys + AGED_PER_ENTRY, Aging::Usual, clock);
    }

    /// Applies a time entry. Returns the memory that it has freed.
    pub(super) fn age(&mut self, aging: Aging, clock: u64) -> u64 {
        let before = self.memory_bytes();
        self.drop_oldest(MARKS_MAX, aging, clock);
        before - self.memory_bytes()
    }

    fn drop_oldest(&mut self, count_max: usize, aging: Aging, clock: u64) {
        for _ in 0..count_max {
            match self.oldest() {
                Some((at, hash)) if clock.saturating_sub(at) > aging.age_ms(self.len()) => self.remove(hash),
                _ => break,
            }
        }
    }

    /// The time of day at which a leader should append a time entry for these marks, or [`NEVER`].
    #[inline]
    pub(super) fn due(&self, level: u16, clock: GroupClock) -> u64 {
        let Some((at, _)) = self.oldest() else { return NEVER };
        let age = Aging::at(level).age_ms(self.len());
        let wait = if age == EARLY_AGE_MS { 1 } else { AGING_INTERVAL_MS };
        clock.time_of_day_at(at).saturating_add(age).saturating_add(wait)
    }

    /// Call this when the key with this hash changes.
    #[inline]
    pub(super) fn on_change(&mut self, hash: u64) {
        if self.marks.is_some() {
            self.remove(hash);
        }
    }

    /// Adds or replaces a mark. If there are too many, the oldest gives way.
    pub(super) fn insert(&mut self, mark: Mark) {
        self.remove(mark.hash);
        if let Some((_, hash)) = self.oldest().filter(|_| self.len() >= MARKS_MAX) {
            self.remove(hash);
        }
        let marks = Arc::make_mut(self.marks.get_or_insert_default());
        marks.by_hash.insert_unique(mark.hash, mark, |mark| mark.hash);
        marks.by_age.insert((mark.watched_at, mark.hash));
        ALL_BYTES.fetch_add(MARK_MEMORY_BYTES, Ordering::Relaxed);
        self.note_unsaved(mark.hash);
    }

    /// Adds the marks that another group has for the `wanted` slots. Its clock differs, so they count as watched at `clock`.
    pub(super) fn adopt(&mut self, other: &Watches, wanted: impl Fn(u16) -> bool, clock: u64) {
        for mark in other.iter().filter(|mark| wanted(mark.slot)) {
            self.insert(Mark { watched_at: clock, ..mark });
        }
    }

    /// Keeps only the marks of the `wanted` slots.
    pub(super) fn retain(&mut self, wanted: impl Fn(u16) -> bool) {
        let unwanted: Vec<Mark> = self.iter().filter(|mark| !wanted(mark.slot)).collect();
        unwanted.into_iter().for_each(|mark| self.remove(mark.hash));
    }

    /// The hashes whose marks have changed since the last call, each with its mark if it still has one.
    pub(super) fn take_unsaved(&mut self) -> impl Iterator<Item = (u64, Option<Mark>)> {
        let mut hashes = self.unsaved.as_mut().map(std::mem::take).unwrap_or_default();
        hashes.sort_unstable();
        hashes.dedup();
        hashes.into_iter().map(|hash| (hash, self.find(hash)))
    }

    fn find(&self, hash: u64) -> Option<Mark> {
        self.marks.as_ref()?.by_hash.find(hash, |mark| mark.hash == hash).copied()
    }

    fn oldest(&self) -> Option<(u64, u64)> {
        self.marks.as_ref()?.by_age.first().copied()
    }

    fn remove(&mut self, hash: u64) {
        let (Some(mark), Some(marks)) = (self.find(hash), &mut self.marks) else { return };
        let marks = Arc::make_mut(marks);
        marks.by_age.remove(&(mark.watched_at, hash));
        if let Ok(found) = marks.by_hash.find_entry(hash, |mark| mark.hash == hash) {
            found.remove();
            ALL_BYTES.fetch_sub(MARK_MEMORY_BYTES, Ordering::Relaxed);
        }
        shrink_if_sparse(&mut marks.by_hash, |mark| mark.hash);
        if marks.by_hash.is_empty() {
            self.marks = None;
        }
        self.note_unsaved(hash);
    }

    fn note_unsaved(&mut self, hash: u64) {
        if let Some(unsaved) = &mut self.unsaved {
            unsaved.push(hash);
        }
    }
}
