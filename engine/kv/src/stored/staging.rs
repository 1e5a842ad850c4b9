//! Staging the rows that a key's change affects.

use logdrive_api::DiskResult;

use super::layout::{Head, name_of, suffix};
use super::{Rows, StoredGroup};
use crate::expiry::NEVER;
use crate::operations::OBJECT_BYTES_MAX;
use crate::pack::{PART_BYTES_MAX, Pack};
use crate::record::Record;

/// A chain with fewer parts is decoded again for each call.
const CACHED_PARTS_MIN: usize = 4;
/// The number of chains in a group's cache, which is searched linearly, and of those that wait to become trees.
const CACHED_MAX: usize = 256;
/// The most that the cache holds during one call, unless two chains take more.
const CACHED_BYTES_MAX: usize = OBJECT_BYTES_MAX;

/// A collection whose parts form a chain, as stored. Parts are copied on write, so a clone shares exactly those that it has not changed.
pub(super) struct Chain {
    pub(super) record: Record,
    /// The id of each part.
    pub(super) parts: Vec<u64>,
}

/// A key as stored.
#[derive(Default)]
pub(super) struct Original {
    /// The key of its head row, in the current generation.
    pub(super) head_key: Vec<u8>,
    pub(super) head: Option<Vec<u8>>,
    /// The length of the value that is missing from the end of `head`, because it was not read or not kept.
    pub(super) omitted_bytes: usize,
    /// `None` if there is no chain, or it was not read.
    pub(super) chain: Option<Chain>,
    /// A chain is to become trees. Commands leave it a chain, because one entry may change many.
    pub(super) is_converted: bool,
}

impl StoredGroup {
    /// Reads a head row, which may be staged. Unless the caller `needs_string`, an outline will do.
    pub(super) fn original(
        &self,
        rows: &dyn Rows,
        head_key: Vec<u8>,
        needs_string: bool,
    ) -> DiskResult<Original> {
        let may_omit = !needs_string && !self.staged.contains_key(&head_key);
        let (head, omitted_bytes) = match may_omit.then(|| rows.outline(&head_key)).flatten() {
            Some(outline) => (Some(Head::string_prefix(outline.end)), outline.value_bytes),
            None => (self.row(rows, &head_key)?, 0),
        };
        Ok(Original { head_key, head, omitted_bytes, ..Original::default() })
    }

    /// Stages the rows that turn `original` into `record`. Returns the chain as it will be stored, if it is one.
    pub(super) fn stage_key(
        &mut self,
        rows: &dyn Rows,
        original: Original,
        record: Option<&Record>,
    ) -> DiskResult<Option<Chain>> {
        let name = suffix(&original.head_key);
        let old = original.head.as_deref().map(|row| Head::decode(name, row)).transpose()?;
        let before = original.chain.or_else(|| self.take_cached(old.as_ref()?));
        if let (Some(old), None) = (&old, &before) {
            self.delete_parts(rows, name, old)?;
        }
        let may_be_tree = self.writes_trees
            && (original.is_converted || old.as_ref().is_none_or(|old| old.first_part == 0));
        let in_trees = record.and_then(Record::object).map(|object| &object.value).filter(|value| {
            value.packs().into_iter().flatten().any(Pack::is_paged)
                || may_be_tree && (value.pack().piece_count() > 1 || value.pack().bytes() > PART_BYTES_MAX)
        });
        let parts = self.stage_parts(name, before.as_ref(), record.filter(|_| in_trees.is_none()));
        let trees = self.stage_trees(rows, name, old.as_ref().map_or(&[], |old| &old.trees), in_trees)?;
        let new = record.map(|record| Head::new(record, parts.first().copied().unwrap_or(0), trees));

        let measure =
            |head: &Option<Head<'_>>| head.as_ref().map_or((0, 0, NEVER), |head| (1, head.bytes(), head.end));
        let ((old_keys, old_bytes, old_end), (keys, bytes, end)) = (measure(&old), measure(&new));
        let summary = &mut self.summary;
        summary.keys = (summary.keys + keys).saturating_sub(old_keys);
        summary.bytes = (summary.bytes + bytes).saturating_sub(old_bytes + original.omitted_bytes as u64);
        summary.next_expiry = summary.next_expiry.min(end);
        self.vacancies.occupy(end);
        for (time, row) in [(old_end, None), (end, Some(Vec::new()))] {
            if old_end != end && time != NEVER {
                self.staged.insert(summary.expiry_key(time, name), row);
            }
        }
        let row = new.as_ref().map(Head::encode);
        if row != original.head || original.omitted_bytes > 0 {
            self.staged.insert(original.head_key, row);
        }
        Ok(record.filter(|_| !parts.is_empty()).map(|record| Chain { record: record.clone(), parts }))
    }

