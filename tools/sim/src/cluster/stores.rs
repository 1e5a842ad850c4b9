//! The stores of machines on disk: opening them, scheduling their jobs and reading what they hold.

use std::time::Duration;

use logdrive::core::Slot;
use logdrive_shard::Random;

use super::fatal_entry::FatalEntries;
use super::node::CoreAt;
use super::state::Cluster;
use crate::check::{CheckResult, Violation};
use crate::clock::{MICROSECOND, MILLISECOND, Nanos};
use crate::machine::commands::CommandCounter;
use crate::machine::journal::lock;
use crate::random::chance;

/// Opens the store of a node that starts, if the machine is on disk.
pub(crate) fn open_store(cluster: &mut Cluster, fatal: &FatalEntries, node: usize) -> CheckResult {
    let Some(factory) = cluster.store_factory().cloned() else { return Ok(()) };
    let state = &mut cluster.nodes[node];
    lock(&state.journal).sync_interval =
        Duration::from_millis([20, 200, 1_000][cluster.random.store.below(3) as usize]);
    lock(&state.journal).trailing_log_bytes =
        [4 << 10, 256 << 10, 1 << 30][cluster.random.store.below(3) as usize];
    let store = factory(&state.journal)
        .map_err(|why| Violation::new("a store takes the same calls again", why).on_node(state.id))?;
    state.store = Some(store.with_marker(fatal.marker(node)));
    Ok(())
}

/// Takes the jobs of a turn, and schedules the next turn for them.
pub(crate) fn take_jobs(now: Nanos, cluster: &mut Cluster, at: CoreAt) {
    let is_on_disk = cluster.store_factory().is_some();
    let state = &mut cluster.cores[at.0];
    let Some(live) = state.live.as_mut().filter(|_| is_on_disk) else { return };
    let mut new = Vec::new();
    live.core.take_disk_jobs(&mut new);
    live.jobs.waiting.extend(new.into_iter().map(|job| (now + job_delay(&mut cluster.random.store), job)));
    state.turn_at =
        live.jobs.waiting.iter().chain(&live.jobs.done).fold(state.turn_at, |next, job| next.min(job.0));
}

/// What the store holds of a group, if the machine is on disk.
fn stored(cluster: &Cluster, at: CoreAt, slot: Slot) -> Option<(CommandCounter, Option<u64>)> {
    let group = cluster.group_at(at, slot.0).filter(|_| cluster.store_factory().is_some())?;
    Some(lock(&cluster.nodes[cluster.node_of(at)].journal).groups.get(&group).copied().unwrap_or_default())
}

/// A replica's command counter, in memory or on disk.
pub(crate) fn replica_counter(cluster: &Cluster, at: CoreAt, slot: Slot) -> CommandCounter {
    let (count, digest) = cluster.core(at).map_or((0, 0), |core| core.machine().counted(slot.0));
    stored(cluster, at, slot).map_or(CommandCounter { count, digest }, |(counter, _)| counter)
}

/// The digest of a replica's state, in memory or on disk.
pub(crate) fn replica_digest(cluster: &Cluster, at: CoreAt, slot: Slot) -> Option<u64> {
    stored(cluster, at, slot)
        .map_or_else(|| Some(cluster.core(at)?.group_digest(slot).digest), |(_, digest)| digest)
}

/// How long a job takes until its next step.
pub(crate) fn job_delay(random: &mut Random) -> Nanos {
    let limit = if chance(random, 16) { 40 * MILLISECOND } else { 500 * MICROSECOND };
    1 + random.below(limit)
}
