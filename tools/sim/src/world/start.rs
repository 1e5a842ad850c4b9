//! Starts a node's process.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use logdrive::api::CoreSettings;
use logdrive::core::{Core, CoreOptions, Disks, OpenError};
use logdrive::mesh::Mesh;
use logdrive::wire::BootName;
use logdrive_shard::{Moment, NodeId, Random};

use super::jobs::stop_store;
use super::services::start_service;
use super::show::{show_applied, show_disk};
use super::state::World;
use crate::check::{CheckResult, Violation};
use crate::clock::{MILLISECOND, NEVER, NodeClock, SECOND};
use crate::cluster::buggify::RunBuggify;
use crate::cluster::coverage::{
    count_disk_faults, count_losses, count_snapshot_faults, count_snapshot_start,
};
use crate::cluster::crashes::{clear_read_corruption, take_startup_crash};
use crate::cluster::disk::{DiskEvents, WatchedDisk};
use crate::cluster::node::{CoreAt, Jobs, RunningCore, SimCore};
use crate::cluster::stages::{note_cuts, note_splits_at_start, note_stages, take_events};
use crate::cluster::startup::empty_registry;
use crate::cluster::stores::open_store;
use crate::counts::Tally;
use crate::machine::commands::AppliedLog;
use crate::machine::journal::lock;
use crate::machine::replayed::replayed_machine;
use crate::machine::simulated::Machine;
use crate::machine::tasks::LongTasks;
use crate::plan::fault::Stop;
use crate::plan::shape::Shape;
use crate::random::{chance, within};

/// A node with damaged disks is abandoned after this many consecutive failed starts.
const REFUSALS_MAX: u32 = 5;

/// Short enough for each group to be compared several times during the faults.
const COMPARE_INTERVAL: Duration = Duration::from_millis(400);

/// Performs a scheduled start unless it was superseded.
pub(crate) fn start_if_due(world: &mut World, node: usize) -> CheckResult {
    let state = &mut world.cluster.nodes[node];
    if state.starts_at != world.timeline.now() {
        return Ok(());
    }
    state.starts_at = NEVER;
    match state.is_up || state.stays_down {
        true => Ok(()),
        false => start_node(world, node),
    }
}

/// Starts a node's process on its directories.
pub(crate) fn start_node(world: &mut World, node: usize) -> CheckResult {
    world.trace.note(world.timeline.now(), world.cluster.nodes[node].id, "starts".to_owned());
    world.reached.tally("starts");
    // The boot counter and the boot's name are durable before anything else.
    let name = BootName(world.cluster.random.boots.next_u64().max(1));
    let state = &mut world.cluster.nodes[node];
    state.boot += 1;
    state.is_up = true;
    state.starts_at = NEVER;
    state.paused_until = 0;
    state.pending_crash = None;
    let shown = state.clock.shows(world.timeline.now());
    if chance(&mut world.cluster.random.lifecycle, 4) {
        // The machine rebooted too, which resets its clock.
        state.clock = NodeClock::new(
            world.timeline.now(),
            within(&mut world.cluster.random.lifecycle, SECOND..shown.max(2 * SECOND)),
        );
    }
    let startup_crash = take_startup_crash(&mut world.cluster, node);
    world.mesh.begin_boot(&world.cluster, node);
    world.fatal.open_marker(&world.cluster, node);
    lock(&world.cluster.nodes[node].journal).feeds_replies = world.setup.shape.feeds_replies;
    lock(&world.cluster.nodes[node].journal).follows_level = world.setup.shape.has_slots;
    lock(&world.cluster.nodes[node].journal).room.clone_from(&world.cluster.nodes[node].room);
    open_store(&mut world.cluster, &world.fatal, node)?;
    world.cluster.nodes[node].registry = empty_registry(&world.setup, node);
    for at in world.cluster.nodes[node].cores.clone() {
        let (id, state) = (world.cluster.nodes[node].id, &mut world.cluster.cores[at]);
        state.names = state.names.begin(name);
        if !world.damage.disk_lied(node) {
            state
                .manifest
                .check(&state.device, name.0, &mut world.reached)
                .map_err(|broken| broken.on_node(id))?;
        }
        state.manifest.reopen();
    }
    let (has_core_moves, mut unsettled) = (world.setup.plan.has_core_moves(), Vec::new());
    if has_core_moves {
        let called = Arc::clone(&world.cluster.nodes[node].called);
        world.cluster.nodes[node].registry.set_waker(move |core| lock(&called).push(core));
    }
    for at in world.cluster.nodes[node].cores.clone() {
        world.cluster.cores[at].device.revive();
        world.cluster.cores[at].snapshots.revive();
        if let Some((_, operations, _)) = startup_crash.filter(|(core, ..)| *core == at) {
            world.cluster.cores[at].device.halt_after(operations);
        }
        let opened = open_core(world, CoreAt(at))?.map(|opened| unsettled.push(opened));
        // Which core has a replica is known only once all have read their logs.
        if !has_core_moves || unsettled.len() == world.cluster.nodes[node].cores.len() {
            unsettled.iter_mut().for_each(|opened| opened.core.settle_moves());
            unsettled.drain(..).try_for_each(|opened| run_core(world, opened))?;
        }
        let has_died =
            world.fatal.has_died(world.timeline.now(), &world.cluster, &mut world.reached, node)?;
        if has_died || opened.is_err() {
            unsettled.clear();
        }
        match (opened, startup_crash) {
            _ if has_died => return crash_during_startup(world, node, Stop::Kill),
            (Ok(()), _) => {}
            (Err(_), Some((.., how))) if world.cluster.cores[at].device.halted() => {
                return crash_during_startup(world, node, how);
            }
            (Err(error), _) => return on_start_failed(world, node, &error),
        }
    }
    // The log ends are persisted before any peer is contacted.
    for at in world.cluster.nodes[node].cores.clone() {
        let state = &mut world.cluster.cores[at];
        let end = state.live.as_ref().map_or(0, |live| live.durable_end);
        state.names = state.names.with_end(end);
    }
    world.cluster.nodes[node].refusals = 0;
    start_service(world, node);
    Ok(())
}

