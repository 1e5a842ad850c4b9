//! Hashes.

use crate::decimal::{DECIMAL_BYTES_MAX, Decimal, Digits, decimal, integer};
use crate::object::{Kind, NamedItems, Value};
use crate::read_context::{ReadContext, draw};
use crate::reply::{Failure, Reply, put_values};
use crate::table::Table;

use super::options::{SampleOptions, Scan, is, number};
use super::outcome::{Outcome, reply_integer, reply_value, reply_values};

/// The hash stored at a key, if any.
fn hash<'a>(context: &ReadContext<'a>, key: &[u8]) -> Result<Option<&'a NamedItems>, Failure> {
    Ok(context.object(key, Kind::Hash)?.and_then(|value| match value {
        Value::Hash(hash) => Some(hash),
        _ => None,
    }))
}

fn hash_mut(value: &mut Value) -> Result<&mut NamedItems, Failure> {
    match value {
        Value::Hash(hash) => Ok(hash),
        _ => Err(Failure::WrongType),
    }
}

fn grows(hash: &NamedItems, field: &[u8], new: &[u8]) -> bool {
    hash.get(field).is_none_or(|old| old.len() < new.len())
}

pub(super) fn set(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (pairs, rest) = arguments[1..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(Failure::Syntax);
    }
    let limit = group.size_limit;
    let added = group.edit(arguments[0], Kind::Hash, |value| {
        let room =
            limit.room(value, pairs.len(), arguments[1..].iter().map(|argument| argument.len()).sum())?;
        let hash = hash_mut(value)?;
        room.check(|| pairs.iter().any(|[field, new]| grows(hash, field, new)))?;
        Ok((pairs.iter().filter(|[field, value]| hash.set(field, value)).count(), true))
    })?;
    reply_integer(reply, added)
}

pub(super) fn set_if_absent(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, field, new] = *arguments else { return Err(Failure::Syntax) };
    let limit = group.size_limit;
    let is_new = group.edit(key, Kind::Hash, |value| {
        let room = limit.room(value, 1, field.len() + new.len())?;
        let hash = hash_mut(value)?;
        room.check(|| !hash.contains(field))?;
        let is_new = !hash.contains(field) && hash.set(field, new);
        Ok((is_new, is_new))
    })?;
    reply_integer(reply, usize::from(is_new))
}

pub(super) fn get(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    reply_value(reply, hash(context, arguments[0])?.and_then(|hash| hash.get(arguments[1])))
}

pub(super) fn get_many(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let hash = hash(context, arguments[0])?;
    put_values(reply, arguments[1..].iter().map(|field| hash.and_then(|hash| hash.get(field))));
    Ok(())
}

pub(super) fn get_all(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let items = hash(context, arguments[0])?.into_iter().flat_map(NamedItems::iter);
    reply_values(reply, items.flat_map(|(field, value)| [field, value]))
}

pub(super) fn fields(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    reply_values(
        reply,
        hash(context, arguments[0])?.into_iter().flat_map(NamedItems::iter).map(|item| item.0),
    )
}

pub(super) fn values(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    reply_values(
        reply,
        hash(context, arguments[0])?.into_iter().flat_map(NamedItems::iter).map(|item| item.1),
    )
}

pub(super) fn delete(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let removed = group.edit(arguments[0], Kind::Hash, |value| {
        let hash = hash_mut(value)?;
        let removed = arguments[1..].iter().filter(|field| hash.remove(field)).count();
        Ok((removed, removed > 0))
    })?;
    reply_integer(reply, removed)
}

pub(super) fn len(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    reply_integer(reply, hash(context, arguments[0])?.map_or(0, NamedItems::len))
}

pub(super) fn exists(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let is_there = hash(context, arguments[0])?.is_some_and(|hash| hash.contains(arguments[1]));
    reply_integer(reply, usize::from(is_there))
}

pub(super) fn value_len(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let value = hash(context, arguments[0])?.and_then(|hash| hash.get(arguments[1]));
    reply_integer(reply, value.map_or(0, <[u8]>::len))
}

pub(super) fn increment(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, field, by] = *arguments else { return Err(Failure::Syntax) };
    let by = number(by)?;
    let limit = group.size_limit;
    let sum = group.edit(key, Kind::Hash, |value| {
        let room = limit.room(value, 1, field.len() + size_of::<Digits>())?;
        let hash = hash_mut(value)?;
        let before = hash.get(field).map_or(Some(0), integer).ok_or(Failure::FieldNotAnInteger)?;
        let sum = before.checked_add(by).ok_or(Failure::Overflow)?;
        let digits = &mut Digits::default();
        let new = decimal(sum, digits);
        room.check(|| grows(hash, field, new))?;
        hash.set(field, new);
        Ok((sum, true))
    })?;
    Reply::Integer(sum).encode(reply);
    Ok(())
}

pub(super) fn increment_decimal(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, field, by] = *arguments else { return Err(Failure::Syntax) };
    let parse = |text: &[u8]| if text.len() > DECIMAL_BYTES_MAX { None } else { Decimal::parse(text) };
    let by = parse(by).ok_or(Failure::NotADecimal)?;
    let limit = group.size_limit;
    let sum = group.edit(key, Kind::Hash, |value| {
        let room = limit.room(value, 1, field.len() + DECIMAL_BYTES_MAX)?;
        let hash = hash_mut(value)?;
        let before = hash.get(field).map_or(Some(Decimal::ZERO), parse).ok_or(Failure::FieldNotADecimal)?;
        let mut sum = Vec::new();
        before.add(by).ok_or(Failure::DecimalOverflow)?.write(&mut sum);
        room.check(|| grows(hash, field, &sum))?;
        hash.set(field, &sum);
        Ok((sum, true))
    })?;
    Reply::Value(&sum).encode(reply);
    Ok(())
}

pub(super) fn random(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let hash = hash(context, arguments[0])?;
    let (count, with_values) = match arguments[1..] {
        [] => {
            let field = hash.and_then(|hash| hash.at(draw(&context.random, hash.len())));
            return reply_value(reply, field.map(|(field, _)| field));
        }
        [count] => (count, false),
        [count, option] if is(option, "withvalues") => (count, true),
        _ => return Err(Failure::Syntax),
    };
    let wanted = SampleOptions::read(context, count, hash.map_or(0, NamedItems::len))?;
    let picked = hash.into_iter().flat_map(|hash| wanted.pick(&context.random, hash));
    let parts = if with_values { 2 } else { 1 };
    reply_values(reply, picked.flat_map(|(field, value)| [field, value].into_iter().take(parts)))
}

pub(super) fn scan(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let scan = Scan::read(&arguments[1..])?;
    let hash = hash(context, arguments[0])?;
    let (next, found) = scan.find(hash.into_iter().flat_map(|hash| hash.iter_from(scan.from)))?;
    let next = next.to_string();
    let found = found.iter().flat_map(|(field, value)| [*field, *value]);
    reply_values(reply, std::iter::once(next.as_bytes()).chain(found))
}
