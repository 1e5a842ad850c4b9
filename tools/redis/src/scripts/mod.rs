//! EVAL, EVALSHA and SCRIPT.
//!
//! A script runs as a read on the leader of its slot's group, against a draft of the keys that it accesses. Its writes become one
//! log entry, which takes effect only if none of those keys has changed; otherwise the script runs again. Only the leader runs
//! scripts, so differences in clocks or Lua versions cannot make replicas diverge.
//!
//! - `machine`, `disk_machine`: the state machines that run scripts, through a `runner`. `transaction`: MULTI with scripts.
//! - `vm`: one core's interpreter. `header`: a script's `#!lua` line. `store`: the node's cache of scripts.
//! - `calls`: `redis.call`, with the frontend's parser in `caller`. `all_keys`: KEYS, SCAN and DBSIZE. `log_form`: what the log keeps.
//! - `library`: the globals of scripts. `values`, `numbers`: conversions.
//! - `lua`: the safe interface to Lua. `session`: what library functions know about the running script.
//! - `meter`, `memory`: the limits on work and memory.

mod all_keys;
mod caller;
mod calls;
mod disk_machine;
mod header;
mod library;
mod log_form;
mod lua;
mod machine;
mod memory;
mod meter;
mod numbers;
mod runner;
mod session;
mod store;
mod transaction;
mod values;
mod vm;

use logdrive::kv::AnyCommandView;
use logdrive_port::resp::request::is;
use logdrive_port::resp::request::{Arguments, decimal};
use logdrive_port::security::Right;
use logdrive_shard::Moment;

pub use disk_machine::{StoreGroup, StoreMachine};
pub use machine::Machine;

use self::memory::{SCRIPT_BYTES_MAX, SCRIPT_BYTES_MIN};
use super::backend::Backend;
use super::commands::NOT_AN_INTEGER;
use super::connection::Connection;
use super::connection::request_order::EngineRequest;
use super::context::CoreContext;
use super::resp::shape::ReplyShape;
use crate::connection::in_progress::Script;
use crate::pipeline::{RequestKind, Seq};
use crate::script_request::{Digest, Outcome, ScriptRequest};
use crate::script_turns::ScriptTurn;
use crate::slots::{common_slot, slot_of};

