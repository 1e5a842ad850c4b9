//! Leader priorities.

use logdrive_shard::NodeId;
use logdrive_testkit::simulated::{Cluster, Setup, ms};

const GROUPS: u64 = 30;

/// Three nodes; nobody is preferred for any group, and no leader is moved.
fn with_priorities(priorities: &[(u32, u8)]) -> Cluster {
    let mut setup = Setup::unbalanced(GROUPS);
    setup.settings.priorities = priorities.iter().map(|&(node, priority)| (NodeId(node), priority)).collect();
    Cluster::elected(setup)
}

/// How many groups each node leads.
fn led(cluster: &mut Cluster) -> [u64; 3] {
    let mut led = [0; 3];
    for group in 1..=GROUPS {
        led[cluster.leader(group) as usize - 1] += 1;
    }
    led
}

#[test]
fn highest_priority_live_node_leads() {
    let mut cluster = with_priorities(&[(2, 200), (3, 100)]);
    assert_eq!(led(&mut cluster), [0, GROUPS, 0]);
    cluster.kill(2);
    cluster.elect();
    assert_eq!(led(&mut cluster), [0, 0, GROUPS], "node 1 would have been as able");
    cluster.start(2);
    cluster.run_for(ms(2_000));
    assert_eq!(led(&mut cluster), [0, 0, GROUPS], "nobody is deposed for it");
    // The lowest-priority node leads when no other can.
    for group in 1..=GROUPS {
        cluster.must_write(group, b"kept");
    }
    cluster.settle();
    cluster.kill(3);
    cluster.elect();
    assert_eq!(led(&mut cluster), [0, GROUPS, 0]);
}

#[test]
fn leaders_spread_over_highest_priority_nodes() {
    let mut setup = Setup { nodes: 4, founders: 3, groups: GROUPS, ..Setup::default() };
    setup.settings.priorities = vec![(NodeId(3), 7), (NodeId(4), 7)];
    let mut cluster = Cluster::new(setup);
    cluster.run_until(ms(60_000), |cluster| (1..=GROUPS).all(|group| cluster.find_leader(group).is_some()));
    let preferred =
        |cluster: &mut Cluster, group| cluster.core(1).group_status(Cluster::slot(group)).preferred_leader;
    let learn = logdrive_shard::MembershipChange::of(&[logdrive_shard::MemberStep::AddLearner(NodeId(4))]);
    let promote = logdrive_shard::MembershipChange::of(&[logdrive_shard::MemberStep::Promote(NodeId(4))]);
    for group in 1..=GROUPS {
        for change in [&learn, &promote] {
            cluster.must_change(group, change);
        }
    }
    cluster.run_until(ms(20_000), |cluster| {
        (1..=GROUPS).all(|group| [3, 4].contains(&preferred(cluster, group).0))
    });
    let third = (1..=GROUPS).filter(|&group| preferred(&mut cluster, group) == NodeId(3)).count();
    assert_eq!(third as u64, GROUPS / 2);
    cluster.run_until(ms(20_000), |cluster| {
        (1..=GROUPS).all(|group| cluster.find_leader(group) == Some(preferred(cluster, group).0))
    });
}

/// Nodes may disagree during a rolling settings change, or permanently.
#[test]
fn conflicting_priorities_back_off_transfers() {
    // Enough groups for transfers to queue.
    let groups = 600;
    let mut cluster = Cluster::elected(Setup { groups, ..Setup::default() });
    cluster.kill(2);
    cluster.setup.turn = 1;
    cluster.start(2);
    cluster.run_for(ms(5_000));
    let terms =
        |cluster: &mut Cluster| -> u64 { (1..=groups).map(|group| cluster.raft(1, group).term.0).sum() };
    let before = terms(&mut cluster);
    cluster.run_for(ms(120_000));
    let each = (terms(&mut cluster) - before) as f64 / groups as f64;
    assert!(each < 10.0, "{each} leaders per group in two minutes");
}
