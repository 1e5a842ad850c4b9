//! The state of one blocking command, and the choice of its next step.

use std::time::Duration;

use logdrive_shard::{GroupId, Moment};

use super::errors::{moved, refusal};
use crate::backend::Backend;
use crate::blocking::request::Request;
use crate::blocking::room::{Demand, Step, Ticket, Unblock, WAITING_BYTES_MAX};
use crate::context::{CoreContext, Owner};
use crate::pipeline::{RetryReason, Seq};

/// How often a waiter probes that is past its timeout, but has seen elements that those ahead of it may leave.
const OVERDUE_PROBE_INTERVAL: Duration = Duration::from_millis(10);

const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
const STOPPING: &str = "CLUSTERDOWN the node is stopping; nothing was taken";

/// A blocking command in progress.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) request: Request,
    pub(super) seq: Seq,
    slot: u16,
    pub(super) deadline: Moment,
    /// Its place in the room, once it is the connection's oldest request.
    pub(super) ticket: Option<Ticket>,
    /// What it is listed under in [`Waits`](crate::blocking::waits::Waits).
    group: Option<GroupId>,
    alarm: Moment,
    /// When its last probe was answered.
    probed_at: Option<Moment>,
    /// That probe found elements. A timeout would claim that there were none.
    has_seen_elements: bool,
    has_just_probed: bool,
    /// The number of the fence behind its take, while it has one under way.
    pub(super) take: Option<u32>,
    leaderless_since: Option<Moment>,
    /// It counts as a blocked client.
    pub(super) is_blocked: bool,
}

/// How a wait ends without a take.
pub(super) enum End {
    Timeout,
    Error(Vec<u8>),
}

impl<T: Into<Vec<u8>>> From<T> for End {
    fn from(text: T) -> End {
        End::Error(text.into())
    }
}

impl Waiter {
    pub(super) fn new(now: Moment, request: Request, seq: Seq, slot: u16) -> Waiter {
        Waiter {
            deadline: request.timeout.map_or(Moment::NEVER, |timeout| now.after(timeout)),
            request,
            seq,
            slot,
            ticket: None,
            group: None,
            alarm: Moment::NEVER,
            probed_at: None,
            has_seen_elements: false,
            has_just_probed: false,
            take: None,
            leaderless_since: None,
            is_blocked: false,
        }
    }

    /// Handles the reply to a probe. An error is the command's reply.
    pub(super) fn on_probe<B>(
        &mut self,
        context: &CoreContext<B>,
        now: Moment,
        ticket: Ticket,
        reply: &[u8],
    ) -> Result<(), Vec<u8>> {
        let found = self.request.read_probe(reply, self.probed_at.is_none())?;
        context.shared.room.report(ticket, &found);
        self.has_seen_elements = found.iter().any(|count| *count > 0);
        (self.probed_at, self.has_just_probed) = (Some(now), true);
        Ok(())
    }

    /// Removes all traces of the waiter, whose connection has this key.
    pub(super) fn leave<B: Backend>(self, context: &mut CoreContext<B>, key: u32) {
        self.ticket.inspect(|ticket| context.shared.room.leave(*ticket));
        context.waits.set_group(key, self.group, None);
        context.waits.set_alarm(key, self.alarm, Moment::NEVER);
        context.counters().blocked.sub(self.is_blocked.into());
    }

    /// Decides what to do while no probe or take is under way. It gets its connection's key and client id.
    pub(super) fn next_step<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        (key, client): (u32, u64),
    ) -> Result<Step, End> {
        let group = context.topology.slots().group_of(self.slot);
        let owner = context.owner_of(group);
        match owner {
            Owner::There(leader) => return Err(moved(context, self.slot, leader).into()),
            _ if context.waits.is_stopping => return Err(STOPPING.into()),
            _ => {}
        }
        let ticket = self.enter(context, (key, client), group)?;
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
        let demand = Demand {
            count: self.request.count.unwrap_or(u32::MAX),
            is_for_all: self.request.reads_streams(),
            has_just_probed,
        };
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
        (key, client): (u32, u64),
        group: GroupId,
    ) -> Result<Ticket, End> {
        let (room, request) = (&context.shared.room, &self.request);
        let join =
            || room.join((context.core, key), self.slot, request.lines(client), request.memory_bytes());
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
