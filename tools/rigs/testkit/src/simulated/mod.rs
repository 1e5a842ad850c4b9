//! A small cluster of [`Core`]s in one thread: simulated disks, a network of delayed frames, a clock that jumps to the next
//! event. The same calls give the same run.

pub mod counting_machine;
pub mod groups;
mod journal;
mod members;
mod network;
mod on_disk;
mod requests;
mod scenes;
mod setup;
pub mod store;
mod test_core;
pub mod transport;
mod turns;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::{Error, ReadPolicy};
use logdrive::core::{
    Core, CoreId, CoreOptions, DiskStore, Disks, ErasedDisk, ErasedMachine, Event, Fatal, GroupSetup, PortId,
    Slot,
};
use logdrive_shard::{GroupId, LogIndex, Moment, NodeId, SessionOp};
use logdrive_wal::{SimDevice, SimDisk, SimOptions};

pub use journal::Journal;
pub use setup::Setup;
use store::{SimStore, SimWorkers};
pub use test_core::{Simulated, TestCore};

/// A recorded answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    pub result: Result<LogIndex, Error>,
    pub reply: Vec<u8>,
}

/// A node. Only its disks remain while it is down.
pub struct Node {
    pub core: Option<TestCore>,
    pub device: SimDevice,
    /// The disk of its snapshots.
    pub snapshots: SimDevice,
    pub store: SimStore,
    /// Makes the machine on disk for each start, instead of the counters in `store`.
    pub machine: Option<Box<dyn Fn() -> DiskStore>>,
    pub workers: Option<SimWorkers>,
    pub boot: u64,
    pub port: PortId,
    /// By token.
    pub answers: BTreeMap<u64, Answer>,
    pub fatal: Option<Fatal>,
    /// The progress reports from the last start.
    pub told: Vec<(u64, u64)>,
    disk_due: Option<u64>,
    snapshot_due: Option<u64>,
    dirty: bool,
    pub timed: Option<Timed>,
}

impl Node {
    /// Begins a start. With [`Node::run`], it lets a test open a core with a state machine of its own.
    pub fn open_disks(&mut self) -> Disks<ErasedDisk> {
        assert!(self.core.is_none(), "the node runs already");
        self.boot += 1;
        let open = |device: &SimDevice| ErasedDisk::new(device.open().expect("the disk opens"));
        Disks { log: open(&self.device), snapshots: open(&self.snapshots) }
    }

    /// The disk of its snapshots, or that of its log.
    pub fn disk(&self, of_snapshots: bool) -> &SimDevice {
        if of_snapshots { &self.snapshots } else { &self.device }
    }

    /// Completes a start.
    pub fn run(&mut self, mut core: TestCore) {
        self.port = core.add_port();
        self.core = Some(core);
        self.dirty = true;
    }
}

/// The recorded snapshot slices, and the clock that times them.
pub struct Timed {
    clock: Rc<Cell<u64>>,
    pub slices: Vec<Slice>,
    is_busy: bool,
    /// What a turn costs for each entry that it applies, and when the work so far is over.
    entry_nanos: u64,
    busy_until: u64,
}

/// A slice's start, its duration, and the number of frames sent in the preceding turn.
#[derive(Clone, Copy, Debug)]
pub struct Slice {
    pub at: u64,
    pub took: u64,
    pub frames: usize,
}

struct Packet {
    from: u32,
    connection: u64,
    bytes: Vec<u8>,
}

/// The cluster.
pub struct Cluster {
    pub setup: Setup,
    pub now: u64,
    pub nodes: Vec<Node>,
    /// In flight, by direction; each direction delivers in order.
    wires: BTreeMap<(u32, u32), VecDeque<(u64, Packet)>>,
    delay: BTreeMap<(u32, u32), Duration>,
    held: BTreeSet<(u32, u32)>,
    connections: BTreeMap<(u32, u32), u64>,
    next_connection: u64,
    /// The token of the latest request.
    pub last_token: u64,
    /// Directions whose frames stay with the sender: its socket is full.
    pub stuffed: BTreeSet<(u32, u32)>,
    /// Drops, replaces or duplicates frames as they are sent.
    pub tamper: Option<Tamper>,
    /// The nodes that have a wall clock, and how many milliseconds it is ahead.
    pub clocks: BTreeMap<u32, i64>,
}

