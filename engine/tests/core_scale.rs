//! What many groups and many nodes cost: memory, pulses and bandwidth.

use logdrive::api::{StateMachine, TimingPreset};
use logdrive::core::{Event, LinkDemand};
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, move_to};
use logdrive_testkit::simulated::{Cluster, Journal, MS, Setup, ms};
use logdrive_testkit_base::heap;

/// The memory of a node with this many idle groups, less its state machine. A power of two leaves no unused capacity in the tables.
fn bytes_of_node(groups: u64) -> i64 {
    let mut cluster = Cluster::new(dynamic(3));
    cluster.run_for(ms(500));
    for batch in (2..=groups).collect::<Vec<_>>().chunks(32) {
        let tokens: Vec<u64> =
            batch.iter().map(|group| cluster.begin(1, *group, create(&[1, 2, 3]))).collect();
        tokens.into_iter().for_each(|token| assert!(cluster.wait(1, token).result.is_ok()));
    }
    cluster.run_for(ms(2_000));
    let mut machine = Journal { is_dynamic: true, ..Journal::default() };
    machine.open(&[GroupId(1)]);
    (2..=groups).for_each(|group| machine.add_group(group as u32 - 1, GroupId(group)));
    bytes_freed_by(cluster.node(2).core.take()) - bytes_freed_by(machine)
}

fn bytes_freed_by<T>(value: T) -> i64 {
    let before = heap::live_bytes();
    drop(value);
    before - heap::live_bytes()
}

#[test]
fn an_idle_group_takes_less_than_two_kibibytes() {
    let bytes = (bytes_of_node(1024) - bytes_of_node(256)) / 768;
    assert!((256..1950).contains(&bytes), "{bytes} bytes per group, before the allocator's own overhead");
}

#[test]
fn core_gives_back_the_buffers_of_a_burst() {
    let mut cluster = Cluster::new(dynamic(3));
    cluster.elect();
    let leader = cluster.leader(1);
    for _ in 0..2 {
        let tokens = Vec::from_iter((0..8).map(|_| cluster.propose(leader, 1, &[7; 50_000])));
        tokens.into_iter().for_each(|token| assert!(cluster.wait(leader, token).result.is_ok()));
        cluster.settle();
        let before = heap::live_bytes();
        cluster.core(leader).free_spare_buffers();
        let freed = before - heap::live_bytes();
        assert!(freed > 300_000, "{freed} bytes");
    }
}

/// A cluster whose unused links have had time to go quiet. Only the first and last five nodes are connected to each other, and the last
/// one to all.
fn rested(nodes: u32) -> Cluster {
    let mut setup = Setup { has_quiet_links: true, ..dynamic(nodes) };
    TimingPreset::Default.apply_to(&mut setup.settings.shard);
    let mut cluster = Cluster::stopped(setup);
    (1..=nodes).for_each(|node| cluster.start_alone(node));
    let is_meshed = |node| node <= 5 || node + 5 > nodes;
    for b in 1..=nodes {
        for a in (1..b).filter(|&a| b == nodes || (is_meshed(a) && is_meshed(b))) {
            cluster.connect(a, b);
        }
    }
    cluster.run_for(ms(7_000));
    cluster
}

fn demand(cluster: &mut Cluster, from: u32, to: u32) -> LinkDemand {
    let link = cluster.link(from, to);
    cluster.core(from).link_demand(link)
}

fn contact_losses(cluster: &mut Cluster, node: u32) -> u64 {
    let now = logdrive_shard::Moment(cluster.now);
    cluster.core(node).metrics(now).links.iter().map(|link| link.contact_losses).sum()
}

#[test]
fn links_of_a_small_cluster_stay_active() {
    assert_eq!(demand(&mut rested(9), 8, 9), LinkDemand::Active);
}

#[test]
fn link_is_active_only_for_shared_groups_and_keeps_contact() {
    let mut cluster = rested(10);
    let before = cluster.core(10).counters().frames_out;
    cluster.run_for(ms(10_000));
    let frames = cluster.core(10).counters().frames_out - before;
    assert!(frames <= 100 + 8 * 6, "{frames} frames to the configured group's leader and eight quiet peers");
    assert_eq!(demand(&mut cluster, 9, 10), LinkDemand::Quiet);

    assert_eq!(cluster.operate(8, 10, create(&[8, 9, 10])), Ok(()));
    cluster.put(10, 1);
    cluster.run_for(ms(7_000));
    assert_eq!(demand(&mut cluster, 9, 10), LinkDemand::Active);

    cluster.must_operate(10, move_to(&[4, 5, 6]));
    assert_eq!(cluster.settle_group(10), [4, 5, 6]);
    cluster.run_for(ms(7_000));
    assert_eq!(demand(&mut cluster, 9, 10), LinkDemand::Quiet);
    assert_eq!(cluster.count(10, 1), Ok(1));
    assert!((1..=10).all(|node| contact_losses(&mut cluster, node) == 0));
}

