//! Runs in which the real catalog places the groups, and clients find them by key.

use logdrive_sim::run::run;

use crate::common::{cover, plan_of};

fn cover_with(options: &str, paths: &[&str]) {
    let plan = |seed: u64| {
        let store = ["", " --on-disk"][seed as usize % 2];
        plan_of(&format!("logdrive sim --seed {seed} --ticks 2000 --catalog{store}{options}"))
    };
    let common = [
        "catalog: splits on request",
        "catalog: merges on request",
        "catalog: moves on request",
        "catalog: placement arrived",
    ];
    cover(0..12, plan, &[paths, &common].concat());
}

#[test]
#[ignore = "long"]
fn catalog_places_key_ranges_under_faults() {
    cover_with("", &["catalog: matches key ranges", "catalog: splits by policy", "calls: moved"]);
}

#[test]
#[ignore = "long"]
fn catalog_places_hash_slots_through_an_upgrade() {
    cover_with(" --machine kv --levels 5,7", &["catalog: matches hash slots", "upgrades from level 5"]);
}

#[test]
#[ignore = "long"]
fn run_with_catalog_repeats() {
    let plan = plan_of("logdrive sim --seed 1 --ticks 1000 --catalog --machine kv");
    let [one, other] = [(); 2].map(|()| run(&plan));
    assert!(one.broken.is_none() && one.reached.contains_key("catalog: matches hash slots"), "{one:?}");
    assert_eq!(one.hash, other.hash);
}

#[test]
#[ignore = "long"]
fn catalog_meets_the_rules_of_regions_under_faults() {
    cover_with(" --regions", &["catalog: rules met"]);
}
