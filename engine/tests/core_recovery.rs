//! Recoveries of the test cluster, in cases that the simulator does not draw: unusable survivors, and a second loss.

use std::sync::mpsc::channel;
use std::time::Duration;

use logdrive::api::{DiskSettings, Error};
use logdrive::core::Event;
use logdrive::maintenance::{
    RecoverError, RecoverOptions, RecoveryPlan, Transport, TransportError, plan_recovery, recover,
};
use logdrive::node::{LEVEL_MAX, LEVEL_WITH_LIMITS};
use logdrive::wire::maintenance::recovery::{
    Aside, Detailed, Fence, Forgive, Refound, SetAside, SurveyDetails,
};
use logdrive::wire::maintenance::{Question, decode, encode};
use logdrive_shard::{GroupId, Intent, Moment, NodeId};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, move_to, split};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms};

const BAD: &[u8] = b"the command that nobody has tried";
const CREATED: u64 = 100;

fn options(lost: &[u32]) -> RecoverOptions {
    let mut options = RecoverOptions::new(&lost.iter().copied().map(NodeId).collect::<Vec<_>>());
    options.patience = ms(2_000);
    options
}

fn lose(cluster: &mut Cluster, nodes: &[u32]) {
    nodes.iter().for_each(|node| cluster.kill(*node));
    cluster.run_for(ms(3_000));
}

#[track_caller]
fn run(cluster: &mut Cluster, options: &RecoverOptions) -> RecoveryPlan {
    let plan = plan_recovery(&mut cluster.transport(), options).unwrap();
    recover(&mut cluster.transport(), options, &plan).unwrap()
}

/// The groups that were recovered, and those that are hindered.
fn outcome(done: &RecoveryPlan) -> (Vec<u64>, Vec<u64>) {
    (done.groups.iter().map(|it| it.group.0).collect(), done.hindered.iter().map(|it| it.group.0).collect())
}

/// Two configured groups on disk, and a created one, each with one write.
fn on_disk(nodes: u32) -> Cluster {
    let mut settings = DiskSettings::default();
    settings.scrub_interval = ms(500);
    let setup = Setup {
        founders: nodes,
        groups: 2,
        level: LEVEL_WITH_LIMITS,
        on_disk: Some(settings),
        ..dynamic(nodes)
    };
    let mut cluster = Cluster::new(setup);
    let voters: Vec<u32> = (1..=nodes).collect();
    cluster.elect();
    cluster.operate(1, CREATED, create(&voters)).unwrap();
    [1, 2, CREATED].into_iter().for_each(|group| cluster.put(group, 1));
    cluster.run_for(ms(2_000));
    cluster
}

#[test]
fn damaged_store_holds_up_only_its_groups_until_they_are_given_up() {
    let mut cluster = on_disk(3);
    lose(&mut cluster, &[2, 3]);
    cluster.store(1).damaged.extend([1, CREATED]);
    cluster.run_for(ms(2_000));
    let mut options = options(&[2, 3]);
    options.discard_lost_groups = true;
    assert_eq!(outcome(&run(&mut cluster, &options)), (vec![2], vec![1, CREATED]));
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    assert!(plan.hindered.iter().map(|group| group.only_waits).eq([false; 2]), "{plan:?}");
    assert_eq!(cluster.count(2, 1), Ok(1));
    assert!(cluster.has_stored(1, 1) && cluster.has_stored(1, CREATED));

    options.give_up = [1, 2, CREATED].map(GroupId).into();
    let done = run(&mut cluster, &options);
    assert_eq!(
        (outcome(&done), done.without_survivor),
        ((vec![1], vec![]), vec![GroupId(1), GroupId(CREATED)])
    );
    cluster.power_cycle_node(1);
    cluster.put(1, 2);
    assert_eq!([(1, 1), (1, 2), (2, 1)].map(|(group, key)| cluster.count(group, key)), [Ok(0), Ok(1), Ok(1)]);
    assert!(cluster.hosts(CREATED).is_empty());
}

