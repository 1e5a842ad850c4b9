//! Reading keys into a scratch table, and staging what changed in it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::keys::Need;
use super::layout::{Head, name_of};
use super::{Rows, StoredGroup};
use crate::api::DiskResult;
use crate::kv::expiry::NEVER;
use crate::kv::object::{Object, Value};
use crate::kv::pack::Pack;
use crate::kv::record::Record;
use crate::kv::table::{Change, Table};

/// A working set that has read this much is staged before the next entry.
const READ_BYTES_MAX: u64 = 4 << 20;
/// A query fails once it has read this much. Commands have no such limit, because all replicas must execute them alike.
const QUERY_BYTES_MAX: u64 = 320 << 20;
/// A smaller allocation is not worth shrinking.
const KEPT_CAPACITY_BYTES: usize = 256;
/// A collection with fewer parts is decoded again for each call.
const CACHED_PARTS_MIN: usize = 4;
/// The number of collections in a group's cache, which is searched linearly.
const CACHED_MAX: usize = 256;

/// A collection of several parts, as stored. Parts are copied on write, so a clone shares exactly those that it has not changed.
pub(super) struct Collection {
    pub(super) record: Record,
    /// The id of each part.
    parts: Vec<u64>,
}

/// A key as stored.
#[derive(Default)]
pub(super) struct Original {
    pub(super) name: Vec<u8>,
    pub(super) head: Option<Vec<u8>>,
    /// The length of the value that was cut off the end of `head`, to save memory.
    pub(super) omitted_bytes: usize,
    /// `None` if there are no parts, or they were not read.
    pub(super) collection: Option<Collection>,
}

/// The keys that one call has read.
pub(super) struct WorkingSet<'a> {
    group: &'a mut StoredGroup,
    rows: &'a dyn Rows,
    pub(super) table: Table,
    originals: BTreeMap<Cow<'a, [u8]>, Original>,
    read_bytes: u64,
}

impl<'a> WorkingSet<'a> {
    pub(super) fn new(group: &'a mut StoredGroup, rows: &'a dyn Rows) -> WorkingSet<'a> {
        WorkingSet {
            table: group.summary.empty_table(),
            group,
            rows,
            originals: BTreeMap::new(),
            read_bytes: 0,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.read_bytes > READ_BYTES_MAX
    }

    /// Reads a key into the table, unless it was read before.
    pub(super) fn fetch(&mut self, key: impl Into<Cow<'a, [u8]>>, need: Need) -> DiskResult<()> {
        let key = key.into();
        if self.originals.contains_key(&key) {
            return Ok(());
        }
        let name = name_of(self.rows, &key);
        let mut row = self.group.row(self.rows, &self.group.summary.head_key(&name))?;
        let (mut collection, mut omitted_bytes) = (None, 0);
        if let Some(row) = &mut row {
            let head = Head::decode(&name, row)?;
            omitted_bytes = head.inline.len();
            match (need, head.kind) {
                _ if head.end <= self.table.clock() => {}
                (Need::Presence, _) => self.table.change(&key, |_| (Change::Set(&[], head.end), ())),
                (Need::String, Some(kind)) => self.table.insert_object(Object {
                    key: head.key.into(),
                    end: head.end,
                    changed: head.changed,
                    value: Value::new(kind),
                }),
                _ => {
                    let found = self.read_value(&name, &head)?;
                    self.table.insert_copy(&found.record);
                    collection = Some(found).filter(|found| !found.parts.is_empty());
                    omitted_bytes = 0;
                }
            }
            row.truncate(row.len() - omitted_bytes);
            row.shrink_to(KEPT_CAPACITY_BYTES);
        }
        self.originals.insert(key, Original { name, head: row, omitted_bytes, collection });
        Ok(())
    }

    /// Like `fetch`, for a set that will be released. It keeps no copy of the row.
    pub(super) fn fetch_to_read(&mut self, key: impl Into<Cow<'a, [u8]>>, need: Need) -> DiskResult<()> {
        if self.read_bytes > QUERY_BYTES_MAX {
            return Err(format!(
                "a read names more than {} MiB of values; use fewer keys",
                QUERY_BYTES_MAX >> 20
            )
            .into());
        }
        let key = key.into();
        self.fetch(key.clone(), need)?;
        if let Some(original) = self.originals.get_mut(&key) {
            original.head = None;
        }
        Ok(())
    }

