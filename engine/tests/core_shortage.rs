//! A cluster that its own data has filled refuses growth, and takes it again after deletes.

use logdrive::api::{Error, Shortage};
use logdrive::core::{Event, Slot};
use logdrive_shard::NodeId;
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms};

const GROUPS: u64 = 4;
/// The journal keeps this many entries of each group, so a small entry then deletes a large one.
const KEEPS: usize = 100;
const DISK_BYTES: u64 = 6 << 20;
const GROW: &[u8] = &[b'+'; 20_000];
const DELETE: &[u8] = b"-";

fn small_disks(every_bytes: u64) -> Cluster {
    let mut setup = Setup { groups: GROUPS, keeps: KEEPS, ..Setup::default() };
    setup.settings.snapshots.every_bytes = every_bytes;
    setup.settings.snapshots.files.space_reserve_bytes = 512 << 10;
    let mut cluster = Cluster::new(setup);
    (1..=3).for_each(|node| cluster.node(node).snapshots.set_capacity(DISK_BYTES));
    cluster.elect();
    cluster
}

/// Grows the groups until that has been refused for a second. Returns the bytes accepted.
fn fill(cluster: &mut Cluster) -> u64 {
    let (mut accepted, mut refusals) = (0, 0);
    for group in (1..=GROUPS).cycle() {
        match cluster.write(group, GROW).result {
            Ok(_) => (accepted, refusals) = (accepted + GROW.len() as u64, 0),
            Err(Error::NoRoom { shortage: Shortage::Disk, .. }) if refusals == 100 => break,
            Err(Error::NoRoom { shortage: Shortage::Disk, .. }) => refusals += 1,
            Err(error) => panic!("after {accepted} bytes: {error}"),
        }
        assert!(accepted < DISK_BYTES, "the state no longer fits");
        cluster.run_for(ms(10));
    }
    accepted
}

#[test]
#[ignore = "long"]
fn full_disks_accept_deletes_and_then_new_writes() {
    // With frequent snapshots the older files fill the disk; with rare ones the state has none yet.
    for every_bytes in [128 << 10, 8 << 20] {
        let mut cluster = small_disks(every_bytes);
        for _ in 0..2 {
            let accepted = fill(&mut cluster);
            assert!(accepted > DISK_BYTES * 2 / 5, "{accepted}");
            cluster.power_cycle();
            cluster.elect();
            cluster.run_for(ms(2_000));
            for group in (1..=GROUPS).cycle().take(KEEPS * GROUPS as usize) {
                cluster.must_write(group, DELETE);
            }
            cluster.run_for(ms(2_000));
        }
        for node in 1..=3 {
            assert_eq!(cluster.core(node).snapshot_counters().failed, 0);
        }
    }
}

#[test]
fn log_gives_back_spare_segments_when_disk_is_short() {
    for is_store in [false, true] {
        let mut setup = Setup { nodes: 1, groups: 1, keeps: 2, ..Setup::default() };
        let settings = &mut setup.settings;
        (settings.payload_bytes_max, settings.wal.payload_bytes_max) = (32 << 10, 32 << 10);
        (settings.wal.segment_bytes, settings.wal.batch_bytes_max) = (128 << 10, 32 << 10);
        settings.snapshots.keep_trailing_entries = 0;
        settings.snapshots.files.space_reserve_bytes = 512 << 10;
        let mut cluster = Cluster::elected(setup);
        assert!((0..100).all(|_| cluster.write(1, GROW).result.is_ok()));
        cluster.snapshot(1, Slot(0));
        let unused_segments = |cluster: &mut Cluster| {
            cluster.run_for(ms(2_000));
            let files = cluster.node(1).device.list();
            let segments = files.iter().filter(|(name, _)| name.ends_with(".seg")).count() as u64;
            segments - cluster.core(1).wal().space().used_bytes / (128 << 10)
        };
        assert!(unused_segments(&mut cluster) > 8);
        if is_store {
            cluster.core(1).journal().shortage.set(Some(Shortage::Disk));
        } else {
            cluster.node(1).snapshots.set_capacity(512 << 10);
        }
        assert_eq!(unused_segments(&mut cluster), 8);
    }
}

#[test]
fn one_replica_out_of_memory_blocks_growth_but_out_of_disk_does_not() {
    let mut cluster = Cluster::elected(Setup { groups: 1, ..Setup::default() });
    cluster.run_for(ms(5_000));
    let [_, one, other] = cluster.roles(1);
    let mut grow_after = |node, shortage| {
        cluster.core(node).journal().shortage.set(shortage);
        cluster.run_for(ms(100));
        cluster.must_write(1, DELETE);
        cluster.write(1, GROW).result.err()
    };
    let memory = Error::NoRoom { node: NodeId(one), shortage: Shortage::Memory };
    assert_eq!(grow_after(one, Some(Shortage::Memory)), Some(memory));
    assert_eq!(grow_after(one, Some(Shortage::Disk)), None);
    let refused = grow_after(other, Some(Shortage::Disk));
    assert!(matches!(refused, Some(Error::NoRoom { shortage: Shortage::Disk, .. })), "{refused:?}");
    assert_eq!(grow_after(one, None), None);
}

#[test]
fn snapshot_is_retried_if_memory_grows_far_beyond_the_limit() {
    // The overdraft at the freeze and later, and whether the group changes.
    for (before, after, changes, attempts) in
        [(50, 80, true, 1), (50, 81, true, 2), (50, 200, false, 1), (140, 140, true, 2)]
    {
        let mut setup = Setup { groups: 1, ..Setup::default() };
        let snapshots = &mut setup.settings.snapshots;
        (snapshots.every_entries, snapshots.slice_bytes, snapshots.slice_interval) = (0, 1 << 10, ms(5));
        snapshots.files.space_reserve_bytes = 0;
        let mut cluster = Cluster::elected(setup);
        assert!((0..5).all(|_| cluster.write(1, GROW).result.is_ok()));
        cluster.settle();
        cluster.core(1).journal().shortage.set(Some(Shortage::Memory));
        cluster.core(1).journal().overdraft_permille.set(before);
        let token = cluster.ask(1, |port, token| Event::Snapshot { port, token, slot: Slot(0) });
        cluster.run_for(ms(8));
        assert!(!changes || cluster.write(1, DELETE).result.is_ok());
        cluster.core(1).journal().overdraft_permille.set(after);
        assert!(cluster.wait(1, token).result.is_ok());
        let counters = cluster.core(1).snapshot_counters();
        assert_eq!((counters.begun, counters.written, counters.failed), (attempts, 1, 0));
    }
}
