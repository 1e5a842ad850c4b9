//! Keys expire on all members when a majority of the clocks agree, and never come back.

use std::time::Duration;

use logdrive::api::{Busy, Error, ReadPolicy};
use logdrive::core::Event;
use logdrive::kv::{AnyCommand, AnyQuery, Condition, Expiry, Query, Reply};
use logdrive_testkit::simulated::{Answer, Cluster, Setup, Simulated, ms};

const GROUP: u64 = 1;
const HOUR: i64 = 3_600_000;

/// Three nodes whose clocks are ahead by these milliseconds.
fn cluster(ahead: [i64; 3], level: u16) -> Cluster {
    let mut cluster = Cluster::new(Setup { groups: 1, level, ..Setup::default() });
    cluster.clocks = (1..).zip(ahead).collect();
    cluster.elect();
    // Let the cores exchange their clocks.
    cluster.run_for(ms(200));
    cluster
}

pub(crate) fn set(key: &[u8], expiry: Expiry) -> Vec<u8> {
    let mut payload = Vec::new();
    AnyCommand::SetFor { key, value: b"v", condition: Condition::Always, get: false, expiry }
        .encode(&mut payload);
    payload
}

/// Whether the leader has the key.
fn has(cluster: &mut Cluster, key: &[u8]) -> bool {
    let (mut request, leader) = (Vec::new(), cluster.leader(GROUP));
    AnyQuery::Basic(Query::Exists { keys: &[key] }).encode(&mut request);
    let (slot, policy) = (Cluster::slot(GROUP), ReadPolicy::Linearizable);
    let answer =
        cluster.call(leader, |port, token| Event::Read { port, token, slot, policy, request: &request });
    assert!(answer.result.is_ok(), "{answer:?}");
    Reply::decode(&answer.reply).unwrap() == Reply::Integer(1)
}

fn last_index(cluster: &mut Cluster) -> u64 {
    let leader = cluster.leader(GROUP);
    cluster.raft(leader, GROUP).last.0
}

#[test]
fn expired_key_stays_expired_under_leader_with_slower_clock() {
    for expiry in [200, 900] {
        let mut cluster = cluster([0, 0, 0], 2);
        let old = cluster.leader(GROUP);
        cluster.must_write(GROUP, &set(b"lock", Expiry::After(expiry)));
        assert!(has(&mut cluster, b"lock"));
        cluster.run_for(Duration::from_millis(expiry as u64 + 5));
        assert!(!has(&mut cluster, b"lock"), "the key expires on time without other writes");
        cluster.kill(old);
        // Both remaining clocks go back half a second, which may be more or less than the key's lifetime.
        for clock in cluster.clocks.values_mut() {
            *clock = -500;
        }
        cluster.await_leader(GROUP, ms(60_000));
        for _ in 0..10 {
            assert!(!has(&mut cluster, b"lock"), "it came back");
            cluster.run_for(ms(100));
        }
        cluster.start(old);
        cluster.settle();
    }
}

#[test]
fn read_of_expired_key_is_not_overtaken() {
    for policy in [ReadPolicy::Linearizable, ReadPolicy::LeaderLease] {
        let mut cluster = cluster([0, 0, 0], 2);
        // After the scan that this causes, the next is a second away.
        cluster.must_write(GROUP, &set(b"first", Expiry::After(10)));
        cluster.run_for(ms(100));
        let index = cluster.must_write(GROUP, &set(b"lock", Expiry::After(10)));
        cluster.run_for(ms(100));
        let (leader, slot) = (cluster.leader(GROUP), Cluster::slot(GROUP));
        let tokens = [b"data", b"lock", b"data", b"lock", b"data"].map(|key| {
            let mut request = Vec::new();
            AnyQuery::Basic(Query::Get { key }).encode(&mut request);
            cluster.ask(leader, |port, token| Event::Read { port, token, slot, policy, request: &request })
        });
        let seen = tokens.map(|token| cluster.wait(leader, token).result.unwrap().0 - index.0);
        assert_eq!(seen, [0, 1, 1, 1, 1], "{policy:?}");
    }
}

