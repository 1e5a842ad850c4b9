//! Seeds that take rare paths. Each must run clean, and still reach the paths and faults that its case needs.
//!
//! A change to the engine or the simulator can alter a seed's course. If it loses a mark, find another seed that has it.
//! `logdrive sim --seeds A..B` lists the marks that a range reaches. Try other numbers of `--clients` first,
//! which keep the seed's faults.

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
#[ignore = "long"]
fn seeds_with_configured_groups_reach_their_cases() {
    reach(&[
        // A refused snapshot waits in the queue again.
        (
            "--seed 67330399 --profile disk --ticks 1500 --nodes 3 --cores 1 --auto-timing --levels 6,7",
            &["refused snapshots queued again"],
        ),
        // A start keeps a stream scattered past a complete rewrite. No known seed reaches "rewrites of a scattered stream cut short".
        (
            "--seed 67330381 --profile disk --ticks 1500 --nodes 3 --cores 1 --links-on-demand --comparisons --levels 6,7",
            &["streams scattered past a complete rewrite"],
        ),
        // A throttled voter grants only the reserve, and lacks small entries that have left the cache. This case has no mark of its own.
        (
            "--seed 9600566 --profile network --ticks 3000 --auto-timing --long-tasks --comparisons --levels 7",
            &[],
        ),
        // The smallest log keeps moving the entries of a group that cannot commit, in small batches. This case has no mark of its own.
        ("--seed 94017559 --profile disk --ticks 3000 --programs --levels 6,7", &[]),
        // A returning node installs hundreds of snapshots, which must leave reclaim room to work in. This case has no mark of its own.
        (
            "--seed 67300480 --profile scale --ticks 1000 --nodes 3 --cores 1 --levels 7",
            &["starts from a snapshot"],
        ),
        // A leader cannot read the entries that a voter waits for.
        (
            "--seed 500228 --profile disk --ticks 3000 --levels 2",
            &["voters that wait for a leader's unreadable entries"],
        ),
        // A node has its last snapshot, but not the entries after it.
        (
            "--seed 200464 --profile swarm --ticks 3000 --levels 2",
            &["preferred leaders behind after their last snapshot"],
        ),
        // A snapshot comes from a leader that the member does not know, among more nodes than a group has positions for.
        (
            "--seed 2000725 --profile membership --ticks 3000 --levels 1,2",
            &["snapshots offered by an unknown leader"],
        ),
        // A lone leader is idle for seconds.
        (
            "--seed 66100241 --profile swarm --ticks 1500 --auto-timing --links-on-demand --levels 7",
            &["lone nodes idle for ten timeouts"],
        ),
        // A preferred leader is appended between the commit of a change of members and its answer.
        (
            "--seed 94006539 --profile membership --ticks 3000 --programs --comparisons --levels 8",
            &["changes answered", "operations: leaders preferred"],
        ),
    ]);
}

