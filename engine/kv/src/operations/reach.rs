//! Measuring how much of a collection a command goes through, without running it.
//!
//! The [cost](crate::cost) of an entry depends on this, so it never changes once released, and never looks at how a pack is divided.

use std::ops::Range;

use super::combining::SEARCHED_FROM;
use super::options::{Scan, counted_keys, is, positions, widened};
use super::sorted_ranges::widened_range;
use crate::decimal::integer;
use crate::object::{NamedItems, Value};
use crate::pack::{Item, Pack};
use crate::table::Table;

/// The most looks that measuring one command may take. Passing an item takes one, and one more for each [`LOOK_BYTES`].
pub(crate) const COMMAND_LOOKS_MAX: u64 = 1 << 16;
const LOOK_BYTES: u64 = 256;
const LOOKS_PER_LOOKUP: u64 = 32;
/// The most that an item takes besides its name and value.
const HEADER_BYTES: u64 = 8;
/// What finding an item by its name reads.
pub(crate) const LOOKUP_BYTES: u64 = 2 << 10;

/// Some items of a collection.
#[derive(Clone, Copy, Default)]
pub(crate) struct Reach {
    pub(crate) items: u64,
    pub(crate) bytes: u64,
}

/// One measurement. Its methods return `None` if they run out of looks, or if the command may go through everything.
pub(crate) struct Gauge {
    pub(crate) looks: u64,
    /// How many items may be added, moved or removed before the command runs. The result covers all others that it can then reach.
    pub(crate) slack: usize,
}

/// Measures a command by its name, and its arguments from the first key that it reads or the number of those keys.
pub(crate) type Measure = fn(&mut Gauge, &Table, &str, &[&[u8]]) -> Option<Reach>;

impl Gauge {
    pub(super) fn scan(&mut self, group: &Table, _: &str, arguments: &[&[u8]]) -> Option<Reach> {
        let (items, scan) = (named(group, arguments.first()?)?, Scan::read(&arguments[1..]).ok()?);
        let items = items.iter_from(scan.from).map(|(_, name, value)| Item { name, value });
        self.pass(items.take(scan.looks + self.slack))
    }

    pub(super) fn sorted_range(&mut self, group: &Table, name: &str, arguments: &[&[u8]]) -> Option<Reach> {
        let value @ Value::Sorted(sorted) = value(group, arguments.first()?)? else { return None };
        self.pass_range(value.pack(), widened_range(sorted, name, &arguments[1..], self.slack)?)
    }

    pub(super) fn list_range(&mut self, group: &Table, _: &str, arguments: &[&[u8]]) -> Option<Reach> {
        let [key, start, stop] = arguments else { return None };
        let (list, (start, stop)) = (list(group, key)?, widened(integer(start)?, integer(stop)?, self.slack));
        self.pass_range(list, positions(start, stop, list.len()))
    }

    /// The larger end of a list.
    pub(super) fn list_end(&mut self, group: &Table, _: &str, arguments: &[&[u8]]) -> Option<Reach> {
        let list = list(group, arguments.first()?)?;
        let count = list.len().min(1 + self.slack);
        let ends = [self.pass_range(list, 0..count)?, self.pass_range(list, list.len() - count..list.len())?];
        ends.into_iter().max_by_key(|end| end.bytes)
    }

