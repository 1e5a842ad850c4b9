//! The nodes and their cores, and where groups live. A configured group has a slot on every node; the slots of dynamic groups come
//! and go.

use logdrive::core::{CoreId, CoreMoveError, Event as CoreEvent, GroupSetup, GroupSummary, Slot};
use logdrive::wire::Address;
use logdrive_shard::{GroupId, LogIndex, NodeId, Random, Role, Term};

use super::directory::Directory;
use super::disaster::Disaster;
use super::node::{CoreAt, CoreState, SimCore, SimNode};
use super::timeline::{Timeline, WorldEvent};
use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::clock::{MICROSECOND, Nanos};
use crate::machine::effects::StepLog;
use crate::machine::journal::{StoreFactory, lock};
use crate::plan::inputs::Plan;
use crate::plan::setup::Setup;
use crate::random::{RandomPurpose, stream};

/// The group of a free slot.
pub(crate) const NO_GROUP: GroupId = GroupId(0);

/// Maximum consecutive turns without external input.
const TURNS_WITHOUT_INPUT_MAX: u32 = 20_000;

/// The random numbers of nodes, one stream per purpose.
pub(crate) struct RandomStreams {
    pub(crate) schedule: Random,
    pub(crate) lifecycle: Random,
    pub(crate) boots: Random,
    pub(crate) store: Random,
}

/// The nodes, their cores and their groups.
pub(crate) struct Cluster {
    pub(crate) cores: Vec<CoreState>,
    pub(crate) nodes: Vec<SimNode>,
    pub(crate) directory: Directory,
    pub(crate) disaster: Disaster,
    /// What the replicas have done since the replay last looked, if the run has one.
    pub(crate) steps: StepLog,
    pub(crate) random: RandomStreams,
    configured_groups: u32,
    /// Where each configured group lives: `node * groups + group - 1`.
    homes: Vec<(CoreAt, Slot)>,
    /// Set if the machine is on disk.
    store_factory: Option<StoreFactory>,
    turns: u64,
    spare_summaries: Vec<GroupSummary>,
}

impl Cluster {
    /// A cluster without nodes.
    pub(crate) fn new(plan: &Plan, store_factory: Option<StoreFactory>) -> Cluster {
        Cluster {
            cores: Vec::new(),
            nodes: Vec::new(),
            directory: Directory::new(plan.groups, plan.has_catalog()),
            disaster: Disaster::default(),
            steps: StepLog::default(),
            random: RandomStreams {
                schedule: stream(plan.seed, RandomPurpose::Schedule, 0),
                lifecycle: stream(plan.seed, RandomPurpose::Lives, 0),
                boots: stream(plan.seed, RandomPurpose::Boots, 0),
                store: stream(plan.seed, RandomPurpose::Schedule, 2),
            },
            configured_groups: plan.groups,
            homes: Vec::new(),
            store_factory,
            turns: 0,
            spare_summaries: Vec::new(),
        }
    }

    pub(crate) fn store_factory(&self) -> Option<&StoreFactory> {
        self.store_factory.as_ref()
    }

    pub(crate) fn turns(&self) -> u64 {
        self.turns
    }

    /// The feature level that all nodes know of.
    pub(crate) fn lowest_level(&self) -> u16 {
        self.nodes.iter().map(|node| node.level).min().unwrap_or_default()
    }

    /// All cores.
    pub(crate) fn cores(&self) -> impl Iterator<Item = CoreAt> + use<> {
        (0..self.cores.len()).map(CoreAt)
    }

    /// The cores of a node.
    pub(crate) fn cores_of(&self, node: usize) -> impl Iterator<Item = CoreAt> + use<> {
        self.nodes[node].cores.clone().map(CoreAt)
    }

    /// A core, if it runs.
    pub(crate) fn core(&self, at: CoreAt) -> Option<&SimCore> {
        self.cores[at.0].live.as_ref().map(|live| &live.core)
    }