/// Crashes a process during startup.
fn crash_during_startup(world: &mut World, node: usize, how: Stop) -> CheckResult {
    world.reached.tally("crashes while starting");
    stop_store(world, node, how)?;
    world.trace.note(
        world.timeline.now(),
        world.cluster.nodes[node].id,
        format!("ends while it starts: {how:?}"),
    );
    world.cluster.nodes[node].is_up = false;
    for at in world.cluster.nodes[node].cores.clone() {
        count_disk_faults(&mut world.cluster, &mut world.injected, CoreAt(at));
        count_snapshot_faults(&mut world.cluster, &mut world.injected, CoreAt(at));
        let state = &mut world.cluster.cores[at];
        (state.live, state.turn_at) = (None, NEVER);
        state.device.revive();
        if how == Stop::PowerLoss {
            state.device.power_loss();
            state.snapshots.power_loss();
        }
    }
    clear_read_corruption(&mut world.cluster, node);
    world.cluster.start_later(&mut world.timeline, node, MILLISECOND);
    world.notify(|observer, world| observer.stopped(world, node))
}

fn on_start_failed(world: &mut World, node: usize, error: &OpenError) -> CheckResult {
    let id = world.cluster.nodes[node].id;
    if !world.cluster.nodes[node].disk_is_suspect {
        return Err(Violation::new("a node with healthy disks starts", error.to_string()).on_node(id));
    }
    world.reached.tally("starts refused by a disk");
    world.trace.note(world.timeline.now(), world.cluster.nodes[node].id, format!("does not start: {error}"));
    world.cluster.nodes[node].is_up = false;
    for at in world.cluster.nodes[node].cores.clone() {
        count_disk_faults(&mut world.cluster, &mut world.injected, CoreAt(at));
        count_snapshot_faults(&mut world.cluster, &mut world.injected, CoreAt(at));
        world.cluster.cores[at].live = None;
        world.cluster.cores[at].turn_at = NEVER;
        world.cluster.cores[at].device.clear_faults();
        world.cluster.cores[at].snapshots.clear_faults();
    }
    world.cluster.nodes[node].refusals += 1;
    if world.cluster.nodes[node].refusals >= REFUSALS_MAX && world.damage.holds_damage(&world.cluster, node) {
        // The operator will replace it. To its peers it is simply down.
        world.reached.tally("nodes given up for their disks");
        let state = &mut world.cluster.nodes[node];
        (state.has_lost_data, state.stays_down) = (true, true);
        return Ok(());
    }
    world.cluster.start_later(&mut world.timeline, node, 200 * MILLISECOND);
    Ok(())
}