#[test]
fn one_skewed_clock_neither_shortens_nor_extends_locks() {
    for ahead in [[HOUR, 0, 0], [0, HOUR, 0], [0, 0, -HOUR], [-HOUR, 0, 3]] {
        let mut cluster = cluster(ahead, 2);
        for leader in 1..=3 {
            cluster.make_leader(leader, GROUP);
            cluster.must_write(GROUP, &set(b"lock", Expiry::After(2_000)));
            cluster.run_for(ms(1_900));
            assert!(has(&mut cluster, b"lock"), "node {leader} of {ahead:?} expired it early");
            cluster.run_for(ms(150));
            assert!(!has(&mut cluster, b"lock"), "node {leader} of {ahead:?} kept it");
        }
    }
}

#[test]
fn idle_group_commits_time_only_when_keys_expire() {
    let mut cluster = cluster([0, 0, 0], 2);
    for n in 0..100_u8 {
        cluster.must_write(GROUP, &set(&[n], Expiry::After(3_000)));
    }
    let last = last_index(&mut cluster);
    cluster.run_for(ms(2_500));
    assert_eq!(last_index(&mut cluster), last, "nothing has expired");
    cluster.run_for(ms(3_000));
    let told = last_index(&mut cluster) - last;
    assert!((1..=2).contains(&told), "{told} entries");
    cluster.run_for(ms(20_000));
    assert_eq!(last_index(&mut cluster), last + told, "everything has expired");
    for node in 1..=3 {
        assert_eq!(cluster.core(node).journal().kv.len(0), 0, "node {node} has not freed its memory");
    }
}

#[test]
fn timed_entries_require_level_and_majority_of_clocks() {
    let mut old = cluster([0, 0, 0], 1);
    let answer = old.write(GROUP, &set(b"k", Expiry::After(1)));
    assert_eq!(answer.result, Err(Error::NeedsLevel { level: 2 }));

    let mut cluster = Cluster::elected(Setup { groups: 1, ..Setup::default() });
    let leader = cluster.leader(GROUP);
    cluster.clocks.insert(leader, 0);
    cluster.run_for(ms(200));
    let answer = cluster.write(GROUP, &set(b"k", Expiry::After(1)));
    assert!(matches!(answer.result, Err(Error::Busy { why: Busy::Clocks, .. })), "{answer:?}");
    cluster.clocks.insert(leader % 3 + 1, 0);
    // It waits a second for the third clock.
    cluster.run_for(ms(1_300));
    cluster.must_write(GROUP, &set(b"k", Expiry::After(1)));
}

#[test]
fn reads_of_expired_keys_succeed_while_log_is_full() {
    let mut setup = Setup { groups: 1, level: 2, ..Setup::default() };
    setup.settings.snapshots.group_log_bytes_max = 512 << 10;
    let mut cluster = Cluster::new(setup);
    cluster.clocks = (1..=3).map(|node| (node, 0)).collect();
    cluster.elect();
    cluster.run_for(ms(200));
    cluster.must_write(GROUP, &set(b"lock", Expiry::After(60_000)));
    let begun = cluster.now;
    // Make snapshots fail, so that the log reaches its limit.
    for node in 1..=3 {
        cluster.node(node).snapshots.set_capacity(0);
    }
    let is_full = |answer: &Answer| matches!(answer.result, Err(Error::Busy { why: Busy::GroupLog, .. }));
    while !is_full(&cluster.write(GROUP, &[7; 20_000])) {
        assert!(cluster.now < begun + ms(50_000).as_nanos() as u64, "the log does not fill up");
    }
    assert!(has(&mut cluster, b"lock"));
    cluster.run_for(ms(59_600).saturating_sub(Duration::from_nanos(cluster.now - begun)));
    // Stop before the next periodic expiry check.
    cluster.run_until(ms(1_000), |cluster| cluster.now >= begun + ms(60_010).as_nanos() as u64);
    assert!(!has(&mut cluster, b"lock"));
    assert!(is_full(&cluster.write(GROUP, &[7; 20_000])));
}
