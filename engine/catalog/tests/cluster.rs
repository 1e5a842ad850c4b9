//! Five simulated nodes, each with an agent. In each step, every node takes its input, has one turn and polls its agent.

use std::collections::BTreeMap;

use logdrive::api::{CoreSettings, Error, GroupOperation, StateMachine, TimingPreset};
use logdrive::core::{Core, CoreOptions, ErasedMachine, Event, Slot};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership, SLOTS, initial_slots, slot_of};
use logdrive::kv::{self, KvMachine};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_catalog::*;
use logdrive_shard::{GroupId, Moment};
use logdrive_testkit::simulated::groups::{by_id, replica_slot};
use logdrive_testkit::simulated::{self, Setup, TestCore, ms};
use logdrive_wal::{SimDisk, SimOptions};

pub(crate) const NODES: [u32; 5] = [1, 2, 3, 4, 5];
const GROUPS: u64 = 2;
const STEP_MS: u64 = 10;
/// A simulated minute.
const STEPS_MAX: u32 = 6_000;

/// What runs beside a node's core.
struct Node {
    options: Options,
    agent: Agent,
    tasks: BTreeMap<u64, Task>,
    bulletin: Option<Vec<u8>>,
    /// As in the service, the agent gets a report one round after the inspection.
    inspected: BTreeMap<u64, GroupReport>,
    /// While it leads the catalog: the applied index and the state.
    catalog: Option<(u64, Catalog)>,
}

pub(crate) struct Cluster {
    cores: simulated::Cluster,
    /// The running nodes.
    nodes: BTreeMap<u32, Node>,
    answers: BTreeMap<u64, Result<Vec<u8>, Error>>,
    /// The key of each write, by token.
    writes: BTreeMap<u64, Vec<u8>>,
    /// If set, the agents' operations wait here with their nodes.
    pub(crate) delayed: Option<Vec<(u32, Action)>>,
}

fn query(core: &TestCore, slot: Slot, request: &[u8]) -> Vec<u8> {
    let mut reply = Vec::new();
    core.machine().query(slot.0, request, &mut reply);
    reply
}

fn groups(core: &TestCore) -> Vec<u64> {
    let mut list = Vec::new();
    core.group_list(&mut list);
    list.iter().map(|group| group.id.0).chain(CATALOG_GROUPS.take(2)).collect()
}

impl Node {
    /// Tells the agent about the groups on this node.
    fn observe(&mut self, core: &TestCore, now: Moment) {
        let earlier = std::mem::take(&mut self.inspected);
        for group in groups(core).into_iter().chain(self.agent.directory().dynamic_groups.clone()) {
            let slot = replica_slot(core, group).inspect(|_| self.agent.on_group(GroupId(group)));
            let report = slot.filter(|slot| core.is_leader(*slot)).and_then(|slot| {
                let reply = if CATALOG_GROUPS.contains(&group) {
                    Vec::new()
                } else {
                    query(core, slot, OWNERSHIP_QUERY)
                };
                GroupReport::new(&core.group_status(slot), Ownership::decode(&reply), &self.options)
            });
            self.agent.set_report(now, GroupId(group), report.as_ref().and(earlier.get(&group)).cloned());
            self.inspected.extend(report.map(|report| (group, report)));
        }
        let Some(slot) = self.agent.led_catalog().and_then(|group| replica_slot(core, group.0)) else {
            self.catalog = None;
            return;
        };
        let last = core.group_status(slot).raft.last;
        if core.applied(slot) == last && self.catalog.as_ref().is_none_or(|(index, _)| *index != last.0) {
            let catalog = Catalog::decode(&query(core, slot, &[])).unwrap();
            self.agent.set_catalog(catalog.clone());
            self.catalog = Some((last.0, catalog));
        }
    }
}

impl Cluster {
    /// Group 1 and the catalog are on nodes 1 to 3, and group 2 is on nodes 3 to 5.
    pub(crate) fn new() -> Cluster {
        let mut cluster = Cluster::unfounded(LEVEL_WITH_LIMITS);
        cluster
            .until("a catalog", |cluster| cluster.catalog().is_some_and(|catalog| catalog.groups.len() == 3));
        assert_eq!(cluster.perform(Change::Move { group: 2, voters: vec![3, 4, 5] }).phase, Phase::Done);
        cluster
    }

    pub(crate) fn unfounded(level: u16) -> Cluster {
        let mut settings = CoreSettings::default();
        TimingPreset::Lan.apply_to(&mut settings.shard);
        (settings.snapshots.every_entries, settings.snapshots.keep_trailing_entries) = (40, 5);
        (settings.wal.segment_bytes, settings.wal.budget_bytes) = (256 << 10, 8 << 20);
        (settings.wal.payload_bytes_max, settings.wal.batch_bytes_max) = (32 << 10, 32 << 10);
        let setup = Setup {
            nodes: 5,
            founders: 3,
            groups: GROUPS,
            preferred: false,
            level,
            settings,
            ..Setup::default()
        };
        let mut cores = simulated::Cluster::stopped(setup);
        (cores.now, cores.last_token) = (0, 0);
        let mut cluster = Cluster {
            cores,
            nodes: BTreeMap::new(),
            answers: BTreeMap::new(),
            writes: BTreeMap::new(),
            delayed: None,
        };
        cluster.start_all();
        cluster
    }