#[test]
#[ignore = "long"]
fn seeds_with_dynamic_groups_reach_their_cases() {
    reach(&[
        // A clean stop commits a split. This case has no mark of its own.
        (
            "--seed 94009613 --profile swarm --ticks 3000 --dynamic-groups --merges --programs --long-tasks --core-moves --levels 8",
            &[],
        ),
        // A region hears another only late after the last power loss. This case has no mark of its own.
        (
            "--seed 94009583 --profile swarm --ticks 3000 --dynamic-groups --merges --programs --backups --regions --catalog --levels 8",
            &[],
        ),
        // An order to campaign leaves after its transfer has ended.
        (
            "--seed 66200707 --profile disk --ticks 1000 --on-disk --levels 7 --clients 5",
            &["orders to campaign after their transfer"],
        ),
        // A learner syncs its store during a split.
        (
            "--seed 67320207 --profile membership --ticks 1000 --on-disk --nodes 4 --cores 1 --merges --levels 7 --clients 7",
            &["stores of learners synced past a split"],
        ),
        // A parent without commands syncs a fork in place. This case has no mark of its own.
        ("--seed 276 --ticks 3000 --on-disk --merges --auto-timing --levels 1,5,6,7", &["groups split"]),
        // A removed replica's acknowledgements wait for the disk until the next replica exists.
        (
            "--seed 67100786 --profile disk --ticks 400 --clients 30 --dynamic-groups --levels 7 --faults tests/faults/stalled-return.faults",
            &["acknowledgements after the next replica's creation"],
        ),
        // A member that lost its vote gets a term report that names a new voter.
        (
            "--seed 9630548 --profile network --ticks 3000 --dynamic-groups --levels 7",
            &["term reports that name a new voter"],
        ),
        // A replica that has lost its state records is retired.
        (
            "--seed 174 --ticks 3000 --on-disk --recover --levels 8 --clients 2",
            &["replicas retired without their state records"],
        ),
        // A node starts with a full log.
        (
            "--seed 67100537 --profile swarm --ticks 1500 --merges --recover --long-tasks --levels 7",
            &["full logs opened"],
        ),
        // A leader's pulse is late once, and its group does not step when it comes.
        (
            "--seed 67322873 --profile membership --ticks 1000 --on-disk --nodes 4 --cores 1 --clients 4 --merges --levels 7",
            &["leaders heard again without a step"],
        ),
        // A split is called off. `core_splits` in `engine` does that in a parent that has stopped.
        ("--seed 126 --ticks 3000 --dynamic-groups --backups --levels 8", &["splits cancelled"]),
        // A backup misses no group that is created and lost meanwhile.
        (
            "--seed 9205702 --profile scale --ticks 1500 --dynamic-groups --backups --levels 7",
            &["backups that miss a group created meanwhile"],
        ),
        // A killed backup releases the snapshot of a removed group.
        (
            "--seed 68123297 --profile membership --ticks 600 --nodes 4 --cores 1 --merges --backups --levels 7 --clients 5",
            &["waits for the lease of a killed backup"],
        ),
        // A backup does not keep damaged entries from being cut.
        (
            "--seed 66100284 --profile default --ticks 1500 --on-disk --machine kv --backups --comparisons --levels 7",
            &["damage below a snapshot during backups"],
        ),
        // A session's timed command reaches a node that does not have its group.
        (
            "--seed 20 --profile network --ticks 3000 --dynamic-groups --machine kv --levels 7",
            &["timed session commands for absent groups"],
        ),
        // A time entry drops the marks of watched keys, in memory.
        (
            "--seed 67100041 --profile disk --ticks 1500 --machine kv --merges --long-tasks --levels 6,7",
            &["key-value: marks of watched keys aged"],
        ),
        // The same on disk.
        (
            "--seed 66200486 --profile network --ticks 1000 --on-disk --machine kv --comparisons --levels 7",
            &["key-value: marks of watched keys aged"],
        ),
    ]);
}

