//! Three cores elect, commit, apply, answer, read, restart, catch up.

use logdrive::api::{Error, ReadPolicy};
use logdrive_shard::{LogIndex, NodeId};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms, payload};

#[test]
fn three_cores_elect_commit_apply_and_answer() {
    let mut cluster = Cluster::elected(Setup::default());
    let mut tokens = Vec::new();
    for n in 0..640 {
        let group = n % 64 + 1;
        let leader = cluster.leader(group);
        tokens.push((leader, cluster.propose(leader, group, &payload(n)), n));
    }
    cluster.run_for(ms(100));
    for (leader, token, n) in tokens {
        let answer = cluster.answer(leader, token).expect("answered");
        assert!(answer.result.is_ok(), "{:?}", answer.result);
        assert_eq!(answer.reply, payload(n));
    }
    cluster.settle();
}

#[test]
fn proposals_are_pipelined_in_one_round_trip() {
    let mut cluster = Cluster::elected(Setup { groups: 1, ..Setup::default() });
    let leader = cluster.leader(1);
    cluster.set_delays_between(leader, &[1, 2, 3], ms(10));
    // One proposal per millisecond, each in its own turn, without waiting for answers.
    let mut tokens = Vec::new();
    for n in 0..40 {
        tokens.push(cluster.propose(leader, 1, &payload(n)));
        cluster.run_for(ms(1));
    }
    cluster.run_for(ms(25));
    for token in tokens {
        assert!(cluster.answer(leader, token).expect("within 25 ms of the last").result.is_ok());
    }
}

#[test]
fn restarted_node_replays_log_and_catches_up() {
    let mut cluster = Cluster::elected(Setup::default());
    for n in 0..256 {
        let group = n % 64 + 1;
        let leader = cluster.leader(group);
        cluster.propose(leader, group, &payload(n));
        if n % 64 == 63 {
            cluster.settle();
        }
    }
    cluster.kill(2);
    cluster.elect();
    for n in 256..384 {
        let group = n % 64 + 1;
        let leader = cluster.leader(group);
        cluster.propose(leader, group, &payload(n));
    }
    cluster.settle();
    cluster.start_alone(2);
    let replayed: usize = cluster.core(2).journal().entries.iter().map(Vec::len).sum();
    assert!((192..=256).contains(&replayed), "nearly all was known committed before: {replayed}");
    for other in [1, 3] {
        cluster.connect(2, other);
    }
    cluster.elect_and_settle();
    let applied: usize = cluster.core(2).journal().entries.iter().map(Vec::len).sum();
    assert_eq!(applied, 384);
}

#[test]
fn cluster_wide_power_loss_keeps_acknowledged_writes() {
    let mut cluster = Cluster::elected(Setup { groups: 16, ..Setup::default() });
    let mut sent = Vec::new();
    for n in 0..400 {
        let group = n % 16 + 1;
        let leader = cluster.leader(group);
        sent.push((group, leader, cluster.propose(leader, group, &payload(n)), payload(n)));
        if n % 16 == 15 {
            cluster.run_for(ms(0) + std::time::Duration::from_micros(150));
        }
    }
    cluster.power_cycle();
    cluster.elect_and_settle();
    let mut acknowledged = 0;
    for (group, leader, token, payload) in sent {
        if cluster.answer(leader, token).is_some_and(|answer| answer.result.is_ok()) {
            acknowledged += 1;
            let entries = &cluster.core(1).journal().entries[group as usize - 1];
            assert_eq!(entries.iter().filter(|entry| entry.1 == payload).count(), 1);
        }
    }
    assert!(acknowledged > 100, "{acknowledged}");
}

#[test]
fn a_follower_catches_up_from_cold_log_reads() {
    let mut setup = Setup { groups: 4, ..Setup::default() };
    // Far less than what is written: catching up needs the log.
    setup.settings.cache_bytes_max = 1;
    let mut cluster = Cluster::elected(setup);
    cluster.kill(3);
    cluster.elect();
    for n in 0..2000_u64 {
        let group = n % 4 + 1;
        let leader = cluster.leader(group);
        let mut bytes = payload(n);
        bytes.resize(1000, 7);
        cluster.propose(leader, group, &bytes);
        if n % 100 == 99 {
            cluster.settle();
        }
    }
    let (evicted, _) = cluster.core(1).cache_evictions_and_read_errors();
    assert!(evicted > 0, "the cache kept its bound");
    assert!(cluster.core(1).status().cache_bytes <= 256 << 10);
    cluster.start(3);
    cluster.elect_and_settle();
    assert_eq!(cluster.core(3).journal().entries.iter().map(Vec::len).sum::<usize>(), 2000);
    let cold: u64 = [1, 2].map(|node| cluster.core(node).counters().cold_entries).iter().sum();
    assert!(cold >= 1000, "{cold} entries came from the log");
}