fn machine_factory(world: &World, at: CoreAt, applied: &AppliedLog) -> Box<dyn FnMut() -> Machine> {
    let (setup, cluster) = (&world.setup, &world.cluster);
    let (kind, Shape { filler_bytes, feeds_replies, has_slots, .. }) =
        (setup.plan.machine, setup.shape.clone());
    let (program, applied) = (Rc::clone(&cluster.nodes[cluster.node_of(at)].program), Rc::clone(applied));
    let (cuts, steps) =
        (setup.shape.is_dynamic.then(|| Rc::clone(&cluster.directory.cuts)), Rc::clone(&cluster.steps));
    let user = world.clients.user().map(|user| Rc::clone(&user.machine));
    let (replayed, room) = (replayed_machine(&setup.plan), cluster.nodes[cluster.node_of(at)].room.clone());
    let marks = setup.plan.has_long_tasks().then(|| Arc::clone(&world.buggify.marks));
    Box::new(move || {
        let machine = Machine::new(kind, filler_bytes, Rc::clone(&applied))
            .of(&program)
            .with_room(room.clone())
            .feeding_replies(feeds_replies)
            .with_tasks(marks.clone().map(|marks| LongTasks::new(at.0 as u64, marks)));
        match (&user, replayed, &cuts) {
            (Some(make), ..) => machine.with_inner(make(), &steps, cuts.clone()),
            (_, Some(make), _) if has_slots => machine.with_inner(make(), &steps, cuts.clone()).with_time(),
            (_, Some(make), _) => machine.with_inner(make(), &steps, cuts.clone()),
            (.., Some(cuts)) => machine.with_ranges(cuts),
            _ => machine,
        }
    })
}

/// Ends a core's long tasks in any order. They take a few milliseconds, and in some starts tens of them.
fn helper_schedule(seed: u64) -> impl FnMut(usize) -> Option<usize> {
    let mut random = Random::new(seed);
    let one_in = [2, 2, 4, 20][random.below(4) as usize];
    move |waiting| chance(&mut random, one_in).then(|| random.below(waiting as u64) as usize)
}

/// A core that has recovered, and is not connected to the world yet.
struct OpenedCore {
    at: CoreAt,
    core: SimCore,
    applied: AppliedLog,
    disk_events: Option<DiskEvents>,
}

fn open_core(world: &mut World, at: CoreAt) -> Result<Result<OpenedCore, OpenError>, Box<Violation>> {
    let seed = world.cluster.random.lifecycle.next_u64();
    let applied = Rc::default();
    let make = machine_factory(world, at, &applied);
    let disk_events = world.watches_disks().then(Rc::default);
    let state = &mut world.cluster.cores[at.0];
    let node = &world.cluster.nodes[state.node];
    let opened = state.device.open().and_then(|log| Ok((log, state.snapshots.open()?)));
    let (disk, snapshots) = match opened {
        Ok(disks) => disks,
        Err(error) => return Err(Violation::new("the directories are not locked", error.to_string())),
    };
    let mut options = CoreOptions {
        node: node.id,
        core: state.id,
        cluster: world.cluster.disaster.cluster_id(),
        boot: node.boot,
        seed,
        groups: state.groups[..state.configured].to_vec(),
        settings: with_scaled_timeouts(&world.setup.settings, node.timeouts_permille),
    };
    if world.cluster.disaster.enlarged.contains(&state.node) {
        options.settings.wal.budget_bytes *= 4;
    }

    let buggify = RunBuggify::of_core(&world.buggify, at.0, node.boot);
    let log = WatchedDisk::new(disk, disk_events.clone()).with_buggify(buggify);
    let disks = Disks { log, snapshots: WatchedDisk::new(snapshots, None) };
    let now = Moment(node.clock.shows(world.timeline.now()));
    let opened = match node.store.clone() {
        Some(store) => {
            let wrap = match world.setup.shape.has_slots || world.setup.shape.has_rows {
                true => |front| Machine::in_front_of_store(front).with_time(),
                false => Machine::in_front_of_store,
            };
            Core::open_on_disk(now, options, disks, store, wrap, &mut |_, _| {})
        }
        None => {
            Core::open_with_marker(now, options, disks, make, world.fatal.marker(state.node), &mut |_, _| {})
        }
    };
    let mut core = match opened {
        Ok(core) => core,
        Err(error) => return Ok(Err(error)),
    };
    core.set_registry(Arc::clone(&node.registry));
    if world.cluster.disaster.informed.contains(&state.node) {
        core.set_removed_nodes(world.cluster.disaster.lost.clone());
    }
    core.set_level(node.level);
    core.simulate_helpers(helper_schedule(seed));
    // One start in four has fixed timing. The others forget delays quickly, so that timeouts rise and fall many times in a run.
    if world.setup.plan.has_auto_timing()
        && !(u64::from(node.id.0) + node.boot + world.setup.plan.seed).is_multiple_of(4)
    {
        core.set_auto_timing(Some(world.setup.settings.shard.election_base / 2));
    }
    core.set_node_count(world.setup.plan.nodes as usize);
    if world.setup.plan.has_forgetting() {
        let disaster = &world.cluster.disaster;
        let is_removed = |id: &NodeId| disaster.informed.contains(&state.node) && disaster.lost.contains(id);
        core.set_nodes((1..=world.setup.plan.nodes).map(NodeId).filter(|id| !is_removed(id)).collect());
        core.retain_tombstones((world.setup.plan.seed % 3 / 2) as usize, (world.setup.plan.seed % 2) as u32);
    }
    if world.setup.plan.has_comparisons() {
        core.set_compare_interval(COMPARE_INTERVAL);
    }
    state.read_clock = now;
    core.set_clock(
        now,
        world.wall_clocks.starting_time(
            world.timeline.now(),
            &world.cluster,
            &mut world.reached,
            world.cluster.cores[at.0].node,
        ),
    );
    Ok(Ok(OpenedCore { at, core, applied, disk_events }))
}