    pub(crate) fn core_at(&self, node: usize, core: u32) -> CoreAt {
        let cores = &self.nodes[node].cores;
        CoreAt(cores.start + core as usize % cores.len())
    }

    /// The node of a core, from 0.
    pub(crate) fn node_of(&self, at: CoreAt) -> usize {
        self.cores[at.0].node
    }

    /// The id of a core's node.
    pub(crate) fn node_id(&self, at: CoreAt) -> NodeId {
        self.nodes[self.cores[at.0].node].id
    }

    /// The groups of a core, by slot. A free slot has group 0.
    pub(crate) fn groups_of(&self, at: CoreAt) -> &[GroupSetup] {
        &self.cores[at.0].groups
    }

    /// The states of a core's groups after its last turn, by slot; empty if it does not run.
    pub(crate) fn summaries(&self, at: CoreAt) -> &[GroupSummary] {
        self.cores[at.0].live.as_ref().map_or(&[], |live| &live.summaries)
    }

    /// Whether a node's process exists, even if paused.
    pub(crate) fn is_up(&self, node: usize) -> bool {
        self.nodes[node].is_up
    }

    /// Whether a node was wiped, rolled back or abandoned, so that its peers must refuse it.
    pub(crate) fn has_lost_data(&self, node: usize) -> bool {
        self.nodes[node].has_lost_data
    }

    /// Whether a node is running, is not paused and has not lost its data.
    pub(crate) fn is_participating(&self, now: Nanos, node: usize) -> bool {
        self.nodes[node].responds(now) && !self.nodes[node].has_lost_data
    }

    /// When the core's stall, or its node's pause, ends.
    pub(crate) fn stalled_until(&self, at: CoreAt) -> Nanos {
        let state = &self.cores[at.0];
        self.nodes[state.node].paused_until.max(state.stall.until)
    }

