//! Five nodes in one thread. In each step, every node takes its input, has one turn and polls its agent.

use std::collections::BTreeMap;

use logdrive::api::{Completions, CoreSettings, Error, GroupOperation, StateMachine, TimingPreset};
use logdrive::core::{
    Core, CoreId, CoreOptions, Disks, ErasedCore, ErasedDisk, ErasedMachine, Event, GroupSetup, PortId, Slot,
};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership, SLOTS, initial_slots, slot_of};
use logdrive::kv::{self, KvMachine};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_catalog::*;
use logdrive_shard::{GroupId, Moment, NodeId};
use logdrive_wal::{SimDisk, SimOptions, SimPlatter};

pub(crate) const NODES: [u32; 5] = [1, 2, 3, 4, 5];
const GROUPS: u64 = 2;
const STEP_NANOS: u64 = 10_000_000;
/// A simulated minute.
const STEPS_MAX: u32 = 6_000;

struct Node {
    core: ErasedCore,
    port: PortId,
    options: Options,
    agent: Agent,
    tasks: BTreeMap<u64, Task>,
    bulletin: Option<Vec<u8>>,
    /// As in the service, the agent gets a report one round after the inspection.
    inspected: BTreeMap<u64, GroupReport>,
    /// While it leads the catalog: the applied index and the state.
    catalog: Option<(u64, Catalog)>,
}

#[derive(Default)]
pub(crate) struct Cluster {
    now: u64,
    nodes: BTreeMap<u32, Node>,
    disks: BTreeMap<u32, [SimPlatter; 2]>,
    token: u64,
    answers: BTreeMap<u64, Result<Vec<u8>, Error>>,
    /// The key of each write, by token.
    writes: BTreeMap<u64, Vec<u8>>,
}

impl Node {
    fn slot(&self, group: u64) -> Option<Slot> {
        self.core.resolve(Slot::by_id(GroupId(group))).filter(|slot| self.core.replica(*slot).0.is_some())
    }

    fn query(&self, slot: Slot, request: &[u8]) -> Vec<u8> {
        let mut reply = Vec::new();
        self.core.machine().query(slot.0, request, &mut reply);
        reply
    }

    fn groups(&self) -> Vec<u64> {
        let mut list = Vec::new();
        self.core.group_list(&mut list);
        list.iter().map(|group| group.id.0).chain(CATALOG_GROUPS.take(2)).collect()
    }

    /// Tells the agent about the groups on this node.
    fn observe(&mut self, now: Moment) {
        let earlier = std::mem::take(&mut self.inspected);
        for group in self.groups().into_iter().chain(self.agent.directory().dynamic_groups.clone()) {
            let slot = self.slot(group).inspect(|_| self.agent.on_group(GroupId(group)));
            let report = slot.filter(|slot| self.core.is_leader(*slot)).and_then(|slot| {
                let reply = if CATALOG_GROUPS.contains(&group) {
                    Vec::new()
                } else {
                    self.query(slot, OWNERSHIP_QUERY)
                };
                GroupReport::new(&self.core.group_status(slot), Ownership::decode(&reply), &self.options)
            });
            self.agent.set_report(now, GroupId(group), report.as_ref().and(earlier.get(&group)).cloned());
            self.inspected.extend(report.map(|report| (group, report)));
        }
        let Some(slot) = self.agent.led_catalog().and_then(|group| self.slot(group.0)) else {
            self.catalog = None;
            return;
        };
        let last = self.core.group_status(slot).raft.last;
        if self.core.applied(slot) == last && self.catalog.as_ref().is_none_or(|(index, _)| *index != last.0)
        {
            let catalog = Catalog::decode(&self.query(slot, &[])).unwrap();
            self.agent.set_catalog(catalog.clone());
            self.catalog = Some((last.0, catalog));
        }
    }
}

impl Cluster {
    /// Group 1 and the catalog are on nodes 1 to 3, and group 2 is on nodes 3 to 5.
    pub(crate) fn new() -> Cluster {
        let mut cluster = Cluster::default();
        cluster.start_all();
        cluster
            .until("a catalog", |cluster| cluster.catalog().is_some_and(|catalog| catalog.groups.len() == 3));
        assert_eq!(cluster.perform(Change::Move { group: 2, voters: vec![3, 4, 5] }).phase, Phase::Done);
        cluster
    }

