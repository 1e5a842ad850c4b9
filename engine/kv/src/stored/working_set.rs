//! Reading keys into a scratch table, and running commands on them.

use std::cell::Cell;
use std::collections::BTreeMap;

use logdrive_api::DiskResult;

use super::layout::{Head, suffix};
use super::staging::{Chain, Original};
use super::{Rows, StoredGroup};
use crate::answer::{answer_query, version_at};
use crate::keys::{self, Need};
use crate::keyspace::{Keyspace, Size};
use crate::object::{Kind, Object, Value};
use crate::operations::KEYS_BYTES_MAX;
use crate::pack::reading_from;
use crate::read_context::ReadContext;
use crate::record::Record;
use crate::reply::{Failure, VALUES_BYTES_MAX};
use crate::reply_limit::{limit, note_oversized};
use crate::table::{Change, Table};
use crate::watches::Watches;
use crate::{AnyCommandView, AnyQueryView, Operation, QueryView, Reply};

/// A working set that has read this much is staged before the next command.
const READ_BYTES_MAX: u64 = 4 << 20;
/// A draft fails once it has read this much.
const DRAFT_BYTES_MAX: u64 = 320 << 20;
/// A smaller allocation is not worth shrinking.
const KEPT_CAPACITY_BYTES: usize = 256;
/// A key with a longer row is not kept after a look at its size.
const SIZED_BYTES_MAX: usize = 16 << 10;

/// The keys that one call has read.
pub(super) struct WorkingSet<'a> {
    pub(super) group: &'a mut StoredGroup,
    rows: &'a dyn Rows,
    pub(super) table: Table,
    originals: BTreeMap<Vec<u8>, Original>,
    /// The keys that the current command only reads. They may lack their values, so they leave the set when it ends.
    borrowed: Vec<Vec<u8>>,
    read_bytes: Cell<u64>,
    /// The size of the collections that the current command has borrowed.
    source_bytes: u64,
    /// The group's clock at the time of a query, which may be ahead of the last entry.
    time: u64,
}

impl<'a> WorkingSet<'a> {
    pub(super) fn new(group: &'a mut StoredGroup, rows: &'a dyn Rows) -> WorkingSet<'a> {
        WorkingSet {
            table: group.summary.empty_table(),
            group,
            rows,
            originals: BTreeMap::new(),
            borrowed: Vec::new(),
            read_bytes: Cell::new(0),
            source_bytes: 0,
            time: 0,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.read_bytes.get() > READ_BYTES_MAX
    }

    fn read_head(&self, key: &[u8], need: Need) -> DiskResult<Original> {
        let head_key = self.group.summary.head_key_of(self.rows, key);
        self.group.original(self.rows, head_key, matches!(need, Need::String | Need::Value))
    }

    /// Reads a key into the table, unless it is there.
    fn fetch(&mut self, key: &[u8], need: Need) -> DiskResult<()> {
        if self.originals.contains_key(key) {
            Ok(())
        } else {
            self.insert(key, self.read_head(key, need)?, need)
        }
    }

    fn insert(&mut self, key: &[u8], mut original: Original, need: Need) -> DiskResult<()> {
        if let Some(row) = &mut original.head {
            let name = suffix(&original.head_key);
            let head = Head::decode(name, row)?;
            let is_live = head.end > self.table.clock();
            let is_wanted = match (need, head.kind) {
                (Need::Value, _) | (Need::String, None) | (Need::Stream, Some(Kind::Stream)) => true,
                // A command fails once its collections are too large, whatever the others hold.
                (Need::Collection, Some(_)) => self.source_bytes <= KEYS_BYTES_MAX as u64,
                _ => false,
            };
            // A tree stays, so that the next step finds the pages that this one reads.
            let stays = matches!(need, Need::Value | Need::Replace)
                || is_wanted && (need == Need::Stream || !head.trees.is_empty());
            let is_borrowed = is_live && !stays;
            match head.kind {
                _ if !is_live => {}
                _ if is_wanted => {
                    let is_source = need == Need::Collection && head.end > self.time;
                    self.source_bytes += if is_source { head.size().collection } else { 0 };
                    let (record, chain) = self.read_value(name, &head)?;
                    self.table.insert_record(record);
                    original.chain = chain;
                }
                None => self.table.change(key, |_| (Change::Set(&[], head.end), ())),
                Some(kind) => self.table.insert_object(Object {
                    key: key.into(),
                    end: head.end,
                    changed: head.changed,
                    value: Value::new(kind),
                }),
            }
            if is_borrowed {
                self.borrowed.push(key.to_vec());
                original.head = None;
            } else if !(is_live && is_wanted) {
                original.omitted_bytes += head.inline.len();
                row.truncate(row.len() - head.inline.len());
                row.shrink_to(KEPT_CAPACITY_BYTES);
            }
        }
        self.read_bytes.update(|bytes| bytes + (key.len() + size_of::<Original>()) as u64);
        self.originals.insert(key.to_vec(), original);
        Ok(())
    }