#[test]
fn damaged_sole_copy_that_applies_is_healthy_unless_it_is_given_up() {
    let (mut cluster, mut options) = (on_disk(1), options(&[]));
    cluster.store(1).damaged.extend([1, CREATED]);
    cluster.run_for(ms(2_000));
    assert_eq!(cluster.core(1).health().store_damaged, 2);
    options.discard_lost_groups = true;
    assert_eq!(run(&mut cluster, &options).healthy, [1, 2, CREATED].map(GroupId));

    options.give_up = [1, 2, CREATED].map(GroupId).into();
    assert_eq!(run(&mut cluster, &options).without_survivor, [1, CREATED].map(GroupId));
    assert_eq!([1, 2].map(|group| cluster.count(group, 1)), [Ok(0), Ok(1)]);
    assert!(cluster.hosts(CREATED).is_empty());
}

#[test]
fn better_copy_is_not_dropped_when_it_fails_after_the_plan() {
    let mut cluster = on_disk(5);
    cluster.kill(2);
    cluster.put(1, 7);
    cluster.run_for(ms(100));
    lose(&mut cluster, &[3, 4, 5]);
    cluster.start(2);
    cluster.run_for(ms(1_000));
    let mut options = options(&[3, 4, 5]);
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    cluster.store(1).damaged.insert(1);
    cluster.run_for(ms(2_000));
    assert_eq!(outcome(&recover(&mut cluster.transport(), &options, &plan).unwrap()).1, [1]);

    options.give_up = vec![GroupId(1)];
    let outdated = recover(&mut cluster.transport(), &options, &plan);
    assert!(matches!(outdated, Err(RecoverError::PlanOutdated { group: GroupId(1) })), "{outdated:?}");
    assert_eq!(outcome(&run(&mut cluster, &options)), (vec![1], vec![]));
    cluster.converge(1);
    assert_eq!([cluster.count(1, 1), cluster.count(1, 7)], [Ok(1), Ok(0)]);
}

#[test]
fn entry_that_fails_once_it_is_committed_by_force_can_be_given_up() {
    let setup =
        Setup { nodes: 5, groups: 2, level: LEVEL_WITH_LIMITS, panics_at: Some(BAD), ..Setup::default() };
    let mut cluster = Cluster::elected(setup);
    cluster.replicate(1, b"kept");
    let leader = cluster.leader(1);
    let mut lost: Vec<u32> = (1..=5).filter(|node| *node != leader).collect();
    let other = lost.pop().unwrap();
    lost.iter().chain([&other]).for_each(|node| cluster.hold(leader, *node));
    cluster.propose(leader, 1, BAD);
    cluster.run_for(ms(10));
    lost.iter().chain([&other]).for_each(|node| cluster.kill(*node));
    cluster.unhold(leader, other);
    cluster.run_for(ms(5_000));
    cluster.start(other);
    cluster.run_for(ms(1_000));
    let mut options = options(&lost);
    assert_eq!(outcome(&run(&mut cluster, &options)), (vec![2], vec![1]));

    options.give_up = vec![GroupId(1)];
    assert_eq!(run(&mut cluster, &options).groups[0].node, NodeId(other));
    cluster.must_write(1, b"new");
    cluster.run_for(ms(5_000));
    for node in [leader, other] {
        let entries = cluster.core(node).journal().entries[0].clone();
        assert!(entries.iter().map(|entry| &entry.1[..]).eq([&b"kept"[..], b"new"]), "{entries:?}");
    }
}

#[test]
fn full_snapshot_disk_is_reported_for_every_group_and_is_no_damage() {
    let mut cluster = Cluster::settled(Setup { groups: 12, level: LEVEL_WITH_LIMITS, ..Setup::default() });
    lose(&mut cluster, &[2, 3]);
    cluster.node(1).snapshots.set_capacity(0);
    let done = run(&mut cluster, &options(&[2, 3]));
    assert_eq!(outcome(&done), (vec![], (1..=12).collect()));
    assert!(
        done.hindered.iter().all(|group| group.why.contains("free some space") && group.only_waits),
        "{done:?}"
    );
    assert_eq!(cluster.core(1).status().damaged, 0);
    cluster.node(1).snapshots.set_capacity(1 << 30);
    assert_eq!(run(&mut cluster, &options(&[2, 3])).healthy.len(), 12);
}

