//! A reception interrupted by a restart resumes in the next process.

use logdrive::snapshot::{
    BeginError, Received, SnapshotFileSettings, SnapshotId, SnapshotStore, StoreEvent, WriteId,
};
use logdrive_shard::{GroupId, Random};
use logdrive_wal::{SimDevice, SimDisk};

use super::common::{Bench, meta, settings, sim, state};

const LEN: usize = 60_000;

/// A snapshot of group 1 at an index, as another node sends it.
fn sent(index: u64) -> (SnapshotId, Vec<u8>, Vec<Vec<u8>>) {
    let mut from = Bench::open(sim(index), SnapshotFileSettings { id_seed: index, ..settings() });
    let id = from.write(meta(1, index), &state(1, index, LEN)).unwrap();
    let (header, chunks) = from.chunks(id);
    (id, header, chunks)
}

fn reopen(device: &SimDevice) -> (Bench<SimDisk>, Vec<String>) {
    let (store, opened) = SnapshotStore::open(device.open().unwrap(), settings()).unwrap();
    assert_eq!(opened.damaged, []);
    (Bench::of(store), opened.half_received)
}

/// Offers the snapshot again and waits until its progress is known.
fn resume(bench: &mut Bench<SimDisk>, header: &[u8]) -> (WriteId, u64) {
    let write = bench.store.begin_receive(header, 0).unwrap();
    if bench.store.is_resuming(write) {
        bench
            .until(|event| matches!(event, StoreEvent::Writable { write: of } if *of == write).then_some(()));
    }
    (write, bench.store.progress(write).unwrap().next)
}

/// Receives the first `count` chunks and lets them reach the disk.
fn begun(chunks: &[Vec<u8>], header: &[u8], id: SnapshotId, count: u64) -> (Bench<SimDisk>, SimDevice) {
    let disk = sim(99);
    let device = disk.device();
    let mut bench = Bench::open(disk, settings());
    let write = bench.store.begin_receive(header, 0).unwrap();
    bench.give_from(write, id, &chunks[..count as usize], 0);
    (0..20).for_each(|_| bench.poll());
    (bench, device)
}

/// The next process, after a crash with five chunks received.
fn interrupted(chunks: &[Vec<u8>], header: &[u8], id: SnapshotId) -> (Bench<SimDisk>, SimDevice) {
    let (bench, device) = begun(chunks, header, id, 5);
    drop(bench);
    (reopen(&device).0, device)
}

#[test]
fn receive_resumes_after_crash() {
    let (id, header, chunks) = sent(10);
    for count in [0, 1, 5, chunks.len() as u64 - 1] {
        let (bench, device) = begun(&chunks, &header, id, count);
        drop(bench);
        let (mut bench, half) = reopen(&device);
        assert_eq!(half.len(), 1);
        let (write, next) = resume(&mut bench, &header);
        assert_eq!(next, count, "all that the disk had");
        assert_eq!(bench.store.stats().resumed, 1);
        bench.give_from(write, id, &chunks, next);
        assert_eq!(bench.wait(write).unwrap(), id);
        assert_eq!(bench.read(id).unwrap().1, state(1, 10, LEN));
        drop(bench);
        assert_eq!(reopen(&device).1, [""; 0]);
    }
}

#[test]
fn resume_refetches_damaged_part_of_partial_file() {
    let (id, header, chunks) = sent(10);
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let count = random.below(chunks.len() as u64);
        let (bench, device) = begun(&chunks, &header, id, count);
        drop(bench);
        let name = device.list().into_iter().find(|(name, _)| name.ends_with("-part")).unwrap();
        match random.below(3) {
            0 => device.power_loss(),
            // The header, or a chunk.
            _ => drop(device.flip(&name.0, random.below(name.1), 1 << random.below(8))),
        }
        let (mut bench, _) = reopen(&device);
        let (write, next) = resume(&mut bench, &header);
        assert!(next <= count, "seed {seed}: {next} of {count}");
        for (number, chunk) in (0..).zip(&chunks).skip(next as usize) {
            assert_eq!(bench.give(write, id, number, chunk).unwrap(), Received::Taken, "seed {seed}");
        }
        assert_eq!(bench.wait(write).unwrap(), id, "seed {seed}");
        assert_eq!(bench.read(id).unwrap().1, state(1, 10, LEN), "seed {seed}");
    }
}

#[test]
fn partial_file_is_deleted_when_superseded() {
    let (id, header, chunks) = sent(10);
    let (other, other_header, other_chunks) = sent(12);
    let is_there = |device: &SimDevice| device.list().iter().any(|(name, _)| name.ends_with("-part"));
    // Another one is offered.
    let (mut bench, device) = interrupted(&chunks, &header, id);
    let write = bench.store.begin_receive(&other_header, 0).unwrap();
    bench.give_from(write, other, &other_chunks, 0);
    assert_eq!(bench.wait(write).unwrap(), other);
    bench.settle();
    assert!(!is_there(&device));
    // This node has a newer one of its own.
    let (mut bench, device) = interrupted(&chunks, &header, id);
    bench.write(meta(1, 11), b"newer").unwrap();
    bench.settle();
    assert!(!is_there(&device));
    // The group starts a new generation.
    let (mut bench, device) = interrupted(&chunks, &header, id);
    bench.store.forget(GroupId(1), 0);
    bench.settle();
    assert!(!is_there(&device));
}

#[test]
fn clean_shutdown_keeps_partial_file_and_abort_deletes_it() {
    let (id, header, chunks) = sent(10);
    let (bench, device) = begun(&chunks, &header, id, 5);
    drop(bench.store.close());
    let (mut bench, _) = reopen(&device);
    let (write, next) = resume(&mut bench, &header);
    assert_eq!(next, 5);
    bench.store.abort(write).unwrap();
    bench.settle();
    assert_eq!(device.list(), []);
}

#[test]
fn aborted_reception_removes_its_file_before_the_next_begins() {
    let (id, header, chunks) = sent(10);
    let (mut bench, _) = begun(&chunks, &header, id, 5);
    let (write, _) = resume(&mut bench, &header);
    bench.store.abort(write).unwrap();
    let again = bench.store.begin_receive(&header, 0);
    assert!(matches!(again, Err(BeginError::TooMany { .. })), "{again:?}");
    bench.settle();
    assert_eq!(resume(&mut bench, &header).1, 0);
}

#[test]
fn receive_can_be_aborted_while_resuming() {
    let (id, header, chunks) = sent(10);
    let (mut bench, device) = interrupted(&chunks, &header, id);
    let write = bench.store.begin_receive(&header, 0).unwrap();
    assert!(bench.store.is_resuming(write));
    assert_eq!(bench.store.receive(write, id, 5, &chunks[5]).unwrap(), Received::Full);
    bench.poll();
    bench.store.abort(write).unwrap();
    bench.settle();
    assert_eq!(device.list(), []);
}
