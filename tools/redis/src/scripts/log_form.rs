//! What the log keeps of a command that ran on a draft.

use logdrive::kv::{AnyCommand, AnyCommandView, Operation, Reply};

use crate::table::Id;

/// Whether a command has changed nothing if it answers 0.
fn counts_removals(id: Id) -> bool {
    use Operation::*;
    matches!(
        id,
        Id::Del | Id::Call(HDel | SRem | LRem | ZRem | ZRemRangeByRank | ZRemRangeByScore | ZRemRangeByLex)
    )
}

/// The log form of an executed command, rewritten so that it has the same effect whenever it is applied. There is none if it had no effect.
pub(super) fn log_form(id: Id, keys: &[&[u8]], body: Vec<u8>, reply: &[u8]) -> Option<Vec<u8>> {
    let reply = Reply::decode(reply).ok()?;
    let is_expire = || matches!(AnyCommandView::decode(&body), Ok(AnyCommandView::Expire { .. }));
    if matches!(reply, Reply::Failed(_)) || reply == Reply::Integer(0) && (counts_removals(id) || is_expire())
    {
        return None;
    }
    if id != Id::Call(Operation::SPop) {
        return Some(body);
    }
    // Log the members that were chosen, instead of choosing again.
    let popped: Vec<&[u8]> = match reply {
        Reply::Value(member) => vec![member],
        Reply::Values(members) => members.flatten().collect(),
        _ => Vec::new(),
    };
    let arguments: Vec<&[u8]> = keys.iter().copied().chain(popped.iter().copied()).collect();
    let mut payload = Vec::new();
    AnyCommand::Call { operation: Operation::SRem, arguments: &arguments }.encode_timed(&mut payload);
    (!popped.is_empty()).then_some(payload)
}
