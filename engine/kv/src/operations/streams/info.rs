//! XPENDING and XINFO.

use logdrive_api::GroupClock;

use super::progress::Extent;
use super::shared::{
    count_or_all, find, find_group, integer, put_entry, reply_bad_subcommand, reply_no_group,
    reply_no_key_or_group,
};
use super::trimming::BATCH_ENTRIES;
use crate::nested::{Builder, Token};
use crate::operations::options::{is, number};
use crate::operations::outcome::Outcome;
use crate::read_context::ReadContext;
use crate::reply::Failure;
use crate::stream::{Group, Id, Pending, Stream};

/// How many entries each list of XINFO STREAM FULL has by default.
const FULL_COUNT: usize = 10;

/// The pending entries that XPENDING is to list.
struct Selection<'a> {
    idle_min: u64,
    start: Id,
    end: Id,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> Selection<'a> {
    fn parse(arguments: &[&'a [u8]]) -> Result<Selection<'a>, Failure> {
        let (idle_min, rest) = match arguments {
            _ if !(3..=6).contains(&arguments.len()) => return Err(Failure::Syntax),
            [word, idle, rest @ ..] if is(word, "idle") => (number(idle)?.max(0).cast_unsigned(), rest),
            _ => (0, arguments),
        };
        let [start, end, count, rest @ ..] = rest else { return Err(Failure::Syntax) };
        let count = usize::try_from(number(count)?).unwrap_or(0);
        let (start, end) = (Id::parse_start(start)?, Id::parse_end(end)?);
        Ok(Selection { idle_min, start, end, count, consumer: rest.first().copied() })
    }

    fn put<'p>(&self, out: &mut Builder<'_>, all: impl Iterator<Item = Pending<'p>>, now: u64) -> Outcome {
        let within = all.take_while(|pending| pending.id <= self.end);
        let idle = within.filter(|pending| pending.delivery.idle(now) >= self.idle_min);
        out.array(idle.take(self.count), |out, pending| {
            put_pending(out, pending, true, pending.delivery.idle(now))
        })
    }
}

pub(crate) fn pending(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, name, ref rest @ ..] = *arguments else { return Err(Failure::Malformed) };
    let selection = (!rest.is_empty()).then(|| Selection::parse(rest)).transpose()?;
    let Some((stream, group)) = find_group(context, key, name)? else {
        return reply_no_key_or_group(reply, key, name);
    };
    let out = &mut Builder::new(reply);
    match selection {
        None => put_summary(out, stream, &group)?,
        Some(it) => match it.consumer {
            Some(consumer) => it.put(out, stream.owned_from(&group, consumer, it.start), context.time)?,
            None => it.put(out, stream.pending_from(&group, it.start), context.time)?,
        },
    }
    out.finish()
}

fn put_summary(out: &mut Builder<'_>, stream: &Stream, group: &Group) -> Outcome {
    out.put(Token::Array(4));
    out.put(integer(group.pending));
    let Some((first, last)) = stream.pending_from(group, Id::MIN).next().zip(stream.last_pending(group))
    else {
        [Token::Nil, Token::Nil, Token::NilArray].into_iter().for_each(|token| out.put(token));
        return Ok(());
    };
    out.text(first.id.text());
    out.text(last.text());
    out.array(
        stream.consumers(group).filter(|(_, consumer)| consumer.pending > 0),
        |out, (name, consumer)| {
            out.put(Token::Array(2));
            out.text(name);
            out.text(consumer.pending.to_string());
            Ok(())
        },
    )
}

fn put_pending(out: &mut Builder<'_>, pending: Pending<'_>, has_consumer: bool, millis: u64) -> Outcome {
    out.put(Token::Array(3 + u32::from(has_consumer)));
    out.text(pending.id.text());
    if has_consumer {
        out.text(pending.consumer);
    }
    out.put(integer(millis));
    out.put(integer(pending.delivery.count));
    Ok(())
}

pub(crate) fn describe(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [word, key, ref rest @ ..] = *arguments else {
        return reply_bad_subcommand(reply, "XINFO", arguments[0]);
    };
    let stream = find(context, key)?.ok_or(Failure::NoSuchKey)?;
    let info =
        Info { stream, extent: Extent::of(stream), clock: context.group.group_clock(), now: context.time };
    let mut build = |put: &dyn Fn(&mut Builder<'_>) -> Outcome| {
        let mut out = Builder::new(reply);
        put(&mut out).and_then(|()| out.finish())
    };
    match *rest {
        [] if is(word, "groups") => build(&|out| info.put_groups(out)),
        [name] if is(word, "consumers") => match stream.group(name) {
            Some(group) => build(&|out| info.put_consumers(out, &group)),
            None => reply_no_group(reply, key, name),
        },
        [] if is(word, "stream") => build(&|out| info.put_brief(out)),
        [full] if is(word, "stream") && is(full, "full") => build(&|out| info.put_full(out, FULL_COUNT)),
        [full, option, count] if is(word, "stream") && is(full, "full") && is(option, "count") => {
            let count = Some(number(count)?).filter(|count| *count >= 0).map_or(FULL_COUNT, count_or_all);
            build(&|out| info.put_full(out, count))
        }
        _ => reply_bad_subcommand(reply, "XINFO", word),
    }
}

