//! Seeds that take rare paths. Each must run clean, and still reach the paths and faults that its case needs.
//!
//! A change to the engine or the simulator can alter a seed's course. If it loses a mark, find another seed that has it.

use crate::common::{plan_of, run_clean};

fn reach(seeds: &[(&str, &[&str])]) {
    let mut lost = Vec::new();
    for (line, marks) in seeds {
        let outcome = run_clean(&plan_of(&format!("logdrive sim {line}")));
        let is_missing =
            |mark: &&&str| !outcome.reached.contains_key(**mark) && !outcome.injected.contains_key(**mark);
        lost.extend(
            marks.iter().filter(is_missing).map(|mark| format!("`{line}` no longer reaches: {mark}")),
        );
    }
    assert!(lost.is_empty(), "{lost:#?}");
}

#[test]
fn seeds_with_configured_groups_reach_their_cases() {
    reach(&[
        // A lost entry pins the oldest segment of a follower's full log.
        (
            "--seed 700007 --profile membership --ticks 3000 --levels 2",
            &["members with entries lost", "losses healed while running"],
        ),
        // A crash interrupts the rewrite of a scattered stream.
        ("--seed 600002 --profile membership --ticks 3000 --levels 2", &["crashes inside a disk operation"]),
        // A refused snapshot waits in the queue again.
        ("--seed 700126 --profile disk --ticks 3000 --levels 2", &["transfers that waited"]),
        // No node wants the group of a leader that cannot read its log.
        (
            "--seed 500228 --profile disk --ticks 3000 --levels 2",
            &["read errors", "members with entries lost"],
        ),
        // A node has its last snapshot, but not the entries after it.
        ("--seed 200464 --profile swarm --ticks 3000 --levels 2", &["starts from a snapshot"]),
        // A snapshot comes from a leader that has no position in the group.
        ("--seed 2000725 --profile membership --ticks 3000 --levels 1,2", &["snapshots installed"]),
        // An order to campaign waits behind a full socket, long after its transfer.
        ("--seed 7000103 --profile disk --ticks 3000 --levels 2", &["sockets full"]),
        // A lone node writes large snapshots, and does not look livelocked.
        ("--seed 552001385 --profile swarm --ticks 3000 --levels 1", &["snapshots written"]),
    ]);
}

#[test]
fn seeds_with_dynamic_groups_reach_their_cases() {
    reach(&[
        // The power fails between a tombstone and the compaction of the old log.
        (
            "--seed 388 --profile scale --ticks 3000 --dynamic-groups",
            &["groups retired", "starts from a snapshot"],
        ),
        // A learner syncs its store during a split.
        ("--seed 400 --profile scale --ticks 3000 --on-disk", &["groups split", "store: batches of jobs"]),
        // Unreadable entries of one survivor fill the log, so that a recovered group cannot commit.
        (
            "--seed 3270 --profile default --ticks 2000 --on-disk --recover",
            &["block: unreadable", "groups recovered"],
        ),
        // A replica of a removed group cannot read an entry that it has yet to apply.
        ("--seed 58 --profile disk --ticks 3000 --dynamic-groups", &["groups removed", "block: write lost"]),
        // A start keeps a stream scattered past a complete rewrite, and the next rewrite is cut short.
        ("--seed 9214228 --profile disk --ticks 3000 --dynamic-groups", &["crashes while starting"]),
        // A removed replica's acknowledgements wait for the disk until the next replica exists.
        ("--seed 9500800 --profile swarm --ticks 3000 --on-disk", &["groups retired"]),
        // A term report arrives after the doubt has ended, and names a new voter.
        (
            "--seed 9630548 --profile network --ticks 3000 --dynamic-groups",
            &["members in doubt about their vote"],
        ),
        // A received snapshot replaces a damaged one with the same index, and the node restarts.
        (
            "--seed 9640925 --profile swarm --ticks 3000 --dynamic-groups",
            &["snapshot damaged", "snapshots installed"],
        ),
        // A damaged entry of a removed group pins a full log, which has no other room for the tombstone.
        (
            "--seed 9504004 --profile default --ticks 3000 --on-disk",
            &["groups removed", "members with entries lost"],
        ),
        // A full log is opened dozens of times, and never runs long enough to reclaim a segment.
        ("--seed 9713519 --profile network --ticks 3000 --dynamic-groups", &["crashes while starting"]),
        // A removed group has lost its state records, and its damaged entries pin the log.
        (
            "--seed 9913197 --profile default --ticks 3000 --dynamic-groups",
            &["groups removed", "members in doubt about their vote"],
        ),
        // A group moves to its leader alone while a read waits for confirmation.
        ("--seed 10011599 --profile network --ticks 3000 --dynamic-groups", &["operations: moved"]),
        // A killed backup releases the snapshot of a removed group.
        (
            "--seed 940515 --profile membership --ticks 3000 --dynamic-groups --backups",
            &["backups failed", "groups removed"],
        ),
        // A backup misses no group that is created and lost meanwhile.
        (
            "--seed 9205702 --profile scale --ticks 1500 --dynamic-groups --backups",
            &["backups failed", "groups established"],
        ),
        // A session's timed command reaches a node that does not have its group.
        (
            "--seed 20 --profile network --ticks 3000 --dynamic-groups --machine kv --levels 7",
            &["timed session commands for absent groups"],
        ),
    ]);
}

