//! Planned crashes, and what a stop leaves behind.

use logdrive_wal::{Fault, OpKind};

use super::node::CoreAt;
use super::state::Cluster;
use crate::clock::Nanos;
use crate::plan::disk_fault::is_corruption;
use crate::plan::fault::{Stop, TurnPoint};

/// How often the operator starts a refused node before giving up.
const REFUSED_STARTS_MAX: u32 = 3;

/// Makes the node crash when it next reaches `point`.
pub(crate) fn schedule_crash(cluster: &mut Cluster, node: usize, point: TurnPoint, how: Stop, span: Nanos) {
    let core = match point {
        TurnPoint::InDisk(operations) | TurnPoint::InSnapshotDisk(operations) => operations.into(),
        _ => 0,
    };
    schedule_crash_on(cluster, cluster.core_at(node, core), point, how, span);
}

/// The same, where a point in a disk is one of this core's.
pub(crate) fn schedule_crash_on(cluster: &mut Cluster, at: CoreAt, point: TurnPoint, how: Stop, span: Nanos) {
    let state = &cluster.cores[at.0];
    cluster.nodes[state.node].pending_crash = Some((point, how, span));
    match point {
        TurnPoint::InSnapshotDisk(operations) => state.snapshots.halt_after(operations.into()),
        TurnPoint::InDisk(operations) => state.device.halt_after(operations.into()),
        _ => {}
    }
}

/// The next planned startup crash: the core, its disk operations before the crash, and how the process
/// stops.
pub(crate) fn take_startup_crash(cluster: &mut Cluster, node: usize) -> Option<(usize, u64, Stop)> {
    let state = &mut cluster.nodes[node];
    let (operations, how, times) = state.startup_crash.take()?;
    state.startup_crash = (times > 1).then(|| (operations + 3, how, times - 1));
    let core = state.cores.start + usize::from(operations) % state.cores.len();
    Some((core, operations.into(), how))
}

/// Counts a refused node's stops, and leaves it down after a few attempts.
pub(crate) fn maybe_leave_down(cluster: &mut Cluster, node: usize) {
    let state = &mut cluster.nodes[node];
    if state.has_lost_data {
        state.refused_starts += 1;
        state.stays_down |= state.refused_starts >= REFUSED_STARTS_MAX;
    }
}

/// Drops pending read corruption when a process stops, because recovery would mistake an unreadable tail
/// for a torn one.
pub(crate) fn clear_read_corruption(cluster: &mut Cluster, node: usize) {
    for at in cluster.nodes[node].cores.clone() {
        cluster.cores[at].snapshots.clear_faults();
        let device = &cluster.cores[at].device;
        let faults = device.faults();
        if faults.iter().any(is_corruption) {
            device.clear_faults();
            let rest: Vec<Fault> = faults
                .into_iter()
                .filter(|fault| !is_corruption(fault) || fault.on == OpKind::Sync)
                .collect();
            device.inject_all(&rest);
        }
    }
}
