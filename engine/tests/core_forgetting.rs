//! Dropping the tombstones of groups that ended long ago.

use std::ops::ControlFlow;

use logdrive::api::GroupOperation::Remove;
use logdrive::api::{DiskSettings, Error};
use logdrive::maintenance::{BackupOptions, RecoverOptions, backup, plan_recovery, recover};
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::simulated::groups::{create, dynamic, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, Setup, ms};
use logdrive_wal::StreamSlot;

fn keeping(groups: usize, nodes: u32) -> Setup {
    Setup { level: 8, tombstones_kept: Some(groups), ..dynamic(nodes) }
}

/// The running nodes whose logs keep a state of the group.
fn remembering(cluster: &mut Cluster, group: u64) -> Vec<u32> {
    let mut nodes = cluster.running();
    nodes.retain(|node| {
        let log = cluster.core(*node).log();
        let mut streams = (0..log.stream_count()).map(StreamSlot).filter(|stream| log.has_state(*stream));
        streams.any(|stream| log.stream_id(stream).0 as u32 == group as u32)
    });
    nodes
}

fn await_forgetting(cluster: &mut Cluster, group: u64) {
    cluster.run_until(ms(120_000), |cluster| remembering(cluster, group).is_empty());
}

#[test]
fn all_nodes_forget_a_removed_group_and_still_refuse_its_id() {
    let mut cluster = Cluster::with_group(keeping(0, 5));
    cluster.must_operate(10, move_to(&[3, 4, 5]));
    cluster.settle_group(10);
    cluster.run_for(ms(30_000));
    assert_eq!(remembering(&mut cluster, 10), [1, 2, 3, 4, 5], "it lives");
    cluster.must_operate(10, Remove);
    await_forgetting(&mut cluster, 10);
    for _ in 0..2 {
        for voters in [&[1, 2, 3][..], &[1], &[4, 5]] {
            assert_eq!(
                cluster.operate(1, 10, create(voters)),
                Err(Error::GroupRemoved { group: GroupId(10) })
            );
        }
        assert_eq!(cluster.operate(4, 10, Remove), Ok(()));
        // The log still has the records, so a start finds them again.
        cluster.power_cycle();
        await_forgetting(&mut cluster, 10);
    }
    assert_eq!(cluster.operate(1, 11, create(&[1, 2, 3])), Ok(()));
}

#[test]
fn tombstones_stay_for_a_node_that_is_away_and_until_it_has_retired_its_replica() {
    let mut cluster = Cluster::with_group(keeping(0, 3));
    cluster.kill(3);
    cluster.must_operate(10, Remove);
    cluster.run_for(ms(60_000));
    assert_eq!(remembering(&mut cluster, 10), [1, 2]);
    cluster.start(3);
    await_forgetting(&mut cluster, 10);
    assert!(cluster.hosts(10).is_empty());
}

#[test]
fn tombstones_stay_while_another_group_has_the_id() {
    let mut cluster = Cluster::with_group(keeping(0, 4));
    cluster.kill(4);
    cluster.must_operate(10, Remove);
    cluster.start_alone(4);
    assert_eq!(cluster.operate(4, 10, create(&[4])), Ok(()));
    (1..=3).for_each(|node| cluster.connect(node, 4));
    cluster.run_for(ms(60_000));
    assert_eq!(remembering(&mut cluster, 10), [1, 2, 3, 4]);
    cluster.put(10, 1);
}

