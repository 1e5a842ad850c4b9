//! Stores that fail, run full, or do not match the log.

use logdrive_testkit::simulated::groups::split;
use logdrive_wal::{SimDisk, SimOptions};

use super::*;

fn restart(cluster: &mut Cluster, node: u32) {
    cluster.restart(node);
}

#[test]
fn an_error_or_a_panic_stops_one_group_at_its_entry_until_a_restart() {
    for panics in [false, true] {
        let mut cluster = started(Setup { groups: 2, ..on_disk(1) });
        cluster.store(1).panics = panics;
        cluster.store(1).failures.insert(b"#\x02".to_vec(), 2);
        let tokens = [(1, 1), (1, 2), (1, 3), (2, 1)].map(|(group, key)| cluster.begin_put(1, group, key));
        let [before, at, after, other] = tokens.map(|token| cluster.wait(1, token).result);
        assert_eq!((at, after, other.is_ok()), (Err(Error::Indeterminate), Err(Error::Indeterminate), true));
        let expected = format!(
            "the state machine failed at entry {} of group 1: in its store: an injected fault",
            before.unwrap().next()
        );
        assert_eq!(cluster.failure(1, 1), Some(expected));
        assert!(matches!(cluster.write(1, b"#1").result, Err(Error::ApplyFailed(_))));
        assert_eq!([1, 2, 3].map(|key| cluster.local_count(1, 1, key)), [Ok(1), Ok(0), Ok(0)]);
        cluster.put(2, 1);
        restart(&mut cluster, 1);
        assert_eq!([1, 2, 3].map(|key| cluster.count(1, key)), [Ok(1); 3]);
        cluster.store(1).failures.insert(b"#\x02".to_vec(), 1);
        assert_eq!([2, 2].map(|key| cluster.count(1, key)), [Err(Error::QueryFailed), Ok(1)]);
    }
}

#[test]
fn failed_commit_stops_only_its_group_and_is_not_applied_twice() {
    for is_written in [false, true] {
        let mut cluster = started(Setup { groups: 3, ..on_disk(1) });
        cluster.workers(1).latency = 1;
        cluster.store(1).refuses = Some(data_prefix(2));
        cluster.store(1).writes_despite_errors = is_written;
        let tokens = [1, 2, 3].map(|group| cluster.begin_put(1, group, 1));
        assert_eq!(
            tokens.map(|token| cluster.wait(1, token).result.is_ok()),
            [!is_written, false, !is_written]
        );
        assert!(cluster.failure(1, 2).unwrap().contains(if is_written {
            "restart this node"
        } else {
            "no space left"
        }));
        cluster.store(1).refuses = None;
        restart(&mut cluster, 1);
        assert_eq!([1, 2, 3].map(|group| cluster.count(group, 1)), [Ok(1); 3]);
    }
}

#[test]
fn leader_with_full_store_hands_over_and_stays_in_quorum() {
    let mut cluster = started(on_disk(3));
    let mut client = Client::new(&mut cluster, 1);
    cluster.kill(3);
    cluster.store(2).refuses = Some(Vec::new());
    cluster.begin_put(2, 1, 99);
    cluster.run_until(ms(5_000), |cluster| cluster.leading(1) == Some(1));
    client.write(&mut cluster, 0..5);
    cluster.store(2).refuses = None;
    restart(&mut cluster, 2);
    cluster.converge(1);
}

#[test]
fn leader_with_full_store_hands_over_even_to_a_node_that_wants_no_leaders() {
    let mut cluster = started(on_disk(3));
    [1, 3].into_iter().for_each(|node| _ = cluster.ask(node, |_, _| Event::Drain(true)));
    cluster.run_for(ms(50));
    cluster.store(2).is_full = true;
    cluster.begin_put(2, 1, 99);
    cluster.run_until(ms(5_000), |cluster| matches!(cluster.leading(1), Some(1 | 3)));
    assert_eq!(cluster.count(1, 99), Ok(1));
}

#[test]
fn failed_sync_is_not_retried_and_log_is_not_compacted() {
    let mut cluster = started(Setup { groups: 2, ..on_disk(1) });
    cluster.run_for(ms(50));
    cluster.store(1).failures.insert(b"sync".to_vec(), 1);
    for group in [1, 2] {
        cluster.put(group, 1);
        cluster.run_for(ms(50));
        assert!(cluster.failure(1, group).unwrap().contains("cannot sync"));
    }
    cluster.power_cycle();
    assert_eq!([1, 2].map(|group| cluster.count(group, 1)), [Ok(1); 2]);
}

#[test]
fn failed_store_snapshot_is_retried() {
    let (mut cluster, _) = with_member_behind(with_short_logs(3));
    cluster.store(2).failures.extend([(b"snapshot".to_vec(), 1), (b"stream".to_vec(), 1)]);
    cluster.start(3);
    cluster.run_until(ms(20_000), |cluster| cluster.core(3).snapshot_counters().installed == 1);
    assert_eq!(cluster.core(2).snapshot_counters().failed, 2);
    cluster.converge(1);
}

#[test]
fn a_failed_load_serves_nothing_and_is_repeated_from_its_file() {
    let (mut cluster, _) = with_member_behind(with_short_logs(3));
    cluster.store(3).failures.insert(b"load".to_vec(), 1);
    cluster.start(3);
    cluster.run_for(ms(5_000));
    assert!(cluster.failure(3, 1).unwrap().contains("cannot load the snapshot"));
    assert_eq!(cluster.local_count(3, 1, 1), Err(Error::QueryFailed));
    cluster.power_loss(3);
    cluster.start_alone(3);
    cluster.run_for(ms(100));
    assert_eq!(cluster.local_count(3, 1, 1), Ok(2));
}

