//! A connection's blocking command, from its arrival to its reply; see [`crate::blocking`].
//!
//! The command waits for the connection's earlier requests, and blocks later ones. Its probes and takes are ordinary requests that
//! share its place in the pipeline, so they are retried, redirected and refused like any other. In between, it holds nothing that
//! other requests need. Timeouts and CLIENT UNBLOCK act only then, and therefore never hide the result of a take.

use logdrive::kv::{AnyCommand, AnyQuery};
use logdrive_port::net::socket::Presence;
use logdrive_port::security::Right;
use logdrive_shard::{GroupId, Moment};

use super::barrier::LOCAL;
use super::request_order::OrderedQueue;
use super::waiter::{End, Waiter};
use super::{Closing, Connection};
use crate::backend::Backend;
use crate::blocking::probe::Probe;
use crate::blocking::request::Request;
use crate::blocking::room::Step;
use crate::context::CoreContext;
use crate::pipeline::{Pending, RequestKind, RequestState, Seq};
use crate::resp::shape::ReplyShape;

/// Marks the token of a fence: a local read that follows a take to its group, and so shows that the take has arrived there.
pub(crate) const FENCE: u64 = 1 << 63;

const CLOSING: &str = "UNBLOCKED the connection is closing; nothing was taken";
const NO_RIGHT: &str = "NOPERM the user has lost the right to run this command; nothing was taken";

