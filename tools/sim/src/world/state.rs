//! The world: nodes, their cores and disks, the connections between them and the clients, in one thread and on one clock.

use std::collections::BTreeMap;
use std::rc::Rc;

use logdrive::api::{Completions, CoreSettings};
use logdrive::core::{GroupSetup, GroupSummary, Slot};
use logdrive::mesh::Batch;
use logdrive_shard::{GroupId, NodeId, Random};

use super::apply_fault::ActiveFault;
use super::buggify::RunBuggify;
use super::clients::SimClient;
use super::clock::{MILLISECOND, Nanos, SECOND};
use super::damage_tracker::DamageTracker;
use super::dynamic::directory::Directory;
use super::dynamic::operator::GroupOperator;
use super::fatal_entry::FatalEntries;
use super::fault_schedule;
use super::faults::Fault;
use super::mesh::ClientConnection;
use super::network::{Route, SimConnection};
use super::node::{CoreAt, CoreState, SimCore, SimNode};
use super::observer::{CheckResult, Observer, Violation, ensure};
use super::operators::Operators;
use super::ops::ClientHistory;
use super::plan::{Plan, START};
use super::queue::{EventQueue, WorldEvent};
use super::random::{RandomPurpose, stream};
use super::shape::Shape;
use super::store::ranges::RangeStore;
use super::store::{StoreFactory, store_factory};
use super::trace::{Trace, TraceEvent};
use super::traps::frame_filter::FrameFilter;
use super::user::UserRun;
use super::wall_clocks::WallClocks;

/// The cluster id.
pub(super) const CLUSTER: u64 = 0x5EED;
/// Maximum consecutive turns without external input.
const TURNS_WITHOUT_INPUT_MAX: u32 = 20_000;
/// Maximum number of queued events. More indicates a leak.
const EVENTS_MAX: usize = 4_000_000;

/// The random numbers of a run, one stream per purpose.
pub(super) struct RandomStreams {
    pub(super) fault_effects: Random,
    pub(super) network: Random,
    pub(super) schedule: Random,
    pub(super) clients: Random,
    pub(super) lifecycle: Random,
    pub(super) heal: Random,
    pub(super) boots: Random,
    pub(super) mesh: Random,
    pub(super) store: Random,
}

/// Counts of what happened, by name.
pub type Counts = BTreeMap<&'static str, u64>;

/// Everything that is simulated.
pub struct World {
    pub(super) plan: Plan,
    pub(super) shape: Shape,
    pub(super) settings: CoreSettings,
    pub(super) now: Nanos,
    pub(super) random: RandomStreams,
    pub(super) queue: EventQueue,
    pub(super) cores: Vec<CoreState>,
    pub(super) nodes: Vec<SimNode>,
    pub(super) connections: Vec<SimConnection>,
    /// Network conditions, indexed by `from * nodes + to`.
    pub(super) routes: Vec<Route>,
    /// The frame filters of active traps.
    pub(super) muted: Vec<FrameFilter>,
    /// Where each group lives: `node * groups + group - 1`.
    pub(super) homes: Vec<(CoreAt, Slot)>,
    /// Each group's initial voters.
    pub(super) founders: Vec<Vec<NodeId>>,
    /// Set if the machine is on disk.
    pub(super) store_factory: Option<StoreFactory>,
    /// Set if the machine and the workload are a user's.
    pub(super) user: Option<UserRun>,
    pub(super) directory: Directory,
    pub(super) group_operator: GroupOperator,
    pub(super) clients: Vec<SimClient>,
    pub(super) clients_run: bool,
    /// Client connections by number. The next field finds the number by client and core.
    pub(super) client_connections: BTreeMap<u32, ClientConnection>,
    pub(super) client_connection_ids: BTreeMap<(u32, CoreAt), u32>,
    pub(super) next_client_connection: u32,
    pub(super) client_history: ClientHistory,
    /// The group of each attempt. After a split, it may differ from that of the operation.
    pub(super) attempt_groups: Vec<GroupId>,
    /// By operation: its group's count of commands once it was applied.
    pub(super) applied_positions: BTreeMap<u64, u64>,
    pub(super) faults: Vec<Fault>,
    /// All faults applied so far, including those that have ended.
    pub(super) active: Vec<ActiveFault>,
    pub(super) observers: Vec<Box<dyn Observer>>,
    pub(super) watch_disks: bool,
    pub(super) damage: DamageTracker,
    pub(super) fatal: FatalEntries,
    pub(super) wall_clocks: WallClocks,
    /// The trace of the run.
    pub trace: Trace,
    /// Faults that took effect, by name.
    pub injected: Counts,
    /// Coverage counts, by path name.
    pub reached: Counts,
    pub(super) operators: Operators,
    pub(super) buggify: Rc<RunBuggify>,
    /// If set, the only peer that is slow to notice a node stopping.
    pub(super) slow_to_notice: Option<usize>,
    /// The arriving frame refuses a vote or answers a snapshot. Few do, so most checks need not parse the others.
    pub(super) frame_has_verdicts: bool,
    pub(super) turns: u64,
    pub(super) scratch: ScratchBuffers,
}

