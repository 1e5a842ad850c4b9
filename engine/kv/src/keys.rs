//! The keys that a command or query may access.

use super::decimal::integer;
use super::{AnyCommandView, AnyQueryView, CommandView, Condition, Operation, QueryView, Strings};

/// How much of a key a request needs. Only [`Need::Replace`], [`Need::Stream`] and [`Need::Value`] allow it to change a key that exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Nothing, because the command replaces or deletes it in any case.
    Replace,
    /// Only its existence and expiry. The command may create it.
    Presence,
    /// The value if it is a string.
    String,
    /// The value if it is a collection.
    Collection,
    /// The value if it is a stream. The command may create it.
    Stream,
    Value,
}

type Visit<'v, 'a, E> = &'v mut dyn FnMut(&'a [u8], Need) -> Result<(), E>;

/// Visits nothing for a transaction, whose steps name its keys.
pub(super) fn of_command<'a, E>(command: AnyCommandView<'a>, visit: Visit<'_, 'a, E>) -> Result<(), E> {
    match command {
        AnyCommandView::Basic(CommandView::Set { key, condition, get, .. })
        | AnyCommandView::SetFor { key, condition, get, .. } => {
            visit(key, if condition == Condition::Always && !get { Need::Replace } else { Need::Value })
        }
        AnyCommandView::Basic(CommandView::Increment { key, .. })
        | AnyCommandView::Expire { key, .. }
        | AnyCommandView::GetExpire { key, .. }
        | AnyCommandView::GetDelete { key }
        | AnyCommandView::Append { key, .. }
        | AnyCommandView::SetRange { key, .. }
        | AnyCommandView::IncrementDecimal { key, .. } => visit(key, Need::Value),
        AnyCommandView::Basic(CommandView::Delete { mut keys }) => {
            keys.try_for_each(|key| visit(key, Need::Replace))
        }
        AnyCommandView::Basic(CommandView::SetMany { mut pairs }) => {
            pairs.try_for_each(|(key, _)| visit(key, Need::Replace))
        }
        AnyCommandView::SetManyIfAbsent { mut pairs } => {
            pairs.try_for_each(|(key, _)| visit(key, Need::Presence))
        }
        AnyCommandView::Call { operation, arguments } => of_call(operation, arguments, visit),
        AnyCommandView::Watch { mut keys } => keys.try_for_each(|key| visit(key, Need::Presence)),
        AnyCommandView::Transaction { .. } | AnyCommandView::Clear | AnyCommandView::Time => Ok(()),
    }
}

pub(super) fn of_query<'a, E>(query: AnyQueryView<'a>, visit: Visit<'_, 'a, E>) -> Result<(), E> {
    match query {
        AnyQueryView::Basic(QueryView::Get { key })
        | AnyQueryView::Length { key }
        | AnyQueryView::Substring { key, .. }
        | AnyQueryView::Type { key } => visit(key, Need::String),
        AnyQueryView::Memory { key } => visit(key, Need::Value),
        AnyQueryView::End { key } | AnyQueryView::TimeLeft { key } => visit(key, Need::Presence),
        AnyQueryView::Basic(QueryView::Exists { mut keys }) => {
            keys.try_for_each(|key| visit(key, Need::Presence))
        }
        AnyQueryView::Basic(QueryView::GetMany { mut keys }) | AnyQueryView::Versions { mut keys } => {
            keys.try_for_each(|key| visit(key, Need::String))
        }
        AnyQueryView::Call { operation, arguments } => of_call(operation, arguments, visit),
        AnyQueryView::Basic(QueryView::Count | QueryView::Digest) | AnyQueryView::Scan { .. } => Ok(()),
    }
}

/// The destination of an operation that stores its result comes first.
pub(super) fn of_call<'a, E>(
    operation: Operation,
    mut arguments: Strings<'a>,
    visit: Visit<'_, 'a, E>,
) -> Result<(), E> {
    use Operation::*;
    // The number of leading keys, and whether `numkeys key...` follows. There is no default: a key that a new operation failed to name
    // would look absent.
    let (leading, is_counted) = match operation {
        SInter | SUnion | SDiff | SInterStore | SUnionStore | SDiffStore => (usize::MAX, false),
        XAdd | XLen | XRange | XRevRange | XDel | XTrim | XRead | XSetId | XGroup | XReadGroup | XAck
        | XPending | XClaim | XAutoClaim | XInfo | XPeek | XAt => {
            let keys = operation.stream_keys(arguments.clone());
            return arguments.take(keys.end).skip(keys.start).try_for_each(|key| visit(key, Need::Stream));
        }
        SMove | LMove | RPopLPush | ZRangeStore | Rename | RenameNx | Copy => (2, false),
        SetBit | BitField => (1, false),
        GetBit | BitCount | BitPos | BitFieldRo => {
            return arguments.take(1).try_for_each(|key| visit(key, Need::String));
        }
        BitOp => {
            let needs = std::iter::once(Need::Value).chain(std::iter::repeat(Need::String));
            return arguments.skip(1).zip(needs).try_for_each(|(key, need)| visit(key, need));
        }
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
    let rest = if operation.is_write() && !operation.is_store() { Need::Value } else { Need::Collection };
    let mut need = if operation.is_write() { Need::Value } else { rest };
    let mut visit = |key| visit(key, std::mem::replace(&mut need, rest));
    arguments.by_ref().take(leading).try_for_each(&mut visit)?;
    let count = arguments.next().filter(|_| is_counted).and_then(integer).unwrap_or(0);
    arguments.take(usize::try_from(count).unwrap_or(0)).try_for_each(visit)
}
