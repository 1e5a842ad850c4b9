//! One connection: its state, its requests in order, its replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use logdrive_shard::Moment;

use super::access::Access;
use super::admin::Request;
use super::backend::Backend;
use super::barrier::Barrier;
use super::charge::Charge;
use super::clients::Client;
use super::config::Limits;
use super::hub::Hub;
use super::lanes::{LANES, Lane};
use super::output::Output;
use super::reply::{Protocol, Writer};
use super::ring::{Kind, Pending, Ring, Seq, State};
use super::scan::Scan;
use super::scripts::Script;
use super::shape::Shape;
use super::transaction::{Transaction, Watched};

/// How large a value is taken to be before the first one was read.
const VALUE_BYTES_GUESS: u64 = 16 * 1024;
/// The guess never gets lower than this.
const VALUE_BYTES_MIN: u64 = 64;

/// A client that was there so lately still is.
const LOOK: Duration = Duration::from_millis(50);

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
pub(crate) struct Session {
    /// Its place among the connections of this core.
    pub(crate) key: u32,
    /// `CLIENT ID`.
    pub(crate) client: u64,
    /// What others may know of it.
    pub(super) known: Arc<Client>,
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
    pub(crate) in_doubt: Option<Moment>,
    /// When it was last known to be there.
    pub(crate) seen_at: Moment,
    pub(crate) ring: Ring,
    pub(crate) lanes: Box<[Lane; LANES]>,
    pub(crate) barrier: Option<Barrier>,
    /// What the barrier asks, if it is an operator's.
    pub(crate) asked: Option<Request>,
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

impl Session {
    pub(crate) fn new(key: u32, known: Arc<Client>, limits: &Limits) -> Session {
        Session {
            key,
            client: known.id,
            known,
            command: "",
            access: Access::unrestricted(),
            protocol: Protocol::Resp2,
            readonly: false,
            to_replica: false,
            name: Vec::new(),
            closing: Closing::Open,
            has_hung_up: false,
            in_doubt: None,
            seen_at: Moment(0),
            ring: Ring::default(),
            lanes: Box::new([Lane::default(); LANES]),
            barrier: None,
            asked: None,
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
    pub(crate) fn accepts<B>(&self, hub: &Hub<B>) -> bool {
        let limits = &hub.limits;
        self.closing == Closing::Open
            && self.in_doubt.is_none()
            && self.barrier.is_none()
            && !self.watched.is_asking()
            && self.script.is_none()
            && self.ring.len() < limits.pipeline_requests_max as usize
            && self.ring.bytes() < u64::from(limits.pipeline_bytes_max)
            && !self.output.is_full(self.reply_bytes_expected())
    }

    /// Whether the client may have gone unnoticed: what waited is not sent before somebody has looked.
    pub(crate) fn is_unseen(&self, now: Moment) -> bool {
        !self.has_hung_up && now.since(self.seen_at) > LOOK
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
        self.ring.is_empty() && self.output.bytes().is_empty()
    }

    pub(crate) fn token(&self, seq: Seq) -> u64 {
        u64::from(self.key) << 32 | u64::from(seq)
    }

    /// Replies to the request just read, at once if nothing is before it.
    pub(crate) fn reply<B: Backend>(&mut self, hub: &mut Hub<B>, write: impl FnOnce(&mut Writer<'_>)) {
        if self.ring.is_empty() {
            write(&mut Writer::new(self.output.buffer(), self.protocol));
        } else {
            let mut pending = Pending::plain(Kind::Plain, self.protocol);
            pending.answer = hub.take_buffer();
            write(&mut Writer::new(&mut pending.answer, self.protocol));
            self.ring.push(pending);
        }
    }

    pub(crate) fn error<B: Backend>(&mut self, hub: &mut Hub<B>, text: impl AsRef<[u8]>) {
        if let Some(transaction) = &mut self.transaction {
            transaction.fail();
        }
        self.reply(hub, |writer| writer.error(text));
    }

    /// Gives a waiting request its reply: sent now if nothing is before it, kept otherwise.
    pub(crate) fn answer<B: Backend>(
        &mut self,
        hub: &mut Hub<B>,
        seq: Seq,
        executed: bool,
        write: impl FnOnce(&mut Writer<'_>),
    ) {
        let is_first = seq == self.ring.first();
        let pending = self.ring.expect(seq);
        pending.state = State::Done(executed);
        self.values_awaited -= u64::from(pending.values);
        match pending.shape {
            Shape::Watch => self.watched.stop_asking(),
            Shape::Script | Shape::ScriptWrites => self.script = None,
            _ => {}
        }
        if !self.building.is_empty() {
            self.building.remove(&seq);
        }
        if is_first {
            write(&mut Writer::new(self.output.buffer(), pending.protocol));
            self.ring.pop();
        } else {
            pending.answer = hub.take_buffer();
            write(&mut Writer::new(&mut pending.answer, pending.protocol));
        }
    }

    /// Sends the replies that no earlier request holds back any more, and starts a barrier that has become the oldest request.
    pub(crate) fn advance<B: Backend>(&mut self, hub: &mut Hub<B>) {
        while let Some(pending) = self.ring.get(self.ring.first()) {
            match (pending.kind, pending.state) {
                (_, State::Done(_)) => {
                    if let Some(done) = self.ring.pop() {
                        self.output.buffer().extend_from_slice(&done.answer);
                        hub.recycle(done.answer);
                    }
                }
                (Kind::Barrier, State::Held) => self.start_barrier(hub),
                _ => break,
            }
        }
    }

    /// The client is gone: nothing is written any more, and what never was appended is dropped.
    pub(crate) fn abandon<B: Backend>(&mut self, hub: &mut Hub<B>) {
        self.closing = Closing::Gone;
        self.in_doubt = None;
        self.drop_held(hub);
        self.ring = Ring::default();
        self.barrier = None;
        self.scanning = None;
        self.values_awaited = 0;
        self.output.clear();
    }
}
