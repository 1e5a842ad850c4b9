//! Query execution.

use super::basic::QueryView;
use super::glob::matches;
use super::object::Kind;
use super::operations;
use super::query::AnyQueryView;
use super::read_context::ReadContext;
use super::record::{Content, Record};
use super::reply::{Failure, Reply, put_scanned, put_values};
use super::slots::OWNERSHIP_QUERY;

/// Answers an encoded query about a group.
pub(super) fn answer(context: &ReadContext<'_>, request: &[u8], reply: &mut Vec<u8>) {
    match AnyQueryView::decode(request) {
        Ok(query) => answer_query(context, query, reply),
        Err(_) if request == OWNERSHIP_QUERY => {
            reply.extend(context.group.ownership.iter().flat_map(|own| own.encode()))
        }
        Err(_) => Reply::Failed(Failure::Malformed).encode(reply),
    }
}

pub(super) fn answer_query(context: &ReadContext<'_>, query: AnyQueryView<'_>, reply: &mut Vec<u8>) {
    let end = |key| context.find(key).map_or(-2, |present| i64::try_from(present.end).unwrap_or(-1));
    let string = |key| context.find(key).map_or(Ok(&[][..]), |present| present.value.string());
    let answer = match query {
        AnyQueryView::Length { key } => {
            string(key).map_or_else(Reply::Failed, |value| Reply::Integer(value.len() as i64))
        }
        AnyQueryView::Substring { key, from, to } => {
            string(key).map_or_else(Reply::Failed, |value| Reply::Value(substring(value, from, to)))
        }
        AnyQueryView::Basic(QueryView::Get { key }) => {
            match context.find(key).map(|present| present.value.string()) {
                None => Reply::Nil,
                Some(Ok(value)) => Reply::Value(value),
                Some(Err(failure)) => Reply::Failed(failure),
            }
        }
        AnyQueryView::Basic(QueryView::GetMany { keys }) => {
            return put_values(reply, keys.map(|key| context.find(key)?.value.string().ok()));
        }
        AnyQueryView::Basic(QueryView::Exists { keys }) => {
            Reply::Integer(keys.filter(|key| context.find(key).is_some()).count() as i64)
        }
        AnyQueryView::End { key } => match end(key) {
            end @ ..0 => Reply::Integer(end),
            end => Reply::Integer(context.group.group_clock().time_of_day_at(end as u64) as i64),
        },
        AnyQueryView::TimeLeft { key } => match end(key) {
            end @ ..0 => Reply::Integer(end),
            end => Reply::Integer(end.saturating_sub_unsigned(context.time)),
        },
        AnyQueryView::Scan { from, looks, pattern, type_name } => {
            let wanted = |record: &Record| {
                (type_name.is_empty() || type_name == name_of(record.content()))
                    && (pattern.is_empty() || matches(pattern, record.key()))
                    && context.is_live(record.end())
            };
            let (keys, next) = context.group.scan(from, looks as usize, pattern.len(), wanted);
            return put_scanned(reply, next, &keys);
        }
        AnyQueryView::Type { key } => {
            context.find(key).map_or(Reply::Nil, |present| Reply::Value(name_of(present.value)))
        }
        AnyQueryView::Versions { keys } => {
            let versions = keys.map(|key| version_at(context, key));
            let bytes: Vec<u8> = versions.flat_map(u64::to_le_bytes).collect();
            return Reply::Value(&bytes).encode(reply);
        }
        AnyQueryView::Memory { key } => live_record(context, key)
            .map_or(Reply::Nil, |record| Reply::Integer((size_of::<Record>() + record.len()) as i64)),
        AnyQueryView::Call { operation, arguments } => {
            return operations::answer(context, operation, &arguments.collect::<Vec<_>>(), reply);
        }
        AnyQueryView::Basic(QueryView::Count) => Reply::Integer(context.group.len() as i64),
        AnyQueryView::Basic(QueryView::Digest) => Reply::Integer(context.group.digest() as i64),
    };
    answer.encode(reply);
}

/// The version that a transaction would watch.
pub(super) fn version_at(context: &ReadContext<'_>, key: &[u8]) -> u64 {
    live_record(context, key).map_or(0, Record::version)
}

fn live_record<'a>(context: &ReadContext<'a>, key: &[u8]) -> Option<&'a Record> {
    context.group.record(key).filter(|record| context.is_live(record.end()))
}

fn name_of(content: Content<'_>) -> &'static [u8] {
    type_name(content.object().ok().map(|object| object.value.kind()))
}

/// The name that TYPE reports for a kind of collection, or for a string.
pub(super) fn type_name(kind: Option<Kind>) -> &'static [u8] {
    match kind {
        None => b"string",
        Some(Kind::Hash) => b"hash",
        Some(Kind::Set) => b"set",
        Some(Kind::List) => b"list",
        Some(Kind::Sorted) => b"zset",
        Some(Kind::Stream) => b"stream",
    }
}

/// Out-of-range positions are clamped.
pub fn substring(value: &[u8], from: i64, to: i64) -> &[u8] {
    let len = value.len() as i64;
    let at = |position: i64| if position < 0 { (len + position.max(-len)).max(0) } else { position };
    // Two negative positions in the wrong order give an empty range, even if both lie before the start.
    if from < 0 && to < 0 && from > to {
        return &[];
    }
    let (from, to) = (at(from), at(to).min(len - 1));
    if from > to { &[] } else { &value[from as usize..=to as usize] }
}

#[cfg(test)]
mod tests {
    use super::substring;

    #[test]
    fn substring_ranges_match_redis() {
        let value = b"This is a string";
        for (from, to, expected) in [
            (0, 3, "This"),
            (-3, -1, "ing"),
            (0, -1, "This is a string"),
            (10, 100, "string"),
            (5, 2, ""),
            (16, 20, ""),
            (-100, 3, "This"),
            (-100, -99, "T"),
            (-99, -100, ""),
            (i64::MIN, i64::MAX, "This is a string"),
            (i64::MAX, i64::MIN, ""),
        ] {
            assert_eq!(substring(value, from, to), expected.as_bytes(), "{from} {to}");
        }
        assert_eq!(substring(b"", 0, -1), b"");
    }
}
