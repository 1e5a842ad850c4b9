//! Roughly how long a request can take, in nanoseconds of an optimised build. The `costs` example measures what stays on the core.
//!
//! It decides where a request runs and when a turn ends, never what an entry does. So unlike the [cost](super::cost), it may change.

use std::convert::Infallible;

use super::basic::{CommandView, Condition};
use super::codec::AnyCommandView;
use super::decimal::integer;
use super::encoding::Strings;
use super::expiry::{Expiry, NEVER};
use super::keys::{self, Need};
use super::keyspace::{Size, Step};
use super::object::Value;
use super::operations::reach::{self, COMMAND_LOOKS_MAX, Gauge, Reach};
use super::operations::{Operation, SEARCHED_FROM, Scan, extended_len, is_in_place, range_len};
use super::pack::Item;
use super::query::AnyQueryView;
use super::record::{KEY_BYTES_MAX, Record};
use super::reply_limit::limit;
use super::stream_calls::LOOKUPS_PER_DELIVERY;
use super::table::Table;

/// A longer request runs [off the core](super::aside).
pub(super) const CORE_NANOS_MAX: u64 = 10_000_000;
/// A [draft](super::Draft) cannot leave the core, so it refuses a longer command.
pub(super) const DRAFTED_NANOS_MAX: u64 = 60_000_000;

/// Finding a key, or an item of a collection of up to [`CACHED_BYTES`].
const CACHED_LOOKUP: u64 = 200;
const CACHED_BYTES: u64 = 1 << 20;
/// The same in a larger collection, and in one so large that each step of the search misses the processor's cache.
const LOOKUP: u64 = 500;
const DISTANT_LOOKUP: u64 = 1_500;
const DISTANT_BYTES: u64 = 8 << 20;
/// For each item: passing it, copying it to a reply or a pack, one level of a merge, and sorting it.
const PASS: u64 = 4;
const COPY: u64 = 20;
const MERGE: u64 = 10;
const SORT: u64 = 100;
/// The bytes that are copied in a nanosecond.
const BYTES_PER_NANO: u64 = 2;

/// Measuring what a command reaches gets one look for this much of its estimate. Less than the minimum is not worth measuring.
const NANOS_PER_LOOK: u64 = 8 * PASS;
const MEASURED_NANOS_MIN: u64 = 4_000;
/// A search of a list is always tried on about this many elements, since most end early.
const TRIED_ELEMENTS: u64 = 1_024;
/// The most steps that the pattern of a scan takes for each item.
const MATCH_STEPS: u64 = 1 << 10;

/// The effort of a command, which may be a transaction.
pub(super) fn of_command(group: &Table, command: AnyCommandView<'_>) -> u64 {
    let AnyCommandView::Transaction { watched, steps } = command else {
        return of_step(group, Step::Command(command));
    };
    let mut effort = Effort::new(group);
    watched.for_each(|(key, _)| effort.key(key, Need::String));
    for bytes in steps {
        Step::decode(bytes).into_iter().for_each(|step| effort.step(step));
        effort.added.bytes += bytes.len() as u64;
    }
    effort.nanos
}

pub(super) fn of_step(group: &Table, step: Step<'_>) -> u64 {
    if let Some(bytes) = written_in_place(group, &step) {
        return CACHED_LOOKUP + bytes / BYTES_PER_NANO;
    }
    let mut effort = Effort::new(group);
    effort.step(step);
    effort.nanos
}

