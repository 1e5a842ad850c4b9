//! Small snapshots share a file, and still behave like files of their own.

use std::collections::BTreeMap;

use logdrive::snapshot::offline::{Depth, examine, examine_all, find};
use logdrive::snapshot::{
    Compression, ReadFailure, SnapshotFileSettings, SnapshotId, SnapshotStore, StoreEvent, WriteFailure,
    WriteId,
};
use logdrive_shard::{GroupId, Moment};
use logdrive_testkit::temp_dir;
use logdrive_wal::{Fault, FaultKind, OpKind, SimDevice, SimDisk};

use super::common::{Bench, meta, settings, sim, state};

const STATE_BYTES: usize = 300;
/// A header and one block.
const MEMBER_BYTES: u64 = 8192;
/// How far ahead of the test's clock a bundle is due.
const LINGER_NANOS: u64 = 200_000;

fn open(settings: SnapshotFileSettings) -> (Bench<SimDisk>, SimDevice) {
    let disk = sim(1);
    let device = disk.device();
    (Bench::open(disk, settings), device)
}

fn newest_only() -> SnapshotFileSettings {
    SnapshotFileSettings { snapshots_kept: 0, ..settings() }
}

fn begin(bench: &mut Bench<SimDisk>, group: u64, index: u64, len: usize) -> WriteId {
    let write =
        bench.store.begin_shared_write(meta(group, index), 0, Moment(bench.now + LINGER_NANOS)).unwrap();
    bench.feed(write, &state(group, index, len));
    bench.store.finish(write).unwrap();
    bench.poll();
    write
}

fn write_all(bench: &mut Bench<SimDisk>, groups: impl Iterator<Item = u64>, index: u64) -> Vec<SnapshotId> {
    let writes: Vec<WriteId> = groups.map(|group| begin(bench, group, index, STATE_BYTES)).collect();
    let ids = writes.into_iter().map(|write| bench.wait(write).unwrap()).collect();
    bench.settle();
    ids
}

fn reopen(bench: Bench<SimDisk>) -> Bench<SimDisk> {
    Bench::open(bench.store.close().crash_kill().open().unwrap(), settings())
}

/// Checks the content of every snapshot, and returns each group's newest index.
fn read_all(bench: &mut Bench<SimDisk>) -> BTreeMap<u64, u64> {
    let all: Vec<_> = bench.store.snapshots().cloned().collect();
    let mut newest = BTreeMap::new();
    for header in all {
        let (group, index) = (header.group.0, header.index.0);
        assert_eq!(
            bench.read(header.id).unwrap(),
            (meta(group, index).sessions, state(group, index, STATE_BYTES))
        );
        newest.insert(group, index);
    }
    newest
}

fn disk_bytes(device: &SimDevice) -> u64 {
    device.list().iter().map(|(_, bytes)| bytes).sum()
}

#[test]
fn hundred_snapshots_share_one_write_and_two_syncs() {
    let (mut bench, device) = open(settings());
    bench.store.disk_mut().hold();
    (1..=100).for_each(|group| _ = begin(&mut bench, group, 10, STATE_BYTES));
    let mut operations = Vec::new();
    while !bench.store.is_idle() {
        bench.poll();
        operations.extend(bench.store.disk().under_way().into_iter().map(|(kind, ..)| kind));
        assert!(bench.events.is_empty() || operations.last() == Some(&OpKind::SyncDir), "{operations:?}");
        bench.store.disk_mut().run();
    }
    use OpKind::{Close, Open, Rename, Sync, SyncDir, Write};
    assert_eq!(operations, [Open, Write, Sync, Close, Rename, SyncDir]);
    assert_eq!((bench.store.stats().durable, bench.store.stats().file_bytes), (100, disk_bytes(&device)));
}

#[test]
fn full_bundle_is_followed_by_another() {
    for compression in [Compression::Off, Compression::Lz4] {
        let (mut bench, device) = open(SnapshotFileSettings { compression, ..settings() });
        write_all(&mut bench, 1..=130, 10);
        assert_eq!(device.list().len(), 2);
        assert_eq!(read_all(&mut reopen(bench)).len(), 130);
    }
}

#[test]
fn large_snapshot_gets_its_own_file() {
    for (chunk_bytes, len) in [(4096, 30_000), (256 << 10, 200_000), (256 << 10, 600_000)] {
        let (mut bench, device) = open(SnapshotFileSettings { chunk_bytes, ..settings() });
        let write = begin(&mut bench, 1, 10, len);
        let id = bench.wait(write).unwrap();
        assert_eq!(bench.read(id).unwrap().1, state(1, 10, len));
        assert!(device.list()[0].0.ends_with(".snapshot"));
    }
}