/// Buffers reused to avoid allocation.
#[derive(Default)]
pub(super) struct ScratchBuffers {
    pub(super) frames: Vec<u8>,
    pub(super) answers: Completions,
    pub(super) batch: Batch,
    pub(super) summaries: Vec<GroupSummary>,
    pub(super) spare: Vec<Vec<u8>>,
}

impl World {
    /// A world in which nothing runs yet; [`World::start`] starts it.
    pub fn new(plan: Plan, trace: Trace) -> World {
        let shape = Shape::of(&plan);
        World::shaped(plan, shape, trace)
    }

    /// Like [`World::new`], with explicit parameters.
    pub fn shaped(plan: Plan, shape: Shape, trace: Trace) -> World {
        let seed = plan.seed;
        let faults = fault_schedule::faults(&plan, &shape);
        let purpose = |purpose| stream(seed, purpose, 0);
        World {
            settings: shape.settings(),
            now: START,
            random: RandomStreams {
                fault_effects: purpose(RandomPurpose::Strike),
                network: purpose(RandomPurpose::Network),
                schedule: purpose(RandomPurpose::Schedule),
                clients: purpose(RandomPurpose::Clients),
                lifecycle: purpose(RandomPurpose::Lives),
                heal: purpose(RandomPurpose::Heal),
                boots: purpose(RandomPurpose::Boots),
                mesh: purpose(RandomPurpose::Mesh),
                store: stream(seed, RandomPurpose::Schedule, 2),
            },
            queue: EventQueue::new(stream(seed, RandomPurpose::Schedule, 1)),
            cores: Vec::new(),
            nodes: Vec::new(),
            connections: Vec::new(),
            muted: Vec::new(),
            routes: vec![Route::default(); (plan.nodes * plan.nodes) as usize],
            homes: Vec::new(),
            founders: Vec::new(),
            store_factory: plan
                .is_on_disk()
                .then(|| store_factory(move || RangeStore::new(shape.filler_bytes))),
            user: None,
            directory: Directory::new(plan.groups),
            group_operator: GroupOperator::new(seed),
            attempt_groups: Vec::new(),
            applied_positions: BTreeMap::new(),
            clients: Vec::new(),
            clients_run: true,
            client_connections: BTreeMap::new(),
            client_connection_ids: BTreeMap::new(),
            next_client_connection: 0,
            client_history: ClientHistory::default(),
            faults,
            active: Vec::new(),
            observers: Vec::new(),
            watch_disks: false,
            damage: DamageTracker::default(),
            fatal: FatalEntries::default(),
            wall_clocks: WallClocks::default(),
            trace,
            injected: Counts::new(),
            reached: Counts::new(),
            operators: Operators::default(),
            buggify: RunBuggify::of(&plan, shape.has_whims),
            slow_to_notice: None,
            frame_has_verdicts: true,
            turns: 0,
            scratch: ScratchBuffers::default(),
            shape,
            plan,
        }
    }

    /// Adds a check. Call this before [`World::start`].
    pub fn observe(&mut self, observer: Box<dyn Observer>) {
        self.watch_disks |= observer.wants_disk();
        self.observers.push(observer);
    }

