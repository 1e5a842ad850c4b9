//! One connection: its state, its requests in order, its replies.

pub(super) mod access;
pub(super) mod all_keys;
pub(super) mod barrier;
pub(super) mod deferred;
pub(super) mod errors;
mod growth;
pub(super) mod in_progress;
pub(super) mod output;
mod publisher;
pub(super) mod request_order;
mod reroute;
mod subscriber;
mod waiter;
pub(super) mod waiting;

use std::sync::Arc;
use std::time::Duration;

use logdrive_port::admin::AdminRequest;
use logdrive_port::limits::Limits;
use logdrive_shard::Moment;

use self::access::Access;
use self::all_keys::Coverage;
use self::barrier::Barrier;
use self::deferred::NO_MEMORY;
use self::in_progress::{Execution, Scan, Script, Stage, Transaction, Watched};
use self::output::Output;
use self::request_order::{OrderedQueue, QUEUES};
use self::waiter::Waiter;
use crate::backend::Backend;
use crate::budget::SMALL_BYTES;
use crate::clients::Client;
use crate::context::CoreContext;
use crate::pipeline::{Pending, Pipeline, RequestKind, RequestState, Seq};
use crate::pubsub::Subscriber;
use crate::resp::reply::{Protocol, Writer};
use crate::resp::shape::ReplyShape;

/// The assumed size of a value until the first one has been read.
const VALUE_BYTES_GUESS: u64 = 16 * 1024;
/// The guess never gets lower than this.
const VALUE_BYTES_MIN: u64 = 64;

/// How long a client is assumed to be connected after its last sign of life.
const PRESENCE_VALID_FOR: Duration = Duration::from_millis(50);

/// The push message that empties a client's cache. Invalidating keys when they change would take every successive leader of their
/// group, so each reply to a tracking client is invalidated at once.
const INVALIDATE_ALL: &[u8] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// The stage of closing that a connection has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closing {
    /// Not closing.
    Open,
    /// Accepts no more requests, and closes once all replies are sent.
    AfterReplies,
    /// Closes immediately and drops unsent replies.
    Now,
    /// The client is gone, but engine requests may still be outstanding.
    Gone,
}

/// One connection, without its input.
pub(crate) struct Connection {
    /// Its index in this core's connection table.
    pub(crate) key: u32,
    /// `CLIENT ID`.
    pub(crate) client: u64,
    /// The details that CLIENT LIST shows.
    pub(super) info: Arc<Client>,
    /// The name of the command being executed.
    pub(super) command: &'static str,
    pub(super) access: Access,
    pub(crate) protocol: Protocol,
    pub(crate) readonly: bool,
    /// The client has turned CLIENT TRACKING on. This outlasts OFF, which may overtake pending reads.
    pub(super) has_tracked: bool,
    /// The client connected to the replica address.
    pub(crate) to_replica: bool,
    pub(crate) name: Vec<u8>,
    pub(crate) closing: Closing,
    /// The client has closed its sending side. It may be gone and retrying elsewhere, so its requests no longer wait for a
    /// leader.
    pub(crate) has_hung_up: bool,
    /// A reply was sent after the client hung up. If the client is gone, a reset arrives before this deadline. Its input is not
    /// processed until then.
    pub(crate) probe_deadline: Option<Moment>,
    /// When the client was last known to be connected.
    pub(crate) seen_at: Moment,
    pub(crate) pipeline: Pipeline,
    pub(crate) queues: Box<[OrderedQueue; QUEUES]>,
    pub(crate) barrier: Option<Barrier>,
    /// Its blocking command. Later requests wait for it.
    pub(crate) waiting: Option<Box<Waiter>>,
    /// The request of an admin barrier.
    pub(crate) admin_request: Option<AdminRequest>,
    /// The state of a SCAN or KEYS barrier.
    pub(crate) scanning: Option<Box<Scan>>,
    /// The progress of those, and of DBSIZE and FLUSHALL.
    pub(crate) coverage: Option<Box<Coverage>>,
    /// The number of outstanding engine requests.
    pub(crate) outstanding: u32,
    /// The number of requests that are deferred, superseded or tentative.
    pub(crate) deferred: u32,
    /// The part of the budget that its outstanding requests have, even if the client is gone.
    pub(crate) reserved: u64,
    pub(crate) growth_reserved: u64,
    /// It is in line for the budget.
    is_in_line: bool,
    /// What it was given at the end of that wait, and has not used yet.
    pub(crate) granted: u64,
    /// The bytes of replies that wait for earlier ones.
    answered_bytes: usize,
    /// When the client last sent or read something.
    pub(crate) active_at: Moment,
    /// How many values the pending requests will return, and their estimated size based on recent replies.
    values_awaited: u64,
    value_bytes: u64,
    pub(crate) output: Output,
    /// The transaction opened by MULTI.
    pub(super) transaction: Option<Box<Transaction>>,
    pub(super) watched: Watched,
    pub(crate) execution: Option<Box<Execution>>,
    /// Takes the replies meanwhile; see [`Connection::capture`].
    captured: Option<Vec<u8>>,
    pub(super) script: Option<Box<Script>>,
    pub(crate) subscriber: Subscriber,
    /// The reply that is being handled, in RESP, if another thread has converted it.
    pub(crate) converted: Option<Vec<u8>>,
}