#[test]
fn bundled_snapshot_is_sent_like_any_other() {
    let (mut bench, _) = open(settings());
    let id = write_all(&mut bench, 1..=3, 10)[1];
    let (header, chunks) = bench.chunks(id);
    let (mut peer, _) = open(settings());
    let write = peer.store.begin_receive(&header, 0).unwrap();
    peer.give(write, id, 0, &chunks[0]).unwrap();
    peer.wait(write).unwrap();
    assert_eq!(read_all(&mut peer), BTreeMap::from([(2, 10)]));
}

#[test]
fn removed_and_aborted_snapshots_stay_gone_after_restart() {
    let (mut bench, device) = open(newest_only());
    let first = write_all(&mut bench, 1..=4, 10);
    // The first bundle now holds a dead snapshot of group 1.
    write_all(&mut bench, [1, 5].into_iter(), 20);
    let writes = [6, 7, 1].map(|group| begin(&mut bench, group, 30, STATE_BYTES));
    bench.store.abort(writes[0]).unwrap();
    bench.store.forget(GroupId(1), 0);
    assert_eq!(
        writes.map(|write| bench.wait(write).err()),
        [Some(WriteFailure::Aborted), None, Some(WriteFailure::Aborted)]
    );
    bench.settle();
    assert_eq!(read_all(&mut Bench::open(device.copy(1).open().unwrap(), settings())).get(&1), None);
    assert!(bench.store.remove(first[1]));
    bench.settle();
    assert_eq!(read_all(&mut reopen(bench)), BTreeMap::from([(3, 10), (4, 10), (5, 20), (7, 30)]));
}

#[test]
fn idle_groups_do_not_pin_dead_snapshots() {
    let (mut bench, device) = open(newest_only());
    for round in 1..=12 {
        write_all(&mut bench, (1..=30).chain([100 + round]), round);
    }
    assert!(disk_bytes(&device) <= (2 * 42 + 12) * MEMBER_BYTES + (1 << 20), "{:?}", device.list());
    assert_eq!(bench.store.stats().file_bytes, disk_bytes(&device));
    assert_eq!(read_all(&mut reopen(bench)).len(), 42);
}

#[test]
fn read_outlasts_rewrite_of_its_bundle() {
    let (mut bench, device) = open(settings());
    let id = write_all(&mut bench, 1..=2, 10)[1];
    let read = bench.store.begin_send(id).unwrap();
    bench.store.forget(GroupId(1), 0);
    (0..100).for_each(|_| bench.poll());
    assert_eq!((device.list().len(), bench.chunk(read, 0).len()), (2, 4096));
    bench.store.end_read(read);
    bench.settle();
    assert_eq!(disk_bytes(&device), 2 * MEMBER_BYTES);
}

#[test]
fn damage_to_one_block_costs_at_most_one_snapshot() {
    for block in 0..8 {
        let (mut bench, device) = open(settings());
        write_all(&mut bench, 1..=3, 10);
        let ids = write_all(&mut bench, 1..=3, 20);
        let (name, _) = device.list().pop().unwrap();
        assert!(device.flip(&name, block * 4096 + 40, 1));
        let mut bench = reopen(bench);
        for id in ids.into_iter().filter(|id| bench.store.header(*id).is_some()).collect::<Vec<_>>() {
            if let Err(ReadFailure::Damaged(damage)) = bench.read(id) {
                assert_eq!((&damage.file, damage.offset), (&name, block * 4096));
            }
        }
        let expected = (1..=3).map(|group| (group, if group == block.div_ceil(2) { 10 } else { 20 }));
        assert_eq!(read_all(&mut bench), expected.collect(), "block {block}");

        let dir = temp_dir();
        let path = dir.path().join(&name);
        std::fs::write(&path, device.read_file(&name).unwrap()).unwrap();
        assert_eq!(find(dir.path()).unwrap().files, std::slice::from_ref(&path));
        let all = examine_all(&path, Depth::All).unwrap();
        let offsets: Vec<u64> = all.iter().flat_map(|one| &one.damages).map(|damage| damage.offset).collect();
        assert_eq!((offsets, all.len()), (vec![block * 4096], 3 + usize::from(block % 7 == 0)));
        assert_eq!(examine(&path, Depth::All).unwrap().damages.len(), 1);
    }
}

#[test]
fn damaged_bundle_is_neither_copied_nor_removed() {
    for blocks in [&[0, 5][..], &[3], &[4]] {
        let (mut bench, device) = open(settings());
        write_all(&mut bench, 1..=2, 10);
        let before = device.list();
        blocks.iter().for_each(|block| assert!(device.flip(&before[0].0, block * 4096 + 40, 1)));
        let mut bench = reopen(bench);
        bench.store.forget(GroupId(1), 0);
        bench.settle();
        assert_eq!(device.list(), before, "{blocks:?}");
    }
}

