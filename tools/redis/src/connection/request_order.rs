//! Orders a connection's engine requests, and parks those that find no leader.
//!
//! A connection's requests to one group take effect in order. Consecutive writes are pipelined. A read waits for earlier writes,
//! and a write waits for earlier reads, because later entries can be applied while a read is being confirmed. A request that the
//! engine returns unappended is retried only if no later request to that group was accepted, so a retry never changes the order.
//!
//! A parked request has not been appended, and is dropped if its client disconnects: the client may retry elsewhere, and the
//! request must not execute twice. Requests that wait only for earlier ones still run after a half-close, because the client may
//! want their replies.
//!
//! Groups map onto a fixed number of queues, each ordered as if it were one group. This avoids a group table per connection.
//! Sharing a queue costs only a wait, since replies are sent in order anyway. Both halves of a split keep the parent's queue.

use std::time::Duration;

use logdrive::api::{Busy, Error};
use logdrive::kv::{AnyCommand, AnyQuery, Command, Query};
use logdrive_port::net::socket::Presence;
use logdrive_shard::{GroupId, LogIndex, Moment};

use crate::backend::{Backend, Captured};
use crate::connection::errors::{error_text, moved, refusal};
use crate::connection::{Closing, Connection};
use crate::context::{BlockedQueue, CoreContext, Owner};
use crate::pipeline::{Pending, RequestKind, RequestState, RetryReason, Seq};
use crate::resp::shape::{ReplyShape, write_all};
use crate::slow_log::SLOW;

/// The number of ordered queues per connection.
pub(crate) const QUEUES: usize = 64;
/// If a client that hung up is gone, data sent to it triggers a reset within this time.
const HANG_UP_PROBE: Duration = Duration::from_millis(200);

/// How often a parked request checks for a leader.
const LEADER_RETRY: Duration = Duration::from_millis(2);
/// How long a request that meets a split or a merge waits for the slot map to show it.
const SPLIT_RETRY: Duration = Duration::from_millis(20);
/// Bounds of the pause that a busy engine asks for.
const BUSY_RETRY_MIN: Duration = Duration::from_millis(1);
const BUSY_RETRY_MAX: Duration = Duration::from_millis(50);

/// A request to the engine.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EngineRequest<'a> {
    /// A proposal.
    Write(AnyCommand<'a>),
    /// A read.
    Read(AnyQuery<'a>),
    /// A script, which is a read until it has written something.
    Script { request: &'a [u8], is_read_only: bool },
}

impl EngineRequest<'_> {
    /// The number of values in the reply.
    fn values(&self) -> u32 {
        match self {
            EngineRequest::Read(AnyQuery::Basic(Query::Get { .. })) => 1,
            EngineRequest::Read(AnyQuery::Basic(Query::GetMany { keys })) => keys.len() as u32,
            EngineRequest::Write(
                AnyCommand::GetExpire { .. }
                | AnyCommand::GetDelete { .. }
                | AnyCommand::Basic(Command::Set { get: true, .. })
                | AnyCommand::SetFor { get: true, .. },
            ) => 1,
            EngineRequest::Read(AnyQuery::Call { .. }) | EngineRequest::Write(AnyCommand::Call { .. }) => 1,
            EngineRequest::Write(AnyCommand::Transaction { steps, .. }) => steps.len() as u32,
            _ => 0,
        }
    }
}

/// Orders the requests to the groups that map to this queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OrderedQueue {
    /// The number of requests submitted to the engine or deferred, all of the same `kind`.
    pub(super) in_flight: u32,
    pub(super) kind: RequestKind,
    /// The number of requests returned unappended. Nothing is submitted while there are any.
    pub(super) returned: u32,
    /// The number of waiting requests, which are linked through [`Pending::next`].
    held: u32,
    head: Seq,
    tail: Seq,
    /// The head waits for a leader or a busy engine until the first tick at or after `retry_at`.
    pub(super) blocked: bool,
    retry_at: Moment,
}