    fn read_value(&mut self, name: &[u8], head: &Head<'_>) -> DiskResult<(Record, Option<Chain>)> {
        let group = &mut *self.group;
        self.read_bytes.update(|bytes| bytes + head.memory_bytes());
        if let Some(cached) = group.take_cached(head) {
            return Ok((cached.record.clone(), Some(cached)));
        }
        let (record, parts) = head
            .record(&group.summary, name, |part| group.row(self.rows, &group.summary.part_key(name, part)))?;
        let chain = (!parts.is_empty()).then(|| Chain { record: record.clone(), parts });
        Ok((record, chain))
    }

    /// Runs `call`, which may read pages, and then drops the borrowed keys.
    fn run<R>(&mut self, call: impl FnOnce(&mut Table) -> R) -> DiskResult<R> {
        let read = |key: &[u8]| {
            let row = self.group.row(self.rows, key)?;
            self.read_bytes.update(|bytes| bytes + row.as_ref().map_or(0, Vec::len) as u64);
            Ok(row)
        };
        let result = reading_from(&read, || call(&mut self.table))?;
        for key in self.borrowed.drain(..) {
            self.table.remove(&key);
            self.group
                .keep_cached(self.rows, self.originals.remove(&key).and_then(|original| original.chain));
        }
        self.source_bytes = 0;
        Ok(result)
    }

    /// Answers a query about keys. Returns whether the reply depends on an expiry between the group's clock and `time`.
    pub(super) fn answer(
        &mut self,
        query: AnyQueryView<'_>,
        (time, seed): (u64, u64),
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        self.time = self.table.group_clock().advanced(time).now();
        if let AnyQueryView::Versions { keys } = query {
            let (mut versions, mut saw_expired) = (Vec::new(), false);
            for key in keys {
                self.fetch(key, Need::String)?;
                self.run(|table| {
                    let context = ReadContext::new(table, time, seed);
                    versions.extend(version_at(&context, key).to_le_bytes());
                    saw_expired |= context.saw_expired();
                })?;
            }
            Reply::Value(&versions).encode(reply);
            return Ok(saw_expired);
        }
        let (is_get_many, mut reply_bytes) =
            (matches!(query, AnyQueryView::Basic(QueryView::GetMany { .. })), 0);
        let bytes_max = limit().min(VALUES_BYTES_MAX);
        keys::of_query(query.clone(), &mut |key, need| {
            // An MGET whose reply is too large fails whatever its other keys hold, so those are only measured.
            if reply_bytes <= bytes_max {
                self.fetch(key, need)?;
                if is_get_many && let Some(found) = self.table.find(key).filter(|found| found.end > self.time)
                {
                    reply_bytes += found.value.string().map_or(0, <[u8]>::len);
                }
            } else if reply_bytes <= VALUES_BYTES_MAX {
                reply_bytes += self.size(key)?.string as usize;
            }
            DiskResult::Ok(())
        })?;
        if reply_bytes > bytes_max && bytes_max < VALUES_BYTES_MAX {
            note_oversized(reply_bytes, std::iter::empty(), VALUES_BYTES_MAX);
            Reply::Failed(Failure::ReplyTooLarge).encode(reply);
            return self.run(|_| false);
        }
        self.run(|table| {
            let context = ReadContext::new(table, time, seed);
            answer_query(&context, query, reply);
            context.saw_expired()
        })
    }

