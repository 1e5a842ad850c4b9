//! Replicas that move between the cores of their node: under random faults, and in stories. Node 1 has three cores.

use logdrive::api::Error;
use logdrive::core::CoreMoveError;
use logdrive_shard::{GroupId, Intent, NodeId};
use logdrive_sim::clock::{MILLISECOND, Nanos, SECOND};
use logdrive_sim::faults::{Fault, FaultId, FaultKind, FaultSet, FaultTarget, Stop, TurnPoint};
use logdrive_sim::node::CoreAt;
use logdrive_sim::observer::{CheckResult, Violation};
use logdrive_sim::ops::ClientOpKind;
use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::shape::Shape;
use logdrive_sim::world::World;
use logdrive_testkit_base::sweep::sweep;

use crate::common::{brisk_world, cover, plan_of, play_clean, run_clean};

const PATIENCE: Nanos = 10 * SECOND;

/// Plays a story on an idle cluster, with a dynamic group in which all nodes vote.
fn play(plan: Plan, nodes: u32, story: impl FnOnce(&mut World, GroupId) -> CheckResult) {
    assert!(try_play(plan, nodes, story), "the seed should make such a group");
}

/// Returns false if the seed makes no such group.
fn try_play(plan: Plan, nodes: u32, story: impl FnOnce(&mut World, GroupId) -> CheckResult) -> bool {
    try_play_shaped(plan, nodes, |_| {}, story)
}

fn try_play_shaped(
    plan: Plan,
    nodes: u32,
    change: fn(&mut Shape),
    story: impl FnOnce(&mut World, GroupId) -> CheckResult,
) -> bool {
    let mut has_played = false;
    let plan = Plan { nodes, cores: 1, groups: 1, ticks: 1_000, only: Some(FaultSet::default()), ..plan };
    let world = brisk_world(plan.with_core_moves(), |shape| {
        shape.leases_hold = true;
        change(shape);
    });
    play_clean(world, |world| {
        world.run_until(world.plan().faults_end())?;
        world.stop_clients();
        world.run_for(2 * SECOND)?;
        world.settle(PATIENCE)?;
        let has_all = |group: &GroupId| {
            let replica = world.replica(0, *group).filter(|_| group.0 > 1);
            replica.is_some_and(|(core, slot)| core.membership(slot).0.voters().len() == nodes as usize)
        };
        let Some(group) = world.groups().find(has_all) else { return Ok(()) };
        has_played = true;
        story(world, group)
    });
    has_played
}

fn strike(world: &mut World, span: Nanos, what: FaultKind) -> CheckResult {
    world.apply_fault(Fault { id: FaultId(u32::MAX), at: world.now(), span, what })
}

/// The core of a group on node 1, and the one that is `step` further.
fn cores(world: &World, group: GroupId, step: usize) -> [CoreAt; 2] {
    let from = world.home(0, group).0;
    [from, CoreAt((from.0 + step) % 3)]
}

/// Runs until a move has ended and is cleaned up. `None` if node 1 has crashed meanwhile.
fn try_move(
    world: &mut World,
    group: GroupId,
    to: CoreAt,
) -> Result<Option<Result<(), CoreMoveError>>, Box<Violation>> {
    let (boot, end, result) = (world.boot(0), world.now() + PATIENCE, world.move_to_core(group, to));
    while world.boot(0) == boot && result.lock().unwrap().is_none() {
        assert!(world.now() < end, "the move does not end");
        world.run_for(MILLISECOND)?;
    }
    world.run_for(100 * MILLISECOND)?;
    Ok(result.lock().unwrap().take().filter(|_| world.boot(0) == boot))
}

/// Ends the faults, and checks that the replicas agree and take a write. Node 1 may then move a replica again.
fn recover(world: &mut World) -> CheckResult {
    world.heal()?;
    world.every_group_takes_a_write(PATIENCE)?;
    world.run_for(400 * MILLISECOND)?;
    world.settle(PATIENCE)
}

/// Each move goes forth or back, so it also meets the leftovers of those before.
fn crash_at_every_write(world: &mut World, group: GroupId) -> CheckResult {
    let mut ends = [0; 2];
    for (side, point) in [0, 1]
        .into_iter()
        .flat_map(|side| [TurnPoint::InDisk, TurnPoint::InSnapshotDisk].map(|it| (side, it)))
    {
        for operations in 0.. {
            let cores = cores(world, group, 1 + usize::from(operations % 2));
            world.crash_in_disk(cores[side], point(operations), Stop::PowerLoss);
            let result = try_move(world, group, cores[1])?;
            recover(world)?;
            ends[usize::from(world.home(0, group).0 == cores[1])] += 1;
            // A disk that halts in a read only fails the move.
            assert!(operations < 100, "{result:?}");
            if result == Some(Ok(())) {
                assert_eq!(world.home(0, group).0, cores[1]);
                break;
            }
        }
    }
    assert!(ends[0] >= 3 && ends[1] >= 6, "the crashes left it on the old and the new core {ends:?} times");
    Ok(())
}