    /// Starts all nodes, the clients and the list of faults.
    pub fn start(&mut self) -> CheckResult {
        self.place();
        self.make_connections();
        for node in 0..self.nodes.len() {
            self.start_node(node)?;
        }
        self.start_clients();
        if self.shape.is_dynamic {
            self.start_group_operator();
        }
        for at in 0..self.faults.len() {
            self.queue.put(self.faults[at].at, WorldEvent::BeginFault { fault: at as u32 });
        }
        Ok(())
    }

    // -- accessors for checks -------------------------------------------------------------------------------

    /// The plan.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The core settings drawn from the seed.
    pub fn settings(&self) -> &CoreSettings {
        &self.settings
    }

    /// The world's clock.
    pub fn now(&self) -> Nanos {
        self.now
    }

    /// All cores.
    pub fn cores(&self) -> impl Iterator<Item = CoreAt> + use<> {
        (0..self.cores.len()).map(CoreAt)
    }

    /// How many nodes there are.
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// The cores of a node.
    pub fn cores_of(&self, node: usize) -> impl Iterator<Item = CoreAt> + use<> {
        self.nodes[node].cores.clone().map(CoreAt)
    }

    /// A core, if it runs.
    pub fn core(&self, at: CoreAt) -> Option<&SimCore> {
        self.cores[at.0].live.as_ref().map(|live| &live.core)
    }

    /// The node of a core, from 0.
    pub fn node_of(&self, at: CoreAt) -> usize {
        self.cores[at.0].node
    }

    /// The id of a core's node.
    pub fn node_id(&self, at: CoreAt) -> NodeId {
        self.nodes[self.cores[at.0].node].id
    }

    /// The groups of a core, by slot. A free slot has group 0.
    pub fn groups_of(&self, at: CoreAt) -> &[GroupSetup] {
        &self.cores[at.0].groups
    }

    /// The states of a core's groups after its last turn, by slot; empty if it does not run.
    pub fn summaries(&self, at: CoreAt) -> &[GroupSummary] {
        self.cores[at.0].live.as_ref().map_or(&[], |live| &live.summaries)
    }

