//! Stores that get past a full disk or damage without a restart.

use logdrive::api::{Busy, DiskFault};
use logdrive::node::LEVEL_WITH_LIMITS;

use super::*;

fn has_fault(cluster: &mut Cluster, node: u32, group: u64) -> Option<DiskFault> {
    let slot = cluster.core(node).resolve(by_id(group))?;
    cluster.core(node).apply_failure(slot)?.disk_fault()
}

fn scrubbed(mut setup: Setup) -> Setup {
    setup.level = LEVEL_WITH_LIMITS;
    setup.on_disk.as_mut().unwrap().scrub_interval = ms(500);
    setup
}

#[test]
fn full_store_resumes_and_reapplies_entries_lost_in_recovery() {
    for survivors in 0..4 {
        let mut setup = Setup { groups: 2, ..on_disk(1) };
        setup.on_disk.as_mut().unwrap().sync_interval = ms(5_000);
        let mut cluster = started(setup);
        let mut clients = [1, 2].map(|group| Client::new(&mut cluster, group));
        cluster.run_for(ms(if survivors == 0 { 0 } else { 6_000 }));
        (0..3).for_each(|key| clients.iter_mut().for_each(|client| client.write(&mut cluster, [key])));
        let mut store = cluster.store(1);
        (store.is_full, store.can_recover, store.survivors) = (true, true, survivors);
        drop(store);
        // Group 2 meets no failure, but loses commits too.
        cluster.begin_put(1, 1, 99);
        cluster.run_for(ms(2_000));
        assert_eq!([1, 2].map(|group| has_fault(&mut cluster, 1, group)), [Some(DiskFault::Full), None]);
        cluster.store(1).is_full = false;
        cluster.run_for(ms(12_000));
        assert_eq!(cluster.store(1).recoveries, 1);
        for _ in 0..2 {
            assert_eq!(cluster.count(1, 99), Ok(1));
            for client in &mut clients {
                client.verify(&mut cluster);
                client.repeat(&mut cluster, 2);
                client.write(&mut cluster, 0..3);
            }
            cluster.store(1).survivors = 0;
            cluster.power_cycle();
        }
    }
}

#[test]
fn snapshot_request_ends_if_a_recovery_has_lost_entries_that_cannot_be_applied() {
    for stops_first in [false, true] {
        let mut setup = Setup { groups: 2, ..on_disk(1) };
        setup.on_disk.as_mut().unwrap().sync_interval = ms(5_000);
        let mut cluster = started(setup);
        cluster.run_for(ms(6_000));
        [1, 2].into_iter().for_each(|key| cluster.put(2, key));
        cluster.store(1).failures.insert(b"#\x02".to_vec(), u32::MAX);
        if stops_first {
            cluster.begin_put(1, 2, 2);
            cluster.run_for(ms(50));
        }
        let mut store = cluster.store(1);
        (store.is_full, store.can_recover) = (true, true);
        drop(store);
        cluster.begin_put(1, 1, 99);
        cluster.run_for(ms(1_000));
        cluster.store(1).is_full = false;
        cluster.run_for(ms(1_000));
        assert_eq!(cluster.store(1).recoveries, 1);
        let answer = cluster.call(1, |port, token| Event::Snapshot { port, token, slot: by_id(2) });
        assert_eq!(answer.result, Err(Error::SnapshotFailed), "{stops_first}");
    }
}

#[test]
fn stopped_leader_hands_over_to_a_follower_that_resumes_later() {
    // At the lower level, the follower does not say that it has resumed.
    for (level, patience) in [(LEVEL_WITH_LIMITS - 1, ms(7_000)), (LEVEL_WITH_LIMITS, ms(1_500))] {
        let mut cluster = started(Setup { level, ..on_disk(3) });
        for node in 1..=3 {
            let mut store = cluster.store(node);
            (store.is_full, store.can_recover) = (true, true);
        }
        let leader = cluster.find_leader(1).unwrap();
        cluster.begin_put(leader, 1, 99);
        cluster.run_for(ms(8_500));
        assert!((1..=3).all(|node| has_fault(&mut cluster, node, 1).is_some()));
        let follower = cluster.find_leader(1).unwrap() % 3 + 1;
        cluster.store(follower).is_full = false;
        cluster.run_until(patience, |cluster| cluster.find_leader(1) == Some(follower));
    }
}

