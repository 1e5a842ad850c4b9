//! XREAD and XREADGROUP, and the read with which a frontend waits for them.

use std::ops::Range;

use super::progress::Extent;
use super::shared::{
    BATCH_MAX, DELIVERY_BYTES_MAX, check_new_name, count_or_all, edit, find, put_entry, reply_error, view,
};
use crate::decimal::integer;
use crate::nested::{Builder, Token};
use crate::operations::options::{is, number};
use crate::operations::outcome::{Outcome, reply_value};
use crate::read_context::ReadContext;
use crate::record::KEY_BYTES_MAX;
use crate::reply::{Failure, put_values};
use crate::size_limit::SizeLimit;
use crate::stream::{Changes, Delivery, Group, Id, NAME_BYTES_MAX, Pending, Stream};
use crate::table::Table;

/// XREADGROUP begins no further stream once its reply has this size. With one more entry, it still fits into a transaction's reply.
const REPLY_BYTES_MAX: usize = KEY_BYTES_MAX;

/// What `>` stands for. No history begins after this id.
const UNDELIVERED: Id = Id::MAX;

struct Request<'a> {
    /// The most entries per stream.
    count: usize,
    /// The group and the consumer.
    reader: Option<[&'a [u8]; 2]>,
    needs_ack: bool,
    keys: &'a [&'a [u8]],
    ids: &'a [&'a [u8]],
}

/// Why a read is refused.
enum Refusal<'a> {
    Failed(Failure),
    /// The key and the group.
    NoGroup([&'a [u8]; 2]),
}

impl From<Failure> for Refusal<'_> {
    fn from(failure: Failure) -> Self {
        Refusal::Failed(failure)
    }
}

/// The positions of the keys among the arguments. Empty if the options or the list of streams are malformed.
pub(crate) fn key_positions<'a>(mut arguments: impl Iterator<Item = &'a [u8]>) -> Range<usize> {
    let mut at = 0;
    while let Some(word) = arguments.next() {
        let values = match () {
            _ if is(word, "count") || is(word, "block") => 1,
            _ if is(word, "group") => 2,
            _ if is(word, "noack") => 0,
            _ if is(word, "streams") => {
                let left = arguments.count();
                return if left.is_multiple_of(2) { at + 1..at + 1 + left / 2 } else { 0..0 };
            }
            _ => break,
        };
        at += 1 + arguments.by_ref().take(values).count();
    }
    0..0
}

/// The most entries that an XREADGROUP with these arguments returns from each stream.
pub(crate) fn count_of(arguments: &[&[u8]]) -> usize {
    Request::parse(arguments, true).map_or(0, |request| request.count)
}

impl<'a> Request<'a> {
    fn parse(mut arguments: &'a [&'a [u8]], has_group: bool) -> Result<Request<'a>, Failure> {
        let (mut count, mut reader, mut needs_ack) = (usize::MAX, None, true);
        let (keys, ids) = loop {
            arguments = match arguments {
                [word, timeout, rest @ ..] if is(word, "block") => match integer(timeout) {
                    None => return Err(Failure::BlockNotAnInteger),
                    Some(..0) => return Err(Failure::NegativeBlock),
                    Some(_) => rest,
                },
                [word, text, rest @ ..] if is(word, "count") => {
                    count = count_or_all(number(text)?);
                    rest
                }
                [word, group, consumer, rest @ ..] if is(word, "group") => {
                    reader = Some(has_group.then_some([*group, *consumer]).ok_or(Failure::GroupInRead)?);
                    rest
                }
                [word, rest @ ..] if is(word, "noack") => {
                    needs_ack = has_group.then_some(false).ok_or(Failure::NoAckInRead)?;
                    rest
                }
                [word, rest @ ..] if is(word, "streams") && !rest.is_empty() => {
                    break rest.split_at(rest.len() / 2);
                }
                _ => return Err(Failure::Syntax),
            };
        };
        match () {
            _ if keys.len() != ids.len() => Err(Failure::UnbalancedStreams),
            _ if has_group && reader.is_none() => Err(Failure::NoGroupOption),
            _ if keys.len() > BATCH_MAX => Err(Failure::TooManyIds),
            _ => Ok(Request { count, reader, needs_ack, keys, ids }),
        }
    }

    /// Checks each key, and returns the ids after which the reading begins.
    fn starts(&self, context: &ReadContext<'_>) -> Result<Vec<Id>, Refusal<'a>> {
        let start = |(key, id): (&&'a [u8], &&[u8])| {
            let stream = find(context, key)?;
            if let Some([group, _]) = self.reader
                && stream.and_then(|stream| stream.group(group)).is_none()
            {
                return Err(Refusal::NoGroup([*key, group]));
            }
            Ok(match (*id, self.reader) {
                (b"$", None) => stream.map_or(Id::MIN, |stream| stream.header().last),
                (b"$", Some(_)) => return Err(Failure::LastIdInGroup.into()),
                (b">", None) => return Err(Failure::UndeliveredInRead.into()),
                (b">", Some(_)) => UNDELIVERED,
                (id, _) => Id::parse(id)?,
            })
        };
        self.keys.iter().zip(self.ids).map(start).collect()
    }
}

