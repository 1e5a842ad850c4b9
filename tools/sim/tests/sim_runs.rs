//! Runs of the simulator over a few seeds of each profile; the same seed is the same run.
//!
//! `LOGDRIVE_SIM_SEEDS` changes how many seeds each test runs.

use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::run::run;
use logdrive_testkit_base::sweep::sweep;

use crate::common::run_clean;

fn seeds(default: u64) -> u64 {
    std::env::var("LOGDRIVE_SIM_SEEDS")
        .ok()
        .map_or_else(|| sweep(default), |text| text.parse().expect("a number"))
}

fn all_go_well(profile: Profile, from: u64, count: u64, ticks: u64) {
    for seed in from..from + seeds(count) {
        let outcome = run_clean(&Plan { ticks, ..Plan::new(profile, seed) });
        assert!(outcome.simulated > ticks * 1_000_000);
    }
}

#[test]
fn default_profile_runs_clean() {
    all_go_well(Profile::Default, 1, 4, 10_000);
}

#[test]
#[ignore = "long"]
fn disk_profile_runs_clean() {
    all_go_well(Profile::Disk, 1, 4, 6_000);
}

#[test]
#[ignore = "long"]
fn network_profile_runs_clean() {
    all_go_well(Profile::Network, 1, 4, 6_000);
}

#[test]
#[ignore = "long"]
fn membership_profile_runs_clean() {
    all_go_well(Profile::Membership, 1, 4, 6_000);
}

#[test]
#[ignore = "long"]
fn scale_profile_runs_clean() {
    all_go_well(Profile::Scale, 1, 1, 2_000);
}

#[test]
#[ignore = "long"]
fn swarm_profile_runs_clean() {
    all_go_well(Profile::Swarm, 1, 8, 6_000);
}

#[test]
#[ignore = "long"]
fn same_seed_gives_same_run() {
    for (seed, profile) in Profile::ALL.into_iter().filter(|profile| *profile != Profile::Scale).enumerate() {
        let plan = Plan { ticks: sweep(3_000).max(1_000), ..Plan::new(profile, 50 + seed as u64) };
        let [one, other] = [(); 2].map(|()| run(&plan));
        assert_eq!((one.hash, one.turns), (other.hash, other.turns), "{profile} seed {}", plan.seed);
    }
}
