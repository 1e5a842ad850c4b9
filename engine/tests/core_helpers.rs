//! Long entries and reads run on helper threads, and hold up only their own group.

use logdrive::api::ReadPolicy;
use logdrive::core::Event;
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, move_to, split};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms};
use logdrive_testkit_base::wait::{eventually, until};

/// Far longer than elections and reads may take.
const LONG_MS: u64 = 20_000;

fn wait_for_helper(cluster: &mut Cluster, node: u32, token: u64) -> Vec<u8> {
    let answer = eventually("the helper thread ends", || {
        cluster.run_for(ms(2));
        cluster.answer(node, token)
    });
    assert!(answer.result.is_ok(), "{:?}", answer.result);
    answer.reply
}

#[test]
fn long_entry_holds_up_only_its_group() {
    let mut cluster = Cluster::elected(Setup { groups: 2, ..Setup::default() });
    let leader = cluster.leader(1);
    let gates: Vec<_> = (1..=3).map(|node| cluster.core(node).journal().gate.clone()).collect();
    let closed: Vec<_> = gates.iter().map(|gate| gate.lock().unwrap()).collect();
    let writes = [&b"before"[..], b"long work", b"after"].map(|payload| cluster.propose(leader, 1, payload));
    assert!(cluster.wait(leader, writes[0]).result.is_ok());
    cluster.run_for(ms(100));
    let read = cluster.read(leader, 1, ReadPolicy::Linearizable);
    cluster.run_for(ms(LONG_MS));
    cluster.must_write(2, b"other");
    assert_eq!(cluster.leader(1), leader);
    for node in 1..=3 {
        assert_eq!(cluster.core(node).journal().entries[0].len(), 1, "node {node}");
    }

    drop(closed);
    assert!(wait_for_helper(&mut cluster, leader, read).ends_with(b"after"));
    assert_eq!(wait_for_helper(&mut cluster, leader, writes[1]), b"long work");
    until("all replicas apply the entries", || {
        cluster.run_for(ms(2));
        (1..=3).all(|node| cluster.core(node).journal().entries[0].len() == 3)
    });
}

#[test]
fn long_read_holds_up_only_later_reads_of_its_group() {
    let mut cluster = Cluster::elected(Setup { groups: 1, ..Setup::default() });
    let (leader, slot, policy) = (cluster.leader(1), Cluster::slot(1), ReadPolicy::Linearizable);
    let gate = cluster.core(leader).journal().gate.clone();
    let closed = gate.lock().unwrap();
    let long = [(); 2].map(|()| {
        cluster.ask(leader, |port, token| Event::Read { port, token, slot, policy, request: b"long work" })
    });
    let short = cluster.read(leader, 1, policy);
    cluster.run_for(ms(LONG_MS));
    cluster.must_write(1, b"meanwhile");
    assert!(cluster.answer(leader, long[0]).is_none());

    drop(closed);
    assert_eq!(long.map(|token| wait_for_helper(&mut cluster, leader, token)), [b"done"; 2]);
    assert!(wait_for_helper(&mut cluster, leader, short).ends_with(b"meanwhile"));
}

fn wait_for_equal_states(cluster: &mut Cluster, group: u64) {
    until("the replicas agree", || {
        cluster.run_for(ms(100));
        cluster.is_settled(group)
    });
}

#[test]
fn snapshot_and_new_leader_overtake_a_long_entry() {
    let mut setup = Setup { groups: 1, preferred: false, ..Setup::default() };
    setup.settings.snapshots.keep_trailing_entries = 0;
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    let mut cluster = Cluster::elected(setup);
    let old = cluster.leader(1);
    let gate = cluster.core(old).journal().gate.clone();
    let closed = gate.lock().unwrap();
    cluster.propose(old, 1, b"long work");
    cluster.run_for(ms(200));
    let others: Vec<u32> = (1..=3).filter(|node| *node != old).collect();
    others.iter().for_each(|other| cluster.disconnect(old, *other));
    cluster.run_for(ms(5_000));
    let new = cluster.leading(1).unwrap();
    let write = cluster.propose(new, 1, b"later");
    wait_for_helper(&mut cluster, new, write);
    cluster.snapshot(new, Cluster::slot(1));
    others.iter().for_each(|other| cluster.connect(old, *other));
    cluster.run_until(ms(LONG_MS), |cluster| cluster.core(old).journal().entries[0].len() == 2);

    drop(closed);
    cluster.must_write(1, b"last");
    wait_for_equal_states(&mut cluster, 1);
    assert_eq!(cluster.core(old).journal().entries[0].len(), 3);
}

#[test]
fn group_splits_and_leaves_a_node_during_a_long_entry() {
    let mut cluster = Cluster::with_group(dynamic(4));
    let gate = cluster.core(3).journal().gate.clone();
    let closed = gate.lock().unwrap();
    let (slot, payload) = (by_id(10), b"long work");
    let write = cluster.ask(1, |port, token| Event::Propose { port, token, slot, payload });
    wait_for_helper(&mut cluster, 1, write);
    until("the other follower applies it", || {
        cluster.run_for(ms(2));
        let applied = |node| cluster.replica_status(node, 10).unwrap().applied;
        applied(2) == applied(1)
    });
    cluster.must_operate(10, split(11, 5));
    // The new member may get the entry too, so this waits for a thread as well.
    let moved = cluster.begin(1, 10, move_to(&[1, 2, 4]));
    wait_for_helper(&mut cluster, 1, moved);
    cluster.run_for(ms(LONG_MS));
    assert_eq!(cluster.operate(3, 12, create(&[1, 2, 3])), Ok(()));
    cluster.put(12, 1);

    drop(closed);
    [10, 11, 12].into_iter().for_each(|group| wait_for_equal_states(&mut cluster, group));
    assert_eq!(
        (cluster.hosts(10), cluster.count(10, 1), cluster.count(11, 9)),
        (vec![1, 2, 4], Ok(1), Ok(1))
    );
}