/// Node 2 leads two groups. Node 3 is down, and will need a snapshot of the first.
fn with_member_behind_in_one_of_two_groups() -> Cluster {
    let mut setup = Setup { groups: 2, ..with_short_logs(3) };
    setup.settings.balance_leaders = false;
    let (mut cluster, _) = with_member_behind(setup);
    [1, 2].into_iter().for_each(|group| cluster.make_leader(2, group));
    cluster
}

#[test]
fn stopped_leader_hands_over_to_a_follower_that_awaits_a_snapshot_of_another_group() {
    let mut cluster = with_member_behind_in_one_of_two_groups();
    cluster.store(2).failures.insert(b"snapshot".to_vec(), u32::MAX);
    cluster.store(2).failures_are_full_disks = true;
    cluster.start(3);
    cluster.run_for(ms(2_000));
    [1, 2].into_iter().for_each(|node| cluster.store(node).is_full = true);
    cluster.begin_put(2, 2, 99);
    cluster.run_until(ms(2_000), |cluster| cluster.find_leader(2) == Some(3));
    assert_eq!((cluster.count(2, 99), cluster.core(3).snapshot_counters().installed), (Ok(1), 0));
}

fn with_member_that_refuses_its_snapshot() -> Cluster {
    let mut cluster = with_member_behind_in_one_of_two_groups();
    cluster.start_alone(3);
    cluster.node(3).snapshots.set_capacity(0);
    cluster.connect_to_all(3);
    cluster
}

/// As at the floor, where syncs still succeed.
fn stop_second_group(cluster: &mut Cluster) {
    let mut store = cluster.store(2);
    store.failures.extend([&b"#k"[..], b"recover"].map(|call| (call.to_vec(), u32::MAX)));
    (store.failures_are_full_disks, store.can_recover) = (true, true);
    drop(store);
    cluster.begin_put(2, 2, b'k');
}

#[test]
fn file_that_a_member_refuses_gives_way_to_a_group_that_waits_for_room() {
    let mut cluster = with_member_that_refuses_its_snapshot();
    cluster.run_for(ms(20_000));
    assert_eq!(cluster.core(2).snapshot_counters().written, 1, "the same file is offered again");
    assert!(cluster.core(2).status().snapshot_bytes > 0);

    stop_second_group(&mut cluster);
    cluster.run_until(ms(5_000), |cluster| cluster.core(2).status().snapshot_bytes == 0);
    assert_eq!((has_fault(&mut cluster, 2, 2), cluster.find_leader(1)), (Some(DiskFault::Full), Some(2)));
    cluster.run_for(ms(50_000));
    assert_eq!(cluster.core(2).snapshot_counters().written, 3, "it is written again every 30 seconds");

    cluster.store(2).failures.clear();
    cluster.node(3).snapshots.set_capacity(u64::MAX);
    cluster.run_until(ms(10_000), |cluster| cluster.core(3).snapshot_counters().installed == 1);
    [1, 2].into_iter().for_each(|group| cluster.converge(group));
}

#[test]
fn old_file_that_cannot_be_renewed_gives_way_to_a_group_that_waits_for_room() {
    let mut cluster = with_member_that_refuses_its_snapshot();
    cluster.run_for(ms(2_000));
    cluster.store(2).failures.insert(b"snapshot".to_vec(), u32::MAX);
    cluster.store(2).failures_are_full_disks = true;
    (0..20).for_each(|_| _ = cluster.must_write(1, &[&b"#k"[..], &[0; 300]].concat()));
    // The refusal does not count in a later term.
    [1, 2].into_iter().for_each(|node| cluster.make_leader(node, 1));
    cluster.run_for(ms(20_000));
    assert!(cluster.core(2).status().snapshot_bytes > 0);

    stop_second_group(&mut cluster);
    cluster.run_until(ms(5_000), |cluster| cluster.core(2).status().snapshot_bytes == 0);
    assert_eq!((cluster.core(2).snapshot_counters().written, cluster.find_leader(1)), (1, Some(2)));
}

