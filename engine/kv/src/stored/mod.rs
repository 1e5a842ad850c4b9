//! A key-value group whose keys live in an ordered store. The crate `logdrive-store` supplies the store and documents the format.
//!
//! There is no second implementation of the commands. A [`StoredGroup`] reads the keys that a request names into a scratch table, runs
//! the code of [`KvMachine`](super::KvMachine) on it, and stages the rows that differ afterwards. Replies, digests and snapshots are
//! therefore interchangeable between the two. Of a collection in trees, only the root is read beforehand, and the pages as the command
//! reaches them.
//!
//! After each call that stages, write [`StoredGroup::take_staged`] atomically before using the group again. If such a call fails, drop
//! the group and open it again.

mod layout;
mod outline;
mod query;
mod records;
mod staging;
mod tidy;
mod transfer;
mod trees;
mod vacancies;
mod working_set;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use logdrive_api::levels;
use logdrive_api::{ApplyEntry, DiskResult, RecordWrite, Replies};
use logdrive_shard::GroupId;

use self::layout::Summary;
use self::staging::Chain;
use self::vacancies::Vacancies;
use self::working_set::WorkingSet;
use super::codec::{self, AnyCommandView};
use super::compression::expanded;
use super::entry;
use super::expiry::NEVER;
use super::keyspace::Keyspace;
use super::load::KvLoading;
use super::pack::Damaged;
use super::reply::{Failure, Reply};
use super::size_limit::Fullest;
use super::slots::Ownership;
use super::watches::{Mark, Watches};

pub use self::outline::Outline;

/// Keys and values in ascending order of the keys.
pub type RowIter = Box<dyn Iterator<Item = DiskResult<(Vec<u8>, Vec<u8>)>> + Send>;

/// Reads any range of some rows as they were at one moment.
pub type FrozenRows = Box<dyn Fn(Range<Vec<u8>>) -> RowIter + Send>;

/// An ordered map of byte strings, shared by all groups. Their keys start with 1 or 2, and are shorter than 512 bytes.
pub trait Rows {
    /// The value of a row.
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>>;
    /// The outline of a row, if it has one and the store knows it without a read.
    #[doc(hidden)]
    fn outline(&self, _key: &[u8]) -> Option<Outline> {
        None
    }
    /// The rows in a range as they are now. Later writes must not affect the iterator.
    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter>;
    /// The same, for reading in any order. The default copies them, so it only suits rows in memory.
    fn freeze(&self, keys: Range<Vec<u8>>) -> DiskResult<FrozenRows> {
        let rows: Arc<[_]> = self.range(keys)?.collect::<DiskResult<_>>()?;
        Ok(Box::new(move |keys| {
            let (rows, [start, end]) = (
                Arc::clone(&rows),
                [keys.start, keys.end].map(|key| rows.partition_point(|row| row.0 < key)),
            );
            Box::new((start..end).map(move |at| Ok(rows[at].clone())))
        }))
    }
    /// Writes and deletes rows atomically.
    fn write(&self, rows: Vec<RecordWrite>) -> DiskResult<()>;
    /// The same for a part of a snapshot that is being loaded. A nearly full disk should take it, since the snapshot may free space.
    fn write_loaded(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        self.write(rows)
    }
    /// A collision-resistant hash that stands in for a long key. It must never change.
    fn hash(&self, key: &[u8]) -> [u8; 32];
}