    fn read_value(&mut self, name: &[u8], head: &Head<'_>) -> DiskResult<Collection> {
        let group = &mut *self.group;
        if let Some(cached) = group.take_cached(head) {
            return Ok(cached);
        }
        self.read_bytes += head.bytes();
        let (record, parts) =
            head.record(|part| group.row(self.rows, &group.summary.part_key(name, part)))?;
        Ok(Collection { record, parts })
    }

    /// Drops all keys of the group.
    pub(super) fn clear(&mut self) {
        self.group.summary.update_from(&self.table);
        self.group.begin_generation();
        self.originals.clear();
        self.table = self.group.summary.empty_table();
    }

    /// Stages all changes and empties the set.
    pub(super) fn stage(&mut self) -> DiskResult<()> {
        self.group.summary.update_from(&self.table);
        for (key, original) in std::mem::take(&mut self.originals) {
            let collection = self.group.stage_key(self.rows, original, self.table.record(&key))?;
            self.group.keep_cached(collection);
        }
        (self.table, self.read_bytes) = (self.group.summary.empty_table(), 0);
        Ok(())
    }

    /// Ends a read.
    pub(super) fn release(self) {
        self.originals.into_values().for_each(|original| self.group.keep_cached(original.collection));
    }
}

impl StoredGroup {
    /// Stages the rows that turn `original` into `record`. Returns the collection as it will be stored, if it has parts.
    pub(super) fn stage_key(
        &mut self,
        rows: &dyn Rows,
        original: Original,
        record: Option<&Record>,
    ) -> DiskResult<Option<Collection>> {
        let name = &original.name[..];
        let old = original.head.as_deref().map(|row| Head::decode(name, row)).transpose()?;
        let before = original.collection.or_else(|| self.take_cached(old.as_ref()?));
        if let (Some(old), None) = (&old, &before) {
            self.delete_parts(rows, name, old)?;
        }
        let parts = self.stage_parts(name, before.as_ref(), record);
        let new = record.map(|record| Head::new(record, parts.first().copied().unwrap_or(0)));

        let measure =
            |head: &Option<Head<'_>>| head.as_ref().map_or((0, 0, NEVER), |head| (1, head.bytes(), head.end));
        let ((old_keys, old_bytes, old_end), (keys, bytes, end)) = (measure(&old), measure(&new));
        let summary = &mut self.summary;
        summary.keys = (summary.keys + keys).saturating_sub(old_keys);
        summary.bytes = (summary.bytes + bytes).saturating_sub(old_bytes + original.omitted_bytes as u64);
        summary.next_expiry = summary.next_expiry.min(end);
        for (time, row) in [(old_end, None), (end, Some(Vec::new()))] {
            if old_end != end && time != NEVER {
                self.staged.insert(summary.expiry_key(time, name), row);
            }
        }
        let row = new.as_ref().map(Head::encode);
        if row != original.head || original.omitted_bytes > 0 {
            self.staged.insert(summary.head_key(name), row);
        }
        Ok(record.filter(|_| !parts.is_empty()).map(|record| Collection { record: record.clone(), parts }))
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
    fn stage_parts(&mut self, name: &[u8], before: Option<&Collection>, record: Option<&Record>) -> Vec<u64> {
        let none = Pack::default();
        let [old_pack, pack] = [before.map(|before| &before.record), record].map(|record| {
            let pack = record.and_then(Record::object).map(|object| object.value.pack());
            pack.filter(|pack| pack.piece(1).is_some()).unwrap_or(&none)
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

    fn take_cached(&mut self, head: &Head<'_>) -> Option<Collection> {
        if head.first_part == 0 {
            return None;
        }
        self.cache.remove(self.cache.iter().rposition(|cached| cached.record.key() == head.key)?)
    }

    fn keep_cached(&mut self, collection: Option<Collection>) {
        if let Some(collection) = collection.filter(|collection| collection.parts.len() >= CACHED_PARTS_MIN) {
            self.cache.push_back(collection);
            self.shrink_cache(CACHED_MAX);
        }
    }
}