#[test]
fn stopped_followers_that_store_no_more_entries_let_a_new_leader_serve_reads() {
    let mut cluster = started(with_short_logs(3));
    [1, 3].into_iter().for_each(|node| cluster.store(node).is_full = true);
    for _ in 0..20 {
        cluster.propose(2, 1, &[&b"#k"[..], &[0; 300]].concat());
        cluster.run_for(ms(20));
    }
    let left = cluster.raft(2, 1);
    assert!(left.commit < left.last, "{left:?}");
    // Only node 2 can win the election.
    cluster.disconnect(1, 3);
    cluster.restart(2);
    assert!(cluster.count(1, b'k').is_ok());
    let commit = cluster.raft(2, 1).commit;
    assert!(commit > left.last);
    cluster.begin_put(2, 1, 99);
    cluster.run_for(ms(1_000));
    assert_eq!(cluster.raft(2, 1).commit, commit, "they take nothing else");
}

#[test]
fn failed_sync_triggers_recovery_instead_of_retry() {
    let mut cluster = started(on_disk(1));
    let mut client = Client::new(&mut cluster, 1);
    cluster.run_for(ms(50));
    cluster.store(1).failures.insert(b"sync".to_vec(), 1);
    let syncs = cluster.store(1).syncs;
    client.write(&mut cluster, [1]);
    cluster.run_for(ms(2_000));
    assert_eq!(has_fault(&mut cluster, 1, 1), Some(DiskFault::WriteFailed));
    assert_eq!(cluster.store(1).syncs, syncs);
    cluster.store(1).can_recover = true;
    client.write(&mut cluster, [1]);
    cluster.run_for(ms(50));
    assert!(cluster.store(1).syncs > syncs);
    cluster.power_cycle();
    client.verify(&mut cluster);
}

#[test]
fn snapshot_on_full_disk_does_not_stop_group() {
    let (mut cluster, _) = with_member_behind(with_short_logs(3));
    cluster.store(2).failures.insert(b"snapshot".to_vec(), 1);
    cluster.store(2).failures_are_full_disks = true;
    cluster.start(3);
    cluster.run_until(ms(20_000), |cluster| cluster.core(3).snapshot_counters().installed == 1);
    assert_eq!((cluster.core(2).snapshot_counters().failed, cluster.failure(2, 1)), (1, None));
    cluster.converge(1);
}

#[test]
fn group_that_waits_for_room_gives_up_the_file_that_it_has_sent() {
    let (mut cluster, _) = with_member_behind(with_short_logs(3));
    cluster.start(3);
    cluster.run_until(ms(5_000), |cluster| cluster.core(2).snapshot_counters().written == 1);
    cluster.store(2).is_full = true;
    cluster.begin_put(2, 1, 99);
    cluster.run_until(ms(5_000), |cluster| cluster.core(2).status().snapshot_bytes == 0);
    assert_eq!(has_fault(&mut cluster, 2, 1), Some(DiskFault::Full));
    (cluster.store(2).is_full, cluster.store(2).can_recover) = (false, true);
    cluster.run_for(ms(1_000));
    cluster.converge(1);
}

#[test]
fn log_that_a_full_store_holds_is_not_blamed_on_a_panic() {
    let mut setup = Setup { groups: 1, ..on_disk(3) };
    setup.settings.wal.budget_bytes = 4 << 20;
    let mut cluster = started(setup);
    cluster.store(3).is_full = true;
    let said = (0..400).find_map(|_| {
        cluster.insist(1, |cluster, node| cluster.propose(node, 1, &[b'#'; 12_000])).result.unwrap();
        cluster.core(3).health().log_held_by
    });
    assert!(said.as_ref().is_some_and(|said| said.contains("and its store has failed")), "{said:?}");
}

#[test]
fn load_on_full_disk_is_retried_from_file() {
    let (mut cluster, _) = with_member_behind(with_short_logs(3));
    cluster.start_alone(3);
    cluster.store(3).is_full = true;
    cluster.store(3).can_recover = true;
    [1, 2].into_iter().for_each(|other| cluster.connect(3, other));
    cluster.run_for(ms(5_000));
    assert!(cluster.failure(3, 1).unwrap().contains("cannot load the snapshot"));
    cluster.store(3).is_full = false;
    cluster.run_for(ms(1_000));
    cluster.converge(1);
    assert_eq!(cluster.core(3).snapshot_counters().installed, 1);
}