/// The bytes that a step on its own writes, if it does not copy the string that is there. One that grows has room to spare.
fn written_in_place(group: &Table, step: &Step<'_>) -> Option<u64> {
    use AnyCommandView::*;
    match *step {
        Step::Query(AnyQueryView::Type { .. } | AnyQueryView::Memory { .. }) => Some(0),
        Step::Command(
            Append { value, .. }
            | Basic(CommandView::Set {
                value,
                condition: Condition::IfAbsent | Condition::IfPresent,
                get: false,
                ..
            })
            | SetFor { value, condition: Condition::IfAbsent | Condition::IfPresent, get: false, .. },
        ) => Some(value.len() as u64),
        Step::Command(SetRange { key, offset, value }) => {
            let padding = offset.min(KEY_BYTES_MAX as u64).saturating_sub(Size::of(group.record(key)).string);
            Some(padding + value.len() as u64)
        }
        Step::Command(Expire { expiry: Expiry::After(..=0), .. }) => Some(0),
        Step::Command(Expire { key, expiry, .. }) => {
            ((group.record(key)?.end() == NEVER) == (expiry == Expiry::Never)).then_some(0)
        }
        _ => None,
    }
}

/// The size of a collection or a string.
#[derive(Clone, Copy, Default)]
struct Shape {
    items: u64,
    bytes: u64,
}

impl Shape {
    fn plus(self, other: Shape) -> Shape {
        Shape { items: self.items.saturating_add(other.items), bytes: self.bytes.saturating_add(other.bytes) }
    }

    fn max(self, other: Shape) -> Shape {
        Shape { items: self.items.max(other.items), bytes: self.bytes.max(other.bytes) }
    }

    /// Up to `count` items of average size.
    fn part(self, count: u64) -> Shape {
        let items = count.min(self.items);
        Shape { items, bytes: (self.bytes / self.items.max(1)).saturating_mul(items) }
    }

    fn nanos(self, per_item: u64) -> u64 {
        self.items.saturating_mul(per_item).saturating_add(self.bytes / BYTES_PER_NANO)
    }

    fn lookup(self) -> u64 {
        match self.bytes {
            ..CACHED_BYTES => CACHED_LOOKUP,
            CACHED_BYTES..DISTANT_BYTES => LOOKUP,
            _ => DISTANT_LOOKUP,
        }
    }
}

/// The steps of one request. Which keys the earlier ones have changed is not tracked: any key may have grown by what they did.
struct Effort<'a> {
    group: &'a Table,
    nanos: u64,
    /// What earlier steps have added from their arguments.
    added: Shape,
    /// The largest value that an earlier step has made from others.
    built: Shape,
    /// An earlier step may have changed something.
    has_written: bool,
}

impl<'a> Effort<'a> {
    fn new(group: &'a Table) -> Effort<'a> {
        Effort { group, nanos: 0, added: Shape::default(), built: Shape::default(), has_written: false }
    }

    fn spend(&mut self, nanos: u64) {
        self.nanos = self.nanos.saturating_add(nanos);
    }

    fn value(&self, key: &[u8]) -> Option<&'a Value> {
        reach::value(self.group, key)
    }

    fn shape(&self, key: &[u8]) -> Shape {
        let record = self.group.record(key);
        let items = record.and_then(Record::object).map_or(0, |object| object.value.pack().len() as u64);
        let Size { string, collection } = Size::of(record);
        Shape { items, bytes: string + collection }.max(self.built).plus(self.added)
    }

    fn step(&mut self, step: Step<'_>) {
        let is_read = step.is_read();
        let mut visit = |key, need| {
            self.key(key, need);
            Ok::<(), Infallible>(())
        };
        match step {
            Step::Command(AnyCommandView::Call { operation, arguments })
            | Step::Query(AnyQueryView::Call { operation, arguments }) => self.call(operation, arguments),
            Step::Command(AnyCommandView::SetRange { key, offset, .. }) => {
                self.key(key, Need::Value);
                let padded = Shape { items: 0, bytes: offset.min(KEY_BYTES_MAX as u64) };
                self.spend(padded.nanos(0));
                self.built = self.built.max(padded);
            }
            Step::Command(command) => _ = keys::of_command(command, &mut visit),
            Step::Query(query) => _ = keys::of_query(query, &mut visit),
        }
        self.has_written |= !is_read;
    }

