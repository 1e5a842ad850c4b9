//! The client workload: plain commands, session commands that are retried until answered, and all kinds of
//! read.

use std::collections::BTreeMap;
use std::ops::Range;

use logdrive::api::{Error, Session, SessionCall};
use logdrive::kv::{AnyCommand, AnyQuery, Command, Condition, Expiry, Query};
use logdrive::levels::POOLED_SESSIONS;
use logdrive_shard::{GroupId, LogIndex, Random};

use super::history::RequestHistory;
use super::ops::{ClientOp, ClientOpKind, counter_of};
use super::slots::{self, SlotRequests};
use super::user::UserRun;
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::directory::{CATALOG, Stage};
use crate::cluster::state::Cluster;
use crate::cluster::timeline::{Timeline, WorldEvent};
use crate::machine::keys::KeyAction;
use crate::machine::{keys, rows};
use crate::plan::inputs::{MachineKind, Plan};
use crate::plan::setup::Setup;
use crate::random::{RandomPurpose, chance, stream, within};
use crate::trace::Trace;

/// Keys per group. As many locks follow them: keys that are only set, with a short TTL. Members must agree on when those expire.
const KEYS: u64 = 5;

/// Longer than any run.
const LONG_MS: i64 = 1 << 40;

/// A client abandons its session after this many consecutive errors.
const SESSION_FAILURES_MAX: u32 = 50;

/// One value in this many is large.
const LARGE_ONE_IN: u64 = 12;

/// Maximum padding of a large value. Leaves room for a session header in the payload.
const LARGE_BYTES: u64 = 8_000;

/// The size of a value in a burst. The log counts smaller ones as ordinary.
const BURST_BYTES: Range<u64> = 5_000..7_900;

/// A client's session in one group.
struct ClientSession {
    group: GroupId,
    session: Session,
    /// The index from which its group knows it; `None` once the client has moved to a child that was cut off earlier.
    opened_at: Option<LogIndex>,
    /// The unanswered command and its operation number.
    open: Option<(SessionCall, u64)>,
    failures: u32,
}

/// A client: one operation at a time.
#[derive(Default)]
struct BackgroundClient {
    /// The attempt it waits for.
    waits_for: Option<u64>,
    /// When that attempt times out.
    until: Nanos,
    /// When it acts next. Events queued for other times are stale.
    acts_at: Nanos,
    session: Option<ClientSession>,
    /// Its latest session may have been opened below the feature level from which sessions survive a merge.
    has_old_session: bool,
    /// Commands go through sessions.
    has_sessions: bool,
    /// A user's operation whose data has moved, and the group to repeat it in.
    moved: Option<(u64, GroupId)>,
}

/// The background clients.
pub(crate) struct Clients {
    all: Vec<BackgroundClient>,
    are_running: bool,
    random: Random,
    user: Option<UserRun>,
    /// Set if the groups hold hash slots.
    slots: Option<SlotRequests>,
    /// The requests of the catalog and the range client, by operation number.
    verbatim: BTreeMap<u64, Vec<u8>>,
    /// The writes that begin now are large.
    pub(crate) is_bursting: bool,
}

impl Clients {
    pub(crate) fn new(plan: &Plan, user: Option<UserRun>) -> Clients {
        let (random, slots) = (
            stream(plan.seed, RandomPurpose::Clients, 0),
            plan.has_slots().then(|| SlotRequests::new(plan.seed)),
        );
        Clients {
            all: Vec::new(),
            are_running: true,
            random,
            user,
            slots,
            verbatim: BTreeMap::new(),
            is_bursting: false,
        }
    }

    /// The command or query of an operation, if only the replay can tell its result.
    pub(crate) fn request_of(&self, op: u64) -> Option<&[u8]> {
        match &self.user {
            Some(user) => user.requests[op as usize].as_deref(),
            None => self.slots.as_ref()?.drawn.get(&op).map(Vec::as_slice),
        }
    }

    /// Set if the machine and the workload are a user's.
    pub(crate) fn user(&self) -> Option<&UserRun> {
        self.user.as_ref()
    }

    pub(crate) fn start(&mut self, setup: &Setup, timeline: &mut Timeline) {
        for client in 0..setup.plan.clients {
            let has_sessions = client % 3 == 2;
            self.all.push(BackgroundClient { has_sessions, ..BackgroundClient::default() });
            let pause = self.random.below(100 * MILLISECOND);
            self.act_later(timeline, client as usize, pause);
        }
    }

    /// Stops new client requests. Those in flight still complete.
    pub(crate) fn stop(&mut self) {
        self.are_running = false;
    }

    /// Lets all clients send requests again.
    pub(crate) fn resume(&mut self, timeline: &mut Timeline) {
        self.are_running = true;
        for client in 0..self.all.len() {
            let pause = self.random.below(100 * MILLISECOND);
            self.act_later(timeline, client, pause);
        }
    }

