//! Rows through recoveries and restores, with a catalog that goes on.

use logdrive_sim::plan::Plan;

use crate::common::{cover, plan_of, run_clean};

fn plan(seed: u64, options: &str) -> Plan {
    plan_of(&format!("logdrive sim --seed {seed} --rows --nodes 4 --cores 1 {options}"))
}

/// Runs the seeds that have the plot of `first`.
fn play(first: u64, ticks: u64, wanted: &[&str]) {
    let options = format!("--recover --ticks {ticks} --only-faults none");
    cover(0..8, |round| plan(first + 8 * round, &options), wanted);
}

#[test]
fn survivor_that_missed_a_split_and_a_move_keeps_its_rows() {
    play(1, 600, &["plots: a missed split and move", "rows: last copies set aside"]);
}

#[test]
fn merges_that_meet_a_recovery_leave_no_group_behind() {
    play(11, 600, &["plots: pending merges"]);
}

#[test]
fn stopped_range_can_be_given_up() {
    play(13, 10, &["plots: a stopped range", "rows: lost keys served again"]);
}

#[test]
#[ignore = "long"]
fn store_that_went_back_keeps_its_rows() {
    play(7, 600, &["plots: a store from before a split"]);
    // No feed has begun by then, which would keep the absorbed range.
    play(15, 10, &["plots: a store from before a merge"]);
}

#[test]
#[ignore = "long"]
fn catalog_and_programs_go_on_after_a_recovery_under_faults() {
    let wanted = [
        "groups recovered",
        "rows: old ids repeated",
        "rows: written afterwards",
        "rows: ranges changed afterwards",
        "backups taken after a recovery",
        "rules: inherited",
        "rules: trusted",
        "rules: confirmed",
    ];
    cover(0..20, |round| plan(2 * round, "--recover --regions --backups --ticks 1000"), &wanted);
}

#[test]
#[ignore = "long"]
fn catalog_and_programs_go_on_after_a_restore() {
    let wanted =
        ["rows: restored", "rules: restored", "rows: old ids repeated", "rows: ranges changed afterwards"];
    cover(0..20, |seed| plan(seed, "--restore --regions --ticks 600"), &wanted);
}

#[test]
#[ignore = "long"]
fn run_with_a_recovery_and_a_restore_repeats() {
    let plan = plan(4, "--recover --restore --ticks 600");
    let [one, other] = [plan_of(&plan.command()), plan].map(|plan| run_clean(&plan));
    assert!(one.reached.contains_key("rows: restored"));
    assert_eq!(one.hash, other.hash);
}