#[test]
fn entries_evicted_before_apply_are_read_from_log() {
    let mut setup = Setup { groups: 2, ..Setup::default() };
    setup.settings.cache_bytes_max = 1;
    let mut cluster = Cluster::elected(setup);
    let leader = cluster.leader(1);
    // 1 MB in one turn, through a cache of 256 KiB.
    let tokens: Vec<u64> = (0..100).map(|n| cluster.propose(leader, 1, &vec![n; 10_000])).collect();
    cluster.all_succeed(leader, tokens);
    cluster.settle();
    assert!(cluster.core(leader).counters().cold_entries > 0);
}

#[test]
fn a_linearizable_read_sees_every_write_acknowledged_before_it() {
    let mut cluster = Cluster::elected(Setup { groups: 4, ..Setup::default() });
    for n in 0..50_u64 {
        let group = n % 4 + 1;
        cluster.must_write(group, &payload(n));
        let leader = cluster.leader(group);
        let policy = if n % 2 == 0 { ReadPolicy::Linearizable } else { ReadPolicy::LeaderLease };
        let answer = cluster.read_at(leader, group, policy);
        assert!(answer.result.is_ok());
        assert_eq!(answer.reply[8..], payload(n));
        let follower = leader % 3 + 1;
        let refused = cluster.read(follower, group, policy);
        let leader = NodeId(leader);
        assert_eq!(cluster.wait(follower, refused).result, Err(Error::NotLeader { leader }));
    }
}

#[test]
fn many_reads_share_one_round() {
    let mut cluster = Cluster::settled(Setup { groups: 1, ..Setup::default() });
    let leader = cluster.leader(1);
    let frames = cluster.core(leader).counters().frames_out;
    let reads: Vec<u64> = (0..1000).map(|_| cluster.read(leader, 1, ReadPolicy::Linearizable)).collect();
    cluster.run_for(ms(5));
    for read in reads {
        assert!(cluster.answer(leader, read).expect("answered").result.is_ok());
    }
    assert!(cluster.core(leader).counters().frames_out - frames <= 6);
}

#[test]
fn local_read_honours_min_index() {
    let mut cluster = Cluster::elected(Setup { groups: 1, ..Setup::default() });
    let written = cluster.write(1, b"x").result.expect("written");
    let follower = cluster.leader(1) % 3 + 1;
    let Err(Error::CommitLagging { have, want }) =
        cluster.read_at(follower, 1, ReadPolicy::Local { min_index: written.next(), max_wait: ms(0) }).result
    else {
        panic!("nothing beyond the last entry can be applied")
    };
    assert!(have <= written && want == written.next());
    cluster.settle();
    let answer = cluster.read_at(follower, 1, ReadPolicy::Local { min_index: written, max_wait: ms(0) });
    assert_eq!(answer.result, Ok(written));
    assert_eq!(answer.reply[8..], *b"x");
}

#[test]
fn unknown_group_and_oversized_payload_are_refused() {
    let mut setup = Setup { groups: 1, ..Setup::default() };
    setup.settings.payload_bytes_max = 100;
    let mut cluster = Cluster::elected(setup);
    assert_eq!(cluster.write_at(1, 99, b"x").result, Err(Error::NoSuchGroup));
    assert_eq!(cluster.read_at(1, 99, ReadPolicy::Linearizable).result, Err(Error::NoSuchGroup));
    let leader = cluster.leader(1);
    let token = cluster.propose(leader, 1, &[0; 101]);
    let error = Error::PayloadTooLarge { bytes: 101, limit: 100 };
    assert_eq!(cluster.wait(leader, token).result, Err(error));
    assert!(cluster.write_at(leader, 1, &[0; 100]).result.is_ok());
    assert!(cluster.write_at(leader, 1, &[]).result.is_ok(), "an empty payload is a payload");
    cluster.settle();
    assert_eq!(cluster.core(leader).journal().entries[0].len(), 2);
}

#[test]
fn single_voter_works_without_peers() {
    let mut cluster = Cluster::elected(Setup { nodes: 1, groups: 3, ..Setup::default() });
    assert_eq!(cluster.write_at(1, 2, b"alone").result, Ok(LogIndex(2)));
    assert_eq!(cluster.read_at(1, 2, ReadPolicy::Linearizable).result, Ok(LogIndex(2)));
}
