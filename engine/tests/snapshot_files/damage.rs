//! Damaged files are never loaded. The store offers an older valid one or reports that there is none.

use logdrive::snapshot::{
    Compression, DamageKind, ReadFailure, SnapshotFileSettings, SnapshotStore, StoreEvent,
};
use logdrive_shard::{GroupId, Moment};
use logdrive_wal::{Fault, FaultKind, OpKind, SimDevice};

use super::common::{Bench, meta, offer, settings, sim, state};

/// A disk with snapshots of group 1 at 10 and 20, and the newer one's name.
fn two(compression: Compression, len: usize) -> (SimDevice, String) {
    let mut bench = Bench::open(sim(1), SnapshotFileSettings { compression, ..settings() });
    bench.write(meta(1, 10), &state(1, 10, 100)).unwrap();
    let mut content = state(1, 20, len);
    content[len / 2..].fill(1);
    bench.write(meta(1, 20), &content).unwrap();
    bench.settle();
    let device = bench.store.close().device();
    let name = device.list().pop().unwrap().0;
    (device, name)
}

/// Loads group 1's newest readable snapshot.
fn load(device: &SimDevice) -> (u64, Vec<u8>) {
    let mut bench = Bench::open(device.open().unwrap(), settings());
    for _ in 0..3 {
        let newest = bench.store.newest(GroupId(1), 0).unwrap().unwrap().clone();
        if let Ok((sessions, state)) = bench.read(newest.id) {
            assert_eq!(sessions, meta(1, newest.index.0).sessions);
            return (newest.index.0, state);
        }
    }
    panic!("nothing can be loaded");
}

#[test]
#[ignore = "long"]
fn any_flipped_byte_falls_back_to_older_snapshot() {
    for compression in [Compression::Off, Compression::Lz4] {
        let (device, name) = two(compression, 6000);
        assert_eq!(load(&device).0, 20);
        let len = device.read_file(&name).unwrap().len() as u64;
        assert!(len >= 8192);
        for at in 0..len {
            device.flip(&name, at, 1 << (at % 8));
            assert_eq!(load(&device), (10, state(1, 10, 100)), "byte {at} of {name}");
            device.flip(&name, at, 1 << (at % 8));
        }
        assert_eq!(load(&device).0, 20, "all is as it was");
    }
}

#[test]
fn damage_is_reported_with_location_even_if_no_snapshot_is_left() {
    let (device, name) = two(Compression::Off, 30_000);
    let old = device.list().remove(0).0;
    let place = 4096 + 3 * 4096;
    device.flip(&name, place + 2000, 4);
    device.flip(&old, 700, 1);
    let (store, opened) = SnapshotStore::open(device.open().unwrap(), settings()).unwrap();
    assert_eq!(opened.snapshots, 1);
    let [ReadFailure::Damaged(damage)] = &opened.damaged[..] else { panic!("{opened:?}") };
    assert_eq!((&damage.file, damage.offset), (&old, 0));
    assert!(matches!(damage.kind, DamageKind::HeaderCrc { .. }));
    store.close();
    let mut bench = Bench::open(device.open().unwrap(), settings());
    let id = bench.store.newest(GroupId(1), 0).unwrap().unwrap().id;
    let ReadFailure::Damaged(damage) = bench.read(id).unwrap_err() else { panic!("not damaged") };
    assert_eq!((&damage.file, damage.offset), (&name, place));
    assert!(matches!(damage.kind, DamageKind::ChunkCrc { chunk: 3, .. }), "{damage}");
    let error = bench.store.newest(GroupId(1), 0).unwrap_err();
    assert_eq!(error.damages.len(), 2);
    let text = error.to_string();
    assert!(text.contains(&name) && text.contains(&old) && text.contains("from its leader"), "{text}");
    // A new snapshot replaces the damaged ones.
    bench.write(meta(1, 30), &state(1, 30, 100)).unwrap();
    bench.settle();
    assert_eq!(bench.newest_index(1), Some(30));
    assert_eq!(bench.store.disk().device().list().len(), 1);
    assert_eq!(bench.store.stats().damaged, 2);
}

#[test]
fn good_snapshot_replaces_damaged_one_at_same_index() {
    for id_seed in 100..108 {
        let (device, name) = two(Compression::Off, 30_000);
        device.flip(&name, 4096 + 50, 1);
        let mut bench = Bench::open(device.open().unwrap(), SnapshotFileSettings { id_seed, ..settings() });
        let id = bench.store.newest(GroupId(1), 0).unwrap().unwrap().id;
        bench.read(id).unwrap_err();
        bench.write(meta(1, 20), &state(1, 20, 100)).unwrap();
        bench.settle();
        assert_eq!(device.read_file(&name), None, "seed {id_seed}");
    }
}

#[test]
fn damage_is_tracked_per_life_for_same_snapshot() {
    let (id, header, chunks) = offer(1, 20, 10_000);
    let mut to = Bench::open(sim(2), settings());
    for life in [0, 1] {
        let write = to.store.begin_receive(&header, life).unwrap();
        to.give_from(write, id, &chunks, 0);
        to.wait(write).unwrap();
    }
    let device = to.store.disk().device();
    for (name, _) in device.list() {
        assert!(device.flip(&name, 4096 + 50, 1));
    }
    for life in [1, 0] {
        to.read(id).unwrap_err();
        assert!(to.store.newest(GroupId(1), life).is_err(), "life {life}");
    }
}

