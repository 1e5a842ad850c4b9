//! The keys that a request may access.

use crate::api::DiskResult;
use crate::kv::decimal::integer;
use crate::kv::{AnyCommandView, AnyQueryView, CommandView, Condition, Operation, QueryView, Strings};

/// How much of a key a request needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Only its existence and expiry. An empty string stands in for the value, so a command must replace or delete it.
    Presence,
    /// The value if it is a string. A collection is left empty, so this is for queries only.
    String,
    Value,
}

type Visit<'v, 'a> = &'v mut dyn FnMut(&'a [u8], Need) -> DiskResult<()>;

pub(super) fn of_command<'a>(command: AnyCommandView<'a>, visit: Visit<'_, 'a>) -> DiskResult<()> {
    match command {
        AnyCommandView::Basic(CommandView::Set { key, condition, get, .. })
        | AnyCommandView::SetFor { key, condition, get, .. } => {
            visit(key, if condition == Condition::Always && !get { Need::Presence } else { Need::Value })
        }
        AnyCommandView::Basic(CommandView::Increment { key, .. })
        | AnyCommandView::Expire { key, .. }
        | AnyCommandView::GetExpire { key, .. }
        | AnyCommandView::GetDelete { key }
        | AnyCommandView::Append { key, .. }
        | AnyCommandView::SetRange { key, .. }
        | AnyCommandView::IncrementDecimal { key, .. } => visit(key, Need::Value),
        AnyCommandView::Basic(CommandView::Delete { mut keys }) => {
            keys.try_for_each(|key| visit(key, Need::Presence))
        }
        AnyCommandView::Basic(CommandView::SetMany { mut pairs }) => {
            pairs.try_for_each(|(key, _)| visit(key, Need::Presence))
        }
        AnyCommandView::SetManyIfAbsent { mut pairs } => {
            pairs.try_for_each(|(key, _)| visit(key, Need::Value))
        }
        AnyCommandView::Call { operation, arguments } => of_call(operation, arguments, visit),
        AnyCommandView::Transaction { mut watched, mut steps } => {
            watched.try_for_each(|(key, _)| visit(key, Need::Value))?;
            // The steps may not run, so no value can be left out.
            let visit = &mut |key, _| visit(key, Need::Value);
            steps.try_for_each(|step| match (AnyCommandView::decode(step), AnyQueryView::decode(step)) {
                (Ok(AnyCommandView::Transaction { .. }), _) | (Err(_), Err(_)) => Ok(()),
                (Ok(command), _) => of_command(command, visit),
                (_, Ok(query)) => of_query(query, visit),
            })
        }
        AnyCommandView::Clear | AnyCommandView::Time => Ok(()),
    }
}

pub(super) fn of_query<'a>(query: AnyQueryView<'a>, visit: Visit<'_, 'a>) -> DiskResult<()> {
    match query {
        AnyQueryView::Basic(QueryView::Get { key }) | AnyQueryView::Type { key } => visit(key, Need::String),
        AnyQueryView::Memory { key } => visit(key, Need::Value),
        AnyQueryView::End { key } | AnyQueryView::TimeLeft { key } => visit(key, Need::Presence),
        AnyQueryView::Basic(QueryView::Exists { mut keys }) => {
            keys.try_for_each(|key| visit(key, Need::Presence))
        }
        AnyQueryView::Basic(QueryView::GetMany { mut keys }) => {
            keys.try_for_each(|key| visit(key, Need::String))
        }
        AnyQueryView::Versions { mut keys } => keys.try_for_each(|key| visit(key, Need::String)),
        AnyQueryView::Call { operation, arguments } => of_call(operation, arguments, visit),
        AnyQueryView::Basic(QueryView::Count | QueryView::Digest) | AnyQueryView::Scan { .. } => Ok(()),
    }
}

fn of_call<'a>(operation: Operation, mut arguments: Strings<'a>, visit: Visit<'_, 'a>) -> DiskResult<()> {
    use Operation::*;
    // The number of leading keys, and whether `numkeys key...` follows. There is no default: a key that a new operation failed to name
    // would look absent.
    let (leading, is_counted) = match operation {
        SInter | SUnion | SDiff | SInterStore | SUnionStore | SDiffStore => (usize::MAX, false),
        SMove | LMove | RPopLPush | ZRangeStore => (2, false),
        SInterCard | LMPop | ZMPop | ZUnion | ZInter | ZDiff | ZInterCard => (0, true),
        ZUnionStore | ZInterStore | ZDiffStore => (1, true),
        HSet | HSetNx | HGet | HMGet | HGetAll | HKeys | HVals | HDel | HLen | HExists | HStrLen
        | HIncrBy | HIncrByFloat | HRandField | HScan | SAdd | SRem | SMembers | SIsMember | SMIsMember
        | SCard | SPop | SRandMember | SScan | LPush | RPush | LPushX | RPushX | LPop | RPop | LLen
        | LIndex | LRange | LSet | LInsert | LRem | LTrim | LPos | ZAdd | ZRem | ZScore | ZMScore
        | ZIncrBy | ZCard | ZRank | ZRevRank | ZRandMember | ZScan | ZPopMin | ZPopMax | ZCount
        | ZLexCount | ZRange | ZRevRange | ZRangeByScore | ZRevRangeByScore | ZRangeByLex
        | ZRevRangeByLex | ZRemRangeByRank | ZRemRangeByScore | ZRemRangeByLex => (1, false),
    };
    arguments.by_ref().take(leading).try_for_each(|key| visit(key, Need::Value))?;
    let count = arguments.next().filter(|_| is_counted).and_then(integer).unwrap_or(0);
    arguments.take(usize::try_from(count).unwrap_or(0)).try_for_each(|key| visit(key, Need::Value))
}