    fn delete_parts(&mut self, rows: &dyn Rows, name: &[u8], head: &Head<'_>) -> DiskResult<()> {
        let (key, mut deleted) = (|part| self.summary.part_key(name, part), Vec::new());
        head.walk_parts(
            |part| self.row(rows, &key(part)),
            |part, _| {
                deleted.push((key(part), None));
                Ok(())
            },
        )?;
        self.staged.extend(deleted);
        Ok(())
    }

    /// Stages the parts that changed or have a new successor, and returns the ids of all parts.
    fn stage_parts(&mut self, name: &[u8], before: Option<&Chain>, record: Option<&Record>) -> Vec<u64> {
        let none = Pack::default();
        let [old_pack, pack] = [before.map(|before| &before.record), record].map(|record| {
            let pack = record.and_then(Record::object).map(|object| object.value.pack());
            pack.filter(|pack| pack.piece_count() > 1).unwrap_or(&none)
        });
        let old = before.map_or(&[][..], |before| &before.parts);
        let origins = pack.shared_with(old_pack);
        let mut kept = origins.iter().flatten().peekable();
        let mut freed = (0..old.len()).filter(|at| kept.next_if_eq(&at).is_none()).map(|at| old[at]);
        let mut highest = old.iter().copied().max().unwrap_or(0);
        // Reusing ids in order usually gives a changed part its old id, so that its predecessor stays as it is.
        let choose = |origin: &Option<usize>| {
            origin.map(|at| old[at]).or_else(|| freed.next()).unwrap_or_else(|| {
                highest += 1;
                highest
            })
        };
        let parts: Vec<u64> = origins.iter().map(choose).collect();
        self.staged.extend(freed.map(|part| (self.summary.part_key(name, part), None)));
        for (at, items) in pack.pieces().enumerate() {
            let next = parts.get(at + 1);
            if origins[at].is_none_or(|origin| old.get(origin + 1) != next) {
                let row = [&next.unwrap_or(&0).to_be_bytes(), items].concat();
                self.staged.insert(self.summary.part_key(name, parts[at]), Some(row));
            }
        }
        parts
    }

    pub(super) fn take_cached(&mut self, head: &Head<'_>) -> Option<Chain> {
        if head.first_part == 0 {
            return None;
        }
        self.cache.remove(self.cache.iter().rposition(|cached| cached.record.key() == head.key)?)
    }

    /// Keeps a large chain for the next call, until [`StoredGroup::tidy`] has made trees of it.
    pub(super) fn keep_cached(&mut self, rows: &dyn Rows, chain: Option<Chain>) {
        let Some(chain) = chain.filter(|chain| chain.parts.len() >= CACHED_PARTS_MIN) else { return };
        if self.writes_trees && self.unconverted.len() < CACHED_MAX {
            self.unconverted.insert(name_of(rows, chain.record.key()));
        }
        self.cache.push_back(chain);
        self.shrink_cache(CACHED_MAX);
        while self.cache.len() > 2 && self.cached_bytes() > CACHED_BYTES_MAX {
            self.cache.pop_front();
        }
    }
}
