//! Runs in which groups are created, moved, split, merged and removed.

use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::run::run;

use crate::common::{cover, plan_of};

const PATHS: [&str; 7] = [
    "operations: created",
    "operations: moved",
    "operations: split",
    "operations: removed",
    "group ids contested",
    "requests for keys that moved",
    "starts from a snapshot",
];

fn plan(new: fn(Profile, u64) -> Plan, seed: u64) -> Plan {
    Plan { ticks: 3_000, ..new(Profile::ALL[seed as usize % Profile::ALL.len()], seed) }
}

#[test]
fn groups_are_created_split_and_removed_under_faults() {
    let paths = [&PATHS[..], &["bundles left on a disk"]].concat();
    cover(0..12, |seed| plan(Plan::with_dynamic_groups, seed), &paths);
}

#[test]
#[ignore = "long"]
fn on_disk_groups_are_created_split_and_removed_under_faults() {
    let paths = [&PATHS[..], &["store: unsynced calls lost", "store: crashes inside a job"]].concat();
    cover(0..12, |seed| plan(Plan::on_disk, seed), &paths);
}

#[test]
fn groups_are_merged_under_faults() {
    let paths = ["operations: merged", "groups merged across cores", "faults at a step of a merge"];
    let with_merges = |seed: u64| {
        let plan = Plan {
            cores: 2,
            ticks: 2_000,
            ..plan([Plan::with_dynamic_groups, Plan::on_disk][seed as usize % 2], seed).with_merges()
        };
        [|plan| plan, Plan::with_programs, Plan::with_backups, Plan::with_recovery][seed as usize / 2 % 4](
            plan,
        )
    };
    cover(0..8, with_merges, &paths);
}

#[test]
#[ignore = "long"]
fn lost_majorities_are_recovered_under_faults() {
    let paths = [
        "groups recovered",
        "groups without a survivor",
        "recoveries interrupted",
        "splits repeated by a recovery",
    ];
    for new in [Plan::with_dynamic_groups, Plan::on_disk] {
        cover(0..20, |seed| Plan { ticks: 2_000, ..plan(new, seed).with_recovery() }, &paths);
    }
}

#[test]
#[ignore = "long"]
fn the_printed_command_repeats_the_run() {
    for plan in
        [plan(Plan::with_dynamic_groups, 1), plan(Plan::on_disk, 1), plan(Plan::on_disk, 2).with_merges()]
    {
        let again = plan_of(&plan.command());
        assert_eq!(again, plan);
        assert_eq!(run(&again).hash, run(&plan).hash);
    }
}
