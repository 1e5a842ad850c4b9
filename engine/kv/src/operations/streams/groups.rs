//! XGROUP and XACK.

use super::shared::{check_new_name, edit, find, parse_ids, reply_bad_subcommand, reply_no_group, view};
use crate::operations::options::{is, number};
use crate::operations::outcome::{Outcome, reply_integer};
use crate::reply::{Failure, Reply};
use crate::size_limit::SizeLimit;
use crate::stream::{Changes, Id, Stream};
use crate::table::Table;

/// A subcommand of XGROUP, with its argument.
#[derive(Clone, Copy)]
enum Action<'a> {
    Create(&'a [u8]),
    SetId(&'a [u8]),
    Destroy,
    CreateConsumer(&'a [u8]),
    DeleteConsumer(&'a [u8]),
}

struct Request<'a> {
    key: &'a [u8],
    name: &'a [u8],
    action: Action<'a>,
    makes_stream: bool,
    read: Option<i64>,
}

/// Whether XGROUP with this subcommand may need more memory.
pub(crate) fn creates(subcommand: &[u8]) -> bool {
    is(subcommand, "create") || is(subcommand, "createconsumer")
}

/// Whether XGROUP with this subcommand may remove any number of pending entries.
pub(crate) fn removes(subcommand: &[u8]) -> bool {
    is(subcommand, "destroy") || is(subcommand, "delconsumer")
}

impl<'a> Request<'a> {
    /// `None` if the subcommand or an option is unknown.
    fn parse(arguments: &[&'a [u8]]) -> Result<Option<Request<'a>>, Failure> {
        let [word, key, name, ref rest @ ..] = *arguments else { return Ok(None) };
        let (action, mut options) = match *rest {
            [id, ref options @ ..] if is(word, "create") && options.len() <= 3 => {
                (Action::Create(id), options)
            }
            [id, ref options @ ..] if is(word, "setid") && options.len() <= 2 => (Action::SetId(id), options),
            [] if is(word, "destroy") => (Action::Destroy, &[][..]),
            [consumer] if is(word, "createconsumer") => (Action::CreateConsumer(consumer), &[][..]),
            [consumer] if is(word, "delconsumer") => (Action::DeleteConsumer(consumer), &[][..]),
            _ => return Ok(None),
        };
        let mut request = Request { key, name, action, makes_stream: false, read: None };
        loop {
            options = match options {
                [] => return Ok(Some(request)),
                [word, rest @ ..] if is(word, "mkstream") && matches!(action, Action::Create(_)) => {
                    request.makes_stream = true;
                    rest
                }
                [word, count, rest @ ..] if is(word, "entriesread") => {
                    request.read = match number(count)? {
                        ..-1 => return Err(Failure::NegativeEntriesRead),
                        -1 => None,
                        count => Some(count),
                    };
                    rest
                }
                _ => return Ok(None),
            };
        }
    }

    /// Returns the reply, and whether anything changed.
    fn apply(
        &self,
        stream: &mut Stream,
        now: u64,
        limit: SizeLimit,
    ) -> Result<(Reply<'static>, bool), Failure> {
        let (name, last) = (self.name, stream.header().last);
        let (reply, group) = match (self.action, stream.group(name)) {
            (Action::Create(id), existing) => {
                let id = if id == b"$" { last } else { Id::parse(id)? };
                existing
                    .map_or_else(|| check_new_name(stream, name, 0, limit), |_| Err(Failure::GroupExists))?;
                stream.create_group(name, id, self.read);
                return Ok((Reply::Ok, true));
            }
            (_, None) => return Ok((Reply::Integer(0), false)),
            (Action::Destroy, Some(group)) => {
                stream.destroy_group(name, &group);
                return Ok((Reply::Integer(1), true));
            }
            (Action::SetId(id), Some(mut group)) => {
                (group.last, group.read) =
                    (if id == b"$" { last } else { Id::parse_bound(id, 0)? }, self.read);
                (Reply::Ok, group)
            }
            (Action::CreateConsumer(consumer), Some(mut group))
                if stream.consumer(&group, consumer).is_none() =>
            {
                check_new_name(stream, consumer, 0, limit)?;
                stream.see_consumer(&mut group, consumer, now);
                (Reply::Integer(1), group)
            }
            (Action::DeleteConsumer(consumer), Some(mut group))
                if stream.consumer(&group, consumer).is_some() =>
            {
                (Reply::Integer(stream.delete_consumer(&mut group, consumer) as i64), group)
            }
            (Action::CreateConsumer(_) | Action::DeleteConsumer(_), _) => {
                return Ok((Reply::Integer(0), false));
            }
        };
        stream.set_group(name, &group);
        Ok((reply, true))
    }
}

pub(crate) fn manage(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let Some(request) = Request::parse(arguments)? else {
        return reply_bad_subcommand(reply, "XGROUP", arguments[0]);
    };
    let needs_group = !matches!(request.action, Action::Create(_) | Action::Destroy);
    match find(&view(table), request.key)? {
        None if !request.makes_stream => return Err(Failure::NoStream),
        Some(stream) if needs_group && stream.group(request.name).is_none() => {
            return reply_no_group(reply, request.key, request.name);
        }
        _ => {}
    }
    let now = table.clock();
    let limit = table.size_limit;
    edit(table, request.key, |stream| request.apply(stream, now, limit))?.encode(reply);
    Ok(())
}

pub(crate) fn acknowledge(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, name, ref ids @ ..] = *arguments else { return Err(Failure::Malformed) };
    let count = edit(table, key, |stream| {
        let Some(mut group) = stream.group(name) else { return Ok((0, false)) };
        let ids = parse_ids(ids)?.into_iter().filter(|id| stream.pending(&group, *id).is_some());
        let changes: Changes = ids.map(|id| (id, None)).collect();
        if !changes.is_empty() {
            stream.settle(&mut group, &[], &changes);
            stream.set_group(name, &group);
        }
        Ok((changes.len(), !changes.is_empty()))
    })?;
    reply_integer(reply, count)
}
