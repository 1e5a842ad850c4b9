//! What a machine on disk gets while nothing fails.

use logdrive::api::{Busy, StateMachine};
use logdrive_shard::{Intent, LogIndex, MemberStep, MembershipChange, NodeId};
use logdrive_testkit::simulated::Simulated;
use logdrive_testkit::simulated::groups::split;

use super::*;

fn lazy(mut setup: Setup) -> Setup {
    setup.on_disk.as_mut().unwrap().sync_interval = ms(3_600_000);
    setup
}

#[test]
fn log_compacts_without_snapshot_and_restart_applies_only_the_rest() {
    let mut cluster = started(lazy(on_disk(1)));
    (0..20).for_each(|_| cluster.put(1, 1));
    let synced = cluster.snapshot(1, by_id(1));
    (0..3).for_each(|_| cluster.put(1, 1));
    assert_eq!(cluster.replica_status(1, 1).unwrap().snapshot.log_first, synced.next());
    assert_eq!(cluster.core(1).snapshot_counters().begun, 0);
    cluster.power_cycle();
    assert_eq!(cluster.replica_status(1, 1).unwrap().applied, synced);
    assert_eq!(cluster.count(1, 1), Ok(23));
    assert_eq!(cluster.core(1).counters().applied, 3);
}

#[test]
fn busy_core_puts_off_only_the_syncs_that_nothing_waits_for() {
    let mut setup = Setup { on_disk: Some(DiskSettings::default()), founders: 1, ..dynamic(1) };
    setup.on_disk.as_mut().unwrap().busy_sync_interval = ms(8_000);
    setup.settings.wal.budget_bytes = 1 << 30;
    let mut cluster = started(setup);
    let syncs_in = |cluster: &mut Cluster, seconds, bytes| {
        let before = cluster.store(1).syncs;
        for _ in 0..20 * seconds {
            assert!(cluster.write_at(1, 1, &vec![b'#'; bytes]).result.is_ok());
            cluster.run_for(ms(50));
        }
        cluster.store(1).syncs - before
    };
    assert!(syncs_in(&mut cluster, 4, 10) >= 3);
    syncs_in(&mut cluster, 1, 64_000);
    assert_eq!(syncs_in(&mut cluster, 8, 64_000), 1);
    let asked = cluster.now;
    cluster.snapshot(1, by_id(1));
    assert!(cluster.now < asked + 500 * MS);
    syncs_in(&mut cluster, 1, 64_000);
    cluster.run_for(ms(2_100));
    let applied = cluster.replica_status(1, 1).unwrap().applied;
    cluster.power_cycle();
    assert_eq!(cluster.replica_status(1, 1).unwrap().applied, applied, "a quiet core has synced");
}

#[test]
fn stores_that_put_syncs_off_catch_up_before_a_split_takes_keys_away() {
    let mut setup = lazy(on_disk(3));
    setup.on_disk.as_mut().unwrap().busy_sync_interval = ms(8_000);
    let mut cluster = started(setup);
    (0..10).for_each(|key| cluster.put(1, key));
    let leader = cluster.leading(1).unwrap();
    let written = cluster.replica_status(leader, 1).unwrap().applied;
    cluster.begin(leader, 1, split(10, 5));
    cluster.run_until(ms(5_000), |cluster| matches!(cluster.intent(leader, 1), Some(Intent::Split { .. })));
    assert!(cluster.replica_status(leader, 1).unwrap().snapshot.index > written);
    assert_eq!(cluster.settle_group(10), [1, 2, 3]);
}

#[test]
fn trailing_entries_of_idle_group_do_not_block_compaction() {
    let used_after_writes = |trailing_log_bytes| {
        let mut setup = Setup { groups: 2, ..on_disk(1) };
        setup.settings.snapshots.keep_trailing_entries = 10;
        setup.on_disk.as_mut().unwrap().trailing_log_bytes = trailing_log_bytes;
        let mut cluster = started(setup);
        (0..5).for_each(|_| cluster.put(2, 1));
        for _ in 0..200 {
            assert!(cluster.write_at(1, 1, &[b'#'; 8_000]).result.is_ok());
            cluster.run_for(ms(2));
        }
        cluster.run_for(ms(100));
        let used = cluster.core(1).wal().space().used_bytes;
        cluster.power_cycle();
        assert_eq!((cluster.count(2, 1), cluster.count(1, b'#')), (Ok(5), Ok(200)));
        used
    };
    let (kept, cut) = (used_after_writes(u64::MAX), used_after_writes(256 << 10));
    assert!(cut < kept / 2, "{cut} of {kept} bytes");
}