    pub(crate) fn start_all(&mut self) {
        NODES.into_iter().for_each(|id| self.start(id));
    }

    pub(crate) fn start(&mut self, id: u32) {
        if self.nodes.contains_key(&id) {
            return;
        }
        let (now, mut node) = (Moment(self.now), self.open(id));
        node.agent.set_level(LEVEL_WITH_LIMITS);
        node.agent.set_nodes(self.peers());
        for (other_id, other) in &mut self.nodes {
            other.core.handle(now, Event::LinkUp { hello: &node.core.hello() }).unwrap();
            node.core.handle(now, Event::LinkUp { hello: &other.core.hello() }).unwrap();
            other.bulletin.iter().for_each(|bulletin| node.agent.on_bulletin(*other_id, bulletin));
        }
        self.nodes.insert(id, node);
    }

    fn open(&mut self, id: u32) -> Node {
        let mut settings = CoreSettings::default();
        TimingPreset::Lan.apply_to(&mut settings.shard);
        (settings.snapshots.every_entries, settings.snapshots.keep_trailing_entries) = (40, 5);
        (settings.wal.segment_bytes, settings.wal.budget_bytes) = (256 << 10, 8 << 20);
        (settings.wal.payload_bytes_max, settings.wal.batch_bytes_max) = (32 << 10, 32 << 10);
        let founders: Vec<NodeId> = (1..=3).filter(|_| id <= 3).map(NodeId).collect();
        let groups = (1..=GROUPS).map(|group| GroupSetup {
            id: GroupId(group),
            founders: founders.clone(),
            preferred_leader: NodeId::NONE,
        });
        let boot = self.next_token();
        let options = CoreOptions {
            node: NodeId(id),
            core: CoreId(0),
            cluster: 7,
            boot,
            seed: boot,
            groups: groups.collect(),
            settings,
        };
        let blank = |seed| SimDisk::new(SimOptions { seed, capacity_bytes: 64 << 20 }).platter();
        let [log, snapshots] = self
            .disks
            .entry(id)
            .or_insert_with(|| [boot, !boot].map(blank))
            .each_ref()
            .map(|disk| ErasedDisk::new(disk.open().unwrap()));
        let machine = Box::new(|| ErasedMachine::new(WithCatalog::new(KvMachine::new())));
        let mut core =
            Core::open_with(Moment(self.now), options, Disks { log, snapshots }, machine, &mut |_, _| {})
                .unwrap();
        core.set_level(LEVEL_WITH_LIMITS);
        let mut options = Options::default();
        (options.node, options.groups, options.has_slots) = (id, GROUPS, true);
        Node {
            port: core.add_port(),
            core,
            agent: Agent::new(options.clone()),
            options,
            tasks: BTreeMap::new(),
            bulletin: None,
            inspected: BTreeMap::new(),
            catalog: None,
        }
    }

    pub(crate) fn cut_power(&mut self, id: u32) {
        if self.nodes.remove(&id).is_none() {
            return;
        }
        self.disks[&id].iter().for_each(SimPlatter::power_loss);
        for other in self.nodes.values_mut() {
            let link = other.core.link_of(NodeId(id), CoreId(0)).unwrap();
            other.core.handle(Moment(self.now), Event::LinkDown { link }).unwrap();
        }
    }

    fn peers(&self) -> BTreeMap<u32, Peer> {
        NODES.map(|id| (id, Peer::new("", self.nodes.contains_key(&id)))).into()
    }

