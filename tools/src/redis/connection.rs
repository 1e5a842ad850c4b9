//! One connection: its state, its requests in order, its replies.

pub(super) mod access;
pub(super) mod barrier;
pub(super) mod errors;
pub(super) mod output;
pub(super) mod pipeline;
pub(super) mod request_order;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use logdrive_shard::Moment;

use self::access::Access;
use self::barrier::Barrier;
use self::output::Output;
use self::pipeline::{Pending, Pipeline, RequestKind, RequestState, Seq};
use self::request_order::{OrderedQueue, QUEUES};
use super::scripts::Script;
use crate::redis::admin::AdminRequest;
use crate::redis::backend::Backend;
use crate::redis::commands::clients::Client;
use crate::redis::commands::scan::Scan;
use crate::redis::commands::transaction::{Transaction, Watched};
use crate::redis::config::Limits;
use crate::redis::context::CoreContext;
use crate::redis::memory_charge::Charge;
use crate::redis::resp::reply::{Protocol, Writer};
use crate::redis::resp::shape::ReplyShape;

/// How large a value is taken to be before the first one was read.
const VALUE_BYTES_GUESS: u64 = 16 * 1024;
/// The guess never gets lower than this.
const VALUE_BYTES_MIN: u64 = 64;

/// A client that was there so lately still is.
const PRESENCE_VALID_FOR: Duration = Duration::from_millis(50);

/// How far a connection is on its way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closing {
    /// It is not.
    Open,
    /// No more requests are taken; it closes when all replies are sent.
    AfterReplies,
    /// It closes at once, whatever was not sent.
    Now,
    /// The client is gone; only answers of the engine are awaited.
    Gone,
}