impl Default for OrderedQueue {
    fn default() -> OrderedQueue {
        OrderedQueue {
            in_flight: 0,
            kind: RequestKind::Read,
            returned: 0,
            held: 0,
            head: 0,
            tail: 0,
            blocked: false,
            retry_at: Moment(0),
        }
    }
}

impl OrderedQueue {
    /// The index of a group's queue.
    pub(super) fn of(group: GroupId) -> usize {
        group.0 as usize % QUEUES
    }

    /// Whether a new request can be submitted immediately.
    fn takes(&self, kind: RequestKind) -> bool {
        self.held == 0 && !self.blocked && self.returned == 0 && (self.in_flight == 0 || self.kind == kind)
    }
}

impl Connection {
    /// Submits a request whose reply needs no conversion.
    pub(crate) fn submit<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        slot: u16,
        operation: EngineRequest<'_>,
    ) {
        self.submit_as(context, now, slot, operation, ReplyShape::Plain);
    }

    /// Submits a request, or adds it to the open transaction.
    pub(crate) fn submit_as<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        slot: u16,
        operation: EngineRequest<'_>,
        shape: ReplyShape,
    ) {
        if let Some(captured) = context.backend.capture() {
            let mut body = Vec::new();
            match operation {
                EngineRequest::Write(command) => command.encode_timed(&mut body),
                EngineRequest::Read(query) => query.encode(&mut body),
                EngineRequest::Script { .. } => {}
            }
            *captured =
                Some(Captured { is_write: matches!(operation, EngineRequest::Write(_)), body, shape });
            return;
        }
        if self.transaction.is_some() {
            return self.add_to_transaction(context.backend.level(), operation, shape);
        }
        self.submit_with(context, now, slot, operation, shape, Vec::new());
    }

    /// Submits a request. For a transaction, `shapes` has the reply shape of each command.
    pub(crate) fn submit_with<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        slot: u16,
        operation: EngineRequest<'_>,
        shape: ReplyShape,
        shapes: Vec<ReplyShape>,
    ) {
        let group = context.topology.slots().group_of(slot);
        let owner = context.owner_of(group);
        let queue = OrderedQueue::of(context.topology.slots().root_of(slot));
        let kind = match operation {
            EngineRequest::Write(_) => RequestKind::Write,
            EngineRequest::Read(_) | EngineRequest::Script { is_read_only: true, .. }
                if self.readonly && owner != Owner::Here =>
            {
                RequestKind::StaleRead
            }
            EngineRequest::Read(_) | EngineRequest::Script { .. } => RequestKind::Read,
        };
        let is_in_turn = kind != RequestKind::Write || !context.shared.script_turns.holds_writes(now, slot);
        let is_free = self.queues[queue].takes(kind);
        let takes = kind == RequestKind::StaleRead || is_in_turn && is_free;
        let parks = self.queues[queue].blocked || owner == Owner::Unknown;
        match owner {
            _ if kind == RequestKind::StaleRead => {}
            Owner::There(leader) if takes => {
                let text = moved(context, slot, leader);
                return self.error(context, text);
            }
            _ if parks && (context.is_parking_full() || self.has_hung_up) => {
                context.counters().parked_rejected.add(u64::from(context.is_parking_full()));
                let reason = match kind {
                    _ if self.waits_for_space(queue) => RetryReason::LogFull,
                    _ if !is_in_turn => RetryReason::Busy,
                    RequestKind::Write => context.full_log.reason_for_no_leader(now, context.limits.park()),
                    _ => RetryReason::NoLeader,
                };
                return self.error(context, refusal(context, reason));
            }
            _ => {}
        }
        let deadline = now.after(context.limits.park());
        let mut pending = Pending::for_engine(kind, self.protocol, queue as u8, slot, group, deadline);
        pending.values = operation.values();
        pending.shape = shape;
        pending.shapes = shapes;
        if !is_in_turn {
            pending.reason = RetryReason::Busy;
        }
        (pending.since, pending.command) = (now, self.command);
        self.await_values(pending.values);
        let has_time = context.has_time();
        let seq = self.pipeline.push_encoded(pending, |out| match operation {
            EngineRequest::Write(command) if has_time => command.encode_timed(out),
            EngineRequest::Write(command) => command.encode(out),
            EngineRequest::Read(query) => query.encode(out),
            EngineRequest::Script { request, .. } => out.extend_from_slice(request),
        });
        if takes && (kind == RequestKind::StaleRead || owner == Owner::Here) {
            return self.send(context, now, seq);
        }
        self.hold(context, queue, seq);
        if parks {
            context.counters().parked.add(1);
        }
        if takes || is_free {
            self.block(context, queue, now.after(LEADER_RETRY));
        }
    }

    /// Handles one completion from the engine.
    pub(crate) fn on_answer<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        assert!(self.outstanding > 0, "a completion arrived without an outstanding request");
        self.outstanding -= 1;
        if self.closing == Closing::Gone {
            // A write has taken its memory all the same.
            return context.measure_memory();
        }
        self.release_reply(context, seq);
        let is_read = matches!(self.pipeline.expect(seq).kind, RequestKind::Read | RequestKind::StaleRead);
        let is_deferred = if is_read {
            self.maybe_defer(seq, result, reply)
        } else {
            self.maybe_try_again(context, seq, result, reply)
        };
        if is_deferred {
            return;
        }
        let pending = self.pipeline.expect(seq);
        let (kind, queue, slot, group) =
            (pending.kind, usize::from(pending.queue), pending.slot, pending.group);
        match kind {
            RequestKind::Barrier => self.on_barrier_answer(context, result, reply),
            RequestKind::StaleRead => self.on_stale_read(context, now, seq, result, reply),
            _ => {
                assert_eq!(pending.state, RequestState::InFlight, "a request is answered once");
                self.queues[queue].in_flight -= 1;
                match result {
                    // Ignore the engine's hint: during a transfer it names a node that does not lead yet.
                    Err(Error::NotLeader { .. } | Error::NoSuchGroup) => match context.owner_of(group) {
                        Owner::There(leader) => {
                            let text = moved(context, slot, leader);
                            self.answer(context, seq, false, |writer| writer.error(text));
                        }
                        _ => self.on_returned(queue, seq, RetryReason::NoLeader, now.after(LEADER_RETRY)),
                    },
                    Err(Error::Moved { .. }) => {
                        self.on_returned(queue, seq, RetryReason::Split, now.after(SPLIT_RETRY))
                    }
                    Err(Error::Busy { why: Busy::Merging, .. }) => {
                        self.prolong_wait(seq, now.after(context.limits.park()));
                        self.on_returned(queue, seq, RetryReason::Merge, now.after(SPLIT_RETRY));
                    }
                    Err(Error::Busy { why: Busy::Transferring, .. }) => {
                        let reason = context.full_log.reason_for_no_leader(now, context.limits.park());
                        self.on_returned(queue, seq, reason, now.after(LEADER_RETRY));
                    }
                    // The other members may elect a leader, which will repair this replica.
                    Err(Error::GroupCorrupt) => {
                        self.on_returned(queue, seq, RetryReason::NoLeader, now.after(LEADER_RETRY));
                    }
                    // The feature level has just been raised, and the group's core has not seen that yet.
                    Err(Error::NeedsLevel { .. }) if context.has_time() => {
                        self.on_returned(queue, seq, RetryReason::Busy, now.after(BUSY_RETRY_MIN));
                    }
                    // The snapshot of a large collection takes far longer than an overload may.
                    Err(error @ Error::Busy { why: Busy::GroupLog, .. })
                        if context.backend.level() >= logdrive::levels::LARGE_COLLECTIONS
                            && context.full_log.on_refusal(now, group, context.limits.park(), error) =>
                    {
                        self.on_returned(queue, seq, RetryReason::LogFull, now.after(BUSY_RETRY_MAX));
                    }
                    Err(Error::Busy { retry_after, .. }) => {
                        let pause = retry_after.clamp(BUSY_RETRY_MIN, BUSY_RETRY_MAX);
                        self.on_returned(queue, seq, RetryReason::Busy, now.after(pause));
                    }
                    Err(error) if context.full_log.on_refusal(now, group, context.limits.park(), error) => {
                        self.on_returned(queue, seq, RetryReason::LogFull, now.after(BUSY_RETRY_MAX));
                    }
                    // That read is sent again, and may then see later writes. So must this one.
                    Ok(_) if kind == RequestKind::Read && self.follows_read_without_leader(queue, seq) => {
                        self.on_returned(queue, seq, RetryReason::NoLeader, now.after(LEADER_RETRY));
                    }
                    _ => self.finish(context, now, seq, result, reply),
                }
                self.maybe_continue(context, now, queue);
            }
        }
        self.advance(context);
    }

    /// Retries a blocked queue: fails the requests that have timed out, and submits the others if possible.
    pub(crate) fn retry_queue<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        queue: usize,
    ) {
        self.queues[queue].blocked = false;
        while self.queues[queue].held > 0 && self.pipeline.expect(self.queues[queue].head).deadline <= now {
            let waited_for_space = self.waits_for_space(queue);
            self.refuse_first(context, queue);
            if waited_for_space && !self.waits_for_space(queue) {
                // The group has a leader, so the reads behind those writes can be served.
                self.queues[queue].retry_at = now;
                break;
            }
        }
        if self.queues[queue].held > 0 {
            let retry_at = self.queues[queue].retry_at;
            if retry_at > now {
                self.block(context, queue, retry_at)
            } else {
                self.release(context, now, queue)
            }
        }
        self.advance(context);
    }

    /// Goes on with a script that waits for its turn, if that has come. It is the newest request.
    pub(crate) fn resume_script<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        let turn = self.script.as_ref().and_then(|script| script.turn.as_ref());
        let Some((_, pending)) = self.pipeline.newest_first().next() else { return };
        let (index, key) = (pending.queue, self.key);
        if turn.is_some_and(|turn| turn.has_come(now))
            && !matches!(self.closing, Closing::Now | Closing::Gone)
            && std::mem::take(&mut self.queues[usize::from(index)].blocked)
        {
            context.blocked.retain(|other| (other.key, other.queue) != (key, index));
            self.release(context, now, index.into());
            self.advance(context);
        }
    }

    /// Whether a blocked queue can make progress, by submitting or failing its requests and thereby admitting more input.
    pub(crate) fn has_waited<B: Backend>(&self, context: &CoreContext<B>, now: Moment, queue: usize) -> bool {
        let queue = &self.queues[queue];
        let head = if queue.held > 0 { self.pipeline.get(queue.head) } else { None };
        head.is_some_and(|head| {
            head.deadline <= now || (queue.retry_at <= now && context.owner_of(head.group) != Owner::Unknown)
        })
    }

    /// Checks that the client is still connected before delayed work runs. If it has hung up, its parked requests are refused,
    /// and its input is ignored until the probe shows whether it is gone.
    pub(crate) fn is_present<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        presence: impl FnOnce() -> Presence,
    ) -> bool {
        if presence() == Presence::Connected {
            self.seen_at = now;
            return true;
        }
        self.hang_up(context);
        self.probe_deadline = Some(now.after(HANG_UP_PROBE));
        false
    }

    /// Handles a half-close by refusing the requests that wait for a leader or a busy engine.
    pub(crate) fn hang_up<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        self.has_hung_up = true;
        for queue in 0..QUEUES {
            if std::mem::take(&mut self.queues[queue].blocked) {
                while self.queues[queue].held > 0 {
                    self.refuse_first(context, queue);
                }
            }
        }
        self.advance(context);
    }

    /// Drops the waiting requests, which were never appended.
    pub(crate) fn drop_held<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        for queue in 0..QUEUES {
            while self.queues[queue].held > 0 {
                self.pop_held(context, queue);
            }
            self.queues[queue] = OrderedQueue::default();
        }
    }

    fn waits_for_space(&self, queue: usize) -> bool {
        let queue = &self.queues[queue];
        queue.held > 0
            && self.pipeline.get(queue.head).is_some_and(|head| head.reason == RetryReason::LogFull)
    }

    /// Goes on with a queue once it has nothing in flight.
    pub(super) fn maybe_continue<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        queue: usize,
    ) {
        if self.queues[queue].in_flight == 0 {
            self.requeue_returned(context, now, queue);
            self.release(context, now, queue);
        }
    }

    /// Submits as many queued requests as the ordering allows.
    pub(super) fn release<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, index: usize) {
        let needs_presence_check = self.needs_presence_check(now);
        loop {
            let queue = self.queues[index];
            if queue.held == 0 || queue.blocked || queue.returned > 0 {
                return;
            }
            let head = self.pipeline.expect(queue.head);
            if queue.in_flight > 0 && queue.kind != head.kind {
                return;
            }
            if needs_presence_check {
                // The earlier requests were slow. The next tick checks that the client is still connected.
                return self.block(context, index, now);
            }
            let waits_for_script = match (head.shape, head.kind) {
                (ReplyShape::Script, _) => self
                    .script
                    .as_ref()
                    .and_then(|it| it.turn.as_ref())
                    .is_some_and(|turn| !turn.has_come(now)),
                (ReplyShape::ScriptWrites, _) | (_, RequestKind::Read) => false,
                _ => context.shared.script_turns.holds_writes(now, head.slot),
            };
            if waits_for_script {
                head.reason = RetryReason::Busy;
                return self.block(context, index, now.after(BUSY_RETRY_MIN));
            }
            match context.owner_of(head.group) {
                Owner::Here => {
                    let seq = self.pop_held(context, index);
                    self.send(context, now, seq);
                }
                Owner::There(leader) => {
                    let text = moved(context, head.slot, leader);
                    let seq = self.pop_held(context, index);
                    self.answer(context, seq, false, |writer| writer.error(text));
                }
                Owner::Unknown if self.has_hung_up => self.refuse_first(context, index),
                Owner::Unknown => {
                    head.reason = RetryReason::NoLeader;
                    return self.block(context, index, now.after(LEADER_RETRY));
                }
            }
        }
    }

    fn on_returned(&mut self, queue: usize, seq: Seq, reason: RetryReason, retry_at: Moment) {
        let pending = self.pipeline.expect(seq);
        pending.state = RequestState::Returned;
        pending.reason = reason;
        let queue = &mut self.queues[queue];
        queue.returned += 1;
        queue.retry_at = queue.retry_at.max(retry_at);
    }

    /// Call this when a queue has nothing in flight. Moves the returned requests to its front, in order, except those for which a
    /// later request to the same group was accepted.
    fn requeue_returned<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, index: usize) {
        if self.queues[index].returned == 0 {
            return;
        }
        context.counters().parked.add(u64::from(self.queues[index].returned));
        self.queues[index].returned = 0;
        let mut taken = std::mem::take(&mut context.scratch);
        let mut back = Vec::new();
        for (seq, pending) in self.pipeline.newest_first() {
            if usize::from(pending.queue) != index
                || !matches!(pending.kind, RequestKind::Write | RequestKind::Read)
            {
                continue;
            }
            match pending.state {
                RequestState::Done(true) if !taken.contains(&pending.group) => taken.push(pending.group),
                RequestState::Returned => back.push((seq, taken.contains(&pending.group))),
                _ => {}
            }
        }
        taken.clear();
        context.scratch = taken;
        let busy_deadline = now.after(context.limits.busy());
        for (seq, overtaken) in back {
            let overtaken = overtaken && !self.was_overtaken_by_other_half(seq);
            let pending = self.pipeline.expect(seq);
            let reason = pending.reason;
            if overtaken || self.has_hung_up {
                let text = refusal(context, reason);
                self.answer(context, seq, false, |writer| writer.error(text));
                continue;
            }
            if reason == RetryReason::Busy {
                pending.deadline = pending.deadline.min(busy_deadline);
            }
            self.hold_first(context, index, seq);
        }
        if self.queues[index].held > 0 {
            let retry_at = self.queues[index].retry_at.max(now);
            self.block(context, index, retry_at);
        }
    }

    /// Completes a request with the engine's result.
    pub(super) fn finish<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        match result {
            Ok(_) => {
                if self.pipeline.expect(seq).shape == ReplyShape::Wait
                    && self.on_wait_reply(context, now, reply)
                {
                    return;
                }
                self.note_latency(context, now, seq);
                let pending = self.pipeline.expect(seq);
                if pending.kind == RequestKind::Write {
                    context.full_log.on_write(pending.group);
                }
                let (values, shape) = (pending.values, pending.shape);
                if matches!(shape, ReplyShape::Script | ReplyShape::ScriptWrites) {
                    return self.on_script(context, now, seq, reply);
                }
                let shapes = std::mem::take(&mut pending.shapes);
                self.on_values(values, reply.len());
                if shape == ReplyShape::Watch {
                    self.on_versions(reply);
                }
                let converted = self.converted.take();
                self.answer(context, seq, true, |writer| match converted {
                    Some(converted) => writer.adopt(converted),
                    None => write_all(writer, shape, &shapes, reply),
                });
            }
            Err(error) => {
                let text = error_text(context, &error);
                let executed = matches!(error, Error::Indeterminate | Error::Timeout);
                self.answer(context, seq, executed, |writer| writer.error(text));
            }
        }
    }

    fn note_latency<B: Backend>(&mut self, context: &CoreContext<B>, now: Moment, seq: Seq) {
        let Some(pending) = self.pipeline.get(seq) else { return };
        let took = now.since(pending.since);
        let (counters, is_write) = (context.counters(), pending.kind == RequestKind::Write);
        if is_write { &counters.write_latencies } else { &counters.read_latencies }.record(took);
        if took > SLOW {
            context.shared.slow.add(&self.info, took, pending.command, self.pipeline.body(pending));
        }
    }

    fn block<B: Backend>(&mut self, context: &mut CoreContext<B>, index: usize, retry_at: Moment) {
        let queue = &mut self.queues[index];
        queue.blocked = true;
        queue.retry_at = retry_at;
        context.blocked.push(BlockedQueue { key: self.key, client: self.client, queue: index as u8 });
    }

    /// Queues the newest request again after its body was replaced.
    pub(crate) fn hold_again<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq) {
        let pending = self.pipeline.expect(seq);
        pending.state = RequestState::Held;
        let queue = usize::from(pending.queue);
        self.hold(context, queue, seq);
    }

    fn hold<B: Backend>(&mut self, context: &mut CoreContext<B>, index: usize, seq: Seq) {
        let queue = &mut self.queues[index];
        if queue.held == 0 {
            queue.head = seq;
        } else {
            self.pipeline.expect(queue.tail).next = seq;
        }
        queue.tail = seq;
        queue.held += 1;
        context.on_held(self.pipeline.expect(seq).bytes());
    }

    fn hold_first<B: Backend>(&mut self, context: &mut CoreContext<B>, index: usize, seq: Seq) {
        let queue = &mut self.queues[index];
        let pending = self.pipeline.expect(seq);
        pending.state = RequestState::Held;
        pending.next = queue.head;
        if queue.held == 0 {
            queue.tail = seq;
        }
        queue.head = seq;
        queue.held += 1;
        context.on_held(pending.bytes());
    }

    /// Fails the head of the queue, which was never appended.
    fn refuse_first<B: Backend>(&mut self, context: &mut CoreContext<B>, index: usize) {
        let seq = self.pop_held(context, index);
        let text = refusal(context, self.pipeline.expect(seq).reason);
        self.answer(context, seq, false, |writer| writer.error(text));
    }

    /// Pops the head of the queue.
    fn pop_held<B: Backend>(&mut self, context: &mut CoreContext<B>, index: usize) -> Seq {
        let queue = &mut self.queues[index];
        let seq = queue.head;
        let pending = self.pipeline.expect(seq);
        queue.head = pending.next;
        queue.held -= 1;
        context.on_released(pending.bytes());
        seq
    }
}
