//! Runs in which groups are created, moved, split, merged and removed.

use clap::Parser;
use logdrive_sim::cli::Options;
use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::run::run;

use crate::common::{cover, run_clean};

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

fn options(line: &str) -> Options {
    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        options: Options,
    }
    Command::try_parse_from(line.split(' ').skip(1)).unwrap().options
}

#[test]
fn groups_are_created_split_and_removed_under_faults() {
    let paths = [&PATHS[..], &["bundles left on a disk"]].concat();
    cover(0..12, |seed| plan(Plan::with_dynamic_groups, seed), &paths);
}

#[test]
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
fn seeds_with_rare_merges_run_clean() {
    for line in [
        // A configured group is not on the core that its id suggests, and absorbs a group of another core.
        "logdrive sim --seed 1 --profile disk --ticks 3000 --cores 2 --merges",
        // A group has given up all the keys that it began with, and outlasts a recovery.
        "logdrive sim --seed 53 --profile swarm --ticks 3000 --cores 2 --merges --recover",
        // A member returns to a group that was absorbed meanwhile, and that a feed still holds.
        "logdrive sim --seed 8100626 --profile network --ticks 3000 --on-disk --merges --programs",
        // A group is lost with all its nodes, and its child survives on another.
        "logdrive sim --seed 8105076 --profile default --ticks 2000 --merges --recover",
        // The survivor has the end of a merge in its uncommitted tail, and the lost nodes had it later.
        "logdrive sim --seed 8111027 --profile swarm --ticks 1200 --merges --recover",
        // A child has absorbed its parent, and the grandparent is cut again.
        "logdrive sim --seed 8115121 --profile disk --ticks 1200 --merges --recover",
    ] {
        let options = options(line);
        run_clean(&options.plan(line.split(' ').nth(3).unwrap().parse().unwrap()));
    }
}

#[test]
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
fn the_printed_command_repeats_the_run() {
    for plan in
        [plan(Plan::with_dynamic_groups, 1), plan(Plan::on_disk, 1), plan(Plan::on_disk, 2).with_merges()]
    {
        let again = options(&plan.command()).plan(plan.seed);
        assert_eq!(again, plan);
        assert_eq!(run(&again).hash, run(&plan).hash);
    }
}

#[test]
fn every_third_round_of_all_profiles_has_dynamic_groups() {
    let options = options("logdrive sim --seeds 0..24 --all-profiles");
    assert!((0..24).filter(|seed| options.plan(*seed).has_dynamic_groups()).eq(12..18));
    assert_eq!(options.plan(7), Plan::new(Profile::Disk, 7));
}

#[test]
fn seeds_with_rare_sequences_run_clean() {
    for plan in [
        plan(Plan::with_dynamic_groups, 388), // The power fails between a tombstone and the compaction of the old log.
        plan(Plan::with_dynamic_groups, 58), // Every node first sees in its replay that a split was called off.
        plan(Plan::on_disk, 44), // A parent and its child both need a snapshot, and there is capacity for one.
        plan(Plan::on_disk, 400), // A learner syncs its store during a split.
        // Unreadable entries of one survivor fill the log, so that a recovered group cannot commit.
        Plan { ticks: 2_000, ..Plan::on_disk(Profile::Default, 3270).with_recovery() },
        // A replica of a removed group cannot read an entry that it has yet to apply.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Disk, 58) },
        // A start keeps a stream scattered past a complete rewrite, and the next rewrite is cut short.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Disk, 9_214_228) },
        // A split is called off and repeated while the only voter that bound its child is away.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Network, 9_413_567) },
        // A removed replica's acknowledgements wait for the disk until the next replica exists.
        Plan { ticks: 3_000, ..Plan::on_disk(Profile::Swarm, 9_500_800) },
        // The disk damages a snapshot while the store loads it.
        Plan { ticks: 3_000, ..Plan::on_disk(Profile::Default, 9_501_165) },
        // A learner has the longest log, and a voter needs its vote.
        Plan { ticks: 3_000, ..Plan::on_disk(Profile::Network, 9_502_533) },
        // A term report arrives after the doubt has ended, and names a new voter.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Network, 9_630_548) },
        // A received snapshot replaces a damaged one with the same index, and the node restarts.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Swarm, 9_640_925) },
        // A damaged entry of a removed group pins a full log, which has no other room for the tombstone.
        Plan { ticks: 3_000, ..Plan::on_disk(Profile::Default, 9_504_004) },
        // A leader repairs the entry that a new member waits for, and must send it at once.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Membership, 9_703_691) },
        // A full log is opened dozens of times, and never runs long enough to reclaim a segment.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Network, 9_713_519) },
        // A leader's pulse is late once, and its groups are idle from then on.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Default, 9_802_193) },
        // A member in doubt needs the term of a founder that was removed before it had one.
        Plan { ticks: 3_000, ..Plan::on_disk(Profile::Disk, 9_850_268) },
        // Damage begins with an entry that the start had skipped, and ends with one that is not applied yet.
        Plan { ticks: 3_000, ..Plan::on_disk(Profile::Default, 9_852_120) },
        // A removed group has lost its state records, and its damaged entries pin the log.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Default, 9_913_197) },
        // A group moves to its leader alone while a read waits for confirmation.
        Plan { ticks: 3_000, ..Plan::with_dynamic_groups(Profile::Network, 10_011_599) },
    ] {
        run_clean(&plan);
    }
}