#[test]
fn dropping_old_trailing_entry_keeps_recent_ones() {
    let mut setup = Setup { groups: 2, ..on_disk(1) };
    setup.settings.snapshots.keep_trailing_entries = 1_000;
    setup.on_disk.as_mut().unwrap().trailing_log_bytes = 512 << 10;
    let mut cluster = started(setup);
    let mut has_cut = false;
    for round in 0..150 {
        for (group, bytes) in [(1, 8_000), (2, 2)] {
            assert!(cluster.write_at(1, group, &vec![b'#'; bytes]).result.is_ok());
        }
        cluster.run_for(ms(5));
        let status = cluster.core(1).group_status(Cluster::slot(2));
        let (first, last) = (status.snapshot.log_first.0, status.raft.last.0);
        assert!(last + 1 - first >= round.min(8), "{first}..={last} in round {round}");
        has_cut |= first > 1;
    }
    assert!(has_cut);
}

#[test]
fn the_entries_of_many_groups_share_one_unsynced_write() {
    let mut cluster = started(lazy(Setup { groups: 128, ..on_disk(1) }));
    cluster.workers(1).latency = 1;
    let before = cluster.store(1).clone();
    let tokens: Vec<_> = (1..=128).map(|group| cluster.begin_put(1, group, 1)).collect();
    assert!(tokens.into_iter().all(|token| cluster.wait(1, token).result.is_ok()));
    let after = cluster.store(1).clone();
    assert_eq!((after.writes, after.syncs), (before.writes + 1, before.syncs));
}

#[test]
fn job_refuses_and_counts_the_reads_beyond_its_limit_on_replies() {
    let mut cluster = started(on_disk(1));
    cluster.put(1, 1);
    cluster.workers(1).stalled.insert(1);
    let policy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: ms(0) };
    cluster.begin_count(1, 1, 1, policy);
    cluster.run_for(ms(10));
    // These wait for the next job.
    let (slot, request) = (logdrive_testkit::simulated::groups::by_id(1), b"#\x01padded");
    let read = |port, token| logdrive::core::Event::Read { port, token, slot, policy, request };
    let tokens = [(); 6].map(|()| cluster.ask(1, read));
    cluster.workers(1).stalled.clear();
    let results = tokens.map(|token| cluster.wait(1, token).result);
    let is_busy = |result: &Result<_, _>| matches!(result, Err(Error::Busy { why: Busy::GroupReads, .. }));
    assert!(results[..4].iter().all(Result::is_ok) && results[4..].iter().all(is_busy), "{results:?}");
    assert_eq!(cluster.core(1).status().busy, 2);
}

#[test]
fn a_stalled_group_fills_its_own_queue_and_delays_no_other() {
    for (entries_max, bytes_max) in [(10, u64::MAX), (u64::MAX, 10_000)] {
        let mut setup = Setup { groups: 2, ..on_disk(1) };
        let disk = setup.on_disk.as_mut().unwrap();
        (disk.queue_entries_max, disk.queue_bytes_max) = (entries_max, bytes_max);
        setup.settings.group_reads_max = 1;
        let mut cluster = started(setup);
        cluster.workers(1).stalled.insert(1);
        let mut tokens = Vec::new();
        for _ in 0..15 {
            tokens.push(cluster.propose(1, 1, &[b'#'; 1_000]));
            let began = cluster.now;
            cluster.put(2, 1);
            assert!(cluster.now - began < 2 * MS);
        }
        cluster.begin_count(1, 1, 1, ReadPolicy::Local { min_index: LogIndex(0), max_wait: ms(0) });
        assert!(matches!(cluster.local_count(1, 1, 1), Err(Error::Busy { why: Busy::GroupReads, .. })));
        cluster.workers(1).stalled.clear();
        let results: Vec<_> = tokens.into_iter().map(|token| cluster.wait(1, token).result).collect();
        assert!(results[..10].iter().all(Result::is_ok), "{results:?}");
        assert!(
            results[10..]
                .iter()
                .all(|result| matches!(result, Err(Error::Busy { why: Busy::ApplyQueue, .. }))),
            "{results:?}"
        );
        cluster.put(1, b'#');
        assert_eq!(cluster.count(1, b'#'), Ok(11));
    }
}

#[test]
fn follower_with_stalled_store_stops_at_quota_then_gets_snapshot() {
    let mut cluster = started(with_short_logs(3));
    let mut client = Client::new(&mut cluster, 1);
    cluster.run_for(ms(50));
    cluster.workers(3).stalled.insert(1);
    client.write(&mut cluster, 0..30);
    assert!(cluster.replica_status(3, 1).unwrap().raft.last < LogIndex(15));
    cluster.run_until(ms(20_000), |cluster| cluster.core(3).snapshot_counters().installed > 0);
    cluster.workers(3).stalled.clear();
    assert!(matches!(cluster.local_count(3, 1, 5), Err(Error::Busy { why: Busy::ApplyQueue, .. })));
    cluster.run_for(ms(100));
    assert_eq!(cluster.local_count(3, 1, 5), Ok(1));
    cluster.converge(1);
}