/// One group in a store of [`Rows`].
pub struct StoredGroup {
    summary: Summary,
    /// The summary as last staged.
    saved: Summary,
    staged: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Large chains in decoded form, least recently used first.
    cache: VecDeque<Chain>,
    /// Whether the feature level allows new trees.
    writes_trees: bool,
    /// The names of the chains that were used since then.
    unconverted: BTreeSet<Vec<u8>>,
    vacancies: Vacancies,
    /// All marks are kept in memory, so that a write needs no row to find its key's.
    watches: Watches,
    fullest: Fullest,
    loading: Option<Box<KvLoading>>,
    /// Where tidying resumes, so that it does not step over its own tombstones again.
    expired_cursor: Vec<u8>,
    garbage_cursor: Vec<u8>,
    /// The rows and bytes that the last batch added. Tidying deletes that much more per step, so that it keeps up.
    last_batch: (usize, u64),
    /// The last entry applied and a read counter, which seed random choices.
    index: u64,
    reads: u64,
    /// Whether it has [reported](entry::warn_of_ambiguity) an ambiguous entry.
    pub(super) is_ambiguous: bool,
}

// SAFETY: only `cache` and `loading` are not `Send`, because they contain `Rc`s. Between calls, all clones of those belong to this
// group, so they move together: no method returns one or passes one to another group, and a `Draft` cannot leave its closure.
unsafe impl Send for StoredGroup {}

impl StoredGroup {
    /// See [`StateMachine::time_entry`](logdrive_api::StateMachine::time_entry).
    pub const TIME_ENTRY: &[u8] = codec::TIME_ENTRY;
    /// See [`StateMachine::correction_entry`](logdrive_api::StateMachine::correction_entry).
    pub const CORRECTION_ENTRY: &[u8] = codec::CORRECTION_ENTRY;

