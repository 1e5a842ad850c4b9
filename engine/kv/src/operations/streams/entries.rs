//! Adding, listing and removing the entries of a stream.

use logdrive_api::GroupClock;

use super::shared::{edit, find, parse_ids, put_entry};
use super::trimming::Trim;
use crate::nested::Builder;
use crate::operations::options::{is, number};
use crate::operations::outcome::{Outcome, reply_integer, reply_value};
use crate::read_context::ReadContext;
use crate::record::KEY_BYTES_MAX;
use crate::reply::{Failure, Reply};
use crate::size_limit::SizeLimit;
use crate::stream::{Entry, ITEM_BYTES_MAX, Id, Stream};
use crate::table::Table;

/// The most fields of an entry. With the limit on its size, this lets any entry fit into a reply.
const FIELDS_MAX: usize = 1 << 16;

/// The id that XADD is asked for.
#[derive(Clone, Copy)]
enum Wanted {
    /// `*`.
    Any,
    /// `milliseconds-*`.
    Within(u64),
    Exactly(Id),
}

impl Wanted {
    fn parse(text: &[u8]) -> Result<Wanted, Failure> {
        match text.strip_suffix(b"-*") {
            _ if text == b"*" => Ok(Wanted::Any),
            Some(millis) if !millis.contains(&b'-') => Ok(Wanted::Within(Id::parse(millis)?.millis())),
            _ => Id::parse(text).map(Wanted::Exactly),
        }
    }

    fn after(self, last: Id, time_of_day: u64) -> Result<Id, Failure> {
        let next = last.next().ok_or(Failure::IdsExhausted)?;
        let id = match self {
            Wanted::Any => next.max(Id::new(time_of_day, 0)),
            Wanted::Within(millis) if millis == next.millis() => next,
            Wanted::Within(millis) => Id::new(millis, 0),
            Wanted::Exactly(id) => id,
        };
        if id > last { Ok(id) } else { Err(Failure::IdTooLow) }
    }
}

/// Takes the options of XADD off the front of `arguments`. The flag is NOMKSTREAM.
fn take_add_options(arguments: &mut &[&[u8]]) -> Result<(Trim, bool), Failure> {
    let (mut trim, mut must_exist) = (Trim::default(), false);
    loop {
        if arguments.first().is_some_and(|word| is(word, "nomkstream")) {
            (must_exist, *arguments) = (true, &arguments[1..]);
        } else if !trim.take_option(arguments)? {
            return Ok((trim, must_exist));
        }
    }
}

/// Whether an XADD or XTRIM with these arguments after its key may remove entries.
pub(crate) fn may_trim(mut options: &[&[u8]]) -> bool {
    take_add_options(&mut options).is_ok_and(|(trim, _)| trim.is_given())
}

/// The most entries of a stream that those remove, apart from one for the entry that XADD adds.
pub(crate) fn trimmed_max(stream: &Stream, mut options: &[&[u8]]) -> u64 {
    take_add_options(&mut options).map_or(0, |(trim, _)| trim.count_max(stream))
}

pub(crate) fn add(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    add_at(table, table.group_clock(), arguments, reply)
}

pub(super) fn add_at(
    table: &mut Table,
    clock: GroupClock,
    arguments: &[&[u8]],
    reply: &mut Vec<u8>,
) -> Outcome {
    let (key, mut rest) = arguments.split_first().ok_or(Failure::Malformed)?;
    let (trim, must_exist) = take_add_options(&mut rest)?;
    let wanted = rest.split_off_first().map(|text| Wanted::parse(text)).transpose()?;
    trim.check(false)?;
    let (Some(wanted), (pairs @ [_, ..], [])) = (wanted, rest.as_chunks()) else {
        return Err(Failure::FieldWithoutValue);
    };
    if matches!(wanted, Wanted::Exactly(Id::MIN)) {
        return Err(Failure::IdIsZero);
    }
    let body = &Entry::pack(pairs);
    if body.len() > KEY_BYTES_MAX || pairs.len() > FIELDS_MAX {
        return Err(Failure::TooLarge);
    }
    let limit = table.size_limit;
    let id = edit(table, key, |stream| {
        if must_exist && !stream.exists() {
            return Ok((None, false));
        }
        let id = wanted.after(stream.header().last, clock.time_of_day())?;
        append(stream, Entry { id, body }, &trim, limit)?;
        Ok((Some(id.text()), true))
    })?;
    reply_value(reply, id.as_ref().map(AsRef::as_ref))
}