#[test]
fn a_linearizable_read_waits_for_a_slow_store() {
    let mut cluster = started(on_disk(3));
    cluster.workers(3).latency = 30 * MS;
    for count in 1..=10 {
        cluster.put(1, 1);
        let token = cluster.begin_count(3, 1, 1, ReadPolicy::Follower);
        assert_eq!(number(&cluster.wait(3, token).reply), count);
    }
}

#[test]
fn member_gets_entries_within_quota_or_a_temporary_snapshot() {
    for (setup, snapshots) in [(on_disk(3), 0), (with_short_logs(3), 1)] {
        let (mut cluster, _) = with_member_behind(setup);
        cluster.start(3);
        cluster.converge(1);
        assert_eq!([1, 2, 3].map(|node| cluster.core(node).snapshot_counters().begun), [0, snapshots, 0]);
        assert_eq!(cluster.core(3).journal().state_bytes(0), 9 * 1500);
        cluster.run_until(ms(20_000), |cluster| {
            cluster.nodes.iter().all(|node| node.snapshots.list().is_empty())
        });
        cluster.power_loss(3);
        cluster.start_alone(3);
        assert_eq!(cluster.local_count(3, 1, 7), Ok(1));
    }
}

#[test]
fn transfer_resumes_after_crash_under_writes() {
    let mut setup = with_short_logs(3);
    setup.settings.snapshots.transfer_window_bytes = 8 << 10;
    let (mut cluster, mut client) = with_member_behind(setup);
    client.write(&mut cluster, 0..200);
    cluster.set_delay(2, 3, ms(10));
    cluster.start(3);
    while cluster.core(2).transfer_counters().bytes_sent < 150_000 {
        client.write(&mut cluster, [1]);
        cluster.run_for(ms(5));
    }
    cluster.kill(3);
    client.write(&mut cluster, 0..20);
    cluster.start(3);
    cluster.converge(1);
    assert!(cluster.core(2).transfer_counters().resumed > 0);
    assert_eq!(cluster.core(2).snapshot_counters().begun, 1);
}

#[test]
fn a_large_session_table_is_stored_as_changes_and_survives_a_restart() {
    let mut cluster = started(on_disk(1));
    let mut clients: Vec<_> = (0..100).map(|_| Client::new(&mut cluster, 1)).collect();
    let before = cluster.store(1).written_bytes;
    (0..).zip(&mut clients).for_each(|(key, client)| client.write(&mut cluster, [key]));
    assert!(cluster.store(1).written_bytes - before < 100 * 400, "the table alone has 4,000 bytes");
    let digest = cluster.stored_digest(1, 1).unwrap().digest;
    cluster.run_for(ms(50));
    cluster.power_cycle();
    assert_eq!(cluster.stored_digest(1, 1).unwrap().digest, digest);
    assert_eq!(cluster.replica_status(1, 1).unwrap().sessions, 100);
    (0..).zip(&clients).for_each(|(key, client)| client.repeat(&mut cluster, key));
}

#[test]
fn expiry_is_committed_before_reads_see_it_and_without_reads() {
    let mut cluster = started(on_disk(1));
    cluster.clocks.insert(1, 0);
    cluster.put(1, 1);
    let is_held = |cluster: &mut Cluster| {
        let (slot, policy) = (by_id(1), ReadPolicy::Linearizable);
        let answer = cluster.call(1, |port, token| Event::Read { port, token, slot, policy, request: b"T" });
        (answer.result.unwrap(), answer.reply == [1])
    };
    let index = cluster.must_write(1, b"T........\x0a");
    assert_eq!(is_held(&mut cluster), (index, true));
    cluster.run_for(ms(50));
    cluster.power_cycle();
    cluster.run_until(ms(100), |cluster| cluster.core(1).journal().next_end(None).is_some());
    cluster.run_until(ms(2_000), |cluster| cluster.core(1).journal().next_end(None).is_none());
    // The next scan is a second away.
    let index = cluster.must_write(1, b"T........\x01");
    cluster.run_for(ms(200));
    assert_eq!(cluster.replica_status(1, 1).unwrap().applied, index);
    assert_eq!(is_held(&mut cluster), (index.next(), false));
}

