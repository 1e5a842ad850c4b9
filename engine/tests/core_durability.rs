//! Core-level bugs that other systems have shipped: acknowledging or applying before data is durable.
//! `.ci/mutants` enables them one at a time.

use logdrive_shard::Role;
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms};

/// The write latency: 200 times the network delay.
const SLOW: u64 = 40 * MS;

fn slow_disks(nodes: u32) -> Cluster {
    Cluster::new(Setup { nodes, disk_latency: SLOW..SLOW + 1, ..Setup::unbalanced(1) })
}

#[test]
fn single_voter_acknowledges_only_when_durable() {
    let mut cluster = slow_disks(1);
    cluster.elect();
    for n in 0..5_u64 {
        cluster.settle();
        let asked = cluster.now;
        cluster.must_write(1, &n.to_le_bytes());
        let took = cluster.now - asked;
        assert!(took >= SLOW, "answered after {took} ns, a write takes {SLOW} ns");
    }
}

#[test]
fn append_reply_is_sent_only_when_durable() {
    let mut cluster = slow_disks(3);
    cluster.elect_and_settle();
    let leader = cluster.leader(1);
    let before = cluster.raft(leader, 1).commit;
    let asked = cluster.now;
    cluster.propose(leader, 1, b"slow");
    cluster.run_until(ms(1_000), |cluster| cluster.raft(leader, 1).commit > before);
    let took = cluster.now - asked;
    assert!(took >= SLOW, "committed after {took} ns, but no copy is durable before {SLOW} ns");
}

#[test]
fn vote_counts_only_when_durable() {
    let mut cluster = slow_disks(3);
    let role = |cluster: &mut Cluster, node: u32| {
        let raft = cluster.raft(node, 1);
        (raft.role, raft.term)
    };
    let mut began = std::collections::BTreeMap::new();
    let (mut led, mut at) = (None, 0);
    cluster.run_until(ms(20_000), |cluster| {
        at = cluster.now;
        for node in 1..=3 {
            match role(cluster, node) {
                (Role::Candidate, term) => {
                    began.entry((node, term)).or_insert(at);
                }
                (Role::Leader, term) => led = Some((node, term)),
                _ => {}
            }
        }
        led.is_some()
    });
    // The candidate saves its vote before asking, and the voter saves its own before answering.
    let took = at - began[&led.expect("somebody leads")];
    assert!(took >= 2 * SLOW, "elected {took} ns after the campaign began: two writes take {} ns", 2 * SLOW);
}