    /// The configured groups, and the dynamic ones that exist now.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        Vec::from(self.directory.live()).into_iter()
    }

    /// Maps a fault's group index to an existing group.
    pub(crate) fn group(&self, group: u32) -> GroupId {
        self.directory.live()[(group % self.group_count()) as usize]
    }

    pub(crate) fn group_count(&self) -> u32 {
        self.directory.live().len() as u32
    }

    /// The members that a group was founded with. Empty for the child of a split.
    pub(crate) fn founders(&self, group: GroupId) -> &[NodeId] {
        &self.directory[group].founders
    }

    /// Whether a group is not a configured one.
    pub(crate) fn is_dynamic(&self, group: GroupId) -> bool {
        group.0 > u64::from(self.configured_groups)
    }

    /// Gives each configured group a random core and slot on each node. Links on demand rely on the cores being dealt out in turn.
    pub(super) fn place_groups(&mut self, setup: &Setup, random: &mut Random) {
        let nodes = self.nodes.len();
        self.homes = vec![(CoreAt(0), Slot(0)); nodes * self.configured_groups as usize];
        for group in 1..=u64::from(self.configured_groups) {
            let founders = self.choose_founders(setup, random);
            let preferred_leader = founders[random.below(founders.len() as u64) as usize];
            for node in 0..nodes {
                let cores = self.nodes[node].cores.clone();
                let core = match setup.plan.has_links_on_demand() {
                    true => (group - 1) % cores.len() as u64,
                    false => random.below(cores.len() as u64),
                };
                let core = cores.start + core as usize;
                let is_founder = founders.contains(&self.nodes[node].id);
                let setup = GroupSetup {
                    id: GroupId(group),
                    founders: if is_founder { founders.clone() } else { Vec::new() },
                    preferred_leader: if is_founder { preferred_leader } else { NodeId::NONE },
                };
                let groups = &mut self.cores[core].groups;
                let slot = random.below(groups.len() as u64 + 1) as usize;
                groups.insert(slot, setup);
                self.cores[core].configured += 1;
            }
            self.directory[GroupId(group)].founders = founders;
        }
        for (at, core) in self.cores.iter().enumerate() {
            for (slot, setup) in core.groups.iter().enumerate() {
                let home = core.node * self.configured_groups as usize + setup.id.0 as usize - 1;
                self.homes[home] = (CoreAt(at), Slot(slot as u32));
            }
        }
    }

    /// Puts the only configured group where a restore has it: on each node's first core, and without founders.
    pub(crate) fn place_restored(&mut self) {
        let first = GroupSetup { id: GroupId(1), founders: Vec::new(), preferred_leader: NodeId::NONE };
        for core in &mut self.cores {
            core.groups = Vec::from_iter((core.id == CoreId(0)).then(|| first.clone()));
            core.configured = core.groups.len();
        }
        self.homes = self.nodes.iter().map(|node| (CoreAt(node.cores.start), Slot(0))).collect();
    }

    /// Picks a group's initial voters: all nodes, or sometimes three or five (two in heavy runs).
    fn choose_founders(&self, setup: &Setup, random: &mut Random) -> Vec<NodeId> {
        let mut founders: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let few = match random.below(3) {
            _ if setup.shape.everybody_votes => founders.len(),
            0 if setup.shape.is_heavy => 2,
            0 => 3,
            1 => 5,
            _ => founders.len().min(logdrive_shard::VOTERS_MAX),
        };
        while founders.len() > few {
            founders.remove(random.below(founders.len() as u64) as usize);
        }
        founders
    }

    /// Where a group lives on a node. A dynamic group without a slot there has a [`Slot::by_id`], which is valid only in events.
    pub(crate) fn home(&self, node: usize, group: GroupId) -> (CoreAt, Slot) {
        if !self.is_dynamic(group) {
            return self.homes[node * self.configured_groups as usize + group.0 as usize - 1];
        }
        let registry = &self.nodes[node].registry;
        let follows_parent = !registry.has_moves() && !self.disaster.keeps_catalog;
        let at = match self.directory[group].parent {
            Some(parent) if follows_parent || registry.get(group).is_none() => self.home(node, parent).0,
            _ => self.core_at(node, registry.core_of(group).0.into()),
        };
        (at, self.core(at).and_then(|core| core.slot_of(group)).unwrap_or(Slot::by_id(group)))
    }

    /// The core and slot of a group on a node, if the node runs and has a slot for it.
    pub(crate) fn replica(&self, node: usize, group: GroupId) -> Option<(&SimCore, Slot)> {
        let (at, slot) = self.home(node, group);
        self.core(at).filter(|_| slot != Slot::by_id(group)).map(|core| (core, slot))
    }

    /// Whether a node's replica of a group has left one core, and does not run on the next yet.
    pub(crate) fn is_between_cores(&self, node: usize, group: GroupId) -> bool {
        let is_hosted = self.nodes[node].registry.get(group).is_some_and(|known| known.is_hosted);
        is_hosted && self.nodes[node].is_up && self.replica(node, group).is_none()
    }

    /// Like [`Cluster::replica`], without borrowing the core.
    pub(crate) fn live_home(&self, node: usize, group: GroupId) -> Option<(CoreAt, Slot)> {
        self.replica(node, group).map(|_| self.home(node, group))
    }

    /// The address for requests to a group. It stays valid while they are in flight.
    pub(crate) fn request_target(&self, node: usize, group: GroupId) -> (CoreAt, Slot) {
        let (at, slot) = self.home(node, group);
        (at, if self.is_dynamic(group) { Slot::by_id(group) } else { slot })
    }

    /// The group of a slot of a core.
    pub(crate) fn group_at(&self, core: CoreAt, slot: u32) -> Option<GroupId> {
        self.cores[core.0].groups.get(slot as usize).map(|setup| setup.id).filter(|id| *id != NO_GROUP)
    }

    /// The group that a message to a core is about. The slot that it names may belong to another group by now.
    pub(crate) fn addressee(&self, core: CoreAt, address: Address) -> Option<GroupId> {
        let holder = self.group_at(core, address.slot);
        if holder.is_some_and(|group| !self.is_dynamic(group)) {
            return holder;
        }
        let creations = self.directory.creations.iter().filter(|(id, _)| carries(address, *id));
        creations.min_by_key(|(id, _)| address.history ^ id).map(|(_, group)| *group)
    }

    /// Takes over a running core's dynamic slots. Returns whether they have changed.
    pub(crate) fn update_slots(&mut self, setup: &Setup, at: CoreAt) -> bool {
        let state = &mut self.cores[at.0];
        let Some(live) = state.live.as_ref().filter(|_| setup.shape.is_dynamic) else { return false };
        let ids = live.core.slot_groups();
        if state.groups.iter().map(|setup| &setup.id).eq(ids) {
            return false;
        }
        state.groups.truncate(state.configured);
        for (slot, &id) in (0..).map(Slot).zip(ids).skip(state.configured) {
            state.groups.push(GroupSetup { id, founders: Vec::new(), preferred_leader: NodeId::NONE });
            let creation = (live.core.creation_id(slot), id);
            if id != NO_GROUP && !self.directory.creations.contains(&creation) {
                self.directory.creations.push(creation);
            }
        }
        true
    }

    /// The leader as a node sees it; `NONE` if the node is down.
    pub(crate) fn leader_seen_by(&self, node: NodeId, group: GroupId) -> NodeId {
        self.replica(node.0 as usize - 1, group).map_or(NodeId::NONE, |(core, slot)| core.leader_of(slot))
    }

    /// The node that claims leadership in the highest term, if any.
    pub(crate) fn leader_of(&self, group: GroupId) -> Option<usize> {
        let led = |node: usize| {
            let (at, slot) = self.home(node, group);
            let summary = self.summaries(at).get(slot.0 as usize)?;
            let leads = self.core(at)?.is_leader(slot);
            leads.then_some((summary.term, node))
        };
        (0..self.nodes.len()).filter_map(led).max().map(|(_, node)| node)
    }

    /// The other running voters in the leader's configuration.
    pub(crate) fn other_voters(&self, now: Nanos, group: GroupId, leader: usize) -> Vec<usize> {
        let Some((core, slot)) = self.replica(leader, group) else { return Vec::new() };
        let voters = core.membership(slot).0.voters().iter().map(|voter| voter.0 as usize - 1);
        voters.filter(|&voter| voter != leader && self.nodes[voter].responds(now)).collect()
    }

    /// Passes an event to a core and schedules a turn. Returns false if the core rejected it.
    ///
    /// A core reads its clock only when it turns, so events between turns, even during a pause, carry the
    /// previous turn's time.
    pub(crate) fn input(&mut self, now: Nanos, at: CoreAt, event: CoreEvent<'_>) -> bool {
        let state = &mut self.cores[at.0];
        let Some(live) = &mut state.live else { return true };
        let taken = live.core.handle(state.read_clock, event);
        self.wake(now, at);
        taken.is_ok()
    }

    /// Asks a core, if it runs, to move its replica of a group.
    pub(crate) fn move_to_core(
        &mut self,
        now: Nanos,
        at: CoreAt,
        group: GroupId,
        to: CoreId,
        reply: impl FnOnce(Result<(), CoreMoveError>) + Send + 'static,
    ) {
        let state = &mut self.cores[at.0];
        let Some(live) = &mut state.live else { return };
        live.core.move_to_core(state.read_clock, group, to, reply);
        self.wake(now, at);
    }

    /// Schedules a turn shortly.
    pub(crate) fn wake(&mut self, now: Nanos, at: CoreAt) {
        let delay = self.random.schedule.below(40 * MICROSECOND);
        let state = &mut self.cores[at.0];
        state.turns_without_input = 0;
        state.turn_at = state.turn_at.min(now + delay + state.turn_takes);
    }

    /// Wakes the cores of a node that another has called.
    pub(crate) fn wake_called(&mut self, now: Nanos, node: usize) {
        let called = std::mem::take(&mut *lock(&self.nodes[node].called));
        called.into_iter().for_each(|core| self.wake(now, self.core_at(node, core.0.into())));
    }

    /// Wakes the node's cores so that they recompute their deadlines.
    pub(crate) fn clock_changed(&mut self, now: Nanos, node: usize) {
        for at in self.cores_of(node) {
            if self.cores[at.0].live.is_some() {
                self.wake(now, at);
            }
        }
    }

    /// Schedules a start unless an earlier one is pending. A node has at most one pending start, however many
    /// faults stopped it.
    pub(crate) fn start_later(&mut self, timeline: &mut Timeline, node: usize, pause: Nanos) {
        let at = timeline.now() + pause;
        if at < self.nodes[node].starts_at {
            self.nodes[node].starts_at = at;
            timeline.put(at, WorldEvent::Start { node: node as u32 });
        }
    }

    /// Pauses the node's process.
    pub(crate) fn pause(&mut self, node: usize, until: Nanos) {
        self.nodes[node].paused_until = until;
    }

    /// Counts a turn and detects livelock: endless turns without external input.
    pub(crate) fn count_turn(&mut self, at: CoreAt) -> CheckResult {
        self.turns += 1;
        let state = &mut self.cores[at.0];
        state.turns_without_input += 1;
        let (alone, core, node) = (state.turns_without_input, state.id.0, self.nodes[state.node].id);
        ensure(alone < TURNS_WITHOUT_INPUT_MAX, "a core does not livelock", || {
            let due = state.live.as_ref().map(|live| live.core.due());
            format!("core {core} of node {node} ran {alone} turns without input; due: {due:?}")
        })
    }

    /// Whether a core's durable log end has moved since the last call.
    pub(crate) fn log_moved(&mut self, at: CoreAt) -> bool {
        let Some(live) = &mut self.cores[at.0].live else { return false };
        let durable_end = live.core.log().durable_end();
        std::mem::replace(&mut live.durable_end, durable_end) != durable_end
    }

    /// The slots whose state changed since the last call. Skips the scan unless a group stepped, applied or
    /// was retired.
    pub(crate) fn find_changes(
        &mut self,
        at: CoreAt,
        has_new_slots: bool,
        had_deaths: bool,
    ) -> Vec<ChangedSlot> {
        let Some(live) = &mut self.cores[at.0].live else { return Vec::new() };
        let counters = live.core.counters();
        let steps = [counters.steps, counters.applied, counters.retired];
        // A group that resumes may apply entries that no counter shows, without a step.
        if live.steps == steps && !has_new_slots && self.store_factory.is_none() && !had_deaths {
            return Vec::new();
        }
        live.steps = steps;
        let mut list = std::mem::take(&mut self.spare_summaries);
        list.clear();
        live.core.slot_list(&mut list);
        let change = |(slot, &now): (usize, &GroupSummary)| {
            let before = live.summaries.get(slot).copied().filter(|before| before.id == now.id);
            (before != Some(now) && now.id != NO_GROUP).then(|| ChangedSlot {
                slot: Slot(slot as u32),
                before: before.unwrap_or_else(|| blank(now.id)),
                now,
            })
        };
        let changed = list.iter().enumerate().filter_map(change).collect();
        std::mem::swap(&mut live.summaries, &mut list);
        self.spare_summaries = list;
        changed
    }
}

/// Whether an address may carry this creation id. Each half of the id is mixed with a replica's number minus one, which is small.
pub(crate) fn carries(address: Address, creation_id: u32) -> bool {
    let numbers = address.history ^ creation_id;
    [numbers as u16, (numbers >> 16) as u16].into_iter().all(|number| number.wrapping_add(1) < 256)
}

/// The state of a group before it had a slot.
fn blank(id: GroupId) -> GroupSummary {
    let [commit, applied, last, durable] = [LogIndex(0); 4];
    GroupSummary {
        id,
        role: Role::Follower,
        term: Term(0),
        leader: NodeId::NONE,
        commit,
        applied,
        last,
        durable,
    }
}
