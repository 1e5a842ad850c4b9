//! An entry kills every replica, again at each restart. The other groups are served, and its own group once the cause is gone.

use logdrive_shard::{GroupId, LogIndex, NodeId};
use logdrive_sim::clock::{MILLISECOND, Nanos, SECOND};
use logdrive_sim::faults::{Fault, FaultId, FaultKind, FaultSet};
use logdrive_sim::observer::{CheckResult, Violation};
use logdrive_sim::ops::ClientOpKind;
use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::world::World;
use logdrive_testkit_base::sweep::sweep;

use crate::common::{brisk_world, play_clean};

/// Runs `story` with all checks on three nodes and both kinds of machine, once an entry has stopped its group everywhere.
fn play(seeds: u64, span: Nanos, restarts: bool, story: impl Fn(&mut World, GroupId) -> CheckResult) {
    let kinds = [Plan::new, Plan::on_disk];
    for (seed, new) in (1..=sweep(seeds)).flat_map(|seed| kinds.map(|new| (seed, new))) {
        let only = Some(FaultSet::default());
        let plan =
            Plan { nodes: 3, cores: 2, groups: 5, clients: 8, only, ticks: 1, ..new(Profile::Swarm, seed) };
        play_clean(brisk_world(plan, |_| {}), |world| {
            world.run_for(SECOND)?;
            let what = FaultKind::FatalEntry { after: 20, restarts };
            world.apply_fault(Fault { id: FaultId(0), at: world.now(), span, what })?;
            let group = await_stop(world)?;
            world.stop_clients();
            assert_eq!(boots(world), [4; 3], "three deaths find the entry");
            serves_all_but(world, group)?;
            story(world, group)?;
            world.settle(world.longest_heal())?;
            world.every_group_takes_a_write(world.longest_heal())
        });
    }
}

fn boots(world: &World) -> [u64; 3] {
    [0, 1, 2].map(|node| world.boot(node))
}

fn stopped_at(world: &World, node: usize, group: GroupId) -> Option<LogIndex> {
    let (core, slot) = world.replica(node, group)?;
    core.apply_failure(slot).map(|failure| failure.index)
}

/// Runs until a group has stopped at the same entry on all nodes.
fn await_stop(world: &mut World) -> Result<GroupId, Box<Violation>> {
    for _ in 0..200 {
        world.run_for(50 * MILLISECOND)?;
        for group in world.groups() {
            if let [Some(one), Some(two), Some(three)] = [0, 1, 2].map(|node| stopped_at(world, node, group))
            {
                assert_eq!([two, three], [one; 2]);
                return Ok(group);
            }
        }
    }
    panic!("no group has stopped on all nodes, after {:?} starts", boots(world));
}

fn serves_all_but(world: &mut World, stopped: GroupId) -> CheckResult {
    'groups: for group in world.groups().filter(|group| *group != stopped) {
        for _ in 0..100 {
            let leader = NodeId(world.leader_of(group).unwrap_or(0) as u32 + 1);
            let attempt = world.ask(ClientOpKind::Propose, group, leader)?;
            world.run_for(100 * MILLISECOND)?;
            if matches!(world.answer(attempt), Some(Ok(_))) {
                continue 'groups;
            }
        }
        panic!("group {group} takes no write");
    }
    Ok(())
}

#[test]
#[ignore = "long"]
fn other_groups_keep_serving_and_fixed_build_resumes_stopped_one() {
    play(6, 15 * SECOND, true, |world, _| world.run_for(15 * SECOND));
}

#[test]
#[ignore = "long"]
fn a_stopped_group_resumes_without_a_restart_when_the_cause_is_gone() {
    play(1, 30 * SECOND, false, |world, group| {
        world.run_for(30 * SECOND)?;
        assert!((0..3).all(|node| stopped_at(world, node, group).is_some()));
        world.run_for(155 * SECOND)?;
        assert_eq!(boots(world), [4; 3]);
        Ok(())
    });
}

#[test]
#[ignore = "long"]
fn failed_retries_kill_one_node_at_a_time_and_become_rarer() {
    play(1, 3_600 * SECOND, true, |world, group| {
        // The second retry of the first node comes after five minutes.
        world.run_for(15 * SECOND)?;
        for expected in [[5, 4, 4], [5, 5, 4], [5, 5, 5], [5, 5, 5]] {
            world.run_for(60 * SECOND)?;
            assert_eq!(boots(world), expected);
        }
        serves_all_but(world, group)?;
        world.heal()
    });
}
