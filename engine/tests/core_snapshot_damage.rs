//! A start that finds snapshots missing, damaged or refused by the state machine.

use crate::core_snapshots::{SLOT, rest, setup};
use logdrive::api::Error;
use logdrive::core::LEVEL_WITH_GROUPS;
use logdrive_shard::LogIndex;
use logdrive_testkit::simulated::groups::move_to;
use logdrive_testkit::simulated::{Cluster, Setup, ms, payload};

/// Writes enough for the compacted segments to be recycled.
fn write_much(cluster: &mut Cluster) {
    for n in 0..300 {
        let bytes = [&payload(n)[..], &[0; 20_000]].concat();
        assert!(cluster.write(1, &bytes).result.is_ok(), "write {n}");
    }
    rest(cluster, 1);
    cluster.run_for(ms(2_000));
}

#[test]
fn restart_detects_gap_between_snapshot_and_log() {
    let mut cluster = Cluster::elected(setup());
    write_much(&mut cluster);
    let files = cluster.node(1).snapshots.list();
    cluster.kill(1);
    // The newest file is gone, and the log no longer reaches back to the older one.
    let newest = files.iter().map(|file| file.0.clone()).filter(|name| name.ends_with(".snapshot")).max();
    let newest = newest.unwrap_or_else(|| panic!("{files:?}"));
    let kept = cluster.node(1).snapshots.read_file(&newest);
    assert!(kept.is_some() && cluster.node(1).snapshots.remove(&newest));
    cluster.start(1);
    cluster.run_for(ms(5_000));
    assert_eq!(cluster.write_at(1, 1, b"no").result, Err(Error::GroupCorrupt));
    assert!(!cluster.core(1).is_leader(SLOT));
    assert!(cluster.core(1).group_status(SLOT).raft.lost.is_any());
}

#[test]
fn state_older_than_log_start_is_detected_and_only_copy_preserved() {
    lose_and_restore_snapshots(Cluster::elected(setup()));
}

#[test]
fn single_voter_keeps_log_while_snapshots_are_missing() {
    let mut cluster = Cluster::elected(Setup { nodes: 3, level: LEVEL_WITH_GROUPS, ..setup() });
    cluster.must_operate(1, move_to(&[1]));
    assert_eq!(cluster.settle_group(1), [1]);
    cluster.kill_each(2..=3);
    lose_and_restore_snapshots(cluster);
}

fn lose_and_restore_snapshots(mut cluster: Cluster) {
    write_much(&mut cluster);
    cluster.kill(1);
    let backup = cluster.node(1).snapshots.copy(9);
    for (name, _) in backup.list() {
        cluster.node(1).snapshots.remove(&name);
    }
    cluster.start(1);
    cluster.run_for(ms(5_000));
    assert_eq!(cluster.write_at(1, 1, b"no").result, Err(Error::GroupCorrupt));
    cluster.kill(1);
    // The operator restores the directory.
    cluster.node(1).snapshots = backup;
    cluster.start(1);
    cluster.elect();
    cluster.run_for(ms(200));
    assert_eq!(cluster.payloads(1, 1).len(), 300);
    cluster.write_payloads(1, 300..310);
}

/// A killed node with two snapshots, and a log of 120 writes that reaches back to the older. Returns their indexes too.
fn two_snapshots() -> (Cluster, LogIndex, LogIndex) {
    let mut setup = setup();
    setup.settings.snapshots.every_entries = 0;
    setup.settings.snapshots.keep_trailing_entries = 1_000;
    let mut cluster = Cluster::elected(setup);
    cluster.write_payloads(1, 0..50);
    let older = cluster.snapshot(1, SLOT);
    cluster.write_payloads(1, 50..100);
    let newer = cluster.snapshot(1, SLOT);
    assert!(newer > older && older > LogIndex(40));
    cluster.write_payloads(1, 100..120);
    cluster.kill(1);
    (cluster, older, newer)
}

fn snapshot_files(cluster: &mut Cluster) -> Vec<String> {
    let names = cluster.node(1).snapshots.list().into_iter().map(|file| file.0);
    names.filter(|name| name.ends_with(".snapshot")).collect()
}

fn damage_newest(cluster: &mut Cluster) {
    let newest = snapshot_files(cluster).into_iter().max().expect("there are two");
    assert!(cluster.node(1).snapshots.flip(&newest, 4096 + 200, 0x10));
}

/// Starts the node, and checks that it begins from the snapshot at `index` and recovers all writes.
fn recover_from(cluster: &mut Cluster, index: LogIndex) {
    cluster.start(1);
    assert_eq!(cluster.core(1).snapshot_status(SLOT).index, index);
    cluster.elect();
    cluster.run_for(ms(200));
    assert_eq!(cluster.payloads(1, 1).len(), 120);
}

#[test]
fn damaged_snapshot_falls_back_to_older_one_if_log_reaches_it() {
    let (mut cluster, older, _) = two_snapshots();
    damage_newest(&mut cluster);
    recover_from(&mut cluster, older);
}

#[test]
fn a_start_removes_no_older_file_until_the_newest_has_loaded() {
    for is_damaged in [true, false] {
        let (mut cluster, older, newer) = two_snapshots();
        if is_damaged {
            damage_newest(&mut cluster);
        }
        cluster.setup.settings.snapshots.files.snapshots_kept = 0;
        recover_from(&mut cluster, if is_damaged { older } else { newer });
        assert_eq!(snapshot_files(&mut cluster).len(), if is_damaged { 2 } else { 1 });
    }
}

#[test]
fn the_log_is_not_compacted_for_a_file_that_the_state_machine_refused() {
    let (mut cluster, older, newer) = two_snapshots();
    cluster.setup.refuses = 1;
    // The older file is surplus only if the newer one loads.
    cluster.setup.settings.snapshots.files.snapshots_kept = 0;
    recover_from(&mut cluster, older);
    assert!(cluster.snapshot(1, SLOT) > newer);
}

#[test]
#[ignore = "long"]
fn voter_that_lost_configuration_with_snapshots_counts_as_damaged() {
    let mut cluster = Cluster::new(Setup { nodes: 4, founders: 3, level: LEVEL_WITH_GROUPS, ..setup() });
    cluster.await_leader(1, ms(20_000));
    cluster.must_operate(1, move_to(&[1, 2, 4]));
    assert_eq!(cluster.settle_group(1), [1, 2, 4]);
    write_much(&mut cluster);
    cluster.kill_each(1..=4);
    for (name, _) in cluster.node(4).snapshots.list() {
        cluster.node(4).snapshots.remove(&name);
    }
    cluster.start(4);
    assert!(cluster.core(4).group_status(SLOT).raft.membership.is_empty());
    assert_eq!(cluster.core(4).status().damaged, 1);
    cluster.start_each(1..=3);
    cluster.run_until(ms(20_000), |cluster| cluster.payloads(4, 1).len() == 300);
    cluster.run_until(ms(20_000), |cluster| cluster.core(4).status().damaged == 0);
    assert_eq!(cluster.core(3).status().damaged, 0, "a removed member has lost nothing");
}