    /// A key for a draft, which makes its own copy.
    pub(super) fn fetch_for_draft(&mut self, key: &[u8]) -> DiskResult<Option<&Record>> {
        if self.read_bytes.get() > DRAFT_BYTES_MAX {
            let limit = DRAFT_BYTES_MAX >> 20;
            return Err(format!("a script names more than {limit} MiB of values; use fewer keys").into());
        }
        self.fetch(key, Need::Value)?;
        if let Some(original) = self.originals.get_mut(key) {
            original.head = None;
        }
        Ok(self.table.record(key))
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
            let chain = self.group.stage_key(self.rows, original, self.table.record(&key))?;
            self.group.keep_cached(self.rows, chain);
        }
        let staged = std::mem::replace(&mut self.table, self.group.summary.empty_table());
        self.table.begin(staged.index(), staged.is_limited());
        (self.table.is_ambiguous, self.table.searches_parts) = (staged.is_ambiguous, staged.searches_parts);
        (self.table.size_limit, self.table.fullest) = (staged.size_limit, staged.fullest);
        self.read_bytes.set(0);
        Ok(())
    }

    fn make_room(&mut self) -> DiskResult<()> {
        if self.is_full() { self.stage() } else { Ok(()) }
    }

    /// Ends a read.
    pub(super) fn release(self) {
        self.originals.into_values().for_each(|original| self.group.keep_cached(self.rows, original.chain));
    }
}

impl Keyspace for WorkingSet<'_> {
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn table(&self) -> &Table {
        &self.table
    }

    fn watches(&self) -> &Watches {
        &self.group.watches
    }

    fn size(&mut self, key: &[u8]) -> DiskResult<Size> {
        if self.originals.contains_key(key) {
            return Ok(Size::of(self.table.record(key)));
        }
        let original = self.read_head(key, Need::Value)?;
        let head =
            original.head.as_deref().map(|row| Head::decode(suffix(&original.head_key), row)).transpose()?;
        let is_small = head.as_ref().is_none_or(|head| head.memory_bytes() <= SIZED_BYTES_MAX as u64);
        let size = head.filter(|head| head.end > self.table.clock()).map(|head| head.size());
        if is_small && !self.is_full() {
            // The command will need it next.
            self.insert(key, original, Need::Value)?;
        }
        Ok(size.unwrap_or_default())
    }

    fn with_collections<R>(&mut self, keys: &[&[u8]], look: impl FnOnce(&Table) -> R) -> DiskResult<R> {
        self.make_room()?;
        keys.iter().try_for_each(|key| self.fetch(key, Need::Collection))?;
        self.run(|table| look(table))
    }

    fn version(&mut self, key: &[u8]) -> DiskResult<u64> {
        self.fetch(key, Need::String)?;
        self.run(|table| table.record(key).map_or(0, Record::version))
    }

    fn command(&mut self, command: AnyCommandView<'_>, reply: &mut Vec<u8>) -> DiskResult<()> {
        self.make_room()?;
        let pops =
            matches!(command, AnyCommandView::Call { operation: Operation::LMPop | Operation::ZMPop, .. });
        let mut is_found = false;
        keys::of_command(command.clone(), &mut |key, need| {
            // These pops look no further than the first key that exists.
            if !is_found {
                self.fetch(key, need)?;
                is_found = pops && self.table.record(key).is_some();
            }
            DiskResult::Ok(())
        })?;
        // The table has the marks only meanwhile, because it takes the reading of a key for a change.
        self.table.watches = std::mem::take(&mut self.group.watches);
        self.group.watches = self.run(|table| {
            table.execute(command, reply);
            std::mem::take(&mut table.watches)
        })?;
        Ok(())
    }

    fn query(&mut self, query: AnyQueryView<'_>, seed: u64, reply: &mut Vec<u8>) -> DiskResult<()> {
        self.make_room()?;
        self.answer(query, (0, seed), reply).map(drop)
    }
}
