//! XCLAIM and XAUTOCLAIM, which hand pending entries to another consumer.

use logdrive_api::GroupClock;

use super::shared::{
    BATCH_MAX, DELIVERY_BYTES_MAX, check_new_name, edit, find_group, put_entry, reply_error,
    reply_no_key_or_group, view,
};
use crate::decimal::integer;
use crate::nested::{Builder, Token};
use crate::operations::options::is;
use crate::operations::outcome::Outcome;
use crate::reply::Failure;
use crate::size_limit::SizeLimit;
use crate::stream::{Changes, Delivery, Entry, Group, Id, Pending, Stream};
use crate::table::Table;

/// XAUTOCLAIM's default COUNT, and the highest that Redis accepts.
const DEFAULT_COUNT: usize = 100;
const COUNT_MAX: i64 = i64::MAX / 16;

/// XAUTOCLAIM examines this many pending entries for each that it may claim.
const EXAMINED_PER_CLAIM: usize = 10;

/// The options of XCLAIM.
struct Options {
    /// The time of the delivery.
    time: u64,
    count: Option<u64>,
    is_forced: bool,
    is_just_id: bool,
    last: Id,
}

impl Options {
    /// Takes options off the front of `arguments`, up to an unknown one.
    fn take(arguments: &mut &[&[u8]], clock: GroupClock) -> Result<Options, Failure> {
        let now = clock.now();
        let mut options =
            Options { time: now, count: None, is_forced: false, is_just_id: false, last: Id::MIN };
        let unsigned = |text, failure| integer(text).map(|number| u64::try_from(number).ok()).ok_or(failure);
        loop {
            match **arguments {
                [word, ..] if is(word, "force") => options.is_forced = true,
                [word, ..] if is(word, "justid") => options.is_just_id = true,
                [word, text, ..] => {
                    // As in Redis, a time before 1970 or in the future means now.
                    if is(word, "idle") {
                        let idle = unsigned(text, Failure::ClaimIdle)?;
                        options.time = now - idle.filter(|idle| *idle <= clock.time_of_day()).unwrap_or(0);
                    } else if is(word, "time") {
                        let time = unsigned(text, Failure::ClaimTime)?;
                        options.time = time.map_or(now, |time| clock.reading_at(time).min(now));
                    } else if is(word, "retrycount") {
                        options.count = unsigned(text, Failure::ClaimRetryCount)?;
                    } else if is(word, "lastid") {
                        options.last = Id::parse(text)?;
                    } else {
                        return Ok(options);
                    }
                    *arguments = &arguments[1..];
                }
                _ => return Ok(options),
            }
            *arguments = &arguments[1..];
        }
    }
}

pub(crate) fn claim(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    claim_at(table, table.group_clock(), arguments, reply)
}

pub(super) fn claim_at(
    table: &mut Table,
    clock: GroupClock,
    arguments: &[&[u8]],
    reply: &mut Vec<u8>,
) -> Outcome {
    let [key, name, consumer, idle_min, ref rest @ ..] = *arguments else { return Err(Failure::Malformed) };
    let Some((stream, mut group)) = find_group(&view(table), key, name)? else {
        return reply_no_key_or_group(reply, key, name);
    };
    let idle_min = integer(idle_min).ok_or(Failure::ClaimMinIdle)?.max(0).cast_unsigned();
    let ids: Vec<Id> = rest.iter().map_while(|text| Id::parse(text).ok()).collect();
    let mut rest = &rest[ids.len()..];
    let options = Options::take(&mut rest, clock)?;
    if let [unknown, ..] = rest {
        return reply_error(reply, "ERR Unrecognized XCLAIM option '{}'", &[unknown]);
    }
    if ids.len() > BATCH_MAX {
        return Err(Failure::TooManyIds);
    }
    let (mut out, mut changes, mut claimed) = (Builder::new(reply), Changes::new(), 0);
    let open = out.open(Token::Array);
    for id in ids {
        let stored = || stream.pending(&group, id).map(|pending| pending.delivery);
        let (entry, count) = match (stream.entry(id), changes.get(&id).copied().unwrap_or_else(stored)) {
            (Some(entry), Some(before)) if before.idle(clock.now()) >= idle_min => (entry, before.count),
            (Some(entry), None) if options.is_forced => (entry, 1),
            (None, Some(_)) => {
                changes.insert(id, None);
                continue;
            }
            _ => continue,
        };
        let count = options.count.unwrap_or(count.saturating_add(u64::from(!options.is_just_id)));
        changes.insert(id, Some(Delivery { time: options.time, count }));
        put_claimed(&mut out, entry, options.is_just_id)?;
        claimed += 1;
    }
    out.close(open, claimed);
    out.finish()?;
    if changes.is_empty() && options.last <= group.last {
        return Ok(());
    }
    group.last = group.last.max(options.last);
    let limit = table.size_limit;
    edit(table, key, |stream| hand_over(stream, (name, group), consumer, (clock, limit), &changes))
}

