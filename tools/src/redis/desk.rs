//! The front door of one core, without sockets and clocks: bytes of clients and answers of the engine in, requests to the engine and
//! bytes to clients out.

mod admission;

use logdrive::api::{Completions, Error};
use logdrive_shard::{LogIndex, Moment};

use super::admin::{Answer, Request};
use super::backend::Backend;
use super::barrier::NodeStatus;
use super::hub::{BlockedLane, Hub};
use super::request::{Parsed, Parser};
use super::ring::Seq;
use super::session::{Closing, Session};

/// Consumed input that may lie in front of what is kept before that is moved down.
const CONSUMED_SLACK: usize = 32 * 1024;

/// Whether a client is still there, as its socket tells without reading from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// As far as anybody knows.
    There,
    /// It has ended its input, which may not be read up to there. It may want its answers, or be gone.
    HungUp,
    /// It has closed the connection.
    Gone,
}

/// One connection with its input.
struct Connection {
    session: Session,
    parser: Parser,
    /// Input that is not consumed: an incomplete request, or requests the connection's bounds do not admit yet.
    kept: Vec<u8>,
    /// So much of `kept` is consumed.
    consumed: usize,
    /// Is in [`Desk::touched`].
    touched: bool,
}

/// The front door of one core.
pub(crate) struct Desk<B> {
    pub(crate) hub: Hub<B>,
    connections: Vec<Option<Box<Connection>>>,
    free: Vec<u32>,
    open: u32,
    touched: Vec<u32>,
    /// Connections whose clients may not be taking their answers.
    watched: Vec<u32>,
    /// Connections with [`Session::in_doubt`].
    doubted: Vec<u32>,
    /// Of [`Clients::kills`](super::clients::Clients::kills), those that were looked at.
    kills: u64,
}

impl<B: Backend> Desk<B> {
    pub(crate) fn new(hub: Hub<B>) -> Desk<B> {
        Desk {
            hub,
            connections: Vec::new(),
            free: Vec::new(),
            open: 0,
            touched: Vec::new(),
            watched: Vec::new(),
            doubted: Vec::new(),
            kills: 0,
        }
    }

    /// Takes a connection; `None` if there are too many.
    pub(crate) fn open(&mut self, now: Moment) -> Option<u32> {
        if self.open >= self.hub.limits.connections_max && !self.make_room(now) {
            self.refuse_client();
            return None;
        }
        self.follow_policy(now);
        let key = self.free.pop().unwrap_or_else(|| {
            self.connections.push(None);
            self.connections.len() as u32 - 1
        });
        let known = self.hub.shared.clients.connect(self.hub.shared.client_id(), now);
        let mut session = Session::new(key, known, &self.hub.limits);
        session.review_access(&mut self.hub, now);
        self.connections[key as usize] = Some(Box::new(Connection {
            session,
            parser: Parser::new(self.hub.request_limits),
            kept: Vec::new(),
            consumed: 0,
            touched: false,
        }));
        self.open += 1;
        self.hub.counters().connections.add(1);
        self.hub.counters().connections_accepted.add(1);
        self.expire_pending(now);
        Some(key)
    }

    /// Where a client is, and where it came to.
    pub(crate) fn introduce(&mut self, key: u32, from: String, to: String) {
        if let Some(connection) = self.connections[key as usize].as_deref() {
            connection.session.known.set_addresses(from, to);
        }
    }

    /// A client came to the address where this node is a replica.
    pub(crate) fn read_from_replica(&mut self, key: u32) {
        if let Some(connection) = self.connections[key as usize].as_deref_mut() {
            connection.session.readonly = true;
            connection.session.to_replica = true;
        }
    }

    /// A client was turned away.
    pub(crate) fn refuse_client(&mut self) {
        self.hub.counters().connections_rejected.add(1);
    }