    /// A use of a key that may copy or hash its string.
    fn key(&mut self, key: &[u8], need: Need) {
        let bytes = match need {
            Need::Replace | Need::Presence => 0,
            _ => Size::of(self.group.record(key)).string.max(self.built.bytes.min(KEY_BYTES_MAX as u64)),
        };
        self.spend(CACHED_LOOKUP + bytes.min(limit() as u64) / BYTES_PER_NANO);
    }

    fn call(&mut self, operation: Operation, strings: Strings<'_>) {
        let mut shapes = Vec::new();
        let Ok(()) = keys::of_call(operation, strings.clone(), &mut |key, _| {
            shapes.push(self.shape(key));
            Ok::<(), Infallible>(())
        });
        let (arguments, first): (Vec<_>, _) =
            (strings.collect(), shapes.first().copied().unwrap_or_default());
        let count = arguments.len() as u64;
        let each = match operation {
            Operation::LPush | Operation::LPushX | Operation::RPush | Operation::RPushX => CACHED_LOOKUP,
            // Its arguments are only copied.
            Operation::XAdd => COPY,
            // A sorted set is searched by name, and then by score.
            _ if operation.name().starts_with('z') => 2 * first.lookup(),
            _ => first.lookup(),
        };
        self.spend(count * each);
        if !operation.is_lookup() && !shapes.is_empty() {
            let nanos = self.beyond_lookups(operation, &arguments, &shapes);
            self.spend(nanos);
        }
        self.added.items += if operation.is_write() { count } else { 0 };
    }

    /// What an operation takes beyond looking up its arguments. `shapes` has one for each key.
    fn beyond_lookups(&mut self, operation: Operation, arguments: &[&[u8]], shapes: &[Shape]) -> u64 {
        use Operation::*;
        let (first, largest) =
            (shapes[0], shapes.iter().fold(Shape::default(), |most, shape| most.max(*shape)));
        let number = |at: usize| arguments.get(at).and_then(|text| integer(text));
        let last = arguments[1..].last().and_then(|text| integer(text)).map_or(1, i64::unsigned_abs);
        match operation {
            HKeys => {
                let names = |gauge: &mut Gauge| {
                    gauge
                        .pass(self.value(arguments[0])?.pack().iter().map(|item| Item { value: &[], ..item }))
                };
                replied(self.measured(first.bytes / BYTES_PER_NANO, names).unwrap_or(first))
            }
            HGetAll | HVals | SMembers => replied(first),
            LRange => replied(first.part(span(number(1), number(2), first.items))),
            // Whole parts are dropped.
            LTrim => first.part(first.items - span(number(1), number(2), first.items)).bytes / 16,
            LPos | LRem | LInsert => self.search(operation, arguments, first),
            // The first element to move is paid for by the reply. A transaction can drop its replies.
            LMove | RPopLPush => {
                u64::from(self.has_written) * first.bytes.min(KEY_BYTES_MAX as u64) / BYTES_PER_NANO
            }
            LPop | RPop | LMPop => largest.part(last).nanos(COPY),
            SPop => first.part(last).nanos(LOOKUP),
            ZPopMin | ZPopMax | ZMPop => removal(largest, last),
            HRandField | SRandMember | ZRandMember => {
                let count = number(1).map_or(1, |count| {
                    if count < 0 { count.unsigned_abs() } else { first.items.min(count as u64) }
                });
                count.min(limit() as u64 / 4).saturating_mul(first.lookup() + first.part(1).nanos(0))
            }
            HScan | SScan | ZScan => {
                let Ok(scan) = Scan::read(&arguments[1..]) else { return 0 };
                let (scanned, pattern) =
                    (first.part(scan.looks as u64), scan.pattern.map_or(0, <[u8]>::len) as u64);
                scanned.nanos(2 * COPY)
                    + scanned
                        .bytes
                        .saturating_mul(pattern)
                        .min(scanned.items * MATCH_STEPS + scanned.bytes * MERGE)
            }
            ZRange | ZRevRange | ZRangeByScore | ZRevRangeByScore | ZRangeByLex | ZRevRangeByLex => {
                replied(first.part(self.range(operation, arguments)))
            }
            ZRemRangeByRank | ZRemRangeByScore | ZRemRangeByLex => {
                removal(first, self.range(operation, arguments))
            }
            ZRangeStore => {
                let result = largest.part(self.range(operation, &arguments[1..]));
                self.built = self.built.max(result);
                result.nanos(2 * SORT)
            }
            SInter | SInterCard | SInterStore | ZInter | ZInterCard | ZInterStore | SUnion | SUnionStore
            | ZUnion | ZUnionStore | SDiff | SDiffStore | ZDiff | ZDiffStore => {
                let whole = self.combine(operation, &shapes[usize::from(operation.is_store())..]);
                let reached = self.reached(operation, arguments, whole);
                reached.map_or(whole, |each| whole.min(each.nanos(2 * MERGE) * shapes.len() as u64))
            }
            _ if operation.is_on_streams() => self.on_streams(operation, arguments, largest),
            GetBit | BitFieldRo => 0,
            SetBit | BitField => {
                let len = extended_len(arguments, operation == BitField).min(KEY_BYTES_MAX as u64);
                let copied =
                    if is_in_place(arguments[0], arguments.len() / 3) { 0 } else { 2 * first.bytes.max(len) };
                self.built = self.built.max(Shape { items: 0, bytes: len });
                (len.saturating_sub(first.bytes) + copied) / BYTES_PER_NANO
            }
            Rename | RenameNx | Copy => {
                self.built = self.built.max(first);
                // A string is copied twice, and so may a collection be: a sorted set holds each member twice.
                let copied = if operation == Copy && !self.group.is_draft { first.bytes } else { 0 };
                let string = self.value(arguments[0]).map_or(first.bytes.min(KEY_BYTES_MAX as u64), |_| 0);
                largest.bytes / 16 + 2 * string.max(copied) / BYTES_PER_NANO
            }
            // Any other may go through all that its keys hold, and leave that in one of them.
            _ => {
                self.built = if operation.is_write() && shapes.len() > 1 {
                    self.built.max(largest)
                } else {
                    self.built
                };
                shapes.iter().fold(Shape::default(), |sum, shape| sum.plus(*shape)).nanos(COPY)
            }
        }
    }

