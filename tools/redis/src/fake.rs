//! A test fixture: a frontend on a fake engine. The test decides when and how requests complete, and the key-value machine is
//! real.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use logdrive::api::{ApplyEntry, Busy, Error, ReadPolicy, Replies, StateMachine};
use logdrive::kv::slots::Split;
use logdrive::node::LEVEL_MAX;
use logdrive::runtime::PeerAddress;
use logdrive_catalog::Directory;
use logdrive_port::admin::status::NodeStatus;
use logdrive_port::limits::Limits;
use logdrive_port::net::socket::Presence;
use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};

use super::scripts::Machine;
use crate::backend::{Backend, Topology};
use crate::context::{CoreContext, NodeContext};
use crate::frontend::Frontend;

/// The node under test.
pub(crate) const ME: NodeId = NodeId(1);
/// The number of groups: two for each ordered queue of a connection.
pub(crate) const GROUPS: u64 = 2 * crate::connection::request_order::QUEUES as u64;

/// The group that [`Fixture::split`] creates.
pub(crate) const CHILD: GroupId = GroupId(GROUPS + 1);

/// A request submitted to the fake engine.
#[derive(Clone, Debug)]
pub(crate) struct FakeRequest {
    pub(crate) token: u64,
    pub(crate) group: GroupId,
    /// `None` for a proposal.
    pub(crate) policy: Option<ReadPolicy>,
    pub(crate) bytes: Vec<u8>,
}

#[derive(Default)]
struct FakeState {
    leaders: BTreeMap<GroupId, NodeId>,
    epoch: u64,
    asked: Vec<FakeRequest>,
    silent: BTreeSet<NodeId>,
    /// When this node stopped leading each group.
    led: BTreeMap<GroupId, Moment>,
    now: Moment,
    /// The feature level, unless it is the highest.
    level: Option<u16>,
    /// The size of the keys, once that stands for the memory in use.
    used_bytes: Option<u64>,
    /// The limit on that, and the proposals that came while it was exceeded.
    bytes_max: u64,
    came_when_full: BTreeSet<u64>,
    directory: Option<Arc<Directory>>,
    /// The publications for other nodes.
    sent: Vec<(NodeId, Vec<u8>)>,
}

/// The fake engine.
#[derive(Clone, Default)]
pub(crate) struct FakeBackend(Rc<RefCell<FakeState>>);

impl Backend for FakeBackend {
    fn leader_of(&self, group: GroupId) -> NodeId {
        self.0.borrow().leaders.get(&group).copied().unwrap_or(NodeId::NONE)
    }

    fn hears(&self, node: NodeId) -> bool {
        !self.0.borrow().silent.contains(&node)
    }

    fn led_within(&self, group: GroupId, time: Duration) -> bool {
        let state = self.0.borrow();
        self.leader_of(group) == ME || state.led.get(&group).is_some_and(|at| state.now <= at.after(time))
    }

    fn directory(&self) -> Option<Arc<Directory>> {
        self.0.borrow().directory.clone()
    }

    fn used_bytes(&self) -> Option<u64> {
        self.0.borrow().used_bytes
    }

    fn level(&self) -> u16 {
        self.0.borrow().level.unwrap_or(LEVEL_MAX)
    }

    fn leadership_epoch(&self) -> u64 {
        self.0.borrow().epoch
    }

    fn send_publication(&mut self, to: NodeId, publication: &[u8]) {
        self.0.borrow_mut().sent.push((to, publication.to_vec()));
    }

    fn propose(&mut self, token: u64, group: GroupId, payload: &[u8]) {
        let mut state = self.0.borrow_mut();
        if state.used_bytes > Some(state.bytes_max) {
            state.came_when_full.insert(token);
        }
        state.asked.push(FakeRequest { token, group, policy: None, bytes: payload.to_vec() });
    }

    fn read(&mut self, token: u64, group: GroupId, policy: ReadPolicy, request: &[u8]) {
        let asked = FakeRequest { token, group, policy: Some(policy), bytes: request.to_vec() };
        self.0.borrow_mut().asked.push(asked);
    }
}

/// A frontend, its fake engine and a clock.
pub(crate) struct Fixture {
    pub(crate) frontend: Frontend<FakeBackend>,
    fake: FakeBackend,
    /// A second core, which shares the state machine.
    other_core: Option<(Frontend<FakeBackend>, FakeBackend)>,
    machine: Machine,
    applied: u64,
    pub(crate) now: Moment,
    /// The state of clients that have hung up or disconnected.
    pub(crate) presence: BTreeMap<u32, Presence>,
    /// The size of all replies that the engine has built.
    pub(crate) built_bytes: usize,
}

