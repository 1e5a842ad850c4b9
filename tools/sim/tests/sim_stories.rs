//! Single-fault scenarios with known outcomes, over a few seeds each. A failure prints its seed;
//! `LOGDRIVE_SIM_SEED` replays it.

use logdrive::api::Error;
use logdrive_shard::{GroupId, LogIndex, NodeId};
use logdrive_sim::clock::{MILLISECOND, Nanos, SECOND};
use logdrive_sim::faults::{CutDirection, Fault, FaultId, FaultKind, FaultSet, FaultTarget, Stop, TurnPoint};
use logdrive_sim::ops::ClientOpKind;
use logdrive_sim::plan::{MachineKind, Plan, Profile};
use logdrive_sim::shape::Shape;
use logdrive_sim::world::World;
use logdrive_testkit_base::sweep::{is_full, sweep};

use crate::common::brisk_world;

const GROUP: GroupId = GroupId(1);
/// Three times the longest first election timeout of these worlds.
const PATIENCE: Nanos = 900 * MILLISECOND;

type Answer = Result<LogIndex, Error>;

/// Prints how to replay a scenario that panics.
struct Replay(u64);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("repeat with LOGDRIVE_SIM_SEED={}", self.0);
        }
    }
}

fn for_seeds(count: u64, run: impl Fn(u64)) {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let seeds = match number("LOGDRIVE_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 1..1 + sweep(count),
    };
    for seed in seeds {
        let _replay = Replay(seed);
        run(seed);
    }
}

fn plan(seed: u64, nodes: u32) -> Plan {
    Plan {
        nodes,
        cores: 2,
        groups: 5,
        clients: 8,
        machine: MachineKind::Register,
        only: Some(FaultSet::default()),
        ..Plan::new(Profile::Swarm, seed)
    }
}

/// A world under load, with all checks.
fn world(plan: Plan, change: impl FnOnce(&mut Shape)) -> World {
    let mut world = brisk_world(plan, change);
    world.start().expect("no violation");
    world
}

/// An idle world without clients, and the leader of group 1.
fn calm(plan: Plan) -> (World, NodeId) {
    calm_after(world(plan, |_| {}), 800 * MILLISECOND)
}

fn calm_after(mut world: World, load: Nanos) -> (World, NodeId) {
    world.run_for(load).expect("no violation");
    world.stop_clients();
    world.settle(5 * SECOND).expect("no violation");
    // Let leader balancing finish.
    world.run_for(500 * MILLISECOND).expect("no violation");
    let leader = world.leader_seen_by(NodeId(1), GROUP);
    (world, leader)
}

fn place(node: NodeId) -> u32 {
    node.0 - 1
}

fn apply_fault(world: &mut World, what: FaultKind) {
    world
        .apply_fault(Fault { id: FaultId(u32::MAX), at: world.now(), span: 3_600 * SECOND, what })
        .expect("no violation");
}

fn ask(world: &mut World, kind: ClientOpKind, node: NodeId, limit: Nanos) -> Option<Answer> {
    ask_group(world, kind, GROUP, node, limit)
}

fn ask_group(
    world: &mut World,
    kind: ClientOpKind,
    group: GroupId,
    node: NodeId,
    limit: Nanos,
) -> Option<Answer> {
    let attempt = world.ask(kind, group, node).expect("no violation");
    let end = world.now() + limit;
    while world.answer(attempt).is_none() && world.now() < end {
        world.run_for(MILLISECOND).expect("no violation");
    }
    world.answer(attempt)
}

/// Retries a write at the current leader until it is acknowledged. Returns the leader and the time taken.
fn write_somewhere(world: &mut World, asking: &[NodeId], limit: Nanos) -> (NodeId, Nanos) {
    let start = world.now();
    loop {
        for &asked in asking {
            let leader = world.leader_seen_by(asked, GROUP);
            if asking.contains(&leader)
                && matches!(ask(world, ClientOpKind::Propose, leader, limit), Some(Ok(_)))
            {
                return (leader, world.now() - start);
            }
        }
        assert!(world.now() - start < limit, "nodes {asking:?} took no write within {limit} ns");
        world.run_for(10 * MILLISECOND).expect("no violation");
    }
}

/// Ends all faults and checks that the groups converge and accept writes.
fn heal(world: &mut World) {
    world.heal().expect("no violation");
    world.stop_clients();
    world.settle(10 * SECOND).expect("no violation");
    world.every_group_takes_a_write(5 * SECOND).expect("no violation");
    world.settle(SECOND).expect("no violation");
}

