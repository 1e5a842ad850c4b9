//! Operations that pop from lists and sorted sets.

use std::ops::Range;

use crate::encoding::put_string;
use crate::object::{Kind, Sorted, elements};
use crate::pack::Pack;
use crate::read_context::ReadContext;
use crate::reply::{Failure, Reply, VALUES_BYTES_MAX, begin_values};
use crate::table::Table;

use super::lists::{Side, list, list_mut, push};
use super::options::{count, counted_keys, is};
use super::outcome::{Outcome, reply_value, reply_values};
use super::sorted::{sorted, sorted_mut};

/// The positions of `count` elements at an end.
fn at_end(side: Side, count: usize, len: usize) -> Range<usize> {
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

/// Stops at the limit, because on disk every item that it passes stays in memory.
fn check_items(mut lengths: impl Iterator<Item = usize>, items: usize) -> Result<(), Failure> {
    let mut bytes = 0;
    lengths.try_for_each(|len| {
        bytes += len;
        check_reply(bytes, items)
    })
}

/// The encoding overhead per item of a reply.
const REPLY_ITEM_BYTES: usize = 8;

/// Items are reversed this many at a time. References to millions of short ones would take more memory than the items.
const REVERSED_AT_ONCE: usize = 4096;

/// The items at these positions, the outermost first.
pub(super) fn outermost_first<I: Iterator>(
    range: Range<usize>,
    side: Side,
    items_from: impl Fn(usize) -> I,
) -> impl Iterator<Item = I::Item> {
    let (forward, backward) = if side == Side::First { (range.len(), 0..0) } else { (0, range.clone()) };
    let first = (forward > 0).then(|| items_from(range.start).take(forward));
    let last = backward.step_by(REVERSED_AT_ONCE).rev().flat_map(move |start| {
        items_from(start).take(REVERSED_AT_ONCE.min(range.end - start)).collect::<Vec<_>>().into_iter().rev()
    });
    first.into_iter().flatten().chain(last)
}

/// Moves elements from an end of a list to the reply, where they follow `key` if there is one. Returns whether there were any.
fn take(
    list: &mut Pack,
    (side, count): (Side, usize),
    key: Option<&[u8]>,
    reply: &mut Vec<u8>,
) -> Result<bool, Failure> {
    let range = at_end(side, count, list.len());
    check_items(elements(list, range.start).take(range.len()).map(<[u8]>::len), range.len())?;
    let taken = outermost_first(range.clone(), side, |start| elements(list, start));
    reply_values(reply, key.into_iter().chain(taken))?;
    list.remove_range(range.clone());
    Ok(!range.is_empty())
}

/// Takes the element at an end of a list that is not empty.
fn take_one(list: &mut Pack, side: Side) -> Result<Vec<u8>, Failure> {
    let range = at_end(side, 1, list.len());
    let element = elements(list, range.start).next().unwrap_or_default().to_vec();
    check_reply(element.len(), 1)?;
    list.remove_range(range);
    Ok(element)
}

/// The same as [`take`] for a sorted set. Each member is followed by its score in eight bytes.
fn take_scored(
    sorted: &mut Sorted,
    (side, count): (Side, usize),
    key: Option<&[u8]>,
    reply: &mut Vec<u8>,
) -> Result<bool, Failure> {
    let range = at_end(side, count, sorted.len());
    let lengths = sorted.iter_from(range.start).take(range.len()).map(|(member, _)| member.len() + 8);
    check_items(lengths, 2 * range.len())?;
    let start = reply.len();
    begin_values(reply, usize::from(key.is_some()) + 2 * range.len());
    key.inspect(|key| put_string(reply, key));
    for (member, score) in outermost_first(range.clone(), side, |start| sorted.iter_from(start)) {
        put_string(reply, member);
        put_string(reply, &score.to_le_bytes());
    }
    if reply.len() - start > VALUES_BYTES_MAX {
        // The key has made it too long.
        reply.truncate(start);
        Reply::Failed(Failure::ReplyTooLarge).encode(reply);
    }
    sorted.remove_range(range.clone());
    Ok(!range.is_empty())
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
        match wanted {
            None => reply_value(reply, Some(&take_one(list, side)?)).map(|()| ((), true)),
            Some(count) => Ok(((), take(list, (side, count), None, reply)?)),
        }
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
        group.size_limit.check_room(value, 1, element.len())?;
    }
    if source == destination {
        group.edit(source, Kind::List, |value| {
            let list = list_mut(value)?;
            take_one(list, from)?;
            push(list, to, &element);
            Ok(((), true))
        })?;
    } else {
        group.edit(source, Kind::List, |value| Ok((take_one(list_mut(value)?, from)?, true)))?;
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
            return group.edit(key, Kind::List, |value| {
                Ok(((), take(list_mut(value)?, (side, count), Some(key), reply)?))
            });
        }
    }
    reply_value(reply, None)
}

pub(super) fn first_of_sorted(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (keys, side, count) = read_many(arguments, ("min", "max"))?;
    for key in keys {
        if sorted(&ReadContext::new(group, 0, 0), key)?.is_some() {
            return group.edit(key, Kind::Sorted, |value| {
                Ok(((), take_scored(sorted_mut(value)?, (side, count), Some(key), reply)?))
            });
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
    group.edit(arguments[0], Kind::Sorted, |value| {
        Ok(((), take_scored(sorted_mut(value)?, (side, wanted), None, reply)?))
    })
}

pub(super) fn lowest(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    pop_scored(group, arguments, Side::First, reply)
}

pub(super) fn highest(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    pop_scored(group, arguments, Side::Last, reply)
}