#[test]
fn read_of_expired_key_is_not_overtaken_in_its_job_or_the_next() {
    let mut cluster = started(on_disk(1));
    cluster.clocks.insert(1, 0);
    cluster.put(1, 1);
    // After the scan that this causes, the next is a second away.
    cluster.must_write(1, b"T........\x01");
    cluster.run_for(ms(200));
    let index = cluster.must_write(1, b"T........\x01");
    cluster.run_for(ms(200));
    let (slot, policy) = (by_id(1), ReadPolicy::Linearizable);
    cluster.workers(1).stalled.insert(1);
    let earlier = cluster.begin_count(1, 1, 1, policy);
    let expired = cluster.ask(1, |port, token| Event::Read { port, token, slot, policy, request: b"T" });
    let in_same_job = cluster.begin_count(1, 1, 1, policy);
    cluster.run_for(ms(5));
    let in_next_job = cluster.begin_count(1, 1, 1, policy);
    cluster.run_for(ms(5));
    cluster.workers(1).stalled.clear();
    let tokens = [earlier, expired, in_same_job, in_next_job];
    assert_eq!(tokens.map(|token| cluster.wait(1, token).result.unwrap().0 - index.0), [0, 1, 1, 1]);
}

#[test]
fn a_split_happens_inside_the_store_and_a_removal_leaves_nothing() {
    let mut cluster = started(on_disk(3));
    let mut client = Client::new(&mut cluster, 1);
    client.write(&mut cluster, 0..10);
    cluster.insist_on(1, split(10, 5));
    client.repeat(&mut cluster, 9);
    client.verify(&mut cluster);
    [1, 10].into_iter().for_each(|group| cluster.converge(group));
    assert_eq!(cluster.operate(2, 1, split(11, 7)), Err(Error::BadSplit));
    for node in 1..=3 {
        assert_eq!(cluster.core(node).snapshot_counters().installed, 0);
        assert_eq!(
            cluster.node(node).store.scan(&[&data_prefix(1)[..], b"#"].concat()).len(),
            5,
            "the rest is tidied away"
        );
    }
    cluster.insist_on(10, GroupOperation::Remove);
    assert_eq!(cluster.settle_group(10), [0_u32; 0]);
    assert!((1..=3).all(|node| !cluster.has_stored(node, 10)));
}

#[test]
fn a_new_member_restarts_before_it_has_applied_a_configuration() {
    let mut cluster = started(lazy(on_disk(4)));
    cluster.put(1, 1);
    cluster.workers(4).latency = 20 * MS;
    cluster.must_change(1, &MembershipChange::of(&[MemberStep::AddLearner(NodeId(4))]));
    cluster.run_until(ms(5_000), |cluster| cluster.has_stored(4, 1));
    cluster.restart(4);
    cluster.converge(1);
}

#[test]
fn a_small_log_takes_many_times_its_size_while_a_member_is_away() {
    let mut setup = Setup { groups: 24, ..on_disk(3) };
    setup.settings.snapshots = Default::default();
    setup.settings.wal.budget_bytes = 4 << 20;
    let mut cluster = started(lazy(setup));
    cluster.kill(3);
    for group in (1..=24).cycle().take(24 * 40) {
        cluster.insist(group, |cluster, node| cluster.propose(node, group, &[b'#'; 12_000])).result.unwrap();
    }
    assert_eq!([1, 2].map(|node| cluster.core(node).snapshot_counters().begun), [0, 0]);
    cluster.start(3);
    cluster.power_cycle();
    for group in 1..=24 {
        cluster.converge(group);
        assert_eq!(cluster.local_count(3, group, b'#'), Ok(40));
    }
}

#[test]
fn a_member_that_is_loading_declines_leadership_and_newer_snapshots() {
    let (mut cluster, mut client) = with_member_behind(with_short_logs(3));
    cluster.start(3);
    cluster.workers(3).stalled.insert(1);
    cluster.run_for(ms(3_000));
    assert_eq!(cluster.core(3).snapshot_counters().installed, 1);
    assert!(cluster.transfer_at(2, 1, 3).result.is_err());
    for _ in 0..3 {
        client.write(&mut cluster, 0..20);
        cluster.run_for(ms(6_000));
    }
    assert_eq!(cluster.core(2).snapshot_counters().begun, 2);
    assert_eq!(cluster.core(3).snapshot_counters().installed, 1);
    cluster.workers(3).stalled.clear();
    cluster.converge(1);
}

#[test]
fn job_whose_commit_is_due_shares_no_batch() {
    let writes = |commits_early| {
        let mut cluster = started(lazy(Setup { groups: 8, ..on_disk(1) }));
        cluster.run_for(ms(100));
        cluster.store(1).commits_early = commits_early;
        let before = cluster.store(1).writes;
        let tokens: Vec<_> = (1..=8).map(|group| cluster.begin_put(1, group, 1)).collect();
        tokens.into_iter().for_each(|token| assert!(cluster.wait(1, token).result.is_ok()));
        cluster.store(1).writes - before
    };
    assert!(writes(false) < 8);
    assert_eq!(writes(true), 8);
}
