//! The faults of a run, and their combined effect.
//!
//! Faults may overlap and end in any order, so network conditions and disk latencies are recomputed from all
//! active faults on every change.

use std::ops::{Index, IndexMut, Range};

use logdrive_shard::{GroupId, Random};

use super::buggify::RunBuggify;
use super::connection::Route;
use super::frame_filter::FrameFilter;
use super::network::Network;
use super::node::CoreAt;
use super::state::Cluster;
use crate::clock::Nanos;
use crate::plan::fault::{CutDirection, Fault, FaultKind};
use crate::plan::setup::Setup;
use crate::random::{RandomPurpose, stream};

/// A fault that has been applied.
pub(crate) struct ActiveFault {
    pub(crate) fault: Fault,
    pub(crate) is_over: bool,
    /// The resolved target node.
    pub(crate) node: usize,
    /// The resolved group, if the fault has several steps in one.
    pub(crate) group: GroupId,
    /// A trap's progress and lasting effects.
    pub(crate) trap: TrapState,
}

impl FaultKind {
    /// Whether the fault leaves every node healthy: network faults, clock drift and operator commands do.
    fn spares_nodes(&self) -> bool {
        matches!(
            self,
            FaultKind::Partition { .. }
                | FaultKind::Bridge { .. }
                | FaultKind::Apart { .. }
                | FaultKind::Cut { .. }
                | FaultKind::Link { .. }
                | FaultKind::Clog { .. }
                | FaultKind::Reset { .. }
                | FaultKind::ClockDrift { .. }
                | FaultKind::WallStep { reboots: false, .. }
                | FaultKind::Transfer { .. }
                | FaultKind::Change { .. }
                | FaultKind::Snapshots { .. }
                // Nodes must outlive it, and then serve the other groups.
                | FaultKind::FatalEntry { .. }
        )
    }
}

/// A trap's progress and lasting effects.
#[derive(Debug, Default)]
pub(crate) struct TrapState {
    pub(crate) step: u64,
    /// Blocked routes, as (from, to).
    pub(crate) cuts: Vec<(usize, usize)>,
    /// A node with slow disks, and their maximum latency.
    pub(crate) slow: Option<(usize, Nanos)>,
    /// Frames to drop.
    pub(crate) muted: Option<FrameFilter>,
    /// Cores whose caches are kept empty.
    pub(crate) cacheless_cores: Range<usize>,
    /// The followers involved.
    pub(crate) others: Vec<usize>,
    /// Snapshot parts received by each core.
    pub(crate) parts: Vec<u64>,
    pub(crate) broken: u32,
    /// This node runs with shorter timeouts until the trap is over.
    pub(crate) retimed: Option<usize>,
}

/// The faults of a run. It is indexed by the order in which they were applied.
pub(crate) struct ActiveFaults {
    listed: Vec<Fault>,
    all: Vec<ActiveFault>,
    random: Random,
    heal_random: Random,
}

impl Index<usize> for ActiveFaults {
    type Output = ActiveFault;

    fn index(&self, active: usize) -> &ActiveFault {
        &self.all[active]
    }
}

impl IndexMut<usize> for ActiveFaults {
    fn index_mut(&mut self, active: usize) -> &mut ActiveFault {
        &mut self.all[active]
    }
}

impl ActiveFaults {
    pub(crate) fn new(seed: u64, listed: Vec<Fault>) -> ActiveFaults {
        ActiveFaults {
            listed,
            all: Vec::new(),
            random: stream(seed, RandomPurpose::Strike, 0),
            heal_random: stream(seed, RandomPurpose::Heal, 0),
        }
    }

    /// The faults that the plan schedules.
    pub(crate) fn listed(&self) -> &[Fault] {
        &self.listed
    }

    /// All faults applied so far, including those that have ended.
    pub(crate) fn all(&self) -> &[ActiveFault] {
        &self.all
    }

    pub(crate) fn add(&mut self, fault: ActiveFault) {
        self.all.push(fault);
    }

    /// The stream for the choices made while applying a fault.
    pub(crate) fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    /// The stream for the choices made while healing.
    pub(crate) fn heal_random(&mut self) -> &mut Random {
        &mut self.heal_random
    }

    pub(crate) fn active_kinds(&self) -> impl Iterator<Item = (&FaultKind, usize)> {
        self.all.iter().filter(|active| !active.is_over).map(|active| (&active.fault.what, active.node))
    }