pub(crate) const BUSY: Error = Error::Busy { why: Busy::CoreRequests, retry_after: Duration::from_millis(5) };
pub(crate) const NOBODY: Error = Error::NotLeader { leader: NodeId::NONE };

impl Fixture {
    /// One node of three, which leads all groups.
    pub(crate) fn new(limits: Limits) -> Fixture {
        let nodes: Vec<PeerAddress> = (1..=3)
            .map(|n| PeerAddress {
                node: NodeId(n),
                peer: format!("127.0.0.1:{}", 9000 + n),
                client: format!("127.0.0.1:{}", 7000 + n),
            })
            .collect();
        let topology = Topology::new(5, ME, &nodes, &[], GROUPS).unwrap();
        let fake = FakeBackend::default();
        let mut machine = Machine::new();
        machine.open(&(1..=GROUPS).map(GroupId).collect::<Vec<_>>());
        let mut shared = NodeContext::new(1);
        shared.limits_replies = true;
        let context = CoreContext::new(fake.clone(), topology, limits, 4_096, Arc::new(shared), 0);
        let mut fixture = Fixture {
            frontend: Frontend::new(context),
            fake,
            other_core: None,
            machine,
            applied: 0,
            now: Moment(0),
            presence: BTreeMap::new(),
            built_bytes: 0,
        };
        (1..=GROUPS).for_each(|group| fixture.lead(GroupId(group), ME));
        fixture
    }

    /// A node with two cores. All calls concern one of them; see [`Fixture::switch_core`].
    pub(crate) fn on_two_cores() -> Fixture {
        let shared = Arc::new(NodeContext::new(2));
        let [mut first, second] = [0, 1].map(|core| {
            let mut fixture = Fixture::new(Limits::default());
            let (fake, topology) = (fixture.fake.clone(), fixture.frontend.context.topology.clone());
            let context = CoreContext::new(fake, topology, Limits::default(), 4_096, shared.clone(), core);
            fixture.frontend = Frontend::new(context);
            fixture
        });
        first.other_core = Some((second.frontend, second.fake));
        first
    }

    pub(crate) fn switch_core(&mut self) {
        let (frontend, fake) = self.other_core.as_mut().unwrap();
        std::mem::swap(frontend, &mut self.frontend);
        std::mem::swap(fake, &mut self.fake);
    }

    /// Replaces a configured group's state with a snapshot from another node.
    pub(crate) fn install(&mut self, group: GroupId, source: &mut Fixture) {
        let slot = group.0 as u32 - 1;
        let (mut view, mut state) = (source.machine.freeze(slot), Vec::new());
        while !source.machine.write_view(&mut view, 1 << 20, &mut state) {}
        let mut loading = self.machine.begin_load(slot);
        self.machine.load_part(&mut loading, &state).unwrap();
        self.machine.finish_load(slot, loading).unwrap();
    }

    /// The engine executes its `n`th request, a query. Returns the token and the reply, for the test to deliver.
    pub(crate) fn run_query(&mut self, n: usize) -> (u64, Vec<u8>) {
        let (asked, mut reply) = (self.fake.0.borrow_mut().asked.remove(n), Vec::new());
        self.machine.query_at(self.time(), asked.group.0 as u32 - 1, &asked.bytes, &mut reply);
        (asked.token, reply)
    }

    pub(crate) fn lead(&mut self, group: GroupId, leader: NodeId) {
        let mut state = self.fake.0.borrow_mut();
        if state.leaders.insert(group, leader) == Some(ME) {
            state.led.insert(group, self.now);
        }
        state.epoch += 1;
    }

    /// Splits [`CHILD`] off at a slot. The frontend does not know until [`Fixture::reveal_split`].
    pub(crate) fn split(&mut self, at: u16) {
        let (slots, parent) = self.frontend.context.topology.slots().run_of(at.into());
        let argument = Split::new(slots.start as u16..slots.end as u16, at).unwrap().encode();
        let state = self.machine.split(parent.0 as u32 - 1, CHILD, &argument).unwrap();
        self.machine.add_group(GROUPS as u32, CHILD);
        let mut loading = self.machine.begin_load(GROUPS as u32);
        self.machine.load_part(&mut loading, &state).unwrap();
        self.machine.finish_load(GROUPS as u32, loading).unwrap();
        self.lead(CHILD, ME);
        self.fake.0.borrow_mut().directory = Some(Arc::default());
    }