/// The initial wall-clock time, in milliseconds since 1970.
pub const BEGINNING: u64 = 1_767_225_600_000;

/// Gets the time, the direction and the frame.
pub type Tamper = Box<dyn FnMut(u64, (u32, u32), Vec<u8>) -> Vec<Vec<u8>>>;

pub const MS: u64 = 1_000_000;

pub fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

impl Cluster {
    /// All nodes started and connected.
    pub fn new(setup: Setup) -> Cluster {
        let mut cluster = Cluster::stopped(setup);
        for node in 1..=cluster.setup.nodes {
            cluster.start(node);
        }
        cluster
    }

    /// No node is started.
    pub fn stopped(setup: Setup) -> Cluster {
        let device = |node: u32| {
            let seed = setup.seed * 1000 + u64::from(node);
            SimDisk::new(SimOptions { seed, capacity_bytes: setup.disk_bytes }).device()
        };
        let nodes = (1..=setup.nodes).map(|node| Node {
            core: None,
            device: device(node),
            snapshots: device(500 + node),
            store: SimStore::default(),
            machine: None,
            workers: None,
            boot: 0,
            port: PortId(0),
            answers: BTreeMap::new(),
            fatal: None,
            told: Vec::new(),
            disk_due: None,
            snapshot_due: None,
            dirty: false,
            timed: None,
        });
        let nodes = nodes.collect();
        Cluster {
            now: 1_000 * MS,
            nodes,
            wires: BTreeMap::new(),
            delay: BTreeMap::new(),
            held: BTreeSet::new(),
            connections: BTreeMap::new(),
            next_connection: 1,
            last_token: 1,
            stuffed: BTreeSet::new(),
            tamper: None,
            clocks: BTreeMap::new(),
            setup,
        }
    }

    pub fn node(&mut self, node: u32) -> &mut Node {
        &mut self.nodes[node as usize - 1]
    }

    pub fn core(&mut self, node: u32) -> &mut TestCore {
        self.node(node).core.as_mut().unwrap_or_else(|| panic!("node {node} is down"))
    }

    pub fn is_up(&self, node: u32) -> bool {
        self.nodes[node as usize - 1].core.is_some()
    }

    pub fn running(&self) -> Vec<u32> {
        (1..=self.setup.nodes).filter(|&node| self.is_up(node)).collect()
    }

    /// Starts a node from its disks and connects it to all running nodes.
    pub fn start(&mut self, node: u32) {
        self.start_alone(node);
        self.connect_to_all(node);
    }

    pub fn connect_to_all(&mut self, node: u32) {
        for other in self.running() {
            if other != node {
                self.connect(node, other);
            }
        }
    }

    /// The options for a node's next start.
    pub fn core_options(&self, node: u32) -> CoreOptions {
        let founders = if self.setup.founders == 0 { self.setup.nodes } else { self.setup.founders };
        let voters: Vec<NodeId> = (1..=founders).filter(|_| node <= founders).map(NodeId).collect();
        let preferred = |group: u64| match self.setup.preferred && node <= founders {
            true => NodeId(((group + self.setup.turn) % u64::from(founders)) as u32 + 1),
            false => NodeId::NONE,
        };
        let groups = (1..=self.setup.groups).map(|group| GroupSetup {
            id: GroupId(group),
            founders: voters.clone(),
            preferred_leader: preferred(group),
        });
        CoreOptions {
            node: NodeId(node),
            core: CoreId(0),
            cluster: 7,
            boot: self.nodes[node as usize - 1].boot + 1,
            seed: self.setup.seed * 77 + u64::from(node) + self.now,
            groups: groups.collect(),
            settings: self.setup.settings.clone(),
        }
    }