    /// An operation on streams, of which the largest has this shape.
    fn on_streams(&self, operation: Operation, arguments: &[&[u8]], stream: Shape) -> u64 {
        let (entries, of_groups) = operation.stream_walk(self.group, arguments);
        let effort = operation.stream_effort(arguments, stream.bytes);
        let passed = if effort.scanned > 0 { (of_groups + self.added.items) * COPY } else { 0 };
        let rest = match operation {
            _ if !operation.is_write() => {
                // An entry is four tokens, and two more for each field.
                let returned = stream.part(entries.saturating_add(self.added.items));
                replied(Shape { items: returned.items * 4 + returned.bytes / 16, ..returned })
            }
            // Both ends of a busy stream stay in the cache.
            Operation::XAdd => effort.lookups * LOOKUP,
            // The first delivery is paid for by the reply. A transaction can drop its replies.
            _ if self.has_written => effort.lookups * stream.lookup() + effort.copied / BYTES_PER_NANO,
            Operation::XReadGroup => effort.lookups.min(entries * LOOKUPS_PER_DELIVERY) * stream.lookup(),
            _ => effort.lookups * stream.lookup(),
        };
        let trimmed = || operation.stream_trim(self.group, arguments) + self.added.items + self.built.items;
        passed + rest + if effort.dropped > 0 { stream.part(trimmed()).bytes / 16 } else { 0 }
    }