    /// The configured groups, and the dynamic ones that exist now.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        Vec::from(self.directory.live()).into_iter()
    }

    pub(super) fn group_count(&self) -> u32 {
        self.directory.live().len() as u32
    }

    /// The group that an attempt was sent to.
    pub fn group_of_attempt(&self, attempt: u64) -> GroupId {
        self.attempt_groups[attempt as usize]
    }

    /// The members that a group was founded with. Empty for the child of a split.
    pub fn founders(&self, group: GroupId) -> &[NodeId] {
        &self.founders[group.0 as usize - 1]
    }

    /// Whether a node's process exists, even if paused.
    pub fn is_up(&self, node: usize) -> bool {
        self.nodes[node].is_up
    }

    /// The number of a node's latest start.
    pub fn boot(&self, node: usize) -> u64 {
        self.nodes[node].boot
    }

    /// Whether a node is running and not paused.
    pub fn responds(&self, node: usize) -> bool {
        self.nodes[node].responds(self.now)
    }

    /// Whether a node was wiped, rolled back or abandoned, so that its peers must refuse it.
    pub fn has_lost_data(&self, node: usize) -> bool {
        self.nodes[node].has_lost_data
    }

    /// All client requests and answers.
    pub fn client_history(&self) -> &ClientHistory {
        &self.client_history
    }

    /// The list of faults.
    pub fn faults(&self) -> &[Fault] {
        &self.faults
    }

    /// The simulated disk of a core, whether or not the core runs.
    pub fn platter(&self, at: CoreAt) -> &logdrive_wal::SimPlatter {
        &self.cores[at.0].platter
    }

    /// What a node's clock shows now.
    pub fn node_time(&self, node: usize) -> Nanos {
        self.nodes[node].clock.shows(self.now)
    }

    /// Turns of all cores so far.
    pub fn turns(&self) -> u64 {
        self.turns
    }

    // -- time ------------------------------------------------------------------------------------------------------------

    pub(super) fn note(&mut self, node: Option<usize>, text: impl FnOnce() -> String) {
        let node = node.map_or(NodeId::NONE, |node| self.nodes[node].id);
        self.trace.record(self.now, node, None, TraceEvent::Note(text()));
    }

    /// Counts a reached path.
    pub(super) fn reach(&mut self, what: &'static str) {
        *self.reached.entry(what).or_default() += 1;
    }

    pub(super) fn reach_often(&mut self, what: &'static str, times: u64) {
        if times > 0 {
            *self.reached.entry(what).or_default() += times;
        }
    }

    /// Runs for `nanos` of simulated time.
    pub fn run_for(&mut self, nanos: Nanos) -> CheckResult {
        self.run_until(self.now + nanos)
    }

    /// Runs until world time `end`, jumping from event to event.
    pub fn run_until(&mut self, end: Nanos) -> CheckResult {
        loop {
            let mut turn_at = Nanos::MAX;
            let mut turn = 0;
            for (at, core) in self.cores.iter().enumerate() {
                if core.turn_at < turn_at {
                    (turn_at, turn) = (core.turn_at, at);
                }
            }
            let next = self.queue.next();
            if next.min(turn_at) > end {
                self.now = end;
                return Ok(());
            }
            self.now = self.now.max(next.min(turn_at));
            if next <= turn_at {
                let Some(event) = self.queue.pop() else { return Ok(()) };
                self.dispatch(event)?;
            } else {
                self.turn(CoreAt(turn))?;
            }
        }
    }

    fn dispatch(&mut self, event: WorldEvent) -> CheckResult {
        if self.queue.len() > EVENTS_MAX {
            return Err(Violation::new(
                "the event queue is bounded",
                format!("{} events are queued", self.queue.len()),
            ));
        }
        match event {
            WorldEvent::Arrive { connection, generation, to } => {
                self.trace.mix(self.now ^ 1 << 62 ^ u64::from(connection) << 1 ^ u64::from(to));
                self.arrive(connection as usize, generation, to.into())
            }
            WorldEvent::Down { connection, generation, side } => {
                self.side_down(connection as usize, generation, side.into())
            }
            WorldEvent::Connect { connection } => self.connect(connection as usize),
            WorldEvent::PollMesh { node, lane } => self.serve_lane(node as usize, lane as usize),
            WorldEvent::Client { client } => self.client_acts(client as usize),
            WorldEvent::Start { node } => self.start_if_due(node as usize),
            WorldEvent::Level { node } => {
                self.raise_level(node as usize);
                Ok(())
            }
            WorldEvent::Operate => {
                self.operate();
                Ok(())
            }
            WorldEvent::BeginFault { fault } => self.apply_listed_fault(fault as usize),
            WorldEvent::EndFault { active } => self.end_fault(active as usize),
            WorldEvent::ContinueFault { active } => self.continue_fault(active as usize),
        }
    }

    /// Counts a turn and detects livelock: endless turns without external input.
    pub(super) fn count_turn(&mut self, at: CoreAt) -> CheckResult {
        self.turns += 1;
        let state = &mut self.cores[at.0];
        state.turns_without_input += 1;
        let (alone, core, node) = (state.turns_without_input, state.id.0, self.nodes[state.node].id);
        ensure(alone < TURNS_WITHOUT_INPUT_MAX, "a core does not livelock", || {
            let due = state.live.as_ref().map(|live| live.core.due());
            format!("core {core} of node {node} ran {alone} turns without input; due: {due:?}")
        })
    }

    /// Calls a hook on every observer.
    pub(super) fn notify(&mut self, tell: impl Fn(&mut dyn Observer, &World) -> CheckResult) -> CheckResult {
        let mut observers = std::mem::take(&mut self.observers);
        let verdict = observers.iter_mut().try_for_each(|observer| tell(observer.as_mut(), self));
        self.observers = observers;
        verdict
    }

    /// The time allowed for convergence after faults end.
    pub fn longest_heal(&self) -> Nanos {
        let shard = &self.settings.shard;
        let election = (shard.election_base + shard.election_spread).as_nanos() as Nanos;
        20 * election + 10 * SECOND
    }

    /// The base election timeout.
    pub(super) fn election_base(&self) -> Nanos {
        (self.settings.shard.election_base.as_nanos() as Nanos).max(MILLISECOND)
    }
}
