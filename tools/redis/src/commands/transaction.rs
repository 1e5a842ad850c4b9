//! MULTI, EXEC and WATCH.
//!
//! Commands are queued in encoded form and take effect as one log entry. WATCH records each key's version, and that entry
//! compares the versions. A change is therefore detected whichever client made it and whichever node leads by then.

use logdrive::kv::{AnyCommand, AnyQuery, Failure, Growth, Reply};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::budget::SMALL_BYTES;
use crate::connection::Connection;
use crate::connection::deferred::NO_MEMORY;
use crate::connection::errors::moved;
use crate::connection::in_progress::Watched;
use crate::connection::request_order::EngineRequest;
use crate::context::{CoreContext, Owner};
use crate::memory_charge::Charge;
use crate::resp::request::Arguments;
use crate::resp::shape::ReplyShape;
use crate::slots::common_slot;
use crate::table::{Command, Id};

/// How far a transaction may pad strings below the feature level at which its entry has limits.
const PADDING_BYTES_MAX: u64 = 256 << 20;

/// The approximate overhead of a queued command or a watched key.
const KEPT_BYTES: usize = 64;

impl Connection {
    /// Handles the transaction commands, and refuses commands that a transaction cannot contain. Returns whether the request was
    /// handled.
    pub(crate) fn take_for_transaction<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        command: &Command,
        arguments: Arguments<'_>,
    ) -> bool {
        match (command.id, self.transaction.is_some()) {
            (Id::Multi, false) => {
                self.ok(context);
                self.transaction = Some(Box::default());
            }
            (Id::Multi, true) => self.error(context, "ERR MULTI calls can not be nested"),
            (Id::Exec, true) => self.exec(context, now),
            (Id::Exec, false) => self.error(context, "ERR EXEC without MULTI"),
            (Id::Discard, true) => {
                (self.transaction, self.watched) = (None, Watched::default());
                self.ok(context);
            }
            (Id::Discard, false) => self.error(context, "ERR DISCARD without MULTI"),
            (Id::Watch, true) => self.error(context, "ERR WATCH inside MULTI is not allowed"),
            (Id::Watch, false) => self.watch(context, now, arguments),
            (Id::Unwatch, false) => {
                self.watched = Watched::default();
                self.ok(context);
            }
            (Id::Quit | Id::Reset, _) | (_, false) => return false,
            (_, true) if command.has_keys() && command.id != Id::Memory && command.group != "pubsub" => {
                return false;
            }
            (_, true) => {
                self.error(context, format!("ERR '{}' is not allowed in a transaction", command.name))
            }
        }
        true
    }

    /// Queues a command in the open transaction.
    pub(crate) fn add_to_transaction<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        slot: u16,
        operation: EngineRequest<'_>,
        shape: ReplyShape,
    ) {
        if let Owner::There(leader) = context.owner_of(context.topology.slots().group_of(slot)) {
            let text = moved(context, slot, leader);
            return self.error(context, text);
        }
        let Some(transaction) = &mut self.transaction else { return };
        if transaction.has_failed {
            return self.reply(context, |writer| writer.simple("QUEUED"));
        }
        let mut step = Vec::new();
        match operation {
            EngineRequest::Write(command) => command.encode_timed(&mut step),
            EngineRequest::Read(query) => query.encode(&mut step),
            EngineRequest::Script { .. } => return,
        }
        if let Err(text) = keep(context, &mut transaction.charge, step.len() + KEPT_BYTES) {
            return self.error(context, text);
        }
        transaction.crosses_slots |= transaction.slot.is_some_and(|before| before != slot);
        transaction.slot = Some(slot);
        transaction.steps.push(step);
        transaction.shapes.push(shape);
        self.reply(context, |writer| writer.simple("QUEUED"));
    }

    fn exec<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        let (transaction, watched) = (self.transaction.take(), std::mem::take(&mut self.watched));
        let Some(transaction) = transaction else { return };
        if transaction.has_failed {
            return self.error(context, "EXECABORT Transaction discarded because of previous errors.");
        }
        let slot = match transaction.slot {
            None if watched.keys.is_empty() => return self.reply(context, |writer| writer.array(0)),
            None => watched.slot,
            Some(slot) => slot,
        };
        let group_of = |slot| context.topology.slots().group_of(slot);
        let watches_others = !watched.keys.is_empty() && group_of(watched.slot) != group_of(slot);
        if transaction.crosses_slots || watches_others {
            return self.cross_slot(context);
        }
        let padding = transaction.steps.iter().map(|step| Growth::of(step).padding_bytes);
        if context.backend.level() < LEVEL_WITH_LIMITS && padding.sum::<u64>() > PADDING_BYTES_MAX {
            return self.error(context, Failure::EntryTooLarge.to_string());
        }
        let steps: Vec<&[u8]> = transaction.steps.iter().map(Vec::as_slice).collect();
        let watched: Vec<(&[u8], u64)> =
            watched.keys.iter().map(|(key, version)| (&key[..], *version)).collect();
        let command = AnyCommand::Transaction { watched: &watched, steps: &steps };
        self.submit_with(
            context,
            now,
            slot,
            EngineRequest::Write(command),
            ReplyShape::Transaction,
            transaction.shapes,
        );
    }

    fn watch<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, arguments: Arguments<'_>) {
        let Some(slot) = common_slot(arguments.from(1)) else { return self.cross_slot(context) };
        if !self.watched.keys.is_empty() && self.watched.slot != slot {
            return self.cross_slot(context);
        }
        let mut keys: Vec<&[u8]> = arguments.from(1).collect();
        keys.sort_unstable();
        keys.dedup();
        let bytes = keys.iter().map(|key| key.len() + KEPT_BYTES).sum();
        if let Err(text) = keep(context, &mut self.watched.charge, bytes) {
            return self.error(context, text);
        }
        self.watched.slot = slot;
        self.watched.asked = keys.iter().map(|key| key.to_vec()).collect();
        self.submit_as(
            context,
            now,
            slot,
            EngineRequest::Read(AnyQuery::Versions { keys: &keys }),
            ReplyShape::Watch,
        );
        let is_refused =
            self.pipeline.newest_first().next().is_none_or(|(_, last)| last.shape != ReplyShape::Watch);
        if is_refused {
            self.watched.end_version_lookup();
        }
    }

    /// Handles the engine's reply to a version lookup.
    pub(crate) fn on_versions(&mut self, reply: &[u8]) {
        let asked = std::mem::take(&mut self.watched.asked);
        let Ok(Reply::Value(versions)) = Reply::decode(reply) else { return };
        let (versions, _) = versions.as_chunks::<8>();
        let versions = versions.iter().copied().map(u64::from_le_bytes);
        self.watched.keys.extend(asked.into_iter().zip(versions));
    }
}