impl Refusal<'_> {
    fn reply(self, reply: &mut Vec<u8>) -> Outcome {
        let format = "NOGROUP No such key '{}' or consumer group '{}' in XREADGROUP with GROUP option";
        match self {
            Refusal::Failed(failure) => Err(failure),
            Refusal::NoGroup(names) => reply_error(reply, format, &names),
        }
    }
}

/// The id from which a stream has entries after `last`, if it has any.
fn first_after(stream: &Stream, last: Id) -> Option<Id> {
    stream.entries_from(last.next()?).next().map(|entry| entry.id)
}

/// The most entries that an XREAD or XREADGROUP would return.
pub(crate) fn unread(context: &ReadContext<'_>, arguments: &[&[u8]], has_group: bool) -> u64 {
    let Ok(request) = Request::parse(arguments, has_group) else { return 0 };
    let of_stream = |(key, last): (&&[u8], Id)| {
        let stream = find(context, key).ok()??;
        Some(match request.reader.and_then(|[name, _]| stream.group(name)) {
            Some(group) if last == UNDELIVERED => stream.count_after(group.last),
            Some(group) => group.pending,
            None => stream.count_after(last),
        })
    };
    let counts = request.keys.iter().zip(request.starts(context).unwrap_or_default()).filter_map(of_stream);
    counts.map(|count| count.min(request.count as u64)).sum()
}

pub(crate) fn read(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let request = Request::parse(arguments, false)?;
    let starts = match request.starts(context) {
        Ok(starts) => starts,
        Err(refusal) => return refusal.reply(reply),
    };
    let mut ready = Vec::new();
    for (key, last) in request.keys.iter().zip(starts) {
        ready.extend(find(context, key)?.and_then(|stream| Some((key, stream, first_after(stream, last)?))));
    }
    if ready.is_empty() {
        return reply_value(reply, None);
    }
    let mut out = Builder::new(reply);
    out.put(Token::Keyed(ready.len() as u32));
    for (key, stream, first) in ready {
        out.put(Token::Pair);
        out.text(key);
        out.array(stream.entries_from(first).take(request.count), put_entry)?;
    }
    out.finish()
}

/// Replies with what a waiting client depends on: the last id, the id of the newest entry, and how many entries are new to a group.
pub(crate) fn peek(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let Some(stream) = find(context, arguments[0])? else { return reply_value(reply, None) };
    let header = stream.header();
    let newest = stream.entries_back_from(Id::MAX).next().map_or(Id::MIN, |entry| entry.id);
    let group = arguments.get(1).and_then(|name| stream.group(name));
    let undelivered = group.map(|group| stream.count_after(group.last).to_string());
    let ids = [header.last, newest].map(Id::text);
    let ids = ids.iter().map(|id| Some(id.as_ref()));
    put_values(reply, ids.chain([undelivered.as_ref().map(String::as_bytes)]));
    Ok(())
}