fn all_but(world: &World, out: NodeId) -> Vec<NodeId> {
    world.founders(GROUP).iter().copied().filter(|&node| node != out).collect()
}

#[test]
fn the_leader_of_a_minority_steps_down_and_the_majority_goes_on() {
    for_seeds(10, |seed| {
        let (mut world, leader) = calm(plan(seed, 5));
        let others = all_but(&world, leader);
        let (companion, majority) = others.split_first().expect("five voters");
        let inside = 1 << place(leader) | 1 << place(*companion);
        apply_fault(
            &mut world,
            FaultKind::Partition { inside, ways: CutDirection::Both, breaks: seed % 2 == 0 },
        );
        let stranded = world.ask(ClientOpKind::Propose, GROUP, leader).expect("no violation");
        let read = world.ask(ClientOpKind::ReadLinearizable, GROUP, leader).expect("no violation");
        let (new_leader, _) = write_somewhere(&mut world, majority, PATIENCE * 4);
        assert!(majority.contains(&new_leader));
        // The old leader steps down, then waits a while to learn the outcome of its entries.
        world.run_for(PATIENCE * 2).expect("no violation");

        let ended = world.answer(stranded).expect("it was answered when the leader stepped down");
        assert!(matches!(ended, Err(Error::Indeterminate | Error::NotLeader { .. })), "{ended:?}");
        assert!(matches!(world.answer(read), Some(Err(Error::NotLeader { .. }))), "{:?}", world.answer(read));
        assert_ne!(
            world.leader_seen_by(leader, GROUP),
            leader,
            "the minority's leader still believes in itself"
        );
        let refused = ask(&mut world, ClientOpKind::Propose, leader, PATIENCE);
        assert!(matches!(refused, Some(Err(Error::NotLeader { .. }))), "{refused:?}");
        let local = ask(&mut world, ClientOpKind::ReadLocal, leader, PATIENCE);
        assert!(matches!(local, Some(Ok(_))), "local reads go on without a leader: {local:?}");
        heal(&mut world);
    });
}

#[test]
#[ignore = "long"]
fn a_power_loss_of_all_nodes_under_load_loses_nothing_acknowledged() {
    for_seeds(8, |seed| {
        let mut world = world(plan(seed, 3), |_| {});
        for round in 0..4 {
            world.run_for((300 + (seed * 97 + round * 211) % 900) * MILLISECOND).expect("no violation");
            // The checks compare each node's recovered state with its promises.
            (0..3).for_each(|node| world.stop_node(node, Stop::PowerLoss).expect("no violation"));
            (0..3).for_each(|node| world.start_node(node).expect("no violation"));
        }
        heal(&mut world);
        assert!(world.reached["commands acknowledged"] > 100);
    });
}

#[test]
fn a_one_way_partition_does_not_stop_the_group() {
    for_seeds(10, |seed| {
        let (mut world, leader) = calm(plan(seed, 3));
        let voters = world.founders(GROUP).to_vec();
        let other = all_but(&world, leader)[0];
        let (from, to) = if seed % 2 == 0 { (leader, other) } else { (other, leader) };
        apply_fault(&mut world, FaultKind::Cut { from: place(from), to: place(to) });
        world.run_for(PATIENCE).expect("no violation");
        let leaders: Vec<NodeId> = (0..20)
            .map(|_| {
                world.run_for(100 * MILLISECOND).expect("no violation");
                write_somewhere(&mut world, &voters, PATIENCE * 4).0
            })
            .collect();
        let changes = leaders.windows(2).filter(|pair| pair[0] != pair[1]).count();
        assert!(changes <= 2, "leadership never came to rest: {leaders:?}");
        heal(&mut world);
    });
}

#[test]
fn a_leader_whose_disk_is_stuck_is_replaced() {
    for_seeds(8, |seed| {
        let (mut world, leader) = calm(plan(seed, 3));
        apply_fault(&mut world, FaultKind::DiskSlow { node: place(leader), up_to: 600 * SECOND });
        let stuck = world.ask(ClientOpKind::Propose, GROUP, leader).expect("no violation");
        let others = all_but(&world, leader);
        let (new_leader, _) = write_somewhere(&mut world, &others, PATIENCE * 5);
        assert_ne!(new_leader, leader);
        world.run_for(PATIENCE).expect("no violation");
        // The old leader may answer without its own copy, but only for an entry that the others have kept: the checks compare what they applied.
        if let Some(Ok(index)) = world.answer(stuck) {
            let (core, slot) = world.replica(place(new_leader) as usize, GROUP).expect("a replica");
            assert!(core.group_status(slot).raft.commit > index);
            assert!(world.reached["applies ahead of the log"] > 0);
        }
    });
}