#[test]
#[ignore = "long"]
fn seeds_with_merges_reach_their_cases() {
    reach(&[
        // A node that was never invited is asked for a digest.
        (
            "--seed 7300030 --profile scale --ticks 3000 --dynamic-groups --merges --comparisons --levels 7",
            &["operations: created"],
        ),
        // A group has given up all the keys that it began with, and outlasts a recovery.
        (
            "--seed 68100414 --profile scale --ticks 1000 --cores 1 --merges --recover --levels 7",
            &["recovered groups without their first keys"],
        ),
        // A group has moved to a node that is lost, and only a replica that it has removed survives.
        (
            "--seed 68210306 --profile network --ticks 1000 --on-disk --cores 1 --merges --recover --catalog --levels 7",
            &["groups recovered from a replica without a vote"],
        ),
        // A member lags in a group that was absorbed, and that a program still holds.
        (
            "--seed 66200012 --profile network --ticks 1000 --merges --programs --levels 7 --clients 8",
            &["waits for the members of an absorbed group"],
        ),
        // A group is lost with all its nodes, and its child survives on another.
        (
            "--seed 398 --profile network --ticks 3000 --merges --recover --long-tasks --levels 7,8",
            &["lost groups with a surviving child"],
        ),
        // The catalog cannot follow group 1, which has a voter that is down.
        (
            "--seed 353 --profile swarm --ticks 3000 --dynamic-groups --merges --programs --long-tasks --bursts --catalog --levels 8",
            &["catalog: matches key ranges"],
        ),
        // The catalog begins a slow move between cores just before the last check.
        (
            "--seed 17988363192084 --profile default --ticks 3000 --dynamic-groups --machine kv --merges --programs --core-moves --regions --catalog --levels 7 --clients 7",
            &["waits for a copy between cores"],
        ),
        // A state cannot be set aside until its node has cut a damaged log.
        (
            "--seed 58 --ticks 1200 --nodes 3 --cores 1 --merges --recover --levels 7 --faults tests/faults/wounded-survivor.faults",
            &["restarts to set a state aside"],
        ),
        // The state is that of a new member, which has applied entries but no configuration.
        (
            "--seed 17990872282032 --profile default --ticks 3000 --dynamic-groups --machine kv --recover --long-tasks --comparisons --core-moves --levels 8",
            &["states set aside by a recovery"],
        ),
        // The survivor of a parent replays a split, whose child has lost its snapshot but kept a later log. This case has no mark of its own.
        (
            "--seed 95003171 --profile swarm --ticks 3000 --dynamic-groups --merges --recover --long-tasks --comparisons --levels 5,6,7",
            &["recoveries interrupted"],
        ),
        // A group starts again as empty on a node that restarts, and still has the log of its retired replica.
        (
            "--seed 95004868 --profile scale --ticks 3000 --dynamic-groups --machine kv --merges --recover --forgetting --levels 8",
            &["recoveries interrupted"],
        ),
        // The same after that group's first commit.
        (
            "--seed 95008983 --profile membership --ticks 3000 --recover --levels 8",
            &["recoveries interrupted"],
        ),
        // The only survivor has lost the snapshot that it was loading.
        (
            "--seed 95004887 --profile swarm --ticks 3000 --dynamic-groups --on-disk --auto-timing --recover --forgetting --levels 8",
            &["groups with a hindered survivor", "groups without a survivor"],
        ),
        // A session repeats a command that ran in a group that was then absorbed.
        (
            "--seed 8200535 --profile swarm --ticks 3000 --dynamic-groups --merges --programs --links-on-demand --long-tasks --core-moves --levels 7",
            &["answers from an absorbed group's log"],
        ),
        // A recovery commits a merge that the lost nodes had overwritten.
        (
            "--seed 8101966 --profile scale --ticks 3000 --dynamic-groups --machine kv --merges --recover --long-tasks --comparisons --levels 7",
            &["groups merged", "lost nodes that learn of the recovery"],
        ),
        // A group absorbs one that was no neighbour, so some of that one's keys have no owner.
        (
            "--seed 15 --ticks 2000 --nodes 3 --cores 1 --merges --levels 8 --only-faults none",
            &["guests set aside for keys below their heir"],
        ),
        // A child's snapshot is durable before its first record, and the group ends while that node is down. This case has no mark of its own.
        (
            "--seed 17991036120067 --profile disk --ticks 3000 --dynamic-groups --machine kv --merges --links-on-demand --long-tasks --comparisons --regions --forgetting --levels 8",
            &[],
        ),
        // A node that is to get a copy freezes before its first pulse.
        (
            "--seed 17991036120266 --profile network --ticks 3000 --dynamic-groups --machine kv --merges --backups --long-tasks --regions --catalog --levels 7",
            &["healed with a node frozen"],
        ),
        // A power loss takes the store back before a merge, and the absorbed group's store before its last entry.
        (
            "--seed 17991043561743 --profile membership --ticks 3000 --dynamic-groups --on-disk --merges --backups --bursts --levels 7",
            &["starts with the log of a retired replica"],
        ),
        // A group absorbs one of another core.
        (
            "--seed 66201192 --profile default --ticks 1000 --merges --links-on-demand --levels 7",
            &["groups merged across cores"],
        ),
    ]);
}