#[test]
fn damaged_fallback_does_not_keep_removed_group_on_disk() {
    // The header and the chunk of group 2.
    for block in [3, 4] {
        let (mut bench, device) = open(settings());
        write_all(&mut bench, 1..=3, 10);
        assert!(device.flip(&device.list()[0].0, block * 4096 + 40, 1));
        write_all(&mut bench, 2..=2, 20);
        let mut bench = reopen(bench);
        bench.store.forget(GroupId(1), 0);
        bench.settle();
        assert_eq!(read_all(&mut reopen(bench)), BTreeMap::from([(2, 20), (3, 10)]), "block {block}");
    }
}

#[test]
fn replaced_damage_is_gone_after_restart() {
    let (mut bench, device) = open(settings());
    write_all(&mut bench, 1..=3, 10);
    assert!(device.flip(&device.list()[0].0, 3 * 4096 + 40, 1));
    let mut bench = reopen(bench);
    assert_eq!(bench.store.stats().damaged, 1);
    write_all(&mut bench, 2..=2, 20);
    assert_eq!(reopen(bench).store.stats().damaged, 0);
}

#[test]
fn bundle_counts_in_full_against_rate_limit() {
    const BYTES_PER_S: u64 = 1 << 20;
    let (mut bench, device) = open(SnapshotFileSettings { snapshot_bytes_per_s: BYTES_PER_S, ..settings() });
    write_all(&mut bench, 1..=100, 10);
    // The bucket starts with a twentieth of a second's bytes.
    let owed = device.list()[0].1 - BYTES_PER_S / 20;
    begin(&mut bench, 101, 10, STATE_BYTES);
    assert!(owed > BYTES_PER_S / 2 && bench.store.next_wake().0 >= owed * 1_000_000_000 / BYTES_PER_S);
}

#[test]
fn failure_of_any_operation_loses_nothing() {
    use OpKind::{Close, Open, Read, Rename, Sync, SyncDir, Write};
    for kind in [Open, Read, Write, Sync, Close, Rename, SyncDir] {
        let (mut bench, device) = open(newest_only());
        write_all(&mut bench, 1..=3, 10);
        let before = device.list();
        if kind != Read {
            device.inject(Fault::next(kind, FaultKind::Errno(libc::EIO)));
            for write in [1, 2].map(|group| begin(&mut bench, group, 20, STATE_BYTES)) {
                assert!(matches!(bench.wait(write), Err(WriteFailure::Disk(_))), "{kind:?}");
            }
        }
        // The same for a rewrite, which is tried again later.
        device.inject(Fault::next(kind, FaultKind::Errno(libc::EIO)));
        bench.store.forget(GroupId(3), 0);
        bench.settle();
        assert_eq!(device.list(), before, "{kind:?}");
        bench.now += 2_000_000_000;
        bench.settle();
        assert_eq!(read_all(&mut reopen(bench)), BTreeMap::from([(1, 10), (2, 10)]), "{kind:?}");
    }
}

/// Writes, replaces and rewrites bundles until the disk halts. Returns each group's highest durable index.
fn run_until_halted(bench: &mut Bench<SimDisk>, device: &SimDevice) -> BTreeMap<u64, u64> {
    let mut durable = BTreeMap::new();
    for (index, groups) in [(10, 1..=5), (20, 1..=2), (30, 1..=3)] {
        let writes: BTreeMap<WriteId, u64> =
            groups.map(|group| (begin(bench, group, index, STATE_BYTES), group)).collect();
        if index == 20 {
            durable.remove(&5);
            bench.store.forget(GroupId(5), 0);
        }
        while !bench.store.is_idle() {
            bench.poll();
            for event in bench.events.drain(..) {
                if let StoreEvent::Durable { write, .. } = event {
                    durable.insert(writes[&write], index);
                }
            }
            if device.halted() {
                return durable;
            }
        }
    }
    durable
}

#[test]
fn crash_after_any_operation_keeps_durable_snapshots() {
    for (seed, loses_power) in [(1, false), (2, true), (3, true), (4, true)] {
        for operations in 0.. {
            let disk = sim(100 * seed + operations);
            let device = disk.device();
            let mut bench = Bench::open(disk, newest_only());
            device.halt_after(operations);
            let durable = run_until_halted(&mut bench, &device);
            let halted = device.halted();
            drop(bench);
            device.revive();
            // The second time, the next process has removed what it found surplus.
            for loses_power in [loses_power, true] {
                if loses_power {
                    device.power_loss();
                }
                let (store, opened) = SnapshotStore::open(device.open().unwrap(), newest_only()).unwrap();
                let mut bench = Bench::of(store);
                bench.settle();
                let found = read_all(&mut bench);
                let is_kept = durable.iter().all(|(group, index)| found.get(group) >= Some(index));
                assert!(
                    is_kept && opened.damaged.is_empty(),
                    "seed {seed}, operation {operations}: {found:?} {opened:?}"
                );
                assert_eq!(bench.store.stats().file_bytes, disk_bytes(&device));
            }
            if !halted {
                assert!(operations > 30, "only {operations} operations");
                assert_eq!(durable, BTreeMap::from([(1, 30), (2, 30), (3, 30), (4, 10)]));
                break;
            }
        }
    }
}
