//! A connection's blocking command, from its arrival to its reply; see [`crate::blocking`].
//!
//! The command waits for the connection's earlier requests, and blocks later ones. Its probes and takes are ordinary requests that
//! share its place in the pipeline, so they are retried, redirected and refused like any other. In between, it holds nothing that
//! other requests need. Timeouts and CLIENT UNBLOCK act only then, and therefore never hide the result of a take.

use std::time::Duration;

use logdrive::kv::{AnyCommand, AnyQuery};
use logdrive_shard::{GroupId, Moment};

use super::barrier::LOCAL;
use super::errors::{moved, refusal};
use super::request_order::OrderedQueue;
use super::{Closing, Connection, Presence};
use crate::backend::Backend;
use crate::blocking::probe::Probe;
use crate::blocking::request::Request;
use crate::blocking::room::{Demand, Step, Ticket, Unblock, WAITING_BYTES_MAX};
use crate::context::{CoreContext, Owner};
use crate::pipeline::{Pending, RequestKind, RequestState, RetryReason, Seq};
use crate::resp::shape::ReplyShape;
use crate::security::Right;

/// Marks the token of a fence: a local read that follows a take to its group, and so shows that the take has arrived there.
pub(crate) const FENCE: u64 = 1 << 63;

/// How often a waiter probes that is past its timeout, but has seen elements that those ahead of it may leave.
const OVERDUE_PROBE_INTERVAL: Duration = Duration::from_millis(10);

const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
const CLOSING: &str = "UNBLOCKED the connection is closing; nothing was taken";
const NO_RIGHT: &str = "NOPERM the user has lost the right to run this command; nothing was taken";
const STOPPING: &str = "CLUSTERDOWN the node is stopping; nothing was taken";

/// A blocking command in progress.
#[derive(Debug)]
pub(crate) struct Waiting {
    request: Request,
    seq: Seq,
    slot: u16,
    deadline: Moment,
    /// Its place in the room, once it is the connection's oldest request.
    ticket: Option<Ticket>,
    /// What it is listed under in [`Waits`](crate::blocking::waits::Waits).
    group: Option<GroupId>,
    alarm: Moment,
    /// When its last probe was answered.
    probed_at: Option<Moment>,
    /// That probe found elements. A timeout would claim that there were none.
    has_seen_elements: bool,
    has_just_probed: bool,
    /// The number of the fence behind its take, while it has one under way.
    take: Option<u32>,
    leaderless_since: Option<Moment>,
    /// It counts as a blocked client.
    is_blocked: bool,
}

/// How a wait ends without a take.
enum End {
    Timeout,
    Error(Vec<u8>),
}

impl<T: Into<Vec<u8>>> From<T> for End {
    fn from(text: T) -> End {
        End::Error(text.into())
    }
}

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
        self.waiting = Some(Box::new(Waiting {
            seq: self.pipeline.push_encoded(pending, |_| {}),
            slot,
            deadline: request.timeout.map_or(Moment::NEVER, |timeout| now.after(timeout)),
            request,
            ticket: None,
            group: None,
            alarm: Moment::NEVER,
            probed_at: None,
            has_seen_elements: false,
            has_just_probed: false,
            take: None,
            leaderless_since: None,
            is_blocked: false,
        }));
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
            .and_then(|()| waiting.next_step(context, now, self.key));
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
        let kind = if operation.is_write() { RequestKind::Write } else { RequestKind::Read };
        self.submit_step(context, now, seq, kind, &body);
        if let Some(group) = self.take_in_flight() {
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
            context.shared.room.step_aside(ticket);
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
            match waiting.request.read_probe(reply, waiting.probed_at.is_none()) {
                Ok(found) => {
                    context.shared.room.report(ticket, &found);
                    waiting.has_seen_elements = found.iter().any(|count| *count > 0);
                    (waiting.probed_at, waiting.has_just_probed) = (Some(now), true);
                }
                Err(text) => {
                    self.answer(context, seq, false, |writer| writer.error(text));
                    return true;
                }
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
        waiting.ticket.inspect(|ticket| context.shared.room.leave(*ticket));
        context.waits.set_group(self.key, waiting.group, None);
        context.waits.set_alarm(self.key, waiting.alarm, Moment::NEVER);
        context.counters().blocked.sub(waiting.is_blocked.into());
        self.info.set_ticket(0);
    }
}

impl Waiting {
    fn next_step<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        key: u32,
    ) -> Result<Step, End> {
        let group = context.topology.slots().group_of(self.slot);
        let owner = context.owner_of(group);
        match owner {
            Owner::There(leader) => return Err(moved(context, self.slot, leader).into()),
            _ if context.waits.is_stopping => return Err(STOPPING.into()),
            _ => {}
        }
        let ticket = self.enter(context, key, group)?;
        match context.shared.room.attend(ticket) {
            Some(Unblock::Timeout) => return Err(End::Timeout),
            Some(Unblock::Error) => return Err(UNBLOCKED.into()),
            None if now >= self.deadline && self.probed_at.is_some() && !self.has_seen_elements => {
                return Err(End::Timeout);
            }
            None => {}
        }
        let (step, alarm) = if owner == Owner::Here {
            self.leaderless_since = None;
            self.step_as_leader(context, now, ticket)
        } else {
            context.waits.on_leaderless(group);
            let end = self.leaderless_since.get_or_insert(now).after(context.limits.park());
            if now >= end {
                return Err(refusal(context, RetryReason::NoLeader).into());
            }
            (Step::Wait, if self.deadline > now { end.min(self.deadline) } else { end })
        };
        context.waits.set_alarm(key, std::mem::replace(&mut self.alarm, alarm), alarm);
        Ok(step)
    }

    /// The next step, and when to look again at the latest.
    fn step_as_leader<B>(&mut self, context: &CoreContext<B>, now: Moment, ticket: Ticket) -> (Step, Moment) {
        let Some(probed_at) = self.probed_at else { return (Step::Probe, Moment::NEVER) };
        let has_just_probed = std::mem::take(&mut self.has_just_probed);
        let demand = Demand { count: self.request.count, is_for_all: false, has_just_probed };
        let alarm = match self.has_seen_elements {
            true => self.deadline.max(probed_at.after(OVERDUE_PROBE_INTERVAL)),
            false => self.deadline,
        };
        match context.shared.room.next_step(ticket, demand) {
            Step::Wait if now >= alarm => (Step::Probe, Moment::NEVER),
            Step::Wait => (Step::Wait, alarm),
            step => (step, Moment::NEVER),
        }
    }

    /// Joins the room if it has not yet, and follows its slot to `group`.
    fn enter<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        key: u32,
        group: GroupId,
    ) -> Result<Ticket, End> {
        let (room, request) = (&context.shared.room, &self.request);
        let join = || room.join((context.core, key), self.slot, request.lines(), request.memory_bytes());
        let Some(ticket) = self.ticket.or_else(join) else {
            context.counters().busy.add(1);
            let text = format!(
                "BUSY the node's waiting clients are at their limit of {WAITING_BYTES_MAX} bytes; nothing was taken, try again later"
            );
            return Err(text.into());
        };
        self.ticket = Some(ticket);
        let before = self.group.replace(group);
        if before != self.group {
            context.waits.set_group(key, before, self.group);
            if before.is_some() {
                // The state machine of the new group may not know of the room yet.
                room.doubt(ticket);
            }
        }
        Ok(ticket)
    }
}
