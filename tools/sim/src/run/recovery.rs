//! Destroys nodes while faults are at their worst, and recovers the cluster under further faults.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use logdrive::kv::slots::Split;
use logdrive::maintenance::{
    RecoverError, RecoverOptions, RecoveryPlan, SplitArgument, Transport, TransportError, plan_recovery,
    recover,
};
use logdrive_shard::{GroupId, Moment, NodeId, Random};

use super::aftermath::{Survived, check_owners, is_held, return_lost_nodes};
use super::backups::Backups;
use super::event_loop::{run_for, start_world};
use super::heal::heal;
use super::liveness::{load_then_settle, run_final_checks};
use super::mending::catalog_goes_on;
use super::transport::WorldTransport;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, SECOND};
use crate::cluster::directory::{CATALOG, Stage};
use crate::cluster::stores::replica_counter;
use crate::counts::Tally;
use crate::faults::apply::{apply_fault, is_transient};
use crate::machine::keys::encode_split;
use crate::plan::fault::{Fault, Stop};
use crate::plan::inputs::START;
use crate::random::{RandomPurpose, chance, stream};
use crate::workload::commands::set_level;
use crate::workload::slots::first_slot;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// The most attempts that faults may disturb, and the attempts without faults that may follow.
pub(super) const DISTURBED_MAX: u64 = 4;
pub(super) const CALM_MAX: u64 = 4;

/// The phases of a run with a recovery.
pub(super) fn phases(world: &mut World) -> CheckResult {
    let mut random = stream(world.plan().seed, RandomPurpose::Heal, 1);
    start_world(world)?;
    let mut backups = Backups::new(world.plan())?;
    let survivors = choose_survivors(world, &mut backups, &mut random)?;
    let mut survived = None;
    let (has_losses, done) = lose_and_recover(world, &survivors, &mut random, &mut survived)?;
    let survived = survived.unwrap_or_default();
    for group in world.cluster.directory.ids().collect::<Vec<_>>() {
        let record = &world.cluster.directory[group];
        if is_held(world, group) || !world.cluster.is_dynamic(group) {
            continue;
        }
        let may_be_gone =
            record.is_removal_requested || record.successor.is_some() || record.stage < Stage::Established;
        ensure(
            may_be_gone || !survived.groups.contains(&group),
            "a group with a survivor is recovered",
            String::new,
        )
        .map_err(|broken| broken.in_group(group))?;
        world.cluster.directory.advance(group, Stage::Removed);
    }
    load_then_settle(world)?;
    if chance(&mut random, 2) {
        (0..world.nodes()).try_for_each(|node| stop_node(world, node, Stop::PowerLoss))?;
        heal(world)?;
        load_then_settle(world)?;
    }
    let has_gaps = check_owners(world, has_losses, &survived)?;
    backups.after_healing(world, has_gaps && world.setup.shape.has_catalog && is_held(world, CATALOG))?;
    // The final program needs to know the keys of group 1, and the directory does not if a recovery may have undone a merge.
    let directory = &world.cluster.directory;
    if directory.ids().all(|group| directory[group].root != GroupId(1) || directory[group].joins.is_empty()) {
        run_final_checks(world)?;
    }
    world.notify(|observer, world| observer.finished(world))?;
    return_lost_nodes(world)?;
    catalog_goes_on(world, &done, &mut random)
}

/// Destroys all nodes but the survivors, and recovers those.
pub(super) fn lose_and_recover(
    world: &mut World,
    survivors: &[usize],
    random: &mut Random,
    survived: &mut Option<Survived>,
) -> Result<(bool, RecoveryPlan), Box<Violation>> {
    world.cluster.disaster.has_struck = true;
    (0..world.nodes()).for_each(|node| world.services.stop(node));
    if world.setup.shape.has_catalog {
        // The last check is that of the clients by key, who need the services. It runs once they are back.
        world.programs.finally.pop();
    }
    world.keep_observers(|observer| observer.outlasts_recovery());
    destroy_others(world, survivors)?;
    heal(world)?;
    recover_until_done(world, random, survived)
}

