//! Operator commands whose answers are ignored: transfers, campaigns, snapshots, upgrades and corrections of the time.

use logdrive::core::Event as CoreEvent;
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_shard::{GroupId, Moment, NodeId};

use super::operators::Operators;
use crate::check::{CheckResult, Violation};
use crate::clock::Nanos;
use crate::cluster::node::CoreAt;
use crate::cluster::state::Cluster;
use crate::cluster::wall_clocks::WallClocks;
use crate::trace::Trace;

/// The token of requests whose answers are ignored: transfers and snapshots.
pub(crate) const UNTRACKED_TOKEN: u64 = u64::MAX;

pub(crate) fn order_transfer(now: Nanos, cluster: &mut Cluster, group: GroupId, leader: usize, to: u32) {
    let to = cluster.nodes[to as usize % cluster.nodes.len()].id;
    let (at, slot) = cluster.request_target(leader, group);
    if let Some(port) = cluster.cores[at.0].live.as_ref().map(|live| live.port) {
        cluster.input(now, at, CoreEvent::Transfer { port, token: UNTRACKED_TOKEN, slot, to });
    }
}

pub(crate) fn order_campaign(now: Nanos, cluster: &mut Cluster, group: GroupId, node: usize) {
    let (at, slot) = cluster.request_target(node, group);
    cluster.input(now, at, CoreEvent::Campaign { slot });
}

/// Requests snapshots of some groups on a node.
pub(crate) fn order_snapshots(now: Nanos, cluster: &mut Cluster, node: usize, first: u32, count: u32) {
    for after in 0..count.min(cluster.group_count()) {
        let (at, slot) = cluster.request_target(node, cluster.group(first.wrapping_add(after)));
        if let Some(port) = cluster.cores[at.0].live.as_ref().map(|live| live.port) {
            cluster.input(now, at, CoreEvent::Snapshot { port, token: UNTRACKED_TOKEN, slot });
        }
    }
}

/// Persists a node's feature level and passes it to its cores, if it is higher.
pub(crate) fn set_level(
    now: Nanos,
    cluster: &mut Cluster,
    operators: &mut Operators,
    node: usize,
    level: u16,
) {
    if level <= cluster.nodes[node].level {
        return;
    }
    cluster.nodes[node].level = level;
    for at in cluster.nodes[node].cores.clone() {
        if let Some(live) = &mut cluster.cores[at].live {
            live.core.set_level(level);
            operators.note_upgraded_changes(CoreAt(at));
            cluster.wake(now, CoreAt(at));
        }
    }
}

/// Upgrades the cluster, and corrects the time on every running core.
pub(crate) fn correct_time(
    now: Nanos,
    cluster: &mut Cluster,
    wall_clocks: &mut WallClocks,
    operators: &mut Operators,
    trace: &mut Trace,
) -> CheckResult {
    trace.note(now, NodeId::NONE, "the operator corrects the time".to_owned());
    wall_clocks.note_correction();
    for node in 0..cluster.nodes.len() {
        set_level(now, cluster, operators, node, LEVEL_WITH_LIMITS);
        let (shown, time) =
            (Moment(cluster.nodes[node].clock.shows(now)), wall_clocks.system_time(now, cluster, node));
        for at in cluster.nodes[node].cores.clone() {
            let state = &mut cluster.cores[at];
            let Some(live) = &mut state.live else { continue };
            state.read_clock = shown;
            live.core.set_clock(shown, time);
            let corrected = live.core.correct_time(shown, true);
            corrected.map_err(|error| Violation::new("the time can be corrected", error.to_string()))?;
        }
        cluster.clock_changed(now, node);
    }
    Ok(())
}