fn crash_with_several_seeds(new: fn(Profile, u64) -> Plan) {
    for nodes in [1, 3] {
        let played =
            (0..20).filter(|seed| try_play(new(Profile::Default, *seed), nodes, crash_at_every_write));
        assert_eq!(played.take(sweep(3) as usize).count() as u64, sweep(3));
    }
}

#[test]
#[ignore = "long"]
fn replica_in_memory_survives_a_power_loss_at_every_write_of_its_move() {
    crash_with_several_seeds(Plan::with_dynamic_groups);
}

#[test]
fn replica_on_disk_survives_a_power_loss_at_every_write_of_its_move() {
    crash_with_several_seeds(Plan::on_disk);
}

#[test]
fn sole_voter_on_slow_disks_keeps_the_writes_that_meet_its_move() {
    for new in [Plan::with_dynamic_groups, Plan::on_disk] {
        play(new(Profile::Default, 0), 1, |world, group| {
            for round in 0..12 {
                strike(world, SECOND, FaultKind::DiskSlow { node: 0, up_to: 10 * MILLISECOND })?;
                let to = cores(world, group, 1 + round % 2)[1];
                let (end, result) = (world.now() + PATIENCE, world.move_to_core(group, to));
                let mut attempts = Vec::new();
                while result.lock().unwrap().is_none() && world.now() < end {
                    attempts.push(world.ask(ClientOpKind::Propose, group, NodeId(1))?);
                    world.run_for(5 * MILLISECOND)?;
                }
                assert_eq!(*result.lock().unwrap(), Some(Ok(())));
                world.run_for(MILLISECOND)?;
                for answer in attempts.into_iter().rev().skip(1).map(|attempt| world.answer(attempt)) {
                    assert!(
                        matches!(answer, Some(Ok(_) | Err(Error::Busy { .. } | Error::Moved { .. }))),
                        "{answer:?}"
                    );
                }
                world.stop_node(0, Stop::PowerLoss)?;
                recover(world)?;
                assert_eq!(world.home(0, group).0, to);
            }
            Ok(())
        });
    }
}

/// Nodes that start together also plan the same moves at the same time.
#[test]
fn followers_that_move_at_the_same_time_keep_their_leader() {
    play(Plan::with_dynamic_groups(Profile::Default, 0), 3, |world, group| {
        // Node 2 has the cores 3 and 4.
        let next = |world: &World| [cores(world, group, 1)[1], CoreAt(7 - world.home(1, group).0.0)];
        let mut collisions = 0;
        for round in 0..40 {
            let (leader, to) = (world.leader_of(group), next(world));
            if let Some(node @ 0..2) = leader {
                world.move_to_core(group, to[node]);
                world.run_for((20 + round) * MILLISECOND)?;
                continue;
            }
            let moves = to.map(|to| world.move_to_core(group, to));
            let (mut leaderless, mut longest) = (0, 0);
            for _ in 0..600 {
                world.run_for(MILLISECOND)?;
                leaderless = if world.leader_of(group).is_some() { 0 } else { leaderless + 1 };
                longest = leaderless.max(longest);
            }
            // A transfer to the preferred leader may follow.
            assert!(longest < 40, "no leader for {longest} ms in round {round}");
            collisions += u32::from(moves.iter().all(|it| matches!(*it.lock().unwrap(), Some(Err(_)))));
        }
        assert!(collisions > 0);
        Ok(())
    });
}

/// The log takes several slow reads to copy. Meanwhile the store syncs the last writes, which makes their entries needless.
#[test]
#[ignore = "long"]
fn log_stays_whole_while_a_move_copies_it() {
    let long_log = |shape: &mut Shape| {
        (shape.padding, shape.think) = (8_000, 100 * MILLISECOND);
        shape.snapshots = Default::default();
        shape.snapshots.files.space_reserve_bytes = 0;
        shape.snapshots.keep_trailing_entries = 0;
    };
    let has_played = try_play_shaped(Plan::on_disk(Profile::Default, 0), 1, long_log, |world, group| {
        for round in 0..32 {
            for _ in 0..150 {
                world.ask(ClientOpKind::Propose, group, NodeId(1))?;
                world.run_for(MILLISECOND)?;
            }
            world.run_for(5 * MILLISECOND)?;
            strike(world, PATIENCE, FaultKind::DiskSlow { node: 0, up_to: 20 * MILLISECOND })?;
            strike(world, 0, FaultKind::Snapshots { node: 0, group: 0, count: u32::MAX })?;
            let to = cores(world, group, 1)[1];
            assert_eq!(try_move(world, group, to)?, Some(Ok(())), "in round {round}");
            // Each start draws another interval between syncs.
            world.stop_node(0, Stop::PowerLoss)?;
            recover(world)?;
        }
        Ok(())
    });
    assert!(has_played, "the seed should make such a group");
}