    fn act_later(&mut self, timeline: &mut Timeline, client: usize, pause: Nanos) {
        let at = timeline.now() + pause;
        self.all[client].acts_at = at;
        timeline.put(at, WorldEvent::Client { client: client as u32 });
    }

    /// Whether a client's pause or timeout ends now.
    pub(crate) fn is_due(&self, now: Nanos, at: usize) -> bool {
        let client = &self.all[at];
        self.are_running && client.acts_at == now && (client.waits_for.is_none() || now >= client.until)
    }

    /// Makes a client stop waiting. Returns the attempt that it waited for.
    pub(crate) fn give_up(&mut self, at: usize) -> Option<u64> {
        self.all[at].waits_for.take()
    }

    /// Picks the group and the node of a client's next request. If that node takes none, the client tries again later.
    pub(crate) fn choose_target(
        &mut self,
        setup: &Setup,
        timeline: &mut Timeline,
        cluster: &Cluster,
        at: usize,
    ) -> Option<(GroupId, usize)> {
        self.all[at].session.take_if(|session| {
            let record = &cluster.directory[session.group];
            record.stage == Stage::Removed && record.successor.is_none()
        });
        let group = match (self.all[at].moved, &self.all[at].session) {
            (Some((_, group)), _) => group,
            (None, Some(session)) => session.group,
            _ if self.user.is_some() => GroupId(1 + self.random.below(setup.plan.groups.into())),
            _ => cluster.directory.choose(&mut self.random, usize::MAX),
        };
        let node = self.choose_node(cluster, group);
        // A paused process's sockets still accept data, which it reads on resuming.
        let (responds, is_up) = (cluster.nodes[node].responds(timeline.now()), cluster.nodes[node].is_up);
        let takes = responds || (is_up && chance(&mut self.random, 3));
        if !takes {
            let pause = MILLISECOND + self.random.below(20 * MILLISECOND).max(setup.shape.think / 10);
            self.act_later(timeline, at, pause);
            return None;
        }
        Some((group, node))
    }

    /// Picks the leader as a random node sees it, or occasionally any node.
    fn choose_node(&mut self, cluster: &Cluster, group: GroupId) -> usize {
        let asked = self.random.below(cluster.nodes.len() as u64) as usize;
        let leader = cluster.leader_seen_by(cluster.nodes[asked].id, group);
        let known = leader.is_some() && self.random.below(10) > 0;
        if known { leader.0 as usize - 1 } else { asked }
    }

    /// Makes a client wait for an attempt's answer, for at most `patience`.
    pub(crate) fn await_answer(&mut self, timeline: &mut Timeline, at: usize, attempt: u64, patience: Nanos) {
        self.all[at].waits_for = Some(attempt);
        self.all[at].until = timeline.now() + patience;
        self.act_later(timeline, at, patience);
    }