    pub(crate) fn start_all(&mut self) {
        NODES.into_iter().for_each(|id| self.start(id));
    }

    pub(crate) fn start(&mut self, id: u32) {
        if self.nodes.contains_key(&id) {
            return;
        }
        self.start_core(id);
        let mut options = Options::default();
        (options.node, options.groups, options.has_slots) = (id, GROUPS, true);
        let mut agent = Agent::new(options.clone());
        agent.set_level(self.cores.setup.level);
        agent.set_nodes(self.peers());
        for (other_id, other) in &self.nodes {
            other.bulletin.iter().for_each(|bulletin| agent.on_bulletin(*other_id, bulletin));
        }
        let (tasks, inspected) = Default::default();
        self.nodes.insert(id, Node { options, agent, tasks, bulletin: None, inspected, catalog: None });
    }

    /// Its disks have no latency, so that an operation takes few steps.
    fn start_core(&mut self, id: u32) {
        let (now, boot, level) = (Moment(self.cores.now), self.cores.token(), self.cores.setup.level);
        let options = CoreOptions { boot, seed: boot, ..self.cores.core_options(id) };
        let node = self.cores.node(id);
        if node.boot == 0 {
            let blank = |seed| SimDisk::new(SimOptions { seed, capacity_bytes: 64 << 20 }).device();
            (node.device, node.snapshots) = (blank(boot), blank(!boot));
        }
        let machine = Box::new(|| ErasedMachine::new(WithCatalog::new(KvMachine::new())));
        let mut core = Core::open_with(now, options, node.open_disks(), machine, &mut |_, _| {}).unwrap();
        core.set_level(level);
        node.run(core);
        self.cores.connect_to_all(id);
    }

    pub(crate) fn cut_power(&mut self, id: u32) {
        if self.nodes.remove(&id).is_some() {
            self.cores.power_loss(id);
        }
    }

    fn peers(&self) -> BTreeMap<u32, Peer> {
        NODES.map(|id| (id, Peer::new("", self.nodes.contains_key(&id)))).into()
    }

    pub(crate) fn step(&mut self) {
        let (now, peers) = (Moment(self.cores.now).after(ms(STEP_MS)), self.peers());
        let mut actions = Vec::new();
        self.cores.step(ms(STEP_MS), |id, core, answers| {
            let node = self.nodes.get_mut(&id).unwrap();
            for (answer, reply) in answers.iter() {
                match node.tasks.remove(&answer.token) {
                    Some(task) => node.agent.on_done(now, task, answer.result.map(drop)),
                    None => _ = self.answers.insert(answer.token, answer.result.map(|_| reply.to_vec())),
                }
            }
            node.agent.set_nodes(peers.clone());
            node.observe(core, now);
            actions.extend(node.agent.poll(now).into_iter().map(|action| (id, action)));
        });
        actions.into_iter().for_each(|(id, action)| self.act(id, action));
    }

    pub(crate) fn act(&mut self, id: u32, action: Action) {
        if let (Some(delayed), Action::Operate(..)) = (&mut self.delayed, &action) {
            return delayed.push((id, action));
        }
        let (task, token) = match action {
            Action::Propose(task, group, payload) => (task, self.propose(id, group.0, &payload)),
            Action::Operate(task, group, operation) => (task, self.operate(id, group.0, operation)),
            Action::Publish(bulletin) => {
                return self.nodes.iter_mut().for_each(|(other, node)| match *other == id {
                    true => node.bulletin = Some(bulletin.clone()),
                    false => node.agent.on_bulletin(id, &bulletin),
                });
            }
            _ => unreachable!(),
        };
        self.nodes.get_mut(&id).unwrap().tasks.insert(token, task);
    }

    fn propose(&mut self, id: u32, group: u64, payload: &[u8]) -> u64 {
        self.cores.ask(id, |port, token| Event::Propose { port, token, slot: by_id(group), payload })
    }

    /// Goes to the engine directly, without the catalog.
    pub(crate) fn operate(&mut self, id: u32, group: u64, operation: GroupOperation) -> u64 {
        self.cores.begin(id, group, operation)
    }

    /// Starts to write a new key in the upper half of the slots, routed by some node's directory.
    pub(crate) fn write(&mut self) {
        let mut keys = (0..).map(|n| format!("{}/{n}", self.cores.last_token).into_bytes());
        let key = keys.find(|key| slot_of(key) >= SLOTS / 2).unwrap();
        let group = self.nodes.values().next().unwrap().agent.directory().group_of(slot_of(&key)).unwrap();
        let Some(leader) = self.leader(group) else { return };
        let mut payload = Vec::new();
        kv::Command::Increment { key: &key, by: 1 }.encode(&mut payload);
        let token = self.propose(leader, group, &payload);
        self.writes.insert(token, key);
    }

