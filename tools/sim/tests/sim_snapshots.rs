//! Simulated runs reach every step of snapshotting and lose no data.

use crate::sim_coverage::{cover, cover_from};
use logdrive_sim::plan::{Plan, Profile};

/// Paths that the seeds below must reach.
const PATHS: [&str; 8] = [
    "snapshots written",
    "logs cut",
    "starts from a snapshot",
    "transfers begun",
    "snapshots installed",
    "snapshots failed",
    "crashes between steps of a snapshot",
    "snapshot parts taken",
];

#[test]
fn snapshots_are_written_sent_installed_and_damaged_and_all_members_end_equal() {
    let plan =
        |seed| Plan { ticks: 12_000, ..Plan::new([Profile::Disk, Profile::Swarm][seed as usize % 2], seed) };
    let faults = ["snapshots ordered", "snapshot damaged", "snapshot disk fault"];
    cover_from(&[6], 0..24, plan, &[&PATHS[..], &faults].concat());
}

#[test]
fn a_node_that_drops_appends_for_want_of_room_is_given_no_leaders() {
    for (profile, seed) in [(Profile::Swarm, 20_245), (Profile::Disk, 20_418)] {
        cover(
            seed..seed + 1,
            |seed| Plan { ticks: 3_000, ..Plan::new(profile, seed) },
            &["snapshots installed"],
        );
    }
}
