//! What a [limited](super::limit_entry) entry may cost.
//!
//! The cost is estimated from above before anything changes, from the entry and the sizes of its keys. Those are equal on all replicas
//! and in both stores, and a store on disk knows them without holding the values. Nothing ever has to be rolled back.
//!
//! From feature level 7, an entry that this would refuse gets a second, [`measured`] estimate, which looks into the collections.
//!
//! These rules decide which entries take effect, so they never change. Other rules need another version of the encoding.

mod measured;
mod values;

use std::collections::BTreeMap;

use super::basic::{CommandView, Condition};
use super::codec::{Allowance, AnyCommandView};
use super::decimal::integer;
use super::encoding::Strings;
use super::keys;
use super::keyspace::{Keyspace, Size, Step};
use super::operations::reach::Reach;
use super::operations::{KEYS_BYTES_MAX, OBJECT_BYTES_MAX, Operation, range_size};
use super::pack::PART_BYTES_MAX;
use super::query::AnyQueryView;
use super::record::KEY_BYTES_MAX;
use super::reply::Failure;

/// The most memory that a limited entry may take: what it builds or rewrites, and the collections that one of its commands examines.
/// It suffices for the largest ZUNIONSTORE.
pub const ENTRY_MEMORY_BYTES_MAX: u64 = (KEYS_BYTES_MAX + 2 * OBJECT_BYTES_MAX) as u64;

/// The most bytes of strings that are copied for an entry to run [off its core](super::aside).
pub(super) const COPIED_BYTES_MAX: u64 = 64 << 20;

/// The most work of a limited entry, in bytes of collections that are searched from end to end.
const WORK_MAX: u64 = 1 << 30;
/// One command has limits of its own, and leaves the others this much.
const COMMAND_WORK_MAX: u64 = WORK_MAX / 4 * 3;
/// An entry that reads more strings than [`COPIED_BYTES_MAX`] runs on its core, and may do only this much.
const CORE_WORK_MAX: u64 = 64 << 20;
/// A search of a list usually ends early, so it counts as this many times less than the list, unless it runs on the core.
const SEARCH_RATIO: u64 = 64;
/// What all measurements of an entry may take. Later commands count as in the first estimate.
const ENTRY_LOOKS_MAX: u64 = 1 << 20;
/// A scan stops after about this much.
const SCAN_WORK_MAX: u64 = 16 << 20;
/// The work per byte of a collection that is merged with another.
const ITEM_WORK: u64 = 4;
/// The work of finding or changing one item of a stream.
const LOOKUP_WORK: u64 = 1 << 10;
/// Copying this many bytes of a string is one unit of work.
const STRING_BYTES_PER_WORK: u64 = 4;
/// Beyond this many bytes of strings, a store on disk copies them again for each step.
const RESIDENT_BYTES_MAX: u64 = 3 << 20;

/// What a change to one item rewrites, and what an item takes beyond its own bytes.
const PART_BYTES: u64 = 2 << 10;
const ITEM_OVERHEAD_BYTES: u64 = 16;
/// Trimming a list leaves a deletion for each part, which is this many times smaller.
const DELETION_RATIO: u64 = 16;

/// Whether a command stays within the limits.
pub(super) fn check<K: Keyspace>(
    keys: &mut K,
    command: AnyCommandView<'_>,
    allowance: Allowance,
) -> Result<Result<(), Failure>, K::Error> {
    match estimate(keys, command.clone(), allowance.memory_bytes, None)? {
        Err(_) if allowance.is_measured => {
            estimate(keys, command, allowance.memory_bytes, Some(ENTRY_LOOKS_MAX))
        }
        verdict => Ok(verdict),
    }
}

