//! Paused processes, and core stalls: one core gets no CPU while the rest of its node runs.

use crate::clock::{MICROSECOND, Nanos};
use crate::cluster::network::Network;
use crate::cluster::node::CoreStall;
use crate::cluster::state::Cluster;
use crate::cluster::timeline::Timeline;
use crate::workload::mesh::SimMesh;

/// Resumes the node's process.
pub(crate) fn resume_node(
    timeline: &mut Timeline,
    cluster: &mut Cluster,
    network: &mut Network,
    mesh: &mut SimMesh,
    node: usize,
) {
    cluster.nodes[node].paused_until = 0;
    for at in cluster.nodes[node].cores.clone() {
        let state = &mut cluster.cores[at];
        if state.live.is_some() {
            state.turn_at = timeline.now() + cluster.random.schedule.below(40 * MICROSECOND);
        }
    }
    mesh.reschedule_lanes(timeline, cluster, node);
    network.deliver_delayed(timeline);
}

/// Stalls a core, now or after its next turn.
pub(super) fn stall_core(
    now: Nanos,
    cluster: &mut Cluster,
    node: usize,
    core: u32,
    span: Nanos,
    after_turn: bool,
) {
    let cores = cluster.nodes[node].cores.clone();
    let state = &mut cluster.cores[cores.start + core as usize % cores.len()];
    if after_turn {
        state.stall.after_turn = span;
    } else {
        state.stall.until = now + span;
    }
}

/// Ends the stalls of all cores of a node.
pub(super) fn end_core_stalls(
    timeline: &mut Timeline,
    cluster: &mut Cluster,
    network: &mut Network,
    mesh: &mut SimMesh,
    node: usize,
) {
    for at in cluster.nodes[node].cores.clone() {
        let has_unsent_output = cluster.cores[at].stall.has_unsent_output;
        cluster.cores[at].stall = CoreStall { has_unsent_output, ..CoreStall::default() };
    }
    if cluster.nodes[node].responds(timeline.now()) {
        resume_node(timeline, cluster, network, mesh, node);
    }
}
