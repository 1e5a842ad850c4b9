//! Executing one entry: its limits, and the steps of a transaction.

use std::convert::Infallible;

use logdrive_shard::{GroupId, LogIndex};

use super::answer::answer_query;
use super::codec::{Allowance, AnyCommandView};
use super::cost::{check, implied_allowance};
use super::digest::mix;
use super::encoding::{Pairs, Strings};
use super::keyspace::{Keyspace, Size, Step};
use super::query::AnyQueryView;
use super::read_context::ReadContext;
use super::record::Record;
use super::reply::{Failure, Reply, VALUES_BYTES_MAX, begin_values};
use super::slots::slot_of;
use super::table::Table;
use super::watches::Watches;

/// The encoding overhead per item of a reply.
const REPLY_OVERHEAD_BYTES: usize = 8;

/// The maximum total size of a transaction's replies.
const REPLIES_BYTES_MAX: usize = VALUES_BYTES_MAX / 2;

impl Keyspace for Table {
    type Error = Infallible;

    fn table(&self) -> &Table {
        self
    }

    fn watches(&self) -> &Watches {
        &self.watches
    }

    fn size(&mut self, key: &[u8]) -> Result<Size, Infallible> {
        Ok(Size::of(self.record(key)))
    }

    fn with_collections<R>(&mut self, _: &[&[u8]], look: impl FnOnce(&Table) -> R) -> Result<R, Infallible> {
        Ok(look(self))
    }

    fn version(&mut self, key: &[u8]) -> Result<u64, Infallible> {
        Ok(self.record(key).map_or(0, Record::version))
    }

    fn command(&mut self, command: AnyCommandView<'_>, reply: &mut Vec<u8>) -> Result<(), Infallible> {
        self.execute(command, reply);
        Ok(())
    }

    fn query(&mut self, query: AnyQueryView<'_>, seed: u64, reply: &mut Vec<u8>) -> Result<(), Infallible> {
        answer_query(&ReadContext::new(self, 0, seed), query, reply);
        Ok(())
    }
}

/// Executes any command except FLUSHALL, unless it is limited and may cost too much.
pub(super) fn execute<K: Keyspace>(
    keys: &mut K,
    command: AnyCommandView<'_>,
    allowance: Option<Allowance>,
    reply: &mut Vec<u8>,
) -> Result<(), K::Error> {
    let allowance = if allowance.is_none() { implied_allowance(keys, &command)? } else { allowance };
    if let Some(allowance) = allowance
        && let Err(failure) = check(keys, command.clone(), allowance)?
    {
        Reply::Failed(failure).encode(reply);
        return Ok(());
    }
    match command {
        AnyCommandView::Transaction { watched, steps } => transact(keys, watched, steps, reply),
        command => keys.command(command, reply),
    }
}

/// Carries out the steps of a transaction, unless a watched key has changed.
pub(super) fn transact<K: Keyspace>(
    keys: &mut K,
    watched: Pairs<'_>,
    steps: Strings<'_>,
    reply: &mut Vec<u8>,
) -> Result<(), K::Error> {
    for (key, version) in watched {
        // A key in the other half of a split may have changed there.
        let is_elsewhere = keys.table().ownership.is_some_and(|own| !own.slots().contains(&slot_of(key)));
        let is_unchanged = match version.try_into() {
            Ok(version) if !is_elsewhere => {
                let (version, content) = (u64::from_le_bytes(version), keys.version(key)?);
                version == content || keys.watches().is_unchanged(key, content != 0, version)
            }
            _ => false,
        };
        if !is_unchanged {
            Reply::Nil.encode(reply);
            return Ok(());
        }
    }
    begin_values(reply, steps.clone().count());
    let (seed, is_limited) = (mix(keys.table().index()), keys.table().is_limited());
    let (mut bytes, mut has_overflowed) = (0, false);
    for (n, step) in steps.enumerate() {
        reply.extend_from_slice(&[0; size_of::<u32>()]);
        let start = reply.len();
        match Step::decode(step) {
            None => Reply::Failed(Failure::Malformed).encode(reply),
            // Otherwise each of thousands of reads could build a long reply, only to have it dropped.
            Some(step) if is_limited && has_overflowed && step.is_read() => {
                Reply::Failed(Failure::ReplyTooLarge).encode(reply);
            }
            Some(Step::Command(command)) => keys.command(command, reply)?,
            Some(Step::Query(_)) if bytes > REPLIES_BYTES_MAX => {
                Reply::Failed(Failure::ReplyTooLarge).encode(reply);
            }
            Some(Step::Query(query)) => keys.query(query, seed ^ n as u64, reply)?,
        }
        if bytes + reply.len() - start + REPLY_OVERHEAD_BYTES > REPLIES_BYTES_MAX {
            reply.truncate(start);
            Reply::Failed(Failure::ReplyTooLarge).encode(reply);
        }
        let len = reply.len() - start;
        has_overflowed |= is_limited && is_too_large(&reply[start..]);
        reply[start - size_of::<u32>()..start].copy_from_slice(&(len as u32).to_le_bytes());
        bytes += len + REPLY_OVERHEAD_BYTES;
    }
    Ok(())
}

/// Reports an entry without limits whose effect depends on the [parts](super::pack) of a set. No log records those, and a snapshot
/// changes them. It is applied all the same, because the releases do no better when they replay it.
#[cold]
pub(super) fn warn_of_ambiguity(group: GroupId, index: LogIndex) {
    tracing::warn!(
        group = group.0,
        index = index.0,
        "an entry from below feature level 6 writes a BYLEX range of a sorted set with unequal scores, and may have chosen other \
         members before this start or on other nodes; if you are upgrading, go back to the previous binary and run `logdrive group \
         snapshot all` first; then run `logdrive group digest all` (see \"Ranges of names\" in docs/operate/deployment.md)"
    );
}

fn is_too_large(reply: &[u8]) -> bool {
    reply.len() == 2 && Reply::decode(reply) == Ok(Reply::Failed(Failure::ReplyTooLarge))
}
