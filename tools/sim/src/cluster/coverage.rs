//! Counts the faults that struck a core and the paths that it reached.

use logdrive::core::Slot;
use logdrive_shard::{GroupId, LogIndex, NodeId, Role};
use logdrive_wal::OpKind;

use super::node::CoreAt;
use super::state::Cluster;
use crate::check::ChangedSlot;
use crate::counts::{Counts, Tally};
use crate::plan::disk_fault::name_of;
use crate::plan::setup::Setup;

/// Counts the groups that detect data loss at startup.
pub(crate) fn count_losses(cluster: &Cluster, reached: &mut Counts, at: CoreAt) {
    let Some(core) = cluster.core(at) else { return };
    let slots = (0..cluster.cores[at.0].groups.len() as u32).map(Slot);
    let lost: Vec<_> = slots.map(|slot| core.group_status(slot).raft.lost).collect();
    for lost in lost {
        if lost.state {
            reached.tally("members in doubt about their vote");
        }
        if lost.log.is_some() {
            reached.tally("members with entries lost");
        }
    }
}

/// Adds the core's counters to the coverage counts.
pub(crate) fn collect_counters(cluster: &Cluster, reached: &mut Counts, at: CoreAt) {
    let Some(live) = &cluster.cores[at.0].live else { return };
    let counters = live.core.counters();
    let health = live.core.health();
    let (evictions, read_errors) = live.core.cache_evictions_and_read_errors();
    let counts = [
        ("entries applied", counters.applied),
        ("proposals", counters.proposals),
        ("reads", counters.reads),
        ("lease reads", counters.lease_reads),
        ("busy", counters.busy),
        ("proposals delayed", health.proposals_delayed),
        ("proposals shed", health.proposals_shed),
        ("comparisons complete", health.comparisons),
        ("comparisons incomplete", health.comparisons_incomplete),
        ("frames", counters.frames_out),
        ("frames ignored", counters.ignored),
        ("messages dropped", counters.dropped),
        ("appends held back", counters.held_back),
        ("appends refused", counters.appends_refused),
        ("groups retired", counters.retired),
        ("reads given up", counters.reads_given_up),
        ("cold entries", counters.cold_entries),
        ("cache evictions", evictions),
        ("read errors", read_errors),
        ("losses healed while running", counters.healed),
        ("state machines made anew", live.core.panics()),
    ];
    for (name, count) in counts {
        reached.tally_by(name, count);
    }
    collect_snapshot_counters(cluster, reached, at);
}

/// Counts the faults that actually hit an operation. A lost disk counts once, not per operation.
pub(crate) fn count_disk_faults(cluster: &mut Cluster, injected: &mut Counts, at: CoreAt) {
    let of_one = [OpKind::Read, OpKind::Write, OpKind::Sync];
    for (on, what) in cluster.cores[at.0].device.take_struck() {
        if of_one.contains(&on) {
            injected.tally(name_of(on, what));
        }
    }
}

/// Counts the faults that actually hit a snapshot disk operation.
pub(crate) fn count_snapshot_faults(cluster: &mut Cluster, injected: &mut Counts, at: CoreAt) {
    let of_one = [OpKind::Read, OpKind::Write, OpKind::Sync];
    for (on, _) in cluster.cores[at.0].snapshots.take_struck() {
        if of_one.contains(&on) {
            injected.tally("snapshot disk fault");
        }
    }
}

/// Counts the groups of a core that start from a snapshot.
pub(crate) fn count_snapshot_start(cluster: &Cluster, reached: &mut Counts, at: CoreAt) {
    let Some(live) = &cluster.cores[at.0].live else { return };
    let slots = 0..cluster.cores[at.0].groups.len() as u32;
    let started = slots.filter(|&slot| live.core.snapshot_status(Slot(slot)).index > LogIndex(0)).count();
    reached.tally_by("starts from a snapshot", started as u64);
}

/// Adds the core's snapshot counters to the coverage counts.
fn collect_snapshot_counters(cluster: &Cluster, reached: &mut Counts, at: CoreAt) {
    let Some(live) = &cluster.cores[at.0].live else { return };
    let (snapshots, transfers) = (live.core.snapshot_counters(), live.core.transfer_counters());
    let files = cluster.cores[at.0].snapshots.list();
    let bundles = files.iter().filter(|(name, _)| name.ends_with(".bundle")).count();
    let counts = [
        ("snapshots written", snapshots.written),
        ("bundles left on a disk", bundles as u64),
        ("snapshots failed", snapshots.failed),
        ("logs cut", snapshots.logs_cut),
        ("snapshots installed", snapshots.installed),
        ("snapshots that a log goes on behind", snapshots.fast_forwards),
        ("installations given up", snapshots.installs_failed),
        ("logs of groups full", snapshots.logs_full),
        ("transfers begun", transfers.begun),
        ("transfers broken off", transfers.failed),
        ("transfers superseded", transfers.superseded),
        ("transfers resumed", transfers.resumed),
        ("transfers that waited", transfers.waited),
        ("snapshot parts taken", transfers.parts_taken),
        ("snapshot parts refused", transfers.parts_refused),
        ("snapshot parts dropped", transfers.parts_dropped),
    ];
    for (name, count) in counts {
        reached.tally_by(name, count);
    }
}

/// Counts the cases that only a core's last turn shows.
pub(crate) fn count_turn_paths(
    setup: &Setup,
    cluster: &mut Cluster,
    reached: &mut Counts,
    at: CoreAt,
    changed: &[ChangedSlot],
) {
    let Some(live) = &mut cluster.cores[at.0].live else { return };
    let early = changed.iter().filter(|it| it.now.applied > it.before.applied.max(it.now.durable));
    reached.tally_by("applies ahead of the log", early.count() as u64);
    let resigned = changed.iter().filter(|it| it.before.role == Role::Leader && it.now.role != Role::Leader);
    reached.tally_by("leaders shed", resigned.filter(|_| live.core.refuses_leaders()).count() as u64);
    // One record can make an ordinary batch larger than its limit.
    let usual_max = setup.settings.wal.batch_bytes_max + setup.settings.wal.payload_bytes_max;
    reached.tally_by("long batches", (live.core.wal().disk().take_longest_write() > usual_max).into());
}

/// Takes the groups of a core whose leader has changed, each with the new one.
pub(crate) fn take_leaders(
    cluster: &mut Cluster,
    reached: &mut Counts,
    at: CoreAt,
) -> Vec<(GroupId, NodeId)> {
    let Some(live) = &mut cluster.cores[at.0].live else { return Vec::new() };
    let mut changes = Vec::new();
    live.core.leadership_changes(&mut changes);
    let led = changes.iter().filter(|(_, leader)| leader.is_some()).count() as u64;
    reached.tally_by("leaders learned of", led);
    changes.into_iter().map(|(slot, leader)| (live.core.group_of(slot), leader)).collect()
}