#[test]
#[ignore = "long"]
fn catalog_goes_on_after_a_recovery() {
    reach(&[
        // A leader hands its group over while the owners of the keys are checked. This case has no mark of its own.
        (
            "--seed 17991043561076 --profile network --ticks 3000 --dynamic-groups --merges --auto-timing --programs --backups --recover --comparisons --catalog --levels 8",
            &["groups recovered"],
        ),
        // The only trace of the lost catalog is a tombstone on a node that has restarted, and that group 1 lacks.
        (
            "--seed 17991223120869 --profile membership --ticks 3000 --dynamic-groups --on-disk --merges --recover --bursts --comparisons --regions --catalog --shortages --levels 8",
            &["catalog: replaced"],
        ),
        // A merged group stays for a feed while the operator asks for its slots.
        (
            "--seed 94014836 --profile network --ticks 3000 --dynamic-groups --on-disk --machine kv --merges --programs --recover --comparisons --catalog --levels 8",
            &["groups merged", "groups recovered"],
        ),
        // The catalog still has a split of a group that starts again as empty, and so with more slots.
        (
            "--seed 94015733 --profile swarm --ticks 3000 --dynamic-groups --machine kv --merges --recover --comparisons --core-moves --catalog --levels 8",
            &["groups without a survivor"],
        ),
        // The catalog lists the child of a split that the recovery calls off, but not yet its parent's new end.
        (
            "--seed 95004552 --profile default --ticks 3000 --dynamic-groups --on-disk --merges --auto-timing --recover --regions --catalog --forgetting --levels 8",
            &["splits called off by a recovery"],
        ),
        // The lower group of a merge has moved to a node that is then lost.
        (
            "--seed 95006793 --profile membership --ticks 3000 --dynamic-groups --machine kv --merges --recover --comparisons --core-moves --catalog --levels 8",
            &["catalog: lost keys served again"],
        ),
        // The only survivor has a damaged snapshot, and loses power between two attempts.
        (
            "--seed 17991508680456 --profile default --ticks 3000 --dynamic-groups --machine kv --merges --recover --long-tasks --comparisons --regions --catalog --forgetting --levels 1,5,6,7",
            &["groups without a survivor", "recoveries interrupted"],
        ),
        // A sole voter changes its core while the operator asks for its slots.
        (
            "--seed 94007450 --profile network --ticks 3000 --dynamic-groups --machine kv --merges --recover --comparisons --core-moves --regions --catalog --levels 7,8",
            &["catalog: lost keys served again"],
        ),
        // The new catalog splits groups while the operator looks for lost ones.
        (
            "--seed 94009026 --profile default --ticks 3000 --dynamic-groups --machine kv --merges --programs --backups --recover --links-on-demand --comparisons --catalog --levels 6,7",
            &["catalog: replaced"],
        ),
        // The ranges have two voters, and two zones are left for the catalog's three. This case has no mark of its own.
        (
            "--seed 94006711 --profile disk --ticks 3000 --dynamic-groups --merges --backups --recover --core-moves --catalog --levels 8",
            &[],
        ),
        // The survivor has left the lost catalog, and has forgotten it at a restart.
        (
            "--seed 46 --ticks 1500 --cores 1 --recover --catalog --clients 2",
            &["catalog: replaced", "catalog: lost keys served again"],
        ),
        // The survivor knows the catalog's id as that of a removed group.
        (
            "--seed 19 --profile disk --ticks 1500 --on-disk --programs --recover --core-moves --catalog --levels 8 --clients 4",
            &["catalog: replaced"],
        ),
        // The recovered catalog repeats a split that was merged back.
        ("--seed 10 --all-profiles --ticks 1500 --catalog --recover", &["catalog: splits refused"]),
        // A move to a lost node outlasts its operation, and another operation waits for it.
        (
            "--seed 8710629 --profile membership --ticks 1000 --machine kv --recover --long-tasks --comparisons --regions --catalog --levels 8",
            &[],
        ),
        // Only the catalog knows a lost group that has no keys.
        (
            "--seed 68210277 --profile network --ticks 1000 --on-disk --cores 1 --merges --recover --catalog --levels 7",
            &["groups recovered"],
        ),
        // The highest hash slots are lost.
        (
            "--seed 188 --profile network --ticks 3000 --on-disk --machine kv --recover --core-moves --catalog --levels 6,7",
            &["catalog: lost keys served again"],
        ),
    ]);
}