#[test]
fn founder_that_has_missed_a_split_never_founds_the_forgotten_child() {
    let mut cluster = Cluster::with_group(keeping(0, 3));
    cluster.kill(3);
    cluster.put(10, 2);
    cluster.must_operate(10, split(11, 5));
    cluster.must_operate(10, merge(11));
    cluster.run_for(ms(10_000));
    // Node 3 stops before the split, and applies it only after its next start.
    cluster.setup.panics_at = Some(b"#\x02");
    cluster.start(3);
    await_forgetting(&mut cluster, 11);
    assert!(cluster.has_stopped(3, 10));
    cluster.kill(3);
    cluster.setup.panics_at = None;
    cluster.start(3);
    assert_eq!(cluster.settle_group(10), [1, 2, 3]);
    cluster.run_for(ms(30_000));
    assert!(cluster.hosts(11).is_empty());
    assert_eq!(cluster.count(10, 9), Ok(1));
    let leader = cluster.leading(10).unwrap();
    assert_eq!(cluster.operate(leader, 10, merge(11)), Err(Error::GroupRemoved { group: GroupId(11) }));
}

#[test]
fn memory_and_log_stop_growing_while_ranges_come_and_go() {
    let mut setup = keeping(4, 3);
    setup.settings.wal.segment_bytes = 256 << 10;
    setup.settings.wal.payload_bytes_max = 16 << 10;
    setup.settings.wal.batch_bytes_max = 16 << 10;
    setup.settings.wal.budget_bytes = 4 << 20;
    let mut cluster = Cluster::with_group(setup);
    let mut streams = Vec::new();
    // The ids cross the bound of a block.
    for child in 3_900..4_300 {
        cluster.must_operate(10, split(child, 5));
        cluster.must_operate(10, merge(child));
        cluster.run_for(ms(1_000));
        streams.push(cluster.core(2).log().stream_count());
    }
    assert!(streams[399] < streams[199] + 20 && streams[399] < 300, "{streams:?}");
    assert_eq!(remembering(&mut cluster, 4_299), [1, 2, 3]);
    cluster.power_cycle();
    assert_eq!((cluster.count(10, 1), cluster.count(10, 9)), (Ok(1), Ok(1)));
    for child in [3_900, 4_100] {
        assert!(remembering(&mut cluster, child).is_empty());
        let leader = cluster.leading(10).unwrap();
        assert_eq!(
            cluster.operate(leader, 10, split(child, 5)),
            Err(Error::GroupRemoved { group: GroupId(child) })
        );
    }
}

#[test]
fn tombstone_stays_until_a_start_has_deleted_the_rows_that_a_store_could_not() {
    let mut cluster = Cluster::with_group(Setup { on_disk: Some(DiskSettings::default()), ..keeping(0, 3) });
    cluster.run_for(ms(2_000));
    let leader = cluster.leading(10).unwrap();
    let node = leader % 3 + 1;
    cluster.store(node).refuses = Some(Vec::new());
    cluster.must_operate(10, Remove);
    cluster.run_for(ms(10_000));
    cluster.store(node).refuses = None;
    cluster.run_for(ms(60_000));
    assert_eq!((remembering(&mut cluster, 10), cluster.has_stored(node, 10)), (vec![node], true));
    cluster.power_cycle_node(node);
    await_forgetting(&mut cluster, 10);
    assert!(!cluster.has_stored(node, 10));
}

#[test]
fn backups_go_on_after_a_recovery_beside_a_forgotten_neighbour() {
    let mut cluster = Cluster::with_group(keeping(0, 3));
    cluster.must_operate(10, split(11, 5));
    cluster.must_operate(11, Remove);
    await_forgetting(&mut cluster, 11);
    cluster.kill(3);
    cluster.run_for(ms(3_000));
    let options = RecoverOptions::new(&[NodeId(3)]);
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    recover(&mut cluster.transport(), &options, &plan).unwrap();
    let (dir, options) = (tempfile::tempdir().unwrap(), BackupOptions::default());
    backup(&mut cluster.transport(), dir.path(), &options, &mut |_| ControlFlow::Continue(())).unwrap();
}

#[test]
fn nothing_is_forgotten_below_level_8() {
    let mut cluster = Cluster::with_group(Setup { level: 7, ..keeping(0, 3) });
    cluster.must_operate(10, Remove);
    cluster.run_for(ms(60_000));
    assert_eq!(remembering(&mut cluster, 10), [1, 2, 3]);
}
