//! Runs that take backups.

use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::run::run;

use crate::common::cover;

const PATHS: [&str; 4] =
    ["backups taken during faults", "backups taken", "backups failed", "backups: groups with a snapshot"];

fn plan(new: fn(Profile, u64) -> Plan, seed: u64) -> Plan {
    let profile = [Profile::Default, Profile::Network, Profile::Disk][seed as usize % 3];
    Plan { ticks: 3_000, ..new(profile, seed) }.with_backups()
}

#[test]
#[ignore = "long"]
fn backups_are_consistent_under_faults() {
    for new in [Plan::new, Plan::with_dynamic_groups, Plan::on_disk] {
        cover(0..4, |seed| plan(new, seed), &PATHS);
    }
}

#[test]
fn run_with_backups_repeats() {
    let plan = Plan { ticks: 1_000, ..plan(Plan::with_dynamic_groups, 0) };
    assert_eq!(run(&plan).hash, run(&plan).hash);
}