#[test]
fn second_recovery_starts_beyond_a_first_that_only_left_its_fence() {
    let mut cluster =
        Cluster::settled(Setup { nodes: 5, groups: 1, level: LEVEL_WITH_LIMITS, ..Setup::default() });
    lose(&mut cluster, &[3, 4, 5]);
    cluster.lose_snapshots();
    let chosen = run(&mut cluster, &options(&[3, 4, 5])).groups[0].node.0;
    let first = cluster.must_write(1, b"lost");
    lose(&mut cluster, &[chosen]);
    assert!(run(&mut cluster, &options(&[chosen, 3, 4, 5])).groups[0].last < first);
    let second = cluster.must_write(1, b"new");
    assert!(second.0 > first.0 + (1 << 39), "{second} after {first}");
}

/// Replaces the replies to some kinds of questions, and passes on only the text of errors.
struct Altered<T, F>(T, F);

impl<T: Transport, F: FnMut(u8, Vec<u8>) -> Result<Vec<u8>, Error>> Transport for Altered<T, F> {
    fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError> {
        self.0.nodes()
    }

    fn exchange(
        &mut self,
        requests: Vec<(NodeId, Vec<u8>)>,
        patience: Duration,
    ) -> Vec<Result<Vec<u8>, TransportError>> {
        let kinds: Vec<u8> = requests.iter().map(|(_, request)| request[1]).collect();
        let replies = kinds.into_iter().zip(self.0.exchange(requests, patience));
        replies
            .map(|(kind, reply)| (self.1)(kind, reply?).map_err(|error| error.to_string().into()))
            .collect()
    }

    fn sleep(&mut self, time: Duration) {
        self.0.sleep(time);
    }

    fn now(&self) -> Moment {
        self.0.now()
    }

    fn unix_ms(&self) -> u64 {
        self.0.unix_ms()
    }

    fn exclude(&mut self, on: NodeId, lost: &[NodeId], patience: Duration) -> Result<(), TransportError> {
        self.0.exclude(on, lost, patience)
    }
}

#[test]
fn nodes_that_know_no_quarantines_are_recovered() {
    let mut cluster = on_disk(3);
    lose(&mut cluster, &[2, 3]);
    let older = |kind, reply| if kind == SurveyDetails::KIND { Err(Error::QueryFailed) } else { Ok(reply) };
    let (mut transport, options) = (Altered(cluster.transport(), older), options(&[2, 3]));
    let plan = plan_recovery(&mut transport, &options).unwrap();
    assert_eq!(outcome(&recover(&mut transport, &options, &plan).unwrap()), (vec![1, 2, CREATED], vec![]));
}

/// Group 10 has made these moves without node 3, and the nodes 4 and 5 are down. Only tombstones have told node 3 of its removal.
fn left_behind(moves: &[&[u32]]) -> Cluster {
    let mut cluster = Cluster::with_group(Setup { level: LEVEL_MAX, ..dynamic(5) });
    cluster.kill(3);
    for to in moves {
        cluster.insist_on(10, move_to(to));
        cluster.run_for(ms(20_000));
    }
    lose(&mut cluster, &[4, 5]);
    cluster.start(3);
    cluster.run_for(ms(30_000));
    assert_eq!(cluster.hosts(10), [3]);
    cluster
}

#[test]
fn removed_replica_keeps_the_last_copy_while_no_successor_is_heard() {
    let mut cluster = left_behind(&[&[4, 5]]);
    assert_eq!(outcome(&run(&mut cluster, &options(&[4, 5]))), (vec![10], vec![]));
    cluster.run_for(ms(30_000));
    cluster.power_cycle_node(3);
    cluster.run_for(ms(30_000));
    assert_eq!(cluster.count(10, 9), Ok(1));
}

