//! The order of one connection's requests to the engine, and what happens to those that find no leader.
//!
//! Requests of one connection to one group take effect in their order: writes are proposed one behind the other without
//! waiting, but a read waits for the writes before it, and a write for the reads before it (a read is confirmed while later
//! entries are applied). What the engine gave back without appending it is sent again only if nothing after it to the same
//! group was taken, so that a retry never overtakes.
//!
//! A request that waits was not appended, and is not sent for a client that has gone meanwhile: whoever gives up asks again elsewhere, and it
//! must not count twice. What waits only for earlier requests of its connection goes on when a client ends its input, which may still want the
//! answers.
//!
//! Groups are folded onto a fixed number of lanes, which are ordered as if each were one group: no table of groups per connection
//! is needed, and two groups sharing a lane only costs a wait, since replies are in order anyway.

use std::time::Duration;

use logdrive::api::{Busy, Error, ReadPolicy};
use logdrive::kv::{AnyCommand, AnyQuery, Command, KEY_BYTES_MAX, Query};
use logdrive_shard::{GroupId, LogIndex, Moment};

use super::backend::Backend;
use super::desk::Presence;
use super::hub::{BlockedLane, Hub, Owner};
use super::ring::{Kind, Pending, Reason, Seq, State};
use super::session::{Closing, Session};
use super::shape::{Shape, write_all};
use super::slowlog::SLOW;

/// Lanes of a connection.
pub(crate) const LANES: usize = 64;
/// A client that was told something behind the end of its input answers that it is gone within this time, if it is.
const DOUBT: Duration = Duration::from_millis(200);

/// Whether there is a leader now is looked up this often.
const LEADER_RETRY: Duration = Duration::from_millis(2);
/// Bounds of the pause that a busy engine asks for.
const BUSY_RETRY_MIN: Duration = Duration::from_millis(1);
const BUSY_RETRY_MAX: Duration = Duration::from_millis(50);

/// What the engine is to be asked.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ask<'a> {
    /// A proposal.
    Write(AnyCommand<'a>),
    /// A read.
    Read(AnyQuery<'a>),
    /// A script, which is a read until it has written something.
    Script { request: &'a [u8], is_read_only: bool },
}

impl Ask<'_> {
    /// Values the reply will have.
    fn values(&self) -> u32 {
        match self {
            Ask::Read(AnyQuery::First(Query::Get { .. })) => 1,
            Ask::Read(AnyQuery::First(Query::GetMany { keys })) => keys.len() as u32,
            Ask::Write(
                AnyCommand::GetExpire { .. }
                | AnyCommand::GetDelete { .. }
                | AnyCommand::First(Command::Set { get: true, .. })
                | AnyCommand::SetFor { get: true, .. },
            ) => 1,
            Ask::Read(AnyQuery::Call { .. }) | Ask::Write(AnyCommand::Call { .. }) => 1,
            Ask::Write(AnyCommand::Transaction { steps, .. }) => steps.len() as u32,
            _ => 0,
        }
    }

    /// Bytes that the command may make a value longer by, beside its own.
    pub(super) fn builds(&self) -> u64 {
        match *self {
            Ask::Write(AnyCommand::SetRange { offset, .. }) => offset.min(KEY_BYTES_MAX as u64),
            _ => 0,
        }
    }
}

/// The order of the requests to the groups of one lane.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lane {
    /// Requests with the engine, all of `kind`.
    in_flight: u32,
    kind: Kind,
    /// Requests that came back. While there are any, nothing more is sent.
    returned: u32,
    /// The queue of requests that wait, linked through [`Pending::next`].
    held: u32,
    head: Seq,
    tail: Seq,
    /// The head waits for a leader or for the engine, until the hub's next tick at or after `retry_at`.
    blocked: bool,
    retry_at: Moment,
}

impl Default for Lane {
    fn default() -> Lane {
        Lane {
            in_flight: 0,
            kind: Kind::Read,
            returned: 0,
            held: 0,
            head: 0,
            tail: 0,
            blocked: false,
            retry_at: Moment(0),
        }
    }
}

impl Lane {
    /// The lane of a group.
    fn of(group: GroupId) -> usize {
        group.0 as usize % LANES
    }

    /// Whether a new request need not queue.
    fn takes(&self, kind: Kind) -> bool {
        self.held == 0 && !self.blocked && self.returned == 0 && (self.in_flight == 0 || self.kind == kind)
    }
}