    fn combine(&mut self, operation: Operation, sources: &[Shape]) -> u64 {
        let name = operation.name();
        let all = sources.iter().fold(Shape::default(), |sum, shape| sum.plus(*shape));
        let result = match &name[1..5] {
            "inte" => sources.iter().copied().min_by_key(|shape| shape.items).unwrap_or_default(),
            "diff" => sources.first().copied().unwrap_or_default(),
            _ => all,
        };
        let levels = u64::from(sources.len().max(1).ilog2()) + 1;
        let read = |source: &Shape| match source.items / SEARCHED_FROM as u64 > result.items {
            true => result.nanos(source.lookup()),
            false => source.nanos(MERGE * levels),
        };
        if operation.is_store() {
            self.built = self.built.max(result);
        }
        let built = match name {
            _ if name.ends_with("card") => 0,
            _ if name.starts_with('z') => result.nanos(SORT + COPY),
            _ => result.nanos(COPY),
        };
        sources.iter().map(read).fold(built, u64::saturating_add)
    }

    /// The members that a command on a range goes through. `arguments` begin with the sorted set.
    fn range(&self, operation: Operation, arguments: &[&[u8]]) -> u64 {
        let there = match arguments.first().and_then(|key| self.value(key)) {
            Some(Value::Sorted(sorted)) => {
                // A new member with another score makes a write go through a range of names from the start.
                let may_walk = self.added.items > 0
                    && matches!(operation, Operation::ZRemRangeByLex | Operation::ZRangeStore);
                if may_walk { sorted.len() } else { range_len(sorted, operation.name(), &arguments[1..]) }
            }
            _ => 0,
        };
        (there as u64).max(self.built.items).saturating_add(self.added.items)
    }

    fn search(&self, operation: Operation, arguments: &[&[u8]], list: Shape) -> u64 {
        let each = match operation {
            // It may list every position.
            Operation::LPos if arguments.iter().skip(2).any(|word| word.eq_ignore_ascii_case(b"count")) => {
                3 * COPY
            }
            Operation::LRem => 3 * PASS,
            _ => PASS,
        };
        let (whole, tried) = (list.nanos(each), list.part(TRIED_ELEMENTS).nanos(NANOS_PER_LOOK));
        match self.reached(operation, arguments, whole.max(tried)) {
            Some(part) if part.items <= TRIED_ELEMENTS && each < COPY => {
                part.nanos(each).min(TRIED_ELEMENTS * PASS)
            }
            part => part.map_or(whole, |part| part.nanos(each).min(whole)),
        }
    }

    /// What an operation goes through before it stops, if finding that out takes far less than the `nanos` of going through all.
    fn reached(&self, operation: Operation, arguments: &[&[u8]], nanos: u64) -> Option<Shape> {
        self.measured(nanos, |gauge| operation.measure()?(gauge, self.group, operation.name(), arguments))
    }

    fn measured(&self, nanos: u64, measure: impl FnOnce(&mut Gauge) -> Option<Reach>) -> Option<Shape> {
        if self.has_written || self.nanos > CORE_NANOS_MAX || nanos < MEASURED_NANOS_MIN {
            return None;
        }
        let reach = measure(&mut Gauge { looks: (nanos / NANOS_PER_LOOK).min(COMMAND_LOOKS_MAX), slack: 0 })?;
        Some(Shape { items: reach.items, bytes: reach.bytes })
    }
}

/// A read stops when its reply is full, and each item takes four bytes there.
fn replied(shape: Shape) -> u64 {
    shape.nanos(2 * COPY).min((limit() as u64).saturating_mul(COPY / 2))
}

/// The number of positions from `start` to `stop` in a list of `len`.
fn span(start: Option<i64>, stop: Option<i64>, len: u64) -> u64 {
    let len = i64::try_from(len).unwrap_or(i64::MAX);
    let position = |index: Option<i64>| index.map_or(0, |index| if index < 0 { index + len } else { index });
    position(stop).min(len - 1).saturating_sub(position(start).max(0)).saturating_add(1).max(0) as u64
}

/// Members leave a sorted set one by one or, if they are many, by a copy of the others.
fn removal(sorted: Shape, count: u64) -> u64 {
    sorted.part(count).nanos(4 * sorted.lookup()).min(sorted.nanos(3 * COPY))
}
