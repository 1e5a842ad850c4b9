//! Members that cannot write give up leadership, and a returning member leads only once it has caught up.

use std::time::Duration;

use logdrive::api::Error;
use logdrive_shard::{HistoryEvent, MemberStep, MembershipChange, NodeId, TransferEnd};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms};

const SPACE: u64 = 256 << 20;

/// Caps a node's disk at its current usage.
fn fill(cluster: &mut Cluster, node: u32) {
    let used: u64 = cluster.node(node).device.list().iter().map(|file| file.1).sum();
    cluster.node(node).device.set_capacity(used);
}

/// Writes to each group in turn until `is_over`. Returns the longest time that a group refused writes.
fn write_until(cluster: &mut Cluster, is_over: impl Fn(&mut Cluster) -> bool) -> Duration {
    let (begun, mut worst) = (cluster.now, 0);
    let mut refused_since = vec![None; cluster.setup.groups as usize];
    while !is_over(cluster) {
        assert!(cluster.now < begun + ms(60_000).as_nanos() as u64, "it is not over after a minute");
        for group in 1..=cluster.setup.groups {
            let asked = cluster.now;
            let taken = cluster
                .find_leader(group)
                .is_some_and(|leader| cluster.write_at(leader, group, &[7; 20_000]).result.is_ok());
            let since = &mut refused_since[group as usize - 1];
            *since = if taken { None } else { Some(since.unwrap_or(asked)) };
            worst = worst.max(since.map_or(0, |since| cluster.now - since));
        }
        cluster.run_for(ms(10));
    }
    Duration::from_nanos(worst)
}

fn led_by(cluster: &mut Cluster, node: u32) -> usize {
    let groups = cluster.setup.groups;
    (1..=groups).filter(|&group| cluster.find_leader(group) == Some(node)).count()
}

#[test]
#[ignore = "long"]
fn leader_with_full_disk_steps_aside_until_space_is_stable() {
    let mut setup = Setup { groups: 9, keeps: 2, ..Setup::default() };
    // Compact old entries, so that only the capped disk fills up.
    setup.settings.snapshots.every_bytes = 1 << 20;
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    let mut cluster = Cluster::elected(setup);
    cluster.run_until(ms(10_000), |cluster| led_by(cluster, 1) == 3);
    cluster.node(1).snapshots.set_capacity(0);
    fill(&mut cluster, 1);
    let worst = write_until(&mut cluster, |cluster| cluster.core(1).health().making_way);
    assert!(worst < ms(3_000), "{worst:?}");
    let worst = write_until(&mut cluster, |cluster| led_by(cluster, 1) == 0);
    assert!(worst < ms(3_000), "{worst:?}");
    // The leaders stay put, and all writes succeed.
    let until = cluster.now + ms(3_000).as_nanos() as u64;
    let worst = write_until(&mut cluster, |cluster| cluster.now > until);
    assert!(worst < ms(200) && led_by(&mut cluster, 1) == 0, "{worst:?}");
    cluster.node(1).device.set_capacity(SPACE);
    cluster.node(1).snapshots.set_capacity(SPACE);
    cluster.run_for(ms(5_000));
    assert_eq!(led_by(&mut cluster, 1), 0, "there is room, and for how long?");
    cluster.run_until(ms(60_000), |cluster| led_by(cluster, 1) == 3);
    assert!(!cluster.core(1).health().making_way);
}

#[test]
fn leaders_stay_and_serve_reads_when_all_logs_are_full() {
    let mut setup = Setup { groups: 3, disk_bytes: 6 << 20, ..Setup::default() };
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    let mut cluster = Cluster::elected(setup);
    cluster.run_until(ms(10_000), |cluster| (1..=3).all(|node| led_by(cluster, node) == 1));
    write_until(&mut cluster, |cluster| (1..=3).all(|node| cluster.core(node).health().making_way));
    let terms = |cluster: &mut Cluster| {
        let term = |group| cluster.raft(1, group).term;
        (1..=3).map(term).collect::<Vec<_>>()
    };
    let before = terms(&mut cluster);
    cluster.run_for(ms(5_000));
    assert_eq!(terms(&mut cluster), before, "nobody can take over");
    for group in 1..=3 {
        let leader = cluster.leader(group);
        assert!(cluster.read_at(leader, group, logdrive::api::ReadPolicy::Linearizable).result.is_ok());
        let refused = cluster.write(group, &[7; 20_000]).result;
        assert!(matches!(refused, Err(Error::OutOfSpace { budget: u64::MAX, .. })), "{refused:?}");
        let said = cluster.core(leader).health().log_held_by.expect("it is full");
        assert!(said.starts_with("its file system is full"), "{said}");
    }
}