pub(crate) fn read_group(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (request, now, reply_start) = (Request::parse(arguments, true)?, table.clock(), reply.len());
    let [name, consumer] = request.reader.ok_or(Failure::NoGroupOption)?;
    let starts = match request.starts(&view(table)) {
        Ok(starts) => starts,
        Err(refusal) => return refusal.reply(reply),
    };
    if consumer.len() > NAME_BYTES_MAX {
        return Err(Failure::NameTooLong);
    }
    let mut reader = Reader {
        out: Builder::new(reply),
        request: &request,
        consumer,
        now,
        limit: table.size_limit,
        entries: 0,
    };
    let (open, mut served, mut refusal) = (reader.out.open(Token::Keyed), 0, None);
    for (key, start) in request.keys.iter().zip(starts) {
        let outcome = edit(table, key, |stream| reader.serve(stream, key, name, start).map(|it| (it, it)));
        match outcome {
            Ok(is_served) => served += usize::from(is_served),
            // A full stream must not hold up the others.
            Err(full @ (Failure::KeyFull | Failure::CollectionFull)) => refusal = Some(full),
            Err(failure) => return Err(failure),
        }
        if reader.out.bytes() >= REPLY_BYTES_MAX {
            break;
        }
    }
    reader.out.close(open, served);
    if served > 0 {
        return Ok(());
    }
    reply.truncate(reply_start);
    refusal.map_or_else(|| reply_value(reply, None), Err)
}

/// An XREADGROUP on its way through the streams.
struct Reader<'a, 'o> {
    out: Builder<'o>,
    request: &'a Request<'a>,
    consumer: &'a [u8],
    now: u64,
    limit: SizeLimit,
    /// The entries in the reply so far.
    entries: usize,
}

impl Reader<'_, '_> {
    /// Returns whether the stream is part of the reply. If it is too full for that, the reply is unchanged.
    fn serve(&mut self, stream: &mut Stream, key: &[u8], name: &[u8], start: Id) -> Result<bool, Failure> {
        let Some(mut group) = stream.group(name) else { return Ok(false) };
        let Some(first) = start.next().or_else(|| first_after(stream, group.last)) else { return Ok(false) };
        if stream.consumer(&group, self.consumer).is_none() {
            check_new_name(stream, self.consumer, 0, self.limit)?;
        }
        let room = match start == UNDELIVERED && self.request.needs_ack {
            true => {
                self.limit.delivering_bytes().saturating_sub(stream.bytes()) / Pending::bytes(self.consumer)
            }
            false => usize::MAX,
        };
        if room == 0 {
            return Err(self.limit.failure(Failure::KeyFull));
        }
        self.out.put(Token::Pair);
        self.out.text(key);
        let (open, before) = (self.out.open(Token::Array), self.entries);
        let count = self.request.count.min(room).min(BATCH_MAX.saturating_sub(before).max(1));
        let changes = match start {
            UNDELIVERED => self.put_new(stream, &mut group, first, count)?,
            _ => self.put_history(stream, &group, first, count)?,
        };
        self.out.close(open, self.entries - before);
        self.out.finish()?;
        stream.see_consumer(&mut group, self.consumer, self.now);
        stream.settle(&mut group, self.consumer, &changes);
        stream.set_group(name, &group);
        Ok(true)
    }

    fn put_new(
        &mut self,
        stream: &Stream,
        group: &mut Group,
        first: Id,
        count: usize,
    ) -> Result<Changes, Failure> {
        let (extent, mut changes) = (Extent::of(stream), Changes::new());
        for entry in stream.entries_from(first).take(count) {
            put_entry(&mut self.out, entry)?;
            extent.advance(group, entry.id);
            if self.request.needs_ack {
                changes.insert(entry.id, Some(Delivery { time: self.now, count: 1 }));
            }
            if self.count_entry() {
                break;
            }
        }
        Ok(changes)
    }

    fn put_history(
        &mut self,
        stream: &Stream,
        group: &Group,
        first: Id,
        count: usize,
    ) -> Result<Changes, Failure> {
        let mut changes = Changes::new();
        for Pending { id, delivery, .. } in stream.owned_from(group, self.consumer, first).take(count) {
            if let Some(entry) = stream.entry(id) {
                put_entry(&mut self.out, entry)?;
                changes
                    .insert(id, Some(Delivery { time: self.now, count: delivery.count.saturating_add(1) }));
            } else {
                self.out.put(Token::Array(2));
                self.out.text(id.text());
                self.out.put(Token::NilArray);
            }
            if self.count_entry() {
                break;
            }
        }
        Ok(changes)
    }

    /// Returns whether the reply has had enough. Each entry also counts with the copies of its consumer's name.
    fn count_entry(&mut self) -> bool {
        self.entries += 1;
        self.out.bytes().max(self.entries * self.consumer.len()) >= DELIVERY_BYTES_MAX
    }
}