/// A store may have room for a load, and yet too little to recover.
#[test]
fn load_is_retried_although_the_store_does_not_recover() {
    let (mut cluster, _) = with_member_behind(with_short_logs(3));
    cluster.store(3).failures_are_full_disks = true;
    cluster.store(3).failures.insert(b"load".to_vec(), 1);
    cluster.start(3);
    cluster.run_until(ms(5_000), |cluster| has_fault(cluster, 3, 1) == Some(DiskFault::Full));
    cluster.run_for(ms(11_000));
    assert_eq!((has_fault(&mut cluster, 3, 1), cluster.store(3).recoveries), (None, 0));
    assert_eq!(cluster.local_count(3, 1, 1), Ok(2));
}

/// The log of a refilled group may be whole, so the group could go back to its start.
#[test]
fn read_between_two_attempts_to_load_applies_nothing_twice() {
    let mut setup = scrubbed(on_disk(3));
    setup.settings.snapshots.keep_trailing_entries = 1_000;
    let mut cluster = started(setup);
    let mut client = Client::new(&mut cluster, 1);
    client.write(&mut cluster, 0..5);
    cluster.store(3).can_recover = true;
    cluster.store(3).failures_are_full_disks = true;
    cluster.store(3).failures.insert(b"load".to_vec(), u32::MAX);
    cluster.store(3).damaged.insert(1);
    cluster.run_until(ms(9_000), |cluster| cluster.store(3).recoveries > 0);
    cluster.store(3).can_recover = false;
    cluster.run_for(ms(200));
    assert_eq!(has_fault(&mut cluster, 3, 1), Some(DiskFault::Full));
    assert!(matches!(cluster.local_count(3, 1, 1), Err(Error::Busy { .. })));
    cluster.store(3).failures.clear();
    cluster.store(3).can_recover = true;
    cluster.run_for(ms(2_000));
    client.write(&mut cluster, 0..5);
    cluster.run_for(ms(500));
    assert_eq!(cluster.local_count(3, 1, 1), Ok(2));
    assert_eq!(cluster.core(3).snapshot_counters().installed, 1, "no second refill has mended it");
}

#[test]
fn read_after_a_load_that_has_failed_for_good_finds_no_empty_state() {
    let mut setup = scrubbed(on_disk(3));
    setup.settings.snapshots.keep_trailing_entries = 1_000;
    let mut cluster = started(setup);
    Client::new(&mut cluster, 1).write(&mut cluster, 0..5);
    cluster.store(3).can_recover = true;
    cluster.store(3).failures_are_full_disks = true;
    cluster.store(3).failures.insert(b"load".to_vec(), u32::MAX);
    cluster.store(3).damaged.insert(1);
    cluster.run_until(ms(9_000), |cluster| cluster.store(3).recoveries > 0);
    cluster.store(3).failures_are_full_disks = false;
    cluster.run_for(ms(2_000));
    assert!(cluster.failure(3, 1).is_some() && has_fault(&mut cluster, 3, 1).is_none());
    for _ in 0..2 {
        assert_eq!(cluster.local_count(3, 1, 1), Err(Error::QueryFailed));
    }
}

#[test]
fn damaged_leader_hands_over_and_is_refilled_even_when_idle() {
    for (trailing, is_writing) in [(0, false), (0, true), (1_000, false), (1_000, true)] {
        // Below that level, it takes a leader that has cut its log.
        let mut setup =
            if trailing == 0 { on_disk(3) } else { Setup { level: LEVEL_WITH_LIMITS, ..on_disk(3) } };
        setup.settings.snapshots.keep_trailing_entries = trailing;
        let mut cluster = started(setup);
        let mut client = Client::new(&mut cluster, 1);
        client.write(&mut cluster, 0..5);
        cluster.store(2).damaged.insert(1);
        client.verify(&mut cluster);
        assert_ne!(cluster.leading(1), Some(2));
        for step in 0..2_000_u32 {
            if cluster.store(2).damaged.is_empty() {
                break;
            }
            assert!(cluster.has_stored(2, 1), "the damaged data goes only for its replacement");
            if is_writing {
                client.write(&mut cluster, [(step % 5) as u8])
            } else {
                cluster.run_for(ms(10))
            }
            cluster.run_for(ms(1));
        }
        cluster.converge(1);
        assert_eq!((cluster.core(2).snapshot_counters().installed, cluster.core(2).status().damaged), (1, 0));
        cluster.power_cycle();
        client.verify(&mut cluster);
    }
}