    /// LPOS, LREM and LINSERT stop at their last match, or at MAXLEN.
    pub(super) fn search(&mut self, group: &Table, name: &str, arguments: &[&[u8]]) -> Option<Reach> {
        let list = list(group, arguments.first()?)?;
        let (element, rank, count, len_max) = match (name, &arguments[1..]) {
            ("lrem", [count, element]) => (element, integer(count).filter(|count| *count != 0)?, 1, 0),
            ("linsert", [_, element, _]) => (element, 1, 1, 0),
            ("lpos", [element, options @ ..]) => {
                let last = |word| options.as_chunks().0.iter().rfind(|[name, _]| is(name, word));
                let option = |word, default| last(word).map_or(Some(default), |[_, text]| integer(text));
                (element, option("rank", 1)?, option("count", 1)?, option("maxlen", 0)?)
            }
            _ => return None,
        };
        let limit =
            |limit: i64| if limit > 0 { (limit as usize).saturating_add(self.slack) } else { usize::MAX };
        let (mut wanted, len_max) =
            ((limit(count) - 1).saturating_add(rank.unsigned_abs() as usize), limit(len_max));
        let is_wanted = |item: &Item<'_>| {
            let is_wanted = wanted > 0;
            wanted -= usize::from(is_wanted && item.value == *element);
            is_wanted
        };
        match rank < 0 {
            true => self.pass(list.iter_from_end().take(len_max).take_while(is_wanted)),
            false => self.pass(list.iter().take(len_max).take_while(is_wanted)),
        }
    }

    /// The most that SINTERCARD or ZINTERCARD reads of any one set until it reaches its LIMIT.
    pub(super) fn intersection(&mut self, group: &Table, name: &str, arguments: &[&[u8]]) -> Option<Reach> {
        let (keys, [_, limit]) = counted_keys(arguments).ok()? else { return None };
        let limit =
            integer(limit).filter(|limit| *limit > 0 && (name == "sintercard" || group.is_limited()))?;
        let sets = keys.iter().map(|key| named(group, key)).collect::<Option<Vec<_>>>()?;
        let (smallest, slack) = (*sets.iter().min_by_key(|set| set.len())?, self.slack);
        let is_walked =
            |set: &NamedItems| set.len().saturating_sub(slack) / SEARCHED_FROM <= smallest.len() + slack;
        let mut walks: Vec<_> =
            sets.iter().map(|set| (set, set.0.iter().peekable(), Reach::default())).collect();
        let mut wanted = (limit as usize).saturating_add(slack);
        for member in smallest.0.iter() {
            let mut is_in_all = true;
            for (set, items, reach) in &mut walks {
                if is_walked(set) {
                    let mut last = None;
                    while let Some(item) = items.next_if(|item| item.name <= member.name) {
                        self.count(reach, item)?;
                        last = Some(item.name);
                    }
                    self.spend(1)?;
                    is_in_all &= last == Some(member.name);
                } else {
                    self.count(reach, member)?;
                    self.spend(LOOKS_PER_LOOKUP)?;
                    reach.bytes += LOOKUP_BYTES;
                    is_in_all &= set.find(member.name).is_some();
                }
            }
            wanted -= usize::from(is_in_all);
            if wanted == 0 {
                let most =
                    |a: Reach, b: Reach| Reach { items: a.items.max(b.items), bytes: a.bytes.max(b.bytes) };
                return walks.into_iter().map(|(_, _, reach)| reach).reduce(most);
            }
        }
        None
    }

    fn pass_range(&mut self, pack: &Pack, range: Range<usize>) -> Option<Reach> {
        (range.len() as u64 <= self.looks)
            .then(|| self.pass(pack.iter_from(range.start).take(range.len())))?
    }

    pub(crate) fn pass<'a>(&mut self, mut items: impl Iterator<Item = Item<'a>>) -> Option<Reach> {
        let mut reach = Reach::default();
        items.try_for_each(|item| self.count(&mut reach, item)).map(|()| reach)
    }

    fn count(&mut self, reach: &mut Reach, item: Item<'_>) -> Option<()> {
        let bytes = (item.name.len() + item.value.len()) as u64 + HEADER_BYTES;
        *reach = Reach { items: reach.items + 1, bytes: reach.bytes + bytes };
        self.spend(1 + bytes / LOOK_BYTES)
    }

    fn spend(&mut self, looks: u64) -> Option<()> {
        let left = self.looks.checked_sub(looks);
        self.looks = left.unwrap_or(0);
        left.map(drop)
    }
}

pub(crate) fn value<'a>(group: &'a Table, key: &[u8]) -> Option<&'a Value> {
    Some(&group.record(key)?.object()?.value)
}

fn list<'a>(group: &'a Table, key: &[u8]) -> Option<&'a Pack> {
    if let Value::List(list) = value(group, key)? { Some(list) } else { None }
}

fn named<'a>(group: &'a Table, key: &[u8]) -> Option<&'a NamedItems> {
    match value(group, key)? {
        Value::Hash(items) | Value::Set(items) => Some(items),
        Value::Sorted(sorted) => Some(sorted.members()),
        _ => None,
    }
}
