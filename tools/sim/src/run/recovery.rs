//! Destroys nodes while faults are at their worst, and recovers the cluster under further faults.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership, Split};
use logdrive::maintenance::{
    RecoverError, RecoverOptions, RecoveryPlan, Transport, TransportError, plan_recovery, recover,
};
use logdrive::mesh::Kind;
use logdrive::node::LEVEL_MAX;
use logdrive_shard::{GroupId, LogIndex, Moment, NodeId, Random};

use super::backups::Backups;
use super::event_loop::{run_for, start_world};
use super::heal::heal;
use super::liveness::{load_then_settle, run_final_checks};
use super::transport::WorldTransport;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, SECOND};
use crate::cluster::directory::{CATALOG, Stage};
use crate::cluster::stores::replica_counter;
use crate::counts::Tally;
use crate::faults::apply::{apply_fault, is_transient};
use crate::machine::effects::Cut;
use crate::machine::range::{KEYS, OWNED_KEYS_QUERY, ordered_name};
use crate::plan::fault::{Fault, Stop};
use crate::plan::inputs::START;
use crate::random::{RandomPurpose, chance, stream};
use crate::workload::commands::set_level;
use crate::workload::slots::first_slot;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// The most attempts that faults may disturb, and the attempts without faults that may follow.
const DISTURBED_MAX: u64 = 4;
const CALM_MAX: u64 = 4;

/// The phases of a run with a recovery.
pub(super) fn phases(world: &mut World) -> CheckResult {
    let mut random = stream(world.plan().seed, RandomPurpose::Heal, 1);
    start_world(world)?;
    let mut backups = Backups::new(world.plan())?;
    destroy_nodes(world, &mut backups, &mut random)?;
    let mut held = Vec::new();
    let has_losses = recover_until_done(world, &mut random, &mut held)?;
    for group in world.cluster.directory.ids().collect::<Vec<_>>() {
        let record = &world.cluster.directory[group];
        if is_held(world, group) || !world.cluster.is_dynamic(group) {
            continue;
        }
        let may_be_gone =
            record.is_removal_requested || record.successor.is_some() || record.stage < Stage::Established;
        ensure(may_be_gone || !held.contains(&group), "a group with a survivor is recovered", String::new)
            .map_err(|broken| broken.in_group(group))?;
        world.cluster.directory.advance(group, Stage::Removed);
    }
    load_then_settle(world)?;
    if chance(&mut random, 2) {
        (0..world.nodes()).try_for_each(|node| stop_node(world, node, Stop::PowerLoss))?;
        heal(world)?;
        load_then_settle(world)?;
    }
    check_owners(world, has_losses, &held)?;
    backups.after_healing(world)?;
    // The final program needs to know the keys of group 1, and the directory does not if a recovery may have undone a merge.
    let directory = &world.cluster.directory;
    if directory.ids().all(|group| directory[group].root != GroupId(1) || directory[group].joins.is_empty()) {
        run_final_checks(world)?;
    }
    world.notify(|observer, world| observer.finished(world))
}

/// Runs the faults. Some survivors stop early, so that they miss what happens last. Then the other nodes are lost for good.
fn destroy_nodes(world: &mut World, backups: &mut Backups, random: &mut Random) -> CheckResult {
    let end = world.plan().faults_end();
    let mut nodes: Vec<usize> = (0..world.nodes()).collect();
    let kept = 1 + random.below(nodes.len().div_ceil(2) as u64) as usize;
    while nodes.len() > kept {
        nodes.remove(random.below(nodes.len() as u64) as usize);
    }
    let mut stops: Vec<_> = nodes.iter().map(|&node| (random.below(3 * SECOND / 2), node)).collect();
    stops.retain(|_| chance(random, 2));
    stops.sort_unstable_by(|one, other| other.cmp(one));
    for (before, node) in stops {
        backups.run_until(world, end.saturating_sub(before).max(START))?;
        world.cluster.nodes[node].stays_down = true;
        stop_node(world, node, Stop::PowerLoss)?;
    }
    backups.run_until(world, end)?;
    world.notify(|observer, world| observer.interrupted(world))?;
    // A node that its peers refuse, or that cannot start, is no survivor.
    let is_fit = |node: &usize| !world.has_lost_data(*node);
    nodes.retain(is_fit);
    nodes.extend((0..world.nodes()).find(is_fit).filter(|_| nodes.is_empty()));
    world.cluster.disaster.has_struck = true;
    (0..world.nodes()).for_each(|node| world.services.stop(node));
    if world.setup.shape.has_catalog {
        // The last check is that of the clients by key, who need the services.
        world.programs.finally.pop();
    }
    world.keep_observers(|observer| observer.outlasts_recovery());
    for node in (0..world.nodes()).filter(|node| !nodes.contains(node)) {
        give_up(world, node)?;
    }
    for node in nodes {
        set_level(world.timeline.now(), &mut world.cluster, &mut world.operators, node, LEVEL_MAX);
    }
    heal(world)
}

