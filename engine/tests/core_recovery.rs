//! Recoveries of the test cluster, in cases that the simulator does not draw: unusable survivors, and a second loss.

use std::time::Duration;

use logdrive::api::DiskSettings;
use logdrive::maintenance::{
    RecoverError, RecoverOptions, RecoveryPlan, Transport, TransportError, plan_recovery, recover,
};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive::wire::maintenance::Question;
use logdrive::wire::maintenance::recovery::SurveyDetails;
use logdrive_shard::{GroupId, Moment, NodeId};
use logdrive_testkit::simulated::groups::{create, dynamic};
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
    assert!(done.hindered.iter().all(|group| group.why.contains("free some space")), "{done:?}");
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

/// Reaches nodes of a build without quarantines, and passes on only the text of their errors.
struct OlderNodes<T>(T);

impl<T: Transport> Transport for OlderNodes<T> {
    fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError> {
        self.0.nodes()
    }

    fn exchange(
        &mut self,
        mut requests: Vec<(NodeId, Vec<u8>)>,
        patience: Duration,
    ) -> Vec<Result<Vec<u8>, TransportError>> {
        for (_, request) in requests.iter_mut().filter(|(_, request)| request[1] == SurveyDetails::KIND) {
            request[1] = u8::MAX;
        }
        let replies = self.0.exchange(requests, patience).into_iter();
        replies.map(|reply| reply.map_err(|error| error.to_string().into())).collect()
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
    let (mut transport, options) = (OlderNodes(cluster.transport()), options(&[2, 3]));
    let plan = plan_recovery(&mut transport, &options).unwrap();
    assert_eq!(outcome(&recover(&mut transport, &options, &plan).unwrap()), (vec![1, 2, CREATED], vec![]));
}
