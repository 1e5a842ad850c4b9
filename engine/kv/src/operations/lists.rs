//! List operations, except for pops.

use crate::object::{Kind, Value, elements};
use crate::pack::Pack;
use crate::read_context::ReadContext;
use crate::reply::{Failure, Reply, check_workspace, put_values};
use crate::table::Table;

use super::options::{is, number, positions as range_of};
use super::outcome::{Outcome, reply_integer, reply_value, reply_values};

/// The list stored at a key, if any.
pub(super) fn list<'a>(context: &ReadContext<'a>, key: &[u8]) -> Result<Option<&'a Pack>, Failure> {
    Ok(context.object(key, Kind::List)?.and_then(|value| match value {
        Value::List(list) => Some(list),
        _ => None,
    }))
}

pub(super) fn list_mut(value: &mut Value) -> Result<&mut Pack, Failure> {
    match value {
        Value::List(list) => Ok(list),
        _ => Err(Failure::WrongType),
    }
}

/// The two ends of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    First,
    Last,
}

/// Adds an element at one end.
pub(super) fn push(list: &mut Pack, side: Side, element: &[u8]) {
    match side {
        Side::First => list.insert(list.place(0), [&[], &[]], element),
        Side::Last => list.push_back([&[], &[]], element),
    }
}

fn add(group: &mut Table, arguments: &[&[u8]], side: Side, creates: bool, reply: &mut Vec<u8>) -> Outcome {
    let new = &arguments[1..];
    let limit = group.size_limit;
    let len = group.edit(arguments[0], Kind::List, |value| {
        limit.check_room(value, new.len(), new.iter().map(|element| element.len()).sum())?;
        let list = list_mut(value)?;
        let adds = creates || !list.is_empty();
        new.iter().filter(|_| adds).for_each(|element| push(list, side, element));
        Ok((list.len(), adds))
    })?;
    reply_integer(reply, len)
}

pub(super) fn push_first(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    add(group, arguments, Side::First, true, reply)
}

pub(super) fn push_last(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    add(group, arguments, Side::Last, true, reply)
}

pub(super) fn push_first_if_present(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    add(group, arguments, Side::First, false, reply)
}

pub(super) fn push_last_if_present(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    add(group, arguments, Side::Last, false, reply)
}

pub(super) fn len(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    reply_integer(reply, list(context, arguments[0])?.map_or(0, Pack::len))
}

/// Converts an index to a position. Negative indexes count from the end.
fn position(index: i64, len: usize) -> Option<usize> {
    let position = if index < 0 { index.saturating_add(len as i64) } else { index };
    usize::try_from(position).ok().filter(|position| *position < len)
}

pub(super) fn index(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let Some(list) = list(context, arguments[0])? else { return reply_value(reply, None) };
    let element = position(number(arguments[1])?, list.len()).and_then(|position| list.get(position));
    reply_value(reply, element.map(|item| item.value))
}

pub(super) fn range(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (start, stop) = (number(arguments[1])?, number(arguments[2])?);
    let list = list(context, arguments[0])?;
    let range = range_of(start, stop, list.map_or(0, Pack::len));
    let found = list.into_iter().flat_map(|list| elements(list, range.start)).take(range.len());
    reply_values(reply, found)
}

pub(super) fn set(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, index, element] = *arguments else { return Err(Failure::Syntax) };
    let limit = group.size_limit;
    group.edit(key, Kind::List, |value| {
        if value.is_empty() {
            return Err(Failure::NoSuchKey);
        }
        let index = number(index)?;
        let room = limit.room(value, 1, element.len())?;
        let list = list_mut(value)?;
        let position = position(index, list.len()).ok_or(Failure::IndexOutOfRange)?;
        room.check(|| list.get(position).is_none_or(|old| old.value.len() < element.len()))?;
        list.replace(list.place(position), [&[], &[]], element);
        Ok(((), true))
    })?;
    Reply::Ok.encode(reply);
    Ok(())
}

pub(super) fn insert(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, side, pivot, element] = *arguments else { return Err(Failure::Syntax) };
    let behind = match side {
        side if is(side, "before") => 0,
        side if is(side, "after") => 1,
        _ => return Err(Failure::Syntax),
    };
    let limit = group.size_limit;
    let len = group.edit(key, Kind::List, |value| {
        limit.check_room(value, 1, element.len())?;
        let list = list_mut(value)?;
        if list.is_empty() {
            return Ok((0, false));
        }
        let Some(found) = elements(list, 0).position(|other| other == pivot) else { return Ok((-1, false)) };
        list.insert(list.place(found + behind), [&[], &[]], element);
        Ok((list.len() as i64, true))
    })?;
    Reply::Integer(len).encode(reply);
    Ok(())
}

/// Removes equal elements: the first ones, the last ones, or all.
pub(super) fn remove(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, wanted, element] = *arguments else { return Err(Failure::Syntax) };
    let wanted = number(wanted)?;
    let count_max = usize::try_from(wanted.unsigned_abs()).ok().filter(|count| *count > 0);
    let removed = group.edit(key, Kind::List, |value| {
        let removed = list_mut(value)?.remove_equal(element, count_max.unwrap_or(usize::MAX), wanted < 0);
        Ok((removed, removed > 0))
    })?;
    reply_integer(reply, removed)
}

pub(super) fn trim(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, start, stop] = *arguments else { return Err(Failure::Syntax) };
    let (start, stop) = (number(start)?, number(stop)?);
    group.edit(key, Kind::List, |value| {
        let list = list_mut(value)?;
        let kept = range_of(start, stop, list.len());
        let is_changed = kept.len() < list.len();
        list.remove_range(kept.end..list.len());
        list.remove_range(0..kept.start);
        Ok(((), is_changed))
    })?;
    Reply::Ok.encode(reply);
    Ok(())
}

pub(super) fn positions(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (mut rank, mut count, mut looks) = (1, None, usize::MAX);
    for option in arguments[2..].chunks(2) {
        match *option {
            [word, number_of] if is(word, "rank") => {
                rank = number(number_of)?;
                if rank == 0 || rank == i64::MIN {
                    return Err(Failure::RankIsZero);
                }
            }
            [word, wanted] if is(word, "count") => {
                count = Some(usize::try_from(number(wanted)?).map_err(|_| Failure::NegativeCount)?);
            }
            [word, len] if is(word, "maxlen") => {
                looks = match usize::try_from(number(len)?).map_err(|_| Failure::NegativeLength)? {
                    0 => usize::MAX,
                    len => len,
                }
            }
            _ => return Err(Failure::Syntax),
        }
    }
    let list = list(context, arguments[0])?;
    let wanted = match count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };
    let skipped = rank.unsigned_abs() as usize - 1;
    let forward = list.filter(|_| rank > 0).into_iter().flat_map(|list| {
        let equal = elements(list, 0).take(looks).enumerate().filter(|(_, element)| *element == arguments[1]);
        equal.map(|(position, _)| position)
    });
    let backward =
        list.filter(|_| rank < 0).into_iter().flat_map(|list| list.positions_from_end(arguments[1], looks));
    let found = forward.chain(backward).skip(skipped).take(wanted);
    let mut positions = Vec::new();
    for position in found {
        positions.push(position);
        check_workspace(size_of_val(&positions[..]), usize::MAX)?;
    }
    match count {
        None => {
            positions.first().map_or(Reply::Nil, |position| Reply::Integer(*position as i64)).encode(reply);
            Ok(())
        }
        Some(_) => {
            put_values(reply, positions.iter().map(|position| Some(position.to_string())));
            Ok(())
        }
    }
}