struct Info<'a> {
    stream: &'a Stream,
    extent: Extent,
    /// Only converts readings to times of day.
    clock: GroupClock,
    now: u64,
}

impl Info<'_> {
    fn put_groups(&self, out: &mut Builder<'_>) -> Outcome {
        out.array(self.stream.groups(), |out, (name, group)| {
            out.put(Token::Map(6));
            out.field("name", Token::Text(name));
            out.field("consumers", integer(group.consumers));
            out.field("pending", integer(group.pending));
            self.put_progress(out, &group);
            Ok(())
        })
    }

    fn put_progress(&self, out: &mut Builder<'_>, group: &Group) {
        put_id(out, "last-delivered-id", group.last);
        out.field("entries-read", group.read.map_or(Token::Nil, Token::Integer));
        out.field("lag", self.extent.lag(group).map_or(Token::Nil, Token::Integer));
    }

    fn put_consumers(&self, out: &mut Builder<'_>, group: &Group) -> Outcome {
        out.array(self.stream.consumers(group), |out, (name, consumer)| {
            out.put(Token::Map(3));
            out.field("name", Token::Text(name));
            out.field("pending", integer(consumer.pending));
            out.field("idle", integer(self.now.saturating_sub(consumer.seen)));
            Ok(())
        })
    }

    /// Begins the map of XINFO STREAM, which has `more` fields after these.
    fn put_head(&self, out: &mut Builder<'_>, more: u32) {
        let header = &self.extent.header;
        out.put(Token::Map(7 + more));
        out.field("length", integer(header.len));
        // Clients expect these two. The real layout differs between replicas, so they are estimates of what Redis would have.
        let nodes = header.len.div_ceil(BATCH_ENTRIES);
        out.field("radix-tree-keys", integer(nodes));
        out.field("radix-tree-nodes", integer(nodes + 1));
        put_id(out, "last-generated-id", header.last);
        put_id(out, "max-deleted-entry-id", header.deleted_max);
        out.field("entries-added", Token::Integer(header.added));
        put_id(out, "recorded-first-entry-id", self.extent.first);
    }

    fn put_brief(&self, out: &mut Builder<'_>) -> Outcome {
        self.put_head(out, 3);
        out.field("groups", integer(self.extent.header.groups));
        let (first, last) =
            (self.stream.entry(self.extent.first), self.stream.entries_back_from(Id::MAX).next());
        for (name, entry) in [("first-entry", first), ("last-entry", last)] {
            out.text(name);
            match entry {
                Some(entry) => put_entry(out, entry)?,
                None => out.put(Token::Nil),
            }
        }
        Ok(())
    }

    fn put_full(&self, out: &mut Builder<'_>, count: usize) -> Outcome {
        self.put_head(out, 2);
        out.text("entries");
        out.array(self.stream.entries_from(Id::MIN).take(count), put_entry)?;
        out.text("groups");
        out.array(self.stream.groups(), |out, (name, group)| self.put_full_group(out, name, &group, count))
    }

    fn put_full_group(&self, out: &mut Builder<'_>, name: &[u8], group: &Group, count: usize) -> Outcome {
        let time = |pending: Pending<'_>| self.clock.time_of_day_at(pending.delivery.time);
        out.put(Token::Map(7));
        out.field("name", Token::Text(name));
        self.put_progress(out, group);
        out.field("pel-count", integer(group.pending));
        out.text("pending");
        let pending = self.stream.pending_from(group, Id::MIN).take(count);
        out.array(pending, |out, pending| put_pending(out, pending, true, time(pending)))?;
        out.text("consumers");
        out.array(self.stream.consumers(group), |out, (name, consumer)| {
            out.put(Token::Map(4));
            out.field("name", Token::Text(name));
            out.field("seen-time", integer(self.clock.time_of_day_at(consumer.seen)));
            out.field("pel-count", integer(consumer.pending));
            out.text("pending");
            let owned = (consumer.pending > 0).then(|| self.stream.owned_from(group, name, Id::MIN));
            let owned = owned.into_iter().flatten().take(count);
            out.array(owned, |out, pending| put_pending(out, pending, false, time(pending)))
        })
    }
}

fn put_id(out: &mut Builder<'_>, name: &str, id: Id) {
    out.field(name, Token::Text(id.text().as_ref()));
}
