//! What a program asks of its own node, and no `Caller` offers: leases, change feeds and events.

use std::sync::Arc;

use logdrive::api::{ChangesError, GroupEvent};
use logdrive::core::FeedRequest;
use logdrive_shard::{GroupId, LogIndex, Moment};

use super::state::World;
use crate::check::CheckResult;
use crate::cluster::node::CoreAt;
use crate::counts::Tally;
use crate::machine::journal::lock;
use crate::random::chance;
use crate::workload::programs::local::{FeedBatch, HeldLease, OpenFeed};

/// Older requests of feeds are withdrawn.
const OPEN_FEEDS_MAX: usize = 16;

/// Takes a lease, reads a feed or sets a preferred leader.
pub(super) fn call_locally(world: &mut World, group: GroupId) -> CheckResult {
    let any = world.programs.random.below(world.nodes() as u64) as usize;
    match world.programs.random.below(40) {
        0 => world.group_operations().prefer_leader(group),
        1..3 => _ = take_lease(world, any, group),
        3..10 => _ = take_lease(world, world.leader_of(group).unwrap_or(any), group),
        _ => read_feed(world, any, group),
    }
    show_batches(world)
}

/// Whether a core can be called now.
fn runs(world: &World, at: CoreAt) -> bool {
    world.cluster.stalled_until(at) <= world.now() && !world.has_lost_data(world.node_of(at))
}

pub(super) fn take_lease(world: &mut World, node: usize, group: GroupId) -> Option<HeldLease> {
    let (at, slot) = world.cluster.live_home(node, group).filter(|home| runs(world, home.0))?;
    let shown = Moment(world.node_time(node));
    let state = &mut world.cluster.cores[at.0];
    let live = state.live.as_mut()?;
    state.read_clock = shown;
    let taken = live.core.take_lease(shown, slot);
    world.cluster.wake(world.timeline.now(), at);
    let lease = taken.ok()?;
    world.reached.tally("leases taken");
    let nodes = &world.cluster.nodes;
    let leases = &mut world.programs.local.leases;
    leases.retain(|held| held.runs(world.timeline.now(), &nodes[held.node]));
    leases.push(HeldLease { group, node, term: lease.term, index: lease.index, end: lease.end });
    leases.last().copied()
}

/// Asks for a batch from any position, mostly a recent one.
fn read_feed(world: &mut World, node: usize, group: GroupId) {
    if world.programs.local.feeds.len() >= OPEN_FEEDS_MAX {
        let OpenFeed { at, group, id } = world.programs.local.feeds.remove(0);
        if let Some(live) = &mut world.cluster.cores[at.0].live {
            live.core.withdraw_changes(group, id);
        }
    }
    let Some((at, slot)) = world.cluster.live_home(node, group).filter(|home| runs(world, home.0)) else {
        return;
    };
    let Some(live) = &mut world.cluster.cores[at.0].live else { return };
    let (random, end) = (&mut world.programs.random, live.core.applied(slot).0 + 2);
    let reach = if chance(random, 4) { end } else { end.min(2 << random.below(6)) };
    let from = LogIndex(end - random.below(reach));
    let batches = Arc::clone(&world.programs.local.batches);
    let reply = Box::new(move |result| lock(&batches).push(FeedBatch { at, group, from, result }));
    let id = live.core.request_changes(FeedRequest { group, from, reply });
    world.programs.local.feeds.push(OpenFeed { at, group, id });
    world.cluster.wake(world.timeline.now(), at);
}

/// Shows the batches that feeds have received to the checks.
pub(super) fn show_batches(world: &mut World) -> CheckResult {
    let batches = std::mem::take(&mut *lock(&world.programs.local.batches));
    for batch in batches {
        match &batch.result {
            Ok((changes, _)) => world.reached.tally_by("feeds: changes", changes.len() as u64),
            Err(ChangesError::Compacted { .. }) if is_in_log(world, &batch) => {
                world.reached.tally("feeds: outcomes unknown")
            }
            Err(_) => world.reached.tally("feeds: errors"),
        }
        let verdict = world.notify(|observer, world| observer.fed(world, &batch));
        verdict.map_err(|broken| broken.in_group(batch.group).on_node(world.node_id(batch.at)))?;
    }
    Ok(())
}

fn is_in_log(world: &World, batch: &FeedBatch) -> bool {
    let before = LogIndex(batch.from.0 - 1);
    let replica = world.replica(world.node_of(batch.at), batch.group);
    before.0 > 0 && replica.is_some_and(|(core, slot)| core.term_at(slot, before).is_some())
}

/// Shows a turn's events to the programs and the checks.
pub(super) fn show_events(world: &mut World, at: CoreAt, events: &[GroupEvent]) -> CheckResult {
    for event in events {
        if let GroupEvent::LeaderReady { group, term, .. } = *event {
            world.reached.tally("leaders ready");
            world.programs.ledger.borrow_mut().terms.insert(group, term);
        }
        let verdict = world.notify(|observer, world| observer.reported(world, at, event));
        verdict.map_err(|broken| broken.on_node(world.node_id(at)))?;
    }
    Ok(())
}
