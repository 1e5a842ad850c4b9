//! MULTI, EXEC and WATCH.
//!
//! Commands on keys are queued as encoded steps, and take effect as one log entry. WATCH records each key's version, and that entry
//! compares the versions. A change is therefore detected whichever client made it and whichever node leads by then. From feature level 6,
//! WATCH is an entry too, so that its versions also show a change that was undone.
//!
//! A transaction that has only such steps is an ordinary write. `execution` carries out the others.

mod execution;

use logdrive::kv::{AnyCommand, AnyQuery, Failure, Growth, Query, Reply};
use logdrive::levels;
use logdrive_port::resp::request::Arguments;
use logdrive_port::security::Right;
use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::budget::SMALL_BYTES;
use crate::connection::Connection;
use crate::connection::deferred::NO_MEMORY;
use crate::connection::errors::moved;
use crate::connection::in_progress::{Call, Execution, Queued, Transaction, Watched};
use crate::connection::request_order::EngineRequest;
use crate::context::{CoreContext, Owner};
use crate::memory_charge::Charge;
use crate::resp::shape::ReplyShape;
use crate::slots::{common_slot, slot_of};
use crate::table::{Command, Id, Role};

/// How far a transaction may pad strings below the feature level at which its entry has limits.
const PADDING_BYTES_MAX: u64 = 256 << 20;

/// The approximate overhead of a queued command or a watched key.
const KEPT_BYTES: usize = 64;