impl Connection {
    /// Queues a blocking command.
    pub(crate) fn submit_wait<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        slot: u16,
        request: Request,
    ) {
        let slots = context.topology.slots();
        let (queue, group) = (OrderedQueue::of(slots.root_of(slot)) as u8, slots.group_of(slot));
        let mut pending = Pending::for_engine(RequestKind::Read, self.protocol, queue, slot, group, now);
        (pending.state, pending.shape) = (RequestState::Waiting, ReplyShape::Wait);
        (pending.command, pending.values) = (self.command, 1);
        self.await_values(1);
        let seq = self.pipeline.push_encoded(pending, |_| {});
        self.waiting = Some(Box::new(Waiter::new(now, request, seq, slot)));
        self.advance(context);
    }

    /// Call this when the blocking command is the oldest request.
    pub(super) fn on_wait_in_turn<B>(&self, context: &mut CoreContext<B>) {
        if self.waiting.as_ref().is_some_and(|waiting| waiting.ticket.is_none()) {
            context.waits.call(self.key);
        }
    }

    /// Takes the next step of a blocking command, if it has nothing under way.
    pub(crate) fn drive_wait<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        presence: impl FnOnce() -> Presence,
    ) {
        let Some(mut waiting) = self.waiting.take() else { return };
        let (seq, is_doubted) = (waiting.seq, context.waits.attend(self.key));
        if let Some(ticket) = waiting.ticket.filter(|_| is_doubted) {
            context.shared.room.doubt(ticket);
        }
        if seq != self.pipeline.first() || self.pipeline.expect(seq).state != RequestState::Waiting {
            self.waiting = Some(waiting);
            return;
        }
        let step = self
            .check_client(now, &waiting.request, presence)
            .and_then(|()| waiting.next_step(context, now, (self.key, self.client)));
        self.waiting = Some(waiting);
        match step {
            Ok(Step::Wait) => self.rest(context),
            Ok(Step::Probe) => self.probe(context, now),
            Ok(Step::Take(chosen)) => self.take(context, now, &chosen),
            Err(End::Timeout) => self.answer(context, seq, false, |writer| writer.null_array()),
            Err(End::Error(text)) => self.answer(context, seq, false, |writer| writer.error(text)),
        }
        self.advance(context);
    }

    /// Fails if nothing may be taken for this client any more.
    fn check_client(
        &mut self,
        now: Moment,
        request: &Request,
        presence: impl FnOnce() -> Presence,
    ) -> Result<(), End> {
        if self.closing == Closing::Open && (self.info.is_killed() || presence() != Presence::Connected) {
            // The requests behind this one are dropped.
            self.closing = Closing::AfterReplies;
        }
        self.seen_at = now;
        let right = if request.operation.is_write() { Right::Write } else { Right::Read };
        match () {
            _ if self.closing != Closing::Open => Err(CLOSING.into()),
            _ if !self.access.has(right) => Err(NO_RIGHT.into()),
            _ => Ok(()),
        }
    }

    fn rest<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        let Some(waiting) = &mut self.waiting else { return };
        if let Some(ticket) = waiting.ticket
            && !std::mem::replace(&mut waiting.is_blocked, true)
        {
            context.counters().blocked.add(1);
            self.info.set_ticket(ticket);
        }
        self.pipeline.replace_body(waiting.seq, &[]);
        self.pipeline.trim();
    }

    fn probe<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        let Some(waiting) = &self.waiting else { return };
        waiting.ticket.inspect(|ticket| context.shared.room.begin_probe(*ticket));
        let (seq, probe) = (waiting.seq, waiting.request.probe(&context.shared.room));
        self.submit_step(context, now, seq, RequestKind::Read, &probe);
    }

    fn take<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, chosen: &[usize]) {
        let Some(waiting) = &mut self.waiting else { return };
        let (seq, operation, mut body) = (waiting.seq, waiting.request.operation, Vec::new());
        waiting.request.with_arguments(chosen, |arguments| match operation.is_write() {
            true => AnyCommand::Call { operation, arguments }.encode_timed(&mut body),
            false => AnyQuery::Call { operation, arguments }.encode(&mut body),
        });
        let fence = context.waits.next_fence();
        waiting.take = Some(fence);
        let ticket = waiting.ticket;
        let kind = if operation.is_write() { RequestKind::Write } else { RequestKind::Read };
        self.submit_step(context, now, seq, kind, &body);
        if let Some((group, ticket)) = self.take_in_flight().zip(ticket) {
            context.shared.room.on_proposed(ticket, context.core);
            let probe = Probe::begin(&context.shared.room);
            context.backend.read(FENCE | self.token(fence), group, LOCAL, &probe);
        }
    }

    fn submit_step<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        kind: RequestKind,
        body: &[u8],
    ) {
        self.pipeline.replace_body(seq, body);
        let pending = self.pipeline.expect(seq);
        (pending.kind, pending.since, pending.deadline) = (kind, now, now.after(context.limits.park()));
        let queue = usize::from(pending.queue);
        self.hold_again(context, seq);
        self.release(context, now, queue);
    }

    /// If `seq` is a probe or a take, lets it stay parked until `until`, as far as its command's own timeout allows.
    pub(super) fn prolong_wait(&mut self, seq: Seq, until: Moment) {
        if let Some(waiting) = self.waiting.as_ref().filter(|waiting| waiting.seq == seq) {
            let pending = self.pipeline.expect(seq);
            pending.deadline = pending.deadline.max(until.min(waiting.deadline));
        }
    }

    /// The group that has a write of this connection's blocking command.
    fn take_in_flight(&self) -> Option<GroupId> {
        let pending = self.pipeline.get(self.waiting.as_ref()?.seq)?;
        (pending.kind == RequestKind::Write && pending.state == RequestState::InFlight)
            .then_some(pending.group)
    }

    /// Handles the successful completion of a fence.
    pub(crate) fn on_fence<B>(&self, context: &CoreContext<B>, fence: u32) {
        if let Some(waiting) = self.waiting.as_ref().filter(|waiting| waiting.take == Some(fence))
            && let Some(ticket) = waiting.ticket.filter(|_| self.take_in_flight().is_some())
        {
            context.shared.room.on_arrived(ticket);
        }
    }

    /// Handles the reply to a probe or a take. Returns false if it is the command's reply, which the caller then sends.
    pub(super) fn on_wait_reply<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        reply: &[u8],
    ) -> bool {
        let Some(waiting) = &mut self.waiting else { return false };
        let (seq, ticket) =
            (waiting.seq, waiting.ticket.expect("only a waiter in the room submits requests"));
        if waiting.take.take().is_none() {
            if let Err(text) = waiting.on_probe(context, now, ticket, reply) {
                self.answer(context, seq, false, |writer| writer.error(text));
                return true;
            }
        } else if waiting.request.has_missed(reply) {
            context.shared.room.return_to_line(ticket);
        } else {
            self.pipeline.expect(seq).shape = waiting.request.shape;
            self.end_wait(context);
            return false;
        }
        self.pipeline.expect(seq).state = RequestState::Waiting;
        true
    }

    /// Closes the connection for CLIENT KILL. What is being taken for the client is delivered first.
    pub(crate) fn close_killed(&mut self) {
        self.has_hung_up = true;
        self.closing = if self.take_in_flight().is_some() { Closing::AfterReplies } else { Closing::Now };
    }

    /// Ends the blocking command of a client that is gone.
    pub(super) fn abandon_wait<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        if self.take_in_flight().is_some() {
            context.counters().pops_undelivered.add(1);
        }
        self.end_wait(context);
    }

    /// Forgets the blocking command, if there is one.
    pub(super) fn end_wait<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        let Some(waiting) = self.waiting.take() else { return };
        waiting.leave(context, self.key);
        self.info.set_ticket(0);
    }
}