fn give_up(world: &mut World, node: usize) -> CheckResult {
    stop_node(world, node, Stop::PowerLoss)?;
    let state = &mut world.cluster.nodes[node];
    (state.has_lost_data, state.stays_down) = (true, true);
    world.trace.note(world.timeline.now(), state.id, "is lost for good".to_owned());
    world.cluster.disaster.lost.push(state.id);
    Ok(())
}

/// Whether a running node has any state of a group.
fn is_held(world: &World, group: GroupId) -> bool {
    let mut replicas = (0..world.nodes()).filter_map(|node| world.replica(node, group));
    replicas.any(|(core, slot)| core.group_status(slot).raft.last > LogIndex(0))
}

/// Repeats the recovery as an operator would, until a plan finds nothing to do. Returns whether any group was given up.
/// `held` gets the groups with a survivor at the first plan: until then, replicas that were removed earlier still retire.
fn recover_until_done(
    world: &mut World,
    random: &mut Random,
    held: &mut Vec<GroupId>,
) -> Result<bool, Box<Violation>> {
    let disturbed = random.below(DISTURBED_MAX + 1);
    let (mut has_losses, mut last) = (false, None);
    for attempt in 0..=disturbed + CALM_MAX {
        run_for(world, 2 * world.setup.election_base())?;
        let result = attempt_recovery(world, Random::new(random.next_u64()), attempt < disturbed, held)?;
        world.trace.note(world.timeline.now(), NodeId::NONE, format!("the recovery ends: {result:?}"));
        match &result {
            Ok((plan, _)) if attempt >= disturbed && plan.groups.is_empty() && plan.hindered.is_empty() => {
                return Ok(has_losses || !plan.without_survivor.is_empty());
            }
            Ok((plan, done)) => {
                let lacks_room =
                    plan.hindered.iter().chain(&done.hindered).any(|it| it.why.contains("log is full"));
                world.mark("recoveries hindered by a full log", lacks_room);
                has_losses |= !plan.without_survivor.is_empty() || !done.without_survivor.is_empty();
                count(world, done);
                // The advice for the problems that outlast faults is a restart.
                for hindered in &done.hindered {
                    world.reached.tally("groups with a hindered survivor");
                    stop_node(world, hindered.node.0 as usize - 1, Stop::Clean)?;
                }
            }
            Err(_) => {
                has_losses = true;
                world.reached.tally("recoveries interrupted");
            }
        }
        last = Some(result);
        heal(world)?;
    }
    Err(Violation::new("a recovery succeeds once faults have ended", format!("{last:?}")))
}

fn count(world: &mut World, done: &RecoveryPlan) {
    let cuts = done.groups.iter().map(|group| group.cuts.len()).sum();
    for (path, count) in [
        ("groups recovered", done.groups.len()),
        ("groups left alone by a recovery", done.healthy.len()),
        ("groups without a survivor", done.without_survivor.len()),
        ("splits called off by a recovery", done.unborn.len()),
        ("splits repeated by a recovery", cuts),
    ] {
        world.reached.tally_by(path, count as u64);
    }
}

/// A plan, and what was done about it.
type Attempt = Result<(RecoveryPlan, RecoveryPlan), RecoverError>;

