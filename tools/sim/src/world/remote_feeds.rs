//! Answers the calls that read a group's changes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use logdrive::api::Error;
use logdrive::core::FeedRequest;
use logdrive_shard::{GroupId, LogIndex};

use super::state::World;
use crate::clock::{MILLISECOND, Nanos};
use crate::counts::Tally;
use crate::machine::journal::lock;
use crate::workload::programs::local::{ChangesPoll, OpenFeed};
use crate::workload::programs::state::{AttemptResult, Due};

/// How often a node looks for the batch.
const CHECK_INTERVAL: Nanos = 10 * MILLISECOND;
/// Only an entry wakes a request, so one that has missed a snapshot or a removal ends after this long.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Begins an attempt on `node`, which is up.
pub(super) fn read_changes(
    world: &mut World,
    call: usize,
    node: usize,
    (group, from, bytes_max): (GroupId, LogIndex, u32),
    wait: Duration,
) {
    let (at, batch) = (world.cluster.home(node, group).0, Arc::new(Mutex::new(None)));
    let runs = world.cluster.stalled_until(at) <= world.now() && !world.has_lost_data(node);
    let Some(live) = world.cluster.cores[at.0].live.as_mut().filter(|_| runs) else {
        return answer(world, call, node, Err(Error::Unavailable));
    };
    let (from, shared) = (from.max(LogIndex(1)), Arc::clone(&batch));
    let reply = Box::new(move |result| *lock(&shared) = Some(result));
    let feed = OpenFeed { at, group, id: live.core.request_changes(FeedRequest { group, from, reply }) };
    world.cluster.wake(world.timeline.now(), at);
    let (boot, end) = (world.boot(node), world.now() + wait.min(WAIT_MAX).as_nanos() as Nanos);
    check_changes(world, Box::new(ChangesPoll { call, feed, boot, from, bytes_max, end, batch }));
}

/// Ends the attempt if it has its batch, or has waited long enough.
pub(super) fn check_changes(world: &mut World, poll: Box<ChangesPoll>) {
    let OpenFeed { at, group, id } = poll.feed;
    let (node, now) = (world.node_of(at), world.now());
    let is_same_process = world.is_up(node) && world.boot(node) == poll.boot;
    let Some(live) = world.cluster.cores[at.0].live.as_mut().filter(|_| is_same_process) else {
        return answer(world, poll.call, node, Err(Error::Indeterminate));
    };
    let batch = lock(&poll.batch).take();
    if batch.is_some() || (now >= poll.end && live.core.withdraw_changes(group, id)) {
        let mut result = live.core.changes_answer((group, poll.from, poll.bytes_max), batch);
        let registry = &world.cluster.nodes[node].registry;
        if result == Err(Error::NoSuchGroup)
            && registry.has_moves()
            && registry.get(group).is_some_and(|known| known.is_hosted)
        {
            // The runtime would follow the replica to its new core.
            result = Err(Error::Unavailable);
        }
        world.reached.tally(if result.is_ok() { "calls: reads of changes" } else { "calls: other errors" });
        answer(world, poll.call, node, result);
    } else {
        world.programs.schedule(&mut world.timeline, CHECK_INTERVAL, Due::Changes(poll));
    }
}

fn answer(world: &mut World, call: usize, node: usize, result: AttemptResult) {
    let (node, latency) = (world.cluster.nodes[node].id, world.programs.latency());
    world.programs.schedule(&mut world.timeline, latency, Due::Result { call, node, result });
}
