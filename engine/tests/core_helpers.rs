//! Long entries and reads run on helper threads, and hold up only their own group.

use logdrive::api::ReadPolicy;
use logdrive::core::Event;
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms};
use logdrive_testkit_base::wait::eventually;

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
    let mut cluster = Cluster::new(Setup { groups: 2, ..Setup::default() });
    cluster.elect();
    let leader = cluster.leader(1);
    let gates: Vec<_> = (1..=3).map(|node| cluster.core(node).journal().gate.clone()).collect();
    let closed: Vec<_> = gates.iter().map(|gate| gate.lock().unwrap()).collect();
    let writes = [&b"before"[..], b"long work", b"after"].map(|payload| cluster.propose(leader, 1, payload));
    assert!(cluster.wait(leader, writes[0]).result.is_ok());
    cluster.run_for(ms(100));
    let read = cluster.read(leader, 1, ReadPolicy::Linearizable);
    cluster.run_for(ms(LONG_MS));
    assert!(cluster.write(2, b"other").result.is_ok());
    assert_eq!(cluster.leader(1), leader);
    for node in 1..=3 {
        assert_eq!(cluster.core(node).journal().entries[0].len(), 1, "node {node}");
    }

    drop(closed);
    assert!(wait_for_helper(&mut cluster, leader, read).ends_with(b"after"));
    assert_eq!(wait_for_helper(&mut cluster, leader, writes[1]), b"long work");
    eventually("all replicas apply the entries", || {
        cluster.run_for(ms(2));
        (1..=3).all(|node| cluster.core(node).journal().entries[0].len() == 3).then_some(())
    });
}

#[test]
fn long_read_holds_up_only_later_reads_of_its_group() {
    let mut cluster = Cluster::new(Setup { groups: 1, ..Setup::default() });
    cluster.elect();
    let (leader, slot, policy) = (cluster.leader(1), Cluster::slot(1), ReadPolicy::Linearizable);
    let gate = cluster.core(leader).journal().gate.clone();
    let closed = gate.lock().unwrap();
    let long = [(); 2].map(|()| {
        cluster.ask(leader, |port, token| Event::Read { port, token, slot, policy, request: b"long work" })
    });
    let short = cluster.read(leader, 1, policy);
    cluster.run_for(ms(LONG_MS));
    assert!(cluster.write(1, b"meanwhile").result.is_ok());
    assert!(cluster.answer(leader, long[0]).is_none());

    drop(closed);
    assert_eq!(long.map(|token| wait_for_helper(&mut cluster, leader, token)), [b"done"; 2]);
    assert!(wait_for_helper(&mut cluster, leader, short).ends_with(b"meanwhile"));
}