    pub(crate) fn reveal_split(&mut self, at: u16) {
        let mut directory = Directory::default();
        let known =
            self.frontend.context.topology.slots().runs().map(|(slots, group)| (slots.start as u16, group.0));
        directory.first_slots.extend(known.chain([(at, CHILD.0)]));
        self.fake.0.borrow_mut().directory = Some(Arc::new(directory));
        self.frontend.follow_splits();
    }

    /// Undoes [`Fixture::split`] at `at`, and lets the frontend know.
    pub(crate) fn merge(&mut self, at: u16) {
        let parent = self.frontend.context.topology.slots().group_of(at - 1);
        let (mut view, mut state) = (self.machine.freeze(GROUPS as u32), Vec::new());
        while !self.machine.write_view(&mut view, 1 << 20, &mut state) {}
        self.machine.release(view);
        self.machine.merge(parent.0 as u32 - 1, CHILD, &state).unwrap();
        let mut directory = Directory::clone(&self.fake.0.borrow().directory.clone().unwrap());
        directory.first_slots.remove(&at);
        directory.merges.insert(parent.0, 1);
        self.fake.0.borrow_mut().directory = Some(Arc::new(directory));
        self.frontend.follow_splits();
    }

    /// Simulates a cluster that the first release created and that was never upgraded.
    pub(crate) fn is_old(&mut self) {
        self.set_level(1);
    }

    pub(crate) fn set_level(&mut self, level: u16) {
        self.fake.0.borrow_mut().level = Some(level);
    }

    /// Sets a memory limit, which keys count against from here on.
    pub(crate) fn limit_memory(&mut self, bytes_max: u64) {
        self.fake.0.borrow_mut().used_bytes = Some(0);
        self.fake.0.borrow_mut().bytes_max = bytes_max;
        self.frontend.context.resources.memory_bytes_max = bytes_max;
        self.frontend.context.measure_memory();
    }

    /// The engine's wall clock: the start of 2026 plus the test's elapsed time.
    fn time(&self) -> u64 {
        1_767_225_600_000 + self.now.0 / 1_000_000
    }

    /// Drops or restores contact with another node.
    pub(crate) fn hear(&mut self, node: NodeId, heard: bool) {
        let silent = &mut self.fake.0.borrow_mut().silent;
        if heard {
            silent.remove(&node)
        } else {
            silent.insert(node)
        };
    }

    /// A connected client.
    pub(crate) fn connect(&mut self) -> u32 {
        self.frontend.open(self.now).expect("there is room")
    }

    /// A client sends bytes.
    pub(crate) fn send(&mut self, key: u32, bytes: impl AsRef<[u8]>) {
        self.frontend.on_input(self.now, key, bytes.as_ref());
    }

    /// What the server does before it sends replies.
    pub(crate) fn resume(&mut self) {
        let presence = |key| self.presence.get(&key).copied().unwrap_or(Presence::Connected);
        self.frontend.serve_waiters(self.now);
        self.frontend.serve_line(self.now, presence);
        let mut touched = Vec::new();
        self.frontend.take_touched(&mut touched);
        for key in touched {
            self.frontend.resume(self.now, key, || presence(key));
        }
    }

    /// Everything sent to a client since the last call.
    pub(crate) fn received(&mut self, key: u32) -> String {
        let mut text = String::new();
        self.resume();
        self.deliver();
        while !self.frontend.output(key).is_empty() {
            let output = self.frontend.output(key);
            text.push_str(&String::from_utf8_lossy(output));
            self.frontend.on_sent(self.now, key, output.len());
        }
        text
    }

    /// Sends a line and returns the reply. The engine completes every request immediately and in order.
    pub(crate) fn ask(&mut self, key: u32, line: &str) -> String {
        self.send(key, format!("{line}\r\n"));
        self.answer_all();
        self.received(key)
    }

    /// Runs slices of publish and subscribe until there is nothing left to do. Returns their number.
    pub(crate) fn deliver(&mut self) -> usize {
        let (shared, context) = (self.frontend.context.shared.clone(), Context::from_waker(Waker::noop()));
        let mut slices = 0;
        while shared.hub.inbox(0).poll(&context).is_ready() {
            if self.frontend.deliver(self.now) {
                shared.hub.inbox(0).signal();
            }
            self.resume();
            slices += 1;
        }
        slices
    }