    /// Bytes came from a client.
    pub(crate) fn on_input(&mut self, now: Moment, key: u32, input: &[u8]) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        connection.session.seen_at = now;
        connection.session.known.on_input(now);
        if connection.kept.is_empty() {
            let consumed = connection.process(&mut self.hub, now, input);
            if connection.session.closing == Closing::Open {
                connection.kept.extend_from_slice(&input[consumed..]);
            }
        } else {
            connection.kept.extend_from_slice(input);
            connection.process_kept(&mut self.hub, now);
        }
        self.touch(key);
    }

    /// The client sends nothing more; what it asked is still answered, unless it waits for a leader.
    pub(crate) fn on_end_of_input(&mut self, key: u32) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        connection.session.hang_up(&mut self.hub);
        if connection.session.closing == Closing::Open {
            connection.session.closing = Closing::AfterReplies;
        }
        self.touch(key);
    }

    /// The engine answered.
    pub(crate) fn on_answers(&mut self, now: Moment, answers: &Completions) {
        for (answer, reply) in answers.iter() {
            self.on_answer(now, answer.token, answer.result, reply);
        }
    }

    /// The engine answered one request.
    pub(crate) fn on_answer(
        &mut self,
        now: Moment,
        token: u64,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        let (key, seq) = ((token >> 32) as u32, token as Seq);
        let connection = self.connections[key as usize].as_deref_mut();
        let connection = connection.expect("a connection stays until the engine answered it");
        connection.session.on_answer(&mut self.hub, now, seq, result, reply);
        self.after_answer(key);
    }

    /// Connections whose requests need the node's status, which goes to [`Desk::on_status`].
    pub(crate) fn take_status_wanted(&mut self) -> Vec<(u32, Seq)> {
        std::mem::take(&mut self.hub.status_wanted)
    }

    /// The status that a connection's request needs.
    pub(crate) fn on_status(&mut self, key: u32, seq: Seq, status: &NodeStatus) {
        let connection = self.connections[key as usize].as_deref_mut();
        let connection = connection.expect("a connection stays until it has its status");
        connection.session.on_status(&mut self.hub, seq, status);
        self.after_answer(key);
    }

    /// Requests of operators, whose answers go to [`Desk::on_admin`].
    pub(crate) fn take_admin_wanted(&mut self) -> Vec<(u32, Seq, Request)> {
        std::mem::take(&mut self.hub.admin_wanted)
    }

    /// The answer to an operator's request.
    pub(crate) fn on_admin(&mut self, key: u32, seq: Seq, answer: &Answer) {
        let connection = self.connections[key as usize].as_deref_mut();
        let connection = connection.expect("a connection stays until it has its answer");
        connection.session.on_admin(&mut self.hub, seq, answer);
        self.after_answer(key);
    }

    /// Looks after the requests that wait for a leader, and the clients that take no answers. Nothing that waited is sent for a client that
    /// has hung up, however much of its input is still unread.
    pub(crate) fn on_tick(&mut self, now: Moment, presence: impl Fn(u32) -> Presence) {
        self.kill_clients();
        self.follow_policy(now);
        self.expire_pending(now);
        for BlockedLane { key, client, lane } in std::mem::take(&mut self.hub.blocked) {
            let Some(connection) = self.connections[key as usize].as_deref_mut() else { continue };
            let (session, lane) = (&mut connection.session, usize::from(lane));
            if session.client != client || session.closing == Closing::Gone {
                continue;
            }
            if session.has_waited(&self.hub, now, lane)
                && !session.is_there(&mut self.hub, now, || presence(key))
            {
                self.doubted.push(key);
            } else {
                session.retry_lane(&mut self.hub, now, lane);
            }
            self.touch(key);
        }
        for key in std::mem::take(&mut self.watched) {
            self.look_at_output(now, key);
        }
        for key in std::mem::take(&mut self.doubted) {
            self.decide_doubt(now, key, presence(key));
        }
    }

    /// A client that had hung up while its requests waited is gone, or has been silent about it for long enough.
    fn decide_doubt(&mut self, now: Moment, key: u32, presence: Presence) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        let session = &mut connection.session;
        match session.in_doubt {
            None => return,
            Some(_) if presence == Presence::Gone => session.closing = Closing::Now,
            Some(until) if until > now => return self.doubted.push(key),
            Some(_) => {
                session.in_doubt = None;
                connection.process_kept(&mut self.hub, now);
            }
        }
        self.touch(key);
    }

    /// A watched client may have taken what waited for it, or may be taking nothing.
    fn look_at_output(&mut self, now: Moment, key: u32) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        let output = &mut connection.session.output;
        output.is_watched = output.is_full(0);
        if !output.is_watched {
            return;
        }
        self.watched.push(key);
        if !output.yield_to_stall(now) {
            return;
        }
        if output.bytes().len() as u64 > self.hub.limits.unread_bytes_max {
            self.cut_off(key, "clients.unread_bytes_max");
        } else {
            connection.process_kept(&mut self.hub, now);
            self.touch(key);
        }
    }

    /// The node stops: nothing waits for a leader any more.
    pub(crate) fn hang_up_all(&mut self) {
        for key in 0..self.connections.len() as u32 {
            if let Some(connection) = self.connections[key as usize].as_deref_mut() {
                connection.session.hang_up(&mut self.hub);
                self.touch(key);
            }
        }
    }

    /// Whether any request waits for a leader or a busy engine, so that ticks should come often.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.hub.blocked.is_empty()
    }

    /// Whether anything waits for the next tick.
    pub(crate) fn needs_ticks(&self) -> bool {
        let has_kills = self.kills != self.hub.shared.clients.kills();
        self.is_waiting()
            || !self.watched.is_empty()
            || !self.doubted.is_empty()
            || has_kills
            || self.admission_needs_ticks()
    }

    /// Disconnects the clients that somebody wants gone.
    fn kill_clients(&mut self) {
        let kills = self.hub.shared.clients.kills();
        if std::mem::replace(&mut self.kills, kills) == kills {
            return;
        }
        for key in 0..self.connections.len() as u32 {
            let Some(connection) = self.connections[key as usize].as_deref_mut() else { continue };
            if connection.session.known.is_killed() && connection.session.closing == Closing::Open {
                connection.session.closing = Closing::Now;
                self.touch(key);
            }
        }
    }

    /// Connections something happened to since the last call, to be flushed.
    pub(crate) fn take_touched(&mut self, touched: &mut Vec<u32>) {
        touched.clear();
        std::mem::swap(touched, &mut self.touched);
        for &key in touched.iter() {
            if let Some(connection) = self.connections[key as usize].as_deref_mut() {
                connection.touched = false;
            }
        }
    }

    /// Bytes for a client.
    pub(crate) fn output(&self, key: u32) -> &[u8] {
        self.connections[key as usize].as_deref().map_or(&[], |c| c.session.output.bytes())
    }

    /// So many of them were sent. Requests that waited for room are taken.
    pub(crate) fn on_sent(&mut self, now: Moment, key: u32, bytes: usize) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        connection.session.output.on_sent(now, bytes, self.hub.limits.output_bytes_max);
        connection.process_kept(&mut self.hub, now);
        self.count_output(key);
    }

    /// Takes requests that waited for room, if their client is still there.
    pub(crate) fn resume(&mut self, now: Moment, key: u32, presence: impl FnOnce() -> Presence) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        let session = &mut connection.session;
        let has_waited = connection.consumed < connection.kept.len() && session.is_unseen(now);
        if has_waited && !session.is_there(&mut self.hub, now, presence) {
            self.doubted.push(key);
            return;
        }
        connection.process_kept(&mut self.hub, now);
    }

    /// Whether a client may send more.
    pub(crate) fn wants_input(&self, key: u32) -> bool {
        self.connections[key as usize].as_deref().is_some_and(|c| c.session.accepts(&self.hub))
    }

    /// Whether everything is said to a client that is to be disconnected.
    pub(crate) fn is_finished(&self, key: u32) -> bool {
        self.connections[key as usize].as_deref().is_none_or(|c| c.session.is_finished())
    }

    /// Whether a client waits for nothing, and is not in the middle of a request.
    pub(crate) fn is_idle(&self, key: u32) -> bool {
        self.connections[key as usize]
            .as_deref()
            .is_none_or(|c| c.session.is_idle() && c.consumed == c.kept.len())
    }

    /// The connection is gone.
    pub(crate) fn close(&mut self, key: u32) {
        self.forget_access(key);
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        if connection.session.closing != Closing::Gone || connection.session.outstanding == 0 {
            self.open -= 1;
            self.hub.counters().connections.sub(1);
        }
        self.hub.shared.clients.disconnect(connection.session.client);
        connection.session.abandon(&mut self.hub);
        connection.session.output.count(&mut self.hub.output_bytes);
        connection.kept = Vec::new();
        self.release(key);
    }

    /// Connections open.
    pub(crate) fn connections(&self) -> u32 {
        self.open
    }

    fn after_answer(&mut self, key: u32) {
        let is_gone =
            self.connections[key as usize].as_deref().is_some_and(|c| c.session.closing == Closing::Gone);
        if is_gone { self.release(key) } else { self.touch(key) }
    }

    /// Frees the place of a connection that is gone and that the engine owes nothing any more.
    fn release(&mut self, key: u32) {
        let place = &mut self.connections[key as usize];
        if place.as_deref().is_some_and(|connection| connection.session.outstanding == 0) {
            *place = None;
            self.free.push(key);
        }
    }

    /// Something happened to a connection: its answers are counted and sent.
    fn touch(&mut self, key: u32) {
        self.count_output(key);
        self.flush_later(key);
    }

    fn flush_later(&mut self, key: u32) {
        if let Some(connection) = self.connections[key as usize].as_deref_mut()
            && !connection.touched
        {
            connection.touched = true;
            self.touched.push(key);
        }
    }

    /// Counts the answers that wait for a client, and disconnects whoever lets too many pile up.
    fn count_output(&mut self, key: u32) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        let output = &mut connection.session.output;
        output.count(&mut self.hub.output_bytes);
        if output.is_full(0) && !std::mem::replace(&mut output.is_watched, true) {
            self.watched.push(key);
        }
        if self.hub.output_bytes > self.hub.limits.unread_bytes_sum_max {
            let most = (0..self.connections.len() as u32).max_by_key(|key| self.output(*key).len());
            self.cut_off(most.unwrap_or(key), "clients.unread_bytes_sum_max");
        }
    }

    /// Disconnects a client that does not take its answers.
    fn cut_off(&mut self, key: u32, setting: &'static str) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        let session = &mut connection.session;
        let (client, bytes) = (session.client, session.output.bytes().len());
        tracing::warn!(client, bytes, setting, "a client does not take its answers: it is disconnected");
        self.hub.counters().unread.add(1);
        session.closing = Closing::Now;
        session.output.clear();
        session.output.count(&mut self.hub.output_bytes);
        self.flush_later(key);
    }
}

