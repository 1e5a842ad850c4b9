//! RENAME, RENAMENX and COPY, for a value of any type.

use std::sync::Arc;

use crate::object::{Object, Value};
use crate::pack::Pack;
use crate::record::Content;
use crate::reply::{Failure, Reply};
use crate::table::{Change, Table};

use super::options::{is, number};
use super::outcome::{Outcome, reply_integer};

/// Redis has this many by default, and a cluster uses only the first.
const DATABASES: i64 = 16;

pub(super) fn rename(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [source, destination] = *arguments else { return Err(Failure::Syntax) };
    group.find(source).ok_or(Failure::NoSuchKey)?;
    if source != destination {
        transfer(group, source, destination, Source::Removed);
    }
    Reply::Ok.encode(reply);
    Ok(())
}

pub(super) fn rename_if_absent(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [source, destination] = *arguments else { return Err(Failure::Syntax) };
    group.find(source).ok_or(Failure::NoSuchKey)?;
    let is_free = group.find(destination).is_none();
    if is_free {
        transfer(group, source, destination, Source::Removed);
    }
    reply_integer(reply, usize::from(is_free))
}

pub(super) fn copy(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [source, destination, ref options @ ..] = *arguments else { return Err(Failure::Syntax) };
    let (mut options, mut replaces, mut database) = (options.iter(), false, 0);
    while let Some(option) = options.next() {
        if is(option, "replace") {
            replaces = true;
            continue;
        }
        database = number(options.next().filter(|_| is(option, "db")).ok_or(Failure::Syntax)?)?;
        if !(0..DATABASES).contains(&database) {
            return Err(Failure::NoSuchDatabase);
        }
    }
    if database != 0 {
        return Err(Failure::OtherDatabase);
    }
    if source == destination {
        return Err(Failure::SameKey);
    }
    let is_copied = group.find(source).is_some() && (replaces || group.find(destination).is_none());
    if is_copied {
        transfer(group, source, destination, Source::Kept);
    }
    reply_integer(reply, usize::from(is_copied))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Kept,
    Removed,
}

/// Gives `destination` the value and the expiry of `source`. A copy shares nothing, because it would not after a restart either.
fn transfer(group: &mut Table, source: &[u8], destination: &[u8], fate: Source) {
    let Some(record) = group.record(source).cloned() else { return };
    if fate == Source::Removed {
        group.remove(source);
    }
    group.charge(record.len());
    if let Content::String(value) = record.content() {
        return group.change(destination, |_| (Change::Set(value, record.end()), ()));
    }
    let Some(object) = record.object().cloned() else { return };
    drop(record);
    let Object { end, mut value, .. } = Arc::unwrap_or_clone(object);
    group.remove(destination);
    if fate == Source::Kept && !group.is_draft && !value.pack().is_paged() {
        value.packs_mut().for_each(Pack::unshare);
    }
    group.insert_object(Object {
        key: destination.into(),
        end,
        changed: group.index(),
        value: detached(value),
    });
}

/// The pages of a collection on disk are filed under its key, so another key needs all of them in memory.
fn detached(value: Value) -> Value {
    match value.packs() {
        [Some(first), second] if first.is_paged() => {
            Value::from_packs(value.kind(), first.loaded(), second.map(Pack::loaded))
        }
        _ => value,
    }
}
