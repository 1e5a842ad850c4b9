//! Operations that pop from lists and sorted sets.

use crate::kv::object::{Kind, Sorted, elements};
use crate::kv::pack::Pack;
use crate::kv::read_context::ReadContext;
use crate::kv::reply::{Failure, Reply, VALUES_BYTES_MAX};
use crate::kv::table::Table;

use super::lists::{Side, list, list_mut, push};
use super::options::{check_room, count, counted_keys, is};
use super::outcome::{Outcome, reply_value, reply_values};
use super::sorted::{sorted, sorted_mut};

/// The positions of `count` elements at an end.
fn at_end(side: Side, count: usize, len: usize) -> std::ops::Range<usize> {
    match side {
        Side::First => 0..count.min(len),
        Side::Last => len - count.min(len)..len,
    }
}

/// Popped elements must fit in one reply, or they would be lost.
fn check_reply(bytes: usize, items: usize) -> Result<(), Failure> {
    let reply = bytes + REPLY_ITEM_BYTES * (items + 1);
    if reply > VALUES_BYTES_MAX { Err(Failure::ReplyTooLarge) } else { Ok(()) }
}

/// The encoding overhead per item of a reply.
const REPLY_ITEM_BYTES: usize = 8;

/// Takes elements from an end of a list, the outermost first.
fn take(list: &mut Pack, side: Side, count: usize) -> Result<Vec<Vec<u8>>, Failure> {
    let range = at_end(side, count, list.len());
    let taken = elements(list, range.start).take(range.len());
    let mut taken: Vec<Vec<u8>> = taken.map(<[u8]>::to_vec).collect();
    if side == Side::Last {
        taken.reverse();
    }
    check_reply(taken.iter().map(Vec::len).sum(), taken.len())?;
    list.remove_range(range);
    Ok(taken)
}

/// Takes members from an end of a sorted set, the outermost first; each is followed by its score in eight bytes.
fn take_scored(sorted: &mut Sorted, side: Side, count: usize) -> Result<Vec<Vec<u8>>, Failure> {
    let range = at_end(side, count, sorted.len());
    let mut taken: Vec<(Vec<u8>, f64)> = sorted
        .iter_from(range.start)
        .take(range.len())
        .map(|(member, score)| (member.to_vec(), score))
        .collect();
    if side == Side::Last {
        taken.reverse();
    }
    check_reply(taken.iter().map(|(member, _)| member.len() + 8).sum(), 2 * taken.len())?;
    sorted.remove_range(range);
    Ok(taken.into_iter().flat_map(|(member, score)| [member, score.to_le_bytes().to_vec()]).collect())
}

fn pop(group: &mut Table, arguments: &[&[u8]], side: Side, reply: &mut Vec<u8>) -> Outcome {
    let wanted = match arguments[1..] {
        [] => None,
        [wanted] => Some(count(wanted)?),
        _ => return Err(Failure::Syntax),
    };
    group.edit(arguments[0], Kind::List, |value| {
        let list = list_mut(value)?;
        if list.is_empty() {
            Reply::Nil.encode(reply);
            return Ok(((), false));
        }
        let taken = take(list, side, wanted.unwrap_or(1))?;
        match wanted {
            None => reply_value(reply, taken.first().map(Vec::as_slice))?,
            Some(_) => reply_values(reply, taken.iter().map(Vec::as_slice))?,
        }
        Ok(((), !taken.is_empty()))
    })
}

pub(super) fn first(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    pop(group, arguments, Side::First, reply)
}

pub(super) fn last(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    pop(group, arguments, Side::Last, reply)
}

fn side(word: &[u8], first: &str, last: &str) -> Result<Side, Failure> {
    match word {
        word if is(word, first) => Ok(Side::First),
        word if is(word, last) => Ok(Side::Last),
        _ => Err(Failure::Syntax),
    }
}

pub(super) fn move_element(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [source, destination, from, to] = *arguments else { return Err(Failure::Syntax) };
    let (from, to) = (side(from, "left", "right")?, side(to, "left", "right")?);
    move_between(group, (source, from), (destination, to), reply)
}

