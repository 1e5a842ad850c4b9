//! Simulated runs cover every trap, every buggify point and some rare paths.

use crate::common::cover_from;
use logdrive_sim::buggify::PLACES;
use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::traps::Trap;

/// Paths that the seeds below must reach.
const PATHS: [&str; 3] = ["crashes while starting", "sockets full", "cache evictions"];

#[test]
#[ignore = "long"]
fn all_traps_and_fault_points_fire_without_data_loss() {
    let plan = |seed| Plan {
        ticks: 9_000,
        ..Plan::new([Profile::Membership, Profile::Disk][seed as usize % 2], seed)
    };
    let places = PLACES.iter().map(|(_, path, _)| *path);
    let wanted: Vec<&str> = Trap::ALL.map(Trap::name).into_iter().chain(places).chain(PATHS).collect();
    cover_from(&[186, 180, 174, 172, 171, 170], 164..192, plan, &wanted);
}