/// A failed move breaks no promise, and faults may cause one. So only a run without faults shows a needless one.
#[test]
#[ignore = "long"]
fn moves_under_writes_and_compactions_never_fail() {
    for seed in 0..sweep(8) {
        let plan =
            Plan { ticks: 3_000, only: Some(FaultSet::default()), ..Plan::on_disk(Profile::Default, seed) };
        let reached = run_clean(&plan.with_core_moves()).reached;
        assert_eq!(reached.get("core moves: failed"), None, "with seed {seed}");
    }
}

/// Node 1 is all that supports the leader's lease, and the third node keeps asking for its vote.
#[test]
fn replica_keeps_its_lease_promise_on_the_new_core() {
    play(Plan::with_dynamic_groups(Profile::Default, 0), 3, |world, group| {
        let mut moves = 0;
        for round in 0..16 {
            while world.leader_of(group) == Some(0) {
                world.move_to_core(group, cores(world, group, 1)[1]);
                world.run_for(20 * MILLISECOND)?;
            }
            let Some(leader) = world.leader_of(group).map(|node| node as u32) else { continue };
            strike(world, PATIENCE, FaultKind::Apart { one: leader, other: 3 - leader, breaks: false })?;
            world.ask(ClientOpKind::ReadLease, group, NodeId(leader + 1))?;
            world.run_for((400 + 13 * round) * MILLISECOND)?;
            strike(world, PATIENCE, FaultKind::Apart { one: leader, other: 0, breaks: false })?;
            moves += u32::from(try_move(world, group, cores(world, group, 1)[1])? == Some(Ok(())));
            recover(world)?;
        }
        assert!(moves >= 4, "only {moves} moves were made");
        Ok(())
    });
}

#[test]
#[ignore = "long"]
fn replicas_move_between_cores_beside_all_features_under_faults() {
    let features = [
        "--merges --programs",
        "--on-disk --merges --backups",
        "--catalog --links-on-demand",
        "--on-disk --recover",
    ];
    let plan = |seed: u64| {
        let (profile, features) = (Profile::ALL[seed as usize / 4 % 4], features[seed as usize % 4]);
        plan_of(&format!(
            "logdrive sim --seed {seed} --profile {profile} --ticks 3000 --core-moves {features}"
        ))
    };
    cover(
        0..12,
        plan,
        &[
            "core moves: done",
            "core moves: of a sole voter",
            "core moves: faults",
            "catalog: moves between cores",
        ],
    );
}

#[test]
#[ignore = "long"]
fn late_writes_do_not_take_the_store_past_the_copy() {
    play(Plan::on_disk(Profile::Default, 0), 3, |world, group| {
        let mut moves = 0;
        for round in 0..20 {
            let to = cores(world, group, 1)[1];
            let Some(from @ 1..) = world.leader_of(group).map(|node| node as u32) else {
                world.move_to_core(group, to);
                world.run_for((20 + round) * MILLISECOND)?;
                continue;
            };
            strike(
                world,
                50 * MILLISECOND,
                FaultKind::SlowCore { node: 0, core: to.0 as u32, turn: 8 * MILLISECOND },
            )?;
            strike(world, (12 + round % 5) * MILLISECOND, FaultKind::Clog { from, to: 0 })?;
            for _ in 0..3 {
                world.ask(ClientOpKind::Propose, group, NodeId(from + 1))?;
                world.run_for(3 * MILLISECOND)?;
            }
            match try_move(world, group, to)?.unwrap() {
                Err(CoreMoveError::Blocked { why }) => assert!(!why.contains("changed"), "round {round}"),
                Err(error) => panic!("round {round}: {error}"),
                Ok(()) => moves += 1,
            }
        }
        assert!(moves > 0);
        Ok(())
    });
}

/// Runs until `is_done`, or for `span`.
fn within(world: &mut World, span: Nanos, is_done: impl Fn(&World) -> bool) -> Result<bool, Box<Violation>> {
    let end = world.now() + span;
    while !is_done(world) && world.now() < end {
        world.run_for(MILLISECOND / 10)?;
    }
    Ok(is_done(world))
}

fn has_state(world: &World, node: usize, group: GroupId) -> bool {
    world.replica(node, group).is_some_and(|(core, slot)| core.snapshot_status(slot).index.0 > 0)
}