fn attempt_recovery(
    world: &mut World,
    mut random: Random,
    is_disturbed: bool,
    held: &mut Vec<GroupId>,
) -> Result<Attempt, Box<Violation>> {
    // A survivor whose disks keep it from starting has been given up meanwhile.
    let lost: Vec<_> =
        world.cluster.nodes.iter().filter(|node| node.has_lost_data).map(|node| node.id).collect();
    world.cluster.disaster.lost.clone_from(&lost);
    let mut options = RecoverOptions::new(&lost);
    let (arguments, hot) = (split_arguments(world), Rc::new(Cell::new(0)));
    options.discard_lost_groups = true;
    options.patience = Duration::from_secs(3);
    options.split_argument = Box::new(move |group, child, _| arguments.get(&(group, child)).cloned());
    let faults =
        world.faults().iter().filter(|fault| is_disturbed && is_transient(&fault.what)).cloned().collect();
    let mut transport = WorldTransport::new(world, Random::new(random.next_u64()));
    let plan = plan_recovery(&mut transport, &options);
    if plan.is_ok() && held.is_empty() {
        held.extend(transport.world.cluster.directory.ids().filter(|group| is_held(transport.world, *group)));
    }
    let mut disturbed = Disturbed { transport, faults, hot: Rc::clone(&hot), random, verdict: Ok(()) };
    options.on_step = Box::new(move |_| hot.set(EXCHANGES_PER_STEP));
    let result = plan.and_then(|plan| recover(&mut disturbed, &options, &plan).map(|done| (plan, done)));
    disturbed.verdict.and(disturbed.transport.finish()).map(|()| result)
}

/// For each group and each of its descendants, the argument of the split that separates them.
fn split_arguments(world: &World) -> BTreeMap<(GroupId, GroupId), Vec<u8>> {
    let directory = &world.cluster.directory;
    let mut arguments = BTreeMap::new();
    for descendant in directory.ids() {
        let Some(cut) = directory[descendant].cut else { continue };
        // One that has absorbed its lower neighbour begins where that one did.
        let survivors = (0..world.nodes()).filter(|&node| world.replica(node, descendant).is_some());
        let homes = survivors.map(|node| world.home(node, descendant));
        let count = homes.map(|(at, slot)| replica_counter(&world.cluster, at, slot).count).max();
        let joins = directory[descendant].joins.iter().filter(|join| count >= Some(join.places().end));
        let absorbed = joins.map(|join| &directory[join.right]).filter(|right| !right.is_guest);
        let start = absorbed.map(|right| right.owned().start as u8).fold(cut.key as u8, Ord::min);
        for ancestor in std::iter::successors(directory[descendant].parent, |group| directory[*group].parent)
        {
            let argument = match world.setup.shape.has_slots {
                true => Split::cut(first_slot(directory[ancestor].keys.start), first_slot(cut.key))
                    .map(Split::encode),
                false if world.setup.shape.has_catalog => Some(ordered_name(cut.key).into()),
                false => Some(vec![start]),
            };
            arguments.extend(argument.map(|argument| ((ancestor, descendant), argument)));
        }
    }
    arguments
}

/// For this many exchanges after a step has begun, faults are likely.
const EXCHANGES_PER_STEP: u32 = 3;

/// Repeats faults of the run, mostly just after a step of the recovery has begun.
struct Disturbed<'w> {
    transport: WorldTransport<'w>,
    faults: Vec<Fault>,
    hot: Rc<Cell<u32>>,
    random: Random,
    verdict: CheckResult,
}

impl Disturbed<'_> {
    fn maybe_strike(&mut self) {
        let hot = self.hot.replace(self.hot.get().saturating_sub(1));
        if self.faults.is_empty() || !chance(&mut self.random, if hot > 0 { 6 } else { 200 }) {
            return;
        }
        let world = &mut *self.transport.world;
        let fault = self.faults[self.random.below(self.faults.len() as u64) as usize].clone();
        // Half of them are over before the coordinator notices.
        let span = if chance(&mut self.random, 2) { fault.span.min(MILLISECOND) } else { fault.span };
        if self.verdict.is_ok() {
            self.verdict = apply_fault(world, Fault { at: world.now(), span, ..fault });
        }
    }
}

impl Transport for Disturbed<'_> {
    fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError> {
        self.transport.nodes()
    }

    fn exchange(
        &mut self,
        requests: Vec<(NodeId, Vec<u8>)>,
        patience: Duration,
    ) -> Vec<Result<Vec<u8>, TransportError>> {
        let replies = self.transport.exchange(requests, patience);
        self.maybe_strike();
        replies
    }

    fn sleep(&mut self, time: Duration) {
        self.transport.sleep(time);
    }

    fn now(&self) -> Moment {
        self.transport.now()
    }

    fn unix_ms(&self) -> u64 {
        self.transport.unix_ms()
    }

    fn exclude(&mut self, on: NodeId, lost: &[NodeId], _: Duration) -> Result<(), TransportError> {
        let (cluster, node) = (&mut self.transport.world.cluster, on.0 as usize - 1);
        let core = cluster.cores_of(node).find_map(|at| cluster.core(at)).ok_or("connection refused")?;
        core.set_removed_nodes(lost.to_vec());
        cluster.disaster.informed.insert(node);
        Ok(())
    }
}