#[test]
#[ignore = "long"]
fn full_log_refuses_writes_and_serves_reads() {
    for_seeds(4, |seed| {
        let mut world = world(Plan { clients: 30, ..plan(seed, 3) }, |shape| {
            shape.log_bytes = 3 << 19;
            // There is no room for the snapshots that would keep the logs short.
            shape.snapshots.files.space_reserve_bytes = 1 << 60;
            shape.snapshots.group_log_bytes_max = 1 << 40;
        });
        let full = |world: &mut World, group| {
            let leader = world.leader_seen_by(NodeId(1), group);
            let answer =
                leader.is_some().then(|| ask_group(world, ClientOpKind::Propose, group, leader, PATIENCE));
            matches!(answer, Some(Some(Err(Error::OutOfSpace { .. }))))
        };
        let groups: Vec<GroupId> = world.groups().collect();
        let mut rounds = 0;
        while !groups.iter().all(|&group| full(&mut world, group)) {
            world.run_for(200 * MILLISECOND).expect("no violation");
            rounds += 1;
            assert!(rounds < 300, "the logs never fill");
        }
        world.stop_clients();
        world.run_for(300 * MILLISECOND).expect("no violation");
        can_be_read(&mut world, &groups);
        // Space is reserved for votes and a term's first entry. Reads need a quorum of up-to-date voters,
        // which is not guaranteed while one node is down, since another may have filled up earlier.
        // Nor is it if the leader has entries that no follower had room for: the next term's first entry comes behind those.
        let is_committed = |group: &GroupId| {
            let (core, slot) = world.replica(world.leader_of(*group).expect("a leader"), *group).unwrap();
            let raft = core.group_status(slot).raft;
            raft.commit == raft.last
        };
        let committed: Vec<GroupId> = groups.into_iter().filter(is_committed).collect();
        assert!(!committed.is_empty());
        for node in 0..3 {
            world.stop_node(node, Stop::Kill).expect("no violation");
            world.run_for(20 * MILLISECOND).expect("no violation");
            world.start_node(node).expect("no violation");
            can_be_read(&mut world, &committed);
        }
    });
}

/// Every group answers a linearizable read before long.
fn can_be_read(world: &mut World, groups: &[GroupId]) {
    for &group in groups {
        let end = world.now() + PATIENCE * 4;
        loop {
            let leader = world.leader_seen_by(NodeId(1), group);
            if leader.is_some()
                && world.is_up(place(leader) as usize)
                && matches!(
                    ask_group(world, ClientOpKind::ReadLinearizable, group, leader, PATIENCE),
                    Some(Ok(_))
                )
            {
                break;
            }
            assert!(world.now() < end, "group {group}: no reads");
            world.run_for(10 * MILLISECOND).expect("no violation");
        }
    }
}

#[test]
fn new_leader_commits_despite_follower_with_full_disk() {
    for_seeds(8, |seed| {
        let (mut world, leader) = calm(plan(seed, 3));
        let others = all_but(&world, leader);
        let (full, next) = (others[0], others[1]);
        apply_fault(&mut world, FaultKind::DiskFull { node: place(full), left: 0 });
        // Every start takes a fresh segment, until there is none.
        for _ in 0..4 {
            let node = place(full) as usize;
            world.stop_node(node, Stop::Kill).expect("no violation");
            if !world.is_up(node) {
                world.start_node(node).expect("no violation");
            }
            world.run_for(300 * MILLISECOND).expect("no violation");
        }
        // The first entry of the new term finds no room at all on the full disk, not even the reserve's.
        apply_fault(&mut world, FaultKind::Transfer { group: 0, to: place(next) });
        world.run_for(PATIENCE).expect("no violation");
        write_somewhere(&mut world, &[leader, next], PATIENCE);
        heal(&mut world);
    });
}

#[test]
fn node_returning_with_lost_data_is_refused() {
    for_seeds(10, |seed| {
        let (mut world, _) = calm(plan(seed, 3));
        apply_fault(&mut world, FaultKind::Wipe { node: 1 });
        world.run_for(SECOND).expect("no violation");
        assert!(world.has_lost_data(1) && world.reached["handshakes refused"] > 0);
        assert_eq!(world.leader_seen_by(NodeId(2), GROUP), NodeId::NONE, "nobody talks to it");
        let (leader, _) = write_somewhere(&mut world, &[NodeId(1), NodeId(3)], PATIENCE * 4);
        assert_ne!(leader, NodeId(2));
    });
}