/// Runs the faults. Some survivors stop early, so that they miss what happens last.
pub(super) fn choose_survivors(
    world: &mut World,
    backups: &mut Backups,
    random: &mut Random,
) -> Result<Vec<usize>, Box<Violation>> {
    let end = world.plan().faults_end();
    let mut nodes: Vec<usize> = (0..world.nodes()).collect();
    let kept = 1 + random.below(nodes.len().div_ceil(2) as u64) as usize;
    while nodes.len() > kept {
        nodes.remove(random.below(nodes.len() as u64) as usize);
    }
    let longest = if chance(random, 3) { end.saturating_sub(START).max(1) } else { 3 * SECOND / 2 };
    let mut stops: Vec<_> = nodes.iter().map(|&node| (random.below(longest), node)).collect();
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
    Ok(nodes)
}

pub(super) fn destroy_others(world: &mut World, survivors: &[usize]) -> CheckResult {
    for node in (0..world.nodes()).filter(|node| !survivors.contains(node)) {
        give_up(world, node)?;
    }
    let level = world.plan().recovery_level();
    for &node in survivors {
        set_level(world.timeline.now(), &mut world.cluster, &mut world.operators, node, level);
    }
    Ok(())
}

fn give_up(world: &mut World, node: usize) -> CheckResult {
    stop_node(world, node, Stop::PowerLoss)?;
    if !world.has_lost_data(node) && !world.disk_lied(node) {
        world.cluster.disaster.intact.insert(node);
    }
    let state = &mut world.cluster.nodes[node];
    (state.has_lost_data, state.stays_down) = (true, true);
    world.trace.note(world.timeline.now(), state.id, "is lost for good".to_owned());
    world.cluster.disaster.lost.push(state.id);
    Ok(())
}

/// Repeats the recovery as an operator would, until a plan finds nothing to do. Returns whether any group was
/// given up, and the last result.
fn recover_until_done(
    world: &mut World,
    random: &mut Random,
    survived: &mut Option<Survived>,
) -> Result<(bool, RecoveryPlan), Box<Violation>> {
    let disturbed = random.below(DISTURBED_MAX + 1);
    let (mut has_losses, mut last) = (false, None);
    for attempt in 0..=disturbed + CALM_MAX {
        run_for(world, 2 * world.setup.election_base())?;
        let arguments = split_arguments(world);
        let argument = Box::new(move |group, child, _| arguments.get(&(group, child)).cloned());
        let result =
            attempt_recovery(world, Random::new(random.next_u64()), attempt < disturbed, argument, survived)?;
        match &result {
            Ok((plan, done))
                if attempt >= disturbed && plan.groups.is_empty() && plan.hindered.is_empty() =>
            {
                return Ok((has_losses || !plan.without_survivor.is_empty(), done.clone()));
            }
            Ok((plan, done)) => {
                has_losses |= !plan.without_survivor.is_empty() || !done.without_survivor.is_empty()
            }
            Err(_) => has_losses = true,
        }
        follow_up(world, &result)?;
        last = Some(result);
        heal(world)?;
    }
    Err(Violation::new("a recovery succeeds once faults have ended", format!("{last:?}")))
}

/// Counts what an attempt has done, and does what it asks of the operator.
pub(super) fn follow_up(world: &mut World, result: &Attempt) -> CheckResult {
    match result {
        Ok((plan, done)) => {
            let lacks_room =
                plan.hindered.iter().chain(&done.hindered).any(|it| it.why.contains("log is full"));
            world.mark("recoveries hindered by a full log", lacks_room);
            count(world, done);
            for hindered in &done.hindered {
                world.reached.tally("groups with a hindered survivor");
                follow_advice(world, hindered.node, &hindered.why)?;
            }
        }
        Err(error) => {
            world.reached.tally("recoveries interrupted");
            if let RecoverError::CannotSetAside { node, why, .. } = error
                && why.contains("restart")
                && world.disk_lied(node.0 as usize - 1)
            {
                world.reached.tally("restarts to set a state aside");
                follow_advice(world, *node, why)?;
            }
        }
    }
    Ok(())
}

/// The advice for the problems that outlast faults is a restart.
fn follow_advice(world: &mut World, node: NodeId, why: &str) -> CheckResult {
    let node = node.0 as usize - 1;
    // A damaged entry keeps a log full until its group is recovered, which takes room in that log.
    if why.contains("budget_bytes") && has_damaged_entries(world, node) {
        world.reached.tally("logs enlarged for a recovery");
        world.cluster.disaster.enlarged.insert(node);
    }
    stop_node(world, node, Stop::Clean)
}

fn has_damaged_entries(world: &World, node: usize) -> bool {
    let mut replicas = world.cluster.directory.ids().filter_map(|group| world.replica(node, group));
    replicas.any(|(core, slot)| core.group_status(slot).unreadable.is_some())
}

