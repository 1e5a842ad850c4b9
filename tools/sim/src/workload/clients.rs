//! The client workload: plain commands, session commands that are retried until answered, and all kinds of
//! read.

use logdrive::api::{Error, ReadPolicy, Session, SessionCall};
use logdrive::core::LEVEL_WITH_TIME;
use logdrive::kv::{AnyCommand, AnyQuery, Command, Condition, Expiry, Query};
use logdrive::mesh::{Kind, SessionKind};
use logdrive_shard::{GroupId, LogIndex, NodeId};
use std::time::Duration;

use super::clock::{MILLISECOND, Nanos};
use super::dynamic::directory::Stage;
use super::dynamic::range;
use super::mesh::ANONYMOUS_CLIENT;
use super::observer::{CheckResult, Violation};
use super::ops::{Attempt, ClientOp, ClientOpKind, KeyAction, counter_of};
use super::plan::MachineKind;
use super::queue::WorldEvent;
use super::random::chance;
use super::trace::TraceEvent;
use super::world::World;

/// Keys per group. As many locks follow them: keys that are only set, with a short TTL. Members must agree on when those expire.
const KEYS: u64 = 5;
/// Longer than any run.
const LONG_MS: i64 = 1 << 40;
/// A client abandons its session after this many consecutive errors.
const SESSION_FAILURES_MAX: u32 = 50;

/// A client's session in one group.
pub(super) struct ClientSession {
    group: GroupId,
    session: Session,
    /// The index that opened it; `None` once the client has moved to a child that was cut off earlier.
    opened_at: Option<LogIndex>,
    /// The unanswered command and its operation number.
    open: Option<(SessionCall, u64)>,
    failures: u32,
}

/// A client: one operation at a time.
#[derive(Default)]
pub(super) struct SimClient {
    /// The attempt it waits for.
    pub(super) waits_for: Option<u64>,
    /// When that attempt times out.
    until: Nanos,
    /// When it acts next. Events queued for other times are stale.
    acts_at: Nanos,
    pub(super) session: Option<ClientSession>,
    /// Commands go through sessions.
    has_sessions: bool,
}

impl World {
    pub(super) fn start_clients(&mut self) {
        for client in 0..self.plan.clients {
            let has_sessions = client % 3 == 2;
            self.clients.push(SimClient { has_sessions, ..SimClient::default() });
            let pause = self.random.clients.below(100 * MILLISECOND);
            self.client_acts_later(client as usize, pause);
        }
    }

    pub(super) fn client_acts_later(&mut self, client: usize, pause: Nanos) {
        let at = self.now + pause;
        self.clients[client].acts_at = at;
        self.queue.put(at, WorldEvent::Client { client: client as u32 });
    }

    /// Submits an operation directly to the group's core, as the embedding program does. Returns the attempt
    /// number.
    pub fn ask(&mut self, kind: ClientOpKind, group: GroupId, node: NodeId) -> Result<u64, Box<Violation>> {
        self.ask_through(kind, group, node, None)
    }

    /// Like [`World::ask`], but from an anonymous client connected to a random core.
    pub fn ask_somewhere(
        &mut self,
        kind: ClientOpKind,
        group: GroupId,
        node: NodeId,
    ) -> Result<u64, Box<Violation>> {
        let door = self.connect_client(ANONYMOUS_CLIENT, node.0 as usize - 1);
        self.ask_through(kind, group, node, door)
    }

    fn ask_through(
        &mut self,
        kind: ClientOpKind,
        group: GroupId,
        node: NodeId,
        door: Option<u32>,
    ) -> Result<u64, Box<Violation>> {
        let op = self.begin_op(kind, group, ANONYMOUS_CLIENT);
        self.attempt(op, group, node, None, door)
    }

    /// The answer to an attempt; `None` until it reaches the caller.
    pub fn answer(&self, attempt: u64) -> Option<Result<LogIndex, Error>> {
        let Attempt { answer, told, .. } = self.client_history.attempts[attempt as usize];
        answer.filter(|_| told)
    }