#[test]
fn removed_replica_retires_once_it_finds_its_group_beyond_a_lost_successor() {
    let mut cluster = left_behind(&[&[4], &[5]]);
    cluster.start(5);
    cluster.run_for(ms(10_000));
    assert_eq!(cluster.hosts(10), [5]);
}

#[test]
fn removed_replica_outlasts_plans_until_a_recovery_finds_its_group_alive() {
    let mut cluster = left_behind(&[&[4, 5]]);
    assert_eq!(plan_recovery(&mut cluster.transport(), &options(&[4, 5])).unwrap().groups[0].node, NodeId(3));
    cluster.start(4);
    cluster.run_for(ms(30_000));
    assert_eq!(cluster.hosts(10), [3, 4]);
    cluster.start(5);
    cluster.run_for(ms(5_000));
    assert_eq!(plan_recovery(&mut cluster.transport(), &options(&[])).unwrap().groups, []);
    cluster.run_for(ms(5_000));
    assert_eq!(cluster.hosts(10), [3, 4, 5]);
    assert_eq!(outcome(&run(&mut cluster, &options(&[]))), (vec![], vec![]));
    cluster.run_for(ms(1_000));
    assert_eq!(cluster.hosts(10), [4, 5]);
}

#[test]
fn fenced_replica_outlasts_restarts_until_its_group_has_a_new_history() {
    let mut cluster = left_behind(&[&[4, 5]]);
    plan_recovery(&mut cluster.transport(), &options(&[4, 5])).unwrap();
    cluster.start(4);
    cluster.run_for(ms(5_000));
    for (last_step, hosts) in [(Fence::KIND, &[3, 4][..]), (Refound::KIND, &[4])] {
        let interrupted = |kind, reply| if kind == last_step { Err(Error::QueryFailed) } else { Ok(reply) };
        let (mut transport, options) = (Altered(cluster.transport(), interrupted), options(&[5]));
        let plan = plan_recovery(&mut transport, &options).unwrap();
        recover(&mut transport, &options, &plan).unwrap_err();
        drop(transport);
        cluster.run_for(ms(1_000));
        cluster.power_cycle_node(3);
        cluster.run_for(ms(30_000));
        assert_eq!(cluster.hosts(10), hosts);
        let finding = cluster.core(3).health().kept_states.concat();
        assert_eq!(finding.contains("a recovery has stopped it"), hosts.contains(&3), "{finding}");
    }
    assert_eq!(cluster.count(10, 9), Ok(1));
}

#[test]
fn recovery_stops_if_a_file_that_is_set_aside_does_not_grow() {
    let mut cluster = Cluster::with_group(Setup { level: LEVEL_MAX, ..dynamic(5) });
    cluster.put(10, 9);
    cluster.kill(1);
    cluster.insist_on(10, split(11, 5));
    cluster.insist_on(11, move_to(&[2, 3, 4]));
    lose(&mut cluster, &[2, 3]);
    cluster.start(1);
    cluster.run_for(ms(1_000));
    let mut options = options(&[2, 3]);
    options.split_argument = Box::new(|_, _, _| Some(vec![5]));
    options.patience = ms(100);
    let stalled =
        |kind, reply| Ok(if kind == SetAside::KIND { encode(&vec![Aside::Writing(7)]) } else { reply });
    let mut transport = Altered(cluster.transport(), stalled);
    let plan = plan_recovery(&mut transport, &options).unwrap();
    let error = recover(&mut transport, &options, &plan).unwrap_err().to_string();
    assert!(
        error.contains("node 1 cannot set its state of group 10 aside: its file does not grow"),
        "{error}"
    );
}