impl Session {
    /// Takes a request for the engine, whose reply is told as it is.
    pub(crate) fn submit<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, slot: u16, ask: Ask<'_>) {
        self.submit_as(hub, now, slot, ask, Shape::Plain);
    }

    /// Takes a request for the engine, or for the transaction that is being collected.
    pub(crate) fn submit_as<B: Backend>(
        &mut self,
        hub: &mut Hub<B>,
        now: Moment,
        slot: u16,
        ask: Ask<'_>,
        shape: Shape,
    ) {
        if self.transaction.is_some() {
            return self.queue(hub, slot, ask, shape);
        }
        self.submit_with(hub, now, slot, ask, shape, Vec::new());
    }

    /// Takes a request for the engine; a transaction comes with the shapes of its commands.
    pub(super) fn submit_with<B: Backend>(
        &mut self,
        hub: &mut Hub<B>,
        now: Moment,
        slot: u16,
        ask: Ask<'_>,
        shape: Shape,
        shapes: Vec<Shape>,
    ) {
        let group = hub.topology.slots().group_of(slot);
        let owner = hub.owner_of(group);
        let lane = Lane::of(group);
        let kind = match ask {
            Ask::Write(_) => Kind::Write,
            Ask::Read(_) | Ask::Script { is_read_only: true, .. }
                if self.readonly && owner != Owner::Here =>
            {
                Kind::StaleRead
            }
            Ask::Read(_) | Ask::Script { .. } => Kind::Read,
        };
        let is_in_turn = !matches!(ask, Ask::Script { .. }) || !hub.is_scripting(slot);
        let is_free = self.lanes[lane].takes(kind);
        let takes = kind == Kind::StaleRead || is_in_turn && is_free;
        let parks = self.lanes[lane].blocked || owner == Owner::Unknown;
        match owner {
            _ if kind == Kind::StaleRead => {}
            Owner::There(leader) if takes => {
                let text = moved(hub, slot, leader);
                return self.error(hub, text);
            }
            _ if parks && hub.is_parking_full() => {
                hub.counters().parked_rejected.add(1);
                return self.error(hub, refusal(hub, Reason::NoLeader));
            }
            _ if parks && self.has_hung_up => return self.error(hub, refusal(hub, Reason::NoLeader)),
            _ => {}
        }
        let deadline = now.after(hub.limits.park());
        let mut pending = Pending::asked(kind, self.protocol, lane as u8, slot, group, deadline);
        pending.values = ask.values();
        pending.shape = shape;
        pending.shapes = shapes;
        (pending.since, pending.command) = (now, self.command);
        self.await_values(pending.values);
        let (has_time, builds) = (hub.has_time(), ask.builds());
        let seq = self.ring.push_encoded(pending, |out| match ask {
            Ask::Write(command) if has_time => command.encode_timed(out),
            Ask::Write(command) => command.encode(out),
            Ask::Read(query) => query.encode(out),
            Ask::Script { request, .. } => out.extend_from_slice(request),
        });
        if builds > 0 {
            self.building.insert(seq, hub.building.charge(builds));
        }
        if takes && (kind == Kind::StaleRead || owner == Owner::Here) {
            return self.send(hub, seq);
        }
        self.hold(hub, lane, seq);
        if parks {
            hub.counters().parked.add(1);
        }
        if takes || is_free {
            self.block(hub, lane, now.after(LEADER_RETRY));
        }
    }

    /// The engine answered.
    pub(crate) fn on_answer<B: Backend>(
        &mut self,
        hub: &mut Hub<B>,
        now: Moment,
        seq: Seq,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        assert!(self.outstanding > 0, "an answer nobody waits for");
        self.outstanding -= 1;
        if self.closing == Closing::Gone {
            return;
        }
        let pending = self.ring.expect(seq);
        let (kind, lane, slot, group) =
            (pending.kind, usize::from(pending.lane), pending.slot, pending.group);
        match kind {
            Kind::Barrier => self.on_barrier_answer(hub, result, reply),
            Kind::StaleRead => {
                // Without a place in the group this node can only name its leader.
                let is_stranger = matches!(result, Err(Error::NotLeader { .. }));
                match if is_stranger { hub.owner_of(group) } else { Owner::Unknown } {
                    Owner::There(leader) => {
                        let text = moved(hub, slot, leader);
                        self.answer(hub, seq, false, |writer| writer.error(text));
                    }
                    _ => self.finish(hub, now, seq, result, reply),
                }
            }
            _ => {
                assert_eq!(pending.state, State::Flying, "a request is answered once");
                self.lanes[lane].in_flight -= 1;
                match result {
                    // Not to the node that the engine names: while leadership is handed over it does not lead yet.
                    Err(Error::NotLeader { .. }) => match hub.owner_of(group) {
                        Owner::There(leader) => {
                            let text = moved(hub, slot, leader);
                            self.answer(hub, seq, false, |writer| writer.error(text));
                        }
                        _ => self.came_back(lane, seq, Reason::NoLeader, now.after(LEADER_RETRY)),
                    },
                    Err(Error::Busy { why: Busy::Transferring, .. }) => {
                        self.came_back(lane, seq, Reason::NoLeader, now.after(LEADER_RETRY));
                    }
                    // Its other members may elect a leader, who makes up for it.
                    Err(Error::GroupCorrupt) => {
                        self.came_back(lane, seq, Reason::NoLeader, now.after(LEADER_RETRY));
                    }
                    // The cluster has just come to its level, and the core does not know yet.
                    Err(Error::NeedsLevel { .. }) if hub.has_time() => {
                        self.came_back(lane, seq, Reason::Busy, now.after(BUSY_RETRY_MIN));
                    }
                    Err(Error::Busy { retry_after, .. }) => {
                        let pause = retry_after.clamp(BUSY_RETRY_MIN, BUSY_RETRY_MAX);
                        self.came_back(lane, seq, Reason::Busy, now.after(pause));
                    }
                    _ => self.finish(hub, now, seq, result, reply),
                }
                if self.lanes[lane].in_flight == 0 {
                    self.queue_returned(hub, now, lane);
                    self.release(hub, now, lane);
                }
            }
        }
        self.advance(hub);
    }

    /// Looks again at a lane that waits: answers those whose time is over, sends the others if that is possible now.
    pub(crate) fn retry_lane<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, lane: usize) {
        self.lanes[lane].blocked = false;
        while self.lanes[lane].held > 0 && self.ring.expect(self.lanes[lane].head).deadline <= now {
            self.refuse_first(hub, lane);
        }
        if self.lanes[lane].held > 0 {
            let retry_at = self.lanes[lane].retry_at;
            if retry_at > now { self.block(hub, lane, retry_at) } else { self.release(hub, now, lane) }
        }
        self.advance(hub);
    }

    /// Whether the wait of a lane is over: what waited in it can be sent, or is answered, and more of the client's input is taken.
    pub(crate) fn has_waited<B: Backend>(&self, hub: &Hub<B>, now: Moment, lane: usize) -> bool {
        let lane = &self.lanes[lane];
        let head = if lane.held > 0 { self.ring.get(lane.head) } else { None };
        head.is_some_and(|head| {
            head.deadline <= now || (lane.retry_at <= now && hub.owner_of(head.group) != Owner::Unknown)
        })
    }

    /// Looks whether the client is there before something is done that has waited. If not, what waits for a leader is refused, and nothing more
    /// is taken from it until it is clear whether it is gone.
    pub(crate) fn is_there<B: Backend>(
        &mut self,
        hub: &mut Hub<B>,
        now: Moment,
        presence: impl FnOnce() -> Presence,
    ) -> bool {
        if presence() == Presence::There {
            self.seen_at = now;
            return true;
        }
        self.hang_up(hub);
        self.in_doubt = Some(now.after(DOUBT));
        false
    }

    /// The client sends nothing more: what waits for a leader or for a busy engine is refused.
    pub(crate) fn hang_up<B: Backend>(&mut self, hub: &mut Hub<B>) {
        self.has_hung_up = true;
        for lane in 0..LANES {
            if std::mem::take(&mut self.lanes[lane].blocked) {
                while self.lanes[lane].held > 0 {
                    self.refuse_first(hub, lane);
                }
            }
        }
        self.advance(hub);
    }

    /// Forgets what waits and never was appended.
    pub(crate) fn drop_held<B: Backend>(&mut self, hub: &mut Hub<B>) {
        for lane in 0..LANES {
            while self.lanes[lane].held > 0 {
                self.unhold(hub, lane);
            }
            self.lanes[lane] = Lane::default();
        }
    }

    fn send<B: Backend>(&mut self, hub: &mut Hub<B>, seq: Seq) {
        let token = self.token(seq);
        self.outstanding += 1;
        let pending = self.ring.expect(seq);
        pending.state = State::Flying;
        let (kind, group, lane) = (pending.kind, pending.group, usize::from(pending.lane));
        let Some(pending) = self.ring.get(seq) else { return };
        let body = self.ring.body(pending);
        match kind {
            Kind::Write => hub.backend.propose(token, group, body),
            Kind::StaleRead => {
                // It takes part in no order: its connection's writes are redirected, and it says it is stale.
                let policy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO };
                return hub.backend.read(token, group, policy, body);
            }
            _ => hub.backend.read(token, group, ReadPolicy::Linearizable, body),
        }
        let lane = &mut self.lanes[lane];
        lane.in_flight += 1;
        lane.kind = kind;
    }

    /// Sends from the queue what may be sent.
    fn release<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, index: usize) {
        let is_unseen = self.is_unseen(now);
        loop {
            let lane = self.lanes[index];
            if lane.held == 0 || lane.blocked || lane.returned > 0 {
                return;
            }
            let head = self.ring.expect(lane.head);
            if lane.in_flight > 0 && lane.kind != head.kind {
                return;
            }
            if is_unseen {
                // What was before it took long. The next tick looks for the client.
                return self.block(hub, index, now);
            }
            if head.shape == Shape::Script && hub.is_scripting(head.slot) {
                head.reason = Reason::Busy;
                return self.block(hub, index, now.after(BUSY_RETRY_MIN));
            }
            match hub.owner_of(head.group) {
                Owner::Here => {
                    let seq = self.unhold(hub, index);
                    self.send(hub, seq);
                }
                Owner::There(leader) => {
                    let text = moved(hub, head.slot, leader);
                    let seq = self.unhold(hub, index);
                    self.answer(hub, seq, false, |writer| writer.error(text));
                }
                Owner::Unknown if self.has_hung_up => self.refuse_first(hub, index),
                Owner::Unknown => {
                    head.reason = Reason::NoLeader;
                    return self.block(hub, index, now.after(LEADER_RETRY));
                }
            }
        }
    }

    fn came_back(&mut self, lane: usize, seq: Seq, reason: Reason, retry_at: Moment) {
        let pending = self.ring.expect(seq);
        pending.state = State::Returned;
        pending.reason = reason;
        let lane = &mut self.lanes[lane];
        lane.returned += 1;
        lane.retry_at = lane.retry_at.max(retry_at);
    }

    /// All of a lane are back: what was not appended goes to the front of the queue in its order, except where something
    /// behind it in its group was taken.
    fn queue_returned<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, index: usize) {
        if self.lanes[index].returned == 0 {
            return;
        }
        hub.counters().parked.add(u64::from(self.lanes[index].returned));
        self.lanes[index].returned = 0;
        let mut taken = std::mem::take(&mut hub.scratch);
        let mut back = Vec::new();
        for (seq, pending) in self.ring.newest_first() {
            if usize::from(pending.lane) != index || !matches!(pending.kind, Kind::Write | Kind::Read) {
                continue;
            }
            match pending.state {
                State::Done(true) if !taken.contains(&pending.group) => taken.push(pending.group),
                State::Returned => back.push((seq, taken.contains(&pending.group))),
                _ => {}
            }
        }
        taken.clear();
        hub.scratch = taken;
        let busy_deadline = now.after(hub.limits.busy());
        for (seq, overtaken) in back {
            let pending = self.ring.expect(seq);
            let reason = pending.reason;
            if overtaken || self.has_hung_up {
                let text = refusal(hub, reason);
                self.answer(hub, seq, false, |writer| writer.error(text));
                continue;
            }
            if reason == Reason::Busy {
                pending.deadline = pending.deadline.min(busy_deadline);
            }
            self.hold_first(hub, index, seq);
        }
        if self.lanes[index].held > 0 {
            let retry_at = self.lanes[index].retry_at.max(now);
            self.block(hub, index, retry_at);
        }
    }

    /// Ends a request with what the engine said.
    fn finish<B: Backend>(
        &mut self,
        hub: &mut Hub<B>,
        now: Moment,
        seq: Seq,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        match result {
            Ok(_) => {
                self.note_latency(hub, now, seq);
                let pending = self.ring.expect(seq);
                let (values, shape) = (pending.values, pending.shape);
                if matches!(shape, Shape::Script | Shape::ScriptWrites) {
                    return self.on_script(hub, now, seq, reply);
                }
                let shapes = std::mem::take(&mut pending.shapes);
                self.on_values(values, reply.len());
                if shape == Shape::Watch {
                    self.on_versions(reply);
                }
                match shape {
                    Shape::Transaction => {
                        self.answer(hub, seq, true, |writer| write_all(writer, &shapes, reply));
                    }
                    _ => self.answer(hub, seq, true, |writer| shape.write(writer, reply)),
                }
            }
            Err(error) => {
                let text = error_text(hub, &error);
                let executed = matches!(error, Error::Indeterminate | Error::Timeout);
                self.answer(hub, seq, executed, |writer| writer.error(text));
            }
        }
    }

    fn note_latency<B: Backend>(&mut self, hub: &Hub<B>, now: Moment, seq: Seq) {
        let Some(pending) = self.ring.get(seq) else { return };
        let took = now.since(pending.since);
        hub.counters().latencies(pending.kind).record(took);
        if took > SLOW {
            hub.shared.slow.add(&self.known, took, pending.command, self.ring.body(pending));
        }
    }

    fn block<B: Backend>(&mut self, hub: &mut Hub<B>, index: usize, retry_at: Moment) {
        let lane = &mut self.lanes[index];
        lane.blocked = true;
        lane.retry_at = retry_at;
        hub.blocked.push(BlockedLane { key: self.key, client: self.client, lane: index as u8 });
    }

    /// The newest request has something else to ask.
    pub(super) fn hold_again<B: Backend>(&mut self, hub: &mut Hub<B>, seq: Seq) {
        let pending = self.ring.expect(seq);
        pending.state = State::Held;
        let lane = usize::from(pending.lane);
        self.hold(hub, lane, seq);
    }

    fn hold<B: Backend>(&mut self, hub: &mut Hub<B>, index: usize, seq: Seq) {
        let lane = &mut self.lanes[index];
        if lane.held == 0 {
            lane.head = seq;
        } else {
            self.ring.expect(lane.tail).next = seq;
        }
        lane.tail = seq;
        lane.held += 1;
        hub.on_held(self.ring.expect(seq).bytes());
    }

    fn hold_first<B: Backend>(&mut self, hub: &mut Hub<B>, index: usize, seq: Seq) {
        let lane = &mut self.lanes[index];
        let pending = self.ring.expect(seq);
        pending.state = State::Held;
        pending.next = lane.head;
        if lane.held == 0 {
            lane.tail = seq;
        }
        lane.head = seq;
        lane.held += 1;
        hub.on_held(pending.bytes());
    }

    /// Ends the first request of the queue, which was never appended.
    fn refuse_first<B: Backend>(&mut self, hub: &mut Hub<B>, index: usize) {
        let seq = self.unhold(hub, index);
        let text = refusal(hub, self.ring.expect(seq).reason);
        self.answer(hub, seq, false, |writer| writer.error(text));
    }

    /// Takes the first request of the queue.
    fn unhold<B: Backend>(&mut self, hub: &mut Hub<B>, index: usize) -> Seq {
        let lane = &mut self.lanes[index];
        let seq = lane.head;
        let pending = self.ring.expect(seq);
        lane.head = pending.next;
        lane.held -= 1;
        hub.on_unheld(pending.bytes());
        seq
    }
}