#[test]
fn seeds_with_merges_reach_their_cases() {
    reach(&[
        // A group has given up all the keys that it began with, and outlasts a recovery.
        (
            "--seed 53 --profile swarm --ticks 3000 --cores 2 --merges --recover",
            &["groups merged", "groups recovered"],
        ),
        // A member returns to a group that was absorbed meanwhile, and that a feed still holds.
        (
            "--seed 8100626 --profile network --ticks 3000 --on-disk --merges --programs",
            &["groups merged", "feeds: changes"],
        ),
        // A group is lost with all its nodes, and its child survives on another.
        (
            "--seed 8105076 --profile default --ticks 2000 --merges --recover",
            &["groups without a survivor", "groups split"],
        ),
        // The survivor has the end of a merge in its uncommitted tail, and the lost nodes had it later.
        (
            "--seed 8111027 --profile swarm --ticks 1200 --merges --recover",
            &["groups merged", "groups recovered"],
        ),
        // A backup does not keep damaged entries from being cut.
        (
            "--seed 75000955 --profile disk --ticks 1500 --merges --programs --backups",
            &["members with entries lost", "backups failed"],
        ),
        // A group absorbs one of another core.
        (
            "--seed 221 --profile swarm --ticks 3000 --dynamic-groups --merges --links-on-demand --long-tasks --levels 7",
            &["groups merged across cores"],
        ),
    ]);
}

/// No mark shows whether these still reach their cases.
#[test]
fn unmarked_seeds_run_clean() {
    for line in [
        // A lone leader is idle for seconds.
        "--seed 700143 --profile swarm --ticks 3000 --levels 1,2",
        // Every node first sees in its replay that a split was called off.
        "--seed 58 --profile scale --ticks 3000 --dynamic-groups",
        // A split is called off and repeated while the only voter that bound its child is away.
        "--seed 9413567 --profile network --ticks 3000 --dynamic-groups",
        // A learner has the longest log, and a voter needs its vote.
        "--seed 9502533 --profile network --ticks 3000 --on-disk",
        // A leader's pulse is late once, and its groups are idle from then on.
        "--seed 9802193 --profile default --ticks 3000 --dynamic-groups",
        // A split is called off in a parent that has stopped. `core_splits` in `engine` builds that case.
        "--seed 9205771 --profile disk --ticks 1500 --dynamic-groups --backups",
    ] {
        run_clean(&plan_of(&format!("logdrive sim {line}")));
    }
}
