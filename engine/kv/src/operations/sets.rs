//! Sets.

use std::cell::Cell;
use std::collections::BTreeSet;

use crate::object::{Kind, NamedItems, ORDER_BYTES, Value};
use crate::pack::PackBuilder;
use crate::read_context::{ReadContext, draw};
use crate::reply::{Failure, check_workspace};
use crate::table::Table;

use super::combining::{Algebra, check_size, combine};
use super::options::{SampleOptions, Scan, choose, count, counted_keys, is};
use super::outcome::{Outcome, reply_integer, reply_value, reply_values};

/// The set stored at a key, if any.
fn set<'a>(context: &ReadContext<'a>, key: &[u8]) -> Result<Option<&'a NamedItems>, Failure> {
    Ok(context.object(key, Kind::Set)?.and_then(|value| match value {
        Value::Set(set) => Some(set),
        _ => None,
    }))
}

fn set_mut(value: &mut Value) -> Result<&mut NamedItems, Failure> {
    match value {
        Value::Set(set) => Ok(set),
        _ => Err(Failure::WrongType),
    }
}

fn names(set: Option<&NamedItems>) -> impl Iterator<Item = &[u8]> {
    set.into_iter().flat_map(NamedItems::iter).map(|(name, _)| name)
}

pub(super) fn add(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let members = &arguments[1..];
    let limit = group.size_limit;
    let added = group.edit(arguments[0], Kind::Set, |value| {
        let room = limit.room(value, members.len(), members.iter().map(|member| member.len()).sum())?;
        let set = set_mut(value)?;
        room.check(|| !members.iter().all(|member| set.contains(member)))?;
        let added = members.iter().filter(|member| !set.contains(member) && set.set(member, &[])).count();
        Ok((added, added > 0))
    })?;
    reply_integer(reply, added)
}

pub(super) fn remove(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let removed = group.edit(arguments[0], Kind::Set, |value| {
        let set = set_mut(value)?;
        let removed = arguments[1..].iter().filter(|member| set.remove(member)).count();
        Ok((removed, removed > 0))
    })?;
    reply_integer(reply, removed)
}

pub(super) fn members(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    reply_values(reply, names(set(context, arguments[0])?))
}

pub(super) fn is_member(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let is_there = set(context, arguments[0])?.is_some_and(|set| set.contains(arguments[1]));
    reply_integer(reply, usize::from(is_there))
}

pub(super) fn are_members(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let set = set(context, arguments[0])?;
    let is_there = |member: &&[u8]| set.is_some_and(|set| set.contains(member));
    reply_values(reply, arguments[1..].iter().map(|member| if is_there(member) { &b"1"[..] } else { b"0" }))
}

pub(super) fn len(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    reply_integer(reply, set(context, arguments[0])?.map_or(0, NamedItems::len))
}

/// The choice is derived from the entry, so all replicas pop the same members.
pub(super) fn pop(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let wanted = match arguments[1..] {
        [] => None,
        [wanted] => Some(count(wanted)?),
        _ => return Err(Failure::Syntax),
    };
    let random = Cell::new(group.index());
    group.edit(arguments[0], Kind::Set, |value| {
        let set = set_mut(value)?;
        let chosen = choose(&random, wanted.unwrap_or(1), set.len());
        let mut popped = set.pick(&chosen).into_iter().map(|(member, _)| member);
        match wanted {
            Some(_) => reply_values(reply, popped)?,
            None => reply_value(reply, popped.next())?,
        }
        set.remove_at(&chosen);
        Ok(((), !chosen.is_empty()))
    })
}

pub(super) fn random(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let set = set(context, arguments[0])?;
    let wanted = match arguments[1..] {
        [] => {
            let member = set.and_then(|set| set.at(draw(&context.random, set.len())));
            return reply_value(reply, member.map(|(member, _)| member));
        }
        [wanted] => SampleOptions::read(context, wanted, set.map_or(0, NamedItems::len))?,
        _ => return Err(Failure::Syntax),
    };
    let picked = set.into_iter().flat_map(|set| wanted.pick(&context.random, set));
    reply_values(reply, picked.map(|(member, _)| member))
}