    /// A command's payload, or a read's request.
    pub(crate) fn payload(
        &mut self,
        setup: &Setup,
        history: &RequestHistory,
        token: u64,
        kind: ClientOpKind,
        key: Option<(u32, KeyAction)>,
        has_time: bool,
    ) -> Vec<u8> {
        let op = history.client_history().attempts[token as usize].op;
        let request = self.request_of(op).or(self.verbatim.get(&op).map(Vec::as_slice));
        if request.is_some() || self.user.is_some() {
            return request.map_or_else(Vec::new, |request| [&token.to_le_bytes(), request].concat());
        }
        let mut out = Vec::new();
        if kind.is_write() || (setup.shape.is_dynamic && key.is_some()) {
            out.extend_from_slice(&token.to_le_bytes());
        }
        let Some((key, action)) = key else {
            if kind.is_write() {
                out.resize(8 + self.padding(setup), token as u8);
            }
            return out;
        };
        if setup.shape.has_ranges() {
            rows::encode(op, key, action, &mut out);
            if !setup.shape.has_rows {
                out.resize(out.len().max(self.padding(setup)), token as u8);
            }
            return out;
        }
        let is_lock = u64::from(key) >= KEYS && !setup.shape.has_slots;
        let value = match action {
            KeyAction::Set(value) if !is_lock => value.to_string(),
            _ if self.is_bursting => "x".repeat(self.padding(setup)),
            _ => String::new(),
        };
        let key =
            if setup.shape.has_slots { slots::name(key, "").into_bytes() } else { key.to_le_bytes().into() };
        let (value, key) = (value.as_bytes(), &key[..]);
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

    /// The padding of the next value.
    fn padding(&mut self, setup: &Setup) -> usize {
        if self.is_bursting {
            return within(&mut self.random, BURST_BYTES) as usize;
        }
        let is_large = setup.shape.is_heavy && chance(&mut self.random, LARGE_ONE_IN);
        self.random.below(if is_large { LARGE_BYTES } else { setup.shape.padding }) as usize
    }

    /// Delivers an answer if its client is still waiting.
    pub(super) fn deliver_to_client(
        &mut self,
        setup: &Setup,
        timeline: &mut Timeline,
        cluster: &Cluster,
        history: &RequestHistory,
        token: u64,
        result: Result<LogIndex, Error>,
    ) {
        if self.client_waiting_for(history, token).is_none() {
            return;
        }
        let op = history.client_history().op_of(token);
        let (group, kind, at) = (op.group, op.kind, op.client as usize);
        let client = &mut self.all[at];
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
                if self.user.is_some() {
                    session.group = cluster.directory[session.group].root;
                }
            }
            (ClientOpKind::InSession, Err(Error::Moved { group }), Some(session)) => {
                let (from, to) = (&cluster.directory[session.group], &cluster.directory[group]);
                let is_inherited =
                    |opened: &LogIndex| to.parent == Some(session.group) && Some(*opened) <= to.cut_at;
                session.opened_at = match from.successor.filter(|(left, _)| *left == group) {
                    Some((_, absorbed_at)) => session.opened_at.map(|_| absorbed_at),
                    None => session.opened_at.filter(is_inherited),
                };
                session.group = group;
                if from.root != to.root {
                    // The key of its command has ended.
                    session.open = None;
                }
            }
            (ClientOpKind::InSession, Err(error), Some(session)) => {
                session.failures += 1;
                let is_lost = matches!(error, Error::UnknownSession { .. });
                if is_lost || session.failures > SESSION_FAILURES_MAX {
                    client.session = None;
                }
            }
            (_, Err(Error::Moved { group }), _) if self.user.is_some() => {
                client.moved = Some((history.client_history().attempts[token as usize].op, group));
            }
            _ => {}
        }
        let pause = match result {
            Ok(_) => self.random.below(setup.shape.think),
            Err(_) => 2 * MILLISECOND + self.random.below(20 * MILLISECOND).max(setup.shape.think / 10),
        };
        self.act_later(timeline, at, pause);
    }

    fn client_waiting_for(&self, history: &RequestHistory, attempt: u64) -> Option<&BackgroundClient> {
        self.all
            .get(history.client_history().op_of(attempt).client as usize)
            .filter(|client| client.waits_for == Some(attempt))
    }

    /// The index that opened an attempt's session, if its group must know it. No run is long enough for a session to expire.
    pub(crate) fn session_opened_at(&self, history: &RequestHistory, attempt: u64) -> Option<LogIndex> {
        self.client_waiting_for(history, attempt)?.session.as_ref()?.opened_at
    }

    /// Whether an attempt's session is too old to survive a merge.
    pub(crate) fn is_in_old_session(&self, history: &RequestHistory, attempt: u64) -> bool {
        self.client_waiting_for(history, attempt).is_some_and(|client| client.has_old_session)
    }

    /// Abandons the requests to a stopped node. Their outcome stays unknown.
    pub(crate) fn abandon_requests_to(
        &mut self,
        timeline: &mut Timeline,
        cluster: &Cluster,
        history: &RequestHistory,
        node: usize,
    ) {
        let id = cluster.nodes[node].id;
        for client in 0..self.all.len() {
            let waits = self.all[client].waits_for;
            if waits.is_some_and(|attempt| history.client_history().attempts[attempt as usize].node == id) {
                self.all[client].waits_for = None;
                let pause = self.random.below(20 * MILLISECOND);
                self.act_later(timeline, client, pause);
            }
        }
    }
}

/// Draws the operations of clients, and enters them in the history.
pub(crate) struct Requests<'a> {
    pub(crate) setup: &'a Setup,
    pub(crate) now: Nanos,
    pub(crate) cluster: &'a Cluster,
    pub(crate) clients: &'a mut Clients,
    pub(crate) history: &'a mut RequestHistory,
    pub(crate) trace: &'a Trace,
}