#[test]
#[ignore = "long"]
fn leader_with_failing_snapshots_hands_over_to_healthy_member() {
    let mut setup = Setup { groups: 3, keeps: 2, ..Setup::default() };
    setup.settings.snapshots.every_bytes = 128 << 10;
    setup.settings.snapshots.group_log_bytes_max = 512 << 10;
    let mut cluster = Cluster::elected(setup);
    cluster.run_until(ms(10_000), |cluster| led_by(cluster, 1) == 1);
    cluster.node(1).snapshots.set_capacity(0);
    let worst = write_until(&mut cluster, |cluster| led_by(cluster, 1) == 0);
    assert!(worst < ms(3_000), "{worst:?}");
    // It is the preferred leader, and declines.
    let until = cluster.now + ms(5_000).as_nanos() as u64;
    let worst = write_until(&mut cluster, |cluster| cluster.now > until);
    assert!(worst < ms(100), "{worst:?}");
    let said = cluster.core(1).health().snapshots_failing.expect("they fail");
    assert!(said.starts_with("of group ") && said.contains("bytes"), "{said}");
    cluster.node(1).snapshots.set_capacity(SPACE);
    cluster.run_until(ms(700_000), |cluster| led_by(cluster, 1) == 1);
}

#[test]
fn returning_node_leads_nothing_until_caught_up() {
    let mut cluster = Cluster::elected(Setup { groups: 30, ..Setup::default() });
    cluster.run_until(ms(10_000), |cluster| led_by(cluster, 1) == 10);
    cluster.kill(1);
    cluster.elect();
    for _ in 0..20 {
        for group in 1..=30 {
            cluster.must_write(group, &[7; 20_000]);
        }
    }
    cluster.start(1);
    // It catches up slowly.
    cluster.core(1).log_disk().set_latency(ms(20).as_nanos() as u64..ms(21).as_nanos() as u64);
    let behind = |cluster: &mut Cluster| {
        (1..=30).any(|group| {
            let leader = cluster.find_leader(group).unwrap_or(2);
            cluster.raft(1, group).durable < cluster.raft(leader, group).commit
        })
    };
    cluster.run_for(ms(200));
    assert!(behind(&mut cluster));
    while behind(&mut cluster) {
        assert_eq!(led_by(&mut cluster, 1), 0);
        cluster.run_for(ms(5));
    }
    cluster.run_until(ms(20_000), |cluster| led_by(cluster, 1) == 10);
}

#[test]
fn just_started_node_declines_transfer_without_blocking_writes() {
    let mut setup = Setup::unbalanced(1);
    // No node may campaign for this long after starting.
    (setup.settings.shard.election_base, setup.settings.shard.election_spread) = (ms(5_000), ms(500));
    let mut cluster = Cluster::settled(setup);
    let [leader, to, _] = cluster.roles(1);
    cluster.restart(to);
    cluster.run_for(ms(500));
    let (order, begun) = (cluster.transfer(leader, 1, to), cluster.now);
    assert_eq!(cluster.wait(leader, order).result, Err(Error::TransferTimedOut { to: NodeId(to) }));
    assert!(cluster.now - begun < ms(100).as_nanos() as u64, "it said so");
    cluster.must_write(1, b"after");
    let history = cluster.core(leader).group_status(Cluster::slot(1)).history;
    let declined = HistoryEvent::TransferEnded { to: NodeId(to), end: TransferEnd::Declined };
    assert!(history.iter().any(|(_, entry)| entry.event == declined), "{history:?}");
}

#[test]
fn member_stops_waiting_for_removed_leader_without_hearing_successor() {
    let mut cluster = Cluster::elected(Setup { nodes: 4, ..Setup::unbalanced(1) });
    let lead = |cluster: &mut Cluster, to: u32| {
        let leader = cluster.leader(1);
        assert!(cluster.transfer_at(leader, 1, to).result.is_ok());
    };
    lead(&mut cluster, 1);
    cluster.elect();
    cluster.hold_between(2, &[3]);
    cluster.run_for(ms(1_000));
    lead(&mut cluster, 3);
    cluster.must_change(1, &MembershipChange::of(&[MemberStep::Remove(NodeId(1))]));
    cluster.run_for(ms(500));
    cluster.kill(3);
    // Nodes 2 and 4 are a quorum and in contact.
    let ten_timeouts = 10 * cluster.setup.settings.shard.election_base;
    cluster.run_until(ten_timeouts, |cluster| [2, 4].into_iter().any(|node| cluster.leads(node, 1)));
    cluster.must_write(1, b"on");
}