    /// Starts a node without connecting it.
    pub fn start_alone(&mut self, node: u32) {
        let (options, refuses) = (self.core_options(node), self.setup.refuses);
        let (is_dynamic, on_disk) = (self.setup.is_dynamic, self.setup.on_disk.clone());
        let (latency, level, auto_timing) =
            (self.setup.disk_latency.clone(), self.setup.level, self.setup.auto_timing);
        let (now, panics_at, keeps) = (self.now, self.setup.panics_at, self.setup.keeps);
        let (nodes, tombstones_kept) = (self.setup.nodes, self.setup.tombstones_kept);
        let identity = (node, self.setup.digest_scheme);
        let this = self.node(node);
        this.store.state().identity = identity;
        let disks = this.open_disks();
        this.told.clear();
        let mut tell = |done, total| this.told.push((done, total));
        let panics_at = panics_at.map(<[u8]>::to_vec);
        let make = Box::new(move || {
            ErasedMachine::new(Journal {
                refuses: refuses.into(),
                panics_at: panics_at.clone(),
                keeps,
                is_dynamic,
                identity,
                ..Journal::default()
            })
        });
        this.workers = on_disk.map(|settings| SimWorkers::new(this.store.clone(), settings, options.seed));
        if let Some((workers, machine)) = this.workers.as_mut().zip(this.machine.as_ref()) {
            workers.store = machine();
        }
        let core = match this.workers.as_ref().map(|workers| workers.store.clone()) {
            Some(store) => Core::open_on_disk(Moment(now), options, disks, store, Journal::around, &mut tell),
            None => Core::open_with(Moment(now), options, disks, make, &mut tell),
        };
        let mut core = core.unwrap_or_else(|error| panic!("node {node} does not open: {error}"));
        core.set_level(level);
        if let Some(groups) = tombstones_kept {
            core.set_nodes((1..=nodes).map(NodeId).collect());
            core.retain_tombstones(groups, 0);
        }
        if auto_timing {
            core.set_auto_timing(None);
        }
        core.log_disk().advance(now);
        core.log_disk().set_latency(latency.clone());
        core.snapshots_disk().advance(now);
        core.snapshots_disk().set_latency(latency);
        this.run(core);
    }

    /// `kill -9`: the process is gone, its connections break.
    pub fn kill(&mut self, node: u32) {
        drop(self.node(node).core.take());
        self.node(node).timed = None;
        for other in 1..=self.setup.nodes {
            if other != node {
                self.disconnect(node, other);
            }
        }
    }

    /// Cuts a node's power. Anything not yet durable may be lost.
    pub fn power_loss(&mut self, node: u32) {
        self.kill(node);
        self.node(node).device.power_loss();
        self.node(node).snapshots.power_loss();
        self.store(node).power_loss();
    }

    // -- clients ------------------------------------------------------------------------------------------------------

    pub fn token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    pub fn slot(group: u64) -> Slot {
        Slot(group as u32 - 1)
    }

