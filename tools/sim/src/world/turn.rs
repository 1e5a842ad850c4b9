//! Runs the turns of cores and passes their effects to the checks.

use logdrive::core::Event as CoreEvent;
use logdrive_shard::Moment;

use super::answers::take_answers;
use super::frames::send_frames;
use super::jobs::advance_jobs;
use super::local_calls::{show_batches, show_events};
use super::requests::race_with_intents;
use super::show::{show_applied, show_disk};
use super::state::World;
use super::stop::{log_failed, maybe_crash_at, maybe_crash_in_snapshot, maybe_die};
use crate::check::{CheckResult, Violation};
use crate::clock::{MICROSECOND, Nanos};
use crate::cluster::coverage::{count_turn_paths, take_leaders};
use crate::cluster::leases::check_leases;
use crate::cluster::node::CoreAt;
use crate::cluster::stages::{note_cuts, note_refoundings, note_stages, take_events};
use crate::cluster::state::Cluster;
use crate::cluster::stores::take_jobs;
use crate::cluster::tracing::trace_changes;
use crate::counts::{Counts, Tally};
use crate::plan::fault::TurnPoint;

/// Runs a turn of a core, shows it to the checks and sends its output. A planned crash or stall may cut it short.
pub(crate) fn run_turn(world: &mut World, at: CoreAt) -> CheckResult {
    let node = world.cluster.cores[at.0].node;
    let stalled_until = world.cluster.stalled_until(at);
    if stalled_until > world.timeline.now() {
        world.cluster.cores[at.0].turn_at = stalled_until;
        return Ok(());
    }
    world.trace.mix(world.timeline.now() ^ 2 << 62 ^ at.0 as u64);
    world.cluster.count_turn(at)?;
    if flush_stalled_output(world, at)? {
        return Ok(());
    }
    if maybe_crash_at(world, node, TurnPoint::BeforeTurn)? {
        return Ok(());
    }
    advance_jobs(world, at)?;
    let clock = &world.cluster.nodes[node].clock;
    let now = Moment(clock.shows(world.timeline.now()));
    let time = world.wall_clocks.system_time(world.timeline.now(), &world.cluster, node);
    let state = &mut world.cluster.cores[at.0];
    state.read_clock = now;
    let Some(live) = &mut state.live else { return Ok(()) };
    live.core.set_clock(now, time);
    live.core.wal().disk().inner.advance(world.timeline.now());
    let _ = live.core.handle(now, CoreEvent::Disk);
    if live.core.snapshot_disk().inner.next_due().is_some_and(|due| due <= world.timeline.now()) {
        live.core.snapshot_disk().inner.advance(world.timeline.now());
        let _ = live.core.handle(now, CoreEvent::SnapshotDisk);
    }
    let turned = live.core.turn(now);
    if now.0.is_multiple_of(251) {
        live.core.free_spare_buffers();
    }
    state.manifest.follow(world.timeline.now(), live.core.log().extent());
    state.disk_busy_until = live.core.wal().disk().inner.last_due().unwrap_or(0);
    let due = live.core.wal().disk().inner.next_due().unwrap_or(Nanos::MAX);
    let due = due.min(live.core.snapshot_disk().inner.next_due().unwrap_or(Nanos::MAX));
    let next = clock.moment(live.core.next_deadline().0).min(due);
    // Every turn takes some time, so that the clock always advances.
    state.turn_at = next.max(world.timeline.now() + MICROSECOND + state.turn_takes);
    if turned.is_ok() {
        take_jobs(world.timeline.now(), &mut world.cluster, at);
        world.cluster.wake_called(world.timeline.now(), node);
        show_turn(world, at)?;
    }
    if let Err(fatal) = turned {
        return log_failed(world, node, &fatal.to_string());
    }
    if maybe_die(world, node)? {
        return Ok(());
    }
    if maybe_crash_at(world, node, TurnPoint::AfterTurn)? || maybe_crash_in_snapshot(world, at)? {
        return Ok(());
    }
    if maybe_stall_after_turn(world.timeline.now(), &mut world.cluster, &mut world.reached, at) {
        return Ok(());
    }
    send_turn_output(world, at)
}

/// Tells the observers what a turn did.
fn show_turn(world: &mut World, at: CoreAt) -> CheckResult {
    show_disk(world, at)?;
    let applied = match &world.cluster.cores[at.0].live {
        Some(live) => std::mem::take(&mut *live.applied.borrow_mut()),
        None => return Ok(()),
    };
    let has_new_slots = world.cluster.update_slots(&world.setup, at);
    let changed = world.cluster.find_changes(at, has_new_slots, world.fatal.has_struck());
    for slot in note_refoundings(&mut world.cluster, at, &changed) {
        let verdict = world.notify(|observer, world| observer.refounded(world, at, &slot));
        verdict.map_err(|broken| broken.in_group(slot.now.id).on_node(world.node_id(at)))?;
    }
    note_cuts(&mut world.cluster, &mut world.reached)?;
    let events = take_events(&world.setup, &mut world.cluster, at);
    note_stages(&world.setup, &mut world.cluster, &mut world.reached, at, &changed, &events);
    count_turn_paths(&world.setup, &mut world.cluster, &mut world.reached, at, &changed);
    for applied in &applied {
        world.trace.mix(applied.index.0 ^ u64::from(applied.crc) << 32);
        show_applied(world, at, applied)?;
    }
    if !changed.is_empty() || has_new_slots || world.cluster.log_moved(at) {
        trace_changes(world.timeline.now(), &world.cluster, &mut world.trace, at, &changed);
        world.notify(|observer, world| observer.turned(world, at, &changed))?;
        check_leases(&world.setup, world.timeline.now(), &mut world.cluster, at, &changed)?;
        world.changes().orders_for_new_leaders(at, &changed);
        race_with_intents(world, at, &changed)?;
    }
    if world.setup.shape.has_programs {
        show_events(world, at, &events)?;
        show_batches(world)?;
    }
    let leaders = take_leaders(&mut world.cluster, &mut world.reached, at);
    if let Some(host) = world.services.host(world.node_of(at)) {
        host.on_turn(leaders, events);
    }
    Ok(())
}

/// Begins a pending stall between a turn and its output. Returns true if there was one.
fn maybe_stall_after_turn(now: Nanos, cluster: &mut Cluster, reached: &mut Counts, at: CoreAt) -> bool {
    let state = &mut cluster.cores[at.0];
    let span = std::mem::take(&mut state.stall.after_turn);
    if span > 0 {
        (state.stall.until, state.stall.has_unsent_output) = (now + span, true);
        state.turn_at = state.stall.until;
        reached.tally("cores put aside after a turn");
    }
    span > 0
}

/// Sends the output that a stall held back. Returns true if there was any.
fn flush_stalled_output(world: &mut World, at: CoreAt) -> Result<bool, Box<Violation>> {
    let state = &mut world.cluster.cores[at.0];
    if !std::mem::take(&mut state.stall.has_unsent_output) {
        return Ok(false);
    }
    state.turn_at = world.timeline.now() + MICROSECOND;
    send_turn_output(world, at)?;
    Ok(true)
}

/// Sends a turn's frames, then its answers.
fn send_turn_output(world: &mut World, at: CoreAt) -> CheckResult {
    let node = world.cluster.cores[at.0].node;
    if send_frames(world, at)? || maybe_crash_at(world, node, TurnPoint::BeforeAnswers)? {
        return Ok(());
    }
    if world.setup.shape.has_links_on_demand {
        world.links().follow_demand(at)?;
    }
    take_answers(world, at)
}