#[test]
fn the_scrub_finds_two_damaged_replicas_and_the_third_refills_them() {
    let mut cluster = started(scrubbed(on_disk(3)));
    let mut client = Client::new(&mut cluster, 1);
    client.write(&mut cluster, 0..5);
    cluster.run_for(ms(50));
    cluster.kill(1);
    [2, 3].into_iter().for_each(|node| _ = cluster.store(node).damaged.insert(1));
    // Neither has a good copy, however long they wait.
    cluster.run_for(ms(60_000));
    for node in [2, 3] {
        assert_eq!(cluster.core(node).health().store_damaged_groups, [1]);
        assert!(cluster.has_stored(node, 1) && cluster.core(node).status().damaged == 1);
    }
    client.write(&mut cluster, 0..2);
    cluster.start(1);
    cluster.run_until(ms(60_000), |cluster| {
        [2, 3].into_iter().all(|node| cluster.store(node).damaged.is_empty())
    });
    cluster.converge(1);
    client.verify(&mut cluster);
}

#[test]
fn a_crash_at_any_step_of_a_refill_loses_nothing() {
    for fuse in (0..60).step_by(2) {
        let mut cluster = started(scrubbed(on_disk(3)));
        let mut client = Client::new(&mut cluster, 1);
        client.write(&mut cluster, 0..3);
        cluster.run_for(ms(50));
        cluster.store(3).damaged.insert(1);
        cluster.run_until(ms(2_000), |cluster| cluster.core(3).status().damaged == 1);
        cluster.store(3).fuse = Some(fuse);
        client.write(&mut cluster, 0..3);
        cluster.run_until(ms(20_000), |cluster| cluster.store(3).damaged.is_empty());
        cluster.run_for(ms(100));
        cluster.store(3).fuse = None;
        cluster.converge(1);
    }
}

#[test]
fn leader_admits_only_what_its_store_has_room_for() {
    let mut cluster = started(on_disk(1));
    cluster.store(1).headroom_bytes = Some(1 << 20);
    cluster.put(1, 1);
    cluster.workers(1).stalled.insert(1);
    let payload = &[&b"#\x01"[..], &[0; 10_000]].concat();
    let tokens = [(); 20].map(|()| {
        cluster.run_for(ms(5));
        cluster.ask(1, |port, token| Event::Propose { port, token, slot: by_id(1), payload })
    });
    cluster.workers(1).stalled.clear();
    let results = tokens.map(|token| cluster.wait(1, token).result);
    assert!(results[..14].iter().all(Result::is_ok), "{results:?}");
    assert!(
        results[14..].iter().all(|result| matches!(result, Err(Error::Busy { why: Busy::ApplyQueue, .. })))
    );
}

#[test]
fn preferred_leader_that_is_elected_while_damaged_hands_over() {
    let mut cluster = started(scrubbed(on_disk(3)));
    let mut client = Client::new(&mut cluster, 1);
    cluster.kill(3);
    client.write(&mut cluster, 0..5);
    cluster.kill(1);
    cluster.run_until(ms(20_000), |cluster| cluster.find_leader(1).is_none());
    cluster.store(2).damaged.insert(1);
    cluster.run_for(ms(2_000));
    // Only node 2 has the log to win.
    cluster.start(3);
    cluster.run_until(ms(20_000), |cluster| cluster.find_leader(1) == Some(2));
    cluster.start(1);
    cluster.run_until(ms(60_000), |cluster| cluster.store(2).damaged.is_empty());
    client.verify(&mut cluster);
}

