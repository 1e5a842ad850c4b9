//! Simulated runs reach every step of snapshotting and lose no data.

use crate::common::{cover, cover_from};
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
#[ignore = "long"]
fn members_converge_under_snapshot_faults() {
    let plan =
        |seed| Plan { ticks: 12_000, ..Plan::new([Profile::Disk, Profile::Swarm][seed as usize % 2], seed) };
    let faults = [
        "snapshots ordered",
        "snapshot damaged",
        "snapshot deleted",
        "snapshot disk fault",
        "logs refused for deleted files",
    ];
    cover_from(&[6], 0..24, plan, &[&PATHS[..], &faults].concat());
}

#[test]
#[ignore = "long"]
fn node_dropping_appends_for_lack_of_space_gets_no_leaders() {
    for (profile, seed) in [(Profile::Swarm, 20_245), (Profile::Disk, 20_418)] {
        cover(
            seed..seed + 1,
            |seed| Plan { ticks: 3_000, ..Plan::new(profile, seed) },
            &["snapshots installed"],
        );
    }
}

#[test]
#[ignore = "long"]
fn parts_that_outlast_their_transfer_are_refused() {
    let plan = |seed| Plan { ticks: 3_000, ..Plan::new(Profile::Network, 12 * seed + 8) };
    cover(0..8, plan, &["snapshot parts refused"]);
}