    /// The time entry at a feature level. Unlike [`StoredGroup::TIME_ENTRY`], it drops the marks that are [due](StoredGroup::marks_due).
    pub fn time_entry(level: u16) -> &'static [u8] {
        codec::time_entry(level)
    }

    /// See [`StateMachine::time_at`](logdrive_api::StateMachine::time_at).
    pub fn time_at(payload: &[u8]) -> Option<usize> {
        codec::time_at(payload)
    }

    /// See [`StateMachine::costly`](logdrive_api::StateMachine::costly).
    pub fn is_costly(payload: &[u8]) -> bool {
        codec::is_costly(payload)
    }

    /// See [`StateMachine::may_grow`](logdrive_api::StateMachine::may_grow).
    pub fn may_grow(payload: &[u8]) -> bool {
        super::growth::may_grow(payload)
    }

    /// Opens a group, which reads one row, and one for each watched key. An unknown group is empty.
    pub fn open(rows: &dyn Rows, group: GroupId) -> DiskResult<StoredGroup> {
        let (summary, mut watches) = (Summary::read(rows, group)?, Watches::stored());
        if summary.has_marks {
            for row in rows.range(summary.marks_from(0))? {
                let mark = row?.1.try_into().map_err(|_| Damaged("a mark has the wrong size"))?;
                watches.insert(Mark::decode(&mark));
            }
            watches.take_unsaved().for_each(drop);
        }
        Ok(StoredGroup {
            summary,
            saved: summary,
            staged: BTreeMap::new(),
            cache: VecDeque::new(),
            writes_trees: false,
            unconverted: BTreeSet::new(),
            vacancies: Vacancies::default(),
            watches,
            fullest: Fullest::default(),
            loading: None,
            expired_cursor: Vec::new(),
            garbage_cursor: Vec::new(),
            last_batch: (0, 0),
            index: 0,
            reads: 0,
            is_ambiguous: false,
        })
    }

    /// Sets the feature level. From level 6, collections are stored as trees, of which a command reads only what it touches.
    pub fn set_level(&mut self, level: u16) {
        self.writes_trees = level >= levels::COLLECTION_TREES;
    }

    /// Stages consecutive entries, and pushes a reply for each.
    pub fn apply(
        &mut self,
        rows: &dyn Rows,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        let mut set = WorkingSet::new(self, rows);
        set.table.fullest = std::mem::take(&mut set.group.fullest);
        for entry in entries {
            let payload = &*expanded(entry.payload);
            let Ok((time, command)) = AnyCommandView::decode_timed(payload) else {
                replies.push_with(|reply| Reply::Failed(Failure::Malformed).encode(reply));
                continue;
            };
            set.table.begin_entry(entry.index.0, time, payload);
            if command == AnyCommandView::Clear {
                set.clear();
            }
            if command == AnyCommandView::Time {
                set.group.watches.age(codec::aging(payload), set.table.clock());
            }
            let (allowance, mut outcome) = (codec::allowance(payload), Ok(()));
            replies.push_with(|reply| outcome = entry::execute(&mut set, command, allowance, reply));
            outcome?;
            if set.table.is_ambiguous && !std::mem::replace(&mut set.group.is_ambiguous, true) {
                entry::warn_of_ambiguity(entry.group, entry.index);
            }
        }
        let mut fullest = std::mem::take(&mut set.table.fullest);
        if let Some(key) = fullest.key() {
            fullest.review(set.size(key)?.collection, set.table.size_limit);
        }
        set.stage()?;
        self.fullest = fullest;
        self.last_batch = (self.staged.len(), self.summary.bytes.saturating_sub(self.saved.bytes));
        self.index = entries.last().map_or(self.index, |entry| entry.index.0);
        self.update_next_expiry(rows)
    }

    /// Moves the staged rows to `out`.
    pub fn take_staged(&mut self, out: &mut Vec<RecordWrite>) {
        out.extend(std::mem::take(&mut self.staged));
        for (hash, mark) in self.watches.take_unsaved() {
            out.push((self.summary.marks_from(hash).start, mark.map(Mark::encode)));
        }
        self.summary.has_marks = !self.watches.is_empty();
        if std::mem::replace(&mut self.saved, self.summary) != self.summary {
            out.push((Summary::key(self.summary.group), Some(self.summary.encode())));
        }
    }

    /// The size of the keys and values, before compression.
    pub fn bytes(&self) -> u64 {
        self.summary.bytes
    }

    /// No key expires before this time. The key that was due then may have been changed or deleted since.
    pub fn next_expiry(&self) -> Option<u64> {
        let time = Some(self.summary.next_expiry).filter(|time| *time != NEVER)?;
        Some(self.summary.group_clock().time_of_day_at(time))
    }

    /// When the marks of watched keys need a [time entry](StoredGroup::time_entry) of this level.
    pub fn marks_due(&self, level: u16) -> Option<u64> {
        Some(self.watches.due(level, self.summary.group_clock())).filter(|time| *time != NEVER)
    }

    /// See [`StateMachine::applied_time`](logdrive_api::StateMachine::applied_time).
    pub fn applied_time(&self) -> u64 {
        self.summary.group_clock().time_of_day()
    }

    /// The group's hash slots, if it was part of a split.
    pub fn ownership(&self) -> Option<Ownership> {
        self.summary.ownership
    }

    /// The memory of the large collections that are kept decoded between calls.
    pub fn cached_bytes(&self) -> usize {
        self.cache.iter().map(|collection| collection.record.len()).sum()
    }

    /// Drops all but the `keep` most recently used of those collections. This is allowed at any time.
    pub fn shrink_cache(&mut self, keep: usize) {
        self.cache.drain(..self.cache.len().saturating_sub(keep));
    }

    /// Reads a row, which may be staged.
    fn row(&self, rows: &dyn Rows, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        self.staged.get(key).map_or_else(|| rows.get(key), |staged| Ok(staged.clone()))
    }

    /// Drops all keys in constant time, and leaves their rows to [`StoredGroup::tidy`].
    fn begin_generation(&mut self) {
        let Summary { group, generation, clock, clock_offset, ownership, .. } = self.summary;
        self.summary = Summary {
            generation: generation + 1,
            clock,
            clock_offset,
            ownership,
            has_garbage: true,
            ..Summary::new(group)
        };
        self.staged.clear();
        self.cache.clear();
        self.fullest = Fullest::default();
    }
}
