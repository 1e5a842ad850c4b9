//! Finds the group that an encoded request belongs to after a split.

use logdrive_shard::GroupId;

use super::basic::{CommandView, QueryView};
use super::codec::AnyCommandView;
use super::compression::expanded;
use super::encoding::Strings;
use super::operations::Operation;
use super::query::AnyQueryView;
use super::slots::Ownership;

impl Ownership {
    /// [`Ownership::key_moved`] for an encoded command. Its first key decides, so all its keys must share a slot.
    pub fn entry_moved(self, payload: &[u8]) -> Option<GroupId> {
        self.next()?;
        self.key_moved(match AnyCommandView::decode(&expanded(payload)).ok()? {
            AnyCommandView::Transaction { mut watched, mut steps } => steps
                .find_map(|step| AnyCommandView::decode(step).map_or_else(|_| query_key(step), command_key))
                .or_else(|| Some(watched.next()?.0))?,
            command => command_key(command)?,
        })
    }

    /// The same for an encoded query.
    pub fn query_moved(self, request: &[u8]) -> Option<GroupId> {
        self.next()?;
        self.key_moved(query_key(request)?)
    }
}

fn command_key(command: AnyCommandView<'_>) -> Option<&[u8]> {
    match command {
        AnyCommandView::Basic(CommandView::Set { key, .. } | CommandView::Increment { key, .. })
        | AnyCommandView::SetFor { key, .. }
        | AnyCommandView::Expire { key, .. }
        | AnyCommandView::GetExpire { key, .. }
        | AnyCommandView::GetDelete { key }
        | AnyCommandView::Append { key, .. }
        | AnyCommandView::SetRange { key, .. }
        | AnyCommandView::IncrementDecimal { key, .. } => Some(key),
        AnyCommandView::Basic(CommandView::Delete { mut keys }) | AnyCommandView::Watch { mut keys } => {
            keys.next()
        }
        AnyCommandView::Basic(CommandView::SetMany { mut pairs })
        | AnyCommandView::SetManyIfAbsent { mut pairs } => Some(pairs.next()?.0),
        AnyCommandView::Call { operation, arguments } => call_key(operation, arguments),
        AnyCommandView::Clear | AnyCommandView::Time | AnyCommandView::Transaction { .. } => None,
    }
}

fn query_key(request: &[u8]) -> Option<&[u8]> {
    match AnyQueryView::decode(request).ok()? {
        AnyQueryView::Basic(QueryView::Get { key })
        | AnyQueryView::End { key }
        | AnyQueryView::TimeLeft { key }
        | AnyQueryView::Length { key }
        | AnyQueryView::Substring { key, .. }
        | AnyQueryView::Type { key }
        | AnyQueryView::Memory { key } => Some(key),
        AnyQueryView::Basic(QueryView::GetMany { mut keys } | QueryView::Exists { mut keys })
        | AnyQueryView::Versions { mut keys } => keys.next(),
        AnyQueryView::Call { operation, arguments } => call_key(operation, arguments),
        AnyQueryView::Basic(QueryView::Count | QueryView::Digest) | AnyQueryView::Scan { .. } => None,
    }
}

fn call_key(operation: Operation, mut arguments: Strings<'_>) -> Option<&[u8]> {
    use Operation::{LMPop, SInterCard, ZDiff, ZInter, ZInterCard, ZMPop, ZUnion};
    if operation.is_on_streams() {
        let at = operation.stream_keys(arguments.clone()).next()?;
        return arguments.nth(at);
    }
    if matches!(operation, SInterCard | LMPop | ZMPop | ZUnion | ZInter | ZDiff | ZInterCard) {
        // Any group can reject a wrong key count.
        let count = super::decimal::integer(arguments.next()?)?;
        if !(1..=arguments.clone().count() as i64).contains(&count) {
            return None;
        }
    }
    arguments.nth(usize::from(operation == Operation::BitOp))
}