impl Requests<'_> {
    pub(crate) fn begin_op(&mut self, kind: ClientOpKind, group: GroupId, client: u32) -> u64 {
        self.begin_op_on(kind, group, client, None)
    }

    /// Begins an operation. If groups split, it is on one of `keys`, or else on one that the group has had.
    pub(crate) fn begin_op_on(
        &mut self,
        kind: ClientOpKind,
        group: GroupId,
        client: u32,
        keys: Option<Range<u32>>,
    ) -> u64 {
        let number = self.history.client_history().ops.len() as u64;
        if let Some(user) = &mut self.clients.user {
            user.draw(kind, client as usize >= self.clients.all.len());
        }
        let (random, is_bursting) = (&mut self.clients.random, self.clients.is_bursting);
        let has_keys = (self.setup.plan.machine == MachineKind::Kv || self.setup.shape.is_dynamic)
            && kind != ClientOpKind::OpenSession
            && self.clients.user.is_none()
            && group != CATALOG;
        let key = has_keys.then(|| {
            let keys = match (self.setup.shape.is_dynamic, keys) {
                (true, Some(keys)) => keys,
                // A recovery may have undone a merge.
                (true, None)
                    if self.cluster.disaster.has_struck
                        && !self.cluster.directory[group].joins.is_empty() =>
                {
                    // Only in the family of group 1 do all ranges pass on lower keys.
                    let record = &self.cluster.directory[group];
                    let is_first = self.setup.shape.has_ranges() && record.root == GroupId(1);
                    (if is_first || self.setup.plan.merges_freely() { 0 } else { record.keys.start })
                        ..keys::KEYS as u32
                }
                // The client's map of keys may be out of date.
                (true, None) if chance(random, 3) => self.cluster.directory[group].keys.clone(),
                (true, None) => self.cluster.directory[group].owned(),
                (false, _) => 0..KEYS as u32,
            };
            let key = keys.start + random.below(keys.len() as u64) as u32;
            let action = match random.below(6) {
                _ if !kind.is_write() => KeyAction::Get,
                _ if (number.is_multiple_of(5) || is_bursting) && !self.setup.shape.is_dynamic => {
                    return (KEYS as u32 + key, KeyAction::Set(number));
                }
                0 => KeyAction::Delete,
                1 | 2 => KeyAction::Increment(random.below(9) as i64 + 1),
                _ => KeyAction::Set(number),
            };
            (key, action)
        });
        if let Some((slots, (key, _))) = self.clients.slots.as_mut().zip(key) {
            match is_bursting {
                true => slots.draw_large(number, key, BURST_BYTES),
                false => slots.draw(number, key, kind.is_write(), self.cluster.lowest_level()),
            }
        }
        self.add_op(kind, group, client, key)
    }

    /// Begins an operation that is about no key, and whose request goes to the machine as it is.
    pub(crate) fn begin_verbatim(
        &mut self,
        kind: ClientOpKind,
        group: GroupId,
        client: u32,
        request: &[u8],
    ) -> u64 {
        let op = self.add_op(kind, group, client, None);
        self.clients.verbatim.insert(op, request.to_vec());
        op
    }

    fn add_op(
        &mut self,
        kind: ClientOpKind,
        group: GroupId,
        client: u32,
        key: Option<(u32, KeyAction)>,
    ) -> u64 {
        let (number, begun) =
            (self.history.client_history().ops.len() as u64, (self.now, self.trace.number()));
        self.history.add_op(ClientOp {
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

    /// Begins an operation. If the machine is a user's, this is its command or query.
    pub(crate) fn begin_op_with(
        &mut self,
        kind: ClientOpKind,
        group: GroupId,
        client: u32,
        request: Option<Vec<u8>>,
    ) -> u64 {
        let op = self.begin_op(kind, group, client);
        if let Some(user) = &mut self.clients.user {
            user.requests[op as usize] = request;
        }
        op
    }

    pub(crate) fn next_op(&mut self, at: usize, group: GroupId) -> (u64, Option<SessionCall>) {
        if let Some(((op, _), user)) = self.clients.all[at].moved.take().zip(self.clients.user.as_ref()) {
            let (kind, request) =
                (self.history.client_history().ops[op as usize].kind, user.requests[op as usize].clone());
            return (self.begin_op_with(kind, group, at as u32, request), None);
        }
        let draw = self.clients.random.below(20);
        let client = at as u32;
        if let Some(session) = &mut self.clients.all[at].session {
            if let Some((call, op)) = session.open {
                return (op, Some(call));
            }
            if draw < 13
                && let Some(call) = session.session.next_call()
            {
                let op = self.begin_op(ClientOpKind::InSession, group, client);
                if let Some(session) = &mut self.clients.all[at].session {
                    session.open = Some((call, op));
                }
                return (op, Some(call));
            }
        } else if self.clients.all[at].has_sessions && draw < 6 {
            self.clients.all[at].has_old_session = self.cluster.lowest_level() < POOLED_SESSIONS;
            return (self.begin_op(ClientOpKind::OpenSession, group, client), None);
        }
        let kind = match draw {
            0..12 => ClientOpKind::Propose,
            12..16 => ClientOpKind::ReadLinearizable,
            16..18 => ClientOpKind::ReadLocal,
            18 => ClientOpKind::ReadFollower,
            _ if self.setup.shape.leases_hold => ClientOpKind::ReadLease,
            _ => ClientOpKind::ReadLinearizable,
        };
        (self.begin_op(kind, group, client), None)
    }
}