#[test]
fn recovery_stops_waiting_for_a_load_that_never_ends() {
    let mut cluster = Cluster::settled(Setup { groups: 2, level: LEVEL_MAX, ..Setup::default() });
    lose(&mut cluster, &[2, 3]);
    let loading = |kind, reply: Vec<u8>| {
        if kind != SurveyDetails::KIND {
            return Ok(reply);
        }
        let mut answer: Detailed = decode(&reply).unwrap();
        answer.surveyed.replicas.iter_mut().for_each(|it| it.is_loading |= it.group == 2);
        Ok(encode(&answer))
    };
    let (mut transport, mut options) = (Altered(cluster.transport(), loading), options(&[2, 3]));
    options.patience = ms(200);
    let plan = plan_recovery(&mut transport, &options).unwrap();
    let done = recover(&mut transport, &options, &plan).unwrap();
    assert_eq!(outcome(&done), (vec![1], vec![2]));
    assert!(
        done.hindered[0].why.contains("loading a snapshot after") && done.hindered[0].only_waits,
        "{done:?}"
    );
    drop(transport);
    assert_eq!(outcome(&run(&mut cluster, &options)), (vec![2], vec![]));
}

#[test]
fn child_that_has_lost_its_snapshot_is_recovered_from_both_logs() {
    for has_ended in [false, true] {
        let mut cluster = Cluster::with_group(Setup { level: LEVEL_MAX, ..dynamic(3) });
        let leader = cluster.leading(10).unwrap();
        cluster.begin(leader, 10, split(11, 5));
        let has_log = |cluster: &mut Cluster, node| {
            let Some(Intent::Split { reserved_at, .. }) = cluster.intent(node, 10) else { return false };
            cluster.replica_status(node, 11).is_some_and(|child| child.raft.durable > reserved_at.next())
        };
        cluster.run_until(ms(1_000), |cluster| (1..=3).any(|node| has_log(cluster, node)));
        let survivor = (1..=3).find(|node| has_log(&mut cluster, *node)).unwrap();
        if has_ended {
            [(11, 9), (10, 2), (10, 2)].into_iter().for_each(|(group, key)| cluster.put(group, key));
            cluster.run_for(ms(1_000));
        }
        (1..=3).for_each(|node| cluster.kill(node));
        let disk = cluster.node(survivor).snapshots.clone();
        assert!(disk.list().iter().filter(|file| disk.remove(&file.0)).count() > 0);
        cluster.start(survivor);
        cluster.run_for(ms(3_000));
        let done = run(&mut cluster, &options(&Vec::from_iter((1..=3).filter(|node| *node != survivor))));
        assert_eq!((outcome(&done), done.without_survivor), ((vec![1, 10, 11], vec![]), vec![]));
        assert_eq!((cluster.count(10, 1), cluster.count(11, 9)), (Ok(1), Ok(1 + u64::from(has_ended))));
    }
}

#[test]
fn child_whose_log_is_past_its_split_stays_down_until_its_snapshot_is_restored() {
    let mut setup = Setup { level: LEVEL_MAX, ..dynamic(3) };
    setup.settings.snapshots.keep_trailing_entries = 0;
    let mut cluster = Cluster::with_group(setup);
    cluster.must_operate(10, split(11, 5));
    [(11, 9), (10, 2), (10, 2)].into_iter().for_each(|(group, key)| cluster.put(group, key));
    cluster.run_for(ms(1_000));
    cluster.snapshot(1, by_id(11));
    cluster.run_for(ms(1_000));
    (1..=3).for_each(|node| cluster.kill(node));
    let (disk, files) = (cluster.node(1).snapshots.clone(), cluster.node(1).snapshots.list());
    let flip = || assert!(files.iter().filter(|file| disk.flip(&file.0, 30, 1)).count() > 0);
    flip();
    cluster.start(1);
    cluster.run_for(ms(3_000));
    let done = run(&mut cluster, &options(&[2, 3]));
    assert_eq!((outcome(&done), done.without_survivor), ((vec![1, 10], vec![]), vec![GroupId(11)]));

    cluster.kill(1);
    flip();
    cluster.start(1);
    cluster.run_for(ms(3_000));
    assert_eq!(outcome(&run(&mut cluster, &options(&[2, 3]))), (vec![11], vec![]));
    assert_eq!((cluster.count(10, 1), cluster.count(11, 9)), (Ok(1), Ok(2)));
}

