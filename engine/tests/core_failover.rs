//! What followers skip when their leader's process ends, and what they must still wait for.

use logdrive::api::{ReadPolicy, TimingPreset};
use logdrive::core::{CoreId, Event, Slot};
use logdrive_shard::{Moment, Term};
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms, payload};

const SLOT: Slot = Slot(0);

/// The default timing: promises last 1 s, the spread is 1 s, and pulses come every 100 ms. Node 2 should lead group 1.
fn setup(groups: u64) -> Setup {
    let mut setup = Setup { groups, ..Setup::default() };
    TimingPreset::Default.apply_to(&mut setup.settings.shard);
    setup
}

fn settled(mut cluster: Cluster) -> Cluster {
    cluster.run_for(ms(1_550));
    assert_eq!(cluster.leader(1), 2);
    cluster
}

fn read(cluster: &mut Cluster, policy: ReadPolicy) {
    cluster.read_at(2, 1, policy).result.unwrap();
}

fn holds_lease(cluster: &mut Cluster) -> bool {
    let now = Moment(cluster.now);
    cluster.core(2).holds_lease(now, SLOT)
}

fn terms(cluster: &mut Cluster) -> [Term; 3] {
    [1, 2, 3].map(|node| cluster.raft(node, 1).term)
}

/// Kills node 2, and returns the milliseconds until the first and the last of its groups have a new leader.
fn fail_over(mut cluster: Cluster, restart_after_ms: Option<u64>) -> (u64, u64) {
    let led: Vec<u64> = (1..=cluster.setup.groups).filter(|&group| cluster.leader(group) == 2).collect();
    cluster.kill(2);
    let mut first = None;
    for elapsed in 1..10_000 {
        cluster.run_for(ms(1));
        if restart_after_ms == Some(elapsed) {
            cluster.start(2);
        }
        let elected = led.iter().filter(|&&group| cluster.find_leader(group).is_some()).count();
        first = first.or((elected > 0).then_some(elapsed));
        if let Some(first) = first.filter(|_| elected == led.len()) {
            println!("{elected} groups have new leaders after {first} to {elapsed} ms");
            return (first, elapsed);
        }
    }
    panic!("some groups have no leader");
}

/// Resets the followers' connections to node 2 like a firewall would. Node 2 notices nothing.
fn reset_unnoticed(cluster: &mut Cluster) {
    for follower in [1, 3] {
        cluster.hold_between(2, &[follower]);
        let (now, link) = (Moment(cluster.now), cluster.link(follower, 2));
        cluster.core(follower).handle(now, Event::LinkDown { link }).unwrap();
        cluster.wake(follower);
    }
}

#[test]
fn killed_leader_without_leases_is_replaced_before_the_election_timeout() {
    let (first, last) = fail_over(settled(Cluster::new(setup(96))), None);
    assert!((100..150).contains(&first) && last < 400, "{first} to {last} ms");
}

#[test]
fn killed_leader_with_leases_is_replaced_soon_after_the_promises_end() {
    let mut cluster = settled(Cluster::new(setup(96)));
    read(&mut cluster, ReadPolicy::LeaderLease);
    cluster.run_for(ms(50));
    let (first, last) = fail_over(cluster, None);
    assert!(first >= 900 && last < 1_400, "{first} to {last} ms");
}

#[test]
fn new_boot_of_the_leaders_node_ends_the_wait_for_its_leases() {
    let mut cluster = settled(Cluster::new(setup(96)));
    read(&mut cluster, ReadPolicy::LeaderLease);
    cluster.run_for(ms(50));
    let (first, last) = fail_over(cluster, Some(200));
    assert!(first >= 200 && last < 600, "{first} to {last} ms");
}

#[test]
fn leader_of_an_older_release_keeps_its_promises() {
    let mut cluster = Cluster::new(setup(12));
    for (node, peer) in [(1, 2), (2, 1), (2, 3), (3, 2)] {
        let link = cluster.link(node, peer);
        cluster.core(node).set_link_version(link, 6);
    }
    let (first, _) = fail_over(settled(cluster), None);
    assert!(first >= 900, "{first} ms");
}

#[test]
fn reset_connections_do_not_cut_a_lease_short() {
    let mut cluster = settled(Cluster::new(setup(1)));
    read(&mut cluster, ReadPolicy::LeaderLease);
    assert!(holds_lease(&mut cluster), "the first read's round brings the lease");
    reset_unnoticed(&mut cluster);
    cluster.await_successor(1, 2, ms(5_000));
    assert!(!holds_lease(&mut cluster));
}

#[test]
fn first_lease_read_does_not_count_on_waived_promises() {
    let mut cluster = settled(Cluster::new(setup(1)));
    read(&mut cluster, ReadPolicy::Linearizable);
    reset_unnoticed(&mut cluster);
    let reset_at = cluster.now;
    cluster.await_successor(1, 2, ms(5_000));
    cluster.must_write(1, b"newer");
    assert!(cluster.now - reset_at < 500 * MS && cluster.core(2).is_leader(SLOT));
    for _ in 0..2 {
        let token = cluster.read(2, 1, ReadPolicy::LeaderLease);
        cluster.run_for(ms(10));
        assert_eq!(cluster.answer(2, token), None);
    }
}

#[test]
fn one_broken_connection_deposes_no_leader() {
    for (pre_vote, broken_ms) in [(true, 5), (true, 400), (true, 5_000), (false, 400)] {
        let mut setup = setup(1);
        setup.settings.shard.pre_vote = pre_vote;
        let mut cluster = settled(Cluster::new(setup));
        let before = terms(&mut cluster);
        cluster.disconnect(1, 2);
        cluster.run_for(ms(broken_ms));
        cluster.connect(1, 2);
        cluster.run_for(ms(3_000));
        assert_eq!((cluster.leader(1), terms(&mut cluster)), (2, before), "broken for {broken_ms} ms");
    }
}

/// Node 3 has lost power, and is back with the group on another core before its old connection has timed out.
#[test]
fn late_end_of_an_old_link_leaves_the_route_to_the_new_core() {
    let mut cluster = settled(Cluster::new(setup(1)));
    let (now, mut hello) = (Moment(cluster.now), cluster.core(3).hello());
    hello.core = CoreId(1);
    cluster.core(2).handle(now, Event::LinkUp { hello: &hello }).unwrap();
    cluster.connect(2, 3);
    let link = cluster.core(2).link_of(hello.node, hello.core).unwrap();
    cluster.core(2).handle(now, Event::LinkDown { link }).unwrap();
    cluster.run_for(ms(300));
    cluster.kill(1);
    cluster.write_at(2, 1, &payload(1)).result.unwrap();
}