impl Connection {
    /// EVAL, EVALSHA and their read-only forms.
    pub(super) fn eval<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        (is_digest, is_read_only): (bool, bool),
        arguments: Arguments<'_>,
    ) {
        let rest = arguments.len() - 3;
        let keys = match decimal(arguments.get(2)) {
            None => return self.error(context, NOT_AN_INTEGER),
            Some(..0) => return self.error(context, "ERR Number of keys can't be negative"),
            Some(keys) if keys as usize > rest => {
                return self.error(context, "ERR Number of keys can't be greater than number of args");
            }
            Some(keys) => keys as usize,
        };
        let digest = match is_digest {
            false => self.load_script(context, arguments.get(1)),
            true => store::read_hex(arguments.get(1))
                .filter(|digest| store::contains(*digest))
                .ok_or_else(|| store::NO_SCRIPT.into()),
        };
        let digest = match digest {
            Ok(digest) => digest,
            Err(text) => return self.error(context, text),
        };
        let mut texts: Vec<&[u8]> = arguments.from(3).collect();
        let arguments = texts.split_off(keys);
        let slot = match common_slot(texts.iter().copied()) {
            Some(slot) => slot,
            None if texts.is_empty() => self.slot_led_here(context),
            None => return self.cross_slot(context),
        };
        let refuses_growth = context.refuses_growth();
        let protocol = self.protocol;
        let (range, _) = context.topology.slots().run_of(slot.into());
        let slots = (range.start as u16, (range.end - 1) as u16);
        let request = ScriptRequest {
            digest,
            is_read_only: is_read_only || !self.access.has(Right::Write),
            may_write: self.access.has(Right::Write),
            refuses_growth,
            work_max: context.resources.script_work_max,
            collection_bytes_max: context.resources.collection_bytes_max,
            entry_bytes_max: context.request_limits.argument_bytes_max,
            level: context.backend.level(),
            memory_bytes_max: context
                .budget
                .per_core()
                .clamp(SCRIPT_BYTES_MIN as u64, SCRIPT_BYTES_MAX as u64) as u32,
            protocol,
            slots,
            keys: texts,
            arguments,
        };
        let mut encoded = Vec::new();
        request.encode(&mut encoded);
        self.script = Some(Box::new(Script { request: encoded.clone(), ..Script::default() }));
        self.submit_as(
            context,
            now,
            slot,
            EngineRequest::Script { request: &encoded, is_read_only },
            ReplyShape::Script,
        );
        let is_refused =
            self.pipeline.newest_first().next().is_none_or(|(_, last)| last.shape != ReplyShape::Script);
        if is_refused {
            self.script = None;
        }
    }

    /// Caches a script, unless it does not compile. After much compiling, the connection lets others have the core.
    fn load_script<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        text: &[u8],
    ) -> Result<Digest, Vec<u8>> {
        let digest = store::digest_of(text);
        if !store::contains(digest) {
            let (result, work) = vm::check(text, context.resources.script_work_max);
            context.spend(work * meter::NANOS_PER_WORK);
            if context.channels.is_spent() {
                self.yield_slice(context);
            }
            result?;
            store::add(digest, text);
        }
        Ok(digest)
    }

    /// A script without keys may run anywhere.
    pub(crate) fn slot_led_here<B: Backend>(&self, context: &CoreContext<B>) -> u16 {
        let led = context.topology.slots().runs().find(|(_, group)| context.leads(*group));
        led.map_or(0, |(slots, _)| slots.start as u16)
    }

    /// Handles the result of running a script or of committing its writes. Returns true if the request is complete, and false if
    /// it was queued again.
    pub(super) fn on_script<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        reply: &[u8],
    ) {
        let Some(mut script) = self.script.take() else { return };
        let pending = self.pipeline.expect(seq);
        if pending.shape == ReplyShape::Script {
            let Some((payload, publications, told)) = Outcome::decode(reply) else {
                // The state machine does not support scripts.
                return self.answer(context, seq, true, |writer| {
                    writer.error("ERR this node does not support scripts")
                });
            };
            if payload.is_empty() {
                return self.finish_script(context, now, seq, told, publications);
            }
            let (shared, address) = (&context.shared, (context.core, self.key));
            let join = || {
                let slot = slot_of_entry(payload).unwrap_or(pending.slot);
                shared.script_turns.join(&shared.room, slot, address, pending.deadline)
            };
            if script.turn.get_or_insert_with(join).has_come(now) {
                (pending.kind, pending.shape) = (RequestKind::Write, ReplyShape::ScriptWrites);
                (script.reply, script.publications) = (told.to_vec(), publications.to_vec());
                self.pipeline.replace_body(seq, payload);
            }
        } else if matches!(logdrive::kv::Reply::decode(reply), Ok(logdrive::kv::Reply::Values(_))) {
            return self.finish_script(context, now, seq, &script.reply, &script.publications);
        } else if let Ok(logdrive::kv::Reply::Failed(failure)) = logdrive::kv::Reply::decode(reply) {
            return self.answer(context, seq, false, |writer| writer.error(failure.to_string()));
        } else {
            if pending.deadline <= now {
                let text = "BUSY other clients kept changing the keys of the script; nothing was written";
                return self.answer(context, seq, false, |writer| writer.error(text));
            }
            (pending.kind, pending.shape) = (RequestKind::Read, ReplyShape::Script);
            script.turn.iter().for_each(ScriptTurn::hold_writes);
            self.pipeline.replace_body(seq, &script.request);
        }
        self.script = Some(script);
        self.hold_again(context, seq);
    }

    /// Answers a script whose writes have taken effect, and then publishes its messages.
    fn finish_script<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        reply: &[u8],
        publications: &[u8],
    ) {
        self.answer(context, seq, true, |writer| writer.encoded(reply));
        if !publications.is_empty() {
            self.queue_publications(context, now, publications, false);
        }
    }

    /// SCRIPT LOAD, EXISTS and FLUSH.
    pub(super) fn script_command<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        arguments: Arguments<'_>,
    ) {
        let sub = arguments.get(1);
        match arguments.len() {
            3 if is(sub, "load") => match self.load_script(context, arguments.get(2)) {
                Ok(digest) => self.reply(context, |writer| writer.bulk(store::hex(digest))),
                Err(text) => self.error(context, text),
            },
            3.. if is(sub, "exists") => self.reply(context, |writer| {
                writer.array(arguments.len() - 2);
                for digest in arguments.from(2) {
                    let is_present = store::read_hex(digest).is_some_and(store::contains);
                    writer.integer(i64::from(is_present));
                }
            }),
            3 if is(sub, "flush") && !is(arguments.get(2), "sync") && !is(arguments.get(2), "async") => {
                self.error(context, "ERR SCRIPT FLUSH only support SYNC|ASYNC option");
            }
            2 | 3 if is(sub, "flush") => {
                store::forget_all();
                self.ok(context);
            }
            2 if is(sub, "kill") => self.error(context, "NOTBUSY No scripts in execution right now."),
            _ => self.unknown_subcommand(context, arguments),
        }
    }
}

/// The slot that a script's entry depends on. A script without keys chooses it while it runs.
/// The keys of WATCH come first, and may be in another slot.
fn slot_of_entry(payload: &[u8]) -> Option<u16> {
    let Ok(AnyCommandView::Transaction { watched, .. }) = AnyCommandView::decode(payload) else {
        return None;
    };
    watched.last().map(|(key, _)| slot_of(key))
}

#[cfg(test)]
mod tests;