    fn begin_op(&mut self, kind: ClientOpKind, group: GroupId, client: u32) -> u64 {
        let number = self.client_history.ops.len() as u64;
        if let Some(user) = &mut self.user {
            user.draw(kind);
        }
        let random = &mut self.random.clients;
        let has_keys = (self.plan.machine == MachineKind::Kv || self.shape.is_dynamic)
            && kind != ClientOpKind::OpenSession;
        let key = has_keys.then(|| {
            let keys = match self.shape.is_dynamic {
                // The client's map of keys may be out of date.
                true if chance(random, 3) => self.directory[group].keys.clone(),
                true => self.directory[group].owned(),
                false => 0..KEYS as u32,
            };
            let key = keys.start + random.below(keys.len() as u64) as u32;
            let action = match random.below(6) {
                _ if !kind.is_write() => KeyAction::Get,
                _ if number.is_multiple_of(5) && !self.shape.is_dynamic => {
                    return (KEYS as u32 + key, KeyAction::Set(number));
                }
                0 => KeyAction::Delete,
                1 | 2 => KeyAction::Increment(random.below(9) as i64 + 1),
                _ => KeyAction::Set(number),
            };
            (key, action)
        });
        let begun = (self.now, self.trace.number());
        self.client_history.ops.push(ClientOp {
            group,
            kind,
            client,
            key,
            begun,
            attempt: 0,
            ended: None,
            answer: None,
            reply: Vec::new(),
        });
        number
    }