/// A call needs no allowance to rewrite or search one collection of up to [`OBJECT_BYTES_MAX`]. On a larger one, it is limited like any
/// other entry.
#[inline]
pub(super) fn implied_allowance<K: Keyspace>(
    keys: &mut K,
    command: &AnyCommandView<'_>,
) -> Result<Option<Allowance>, K::Error> {
    use Operation::*;
    let AnyCommandView::Call {
        operation:
            operation @ (LRem | LInsert | SPop | ZPopMin | ZPopMax | ZMPop | ZRemRangeByRank | ZRemRangeByScore),
        arguments,
    } = command
    else {
        return Ok(None);
    };
    let mut is_large = false;
    if keys.table().size_limit.0.is_some() && arguments.clone().nth(1).is_some() {
        keys::of_call(*operation, arguments.clone(), &mut |key, _| {
            keys.size(key).map(|size| is_large |= size.collection > OBJECT_BYTES_MAX as u64)
        })?;
    }
    Ok(is_large.then_some(Allowance { memory_bytes: ENTRY_MEMORY_BYTES_MAX, is_measured: true }))
}

fn estimate<K: Keyspace>(
    keys: &mut K,
    command: AnyCommandView<'_>,
    allowance: u64,
    looks: Option<u64>,
) -> Result<Result<(), Failure>, K::Error> {
    let mut cost = Cost {
        collection_bytes_max: keys.table().size_limit.bytes() as u64,
        keys,
        bounds: BTreeMap::new(),
        work: 0,
        built: 0,
        examined: 0,
        searched: 0,
        skipped: 0,
        strings: 0,
        string_ratio: STRING_BYTES_PER_WORK,
        disk_work: 0,
        looks,
    };
    cost.command(command)?;
    let memory = cost.built + cost.examined.max(cost.searched);
    // Work on one collection needs no allowance, as for an entry without limits. A full node must be able to trim it.
    let edited = cost.bounds.values().map(|bound| bound.edited).max().unwrap_or(0);
    let stalls = cost.strings > COPIED_BYTES_MAX && cost.work - cost.disk_work + cost.skipped > CORE_WORK_MAX;
    Ok(match () {
        _ if stalls || cost.work > WORK_MAX || memory > ENTRY_MEMORY_BYTES_MAX => Err(Failure::EntryTooLarge),
        _ if cost.built - edited + cost.examined > allowance => Err(Failure::NoRoom),
        _ => Ok(()),
    })
}

struct Cost<'k, 'a, K> {
    keys: &'k mut K,
    /// No collection grows beyond this, although some may be larger already.
    collection_bytes_max: u64,
    bounds: BTreeMap<&'a [u8], Bound>,
    work: u64,
    /// The bytes that are held until the entry ends.
    built: u64,
    /// The most bytes that one command holds besides: to combine collections, and to search one.
    examined: u64,
    searched: u64,
    /// The work of searches, ranges and samples that is not counted in `work`.
    skipped: u64,
    /// The size of the strings that are read, each counted once.
    strings: u64,
    /// The bytes of a string that count as one unit of work in this step.
    string_ratio: u64,
    /// The part of `work` that only a store on disk has, off the core.
    disk_work: u64,
    /// What is left for measuring; `None` in the first estimate.
    looks: Option<u64>,
}

/// A key after the steps so far, whichever of them succeed.
#[derive(Clone, Copy, Default)]
struct Bound {
    size: Size,
    /// How much of the value is counted as built. Rewriting it again takes no more memory.
    rewritten: u64,
    /// What trimming counts in `rewritten`. A part is deleted only once, however many steps trim.
    deletions: u64,
    /// What edits of the collection have added to `built`.
    edited: u64,
    /// How many items earlier steps may have added, moved or removed; `u64::MAX` if any number.
    changed_items: u64,
    /// The size of those that they added or moved.
    added_bytes: u64,
    /// The number of items before the entry, once it was needed.
    len: Option<u64>,
}