/// Checks that no key has two owners, and that each has one unless groups were given up or removed.
fn check_owners(world: &mut World, has_losses: bool, held: &[GroupId]) -> CheckResult {
    let mut owners = BTreeMap::<GroupId, u16>::new();
    let mut incomplete = BTreeSet::new();
    let ids = world.cluster.directory.ids().filter(|group| world.setup.shape.is_dynamic && *group != CATALOG);
    for group in ids.collect::<Vec<_>>() {
        let record = &world.cluster.directory[group];
        let root = record.root;
        let has_merged = record.successor.is_some() && held.contains(&group);
        // A recovery cannot tell such a group from one that was removed, even if a child of it has survived.
        let is_unknown = record.cut.is_none() && world.cluster.is_dynamic(group) && !held.contains(&group);
        let has_survived = |cut: &Cut| is_held(world, cut.child);
        world.mark(
            "lost groups with a surviving child",
            is_unknown && !record.is_removal_requested && record.children.iter().any(has_survived),
        );
        if record.is_removal_requested
            || is_unknown
            || (record.cut.is_some() && !is_held(world, group) && !has_merged)
        {
            incomplete.insert(root);
        }
        let replicas = (0..world.nodes()).filter_map(|node| world.replica(node, group));
        let leaders = replicas.filter(|(core, slot)| core.is_leader(*slot)).count();
        ensure(leaders <= 1, "one group lives under an id", String::new)
            .map_err(|broken| broken.in_group(group))?;
        let Some(keys) = owned_keys(world, group)? else { continue };
        let mut first_keys = world.cluster.directory[group].keys.clone().filter(|key| *key < KEYS as u32);
        world.mark(
            "recovered groups without their first keys",
            keys != 0 && first_keys.all(|key| keys >> key & 1 == 0),
        );
        let taken = owners.entry(root).or_default();
        ensure(*taken & keys == 0, "no key has two owners", || format!("{keys:#018b} and {taken:#018b}"))
            .map_err(|broken| broken.in_group(group))?;
        *taken |= keys;
    }
    owners.retain(|root, _| !has_losses && !incomplete.contains(root));
    owners.into_iter().try_for_each(|(root, keys)| {
        ensure(keys == u16::MAX, "every key has an owner", || format!("{keys:#018b}"))
            .map_err(|broken| broken.in_group(root))
    })
}

/// Asks the leader, if there is one.
fn owned_keys(world: &mut World, group: GroupId) -> Result<Option<u16>, Box<Violation>> {
    let Some(leader) = world.leader_of(group) else { return Ok(None) };
    let ((at, slot), token) = (world.cluster.request_target(leader, group), world.maintenance.next_token());
    let Some(port) = world.cluster.cores[at.0].live.as_ref().map(|live| live.port) else { return Ok(None) };
    let read = Kind::Read(ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO });
    let has_slots = world.setup.shape.has_slots;
    let query = if has_slots { [&[u8::MAX; 8], OWNERSHIP_QUERY].concat() } else { OWNED_KEYS_QUERY.into() };
    // The reply follows the counter. A group with hash slots that was never split has all of them.
    let keys_in = |reply: Vec<u8>| match Ownership::decode(&reply[8..]).map(Ownership::slots) {
        _ if !has_slots => reply.last_chunk().copied().map(u16::from_le_bytes),
        Some(slots) => {
            Some((0..KEYS as u32).filter(|key| slots.contains(&first_slot(*key))).map(|key| 1 << key).sum())
        }
        None => Some(u16::MAX),
    };
    world.cluster.input(world.timeline.now(), at, read.event(port, token, slot, &query));
    for _ in 0..SECOND / MILLISECOND {
        run_for(world, MILLISECOND)?;
        if let Some(reply) = world.maintenance.take(token) {
            return Ok(reply.ok().and_then(keys_in));
        }
    }
    Err(Violation::new("a local read is answered", String::new()).in_group(group))
}