/// The copy's next boot reuses a boot number that all peers have seen, but under a different name.
#[test]
fn backup_that_reuses_boot_number_is_refused() {
    for_seeds(10, |seed| {
        let (mut world, _) = calm(plan(seed, 3));
        let what = FaultKind::Restore { node: 1 };
        let restored = Fault { id: FaultId(u32::MAX), at: world.now(), span: 3 * SECOND, what };
        world.apply_fault(restored).expect("no violation");
        world.run_for(200 * MILLISECOND).expect("no violation");
        world.stop_node(1, Stop::Kill).expect("no violation");
        world.start_node(1).expect("no violation");
        world.run_for(PATIENCE).expect("no violation");
        write_somewhere(&mut world, &[NodeId(1), NodeId(2), NodeId(3)], PATIENCE);
        assert!(!world.has_lost_data(1));
        world.run_for(4 * SECOND).expect("no peer accepts it");
        assert!(world.has_lost_data(1) && world.reached["handshakes refused"] > 0);
        assert_eq!(world.leader_seen_by(NodeId(2), GROUP), NodeId::NONE, "nobody talks to it");
        let (leader, _) = write_somewhere(&mut world, &[NodeId(1), NodeId(3)], PATIENCE * 4);
        assert_ne!(leader, NodeId(2));
    });
}

/// Removes a follower from a group of four, and polls every `look` until it has discarded its log.
fn remove(world: &mut World, leader: NodeId, out: NodeId, look: Nanos) {
    let membership = |world: &World| {
        let (at, slot) = world.home(place(leader) as usize, GROUP);
        world.core(at).expect("it runs").membership(slot).0.clone()
    };
    let removal = membership(world).voters().iter().position(|&voter| voter == out).expect("a voter");
    // Eight changes are possible: removals, then demotions. The operator waits for the answer.
    apply_fault(world, FaultKind::Change { group: 0, choice: 7 << 24 | removal as u32 });
    world.run_for(PATIENCE).expect("no violation");
    assert!(!membership(world).contains(out), "{:?}", membership(world));
    let log_end = |world: &World| {
        let (at, slot) = world.home(place(out) as usize, GROUP);
        world.summaries(at)[slot.0 as usize].last
    };
    let end = world.now() + 10 * SECOND;
    while log_end(world) > LogIndex(0) && world.now() < end {
        world.run_for(look).expect("no violation");
    }
    assert_eq!(log_end(world), LogIndex(0), "the log is reported as discarded");
}

/// Snapshot files are deleted only once the removal is durable in the log. Otherwise a crash in between would
/// look like data loss.
#[test]
#[ignore = "long"]
fn crash_while_dropping_group_is_not_data_loss() {
    for_seeds(6, |seed| {
        let world = world(plan(seed, 4), |shape| {
            shape.snapshots.every_entries = 4;
            shape.snapshots.keep_trailing_entries = 0;
        });
        let (mut world, leader) = calm_after(world, 3 * SECOND);
        let out = all_but(&world, leader)[0];
        apply_fault(&mut world, FaultKind::DiskSlow { node: place(out), up_to: 50 * MILLISECOND });
        remove(&mut world, leader, out, 100 * MILLISECOND / 1_000);
        world.run_for(5 * MILLISECOND).expect("no violation");
        world.stop_node(place(out) as usize, Stop::Kill).expect("no violation");
        world.start_node(place(out) as usize).expect("what was durable is there");
        let (at, slot) = world.home(place(out) as usize, GROUP);
        let raft = world.core(at).expect("it runs").group_status(slot).raft;
        // Without replica numbers, a removed member remembers where its log ended.
        let keeps_floor = raft.membership.is_empty() && !raft.lost.state;
        assert!(!raft.lost.is_any() || keeps_floor, "{raft:?}");
        heal(&mut world);
    });
}

/// A removed member keeps its term and vote; its other promises no longer apply.
#[test]
fn removed_member_may_return_without_its_log() {
    for_seeds(6, |seed| {
        let (mut world, leader) = calm(plan(seed, 4));
        let out = all_but(&world, leader)[0];
        remove(&mut world, leader, out, 100 * MILLISECOND);
        world.stop_node(place(out) as usize, Stop::PowerLoss).expect("no violation");
        world.start_node(place(out) as usize).expect("the discarded log is not required");
        heal(&mut world);
    });
}

