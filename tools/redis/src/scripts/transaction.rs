//! A transaction that contains scripts.
//!
//! It runs as one script does: as a read on a draft, whose writes then become one entry. Each of its scripts gets a nested draft, so
//! one that fails leaves nothing behind. They share one script's limit on work.
//!
//! It travels as a [`ScriptRequest`] with the digest [`TRANSACTION`]. The arguments are the watched keys, and then the steps: commands,
//! queries and script requests. Its reply is that of a transaction's entry, with each script's result in RESP, or else an error in RESP.

use logdrive::kv::{AnyCommandView, Draft, Failure, Reply, with_reply_limit};
use logdrive_shard::Moment;

use super::log_form::log_form;
use super::meter::DRAFT_NANOS_PER_WORK;
use crate::backend::Backend;
use crate::connection::Connection;
use crate::connection::in_progress::{Script, Transaction, Watched};
use crate::connection::request_order::EngineRequest;
use crate::context::CoreContext;
use crate::resp::reply::Writer;
use crate::resp::shape::ReplyShape;
use crate::script_request::{Digest, Outcome, ScriptRequest};
use crate::slots::slot_of;
use crate::table::Id;

/// No script has this digest.
pub(super) const TRANSACTION: Digest = [0; 20];

/// Begins an argument that has a version (u64) and a watched key. No step begins with it.
const WATCHED: u8 = 0;

/// The work of a step, apart from what it examines.
const STEP_WORK: u64 = 50;
/// The work of starting a script.
const SCRIPT_WORK: u64 = 300;

impl Connection {
    /// Submits a transaction with at least one script. Nothing else may be pending.
    pub(crate) fn submit_with_scripts<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        slot: u16,
        (transaction, watched): (&Transaction, &Watched),
    ) {
        let steps = || transaction.steps().map(|(step, _)| step);
        // All scripts have the same limits.
        let Some(first) = steps().find_map(ScriptRequest::decode) else { return };
        let encode = |(key, version): &(Vec<u8>, u64)| [&[WATCHED][..], &version.to_le_bytes(), key].concat();
        let versions: Vec<Vec<u8>> = watched.keys.iter().map(encode).collect();
        // The first key decides which half of a split gets the request.
        let key = transaction.key.as_ref().or(watched.keys.first().map(|(key, _)| key));
        let (slots, _) = context.topology.slots().run_of(slot.into());
        let mut request = Vec::new();
        ScriptRequest {
            digest: TRANSACTION,
            slots: (slots.start as u16, (slots.end - 1) as u16),
            keys: key.map(Vec::as_slice).into_iter().collect(),
            arguments: versions.iter().map(Vec::as_slice).chain(steps()).collect(),
            ..first
        }
        .encode(&mut request);
        let script = EngineRequest::Script { request: &request, is_read_only: false };
        self.submit_as(context, now, slot, script, ReplyShape::Script);
        if !self.pipeline.is_empty() {
            self.script = Some(Box::new(Script { request, ..Script::default() }));
        }
    }
}

/// Runs a transaction, with `run_script` for its scripts. Also returns whether the result depends on an expiry that no entry has confirmed.
pub(super) fn run(
    request: &ScriptRequest<'_>,
    mut draft: Draft<'_>,
    run_script: impl FnMut(&ScriptRequest<'_>, Draft<'_>) -> Result<Outcome, String>,
) -> (Outcome, bool) {
    request.limit(&mut draft);
    draft.limit_work(request.work_max.saturating_mul(DRAFT_NANOS_PER_WORK));
    let room_bytes = request.memory_bytes_max.into();
    let mut run = Run { request, draft, room_bytes, writes: Vec::new(), outcome: Outcome::default() };
    if let Err(text) = run.all(run_script) {
        run.outcome = Outcome { work: run.outcome.work, ..Outcome::default() };
        Writer::new(&mut run.outcome.reply, request.protocol)
            .error(format!("ERR {text}; nothing was written"));
    }
    (run.outcome, run.draft.saw_expired())
}

struct Run<'r, 'm> {
    request: &'r ScriptRequest<'r>,
    draft: Draft<'m>,
    /// What is left of the memory for the draft, the writes and the replies.
    room_bytes: u64,
    /// The steps of the entry.
    writes: Vec<Vec<u8>>,
    outcome: Outcome,
}

