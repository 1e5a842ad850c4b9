//! Fences, leases, feeds and request ids by key, on the machine over rows and under the catalog's policy.

use logdrive_sim::plan::Plan;
use logdrive_sim::run::run;

use crate::common::{cover_from, plan_of};

fn plan(seed: u64, options: &str) -> Plan {
    let profile = ["default", "network", "disk", "membership", "swarm"][seed as usize % 5];
    plan_of(&format!("logdrive sim --seed {seed} --profile {profile} --ticks 3000 --rows{options}"))
}

#[test]
#[ignore = "long"]
fn guarantees_hold_by_key_while_ranges_change() {
    let wanted = [
        "catalog: splits by policy",
        "catalog: merges by policy",
        "groups merged in place",
        "catalog: moves by policy",
        "store: unsynced calls lost",
        "by key: fenced writes",
        "by key: fences refused in another range",
        "by key: fences refused after the key returned",
        "by key: reads under a lease",
        "by key: ids repeated after a lost answer",
        "by key: ids repeated in another range",
        "by key: ids refused",
        "by key: changes delivered",
        "by key: feeds resumed at a bookmark",
        "by key: feeds read to their end",
    ];
    // Keys return and ids are refused more often without faults. In seed 9, a parent syncs a split before its child is confirmed.
    // In seed 0, the lower group of a merge is moved past the catalog.
    let plan = |seed| match seed {
        5 | 13 => faultless(seed, ""),
        _ => plan(seed, ""),
    };
    cover_from(&[0, 5, 13, 9], 0..100, plan, &wanted);
}

#[test]
#[ignore = "long"]
fn positions_hold_on_any_replica_while_ranges_change() {
    let wanted = [
        "by key: reads at a position",
        "by key: stale reads at a position",
        "by key: bounded reads without a leader",
        "by key: writes refused in a cut",
        "groups merged",
    ];
    cover_from(&[0, 1, 2], 0..100, |seed| plan(seed, " --regions"), &wanted);
}

fn faultless(seed: u64, options: &str) -> Plan {
    plan_of(&format!("logdrive sim --seed {seed} --ticks 3000 --rows --only-faults none{options}"))
}

#[test]
#[ignore = "long"]
fn without_faults_only_a_small_log_loses_feeds() {
    let wanted = ["by key: feeds read to their end", "by key: feeds lost in a small log"];
    cover_from(&[4, 1], 0..50, |seed| faultless(seed, ""), &wanted);
    let broken = (4..14).find_map(|seed| run(&faultless(seed, " --rows-bug no-holds")).broken);
    assert_eq!(broken.map(|broken| broken.assertion), Some("a span feed is lost only for a reason"));
}

#[test]
#[ignore = "long"]
fn each_check_by_key_catches_its_bug() {
    for (bug, assertion) in [
        ("no-fences", "no fenced write follows a newer one"),
        ("endless-leases", "no read under a valid lease is stale"),
        ("no-ids", "a repeated write runs once"),
        ("no-positions --regions", "a read at a position never goes back"),
        ("early-tokens", "a span feed delivers each write once and in order"),
    ] {
        let broken = (0..10).find_map(|seed| run(&plan(seed, &format!(" --rows-bug {bug}"))).broken);
        assert_eq!(broken.as_ref().map(|broken| broken.assertion), Some(assertion), "{bug}: {broken:?}");
    }
}

#[test]
#[ignore = "long"]
fn run_with_rows_repeats() {
    let plan = plan_of("logdrive sim --seed 1 --ticks 1000 --rows");
    let [one, other] = [plan_of(&plan.command()), plan].map(|plan| run(&plan));
    assert!(one.broken.is_none() && one.reached.contains_key("by key: changes delivered"), "{one:?}");
    assert_eq!(one.hash, other.hash);
}