/// A disk that halts mid-operation counts as the planned crash, even if another crash point was set since.
#[test]
fn halted_disk_counts_as_crash_despite_later_crash_point() {
    for_seeds(6, |seed| {
        let mut world = world(plan(seed, 3), |_| {});
        for point in [TurnPoint::InDisk(seed as u16 * 3), TurnPoint::AfterFrames(u8::MAX)] {
            let how = if seed % 2 == 0 { Stop::Kill } else { Stop::PowerLoss };
            apply_fault(&mut world, FaultKind::CrashInTurn { whom: FaultTarget::Node(1), point, how });
        }
        world.run_for(2 * SECOND).expect("the log did not fail for no reason");
        assert!(world.reached["crashes inside a disk operation"] > 0);
        heal(&mut world);
    });
}

#[test]
#[ignore = "long"]
fn node_without_log_room_for_received_snapshot_does_not_spin() {
    let mut installed = 0;
    for seed in 1..=8 {
        let _replay = Replay(seed);
        let mut world = world(Plan { groups: 1, cores: 1, ..plan(seed, 3) }, |shape| {
            shape.snapshots.every_entries = 8;
            shape.snapshots.keep_trailing_entries = 0;
            shape.filler_bytes = 0;
        });
        world.run_for(800 * MILLISECOND).expect("no violation");
        let leader = world.leader_seen_by(NodeId(1), GROUP);
        let full = all_but(&world, leader)[0];
        apply_fault(&mut world, FaultKind::DiskFull { node: place(full), left: 0 });
        world.run_for(3 * SECOND).expect("every core comes to rest between two events");
        heal(&mut world);
        let (at, _) = world.home(full.0 as usize - 1, GROUP);
        installed += world.core(at).map_or(0, |core| core.snapshot_counters().installed);
        if installed > 0 && !is_full() {
            break;
        }
    }
    assert!(installed > 0, "no node fell behind the logs of the others");
}

/// Longer than the ten election timeouts that the availability check allows.
const SERVICE: Nanos = 4 * SECOND;

#[test]
fn service_recovers_when_follower_hears_only_removed_leader() {
    for_seeds(4, |seed| {
        let (mut world, old) = calm(Plan { groups: 1, cores: 1, clients: 1, ..plan(seed, 4) });
        let [deaf, successor, _] = all_but(&world, old)[..] else { panic!("four nodes") };
        apply_fault(
            &mut world,
            FaultKind::Apart { one: place(deaf), other: place(successor), breaks: false },
        );
        world.run_for(PATIENCE).expect("no violation");
        apply_fault(&mut world, FaultKind::Transfer { group: 0, to: place(successor) });
        world.run_for(40 * MILLISECOND).expect("no violation");
        // Of four voters the first four possible changes remove one each; the operator is patient.
        apply_fault(&mut world, FaultKind::Change { group: 0, choice: 6 << 24 | place(old) });
        world.run_for(PATIENCE).expect("no violation");
        world.stop_node(place(successor) as usize, Stop::Kill).expect("no violation");
        world.run_for(SERVICE).expect("the other two serve");
        assert!(world.leader_of(GROUP).is_some_and(|leader| leader != place(old) as usize));
    });
}

#[test]
fn service_returns_when_the_disk_of_the_leader_is_full() {
    for_seeds(4, |seed| {
        let plan = Plan { groups: 1, cores: 1, clients: 2, ..plan(seed, 3) };
        let mut world = world(plan, |shape| shape.filler_bytes = 0);
        world.run_for(2 * PATIENCE).expect("no violation");
        let full = world.leader_of(GROUP).expect("a leader");
        // Whatever the node frees is taken, too.
        for _ in 0..80 {
            apply_fault(&mut world, FaultKind::DiskFull { node: full as u32, left: 0 });
            world.run_for(SERVICE / 40).expect("the other two serve");
        }
        assert_ne!(world.leader_of(GROUP), Some(full));
    });
}

#[test]
fn new_members_hear_their_leaders_among_eighteen_nodes() {
    // At level 1 a cluster does not number its replicas, so that every node takes a position in every group.
    let plan = Plan { groups: 24, cores: 1, clients: 0, ..plan(2, 18) }.with_levels(&[1]);
    let mut world = world(plan, |shape| (shape.everybody_votes, shape.filler_bytes) = (false, 0));
    world.run_for(PATIENCE).expect("no violation");
    for group in 0..24 {
        // The first possible change adds a learner.
        apply_fault(&mut world, FaultKind::Change { group, choice: 0 });
    }
    world.run_for(100 * MILLISECOND).expect("no violation");
    assert!(world.reached["changes answered"] >= 20, "{:?}", world.reached);
    heal(&mut world);
}
