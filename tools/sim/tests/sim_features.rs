//! Features are drawn from the seed and combine, and a sweep can be made to fail for what it has not reached.

use logdrive::node::LEVEL_MAX;
use logdrive_sim::run::run;

use crate::common::{cover, options, plan_of, run_clean};

const FEATURES: [&str; 14] = [
    "--dynamic-groups",
    "--on-disk",
    "--merges",
    "--machine kv",
    "--backups",
    "--programs",
    "--auto-timing",
    "--recover",
    "--links-on-demand",
    "--long-tasks",
    "--bursts",
    "--comparisons",
    "--catalog",
    "--core-moves",
];

/// The replay commands of the seeds that CI runs.
fn drawn_commands() -> Vec<String> {
    let options = options("logdrive sim --seeds 0..300 --all-profiles");
    (0..300).map(|seed| options.plan(seed).command()).collect()
}

#[test]
fn every_pair_of_features_is_drawn() {
    let commands = drawn_commands();
    for pair in FEATURES.into_iter().flat_map(|one| FEATURES.map(|other| [one, other])) {
        // A machine on disk has jobs instead of tasks.
        let is_possible = !(pair.contains(&"--on-disk") && pair.contains(&"--long-tasks"));
        let is_drawn = commands.iter().any(|command| pair.iter().all(|feature| command.contains(feature)));
        assert_eq!(is_drawn, is_possible, "{pair:?}");
    }
}

#[test]
fn most_seeds_begin_at_newest_level_and_others_at_each_release() {
    let commands = drawn_commands();
    let count = |levels: &str| commands.iter().filter(|command| command.contains(levels)).count();
    assert!(count(&format!("--levels {LEVEL_MAX}")) > 180);
    for released in [1, 5, 6, 7] {
        assert!(count(&format!("--levels {released},")) >= 10, "level {released}");
    }
}

#[test]
fn replay_command_names_the_drawn_features() {
    let sweep = options("logdrive sim --seeds 0..300 --all-profiles");
    for plan in (0..300).map(|seed| sweep.plan(seed)) {
        assert_eq!(plan_of(&plan.command()), plan);
    }
}

#[test]
fn run_with_helpers_and_links_on_demand_repeats() {
    let plan =
        plan_of("logdrive sim --seed 20 --ticks 1000 --merges --machine kv --long-tasks --links-on-demand");
    let [one, other] = [(); 2].map(|()| run(&plan));
    assert!(one.broken.is_none() && one.reached.contains_key("helpers: entries"), "{one:?}");
    assert_eq!(one.hash, other.hash);
}

#[test]
fn small_sweep_fails_only_if_it_requires_coverage() {
    let sweep = |more: &str| {
        let mut out = Vec::new();
        let line = format!("logdrive sim --seeds 0..1 --ticks 100 --groups 1 --cores 1{more}");
        (options(&line).run(&mut out).unwrap(), String::from_utf8(out).unwrap())
    };
    assert!(sweep("").0);
    let (has_passed, text) = sweep(" --require-coverage");
    let last = text.lines().last().unwrap();
    assert!(!has_passed && last.starts_with("FAILED") && last.contains("groups merged"), "{text}");
}

#[test]
fn run_leaves_level_7_only_if_it_is_told_to() {
    for (levels, rises) in [("7", false), ("7,8", true)] {
        let plan = plan_of(&format!("logdrive sim --seed 1 --ticks 500 --merges --levels {levels}"));
        assert_eq!(run_clean(&plan).reached.contains_key("upgrades from level 7"), rises);
    }
}

#[test]
#[ignore = "long"]
fn each_kind_of_machine_refuses_writes_for_lack_of_room() {
    for machine in ["--machine kv --catalog", "--machine kv --on-disk", "--rows"] {
        let plan = |seed| {
            plan_of(&format!(
                "logdrive sim --seed {seed} --ticks 1500 --nodes 3 --cores 1 --shortages {machine}"
            ))
        };
        cover(2..20, plan, &["writes refused for lack of memory", "writes refused for lack of disk"]);
    }
}