impl<'a, K: Keyspace> Cost<'_, 'a, K> {
    fn command(&mut self, command: AnyCommandView<'a>) -> Result<(), K::Error> {
        match command {
            AnyCommandView::Basic(CommandView::Set { key, value, condition, get })
            | AnyCommandView::SetFor { key, value, condition, get, .. } => {
                if condition == Condition::Always && !get {
                    self.replace(key, value);
                } else {
                    self.may_set(key, value)?;
                }
            }
            AnyCommandView::Basic(CommandView::Delete { keys }) => {
                keys.for_each(|key| self.replace(key, &[]))
            }
            AnyCommandView::Basic(CommandView::SetMany { pairs }) => {
                pairs.for_each(|(key, value)| self.replace(key, value));
            }
            AnyCommandView::SetManyIfAbsent { mut pairs } => {
                pairs.try_for_each(|(key, value)| self.may_set(key, value))?;
            }
            AnyCommandView::Basic(CommandView::Increment { key, .. })
            | AnyCommandView::IncrementDecimal { key, .. }
            | AnyCommandView::GetDelete { key } => self.may_set(key, &[])?,
            AnyCommandView::Expire { key, .. } | AnyCommandView::GetExpire { key, .. } => {
                self.write_string(key, Some(0), &[])?;
            }
            AnyCommandView::Append { key, value } => self.write_string(key, None, value)?,
            AnyCommandView::SetRange { key, offset, value } => self.write_string(key, Some(offset), value)?,
            AnyCommandView::Call { operation, arguments } => self.call(operation, arguments)?,
            AnyCommandView::Transaction { mut watched, steps } => {
                watched.try_for_each(|(key, _)| self.may_set(key, &[]))?;
                for step in steps.filter_map(Step::decode) {
                    if self.looks.is_some() { self.measured_step(step)? } else { self.step(step)? }
                }
            }
            AnyCommandView::Clear | AnyCommandView::Time | AnyCommandView::Watch { .. } => {}
        }
        Ok(())
    }

    fn step(&mut self, step: Step<'a>) -> Result<(), K::Error> {
        match step {
            Step::Command(command) => self.command(command),
            Step::Query(AnyQueryView::Call { operation, arguments }) => self.call(operation, arguments),
            Step::Query(query) => keys::of_query(query, &mut |key, _| self.may_set(key, &[])),
        }
    }

    /// Charges for reading a key, and returns its bound. Once the entry is refused in any case, no more keys are read.
    fn read(&mut self, key: &'a [u8]) -> Result<&mut Bound, K::Error> {
        let is_wanted = self.work <= WORK_MAX && !self.bounds.contains_key(key);
        let size = if is_wanted { self.keys.size(key)? } else { Size::default() };
        self.strings += size.string;
        let bound = self.bounds.entry(key).or_insert(Bound { size, ..Bound::default() });
        let is_resident = self.strings <= RESIDENT_BYTES_MAX;
        self.work += bound.size.string / if is_resident { self.string_ratio } else { STRING_BYTES_PER_WORK };
        Ok(bound)
    }

    /// Dropping a value is free: it was paid for when it was written, and a full node must be able to delete.
    fn replace(&mut self, key: &'a [u8], value: &[u8]) {
        let size = Size { string: value.len() as u64, collection: 0 };
        self.bounds.insert(key, Bound { size, changed_items: u64::MAX, ..Bound::default() });
    }

    fn may_set(&mut self, key: &'a [u8], value: &[u8]) -> Result<(), K::Error> {
        let size = &mut self.read(key)?.size;
        size.string = size.string.max(value.len() as u64);
        Ok(())
    }

    /// Writes at an offset, or else at the end.
    fn write_string(&mut self, key: &'a [u8], offset: Option<u64>, part: &[u8]) -> Result<(), K::Error> {
        let bound = self.read(key)?;
        let end = offset.unwrap_or(bound.size.string).saturating_add(part.len() as u64);
        bound.size.string = bound.size.string.max(end.min(KEY_BYTES_MAX as u64));
        self.built += bound.rewrite(u64::MAX, bound.size.string);
        Ok(())
    }

    fn call(&mut self, operation: Operation, arguments: Strings<'a>) -> Result<(), K::Error> {
        use Operation::*;
        if operation.is_on_value() {
            return self.call_on_value(operation, arguments);
        }
        let mut named = Vec::new();
        keys::of_call(operation, arguments.clone(), &mut |key, _| {
            self.read(key).map(|bound| named.push((key, bound.size.collection)))
        })?;
        if operation.is_on_streams() {
            self.use_streams(operation, &arguments.collect::<Vec<_>>(), &named);
            return Ok(());
        }
        // A sorted set holds each member twice.
        let copies = if operation.name().starts_with('z') { 2 } else { 1 };
        if let (ZRangeStore, [_, (source, bytes)]) = (operation, &mut named[..])
            && self.bounds[source].changed_items == 0
            && self.work <= WORK_MAX
        {
            let arguments: Vec<_> = arguments.clone().collect();
            let range = self.keys.with_collections(&[source], |table| range_size(table, &arguments))?;
            *bytes =
                range.map_or(*bytes, |(members, names)| (names + members * ITEM_OVERHEAD_BYTES).min(*bytes));
        }
        // An edit needs the whole sizes.
        let whole = self.looks.map(|_| named.clone());
        let reach = self.narrow(operation, &arguments, &mut named)?;
        if !operation.is_lookup() {
            self.skipped += named.iter().map(|(_, bytes)| bytes).sum::<u64>();
        }
        match (operation, &named[..]) {
            (SRandMember | HRandField | ZRandMember, _) => {
                let draws = arguments.clone().nth(1).and_then(integer).map_or(1, i64::unsigned_abs);
                self.skipped += draws.min(CORE_WORK_MAX) * LOOKUP_WORK;
                // On disk, each draw keeps a page. Up to the usual size, a whole collection may be loaded anyway.
                let (bytes, usual) =
                    (named.iter().map(|(_, bytes)| bytes).sum::<u64>(), OBJECT_BYTES_MAX as u64);
                if bytes.min(self.collection_bytes_max) > usual {
                    self.built += bytes.min(draws.saturating_mul(PART_BYTES_MAX as u64));
                }
            }
            (_, [(destination, _), sources @ ..]) if operation.is_store() => {
                let (mut sizes, sum) = (sources.iter().map(|(_, bytes)| *bytes), self.examine(sources));
                let result = match operation {
                    SUnionStore | ZUnionStore => Some(sum),
                    SInterStore | ZInterStore => sizes.min(),
                    _ => sizes.next(),
                };
                let result_max = if operation == ZRangeStore { u64::MAX } else { OBJECT_BYTES_MAX as u64 };
                let result = result.unwrap_or(0).min(result_max);
                self.built += copies * result;
                let bound = self.bounds.entry(destination).or_default();
                (bound.size.collection, bound.changed_items) = (bound.size.collection.max(result), u64::MAX);
            }
            (HScan | SScan | ZScan, [(_, bytes)]) => {
                let pattern = arguments.clone().skip(1).map(|text| text.len() as u64).sum::<u64>();
                self.work += (bytes * pattern).min(SCAN_WORK_MAX);
            }
            (LPos | LRem | LInsert, [(_, bytes)]) => {
                self.work += bytes / SEARCH_RATIO;
                self.searched = self.searched.max(*bytes);
            }
            _ if operation.is_long_read() => _ = self.examine(&named),
            _ => {}
        }
        if operation.is_write() && !operation.is_store() {
            self.edit(operation, &arguments, whole.as_ref().unwrap_or(&named), copies, reach);
        }
        Ok(())
    }

    /// Charges for an operation on streams.
    fn use_streams(&mut self, operation: Operation, arguments: &[&[u8]], named: &[(&'a [u8], u64)]) {
        let largest = named.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
        let effort = operation.stream_effort(arguments, largest);
        // Each further stream may have one entry more than the limit of a delivery.
        self.work += (effort.lookups + 8 * named.len() as u64) * LOOKUP_WORK;
        self.work += effort.scanned + effort.copied / STRING_BYTES_PER_WORK;
        let added =
            effort.added + arguments.iter().map(|text| text.len() as u64 + ITEM_OVERHEAD_BYTES).sum::<u64>();
        let touched = effort.lookups * PART_BYTES + effort.scanned;
        for (key, bytes) in named.iter().filter(|_| operation.is_write()) {
            let bound = self.bounds.entry(key).or_default();
            let deletions = bound.delete(effort.dropped / DELETION_RATIO, self.looks.is_some());
            let built = bound.rewrite(touched + deletions, *bytes) + effort.added.min(*bytes * 8);
            bound.size.collection = (bytes + added + PART_BYTES).min(self.collection_bytes_max.max(*bytes));
            (bound.edited, bound.changed_items) = (bound.edited + built, u64::MAX);
            self.built += built;
        }
    }

    /// Charges for merging these collections. Returns their total size.
    fn examine(&mut self, collections: &[(&[u8], u64)]) -> u64 {
        let bytes = collections.iter().map(|(_, bytes)| bytes).sum::<u64>();
        let levels = u64::from(collections.len().max(2).ilog2());
        self.work += bytes.saturating_mul(ITEM_WORK * levels).min(COMMAND_WORK_MAX);
        self.examined = self.examined.max(bytes);
        bytes
    }

    /// Charges for the parts that an operation may rewrite.
    fn edit(
        &mut self,
        operation: Operation,
        arguments: &Strings<'a>,
        named: &[(&'a [u8], u64)],
        copies: u64,
        reach: Option<Reach>,
    ) {
        use Operation::*;
        let items = arguments.clone().count() as u64;
        let mut added = arguments.clone().map(|text| text.len() as u64 + ITEM_OVERHEAD_BYTES).sum::<u64>();
        let count = arguments.clone().skip(1).last().and_then(integer).unwrap_or(1);
        let changed = match operation {
            ZRemRangeByRank | ZRemRangeByScore | ZRemRangeByLex => reach.map(|reach| reach.items),
            LRem => {
                arguments.clone().nth(1).and_then(integer).map(i64::unsigned_abs).filter(|count| *count > 0)
            }
            LTrim => None,
            LMove | RPopLPush => Some(1),
            SPop | LPop | RPop | LMPop | ZPopMin | ZPopMax | ZMPop => Some(count.unsigned_abs()),
            _ => Some(items),
        };
        let changed = changed.map_or(u64::MAX, |changed| changed.max(1));
        let reached = reach.map_or(u64::MAX, |reach| reach.bytes);
        let moved = if matches!(operation, LMove | RPopLPush) { reached } else { 0 };
        for (n, (key, bytes)) in named.iter().enumerate() {
            let mut touched = match operation {
                LRem | ZRemRangeByRank | ZRemRangeByScore | ZRemRangeByLex => *bytes,
                LTrim => bytes / DELETION_RATIO,
                LMove | RPopLPush => KEY_BYTES_MAX as u64,
                SPop | LPop | RPop | LMPop | ZPopMin | ZPopMax | ZMPop => {
                    let touched = count.unsigned_abs().saturating_mul(PART_BYTES).min(*bytes);
                    // A pop whose reply is too large removes nothing, so it can be repeated.
                    self.work += touched;
                    touched
                }
                _ => items * PART_BYTES,
            };
            let bound = self.bounds.entry(key).or_default();
            bound.changed_items = bound.changed_items.saturating_add(changed);
            let arrived = added.saturating_add(if n > 0 { moved } else { 0 });
            bound.added_bytes = bound.added_bytes.saturating_add(arrived).min(self.collection_bytes_max);
            if self.looks.is_some() {
                let taken = if operation == LRem { changed.saturating_mul(added) } else { reached };
                touched = touched.min(bound.changed_items.saturating_mul(PART_BYTES).saturating_add(taken));
            }
            if operation == LTrim {
                touched = bound.delete(touched, self.looks.is_some());
            }
            let rewritten = bound.rewrite(touched, *bytes);
            bound.size.collection = (bytes + added).min(self.collection_bytes_max.max(*bytes));
            bound.edited += copies * rewritten;
            self.built += copies * rewritten;
            if matches!(operation, LMove | RPopLPush) {
                added += rewritten;
            }
        }
    }
}

impl Bound {
    /// Counts the deletions of a trim, and returns how many bytes of them are new. In the first estimate, all are.
    fn delete(&mut self, bytes: u64, is_measured: bool) -> u64 {
        let more = if is_measured { bytes.saturating_sub(self.deletions) } else { bytes };
        self.deletions += more;
        more
    }

    /// Counts up to `bytes` more of a value of `size` as rewritten, and returns how many that were.
    fn rewrite(&mut self, bytes: u64, size: u64) -> u64 {
        let more = bytes.min(size.saturating_sub(self.rewritten));
        self.rewritten += more;
        more
    }
}