fn stall(world: &mut World, core: CoreAt, span: Nanos) -> CheckResult {
    let (whom, core) = (FaultTarget::Node(0), core.0 as u32);
    strike(world, span, FaultKind::Aside { whom, core, after_turn: false })
}

/// Node 1 moves a group from its home core to another, misses a split of it and a split of the child, and starts. The only other node
/// that runs has the state of the grandchild. `story` gets both cores and both new groups, and says whether it has reached its case.
fn after_missed_splits(
    new: fn(Profile, u64) -> Plan,
    story: impl Fn(&mut World, [CoreAt; 2], [GroupId; 2]) -> Result<bool, Box<Violation>>,
) {
    let is_reached = |seed: &u64| {
        let mut is_reached = false;
        try_play(new(Profile::Default, *seed), 3, |world, group| {
            let cores = cores(world, group, 1);
            if try_move(world, group, cores[1])? != Some(Ok(())) {
                return Ok(());
            }
            world.stop_node(0, Stop::Kill)?;
            world.run_for(SECOND)?;
            let parent = world.split(group);
            world.run_for(2 * SECOND)?;
            let Some(leader) = world.leader_of(parent) else { return Ok(()) };
            let child = world.split(parent);
            if !within(world, 2 * SECOND, |world| has_state(world, leader, child))? {
                return Ok(());
            }
            world.stop_node(3 - leader, Stop::Kill)?;
            world.start_node(0)?;
            is_reached = story(world, cores, [parent, child])?;
            Ok(())
        });
        is_reached
    };
    assert_ne!((0..40).filter(is_reached).take(sweep(3) as usize).count(), 0, "no seed reaches the case");
}

/// Checks that the two nodes that run serve all groups, and then that all three agree.
fn serve_and_recover(world: &mut World, child: GroupId) -> CheckResult {
    assert!(within(world, PATIENCE, |world| has_state(world, 0, child))?, "the child stays empty");
    world.every_group_takes_a_write(PATIENCE)?;
    recover(world)
}

/// The parent's core stalls until the home core has given up on it and has bound the child. Then the home core stalls. Returns
/// whether the parent has the split by then, and the child has no state.
fn bind_apart(
    world: &mut World,
    [home, moved_to]: [CoreAt; 2],
    [parent, child]: [GroupId; 2],
) -> Result<bool, Box<Violation>> {
    within(world, SECOND, |world| world.cores_of(0).all(|at| world.core(at).is_some()))?;
    let resumes_at = world.now() + 2 * SECOND;
    stall(world, moved_to, 2 * SECOND)?;
    if !within(world, 2 * SECOND, |world| world.replica(0, child).is_some())? {
        return Ok(false);
    }
    // The end of one stall ends all of its node.
    stall(world, home, resumes_at - world.now())?;
    world.run_until(resumes_at)?;
    stall(world, home, 5 * SECOND)?;
    world.run_for(4 * SECOND)?;
    let splits = world
        .replica(0, parent)
        .is_some_and(|(core, slot)| matches!(core.membership(slot).0.intent(), Some(Intent::Split { .. })));
    Ok(splits && !has_state(world, 0, child) && world.home(0, child).0 == home)
}

#[test]
fn child_that_is_offered_before_its_parent_is_bound_beside_it() {
    for new in [Plan::with_dynamic_groups, Plan::on_disk] {
        after_missed_splits(new, |world, _, [parent, child]| {
            within(world, PATIENCE, |world| has_state(world, 0, child))?;
            assert_eq!(world.home(0, child).0, world.home(0, parent).0);
            serve_and_recover(world, child).map(|()| true)
        });
    }
}

#[test]
fn parent_keeps_the_rows_of_a_new_child_on_another_core() {
    for new in [Plan::with_dynamic_groups, Plan::on_disk] {
        after_missed_splits(new, |world, cores, groups| {
            let is_apart = bind_apart(world, cores, groups)?;
            serve_and_recover(world, groups[1]).map(|()| is_apart)
        });
    }
}

#[test]
fn recovery_sets_aside_the_rows_of_an_empty_child_on_another_core() {
    after_missed_splits(Plan::on_disk, |world, cores, [parent, child]| {
        if !bind_apart(world, cores, [parent, child])? {
            return Ok(false);
        }
        let (core, slot) = world.replica(0, parent).unwrap();
        let before_split = core.membership(slot).1.0 - 1;
        let files = world.recover_alone(0)?;
        // A name has the group first, and the index third.
        let field = |name: &str, at| u64::from_str_radix(name.split('-').nth(at)?, 16).ok();
        let has_rows = |name: &String| [0, 2].map(|at| field(name, at)) == [parent.0, before_split].map(Some);
        assert!(files.iter().any(has_rows), "{files:?} lack group {parent} at {before_split}");
        Ok(true)
    });
}