    /// Sends a request to a node and returns its token.
    pub fn ask<'e>(&mut self, node: u32, event: impl FnOnce(PortId, u64) -> Event<'e>) -> u64 {
        let token = self.token();
        let (port, now) = (self.node(node).port, Moment(self.now));
        self.core(node).handle(now, event(port, token)).expect("only frames are refused");
        self.wake(node);
        token
    }

    /// Proposes at a node and returns the request's token.
    pub fn propose(&mut self, node: u32, group: u64, payload: &[u8]) -> u64 {
        self.ask(node, |port, token| Event::Propose { port, token, slot: Cluster::slot(group), payload })
    }

    /// Sends a session operation to a node and returns its token.
    pub fn session(&mut self, node: u32, group: u64, op: SessionOp<'_>) -> u64 {
        self.ask(node, |port, token| Event::Session { port, token, slot: Cluster::slot(group), op })
    }

    /// Requests a leader transfer, to the best voter if `to` is 0, and returns its token.
    pub fn transfer(&mut self, node: u32, group: u64, to: u32) -> u64 {
        let slot = Cluster::slot(group);
        self.ask(node, |port, token| Event::Transfer { port, token, slot, to: NodeId(to) })
    }

    /// Opens a session at the leader.
    pub fn open_session(&mut self, group: u64) -> u64 {
        let leader = self.leader(group);
        let token = self.session(leader, group, SessionOp::Open);
        let answer = self.wait(leader, token);
        let id = u64::from_le_bytes(answer.reply[..].try_into().expect("8 bytes"));
        assert_eq!(answer.result, Ok(LogIndex(id)));
        id
    }

    pub fn read(&mut self, node: u32, group: u64, policy: ReadPolicy) -> u64 {
        let slot = Cluster::slot(group);
        self.ask(node, |port, token| Event::Read { port, token, slot, policy, request: b"all" })
    }

    /// The answer to `token` at `node`, if it has arrived.
    pub fn answer(&mut self, node: u32, token: u64) -> Option<Answer> {
        self.node(node).answers.get(&token).cloned()
    }

    /// Runs until the answer arrives.
    pub fn wait(&mut self, node: u32, token: u64) -> Answer {
        self.run_until(ms(20_000), |cluster| cluster.node(node).answers.contains_key(&token));
        self.answer(node, token).expect("it came")
    }

    /// Proposes at the leader and waits for the answer.
    pub fn write(&mut self, group: u64, payload: &[u8]) -> Answer {
        let leader = self.leader(group);
        let token = self.propose(leader, group, payload);
        self.wait(leader, token)
    }

    // -- time ---------------------------------------------------------------------------------------------------------

    /// Runs for a time.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration.as_nanos() as u64;
        while self.advance(end) {}
    }

    /// Runs until `done`, or panics after `limit`.
    pub fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&mut Cluster) -> bool) {
        let end = self.now + limit.as_nanos() as u64;
        loop {
            if done(self) {
                return;
            }
            assert!(self.advance(end), "it did not happen within {limit:?}");
        }
    }

    /// Runs until every group has a leader that all running nodes know.
    pub fn elect(&mut self) {
        self.run_until(ms(60_000), |cluster| {
            let running = cluster.running();
            (1..=cluster.setup.groups).all(|group| {
                let slot = Cluster::slot(group);
                let leader = cluster.core(running[0]).leader_of(slot);
                leader.is_some()
                    && running.contains(&leader.0)
                    && cluster.core(leader.0).is_leader(slot)
                    && running.iter().all(|&node| cluster.core(node).leader_of(slot) == leader)
            })
        });
    }

    /// The running node that leads the group in the highest term.
    pub fn leader(&mut self, group: u64) -> u32 {
        self.find_leader(group).unwrap_or_else(|| panic!("group {group} has no leader"))
    }

    /// The same, if there is one.
    pub fn find_leader(&mut self, group: u64) -> Option<u32> {
        let slot = Cluster::slot(group);
        let leaders = self.running().into_iter().filter(|&node| self.core(node).is_leader(slot));
        let leaders: Vec<u32> = leaders.collect();
        let term = |cluster: &mut Cluster, node| cluster.core(node).group_status(slot).raft.term;
        leaders.into_iter().max_by_key(|&node| term(self, node))
    }

    /// Runs until all running nodes have caught up in every group, and checks that their states match.
    pub fn settle(&mut self) {
        self.run_until(ms(60_000), |cluster| {
            let running = cluster.running();
            (1..=cluster.setup.groups).all(|group| {
                let slot = Cluster::slot(group);
                let Some(leader) = cluster.find_leader(group) else { return false };
                let last = cluster.core(leader).group_status(slot).raft.last;
                running.iter().all(|&node| cluster.core(node).applied(slot) == last)
            })
        });
        let running = self.running();
        for group in 1..=self.setup.groups {
            let slot = group as usize - 1;
            let first = self.core(running[0]).journal().entries[slot].clone();
            for &node in &running[1..] {
                assert_eq!(self.core(node).journal().entries[slot], first, "group {group} on node {node}");
            }
        }
    }
}

pub fn payload(n: u64) -> Vec<u8> {
    format!("payload {n}").into_bytes()
}