    /// Hands an operation to a node, through a connection if it has one.
    fn attempt(
        &mut self,
        op: u64,
        group: GroupId,
        node: NodeId,
        call: Option<SessionCall>,
        door: Option<u32>,
    ) -> Result<u64, Box<Violation>> {
        let token = self.client_history.attempts.len() as u64;
        self.client_history.attempts.push(Attempt { op, node, answer: None, door: None, told: false });
        let what = &mut self.client_history.ops[op as usize];
        what.attempt = token;
        let (kind, key) = (what.kind, what.key);
        self.attempt_groups.push(group);
        let (at, slot) = self.request_target(node.0 as usize - 1, group);
        self.trace.record(
            self.now,
            node,
            Some(group),
            TraceEvent::Asks { attempt: token, kind: kind_name(kind) },
        );
        self.notify(|observer, world| observer.asked(world, token))?;
        let has_time = self.nodes[node.0 as usize - 1].level >= LEVEL_WITH_TIME;
        let payload = self.payload(token, kind, key, has_time);
        let kind = match (kind, call) {
            (ClientOpKind::InSession, Some(call)) => Kind::Session(SessionKind::Command(call)),
            (ClientOpKind::OpenSession, _) => Kind::Session(SessionKind::Open),
            (ClientOpKind::Propose | ClientOpKind::InSession, _) => Kind::Propose,
            (ClientOpKind::ReadLinearizable, _) => Kind::Read(ReadPolicy::Linearizable),
            (ClientOpKind::ReadLease, _) => Kind::Read(ReadPolicy::LeaderLease),
            (ClientOpKind::ReadFollower, _) => Kind::Read(ReadPolicy::Follower),
            (ClientOpKind::ReadLocal, _) => {
                Kind::Read(ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO })
            }
        };
        if let Some(door) = door {
            self.ask_at(door, token, (at, slot), kind, &payload);
        } else if let Some(port) = self.cores[at.0].live.as_ref().map(|live| live.port) {
            self.input(at, kind.event(port, token, slot, &payload));
        }
        Ok(token)
    }

    /// A command's payload, or a read's request.
    fn payload(
        &mut self,
        token: u64,
        kind: ClientOpKind,
        key: Option<(u32, KeyAction)>,
        has_time: bool,
    ) -> Vec<u8> {
        if let Some(user) = &self.user {
            let request = &user.requests[self.client_history.attempts[token as usize].op as usize];
            return request
                .as_ref()
                .map_or_else(Vec::new, |request| [&token.to_le_bytes(), &request[..]].concat());
        }
        let mut out = Vec::new();
        if kind.is_write() || (self.shape.is_dynamic && key.is_some()) {
            out.extend_from_slice(&token.to_le_bytes());
        }
        let Some((key, action)) = key else {
            if kind.is_write() {
                let padding_max = self.padding_max();
                let padding = self.random.clients.below(padding_max) as usize;
                out.resize(8 + padding, token as u8);
            }
            return out;
        };
        if self.shape.is_dynamic {
            range::encode(key, action, &mut out);
            out.resize(out.len() + self.random.clients.below(self.shape.padding) as usize, token as u8);
            return out;
        }
        let is_lock = u64::from(key) >= KEYS;
        let value = match action {
            KeyAction::Set(value) if !is_lock => value.to_string(),
            _ => String::new(),
        };
        let (value, key) = (value.as_bytes(), &key.to_le_bytes()[..]);
        let (condition, get) = (Condition::Always, false);
        let command = match action {
            KeyAction::Set(number) if has_time && is_lock => {
                AnyCommand::SetFor { key, value, condition, get, expiry: Expiry::After(1 << (number % 13)) }
            }
            // This expiry is never reached; it only has to be stored.
            KeyAction::Set(number) if has_time && number.is_multiple_of(4) => {
                AnyCommand::SetFor { key, value, condition, get, expiry: Expiry::After(LONG_MS) }
            }
            KeyAction::Set(_) => AnyCommand::Basic(Command::Set { key, value, condition, get }),
            KeyAction::Increment(by) => AnyCommand::Basic(Command::Increment { key, by }),
            KeyAction::Delete => AnyCommand::Basic(Command::Delete { keys: &[key] }),
            KeyAction::Get => {
                AnyQuery::Basic(Query::Get { key }).encode(&mut out);
                return out;
            }
        };
        if has_time {
            command.encode_timed(&mut out)
        } else {
            command.encode(&mut out)
        }
        out
    }

    // -- background clients ---------------------------------------------------------------------------------

    pub(super) fn client_acts(&mut self, at: usize) -> CheckResult {
        let client = &self.clients[at];
        if !self.clients_run || client.acts_at != self.now {
            return Ok(());
        }
        if client.waits_for.is_some() && self.now < client.until {
            return Ok(());
        }
        if let Some(attempt) = self.clients[at].waits_for.take() {
            self.on_client_timeout(attempt);
        }
        self.clients[at].session.take_if(|session| self.directory[session.group].stage == Stage::Removed);
        let group = match &self.clients[at].session {
            Some(session) => session.group,
            None => {
                let live = self.directory.live();
                live[self.random.clients.below(live.len() as u64) as usize]
            }
        };
        let node = self.choose_node(group);
        // A paused process's sockets still accept data, which it reads on resuming.
        let (responds, is_up) = (self.nodes[node].responds(self.now), self.nodes[node].is_up);
        let takes = responds || (is_up && chance(&mut self.random.clients, 3));
        if !takes {
            let pause = MILLISECOND + self.random.clients.below(20 * MILLISECOND).max(self.shape.think / 10);
            self.client_acts_later(at, pause);
            return Ok(());
        }
        let door = self.connect_client(at as u32, node);
        let node = self.nodes[node].id;
        let (op, call) = self.next_op(at, group);
        let attempt = self.attempt(op, group, node, call, door)?;
        self.clients[at].waits_for = Some(attempt);
        let patience = self.patience();
        self.clients[at].until = self.now + patience;
        self.client_acts_later(at, patience);
        Ok(())
    }

    /// Picks the leader as a random node sees it, or occasionally any node.
    fn choose_node(&mut self, group: GroupId) -> usize {
        let asked = self.random.clients.below(self.nodes.len() as u64) as usize;
        let leader = self.leader_seen_by(self.nodes[asked].id, group);
        let known = leader.is_some() && self.random.clients.below(10) > 0;
        if known { leader.0 as usize - 1 } else { asked }
    }

    fn next_op(&mut self, at: usize, group: GroupId) -> (u64, Option<SessionCall>) {
        let draw = self.random.clients.below(20);
        let client = at as u32;
        if let Some(session) = &mut self.clients[at].session {
            if let Some((call, op)) = session.open {
                return (op, Some(call));
            }
            if draw < 13
                && let Some(call) = session.session.next_call()
            {
                let op = self.begin_op(ClientOpKind::InSession, group, client);
                if let Some(session) = &mut self.clients[at].session {
                    session.open = Some((call, op));
                }
                return (op, Some(call));
            }
        } else if self.clients[at].has_sessions && draw < 6 {
            return (self.begin_op(ClientOpKind::OpenSession, group, client), None);
        }
        let kind = match draw {
            0..12 => ClientOpKind::Propose,
            12..16 => ClientOpKind::ReadLinearizable,
            16..18 => ClientOpKind::ReadLocal,
            18 => ClientOpKind::ReadFollower,
            _ if self.shape.leases_hold => ClientOpKind::ReadLease,
            _ => ClientOpKind::ReadLinearizable,
        };
        (self.begin_op(kind, group, client), None)
    }

    /// Records and checks the answer of the group's core. It may still have to cross the mesh.
    pub(super) fn core_answers(
        &mut self,
        token: u64,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) -> CheckResult {
        let number = self.client_history.attempts[token as usize].op;
        let node = self.client_history.attempts[token as usize].node;
        let (now, place) = (self.now, self.trace.number());
        let op = &mut self.client_history.ops[number as usize];
        let first = self.client_history.attempts[token as usize].answer.replace(result).is_none();
        let decided = op.answer.is_some_and(|answer| answer.is_ok());
        if !decided {
            op.answer = Some(result);
            op.ended = Some((now, place));
            op.reply.clear();
            op.reply.extend_from_slice(reply);
        }
        let (kind, group) = (op.kind, self.attempt_groups[token as usize]);
        super::observer::ensure(first, "an attempt is answered once", || {
            format!("attempt {token} was answered twice")
        })?;
        self.trace.record(self.now, node, Some(group), TraceEvent::Told { attempt: token, result });
        self.reach(match result {
            Ok(_) if kind.is_write() => "commands acknowledged",
            Ok(_) => "reads and sessions answered",
            Err(Error::Indeterminate) => "answers indeterminate",
            Err(Error::Moved { .. }) => "requests for keys that moved",
            Err(_) => "requests refused",
        });
        self.notify(|observer, world| observer.answered(world, token, reply))
    }

    /// Delivers an answer if its client is still waiting.
    pub(super) fn deliver_to_client(&mut self, token: u64, result: Result<LogIndex, Error>) {
        if self.client_waiting_for(token).is_some() {
            self.on_client_answer(token, result);
        }
    }

    fn client_waiting_for(&self, attempt: u64) -> Option<&SimClient> {
        self.clients
            .get(self.client_history.op_of(attempt).client as usize)
            .filter(|client| client.waits_for == Some(attempt))
    }

    /// Whether an attempt belongs to a session that its group must know. No run is long enough for a session to expire.
    pub(super) fn is_in_known_session(&self, attempt: u64) -> bool {
        self.client_waiting_for(attempt).and_then(|client| client.session.as_ref()?.opened_at).is_some()
    }

    fn on_client_answer(&mut self, token: u64, result: Result<LogIndex, Error>) {
        let op = self.client_history.op_of(token);
        let (group, kind, at) = (op.group, op.kind, op.client as usize);
        let client = &mut self.clients[at];
        client.waits_for = None;
        match (kind, result, &mut client.session) {
            (ClientOpKind::OpenSession, Ok(index), session) => {
                let id = counter_of(&op.reply).unwrap_or(index.0);
                *session = Some(ClientSession {
                    group,
                    session: Session::new(id),
                    opened_at: Some(index),
                    open: None,
                    failures: 0,
                });
            }
            (ClientOpKind::InSession, Ok(_), Some(session)) => {
                if let Some((call, _)) = session.open.take() {
                    session.session.answered(call);
                }
                session.failures = 0;
            }
            (ClientOpKind::InSession, Err(Error::Moved { group }), Some(session)) => {
                session.group = group;
                session.opened_at.take_if(|opened| Some(*opened) > self.directory[group].cut_at);
            }
            (ClientOpKind::InSession, Err(error), Some(session)) => {
                session.failures += 1;
                let is_lost = matches!(error, Error::UnknownSession { .. });
                if is_lost || session.failures > SESSION_FAILURES_MAX {
                    client.session = None;
                }
            }
            _ => {}
        }
        let pause = match result {
            Ok(_) => self.random.clients.below(self.shape.think),
            Err(_) => {
                2 * MILLISECOND + self.random.clients.below(20 * MILLISECOND).max(self.shape.think / 10)
            }
        };
        self.client_acts_later(at, pause);
    }

    /// Abandons the requests to a stopped node. Their outcome stays unknown.
    pub(super) fn abandon_requests_to(&mut self, node: usize) {
        let id = self.nodes[node].id;
        for client in 0..self.clients.len() {
            let waits = self.clients[client].waits_for;
            if waits.is_some_and(|attempt| self.client_history.attempts[attempt as usize].node == id) {
                self.clients[client].waits_for = None;
                let pause = self.random.clients.below(20 * MILLISECOND);
                self.client_acts_later(client, pause);
            }
        }
    }
}

fn kind_name(kind: ClientOpKind) -> &'static str {
    match kind {
        ClientOpKind::Propose => "proposes",
        ClientOpKind::InSession => "proposes in a session",
        ClientOpKind::OpenSession => "opens a session",
        ClientOpKind::ReadLinearizable => "reads",
        ClientOpKind::ReadLease => "reads under a lease",
        ClientOpKind::ReadFollower => "reads at a follower",
        ClientOpKind::ReadLocal => "reads locally",
    }
}