    /// The publications for other nodes since the last call.
    pub(crate) fn take_sent(&mut self) -> Vec<(NodeId, Vec<u8>)> {
        std::mem::take(&mut self.fake.0.borrow_mut().sent)
    }

    /// The outstanding engine requests.
    pub(crate) fn asked(&self) -> Vec<FakeRequest> {
        self.fake.0.borrow().asked.clone()
    }

    /// The engine executes and answers its `n`th request.
    pub(crate) fn answer(&mut self, n: usize) {
        let mut asked = self.fake.0.borrow_mut().asked.remove(n);
        if let Some(at) = self.machine.time_at(&asked.bytes) {
            asked.bytes[at..at + 8].copy_from_slice(&self.time().to_le_bytes());
        }
        if self.fake.0.borrow_mut().came_when_full.remove(&asked.token) && self.machine.may_grow(&asked.bytes)
        {
            let error = Error::NoRoom { node: ME, shortage: logdrive::api::Shortage::Memory };
            return self.frontend.on_answer(self.now, asked.token, Err(error), &[]);
        }
        let slot = asked.group.0 as u32 - 1;
        let moved = if asked.policy.is_some() { Machine::query_moved } else { Machine::entry_moved };
        if let Some(group) = moved(&self.machine, slot, &asked.bytes) {
            return self.frontend.on_answer(self.now, asked.token, Err(Error::Moved { group }), &[]);
        }
        let mut reply = Vec::new();
        if asked.policy.is_some() {
            self.machine.query_at(self.time(), slot, &asked.bytes, &mut reply);
        } else {
            self.applied += 1;
            let index = LogIndex(self.applied);
            let mut replies = Replies::default();
            let entry = ApplyEntry { slot, group: asked.group, index, payload: &asked.bytes };
            let before = self.machine.state_bytes(slot);
            self.machine.apply(&[entry], &mut replies);
            if let Some(used) = &mut self.fake.0.borrow_mut().used_bytes {
                *used = *used + self.machine.state_bytes(slot) - before;
            }
            reply.extend_from_slice(replies.get(0));
        }
        self.built_bytes += reply.len();
        self.frontend.on_answer(self.now, asked.token, Ok(LogIndex(self.applied)), &reply);
    }

    pub(crate) fn answer_all(&mut self) {
        while !self.asked().is_empty() {
            self.answer(0);
        }
    }

    /// Turns the queries for other nodes into requests to the engine. Returns their number.
    pub(crate) fn forward(&mut self) -> usize {
        let wanted = std::mem::take(&mut self.frontend.context.forwards_wanted);
        wanted.iter().for_each(|(token, group, query)| {
            self.fake.read(*token, *group, ReadPolicy::Linearizable, query)
        });
        wanted.len()
    }

    /// The engine refuses its `n`th request.
    pub(crate) fn fail(&mut self, n: usize, error: Error) {
        let asked = self.fake.0.borrow_mut().asked.remove(n);
        self.frontend.on_answer(self.now, asked.token, Err(error), &[]);
    }

    /// Advances the clock and ticks the frontend.
    pub(crate) fn pass(&mut self, millis: u64) {
        // A real thread must not race this clock.
        while self.frontend.is_converting() {
            std::thread::yield_now();
        }
        self.now = self.now.after(Duration::from_millis(millis));
        self.fake.0.borrow_mut().now = self.now;
        self.frontend.context.follow_time(self.now);
        let presence = |key| self.presence.get(&key).copied().unwrap_or(Presence::Connected);
        self.frontend.on_tick(self.now, presence, |_| false);
    }

    /// Completes all requests that wait for the node's status.
    pub(crate) fn reply_with_status(&mut self, status: &NodeStatus) -> usize {
        let wanted = self.frontend.take_status_wanted();
        let count = wanted.len();
        wanted.into_iter().for_each(|(key, seq)| self.frontend.on_status(key, seq, status));
        count
    }
}

/// A fixture with one connected client.
pub(crate) fn fixture() -> (Fixture, u32) {
    let mut fixture = Fixture::new(Limits::default());
    let key = fixture.connect();
    (fixture, key)
}

/// Checks the reply to each line. `~` stands for CRLF.
pub(crate) fn check(cases: &[(&str, &str)]) {
    let (mut fixture, key) = fixture();
    for (line, expected) in cases {
        assert_eq!(fixture.ask(key, line), expected.replace('~', "\r\n"), "{line}");
    }
}