#[test]
#[ignore = "long"]
fn seeds_with_crowded_logs_reach_their_cases() {
    reach(&[
        // A follower throttles its leaders, and so hears nothing of its lag.
        ("--seed 8100799 --profile disk --ticks 3000 --levels 7", &["starts from a snapshot"]),
        // Uncommitted entries of three groups pin a log, and are too large to move yet.
        (
            "--seed 8200513 --profile disk --ticks 3000 --programs --long-tasks --comparisons --levels 6,7",
            &["groups orphaned with entries"],
        ),
        // Such entries fill most of the oldest segment, so moving them would free nothing.
        (
            "--seed 9300451 --profile disk --ticks 3000 --comparisons --levels 7",
            &["groups orphaned with entries"],
        ),
        // A disk is too full to discard what a move between cores has left.
        (
            "--seed 8200242 --ticks 2000 --clients 5 --on-disk --machine kv --merges --core-moves --levels 7 --only-faults 5",
            &["groups removed"],
        ),
        // Damage keeps the log of the best survivor full.
        (
            "--seed 8200203 --profile membership --ticks 3000 --recover --levels 7",
            &["recoveries hindered by a full log", "logs enlarged for a recovery"],
        ),
    ]);
}

/// No known seed reaches the marks in these comments. If a sweep does, pin its seed with that mark instead.
#[test]
#[ignore = "long"]
fn seeds_reach_the_paths_around_the_rarest_cases() {
    reach(&[
        // "starts between a tombstone and the compaction"
        (
            "--seed 388 --profile scale --ticks 3000 --dynamic-groups --levels 7",
            &["groups retired", "starts from a snapshot"],
        ),
        // "replicas retired with unreadable entries to apply"
        (
            "--seed 58 --profile disk --ticks 3000 --dynamic-groups --levels 7",
            &["groups removed", "block: write lost"],
        ),
        // "replicas retired with damage in a full log"
        (
            "--seed 9504004 --profile default --ticks 3000 --on-disk --bursts --levels 7 --clients 3",
            &["groups removed", "members in doubt about their vote"],
        ),
        // A hole hides the jump of a scattered stream's index. The start must end; this case has no mark of its own.
        (
            "--seed 66201945 --profile membership --ticks 1000 --machine kv --merges --programs --recover --bursts --comparisons --levels 1,7",
            &["groups recovered", "logs refused for deleted files"],
        ),
        // A frozen survivor has named its keys before a merge takes them in place.
        (
            "--seed 94005275 --profile swarm --ticks 3000 --on-disk --merges --recover --regions --catalog --levels 8",
            &["groups merged", "groups recovered"],
        ),
        // A member sets its state aside between the plan and the recovery.
        (
            "--seed 94006000 --profile scale --ticks 3000 --on-disk --recover --links-on-demand --levels 8",
            &["last copies set aside by a recovery"],
        ),
        // A survivor takes a snapshot of uncommitted commands before it is chosen.
        (
            "--seed 17994056062500 --profile default --ticks 2975 --dynamic-groups --on-disk --merges --recover --regions --forgetting --levels 8",
            &["commands that a fenced survivor has compacted"],
        ),
        // "merges that a survivor has at another index"
        (
            "--seed 8111027 --profile swarm --ticks 1200 --merges --recover --levels 7",
            &["groups merged", "groups recovered"],
        ),
        // A leader moves to another core while a voter waits for another group's snapshot, and does not know that it is behind.
        (
            "--seed 94003410 --profile default --ticks 3000 --dynamic-groups --machine kv --merges --core-moves --catalog --levels 1,8",
            &["core moves: refused"],
        ),
        // A new voter replays a split whose child is gone, while its members keep changing.
        (
            "--seed 94010762 --profile network --ticks 3000 --dynamic-groups --on-disk --machine kv --bursts --shortages --levels 8",
            &["groups removed"],
        ),
    ]);
}

#[test]
fn child_is_not_left_on_the_core_that_its_parent_leaves() {
    reach(&[(
        "--seed 17994316490303 --profile swarm --ticks 3000 --dynamic-groups --on-disk --machine kv --merges --recover --core-moves --levels 8",
        &["groups split"],
    )]);
}