/// Appends an entry and trims, if the stream has room for the result.
fn append(stream: &mut Stream, entry: Entry<'_>, trim: &Trim, limit: SizeLimit) -> Outcome {
    let full = limit.failure(Failure::StreamFull);
    let change = |stream: &mut Stream| {
        stream.append(entry);
        trim.apply(stream);
    };
    if stream.bytes() + ITEM_BYTES_MAX + entry.body.len() <= limit.adding_bytes() {
        change(stream);
        return Ok(());
    }
    // The copy shares its parts with the stream.
    let mut copy = trim.is_given().then(|| stream.clone()).ok_or(full)?;
    change(&mut copy);
    if copy.bytes() > stream.bytes().max(limit.adding_bytes()) {
        return Err(full);
    }
    *stream = copy;
    Ok(())
}

pub(crate) fn trim(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (mut trim, mut rest) = (Trim::default(), &arguments[1..]);
    while trim.take_option(&mut rest)? {}
    if !rest.is_empty() {
        return Err(Failure::Syntax);
    }
    trim.check(true)?;
    let removed = edit(table, arguments[0], |stream| {
        let removed = trim.apply(stream);
        Ok((removed, removed > 0))
    })?;
    reply_integer(reply, removed as usize)
}

pub(crate) fn delete(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let deleted = edit(table, arguments[0], |stream| {
        let deleted = if stream.exists() { stream.delete(&parse_ids(&arguments[1..])?) } else { 0 };
        Ok((deleted, deleted > 0))
    })?;
    reply_integer(reply, deleted)
}

pub(crate) fn set_id(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (last, mut added, mut deleted_max) = (Id::parse(arguments[1])?, None, Id::MIN);
    for option in arguments[2..].chunks(2) {
        match *option {
            [word, count] if is(word, "entriesadded") => {
                added = Some(u64::try_from(number(count)?).map_err(|_| Failure::NegativeEntriesAdded)?);
            }
            [word, id] if is(word, "maxdeletedid") => {
                deleted_max = Some(Id::parse(id)?).filter(|id| *id <= last).ok_or(Failure::IdBelowDeleted)?;
            }
            _ => return Err(Failure::Syntax),
        }
    }
    edit(table, arguments[0], |stream| {
        let mut header = stream.exists().then(|| stream.header()).ok_or(Failure::NoSuchKey)?;
        if stream.entries_back_from(Id::MAX).next().is_some_and(|top| top.id > last) {
            return Err(Failure::IdBelowTop);
        }
        if added.is_some_and(|added| added < header.len) {
            return Err(Failure::EntriesAddedTooLow);
        }
        (header.last, header.added) = (last, added.map_or(header.added, u64::cast_signed));
        if deleted_max != Id::MIN {
            header.deleted_max = deleted_max;
        }
        stream.set_header(&header);
        Ok(((), true))
    })?;
    Reply::Ok.encode(reply);
    Ok(())
}

pub(crate) fn len(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    reply_integer(reply, find(context, arguments[0])?.map_or(0, |stream| stream.header().len as usize))
}

/// The most entries that lie in an interval.
pub(crate) fn count_within(stream: &Stream, start: &[u8], end: &[u8]) -> u64 {
    let (Ok(start), Ok(end)) = (Id::parse_start(start), Id::parse_end(end)) else { return 0 };
    stream.count_after(start).saturating_sub(stream.count_after(end)) + 1
}

pub(crate) fn range(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (start, end) = (Id::parse_start(arguments[1])?, Id::parse_end(arguments[2])?);
    list(context, arguments, reply, |stream| stream.entries_from(start).take_while(|entry| entry.id <= end))
}

pub(crate) fn range_from_end(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (start, end) = (Id::parse_start(arguments[2])?, Id::parse_end(arguments[1])?);
    list(context, arguments, reply, |stream| {
        stream.entries_back_from(end).take_while(|entry| entry.id >= start)
    })
}

fn list<'a, I: Iterator<Item = Entry<'a>>>(
    context: &ReadContext<'a>,
    arguments: &[&[u8]],
    reply: &mut Vec<u8>,
    entries: impl FnOnce(&'a Stream) -> I,
) -> Outcome {
    let mut count = usize::MAX;
    for option in arguments[3..].chunks(2) {
        match *option {
            [word, text] if is(word, "count") => count = usize::try_from(number(text)?).unwrap_or(0),
            _ => return Err(Failure::Syntax),
        }
    }
    let stream = find(context, arguments[0])?;
    if stream.is_some() && count == 0 {
        return reply_value(reply, None);
    }
    let mut out = Builder::new(reply);
    out.array(stream.map(entries).into_iter().flatten().take(count), put_entry)?;
    out.finish()
}