#[test]
fn failed_fork_gets_child_a_snapshot_that_parent_does_not_overwrite() {
    let mut cluster = started(on_disk(3));
    let mut client = Client::new(&mut cluster, 1);
    client.write(&mut cluster, 0..10);
    cluster.store(3).failures.insert(b"fork".to_vec(), 1);
    cluster.insist_on(1, split(10, 5));
    client.write(&mut cluster, 0..10);
    cluster.converge(10);
    assert!(cluster.failure(3, 1).is_some());
    restart(&mut cluster, 3);
    [1, 10].into_iter().for_each(|group| cluster.converge(group));
}

#[test]
fn stale_store_catches_up_from_log_or_leader() {
    for (trailing, is_empty) in [(1_000, false), (1_000, true), (0, false), (0, true)] {
        let mut setup = on_disk(3);
        setup.settings.snapshots.keep_trailing_entries = trailing;
        let mut cluster = started(setup);
        let mut client = Client::new(&mut cluster, 1);
        client.write(&mut cluster, 0..5);
        let backup = if is_empty { Default::default() } else { cluster.store(3).clone() };
        client.write(&mut cluster, 0..5);
        cluster.run_for(ms(100));
        *cluster.store(3) = backup;
        restart(&mut cluster, 3);
        cluster.converge(1);
        assert_eq!(cluster.core(3).snapshot_counters().installed, u64::from(trailing == 0));
    }
}

#[test]
fn sole_member_refuses_stale_store_and_recovers_with_current_one() {
    let mut cluster = started(on_disk(1));
    let backup = cluster.store(1).clone();
    cluster.put(1, 1);
    cluster.run_for(ms(50));
    let right = std::mem::replace(&mut *cluster.store(1), backup);
    restart(&mut cluster, 1);
    cluster.run_for(ms(2_000));
    let token = cluster.begin_count(1, 1, 1, ReadPolicy::Linearizable);
    assert_eq!(cluster.wait(1, token).result, Err(Error::GroupCorrupt));
    *cluster.store(1) = right;
    restart(&mut cluster, 1);
    assert_eq!(cluster.count(1, 1), Ok(1));
}

fn restart_with_new_log(cluster: &mut Cluster) {
    cluster.kill(1);
    cluster.node(1).device = SimDisk::new(SimOptions { seed: 1, capacity_bytes: 256 << 20 }).device();
    cluster.start(1);
}

#[test]
fn a_store_newer_than_the_log_replaces_it() {
    let mut cluster = started(on_disk(1));
    let mut client = Client::new(&mut cluster, 1);
    client.write(&mut cluster, 0..5);
    restart_with_new_log(&mut cluster);
    client.repeat(&mut cluster, 4);
    client.write(&mut cluster, 0..5);
    cluster.power_cycle();
    client.verify(&mut cluster);
}

#[test]
fn a_foreign_or_damaged_store_is_refused() {
    // The part of the record, the byte that is changed or else a truncation, and the message.
    for (part, at, expected) in [
        (0, Some(0), "version 9"),
        (0, Some(24), "another history"),
        (1, Some(8), "belongs to node 9"),
        (0, None, "damaged"),
    ] {
        let mut setup = on_disk(1);
        setup.settings.snapshots.keep_trailing_entries = 100;
        let mut cluster = started(setup);
        let mut backup = cluster.store(1).clone();
        cluster.put(1, 1);
        let value = backup.live.get_mut(&[b"r\0\0", &1_u64.to_be_bytes()[..], &[part]].concat()).unwrap();
        match at {
            Some(at) => value[at] = 9,
            None => value.truncate(20),
        }
        *cluster.store(1) = backup;
        let refusal =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| restart(&mut cluster, 1))).unwrap_err();
        let refusal = refusal.downcast_ref::<String>().unwrap();
        assert!(refusal.starts_with("node 1 does not open") && refusal.contains(expected), "{refusal}");
    }
}

#[test]
fn a_damaged_log_is_repaired_whether_or_not_the_store_has_the_entries() {
    for (sync_ms, eighth) in
        [5, 3_600_000].into_iter().flat_map(|sync_ms| (1..8).map(move |eighth| (sync_ms, eighth)))
    {
        let mut setup = on_disk(3);
        setup.on_disk.as_mut().unwrap().sync_interval = ms(sync_ms);
        setup.settings.snapshots.keep_trailing_entries = 12;
        let mut cluster = started(setup);
        let mut client = Client::new(&mut cluster, 1);
        client.write(&mut cluster, 0..20);
        cluster.power_loss(3);
        let device = &cluster.node(3).device;
        let (name, _) = device.list().into_iter().find(|(name, _)| name.ends_with(".seg")).unwrap();
        let end = device.read_file(&name).unwrap().iter().rposition(|byte| *byte != 0).unwrap() as u64;
        assert!(device.flip(&name, end * eighth / 8 / 4096 * 4096 + 100, 0x10));
        for _ in 0..2 {
            restart(&mut cluster, 3);
            client.write(&mut cluster, [1]);
            cluster.converge(1);
        }
        assert_eq!(cluster.core(3).status().damaged, 0);
    }
}