impl Connection {
    /// Takes requests from `input`, which starts with a request; how many bytes were taken.
    fn process<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, input: &[u8]) -> usize {
        let mut taken = 0;
        while taken < input.len() {
            if !self.session.accepts(hub) {
                hub.counters().paused.add(1);
                break;
            }
            let rest = &input[taken..];
            let parsed = self.parser.parse(rest);
            if self.session.access.rights.is_none() {
                let (bytes, is_complete) = match parsed {
                    Ok(Parsed::Request(bytes) | Parsed::Skipped(bytes) | Parsed::Refused(bytes, _)) => {
                        (bytes, true)
                    }
                    Ok(Parsed::Incomplete) | Err(_) => (rest.len(), false),
                };
                if !self.session.charge_pending(hub, now, bytes, is_complete) {
                    return input.len();
                }
            }
            match parsed {
                Ok(Parsed::Incomplete) => break,
                Ok(Parsed::Request(bytes)) => {
                    let arguments = self.parser.arguments(rest);
                    if arguments.len() > 0 {
                        self.session.execute(hub, now, arguments);
                    }
                    taken += bytes;
                }
                Ok(Parsed::Skipped(bytes)) => taken += bytes,
                Ok(Parsed::Refused(bytes, why)) => {
                    self.session.error(hub, format!("ERR {why}; the request was not executed"));
                    taken += bytes;
                }
                Err(error) => {
                    hub.counters().protocol_errors.add(1);
                    self.session.error(hub, format!("ERR Protocol error: {error}"));
                    self.session.closing = Closing::AfterReplies;
                    return input.len();
                }
            }
        }
        taken
    }

    fn process_kept<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment) {
        if self.consumed == self.kept.len() || !self.session.accepts(hub) {
            return;
        }
        let kept = std::mem::take(&mut self.kept);
        self.consumed += self.process(hub, now, &kept[self.consumed..]);
        self.kept = kept;
        if self.consumed == self.kept.len() || self.session.closing != Closing::Open {
            self.kept = Vec::new();
            self.consumed = 0;
        } else if self.consumed > CONSUMED_SLACK && self.consumed > self.kept.len() / 2 {
            self.kept.drain(..self.consumed);
            self.consumed = 0;
        }
    }
}

#[cfg(test)]
#[path = "desk_tests.rs"]
mod tests;