#[test]
fn a_group_that_moved_onto_quiet_links_fails_over_in_the_usual_time() {
    let mut cluster = rested(10);
    cluster.must_operate(1, move_to(&[8, 9, 10]));
    cluster.run_for(ms(10_000));
    for (a, b) in [(8, 9), (8, 10), (9, 10)] {
        assert_eq!(demand(&mut cluster, a, b), LinkDemand::Active);
    }
    let leader = cluster.leader(1);
    cluster.vanish(leader);
    cluster.await_leader(1, ms(3_000));
}

#[test]
fn silence_is_noticed_on_a_quiet_link() {
    let mut cluster = rested(10);
    assert!(cluster.core(9).hears(NodeId(10)) && demand(&mut cluster, 9, 10) == LinkDemand::Quiet);
    cluster.vanish(10);
    cluster.run_for(ms(6_200));
    assert!(!cluster.core(9).hears(NodeId(10)));
    assert_eq!(contact_losses(&mut cluster, 9), 1);
}

#[test]
fn a_member_that_missed_a_move_is_retired_after_the_links_went_quiet() {
    let mut cluster = rested(10);
    assert_eq!(cluster.operate(8, 10, create(&[8, 9, 10])), Ok(()));
    cluster.put(10, 1);
    cluster.kill(10);
    cluster.must_operate(10, move_to(&[4, 5, 6]));
    cluster.run_for(ms(15_000));
    cluster.start_alone(10);
    (1..10).for_each(|node| cluster.connect(node, 10));
    assert_eq!(cluster.settle_group(10), [4, 5, 6]);
}

#[test]
#[ignore = "long"]
fn a_core_with_199_peers_creates_and_moves_groups() {
    let mut cluster = rested(200);
    assert_eq!(cluster.core(200).status().links_alive, 199);
    assert_eq!(cluster.operate(200, 10, create(&[198, 199, 200])), Ok(()));
    cluster.put(10, 1);
    cluster.must_operate(10, move_to(&[4, 197, 200]));
    assert_eq!(cluster.count(10, 1), Ok(1));
}

#[test]
fn moves_that_catch_up_from_the_log_share_the_bandwidth_limit() {
    let millis_at = |bytes_per_s| {
        let mut setup = Setup { groups: 2, preferred: false, founders: 1, ..dynamic(2) };
        setup.settings.snapshots.transfer_bytes_per_s = bytes_per_s;
        setup.settings.shard.promotion_lag_max = 1;
        setup.settings.shard.append_bytes_max = 50_000;
        let mut cluster = Cluster::new(setup);
        cluster.run_for(ms(2_000));
        (0..40).for_each(|n| assert!(cluster.write(1 + n % 2, &[7; 50_000]).result.is_ok()));
        let began = cluster.now;
        for token in [1, 2].map(|group| cluster.begin(1, group, move_to(&[1, 2]))) {
            assert!(cluster.wait(1, token).result.is_ok());
        }
        (cluster.now - began) / MS
    };
    let (unlimited, limited) = (millis_at(0), millis_at(500_000));
    assert!(unlimited < 1_000 && (3_500..5_000).contains(&limited), "2 MB took {unlimited} and {limited} ms");
}

#[test]
fn a_voter_does_not_wait_for_the_bandwidth_limit_of_a_move() {
    let mut setup = dynamic(4);
    setup.settings.snapshots.transfer_bytes_per_s = 1_000;
    setup.settings.shard.promotion_lag_max = 1;
    setup.settings.shard.append_bytes_max = 50_000;
    let mut cluster = Cluster::with_group(setup);
    let payload = &[7; 50_000];
    cluster.kill(3);
    for _ in 0..20 {
        cluster
            .call(1, |port, token| Event::Propose { port, token, slot: by_id(10), payload })
            .result
            .unwrap();
    }
    // The leader's cache is empty after this.
    cluster.power_cycle();
    cluster.put(10, 1);
    let leader = cluster.leading(10).unwrap();
    cluster.begin(leader, 10, move_to(&[1, 2, 4]));
    cluster.run_for(ms(3_000));
    assert!(cluster.replica_status(4, 10).unwrap().raft.last.0 < 10, "the learner is held back");
    cluster.start(3);
    cluster.run_for(ms(100));
    cluster.kill(3 - leader);
    let began = cluster.now;
    cluster.put(10, 1);
    assert!(cluster.now - began < 1_000 * MS);
}