pub(super) fn move_member(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [source, destination, member] = *arguments else { return Err(Failure::Syntax) };
    let context = ReadContext::new(group, 0, 0);
    let is_there = set(&context, source)?.is_some_and(|set| set.contains(member));
    let has_source = context.find(source).is_some();
    let there = if has_source { context.object(destination, Kind::Set)? } else { None };
    if is_there && source != destination {
        there.map_or(Ok(()), |value| group.size_limit.check_room(value, 1, member.len()))?;
        group.edit(source, Kind::Set, |value| Ok((set_mut(value)?.remove(member), true)))?;
        group.edit(destination, Kind::Set, |value| {
            let set = set_mut(value)?;
            Ok(((), !set.contains(member) && set.set(member, &[])))
        })?;
    }
    reply_integer(reply, usize::from(is_there))
}

/// The sets to combine, and their total size.
fn sources<'a>(
    context: &ReadContext<'a>,
    keys: &[&[u8]],
) -> Result<(Vec<Option<&'a NamedItems>>, usize), Failure> {
    // A repeated key has no effect, unless it is subtracted from itself.
    let mut known = BTreeSet::new();
    let distinct = keys.iter().take(1).chain(keys.iter().skip(1).filter(|key| known.insert(**key)));
    let sets: Vec<Option<&NamedItems>> = distinct.map(|key| set(context, key)).collect::<Result<_, _>>()?;
    let bytes = check_size(context, sets.len(), sets.iter().flatten().map(|set| (set.len(), set.0.bytes())))?;
    Ok((sets, bytes))
}

fn tell(context: &ReadContext<'_>, algebra: Algebra, keys: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let mut members = Vec::new();
    combine(algebra, &sources(context, keys)?.0, |name, holders| {
        members.push((holders[0].0, &name[ORDER_BYTES..]));
        check_workspace(size_of_val(&members[..]), usize::MAX).map(|()| true)
    })?;
    if context.is_released {
        // The releases list a union set by set.
        members.sort_by_key(|(source, _)| *source);
    }
    reply_values(reply, members.into_iter().map(|(_, member)| member))
}

fn store(group: &mut Table, algebra: Algebra, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (destination, keys) = arguments.split_first().ok_or(Failure::Syntax)?;
    let (sets, looked) = sources(&ReadContext::new(group, 0, 0), keys)?;
    let mut result = PackBuilder::default();
    combine(algebra, &sets, |name, _| {
        result.push([name, &[]], &[]);
        group.size_limit.check_combined(result.bytes()).map(|()| true)
    })?;
    group.charge(looked);
    let result = NamedItems(result.finish());
    let len = result.len();
    group.put(destination, Value::Set(result));
    reply_integer(reply, len)
}

pub(super) fn intersection(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, Algebra::Intersection, arguments, reply)
}

pub(super) fn union(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, Algebra::Union, arguments, reply)
}

pub(super) fn difference(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, Algebra::Difference, arguments, reply)
}

pub(super) fn store_intersection(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    store(group, Algebra::Intersection, arguments, reply)
}

pub(super) fn store_union(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    store(group, Algebra::Union, arguments, reply)
}

pub(super) fn store_difference(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    store(group, Algebra::Difference, arguments, reply)
}

pub(super) fn intersection_len(
    context: &ReadContext<'_>,
    arguments: &[&[u8]],
    reply: &mut Vec<u8>,
) -> Outcome {
    let (keys, options) = counted_keys(arguments)?;
    let limit = match *options {
        [] => 0,
        [word, limit] if is(word, "limit") => count(limit).map_err(|_| Failure::NegativeLimit)?,
        _ => return Err(Failure::Syntax),
    };
    let mut len = 0;
    combine(Algebra::Intersection, &sources(context, keys)?.0, |_, _| {
        len += 1;
        Ok(len != limit)
    })?;
    reply_integer(reply, len)
}

pub(super) fn scan(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let scan = Scan::read(&arguments[1..])?;
    let set = set(context, arguments[0])?;
    let (next, found) = scan.find(set.into_iter().flat_map(|set| set.iter_from(scan.from)))?;
    let next = next.to_string();
    reply_values(reply, std::iter::once(next.as_bytes()).chain(found.iter().map(|(member, _)| *member)))
}