pub(crate) fn claim_idle(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    claim_idle_at(table, table.group_clock(), arguments, reply)
}

/// Parses the options of XAUTOCLAIM: how many entries it may claim, and whether JUSTID is given.
fn parse_scan_options(mut options: &[&[u8]]) -> Result<(usize, bool), Failure> {
    let (mut count, mut is_just_id) = (DEFAULT_COUNT, false);
    loop {
        options = match options {
            [] => return Ok((count, is_just_id)),
            [word, text, rest @ ..] if is(word, "count") => {
                let given = integer(text).filter(|count| (1..=COUNT_MAX).contains(count));
                count = given.ok_or(Failure::AutoClaimCount)?.min(BATCH_MAX as i64) as usize;
                rest
            }
            [word, rest @ ..] if is(word, "justid") => {
                is_just_id = true;
                rest
            }
            _ => return Err(Failure::Syntax),
        };
    }
}

/// The most pending entries that an XAUTOCLAIM with these options examines.
pub(crate) fn examined_max(options: &[&[u8]]) -> usize {
    parse_scan_options(options).map_or(0, |(count, _)| (count * EXAMINED_PER_CLAIM).min(BATCH_MAX))
}

pub(super) fn claim_idle_at(
    table: &mut Table,
    clock: GroupClock,
    arguments: &[&[u8]],
    reply: &mut Vec<u8>,
) -> Outcome {
    let [key, name, consumer, idle_min, start, ref options @ ..] = *arguments else {
        return Err(Failure::Malformed);
    };
    let idle_min = integer(idle_min).ok_or(Failure::AutoClaimMinIdle)?.max(0).cast_unsigned();
    let (start, (count, is_just_id)) = (Id::parse_start(start)?, parse_scan_options(options)?);
    let Some((stream, group)) = find_group(&view(table), key, name)? else {
        return reply_no_key_or_group(reply, key, name);
    };
    let (mut changes, mut claimed, mut bytes) = (Changes::new(), Vec::new(), 0);
    let mut pending = stream.pending_from(&group, start);
    for Pending { id, delivery, .. } in pending.by_ref().take(examined_max(options)) {
        match stream.entry(id) {
            None => drop(changes.insert(id, None)),
            Some(entry) if delivery.idle(clock.now()) >= idle_min => {
                let count = delivery.count.saturating_add(u64::from(!is_just_id));
                changes.insert(id, Some(Delivery { time: clock.now(), count }));
                bytes += consumer.len() + if is_just_id { 0 } else { entry.body.len() };
                claimed.push(entry);
            }
            Some(_) => {}
        }
        if changes.len() == count || bytes >= DELIVERY_BYTES_MAX {
            break;
        }
    }
    let next = pending.next().map_or(Id::MIN, |next| next.id);
    drop(pending);
    let mut out = Builder::new(reply);
    out.put(Token::Array(3));
    out.text(next.text());
    out.array(claimed, |out, entry| put_claimed(out, entry, is_just_id))?;
    let deleted = changes.iter().filter(|(_, change)| change.is_none());
    out.put(Token::Array(deleted.clone().count() as u32));
    deleted.for_each(|(id, _)| out.text(id.text()));
    out.finish()?;
    if changes.is_empty() {
        return Ok(());
    }
    let limit = table.size_limit;
    edit(table, key, |stream| hand_over(stream, (name, group), consumer, (clock, limit), &changes))
}

fn put_claimed(out: &mut Builder<'_>, entry: Entry<'_>, is_just_id: bool) -> Outcome {
    if is_just_id {
        out.text(entry.id.text());
        return Ok(());
    }
    put_entry(out, entry)
}

/// Stores the group with its changes, unless the stream has no room for them.
fn hand_over(
    stream: &mut Stream,
    (name, mut group): (&[u8], Group),
    consumer: &[u8],
    (clock, limit): (GroupClock, SizeLimit),
    changes: &Changes,
) -> Result<((), bool), Failure> {
    let claimed = || changes.iter().filter(|(_, change)| change.is_some()).map(|(id, _)| *id);
    if claimed().next().is_some() {
        let added = claimed().count() * Pending::bytes(consumer);
        // Only a stream that is nearly full needs to know what the former owners free.
        if check_new_name(stream, consumer, added, limit).is_err() {
            let former = claimed().filter_map(|id| stream.pending(&group, id));
            let freed: usize = former.map(|pending| Pending::bytes(pending.consumer)).sum();
            if added > freed || stream.consumer(&group, consumer).is_none() {
                check_new_name(stream, consumer, added.saturating_sub(freed), limit)?;
            }
        }
        stream.see_consumer(&mut group, consumer, clock.now());
    }
    stream.settle(&mut group, consumer, changes);
    stream.set_group(name, &group);
    Ok(((), true))
}