impl Run<'_, '_> {
    fn all(
        &mut self,
        mut run_script: impl FnMut(&ScriptRequest<'_>, Draft<'_>) -> Result<Outcome, String>,
    ) -> Result<(), String> {
        let (mut watched, mut replies) = (Vec::new(), Vec::new());
        for argument in &self.request.arguments {
            if let Some(([WATCHED, version @ ..], key)) = argument.split_first_chunk::<9>() {
                let version = u64::from_le_bytes(*version);
                if !self.draft.is_unchanged(key, version) {
                    Reply::Nil.encode(&mut self.outcome.reply);
                    return Ok(());
                }
                watched.push((key, version));
            } else if let Some(script) = ScriptRequest::decode(argument) {
                let work_max = self.request.work_max.saturating_sub(self.outcome.work);
                // A split sends the whole entry to one half, so a script without keys must stay in the slot of the others.
                let slot = self
                    .request
                    .keys
                    .first()
                    .copied()
                    .or(self.draft.watched().next().map(|(key, _)| key))
                    .map(slot_of);
                let slots = slot.map_or(self.request.slots, |slot| (slot, slot));
                // Its deadlines are pinned again with those of the whole transaction.
                let script = ScriptRequest { work_max, slots, entry_bytes_max: 0, ..script };
                let outcome = self.draft.nested(|draft| run_script(&script, draft))?;
                replies.push(self.adopt(outcome)?);
            } else {
                replies.push(self.step(argument)?);
            }
        }
        if !self.writes.is_empty() {
            // If one of the draft's keys changes first, the transaction runs again, and finds out whether the client had watched it.
            self.outcome.payload =
                self.draft.entry(&watched, &self.writes, self.request.entry_bytes_max as usize);
        }
        Draft::put_replies(&replies, &mut self.outcome.reply);
        Ok(())
    }

    /// Repeats a script's writes on the draft. Returns its reply.
    fn adopt(&mut self, script: Outcome) -> Result<Vec<u8>, String> {
        self.charge(SCRIPT_WORK + script.work, script.reply.len() + script.publications.len())?;
        self.outcome.publications.extend(script.publications);
        if let Ok(AnyCommandView::Transaction { steps, .. }) = AnyCommandView::decode(&script.payload) {
            for step in steps {
                self.step(step)?;
            }
        }
        Ok(script.reply)
    }

    /// Runs a command or query. Returns its reply.
    fn step(&mut self, step: &[u8]) -> Result<Vec<u8>, String> {
        let (mut reply, work_before) = (Vec::new(), self.draft.work());
        let (keys, _) = with_reply_limit(self.room_bytes as usize, || {
            self.draft.step(step, &mut self.room_bytes, &mut reply)
        });
        match Reply::decode(&reply) {
            // The command may have had its effect all the same.
            Ok(Reply::Failed(Failure::ReplyTooLarge)) => self.room_bytes = 0,
            Ok(Reply::Failed(Failure::TooLongForScript)) => {
                return Err("a command would take too long for a transaction with scripts".into());
            }
            _ => {}
        }
        let id = match AnyCommandView::decode(step) {
            Ok(AnyCommandView::Call { operation, .. }) => Id::Call(operation),
            _ => Id::Set,
        };
        let write = keys.and_then(|keys| log_form(id, &keys, self.draft.pinned(step.to_vec()), &reply));
        let work = STEP_WORK + (self.draft.work() - work_before) / DRAFT_NANOS_PER_WORK;
        self.charge(work, reply.len() + write.as_ref().map_or(0, Vec::len))?;
        self.writes.extend(write);
        Ok(reply)
    }

    fn charge(&mut self, work: u64, bytes: usize) -> Result<(), String> {
        let ScriptRequest { work_max, memory_bytes_max, .. } = self.request;
        self.outcome.work = self.outcome.work.saturating_add(work);
        self.room_bytes = self.room_bytes.saturating_sub(bytes as u64);
        if self.outcome.work >= *work_max {
            return Err(format!(
                "a transaction with scripts may do the work of {work_max} instructions (clients.script_work_max)"
            ));
        }
        if self.room_bytes == 0 {
            return Err(format!("a transaction with scripts may use {memory_bytes_max} bytes of memory"));
        }
        Ok(())
    }
}
