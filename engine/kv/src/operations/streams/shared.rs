//! The limits, lookups and replies that the operations on streams share.

use crate::nested::{Builder, Token};
use crate::object::{Kind, Value};
use crate::operations::outcome::Outcome;
use crate::read_context::ReadContext;
use crate::reply::Failure;
use crate::size_limit::SizeLimit;
use crate::stream::{Entry, Group, ITEM_BYTES_MAX, Id, NAME_BYTES_MAX, Stream};
use crate::table::Table;

/// The most entries that one write names, delivers or examines for a claim, and the most streams that one command reads.
pub(crate) const BATCH_MAX: usize = 10_000;

/// XREADGROUP and XAUTOCLAIM add no entry to a reply of this size, except the first of each stream. The node must set memory aside
/// for the reply to a write before it knows the entries.
#[doc(hidden)]
pub const DELIVERY_BYTES_MAX: usize = 1 << 20;

/// The stream at a key, if any.
pub(crate) fn find<'a>(context: &ReadContext<'a>, key: &[u8]) -> Result<Option<&'a Stream>, Failure> {
    Ok(context.object(key, Kind::Stream)?.and_then(|value| match value {
        Value::Stream(stream) => Some(stream),
        _ => None,
    }))
}

/// The stream at a key and one of its groups, if both exist.
pub(super) fn find_group<'a>(
    context: &ReadContext<'a>,
    key: &[u8],
    name: &[u8],
) -> Result<Option<(&'a Stream, Group)>, Failure> {
    Ok(find(context, key)?.and_then(|stream| Some((stream, stream.group(name)?))))
}

/// The keys as a write sees them.
pub(super) fn view(table: &Table) -> ReadContext<'_> {
    ReadContext::new(table, 0, 0)
}

/// Like [`Table::edit`]. A missing key is passed as a stream that does not [exist](Stream::exists).
pub(super) fn edit<R>(
    table: &mut Table,
    key: &[u8],
    edit: impl FnOnce(&mut Stream) -> Result<(R, bool), Failure>,
) -> Result<R, Failure> {
    table.edit(key, Kind::Stream, |value| match value {
        Value::Stream(stream) => edit(stream),
        _ => Err(Failure::WrongType),
    })
}

/// Checks a name that a group or a consumer is to be created with, and that the stream has room for it and for `bytes` more.
pub(super) fn check_new_name(stream: &Stream, name: &[u8], bytes: usize, limit: SizeLimit) -> Outcome {
    match name.len() {
        len if len > NAME_BYTES_MAX => Err(Failure::NameTooLong),
        len => limit.check(stream.bytes() + ITEM_BYTES_MAX + len + bytes),
    }
}

pub(super) fn parse_ids(texts: &[&[u8]]) -> Result<Vec<Id>, Failure> {
    if texts.len() > BATCH_MAX {
        return Err(Failure::TooManyIds);
    }
    texts.iter().map(|text| Id::parse(text)).collect()
}

/// Converts a COUNT for which 0 or less means all.
pub(super) fn count_or_all(count: i64) -> usize {
    usize::try_from(count).ok().filter(|count| *count > 0).unwrap_or(usize::MAX)
}

pub(super) fn integer(number: u64) -> Token<'static> {
    Token::Integer(number.cast_signed())
}

pub(super) fn put_entry(out: &mut Builder<'_>, entry: Entry<'_>) -> Outcome {
    out.put(Token::Array(2));
    out.text(entry.id.text());
    let (open, mut count) = (out.open(Token::Array), 0);
    for text in entry.texts() {
        out.text(text);
        count += 1;
    }
    out.close(open, count);
    out.check()
}

/// Replies with an error whose text has each `{}` replaced by one of `quoted`.
pub(super) fn reply_error(reply: &mut Vec<u8>, format: &str, quoted: &[&[u8]]) -> Outcome {
    let mut quoted = quoted.iter().map(|text| &text[..text.len().min(NAME_BYTES_MAX)]);
    let parts = format.split("{}").flat_map(|part| [part.as_bytes(), quoted.next().unwrap_or_default()]);
    let mut out = Builder::new(reply);
    out.put(Token::Error(&parts.collect::<Vec<_>>().concat()));
    out.finish()
}

pub(super) fn reply_no_key_or_group(reply: &mut Vec<u8>, key: &[u8], group: &[u8]) -> Outcome {
    reply_error(reply, "NOGROUP No such key '{}' or consumer group '{}'", &[key, group])
}

pub(super) fn reply_no_group(reply: &mut Vec<u8>, key: &[u8], group: &[u8]) -> Outcome {
    reply_error(reply, "NOGROUP No such consumer group '{}' for key name '{}'", &[group, key])
}

pub(super) fn reply_bad_subcommand(reply: &mut Vec<u8>, command: &str, subcommand: &[u8]) -> Outcome {
    let format = "ERR unknown subcommand or wrong number of arguments for '{}'. Try {} HELP.";
    reply_error(reply, format, &[subcommand, command.as_bytes()])
}
