//! Short entries that touch long values neither exhaust memory nor stall a member, even during log replay.

use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive::core::Event;
use logdrive::kv::{AnyCommand, AnyQuery, Expiry, Query, Reply};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms};

const GROUP: u64 = 1;
const VALUE_BYTES: usize = 1 << 20;
const REQUESTS: usize = 200;
/// One call may return only a few values.
const REPLY_BYTES_MAX: usize = 9 * VALUE_BYTES;

fn cluster_with_a_long_value() -> Cluster {
    let mut cluster = Cluster::new(Setup { groups: 1, level: 2, ..Setup::default() });
    cluster.clocks = (1..=3).map(|node| (node, 0)).collect();
    cluster.elect();
    cluster.run_for(ms(200));
    let mut payload = Vec::new();
    AnyCommand::SetRange { key: b"k", offset: VALUE_BYTES as u64 - 1, value: b"x" }.encode(&mut payload);
    let answer = cluster.write(GROUP, &payload);
    assert_eq!(Reply::decode(&answer.reply), Ok(Reply::Integer(VALUE_BYTES as i64)));
    cluster
}

fn check_replies(cluster: &mut Cluster, node: u32, tokens: &[u64]) {
    for token in tokens {
        let answer = cluster.wait(node, *token);
        assert!(answer.result.is_ok() && answer.reply.len() == VALUE_BYTES + 1, "{:?}", answer.result);
    }
}

#[test]
fn entries_with_large_replies_are_applied_in_small_batches() {
    let mut cluster = cluster_with_a_long_value();
    let leader = cluster.leader(GROUP);
    let mut payload = Vec::new();
    AnyCommand::GetExpire { key: b"k", expiry: Expiry::Never }.encode(&mut payload);
    let tokens: Vec<u64> = (0..REQUESTS).map(|_| cluster.propose(leader, GROUP, &payload)).collect();
    check_replies(&mut cluster, leader, &tokens);
    cluster.settle();
    // Restart a node so that it replays everything.
    cluster.restart(leader);
    cluster.run_for(Duration::from_secs(1));
    cluster.settle();
    for node in 1..=3 {
        let machine = cluster.core(node).journal();
        assert_eq!(machine.kv.get(0, b"k").map(<[u8]>::len), Some(VALUE_BYTES));
        let bytes = machine.reply_bytes_max;
        assert!(
            (1..REPLY_BYTES_MAX).contains(&bytes),
            "node {node} built {bytes} bytes of replies in one call"
        );
    }
}

#[test]
fn a_pipeline_of_reads_of_a_long_value_takes_several_turns() {
    let mut cluster = cluster_with_a_long_value();
    let leader = cluster.leader(GROUP);
    let mut request = Vec::new();
    AnyQuery::Basic(Query::Get { key: b"k" }).encode(&mut request);
    let (slot, policy) = (Cluster::slot(GROUP), ReadPolicy::Linearizable);
    let tokens: Vec<u64> = (0..REQUESTS)
        .map(|_| {
            cluster.ask(leader, |port, token| Event::Read { port, token, slot, policy, request: &request })
        })
        .collect();
    let (mut answered, mut most) = (0, 0);
    cluster.run_until(ms(5_000), |cluster| {
        let before = answered;
        answered = tokens.iter().filter(|token| cluster.node(leader).answers.contains_key(token)).count();
        most = most.max(answered - before);
        answered == REQUESTS
    });
    assert!((1..9).contains(&most), "{most} answers in one turn");
    check_replies(&mut cluster, leader, &tokens);
}
