//! An EXEC with scripts, with commands that use no keys, or with errors that were found beforehand.
//!
//! It runs alone on its connection. First it commits its steps and scripts together. Only if that succeeds, it dispatches the other
//! commands as usual, one at a time. It collects all replies in their order, and sends them as one.

use logdrive::kv::{Failure, Reply};
use logdrive_port::resp::request::is;
use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::connection::in_progress::{Call, Execution, Queued, Stage};
use crate::connection::{Closing, Connection};
use crate::context::{BlockedQueue, CoreContext};
use crate::resp::reply::{Protocol, Writer};
use crate::resp::shape::ReplyShape;
use crate::table::Id;

/// After this many commands, or this many bytes of arguments and replies, the rest waits for the next tick.
const SLICE_CALLS: usize = 256;
const SLICE_BYTES: usize = 256 << 10;

/// A command's reply becomes an error if it takes EXEC's beyond this. The steps have a limit of their own.
const REPLY_BYTES_MAX: usize = 32 << 20;
/// A reply up to this size is always kept, since the error would be no shorter.
const SHORT_REPLY_BYTES: usize = 128;

/// What has been done without a pause.
#[derive(Default)]
struct Slice {
    calls: usize,
    bytes: usize,
}

impl Slice {
    fn count(&mut self, bytes: usize) {
        (self.calls, self.bytes) = (self.calls + 1, self.bytes + bytes);
    }

    fn is_spent(&self) -> bool {
        self.calls > SLICE_CALLS || self.bytes > SLICE_BYTES
    }
}

impl Connection {
    /// Goes on with the execution, as far as it can without waiting.
    pub(crate) fn continue_execution<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        if self.probe_deadline.is_some() || matches!(self.closing, Closing::Now | Closing::Gone) {
            return;
        }
        self.advance(context);
        let mut slice = Slice::default();
        while self.pipeline.is_empty()
            && !self.subscriber.is_paused
            && let Some(execution) = &mut self.execution
        {
            let answer = std::mem::take(&mut execution.answer);
            let direct = match execution.stage {
                Stage::Turn => {
                    if !self.prepare_scripts(context, now) {
                        return self.await_tick(context);
                    }
                    self.commit(context, now)
                }
                Stage::Commit => {
                    match Reply::decode(&answer) {
                        Ok(Reply::Values(replies)) => execution.on_commit(replies, self.protocol),
                        Ok(Reply::Nil) => {
                            let mut aborted = Vec::new();
                            Writer::new(&mut aborted, self.protocol).null_array();
                            return self.end_execution(aborted);
                        }
                        // An error, in RESP.
                        _ => return self.end_execution(answer),
                    }
                    continue;
                }
                Stage::Calls => {
                    slice.count(answer.len());
                    execution.add_reply(&answer, self.protocol);
                    if slice.is_spent() {
                        return self.await_tick(context);
                    }
                    let Some(call) = execution.next_call() else {
                        let reply = std::mem::take(&mut execution.reply);
                        return self.end_execution(reply);
                    };
                    slice.bytes += call.bytes();
                    self.capture(|connection| {
                        connection.dispatch(context, now, call.command, call.arguments())
                    })
                }
            };
            if let Some(execution) = &mut self.execution {
                execution.answer.extend(direct);
            }
            self.advance(context);
        }
    }

    /// Turns the next scripts into steps, and returns whether that is done. It waits for EXEC, to find the script cache as it is then.
    fn prepare_scripts<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) -> bool {
        let Some(mut execution) = self.execution.take() else { return true };
        let is_script =
            |it: &Queued| matches!(it, Queued::Call(call) if matches!(call.command.id, Id::Eval(..)));
        let (all, mut slice) = (&mut execution.transaction.queued, Slice::default());
        let end = all.iter().rposition(is_script).map_or(0, |last| last + 1);
        // In a transaction, commands leave their requests instead of submitting them.
        self.transaction = Some(Box::default());
        while execution.examined < end && !slice.is_spent() && !self.subscriber.is_paused {
            let queued = &mut all[execution.examined];
            execution.examined += 1;
            let Queued::Call(call) = &*queued else { continue };
            // A later EVALSHA may need what SCRIPT LOAD brings. That runs again in its turn, since a SCRIPT FLUSH may come before it.
            if is_script(queued) || call.command.id == Id::Script && is(call.arguments().get(1), "load") {
                slice.count(queued.bytes());
                let prepared = self.prepare(context, now, call.command, call.arguments());
                if is_script(queued) {
                    *queued = prepared;
                }
            }
        }
        let is_done = execution.examined >= end;
        (self.transaction, self.execution) = (None, Some(execution));
        is_done
    }

    /// A tick resumes the connection of a blocked queue, whether or not that has requests.
    fn await_tick<B>(&self, context: &mut CoreContext<B>) {
        context.blocked.push(BlockedQueue { key: self.key, client: self.client, queue: 0 });
    }

    /// Submits the steps and scripts, if there are any or keys are watched. Returns the error if that is refused at once.
    fn commit<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) -> Vec<u8> {
        let Some(execution) = &mut self.execution else { return Vec::new() };
        if execution.transaction.steps().next().is_none() && execution.watched.keys.is_empty() {
            execution.on_commit(std::iter::empty(), self.protocol);
            return Vec::new();
        }
        execution.stage = Stage::Commit;
        let (slot, watched) = (execution.slot, std::mem::take(&mut execution.watched));
        let transaction = std::mem::take(&mut execution.transaction);
        let refusal = self.capture(|connection| {
            if transaction.steps().any(|(_, shape)| shape == ReplyShape::Script) {
                connection.submit_with_scripts(context, now, slot, (&transaction, &watched));
            } else {
                connection.submit_steps(context, now, slot, (&transaction, &watched), ReplyShape::Steps);
            }
        });
        if let Some(execution) = &mut self.execution {
            execution.transaction = transaction;
        }
        refusal
    }
}

impl Execution {
    /// Replaces each step by its reply.
    fn on_commit<'a>(&mut self, mut replies: impl Iterator<Item = Option<&'a [u8]>>, protocol: Protocol) {
        self.stage = Stage::Calls;
        Writer::new(&mut self.reply, protocol).array(self.transaction.queued.len());
        for queued in &mut self.transaction.queued {
            let Queued::Step(_, shape) = queued else { continue };
            let (reply, mut written) = (replies.next().flatten().unwrap_or_default(), Vec::new());
            match shape {
                ReplyShape::Script => written.extend_from_slice(reply),
                shape => shape.write(&mut Writer::new(&mut written, protocol), reply),
            }
            self.steps_bytes += written.len();
            *queued = Queued::Reply(written);
        }
    }

    fn add_reply(&mut self, reply: &[u8], protocol: Protocol) {
        if reply.len() > SHORT_REPLY_BYTES && self.reply.len() + reply.len() > REPLY_BYTES_MAX {
            Writer::new(&mut self.reply, protocol).error(Failure::ReplyTooLarge.to_string());
        } else {
            self.reply.extend_from_slice(reply);
        }
    }

    /// Adds the replies that are known, up to the next command to dispatch.
    fn next_call(&mut self) -> Option<Call> {
        loop {
            match self.transaction.queued.pop_front()? {
                Queued::Call(call) => return Some(call),
                Queued::Reply(reply) | Queued::Step(reply, _) => self.reply.extend(reply),
            }
        }
    }
}