impl Connection {
    pub(crate) fn new(key: u32, info: Arc<Client>, limits: &Limits) -> Connection {
        Connection {
            key,
            client: info.id,
            info,
            command: "",
            access: Access::unrestricted(),
            protocol: Protocol::Resp2,
            readonly: false,
            has_tracked: false,
            to_replica: false,
            name: Vec::new(),
            closing: Closing::Open,
            has_hung_up: false,
            probe_deadline: None,
            seen_at: Moment(0),
            pipeline: Pipeline::default(),
            queues: Box::new([OrderedQueue::default(); QUEUES]),
            barrier: None,
            waiting: None,
            admin_request: None,
            scanning: None,
            coverage: None,
            outstanding: 0,
            deferred: 0,
            reserved: 0,
            growth_reserved: 0,
            is_in_line: false,
            granted: 0,
            answered_bytes: 0,
            active_at: Moment(0),
            values_awaited: 0,
            value_bytes: VALUE_BYTES_GUESS,
            output: Output::new(limits.output_bytes_max),
            transaction: None,
            watched: Watched::default(),
            execution: None,
            captured: None,
            script: None,
            subscriber: Subscriber::default(),
            converted: None,
        }
    }

    /// Whether the connection can accept another request now.
    pub(crate) fn accepts<B>(&self, context: &CoreContext<B>) -> bool {
        let limits = &context.limits;
        self.closing == Closing::Open
            && self.probe_deadline.is_none()
            && self.barrier.is_none()
            && self.waiting.is_none()
            && !self.subscriber.is_paused
            && !self.watched.awaits_versions()
            && self.script.is_none()
            && self.execution.is_none()
            && self.pipeline.len() < limits.pipeline_requests_max as usize
            && self.pipeline.bytes() < u64::from(limits.pipeline_bytes_max)
            && !self.output.is_full(self.reply_bytes_expected())
            && self.deferred == 0
            && (!context.is_short() || self.is_idle())
    }

    /// The memory that it holds.
    pub(crate) fn memory_bytes(&self) -> usize {
        // CLIENT LIST has another copy of the name.
        let own = self.output.memory_bytes()
            + self.pipeline.memory_bytes()
            + self.answered_bytes
            + self.subscriber.memory_bytes()
            + 2 * self.name.len();
        own + self.script.as_ref().map_or(0, |script| script.memory_bytes())
            + self.scanning.as_ref().map_or(0, |scan| scan.memory_bytes())
            + self.transaction.as_ref().map_or(0, |transaction| transaction.memory_bytes())
            + self.execution.as_ref().map_or(0, |execution| execution.memory_bytes())
            + self.watched.memory_bytes()
    }

    /// Whether its recent replies were large.
    pub(crate) fn has_large_replies(&self) -> bool {
        self.value_bytes > VALUE_BYTES_GUESS
    }

    /// Whether the client may have disconnected unnoticed. If so, check its socket before submitting a delayed request.
    pub(crate) fn needs_presence_check(&self, now: Moment) -> bool {
        !self.has_hung_up && now.since(self.seen_at) > PRESENCE_VALID_FOR
    }

    /// Estimates the reply bytes still to come. A short pipeline of reads can return a lot of data, and only an estimate can
    /// limit that. One request is always accepted.
    fn reply_bytes_expected(&self) -> u64 {
        self.values_awaited.saturating_mul(self.value_bytes).saturating_add(self.answered_bytes as u64)
    }

    /// Records that a request will return `values` values.
    pub(crate) fn await_values(&mut self, values: u32) {
        self.values_awaited += u64::from(values);
    }

    /// Updates the size estimate from a reply of `bytes` bytes with `values` values.
    pub(crate) fn on_values(&mut self, values: u32, bytes: usize) {
        if values > 0 {
            let smaller = (self.value_bytes - self.value_bytes / 8).max(VALUE_BYTES_MIN);
            self.value_bytes = smaller.max(bytes as u64 / u64::from(values));
        }
    }

    /// Whether the connection is closing and has nothing left to send.
    pub(crate) fn is_finished(&self) -> bool {
        match self.closing {
            Closing::Open => false,
            Closing::AfterReplies => self.is_idle(),
            Closing::Now | Closing::Gone => true,
        }
    }

    /// Whether every request is answered and every reply is sent.
    pub(crate) fn is_idle(&self) -> bool {
        self.pipeline.is_empty() && self.output.bytes().is_empty() && self.execution.is_none()
    }

    pub(crate) fn token(&self, seq: Seq) -> u64 {
        u64::from(self.key) << 32 | u64::from(seq)
    }