fn count(world: &mut World, done: &RecoveryPlan) {
    let cuts = done.groups.iter().map(|group| group.cuts.len()).sum();
    let removed = done.groups.iter().filter(|it| it.last.0 > 0 && !it.old_voters.contains(&it.node));
    for (path, count) in [
        ("groups recovered from a replica without a vote", removed.count()),
        ("groups recovered", done.groups.len()),
        ("groups left alone by a recovery", done.healthy.len()),
        ("groups without a survivor", done.without_survivor.len()),
        ("splits called off by a recovery", done.unborn.len()),
        ("splits repeated by a recovery", cuts),
        ("states set aside by a recovery", done.set_aside.len()),
    ] {
        world.reached.tally_by(path, count as u64);
    }
}

/// A plan, and what was done about it.
type Attempt = Result<(RecoveryPlan, RecoveryPlan), RecoverError>;

pub(super) fn attempt_recovery(
    world: &mut World,
    mut random: Random,
    is_disturbed: bool,
    split_argument: SplitArgument,
    survived: &mut Option<Survived>,
) -> Result<Attempt, Box<Violation>> {
    // A survivor whose disks keep it from starting has been given up meanwhile.
    let lost: Vec<_> =
        world.cluster.nodes.iter().filter(|node| node.has_lost_data).map(|node| node.id).collect();
    world.cluster.disaster.lost.clone_from(&lost);
    let mut options = RecoverOptions::new(&lost);
    let hot = Rc::new(Cell::new(0));
    options.give_up.clone_from(&world.cluster.disaster.given_up);
    options.discard_lost_groups = true;
    options.patience = Duration::from_secs(3);
    options.split_argument = split_argument;
    let faults =
        world.faults().iter().filter(|fault| is_disturbed && is_transient(&fault.what)).cloned().collect();
    let mut transport = WorldTransport::new(world, Random::new(random.next_u64()));
    let plan = plan_recovery(&mut transport, &options);
    if let Ok(plan) = &plan {
        survived.get_or_insert_with(|| Survived::take(transport.world, plan)).drop_rotted(transport.world);
    }
    let mut disturbed = Disturbed { transport, faults, hot: Rc::clone(&hot), random, verdict: Ok(()) };
    options.on_step = Box::new(move |_| hot.set(EXCHANGES_PER_STEP));
    let result = plan.map(|plan| (recover(&mut disturbed, &options, &plan), plan));
    let written = std::mem::take(&mut disturbed.transport.set_aside);
    disturbed.verdict.and(disturbed.transport.finish())?;
    if let (Ok((done, plan)), Some(survived)) = (&result, survived) {
        survived.note_files(world, &written, plan, done.as_ref().ok())?;
    }
    let result = result.and_then(|(done, plan)| Ok((plan, done?)));
    world.trace.note(world.timeline.now(), NodeId::NONE, format!("the recovery ends: {result:?}"));
    Ok(result)
}

/// For each two groups of a family, the argument that ends the first where the second begins.
fn split_arguments(world: &World) -> BTreeMap<(GroupId, GroupId), Vec<u8>> {
    let directory = &world.cluster.directory;
    let mut arguments = BTreeMap::new();
    for upper in directory.ids() {
        let Some(cut) = directory[upper].cut else { continue };
        // One that has absorbed its lower neighbour begins where that one did.
        let survivors = (0..world.nodes()).filter(|&node| world.replica(node, upper).is_some());
        let homes = survivors.map(|node| world.home(node, upper));
        let count = homes.map(|(at, slot)| replica_counter(&world.cluster, at, slot).count).max();
        let joins = directory[upper].joins.iter().filter(|join| count >= Some(join.places().end));
        let absorbed = joins.map(|join| &directory[join.right]).filter(|right| !right.is_guest);
        let start = absorbed.map(|right| right.owned().start).fold(cut.key, Ord::min);
        let root = directory[upper].root;
        for lower in directory.ids().filter(|other| directory[*other].root == root && *other != upper) {
            let argument = match world.setup.shape.has_slots {
                true => Split::cut(first_slot(directory[lower].keys.start), first_slot(cut.key))
                    .map(Split::encode),
                false => Some(encode_split(start, None)),
            };
            arguments.extend(argument.map(|argument| ((lower, upper), argument)));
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
