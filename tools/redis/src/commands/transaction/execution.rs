//! An EXEC with scripts, with commands that use no keys, or with errors that were found beforehand.
//!
//! It runs alone on its connection. First it commits its steps and scripts together. Only if that succeeds, it dispatches the other
//! commands as usual, one at a time. It collects all replies in their order, and sends them as one.

use logdrive::kv::{Failure, Reply};
use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::connection::in_progress::{Call, Execution, Queued, Stage};
use crate::connection::{Closing, Connection};
use crate::context::{BlockedQueue, CoreContext};
use crate::resp::reply::{Protocol, Writer};
use crate::resp::request::is;
use crate::resp::shape::ReplyShape;
use crate::table::Id;

/// After this many commands, or this many bytes of their replies, the rest waits for the next tick.
const SLICE_CALLS: usize = 256;
const SLICE_BYTES: usize = 1 << 20;

/// A command's reply becomes an error if it takes EXEC's beyond this. The steps have a limit of their own.
const REPLY_BYTES_MAX: usize = 32 << 20;
/// A reply up to this size is always kept, since the error would be no shorter.
const SHORT_REPLY_BYTES: usize = 128;

impl Connection {
    /// Turns the scripts of the open transaction into steps. This waits for EXEC, so that it finds the script cache as it is then.
    pub(super) fn prepare_scripts<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        let is_script =
            |it: &Queued| matches!(it, Queued::Call(call) if matches!(call.command.id, Id::Eval(..)));
        let Some(transaction) = self.transaction.as_mut().filter(|it| it.queued.iter().any(is_script)) else {
            return;
        };
        let mut all = std::mem::take(&mut transaction.queued);
        for queued in &mut all {
            let Queued::Call(call) = queued else { continue };
            match call.command.id {
                Id::Eval(..) => *queued = self.prepare(context, now, call.command, call.arguments()),
                // A later EVALSHA may need it. It runs again in its turn, because a SCRIPT FLUSH may come before it.
                Id::Script if is(call.arguments().get(1), "load") => {
                    self.prepare(context, now, call.command, call.arguments());
                }
                _ => {}
            }
        }
        if let Some(transaction) = &mut self.transaction {
            transaction.queued = all;
        }
    }

    /// Goes on with the execution, as far as it can without waiting.
    pub(crate) fn continue_execution<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        if self.probe_deadline.is_some() || matches!(self.closing, Closing::Now | Closing::Gone) {
            return;
        }
        self.advance(context);
        let (mut calls, mut bytes) = (0, 0);
        while self.pipeline.is_empty()
            && !self.subscriber.is_paused
            && let Some(execution) = &mut self.execution
        {
            let answer = std::mem::take(&mut execution.answer);
            let direct = match execution.stage {
                Stage::Turn => self.commit(context, now),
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
                    (calls, bytes) = (calls + 1, bytes + answer.len());
                    execution.add_reply(&answer, self.protocol);
                    if calls > SLICE_CALLS || bytes > SLICE_BYTES {
                        // A tick resumes the connection of a blocked queue, whether or not that has requests.
                        return context.blocked.push(BlockedQueue {
                            key: self.key,
                            client: self.client,
                            queue: 0,
                        });
                    }
                    let Some(call) = execution.next_call() else {
                        let reply = std::mem::take(&mut execution.reply);
                        return self.end_execution(reply);
                    };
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