pub(super) fn rotate(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [source, destination] = *arguments else { return Err(Failure::Syntax) };
    move_between(group, (source, Side::Last), (destination, Side::First), reply)
}

fn move_between(
    group: &mut Table,
    (source, from): (&[u8], Side),
    (destination, to): (&[u8], Side),
    reply: &mut Vec<u8>,
) -> Outcome {
    let context = ReadContext::new(group, 0, 0);
    let element = list(&context, source)?.and_then(|list| {
        let position = if from == Side::First { 0 } else { list.len() - 1 };
        list.get(position).map(|item| item.value.to_vec())
    });
    let Some(element) = element else { return reply_value(reply, None) };
    let there = context.object(destination, Kind::List)?;
    if let Some(value) = there.filter(|_| source != destination) {
        check_room(value, 1, element.len())?;
    }
    if source == destination {
        group.edit(source, Kind::List, |value| {
            let list = list_mut(value)?;
            take(list, from, 1)?;
            push(list, to, &element);
            Ok(((), true))
        })?;
    } else {
        group.edit(source, Kind::List, |value| Ok((take(list_mut(value)?, from, 1)?, true)))?;
        group.edit(destination, Kind::List, |value| {
            push(list_mut(value)?, to, &element);
            Ok(((), true))
        })?;
    }
    reply_value(reply, Some(&element))
}

/// Parses the key count, the keys, the side and the element count.
fn read_many<'a, 'b>(
    arguments: &'b [&'a [u8]],
    words: (&str, &str),
) -> Result<(&'b [&'a [u8]], Side, usize), Failure> {
    let (keys, rest) = counted_keys(arguments)?;
    match *rest {
        [end] => Ok((keys, side(end, words.0, words.1)?, 1)),
        [end, word, wanted] if is(word, "count") => {
            let wanted = count(wanted).ok().filter(|wanted| *wanted > 0).ok_or(Failure::CountNotPositive)?;
            Ok((keys, side(end, words.0, words.1)?, wanted))
        }
        _ => Err(Failure::Syntax),
    }
}

pub(super) fn first_of_lists(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (keys, side, count) = read_many(arguments, ("left", "right"))?;
    for key in keys {
        if list(&ReadContext::new(group, 0, 0), key)?.is_some() {
            let taken =
                group.edit(key, Kind::List, |value| Ok((take(list_mut(value)?, side, count)?, true)))?;
            return reply_values(reply, std::iter::once(*key).chain(taken.iter().map(Vec::as_slice)));
        }
    }
    reply_value(reply, None)
}

pub(super) fn first_of_sorted(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (keys, side, count) = read_many(arguments, ("min", "max"))?;
    for key in keys {
        if sorted(&ReadContext::new(group, 0, 0), key)?.is_some() {
            let taken = group
                .edit(key, Kind::Sorted, |value| Ok((take_scored(sorted_mut(value)?, side, count)?, true)))?;
            return reply_values(reply, std::iter::once(*key).chain(taken.iter().map(Vec::as_slice)));
        }
    }
    reply_value(reply, None)
}

fn pop_scored(group: &mut Table, arguments: &[&[u8]], side: Side, reply: &mut Vec<u8>) -> Outcome {
    let wanted = match arguments[1..] {
        [] => 1,
        [wanted] => count(wanted)?,
        _ => return Err(Failure::Syntax),
    };
    let taken = group.edit(arguments[0], Kind::Sorted, |value| {
        let taken = take_scored(sorted_mut(value)?, side, wanted)?;
        let is_changed = !taken.is_empty();
        Ok((taken, is_changed))
    })?;
    reply_values(reply, taken.iter().map(Vec::as_slice))
}

pub(super) fn lowest(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    pop_scored(group, arguments, Side::First, reply)
}

pub(super) fn highest(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    pop_scored(group, arguments, Side::Last, reply)
}