pub(super) fn moved<B: Backend>(hub: &Hub<B>, slot: u16, leader: usize) -> String {
    hub.counters().moved.add(1);
    let node = &hub.topology.nodes()[leader];
    format!("MOVED {slot} {}:{}", node.host, node.port)
}

/// What is said to a request that waited, or could not wait, and was never appended.
fn refusal<B: Backend>(hub: &Hub<B>, reason: Reason) -> &'static str {
    match reason {
        Reason::NoLeader => {
            hub.counters().cluster_down.add(1);
            "CLUSTERDOWN Hash slot not served"
        }
        Reason::Busy => {
            hub.counters().busy.add(1);
            "BUSY the group's node is over a limit; nothing was written, try again later"
        }
    }
}

/// The engine's errors that are no redirect and not retried here.
fn error_text<B: Backend>(hub: &Hub<B>, error: &Error) -> String {
    match error {
        Error::Indeterminate | Error::Timeout => {
            hub.counters().indeterminate.add(1);
            format!("INDETERMINATE {error}")
        }
        Error::OutOfSpace { .. } => {
            hub.counters().out_of_space.add(1);
            format!("OUTOFSPACE {error}")
        }
        Error::Stopped => format!("CLUSTERDOWN {error}"),
        Error::NotLeader { .. } | Error::GroupCorrupt => refusal(hub, Reason::NoLeader).to_owned(),
        Error::Busy { .. } => refusal(hub, Reason::Busy).to_owned(),
        _ => format!("ERR {error}"),
    }
}