    #[track_caller]
    pub(crate) fn until(&mut self, what: &str, holds: impl Fn(&Cluster) -> bool) {
        for _ in 0..STEPS_MAX {
            if holds(self) {
                return;
            }
            self.step();
        }
        panic!("waited in vain for {what}: {:?}", self.catalog());
    }

    /// The first node that leads a group, with its core and the group's slot there.
    fn leading_replica(&self, group: u64) -> Option<(u32, &TestCore, Slot)> {
        NODES.into_iter().find_map(|id| {
            let core = self.cores.running_core(id)?;
            Some((id, core, replica_slot(core, group).filter(|slot| core.is_leader(*slot))?))
        })
    }

    pub(crate) fn leader(&self, group: u64) -> Option<u32> {
        self.leading_replica(group).map(|(id, ..)| id)
    }

    pub(crate) fn hosts(&self, group: u64) -> Vec<u32> {
        self.cores.hosts(group)
    }

    pub(crate) fn directory(&self, id: u32) -> &Directory {
        self.nodes[&id].agent.directory()
    }

    pub(crate) fn catalog(&self) -> Option<&Catalog> {
        self.nodes.values().find_map(|node| Some(&node.catalog.as_ref()?.1))
    }

    pub(crate) fn request(&mut self, changes: &[Change]) -> Command {
        self.until("the catalog", |cluster| cluster.catalog().is_some());
        let mut request = self.catalog().unwrap().request(self.cores.last_token);
        request.changes = changes.to_vec();
        Command::Request(request)
    }

    /// Proposes a command without waiting for its reply.
    pub(crate) fn send(&mut self, command: &Command) -> u64 {
        self.until("the catalog", |cluster| cluster.catalog().is_some());
        let (id, group) =
            self.nodes.iter().find_map(|(id, node)| Some((*id, node.agent.led_catalog()?))).unwrap();
        self.propose(id, group.0, &command.encode())
    }

    /// Repeats a command until it is accepted.
    pub(crate) fn submit(&mut self, command: &Command) -> Vec<Operation> {
        let mut attempts = (0..STEPS_MAX).filter_map(|_| {
            let token = self.send(command);
            self.until("a reply", |cluster| cluster.answers.contains_key(&token));
            self.answers[&token].clone().ok()
        });
        serde_json::from_slice::<Reply>(&attempts.next().unwrap()).unwrap().unwrap()
    }

    pub(crate) fn ended(&self, id: u64) -> Option<&Operation> {
        self.catalog()?.operations.iter().find(|operation| operation.id == id && operation.has_ended())
    }

    pub(crate) fn finish(&mut self, id: u64) -> Operation {
        self.until("the end of the operation", |cluster| cluster.ended(id).is_some());
        self.ended(id).unwrap().clone()
    }

    pub(crate) fn perform(&mut self, change: Change) -> Operation {
        let request = self.request(&[change]);
        let id = self.submit(&request)[0].id;
        self.finish(id)
    }

    /// Waits until the catalog, the groups and all directories agree. Checks every acknowledged write, and returns their number.
    #[track_caller]
    pub(crate) fn check(&mut self) -> usize {
        self.until("agreement", |cluster| {
            cluster.catalog().is_some_and(|catalog| cluster.agrees_with(catalog))
        });
        let acknowledged =
            self.writes.iter().filter(|(token, _)| self.answers.get(token).is_some_and(Result::is_ok));
        for (_, key) in acknowledged.clone() {
            let (group, _) = self
                .catalog()
                .unwrap()
                .data_groups()
                .find(|(_, group)| group.slots.contains(&slot_of(key)))
                .unwrap();
            let ((_, core, slot), mut get) = (self.leading_replica(group).unwrap(), Vec::new());
            kv::Query::Get { key }.encode(&mut get);
            assert_eq!(kv::Reply::decode(&query(core, slot, &get)), Ok(kv::Reply::Value(b"1")));
        }
        acknowledged.count()
    }

    fn agrees_with(&self, catalog: &Catalog) -> bool {
        let is_true = |(&id, record): (&u64, &GroupRecord)| {
            let Some((_, core, slot)) = self.leading_replica(id) else { return false };
            let status = core.group_status(slot);
            let slots = || {
                Ownership::decode(&query(core, slot, OWNERSHIP_QUERY))
                    .map_or(initial_slots(GroupId(id), GROUPS), Ownership::slots)
            };
            let is_routed =
                |slot| self.nodes.values().all(|node| node.agent.directory().group_of(slot) == Some(id));
            self.hosts(id) == record.voters
                && status.raft.membership.members().map(|node| node.0).eq(record.voters.iter().copied())
                && status.applied == status.raft.last
                && slots() == record.slots
                && (record.slots.is_empty()
                    || is_routed(record.slots.start) && is_routed(record.slots.end - 1))
        };
        catalog.groups.values().map(|group| group.slots.len()).sum::<usize>() == usize::from(SLOTS)
            && NODES.into_iter().filter_map(|id| self.cores.running_core(id)).all(|core| {
                groups(core)
                    .iter()
                    .all(|group| replica_slot(core, *group).is_none() || catalog.groups.contains_key(group))
            })
            && catalog.groups.iter().all(is_true)
    }
}