#[test]
fn child_that_cannot_be_stored_hinders_its_parent_unless_it_is_given_up() {
    for gives_up in [false, true] {
        let mut cluster = Cluster::with_group(Setup { level: LEVEL_MAX, ..dynamic(3) });
        cluster.node(3).snapshots.set_capacity(0);
        cluster.must_operate(10, split(11, 5));
        cluster.run_for(ms(10));
        lose(&mut cluster, &[1, 2]);
        let mut options = options(&[1, 2]);
        options.discard_lost_groups = true;
        let done = run(&mut cluster, &options);
        assert_eq!((outcome(&done).1, done.without_survivor), (vec![1, 10, 11], vec![]));
        if gives_up {
            options.give_up = vec![GroupId(11)];
            assert_eq!(run(&mut cluster, &options).without_survivor, [GroupId(11)]);
        }
        cluster.node(3).snapshots.set_capacity(256 << 20);
        assert_eq!(run(&mut cluster, &options).hindered, []);
        assert_eq!((cluster.count(10, 1), cluster.hosts(11).is_empty()), (Ok(1), gives_up));
        assert!(gives_up || cluster.count(11, 9) == Ok(1));
    }
}

#[test]
fn recovery_names_a_node_that_still_takes_no_new_groups() {
    let mut cluster = on_disk(3);
    lose(&mut cluster, &[2, 3]);
    let refusing = |kind, reply: Vec<u8>| {
        Ok(match kind {
            SurveyDetails::KIND => encode(&Detailed { has_unknown_losses: true, ..decode(&reply).unwrap() }),
            Forgive::KIND => encode(&Err::<(), _>("make room".to_owned())),
            _ => reply,
        })
    };
    let (mut transport, mut options) = (Altered(cluster.transport(), refusing), options(&[2, 3]));
    let (sender, steps) = channel();
    options.on_step = Box::new(move |step| sender.send(step.to_owned()).unwrap());
    let plan = plan_recovery(&mut transport, &options).unwrap();
    recover(&mut transport, &options, &plan).unwrap();
    assert!(
        steps
            .try_iter()
            .any(|step| step.starts_with("node 1 takes no new groups") && step.contains("make room"))
    );
}

#[test]
fn unknown_split_ends_when_the_silent_child_is_given_up_or_its_node_is_lost() {
    for gives_up in [false, true] {
        let mut cluster = Cluster::with_group(Setup { level: LEVEL_MAX, panics_at: Some(BAD), ..dynamic(5) });
        cluster.put(10, 9);
        cluster.run_for(ms(1_000));
        cluster.kill(1);
        cluster.insist_on(10, split(11, 5));
        cluster.insist_on(11, move_to(&[2, 3, 4]));
        let (leader, slot) = (cluster.leading(11).unwrap(), by_id(11));
        cluster.ask(leader, |port, token| Event::Propose { port, token, slot, payload: BAD });
        cluster.run_until(ms(10_000), |cluster| cluster.has_stopped(4, 11));
        lose(&mut cluster, &[2, 3]);
        cluster.start(1);
        cluster.run_for(ms(1_000));
        let mut options = options(&[2, 3]);
        let refused = plan_recovery(&mut cluster.transport(), &options);
        assert!(matches!(refused, Err(RecoverError::UnknownSplit { .. })), "{refused:?}");
        if gives_up {
            (options.give_up, options.discard_lost_groups) = (vec![GroupId(11)], true);
        } else {
            lose(&mut cluster, &[4]);
            options.lost.push(NodeId(4));
        }
        let done = run(&mut cluster, &options);
        assert!(done.groups.iter().any(|it| it.group == GroupId(10) && it.cuts.is_empty()), "{done:?}");
        cluster.put(10, 9);
    }
}
