//! Large payloads are checksummed once on each node, and survive what small ones do.

use logdrive_testkit::simulated::{Cluster, Setup, Simulated};
use logdrive_wal::checksummed_bytes;

fn value(seed: usize, len: usize) -> Vec<u8> {
    (0..len).map(|n| ((n + seed) * 131 % 251) as u8).collect()
}

#[test]
fn each_node_checksums_large_payload_once() {
    let mut cluster = Cluster::elected(Setup { groups: 1, ..Setup::default() });
    for len in [4 << 10, (64 << 10) + 3] {
        let (before, leader) = (checksummed_bytes(), cluster.leader(1));
        let tokens = [0, 1, 2, 3].map(|seed| cluster.propose(leader, 1, &value(seed, len)));
        assert!(tokens.into_iter().all(|token| cluster.wait(leader, token).result.is_ok()));
        cluster.settle();
        let passes = (checksummed_bytes() - before) / (4 * len as u64);
        assert_eq!(passes, 3, "three logs and two frames, for payloads of {len} bytes");
    }
}

#[test]
fn large_and_small_payloads_survive_power_loss_everywhere() {
    let mut cluster = Cluster::elected(Setup { groups: 2, ..Setup::default() });
    for (seed, len) in [4096, 10, 4095, 4097, 30_001, 0, 5000, 5000].into_iter().enumerate() {
        let group = seed as u64 % 2 + 1;
        let leader = cluster.leader(group);
        cluster.propose(leader, group, &value(seed, len));
    }
    cluster.settle();
    let applied = cluster.core(1).journal().entries.clone();
    cluster.power_cycle();
    cluster.elect_and_settle();
    assert!(cluster.core(1).journal().entries == applied);
}