/// Connects a core that has opened to the world, and shows its recovery to the checks.
fn run_core(world: &mut World, opened: OpenedCore) -> CheckResult {
    let OpenedCore { at, mut core, applied, disk_events } = opened;
    core.wal().disk().inner.set_latency(world.setup.shape.disk_takes.clone());
    core.wal().disk().inner.advance(world.timeline.now());
    core.snapshot_disk().inner.set_latency(world.setup.shape.disk_takes.clone());
    core.snapshot_disk().inner.advance(world.timeline.now());
    // Those of the recovery are no batches.
    core.wal().disk().take_longest_write();
    let (port, cores) = (core.add_port(), world.cluster.cores_of(world.node_of(at)).count());
    let mesh = Mesh::new(cores as u16, world.setup.shape.mesh, port, || core.add_port());
    let mut summaries = Vec::new();
    core.slot_list(&mut summaries);
    let (connections, steps) = (Vec::new(), [0; 3]);
    let durable_end = core.log().durable_end();
    let (remote_attempts, refusals) = (BTreeMap::new(), Vec::new());
    let live = RunningCore {
        core,
        port,
        mesh,
        remote_attempts,
        refusals,
        connections,
        applied,
        jobs: Jobs::default(),
        disk_events,
        summaries,
        steps,
        durable_end,
    };
    let replayed = std::mem::take(&mut *live.applied.borrow_mut());
    let state = &mut world.cluster.cores[at.0];
    state.manifest.follow(world.timeline.now(), live.core.log().extent());
    state.live = Some(live);
    state.turn_at = world.timeline.now();
    state.turns_without_input = 0;
    world.cluster.update_slots(&world.setup, at);
    let events = take_events(&world.setup, &mut world.cluster, at);
    note_stages(&world.setup, &mut world.cluster, &mut world.reached, at, &[], &events);
    note_splits_at_start(&mut world.cluster, at);
    note_cuts(&mut world.cluster, &mut world.reached)?;
    show_disk(world, at)?;
    for applied in &replayed {
        show_applied(world, at, applied)?;
    }
    count_snapshot_start(&world.cluster, &mut world.reached, at);
    count_losses(&world.cluster, &mut world.reached, at);
    world.notify(|observer, world| observer.opened(world, at))?;
    let node = world.cluster.node_of(at);
    world.faults.update_disk_latency(&world.setup, world.timeline.now(), &mut world.cluster, node);
    Ok(())
}

/// Scales the election and heartbeat timeouts by `permille` thousandths.
fn with_scaled_timeouts(settings: &CoreSettings, permille: u16) -> CoreSettings {
    let mut settings = settings.clone();
    let shard = &mut settings.shard;
    for time in [&mut shard.election_base, &mut shard.election_spread, &mut shard.heartbeat_interval] {
        *time = *time * u32::from(permille) / 1_000;
    }
    settings
}