#[test]
fn node_on_an_older_copy_may_be_the_first_to_apply_committed_entries() {
    reach(&[(
        "--seed 17994316490670 --profile default --ticks 3000 --dynamic-groups --on-disk --merges --programs --catalog --levels 8",
        &["local reads of commands that only a refused node has applied"],
    )]);
}

#[test]
fn slow_snapshots_free_the_log_in_time_beside_digests() {
    reach(&[(
        "--seed 17994434010647 --profile swarm --ticks 3000 --auto-timing --programs --long-tasks --comparisons --levels 8",
        &["logs of groups full"],
    )]);
}

#[test]
fn recovered_child_lacks_a_command_before_the_split_of_the_lost_nodes() {
    reach(&[(
        "--seed 17994434011894 --profile scale --ticks 3000 --dynamic-groups --on-disk --merges --recover --links-on-demand --bursts --regions --catalog --levels 7",
        &["operations in a child that a recovery has cut earlier"],
    )]);
}

#[test]
fn merge_ends_through_a_lagging_member_after_the_leader_has_restarted() {
    reach(&[(
        "--seed 17994434012556 --profile default --ticks 3000 --dynamic-groups --on-disk --merges --backups --levels 8",
        &["groups merged"],
    )]);
}

#[test]
fn revived_group_returns_to_a_member_that_has_seen_its_removal() {
    reach(&[(
        "--seed 17994434040808 --profile scale --ticks 3000 --dynamic-groups --machine kv --merges --programs --recover --long-tasks --bursts --core-moves --regions --levels 1,8",
        &["groups recovered"],
    )]);
}

#[test]
fn split_ends_if_a_recovered_catalog_gives_it_the_id_of_the_neighbour() {
    reach(&[(
        "--seed 17994434050158 --profile default --ticks 3000 --dynamic-groups --machine kv --merges --programs --recover --bursts --comparisons --catalog --levels 8",
        &["groups recovered"],
    )]);
}

#[test]
fn snapshot_request_ends_although_its_state_has_gone_back() {
    reach(&[(
        "--seed 17994434061454 --profile scale --ticks 3000 --dynamic-groups --merges --backups --levels 8",
        &["snapshots ordered"],
    )]);
}

#[test]
fn paused_leader_commits_the_removal_of_a_group_that_has_ended() {
    reach(&[(
        "--seed 17994434061550 --profile scale --ticks 3000 --dynamic-groups --merges --auto-timing --backups --long-tasks --regions --catalog --levels 8",
        &["groups merged"],
    )]);
}

#[test]
fn lost_sole_voter_goes_on_with_a_merge_before_it_learns_of_the_recovery() {
    reach(&[(
        "--seed 17994434070853 --profile disk --ticks 3000 --dynamic-groups --on-disk --merges --recover --comparisons --regions --levels 8",
        &["lost nodes that learn of the recovery"],
    )]);
}

#[test]
fn child_commits_its_first_entry_just_before_a_clean_stop() {
    reach(&[(
        "--seed 17994434071773 --profile membership --ticks 3000 --dynamic-groups --merges --long-tasks --forgetting --levels 8",
        &["groups established"],
    )]);
}

#[test]
fn guest_is_merged_into_a_group_with_an_older_neighbour() {
    reach(&[(
        "--seed 17995200000944 --profile network --ticks 3000 --dynamic-groups --merges --auto-timing --long-tasks --comparisons --levels 5,8",
        &["groups established"],
    )]);
}

#[test]
fn recovered_catalog_has_missed_a_merge_and_a_split_at_the_same_key() {
    reach(&[(
        "--seed 17995200040523 --profile swarm --ticks 3000 --dynamic-groups --merges --recover --links-on-demand --long-tasks --catalog --forgetting --levels 8",
        &["groups established"],
    )]);
}

#[test]
fn contested_group_is_the_last_to_elect_after_a_recovery_and_a_power_loss() {
    reach(&[(
        "--seed 17995200030439 --profile disk --ticks 3000 --dynamic-groups --backups --recover --long-tasks --comparisons --levels 8",
        &["groups established"],
    )]);
}