#[test]
fn requests_end_on_a_damaged_leader_whose_quorum_needs_a_snapshot() {
    let (mut cluster, client) = with_member_behind(scrubbed(with_short_logs(3)));
    cluster.kill(1);
    cluster.run_until(ms(20_000), |cluster| cluster.find_leader(1).is_none());
    cluster.store(2).damaged.insert(1);
    cluster.start(3);
    cluster.run_until(ms(20_000), |cluster| cluster.find_leader(1) == Some(2));
    let (read, write) = (cluster.begin_count(2, 1, 0, ReadPolicy::Linearizable), cluster.begin_put(2, 1, 99));
    cluster.run_for(ms(15_000));
    assert!(matches!(cluster.answer(2, read).unwrap().result, Err(Error::CommitLagging { .. })));
    assert_eq!(cluster.answer(2, write).unwrap().result, Err(Error::Indeterminate));
    cluster.start(1);
    cluster.run_until(ms(60_000), |cluster| cluster.store(2).damaged.is_empty());
    client.verify(&mut cluster);
}

#[test]
fn hung_store_ends_requests_and_gives_up_its_leaders() {
    for (nodes, is_reading) in [(1, false), (3, false), (3, true)] {
        let mut cluster = started(on_disk(nodes));
        cluster.run_for(ms(1_000));
        let leader = cluster.leader(1);
        cluster.workers(leader).stalled.extend([0, 1]);
        if is_reading {
            cluster.begin_count(leader, 1, 0, ReadPolicy::Linearizable);
            cluster.run_for(ms(100));
        }
        let write = cluster.begin_put(leader, 1, 99);
        cluster.run_for(ms(20_000));
        assert_eq!(cluster.find_leader(1), Some(leader), "a slow store keeps its leaders");
        cluster.run_for(ms(30_000));
        assert_eq!(cluster.answer(leader, write).unwrap().result, Err(Error::Indeterminate));
        assert_eq!(cluster.leader(1) == leader, nodes == 1);
        cluster.workers(leader).stalled.clear();
        cluster.run_until(ms(30_000), |cluster| cluster.find_leader(1) == Some(leader));
        assert_eq!(cluster.count(1, 99), Ok(1));
    }
}

#[test]
fn stuck_query_is_reported_and_its_replica_steps_aside() {
    let mut cluster = started(on_disk(3));
    cluster.run_for(ms(1_000));
    let leader = cluster.leader(1);
    cluster.workers(leader).stalled.insert(1);
    cluster.begin_count(leader, 1, 0, ReadPolicy::Linearizable);
    cluster.run_for(ms(29_000));
    assert_eq!((cluster.core(leader).health().stuck, cluster.leader(1)), (0, leader));
    cluster.run_for(ms(11_000));
    assert!(cluster.core(leader).health().stuck_calls[0].starts_with("group 1: a query after index"));
    for _ in 0..10 {
        cluster.put(1, 99);
        assert!(matches!(cluster.local_count(leader, 1, 99), Err(Error::NotLeader { .. })));
        cluster.run_for(ms(3_000));
    }
    cluster.workers(leader).stalled.clear();
    cluster.converge(1);
    assert_eq!((cluster.core(leader).health().stuck, cluster.local_count(leader, 1, 99)), (0, Ok(10)));
}

#[test]
fn stuck_command_ends_the_requests_of_its_group_and_of_no_other() {
    let mut cluster = started(Setup { groups: 2, ..on_disk(3) });
    cluster.run_for(ms(1_000));
    let leader = cluster.leader(1);
    (1..=3).for_each(|node| _ = cluster.workers(node).stalled.insert(1));
    let write = cluster.begin_put(leader, 1, 99);
    for _ in 0..40 {
        cluster.put(2, 1);
        cluster.run_for(ms(1_000));
    }
    assert_eq!(cluster.answer(leader, write).unwrap().result, Err(Error::Indeterminate));
    let leader = cluster.leader(1);
    let refused = cluster.begin_put(leader, 1, 99);
    assert!(matches!(cluster.wait(leader, refused).result, Err(Error::Busy { .. })));
    for node in 1..=3 {
        let calls = cluster.core(node).health().stuck_calls;
        assert!(matches!(&calls[..], [call] if call.starts_with("group 1: a command")), "{calls:?}");
        cluster.workers(node).stalled.clear();
    }
    cluster.converge(1);
    assert_eq!(cluster.count(1, 99), Ok(1));
}