    /// Replies to the request just read. The reply is queued if earlier requests are pending.
    pub(crate) fn reply<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        write: impl FnOnce(&mut Writer<'_>),
    ) {
        // Only commands without an effect have large replies.
        let room = context.budget.size().saturating_sub(context.budget.taken()).max(SMALL_BYTES as u64);
        let write_within_room = |out: &mut Vec<u8>| {
            let start = out.len();
            write(&mut Writer::new(out, self.protocol));
            if (out.len() - start) as u64 > room {
                out.truncate(start);
                out.shrink_to_fit();
                Writer::new(out, self.protocol).error(NO_MEMORY);
            }
        };
        if let Some(captured) = &mut self.captured {
            write_within_room(captured);
        } else if self.pipeline.is_empty() {
            write_within_room(self.output.buffer());
        } else {
            let mut pending = Pending::plain(RequestKind::Plain, self.protocol);
            pending.answer = context.take_buffer();
            write_within_room(&mut pending.answer);
            self.answered_bytes += pending.answer.len();
            self.pipeline.push(pending);
        }
    }

    pub(crate) fn error<B: Backend>(&mut self, context: &mut CoreContext<B>, text: impl AsRef<[u8]>) {
        if let Some(transaction) = self.transaction.as_mut().filter(|_| self.captured.is_none()) {
            transaction.fail();
        }
        self.reply(context, |writer| writer.error(text));
    }

    /// Returns what `run` replies at once, instead of sending it. An error then does not fail the open transaction.
    pub(crate) fn capture(&mut self, run: impl FnOnce(&mut Connection)) -> Vec<u8> {
        self.captured = Some(Vec::new());
        run(self);
        self.captured.take().unwrap_or_default()
    }

    /// Sends the reply of the [`Execution`], which is the only request.
    pub(crate) fn end_execution(&mut self, mut reply: Vec<u8>) {
        self.execution = None;
        if self.has_tracked && self.protocol == Protocol::Resp3 {
            reply.extend_from_slice(INVALIDATE_ALL);
        }
        self.output.append(&mut reply);
    }

    /// Completes a pending request. The reply is queued if earlier requests are pending.
    pub(crate) fn answer<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        seq: Seq,
        executed: bool,
        write: impl FnOnce(&mut Writer<'_>),
    ) {
        if self.pipeline.expect(seq).shape == ReplyShape::Wait {
            self.end_wait(context);
        }
        let is_first = seq == self.pipeline.first();
        let pending = self.pipeline.expect(seq);
        pending.state = RequestState::Done(executed);
        self.values_awaited -= u64::from(pending.values);
        match pending.shape {
            ReplyShape::Watch => self.watched.end_version_lookup(),
            ReplyShape::Script | ReplyShape::ScriptWrites => self.script = None,
            _ => {}
        }
        if let Some(execution) = self.execution.as_mut().filter(|it| it.stage != Stage::Turn) {
            return write(&mut Writer::new(&mut execution.answer, pending.protocol));
        }
        let out = if is_first {
            self.output.buffer()
        } else {
            pending.answer = context.take_buffer();
            &mut pending.answer
        };
        write(&mut Writer::new(out, pending.protocol));
        if self.has_tracked && pending.protocol == Protocol::Resp3 {
            out.extend_from_slice(INVALIDATE_ALL);
        }
        if is_first {
            self.pipeline.pop();
        } else {
            self.answered_bytes += out.len();
        }
    }

    /// Moves completed replies to the output in order, and starts a barrier once it is the oldest request.
    pub(crate) fn advance<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        while let Some(pending) = self.pipeline.get(self.pipeline.first()) {
            match (pending.kind, pending.state) {
                (_, RequestState::Done(_)) => {
                    if let Some(mut done) = self.pipeline.pop() {
                        self.answered_bytes -= done.answer.len();
                        self.output.append(&mut done.answer);
                        context.recycle(done.answer);
                    }
                }
                (RequestKind::Barrier, RequestState::Held) => self.start_barrier(context),
                (_, RequestState::Waiting) => return self.on_wait_in_turn(context),
                (RequestKind::Publish { has_reply }, RequestState::Held) => {
                    self.start_publishing(context, has_reply)
                }
                _ => break,
            }
        }
    }

    /// Handles a disconnect: discards the output, and drops requests that were never appended.
    pub(crate) fn abandon<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        self.closing = Closing::Gone;
        self.probe_deadline = None;
        self.abandon_wait(context);
        self.drop_held(context);
        self.abandon_subscriptions(context);
        self.pipeline = Pipeline::default();
        (self.barrier, self.script) = (None, None);
        (self.scanning, self.coverage, self.execution) = (None, None, None);
        (self.values_awaited, self.answered_bytes, self.deferred) = (0, 0, 0);
        (self.transaction, self.watched, self.name) = (None, Watched::default(), Vec::new());
        if std::mem::take(&mut self.is_in_line) {
            context.budget.stop_waiting(self.key);
        }
        self.output.clear();
    }
}