    pub(crate) fn step(&mut self) {
        self.now += STEP_NANOS;
        let (now, peers) = (Moment(self.now), self.peers());
        let (mut frames, mut actions) = (Vec::new(), Vec::new());
        for (&id, node) in &mut self.nodes {
            node.core.wal().disk().downcast_mut::<SimDisk>().unwrap().advance(now.0);
            node.core.snapshot_disk().downcast_mut::<SimDisk>().unwrap().advance(now.0);
            node.core.turn(now).unwrap();
            let (mut answers, mut links) = (Completions::default(), Vec::new());
            node.core.ports_with_answers(&mut Vec::new());
            node.core.take_answers(node.port, &mut answers);
            for (answer, reply) in answers.iter() {
                match node.tasks.remove(&answer.token) {
                    Some(task) => node.agent.on_done(now, task, answer.result.map(drop)),
                    None => _ = self.answers.insert(answer.token, answer.result.map(|_| reply.to_vec())),
                }
            }
            node.core.links_with_frames(&mut links);
            for to in NODES {
                let Some(link) = node.core.link_of(NodeId(to), CoreId(0)).filter(|link| links.contains(link))
                else {
                    continue;
                };
                let mut bytes = Vec::new();
                while node.core.take_frames(link, &mut bytes) {
                    frames.push((id, to, std::mem::take(&mut bytes)));
                }
            }
            node.agent.set_nodes(peers.clone());
            node.observe(now);
            actions.extend(node.agent.poll(now).into_iter().map(|action| (id, action)));
        }
        for (from, to, bytes) in frames {
            let Some(Node { core, .. }) = self.nodes.get_mut(&to) else { continue };
            core.handle(
                now,
                Event::Frame { link: core.link_of(NodeId(from), CoreId(0)).unwrap(), bytes: &bytes },
            )
            .unwrap();
        }
        actions.into_iter().for_each(|(id, action)| self.act(id, action));
    }

    fn act(&mut self, id: u32, action: Action) {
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

    fn next_token(&mut self) -> u64 {
        self.token += 1;
        self.token
    }

    fn propose(&mut self, id: u32, group: u64, payload: &[u8]) -> u64 {
        let (token, slot) = (self.next_token(), Slot::by_id(GroupId(group)));
        let node = self.nodes.get_mut(&id).unwrap();
        node.core.handle(Moment(self.now), Event::Propose { port: node.port, token, slot, payload }).unwrap();
        token
    }

    /// Goes to the engine directly, without the catalog.
    pub(crate) fn operate(&mut self, id: u32, group: u64, operation: GroupOperation) -> u64 {
        let token = self.next_token();
        let node = self.nodes.get_mut(&id).unwrap();
        node.core.operate(Moment(self.now), node.port, token, GroupId(group), operation);
        token
    }

    /// Starts to write a new key in the upper half of the slots, routed by some node's directory.
    pub(crate) fn write(&mut self) {
        let mut keys = (0..).map(|n| format!("{}/{n}", self.token).into_bytes());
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

    pub(crate) fn leader(&self, group: u64) -> Option<u32> {
        self.nodes
            .iter()
            .find(|(_, node)| node.slot(group).is_some_and(|slot| node.core.is_leader(slot)))
            .map(|(id, _)| *id)
    }

    pub(crate) fn hosts(&self, group: u64) -> Vec<u32> {
        self.nodes.iter().filter(|(_, node)| node.slot(group).is_some()).map(|(id, _)| *id).collect()
    }

    pub(crate) fn directory(&self, id: u32) -> &Directory {
        self.nodes[&id].agent.directory()
    }

    pub(crate) fn catalog(&self) -> Option<&Catalog> {
        self.nodes.values().find_map(|node| Some(&node.catalog.as_ref()?.1))
    }

    pub(crate) fn request(&mut self, changes: &[Change]) -> Command {
        self.until("the catalog", |cluster| cluster.catalog().is_some());
        let mut request = self.catalog().unwrap().request(self.token);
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
            let (node, mut get) = (&self.nodes[&self.leader(group).unwrap()], Vec::new());
            kv::Query::Get { key }.encode(&mut get);
            assert_eq!(
                kv::Reply::decode(&node.query(node.slot(group).unwrap(), &get)),
                Ok(kv::Reply::Value(b"1"))
            );
        }
        acknowledged.count()
    }

    fn agrees_with(&self, catalog: &Catalog) -> bool {
        let is_true = |(&id, record): (&u64, &GroupRecord)| {
            let Some(node) = self.leader(id).map(|leader| &self.nodes[&leader]) else { return false };
            let slot = node.slot(id).unwrap();
            let status = node.core.group_status(slot);
            let slots = || {
                Ownership::decode(&node.query(slot, OWNERSHIP_QUERY))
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
            && self.nodes.values().all(|node| {
                node.groups()
                    .iter()
                    .all(|group| node.slot(*group).is_none() || catalog.groups.contains_key(group))
            })
            && catalog.groups.iter().all(is_true)
    }
}
