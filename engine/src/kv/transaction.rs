//! Transactions: several commands applied atomically.

use super::answer::answer_query;
use super::basic::QueryView;
use super::codec::AnyCommandView;
use super::digest::mix;
use super::encoding::{Pairs, Strings};
use super::query::AnyQueryView;
use super::read_context::ReadContext;
use super::record::Record;
use super::reply::{Failure, Reply, VALUES_BYTES_MAX, put_values};
use super::slots::slot_of;
use super::table::Table;

/// The encoding overhead per item of a reply.
const REPLY_OVERHEAD_BYTES: usize = 8;

/// The maximum total size of a transaction's replies.
const REPLIES_BYTES_MAX: usize = VALUES_BYTES_MAX / 2;

/// Whether all replicas give the same answer. Some queries depend on local memory state.
fn is_deterministic(query: &AnyQueryView<'_>) -> bool {
    let is_local = matches!(
        query,
        AnyQueryView::Memory { .. }
            | AnyQueryView::Scan { .. }
            | AnyQueryView::Basic(QueryView::Count | QueryView::Digest)
    );
    !is_local
}

/// Carries out the steps of a transaction, unless a watched key has changed.
pub(super) fn transact(group: &mut Table, watched: Pairs<'_>, steps: Strings<'_>, reply: &mut Vec<u8>) {
    for (key, version) in watched {
        let now = group.record(key).map_or(0, Record::version);
        // A key in the other half of a split may have changed there.
        let is_elsewhere = group.ownership.is_some_and(|own| !own.slots().contains(&slot_of(key)));
        if now.to_le_bytes() != version || is_elsewhere {
            return Reply::Nil.encode(reply);
        }
    }
    let (mut replies, mut bytes) = (Vec::new(), 0);
    for step in steps {
        let (mut answer, is_full) = (Vec::new(), bytes > REPLIES_BYTES_MAX);
        match (AnyCommandView::decode(step), AnyQueryView::decode(step)) {
            (Ok(AnyCommandView::Clear | AnyCommandView::Transaction { .. }), _) | (Err(_), Err(_)) => {
                Reply::Failed(Failure::Malformed).encode(&mut answer);
            }
            (Ok(command), _) => group.execute(command, &mut answer),
            (_, Ok(query)) if !is_deterministic(&query) => {
                Reply::Failed(Failure::Malformed).encode(&mut answer);
            }
            (_, Ok(_)) if is_full => Reply::Failed(Failure::ReplyTooLarge).encode(&mut answer),
            (_, Ok(query)) => {
                let seed = mix(group.index()) ^ replies.len() as u64;
                answer_query(&ReadContext::new(group, 0, seed), query, &mut answer);
            }
        }
        if bytes + answer.len() + REPLY_OVERHEAD_BYTES > REPLIES_BYTES_MAX {
            answer = Vec::new();
            Reply::Failed(Failure::ReplyTooLarge).encode(&mut answer);
        }
        bytes += answer.len() + REPLY_OVERHEAD_BYTES;
        replies.push(answer);
    }
    put_values(reply, replies.iter().map(|answer| Some(&answer[..])));
}