/// One connection, without its input.
pub(crate) struct Connection {
    /// Its place among the connections of this core.
    pub(crate) key: u32,
    /// `CLIENT ID`.
    pub(crate) client: u64,
    /// What others may know of it.
    pub(super) info: Arc<Client>,
    /// The name of the command that is being looked at.
    pub(super) command: &'static str,
    pub(super) access: Access,
    pub(crate) protocol: Protocol,
    pub(crate) readonly: bool,
    /// It came to the address where this node is a replica.
    pub(crate) to_replica: bool,
    pub(crate) name: Vec<u8>,
    pub(crate) closing: Closing,
    /// The client sends nothing more. It may be gone, and may have asked elsewhere again: nothing waits for a leader any more.
    pub(crate) has_hung_up: bool,
    /// Whether it is gone will show: it was told something since it hung up. Until then none of its input is taken.
    pub(crate) probe_deadline: Option<Moment>,
    /// When it was last known to be there.
    pub(crate) seen_at: Moment,
    pub(crate) pipeline: Pipeline,
    pub(crate) queues: Box<[OrderedQueue; QUEUES]>,
    pub(crate) barrier: Option<Barrier>,
    /// What the barrier asks, if it is an operator's.
    pub(crate) admin_request: Option<AdminRequest>,
    /// What the barrier looks for, if it is a SCAN or KEYS.
    pub(crate) scanning: Option<Box<Scan>>,
    /// Answers that the engine owes.
    pub(crate) outstanding: u32,
    /// Values that requests under way will read, and how large they may be, judging by those read lately.
    values_awaited: u64,
    value_bytes: u64,
    /// Of requests under way that build much out of a few bytes. It lasts until they are answered, also if nobody hears that any more.
    pub(super) building: BTreeMap<Seq, Charge>,
    pub(crate) output: Output,
    /// What MULTI has begun.
    pub(super) transaction: Option<Box<Transaction>>,
    pub(super) watched: Watched,
    pub(super) script: Option<Box<Script>>,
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
            to_replica: false,
            name: Vec::new(),
            closing: Closing::Open,
            has_hung_up: false,
            probe_deadline: None,
            seen_at: Moment(0),
            pipeline: Pipeline::default(),
            queues: Box::new([OrderedQueue::default(); QUEUES]),
            barrier: None,
            admin_request: None,
            scanning: None,
            outstanding: 0,
            values_awaited: 0,
            value_bytes: VALUE_BYTES_GUESS,
            building: BTreeMap::new(),
            output: Output::new(limits.output_bytes_max),
            transaction: None,
            watched: Watched::default(),
            script: None,
        }
    }

    /// Whether another request is taken now.
    pub(crate) fn accepts<B>(&self, context: &CoreContext<B>) -> bool {
        let limits = &context.limits;
        self.closing == Closing::Open
            && self.probe_deadline.is_none()
            && self.barrier.is_none()
            && !self.watched.is_asking()
            && self.script.is_none()
            && self.pipeline.len() < limits.pipeline_requests_max as usize
            && self.pipeline.bytes() < u64::from(limits.pipeline_bytes_max)
            && !self.output.is_full(self.reply_bytes_expected())
    }

    /// Whether the client may have gone unnoticed: what waited is not sent before somebody has looked.
    pub(crate) fn needs_presence_check(&self, now: Moment) -> bool {
        !self.has_hung_up && now.since(self.seen_at) > PRESENCE_VALID_FOR
    }

    /// Reply bytes that are likely to come. Only a guess can bound them: a pipeline of reads is short, what it reads need not be.
    /// One request is always taken.
    fn reply_bytes_expected(&self) -> u64 {
        self.values_awaited.saturating_mul(self.value_bytes)
    }

    /// A request will read so many values.
    pub(crate) fn await_values(&mut self, values: u32) {
        self.values_awaited += u64::from(values);
    }

    /// A reply of so many bytes had so many values.
    pub(crate) fn on_values(&mut self, values: u32, bytes: usize) {
        if values > 0 {
            let smaller = (self.value_bytes - self.value_bytes / 8).max(VALUE_BYTES_MIN);
            self.value_bytes = smaller.max(bytes as u64 / u64::from(values));
        }
    }

    /// Everything is said.
    pub(crate) fn is_finished(&self) -> bool {
        match self.closing {
            Closing::Open => false,
            Closing::AfterReplies => self.is_idle(),
            Closing::Now | Closing::Gone => true,
        }
    }

    /// Nothing is asked that is not answered, nothing answered that is not sent.
    pub(crate) fn is_idle(&self) -> bool {
        self.pipeline.is_empty() && self.output.bytes().is_empty()
    }

    pub(crate) fn token(&self, seq: Seq) -> u64 {
        u64::from(self.key) << 32 | u64::from(seq)
    }

    /// Replies to the request just read, at once if nothing is before it.
    pub(crate) fn reply<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        write: impl FnOnce(&mut Writer<'_>),
    ) {
        if self.pipeline.is_empty() {
            write(&mut Writer::new(self.output.buffer(), self.protocol));
        } else {
            let mut pending = Pending::plain(RequestKind::Plain, self.protocol);
            pending.answer = context.take_buffer();
            write(&mut Writer::new(&mut pending.answer, self.protocol));
            self.pipeline.push(pending);
        }
    }

    pub(crate) fn error<B: Backend>(&mut self, context: &mut CoreContext<B>, text: impl AsRef<[u8]>) {
        if let Some(transaction) = &mut self.transaction {
            transaction.fail();
        }
        self.reply(context, |writer| writer.error(text));
    }

    /// Gives a waiting request its reply: sent now if nothing is before it, kept otherwise.
    pub(crate) fn answer<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        seq: Seq,
        executed: bool,
        write: impl FnOnce(&mut Writer<'_>),
    ) {
        let is_first = seq == self.pipeline.first();
        let pending = self.pipeline.expect(seq);
        pending.state = RequestState::Done(executed);
        self.values_awaited -= u64::from(pending.values);
        match pending.shape {
            ReplyShape::Watch => self.watched.stop_asking(),
            ReplyShape::Script | ReplyShape::ScriptWrites => self.script = None,
            _ => {}
        }
        if !self.building.is_empty() {
            self.building.remove(&seq);
        }
        if is_first {
            write(&mut Writer::new(self.output.buffer(), pending.protocol));
            self.pipeline.pop();
        } else {
            pending.answer = context.take_buffer();
            write(&mut Writer::new(&mut pending.answer, pending.protocol));
        }
    }

    /// Sends the replies that no earlier request holds back any more, and starts a barrier that has become the oldest request.
    pub(crate) fn advance<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        while let Some(pending) = self.pipeline.get(self.pipeline.first()) {
            match (pending.kind, pending.state) {
                (_, RequestState::Done(_)) => {
                    if let Some(done) = self.pipeline.pop() {
                        self.output.buffer().extend_from_slice(&done.answer);
                        context.recycle(done.answer);
                    }
                }
                (RequestKind::Barrier, RequestState::Held) => self.start_barrier(context),
                _ => break,
            }
        }
    }

    /// The client is gone: nothing is written any more, and what never was appended is dropped.
    pub(crate) fn abandon<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        self.closing = Closing::Gone;
        self.probe_deadline = None;
        self.drop_held(context);
        self.pipeline = Pipeline::default();
        self.barrier = None;
        self.scanning = None;
        self.values_awaited = 0;
        self.output.clear();
    }
}