impl Connection {
    /// Handles the transaction commands, and queues others in an open transaction. Returns whether the request was handled.
    pub(crate) fn take_for_transaction<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        command: &'static Command,
        arguments: Arguments<'_>,
    ) -> bool {
        match (command.id, self.transaction.is_some()) {
            (Id::Multi, false) => {
                self.ok(context);
                self.transaction = Some(Box::default());
            }
            // Unlike other errors, these two leave the transaction as it is.
            (Id::Multi, true) => self.reply(context, |out| out.error("ERR MULTI calls can not be nested")),
            (Id::Watch, true) => {
                self.reply(context, |out| out.error("ERR WATCH inside MULTI is not allowed"))
            }
            (Id::Exec, true) => self.exec(context, now),
            (Id::Exec, false) => self.error(context, "ERR EXEC without MULTI"),
            (Id::Discard, true) => {
                (self.transaction, self.watched) = (None, Watched::default());
                self.ok(context);
            }
            (Id::Discard, false) => self.error(context, "ERR DISCARD without MULTI"),
            (Id::Watch, false) => self.watch(context, now, arguments),
            (Id::Unwatch, false) => {
                self.watched = Watched::default();
                self.ok(context);
            }
            (Id::Quit | Id::Reset, _) | (_, false) => return false,
            (_, true) => match self.queue(context, now, command, arguments) {
                Ok(()) => self.reply(context, |writer| writer.simple("QUEUED")),
                Err(text) => self.error(context, text),
            },
        }
        true
    }

    /// Adds a command to the open transaction. An error here makes EXEC fail.
    fn queue<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        command: &'static Command,
        arguments: Arguments<'_>,
    ) -> Result<(), String> {
        let name = command.name;
        let role = command
            .transaction_role()
            .ok_or_else(|| format!("ERR '{name}' is not allowed in a transaction"))?;
        let key = command.first_key(arguments);
        if key.is_some() {
            let slot = common_slot(command.keys_of(arguments)).ok_or(super::CROSS_SLOT)?;
            if let Owner::There(leader) = context.owner_of(context.topology.slots().group_of(slot)) {
                return Err(moved(context, slot, leader));
            }
        }
        let Some(transaction) = self.transaction.as_mut().filter(|it| !it.has_failed) else { return Ok(()) };
        let may_write = command.is_write() || matches!(command.id, Id::Eval(_, false));
        if let Some(survey) = transaction.survey.filter(|_| may_write) {
            return Err(format!(
                "ERR '{name}' may write, so it must come before '{survey}' in a transaction"
            ));
        }
        transaction.survey = transaction.survey.or((role == Role::Survey).then_some(name));
        let queued = match role {
            Role::Step => self.prepare(context, now, command, arguments),
            _ => Queued::Call(Call::new(command, arguments)),
        };
        let Some(transaction) = &mut self.transaction else { return Ok(()) };
        keep(context, &mut transaction.charge, queued.bytes() + KEPT_BYTES)?;
        transaction.queued.push_back(queued);
        if let Some(key) = key {
            let first = transaction.key.get_or_insert_with(|| key.to_vec());
            transaction.crosses_slots |= slot_of(first) != slot_of(key);
        }
        Ok(())
    }

    /// Turns a command of the open transaction into a step, or into its reply if it needs none. That is usually an error in its
    /// arguments, which Redis would find only when it executes the command.
    fn prepare<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        command: &'static Command,
        arguments: Arguments<'_>,
    ) -> Queued {
        let reply = self.capture(|connection| connection.dispatch(context, now, command, arguments));
        self.script = None;
        self.transaction.as_mut().and_then(|it| it.prepared.take()).unwrap_or(Queued::Reply(reply))
    }

    /// Takes the request of the command that is being prepared.
    pub(crate) fn add_to_transaction(
        &mut self,
        level: u16,
        operation: EngineRequest<'_>,
        mut shape: ReplyShape,
    ) {
        let Some(transaction) = &mut self.transaction else { return };
        let mut step = Vec::new();
        match operation {
            EngineRequest::Write(command) => command.encode_timed(&mut step),
            EngineRequest::Read(mut query) => {
                // The whole string would count against the limit of the transaction's replies.
                if let (AnyQuery::Basic(Query::Get { key }), levels::STRING_PARTS..) = (query, level) {
                    (query, shape) = match shape {
                        ReplyShape::Length => (AnyQuery::Length { key }, ReplyShape::Plain),
                        ReplyShape::Range(from, to) => {
                            (AnyQuery::Substring { key, from, to }, ReplyShape::Plain)
                        }
                        _ => (query, shape),
                    };
                }
                query.encode(&mut step);
            }
            EngineRequest::Script { request, .. } => step.extend_from_slice(request),
        }
        transaction.prepared = Some(Queued::Step(step, shape));
    }

    fn exec<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        let (transaction, watched) = (self.transaction.take(), std::mem::take(&mut self.watched));
        let Some(transaction) = transaction else { return };
        if transaction.has_failed {
            return self.error(context, "EXECABORT Transaction discarded because of previous errors.");
        }
        let slot = match &transaction.key {
            Some(key) => slot_of(key),
            None if watched.keys.is_empty() => self.slot_led_here(context),
            None => watched.slot,
        };
        let group_of = |slot| context.topology.slots().group_of(slot);
        let watches_others = !watched.keys.is_empty() && group_of(watched.slot) != group_of(slot);
        if transaction.crosses_slots || watches_others {
            return self.cross_slot(context);
        }
        let padding = || transaction.steps().map(|(step, _)| Growth::of(step).padding_bytes).sum::<u64>();
        if context.backend.level() < levels::LIMITED_ENTRIES && padding() > PADDING_BYTES_MAX {
            return self.error(context, Failure::EntryTooLarge.to_string());
        }
        if transaction.queued.is_empty() && watched.keys.is_empty() {
            self.reply(context, |writer| writer.array(0));
        } else if transaction.queued.iter().all(|queued| matches!(queued, Queued::Step(..))) {
            self.submit_steps(context, now, slot, (&transaction, &watched), ReplyShape::Transaction);
        } else {
            self.execution = Some(Box::new(Execution::new(*transaction, watched, slot)));
            self.continue_execution(context, now);
        }
    }

    /// Proposes the entry of a transaction without scripts.
    fn submit_steps<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        slot: u16,
        (transaction, watched): (&Transaction, &Watched),
        shape: ReplyShape,
    ) {
        let (steps, shapes): (Vec<&[u8]>, _) = transaction.steps().unzip();
        let command = AnyCommand::Transaction { watched: &watched.versions(), steps: &steps };
        self.submit_with(context, now, slot, EngineRequest::Write(command), shape, shapes);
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
        // An account that only reads must not be able to push out the marks of those that write.
        let request = if context.backend.level() >= levels::LIMITED_ENTRIES && self.access.has(Right::Write) {
            EngineRequest::Write(AnyCommand::Watch { keys: &keys })
        } else {
            EngineRequest::Read(AnyQuery::Versions { keys: &keys })
        };
        self.submit_as(context, now, slot, request, ReplyShape::Watch);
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
mod tests;
