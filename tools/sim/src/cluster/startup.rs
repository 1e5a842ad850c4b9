//! Creates the nodes and cores of a run.

use std::rc::Rc;
use std::sync::Arc;

use logdrive::core::{CoreId, GroupRegistry};
use logdrive::node::{LEVEL_MAX, PeersMemory};
use logdrive::wire::BootNames;
use logdrive_shard::{Moment, NodeId};
use logdrive_wal::{SimDevice, SimDisk, SimOptions};

use super::node::{CoreStall, CoreState, SimNode};
use super::state::Cluster;
use super::timeline::{Timeline, WorldEvent};
use crate::clock::{NEVER, NodeClock, SECOND};
use crate::plan::setup::Setup;
use crate::plan::shape::DISK_BYTES;
use crate::random::{RandomPurpose, level_stream, stream, within};

/// Creates the nodes and cores.
pub(crate) fn place_nodes(setup: &Setup, timeline: &mut Timeline, cluster: &mut Cluster, has_user: bool) {
    let mut random = stream(setup.plan.seed, RandomPurpose::Placement, 0);
    let nodes = setup.plan.nodes as usize;
    for node in 0..nodes {
        let first = cluster.cores.len();
        for core in 0..setup.plan.cores_of(node) {
            let options = SimOptions { seed: random.next_u64(), capacity_bytes: DISK_BYTES };
            cluster.cores.push(CoreState {
                node,
                id: CoreId(core as u16),
                device: SimDisk::new(options.clone()).device(),
                snapshots: snapshot_device(SimOptions {
                    capacity_bytes: setup.shape.snapshot_disk_bytes,
                    ..options
                }),
                manifest: Default::default(),
                last_blocks: Vec::new(),
                groups: Vec::new(),
                configured: 0,
                names: BootNames::default(),
                live: None,
                read_clock: Moment(0),
                turn_at: NEVER,
                turns_without_input: 0,
                turn_takes: 0,
                stall: CoreStall::default(),
                disk_busy_until: 0,
            });
        }
        cluster.nodes.push(SimNode {
            id: NodeId(node as u32 + 1),
            cores: first..cluster.cores.len(),
            clock: NodeClock::new(timeline.now(), within(&mut random, SECOND..1_000 * SECOND)),

            boot: 0,
            incarnation: random.next_u64() | 1,
            memory: PeersMemory::default(),
            registry: empty_registry(setup, node),
            called: Arc::default(),
            store: None,
            journal: Arc::default(),
            wall_step_ms: 0,
            level: 1,
            room: setup.plan.has_shortages().then(Default::default),
            is_up: false,
            paused_until: 0,
            has_lost_data: false,
            refused_starts: 0,
            disk_is_suspect: false,
            pending_crash: None,
            startup_crash: None,
            backup: None,
            program: Rc::default(),
            timeouts_permille: 1_000,
            starts_at: NEVER,
            refusals: 0,
            stays_down: false,
        });
    }
    cluster.place_groups(setup, &mut random);
    choose_levels(setup, timeline, cluster, has_user);
}

pub(crate) fn empty_registry(setup: &Setup, node: usize) -> Arc<GroupRegistry> {
    Arc::new(GroupRegistry::new(setup.plan.cores_of(node) as u16, setup.plan.groups.into()))
}

/// Sets the first feature level, and schedules the upgrades. Each node learns of one at its own time, or from a peer before that.
fn choose_levels(setup: &Setup, timeline: &mut Timeline, cluster: &mut Cluster, has_user: bool) {
    let mut random = level_stream(setup.plan.seed);
    let levels = if has_user { vec![LEVEL_MAX] } else { setup.plan.levels(&mut random) };
    cluster.nodes.iter_mut().for_each(|node| node.level = levels[0]);
    let (mut rises, end) = (timeline.now(), setup.plan.faults_end());
    for &level in &levels[1..] {
        rises = within(&mut random, rises..end);
        for node in 0..cluster.nodes.len() as u32 {
            timeline.put(end.min(rises + random.below(SECOND)), WorldEvent::Level { node, level });
        }
    }
}

/// Creates the snapshot disk that accompanies a log disk.
pub(crate) fn snapshot_device(log: SimOptions) -> SimDevice {
    SimDisk::new(SimOptions { seed: log.seed ^ 0x5eed, ..log }).device()
}
