//! Requests cross the mesh between the cores of a node in simulated runs: lanes fill, are served late and are lost with a node, clients
//! leave before their answers come, and every request that is waited for is answered once.

use logdrive::mesh::Limits;
use logdrive_sim::clock::{MILLISECOND, SECOND};
use logdrive_sim::faults::{Fault, FaultId, FaultKind, FaultSet, Stop};
use logdrive_sim::plan::{MachineKind, Plan, Profile};
use logdrive_sim::run::guard;
use logdrive_sim::world::World;
use logdrive_testkit_base::sweep::is_full;

use crate::common::{brisk_world, cover};

/// Paths that the seeds below must reach.
const PATHS: [&str; 6] = [
    "mesh: requests",
    "mesh: answers",
    "mesh: batches that met in a lane",
    "mesh: lanes full",
    "mesh: lanes lost with a node",
    "mesh: answers to clients that left",
];

#[test]
#[ignore = "long"]
fn mesh_delivers_under_faults_and_all_paths_are_covered() {
    let plan = |seed| Plan {
        ticks: 3_000,
        ..Plan::new([Profile::Membership, Profile::Disk, Profile::Network][seed as usize % 3], seed)
    };
    cover(40..64, plan, &PATHS);
}

/// Three three-core nodes under load, with no scheduled faults.
fn world(seed: u64, mesh: Limits) -> World {
    let plan = Plan {
        nodes: 3,
        cores: 3,
        groups: 9,
        clients: 40,
        machine: MachineKind::Kv,
        only: Some(FaultSet::default()),
        ..Plan::new(Profile::Swarm, seed)
    };
    brisk_world(plan, |shape| shape.mesh = mesh)
}

fn met(world: &World, path: &str) -> u64 {
    world.reached.get(path).copied().unwrap_or(0)
}

#[test]
#[ignore = "long"]
fn lanes_to_slow_core_fill_drain_and_are_lost_on_crash() {
    let (mut full, mut lost) = (0, 0);
    for seed in 1..9 {
        let mut world = world(seed, Limits { requests_max: 2, bytes_max: 4 << 10 });
        let verdict = guard(&mut world, |world| {
            world.start()?;
            world.run_for(SECOND)?;
            let before = met(world, "mesh: lanes full");
            for node in 0..3 {
                let slow = FaultKind::SlowCore { node, core: 1, turn: 5 * MILLISECOND };
                world.apply_fault(Fault { id: FaultId(node), at: world.now(), span: SECOND, what: slow })?;
            }
            world.run_for(SECOND)?;
            full += met(world, "mesh: lanes full") - before;
            for node in 0..3 {
                world.stop_node(node, Stop::Kill)?;
                world.start_node(node)?;
                world.run_for(300 * MILLISECOND)?;
            }
            lost += met(world, "mesh: lanes lost with a node");
            world.heal()?;
            world.stop_clients();
            world.settle(10 * SECOND)?;
            world.every_group_takes_a_write(5 * SECOND)?;
            world.settle(SECOND)
        });
        assert_eq!(verdict, Ok(()), "seed {seed}");
        assert!(met(&world, "mesh: requests") > 1_000, "seed {seed}: {:?}", world.reached);
        if full > 100 && lost > 0 && !is_full() {
            break;
        }
    }
    assert!(full > 100 && lost > 0, "{full} requests found no room, {lost} lanes were lost");
}