    /// Whether a node is running, no active fault targets it, and no disk operation is due later than
    /// `patience` from now.
    pub(crate) fn is_healthy(&self, now: Nanos, cluster: &Cluster, node: usize, patience: Nanos) -> bool {
        let is_hit = self.all.iter().filter(|active| !active.is_over).any(|active| {
            !active.fault.what.spares_nodes() && (active.node == node || active.trap.others.contains(&node))
        });
        let goes_on = |at: CoreAt| {
            cluster.stalled_until(at) <= now && cluster.cores[at.0].disk_busy_until <= now + patience
        };
        cluster.nodes[node].responds(now)
            && !cluster.nodes[node].has_lost_data
            && !is_hit
            && cluster.cores_of(node).all(goes_on)
    }

    pub(crate) fn recompute_routes(&self, cluster: &Cluster, network: &mut Network) {
        let nodes = cluster.nodes.len();
        let mut ways = vec![Route::default(); nodes * nodes];
        let is_inside = |inside: u16, node: usize| inside >> (node % 16) & 1 == 1;
        for (what, node) in self.active_kinds() {
            for (at, route) in ways.iter_mut().enumerate() {
                let (from, to) = (at / nodes, at % nodes);
                let is = |f: u32, t: u32| (f as usize % nodes, t as usize % nodes) == (from, to);
                match *what {
                    FaultKind::Partition { inside, ways, .. } => {
                        let (out, inward) = match (is_inside(inside, from), is_inside(inside, to)) {
                            (true, false) => (true, false),
                            (false, true) => (false, true),
                            _ => (false, false),
                        };
                        route.is_cut |= match ways {
                            CutDirection::Both => out || inward,
                            CutDirection::Outward => out,
                            CutDirection::Inward => inward,
                        };
                    }
                    FaultKind::Bridge { inside, .. } => {
                        let apart = is_inside(inside, from) != is_inside(inside, to);
                        route.is_cut |= apart && from != node && to != node;
                    }
                    FaultKind::Apart { one, other, .. } => route.is_cut |= is(one, other) || is(other, one),
                    FaultKind::Cut { from, to } => route.is_cut |= is(from, to),
                    FaultKind::Clog { from, to } => route.is_clogged |= is(from, to),
                    FaultKind::Link { from, to, trouble } if is(from, to) => route.trouble = trouble,
                    _ => {}
                }
            }
        }
        for &(from, to) in self.all.iter().filter(|active| !active.is_over).flat_map(|a| &a.trap.cuts) {
            ways[from * nodes + to].is_cut = true;
        }

        let trapped = self.all.iter().filter(|active| !active.is_over);
        network.set_routes(ways, trapped.filter_map(|active| active.trap.muted).collect());
    }

    pub(crate) fn slow_cores(&self, cluster: &mut Cluster) {
        cluster.cores.iter_mut().for_each(|core| core.turn_takes = 0);
        let slow: Vec<_> = self
            .active_kinds()
            .filter_map(|(what, node)| match *what {
                FaultKind::SlowCore { core, turn, .. } => Some((node, core, turn)),
                _ => None,
            })
            .collect();
        for (node, core, turn) in slow {
            let cores = cluster.nodes[node].cores.clone();
            cluster.cores[cores.start + core as usize % cores.len()].turn_takes = turn;
        }
    }

    pub(crate) fn slow_disks(&self, setup: &Setup, now: Nanos, cluster: &mut Cluster) {
        (0..cluster.nodes.len()).for_each(|node| self.update_disk_latency(setup, now, cluster, node));
    }

    /// Sets the latency of a node's disks, from the faults that are active.
    pub(crate) fn update_disk_latency(&self, setup: &Setup, now: Nanos, cluster: &mut Cluster, node: usize) {
        let slowest =
            self.active_kinds().filter(|(_, hit)| *hit == node).filter_map(|(what, _)| match *what {
                FaultKind::DiskSlow { up_to, .. } => Some(up_to),
                FaultKind::CrashSlowLeader { slow, .. } | FaultKind::Straggle { slow, .. } => Some(slow),
                _ => None,
            });
        let trapped = self.all.iter().filter(|active| !active.is_over).filter_map(|a| a.trap.slow);
        let trapped = trapped.filter(|(hit, _)| *hit == node).map(|(_, slow)| slow);
        let takes = match slowest.chain(trapped).max() {
            Some(slowest) => slowest / 10..slowest,
            None => setup.shape.disk_takes.clone(),
        };
        for at in cluster.nodes[node].cores.clone() {
            if let Some(live) = &mut cluster.cores[at].live {
                live.core.wal().disk().inner.set_latency(takes.clone());
                live.core.snapshot_disk().inner.set_latency(takes.clone());
                // Operations in flight may now be due earlier.
                cluster.wake(now, CoreAt(at));
            }
        }
    }

    /// Applies the active traps' requests for empty caches.
    pub(crate) fn empty_caches(&self, buggify: &RunBuggify) {
        let trapped = self.all.iter().filter(|active| !active.is_over);
        buggify.empty_caches(trapped.flat_map(|active| active.trap.cacheless_cores.clone()));
    }
}