#[test]
fn a_damaged_chunk_is_not_sent() {
    let (device, name) = two(Compression::Off, 30_000);
    device.flip(&name, 4096 + 2 * 4096 + 50, 1);
    let mut bench = Bench::open(device.open().unwrap(), settings());
    let id = bench.store.newest(GroupId(1), 0).unwrap().unwrap().id;
    let read = bench.store.begin_send(id).unwrap();
    bench.chunk(read, 1);
    assert!(bench.store.read_chunk(read, 2).unwrap());
    let failed = bench.until(|event| match event {
        logdrive::snapshot::StoreEvent::ReadFailed { snapshot, failure, .. } => {
            Some((*snapshot, failure.clone()))
        }
        _ => None,
    });
    assert_eq!(failed.0, id);
    assert!(failed.1.to_string().contains("chunk 2 is damaged"), "{}", failed.1);
    assert_eq!(bench.newest_index(1), Some(10));
}

#[test]
fn truncated_swapped_or_wrong_version_files_are_not_used() {
    let (device, name) = two(Compression::Off, 30_000);
    let old = device.list().remove(0).0;
    // The older one's bytes under the newer one's name.
    let swapped = device.copy(1);
    let bytes = device.read_file(&old).unwrap();
    swapped.overwrite(&name, 0, &bytes);
    let (_, opened) = SnapshotStore::open(swapped.open().unwrap(), settings()).unwrap();
    assert!(opened.damaged[0].to_string().contains("does not match the file name"), "{:?}", opened.damaged);
    // A chunk of the older one in the newer one.
    let mixed = device.copy(1);
    mixed.overwrite(&name, 4096, &bytes[4096..]);
    assert_eq!(load(&mixed).0, 10);
    // Two chunks of one file exchanged.
    let exchanged = device.copy(1);
    let bytes = device.read_file(&name).unwrap();
    exchanged.overwrite(&name, 8192, &bytes[4096..8192]);
    exchanged.overwrite(&name, 4096, &bytes[8192..12288]);
    assert_eq!(load(&exchanged).0, 10);
    // A future version with a valid checksum.
    let newer = device.copy(1);
    let mut header = bytes[..4096].to_vec();
    header[8] = 9;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..12]), &header[16..]);
    header[12..16].copy_from_slice(&crc.to_le_bytes());
    newer.overwrite(&name, 0, &header);
    let (_, opened) = SnapshotStore::open(newer.open().unwrap(), settings()).unwrap();
    assert!(opened.damaged[0].to_string().contains("format version 9"), "{:?}", opened.damaged);
}

#[test]
fn unreadable_file_falls_back_to_older_snapshot() {
    let (device, name) = two(Compression::Off, 30_000);
    let mut bench = Bench::open(device.open().unwrap(), settings());
    let id = bench.store.newest(GroupId(1), 0).unwrap().unwrap().id;
    device.inject(Fault::at(OpKind::Read, 2, FaultKind::Errno(libc::EIO)));
    let failure = bench.read(id).unwrap_err();
    assert!(matches!(failure, ReadFailure::Disk(_)) && failure.to_string().contains(&name), "{failure}");
    assert_eq!(bench.newest_index(1), Some(10));
    // Short reads are damage, wherever they happen.
    let mut bench = Bench::open(device.copy(3).open().unwrap(), settings());
    bench.store.disk_mut().inject(Fault::at(OpKind::Read, 1, FaultKind::Short(512)));
    assert!(matches!(bench.read(id).unwrap_err(), ReadFailure::Damaged(_)));
}

#[test]
fn lack_of_descriptors_or_memory_is_no_damage() {
    for errno in [libc::EMFILE, libc::ENFILE, libc::ENOMEM] {
        let (device, _) = two(Compression::Off, 30_000);
        let lack = || device.inject(Fault::next(OpKind::Open, FaultKind::Errno(errno)));
        let disk = device.open().unwrap();
        lack();
        assert!(SnapshotStore::open(disk, settings()).is_err());

        let mut bench = Bench::open(device.open().unwrap(), settings());
        let id = bench.store.newest(GroupId(1), 0).unwrap().unwrap().id;
        lack();
        let read = bench.store.begin_send(id).unwrap();
        (0..100).for_each(|_| bench.poll());
        assert_eq!(bench.events, []);
        bench.now = bench.store.next_wake().0;
        assert!(!bench.chunk(read, 0).is_empty());
        assert_eq!((bench.newest_index(1), bench.store.stats().damaged), (Some(20), 0));
    }
}

#[test]
fn blocking_read_that_lacks_descriptors_or_memory_keeps_its_file() {
    for (kind, errno) in
        [(OpKind::Open, libc::EMFILE), (OpKind::Read, libc::ENOMEM), (OpKind::Read, libc::ECANCELED)]
    {
        let (device, _) = two(Compression::Off, 30_000);
        let mut bench = Bench::open(device.open().unwrap(), settings());
        let id = bench.store.newest(GroupId(1), 0).unwrap().unwrap().id;
        device.inject(Fault::next(kind, FaultKind::Errno(errno)));
        bench.store.begin_read(id).unwrap();
        let mut events = Vec::new();
        (0..100).for_each(|_| bench.store.wait(Moment(0), &mut events));
        assert!(events.iter().any(|it| matches!(it, StoreEvent::ReadFailed { .. })), "{events:?}");
        assert_eq!((bench.newest_index(1), bench.store.stats().damaged), (Some(20), 0));
        bench.read(id).unwrap();
    }
}