/// Charges for memory held until EXEC. Fails if that exceeds a limit.
fn keep<B: Backend>(
    context: &CoreContext<B>,
    charge: &mut Option<Charge>,
    more: usize,
) -> Result<(), String> {
    let (limit, sum_max) = (context.limits.request_bytes_max, context.resources.unread_bytes_sum_max);
    let charge = charge.get_or_insert_with(|| context.collected.charge(0));
    let bytes = charge.bytes() + more as u64;
    if bytes > u64::from(limit) {
        return Err(format!(
            "ERR the transaction is over the limit of {limit} bytes (clients.request_bytes_max)"
        ));
    }
    if context.collected.bytes() + more as u64 > sum_max {
        return Err("BUSY too many open transactions (clients.unread_bytes_sum_max), try again later".into());
    }
    if bytes > SMALL_BYTES as u64 && context.budget.is_short() {
        return Err(NO_MEMORY.into());
    }
    charge.set(bytes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::Limits;
    use crate::fake::Fixture;

    #[test]
    fn queued_transactions_are_bounded_per_client_and_globally() {
        let mut fixture = Fixture::new(Limits { request_bytes_max: 1_000, ..Limits::default() });
        fixture.frontend.context.resources.unread_bytes_sum_max = 1_500;
        let (one, other) = (fixture.connect(), fixture.connect());
        let fill = |fixture: &mut Fixture, key: u32, line: &str| {
            (0..50).map(|_| fixture.ask(key, line)).find(|reply| reply.starts_with('-')).unwrap_or_default()
        };
        fixture.ask(one, "MULTI");
        let refused = fill(&mut fixture, one, "SET {a}k v");
        assert!(refused.contains("clients.request_bytes_max"), "{refused}");
        assert_eq!(
            fixture.frontend.context.collected.bytes(),
            0,
            "nothing is kept of what will not be executed"
        );
        assert_eq!(fixture.ask(one, "SET {a}k v"), "+QUEUED\r\n");
        assert!(fixture.ask(one, "EXEC").starts_with("-EXECABORT"));

        let refused = fill(&mut fixture, one, "WATCH {a}k");
        assert!(refused.contains("clients.request_bytes_max"), "{refused}");
        assert!(fixture.frontend.context.collected.bytes() > 900, "the others are watched still");
        fixture.ask(other, "MULTI");
        let refused = fill(&mut fixture, other, "SET {a}k v");
        assert!(refused.starts_with("-BUSY"), "{refused}");
        fixture.ask(one, "UNWATCH");
        fixture.frontend.close(other);
        assert_eq!(fixture.frontend.context.collected.bytes(), 0);
    }
}
