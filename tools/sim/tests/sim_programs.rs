//! Runs with the built-in programs.

use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::run::run;

use crate::common::cover;

const PATHS: [&str; 11] = [
    "calls: fenced writes",
    "calls: terms ended",
    "calls: session commands",
    "calls: out of order",
    "calls: bounded reads",
    "calls: holds",
    "leaders ready",
    "leases taken",
    "feeds: changes",
    "operations: leaders preferred",
    "final checks passed",
];

fn plan(new: fn(Profile, u64) -> Plan, seed: u64) -> Plan {
    let profile = [Profile::Network, Profile::Membership, Profile::Disk][seed as usize % 3];
    Plan { ticks: 3_000, ..new(profile, seed) }.with_programs()
}

#[test]
#[ignore = "long"]
fn programs_get_their_guarantees_under_faults() {
    for new in [Plan::new, Plan::with_dynamic_groups, Plan::on_disk] {
        cover(0..4, |seed| plan(new, seed), &PATHS);
    }
}

#[test]
fn run_with_programs_repeats() {
    let plan = Plan { ticks: 1_000, ..plan(Plan::with_dynamic_groups, 0) };
    assert_eq!(run(&plan).hash, run(&plan).hash);
}
