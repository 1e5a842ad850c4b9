//! Runs that take backups.

use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::run::run;

use crate::common::{cover, run_clean};

const PATHS: [&str; 4] =
    ["backups taken during faults", "backups taken", "backups failed", "backups: groups with a snapshot"];

fn plan(new: fn(Profile, u64) -> Plan, seed: u64) -> Plan {
    let profile = [Profile::Default, Profile::Network, Profile::Disk][seed as usize % 3];
    Plan { ticks: 3_000, ..new(profile, seed) }.with_backups()
}

#[test]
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

#[test]
fn killed_backup_releases_snapshot_of_removed_group() {
    let plan = Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Membership, 940_515) };
    run_clean(&plan.with_backups());
}

#[test]
fn backup_misses_no_group_that_is_created_and_lost_meanwhile() {
    let plan = Plan { ticks: 1_500, ..Plan::with_dynamic_groups(Profile::Scale, 9_205_702) };
    run_clean(&plan.with_backups());
}

#[test]
fn backup_does_not_keep_damaged_entries_from_being_cut() {
    let plan = Plan { ticks: 1_500, ..Plan::with_dynamic_groups(Profile::Disk, 75_000_955) };
    run_clean(&plan.with_merges().with_programs().with_backups());
}
