//! Logs on the simulated disk: opening them, filling them, and their owner's turns.

use std::ops::RangeInclusive;

use logdrive_wal::{OpKind, Options, ReadDone, Recovery, SimDevice, SimDisk, SimOptions, Wal};

use super::ordered::{Ordered, same, summary};
use super::{Streams, Told, append, settle};

pub(crate) type Log = Wal<SimDisk>;

pub(crate) fn new_device(seed: u64) -> SimDevice {
    SimDisk::new(SimOptions { seed, ..SimOptions::default() }).device()
}

pub(crate) fn new_log(options: Options) -> (Log, SimDevice) {
    seeded_log(SimOptions::default().seed, options)
}

pub(crate) fn seeded_log(seed: u64, options: Options) -> (Log, SimDevice) {
    let disk = SimDisk::new(SimOptions { seed, ..SimOptions::default() });
    let device = disk.device();
    (Wal::open(disk, options, 0, &mut Streams::default()).unwrap(), device)
}

/// A closed log that was created at `now`, with one entry of stream 1 in each batch.
pub(crate) fn closed_log(options: Options, mut now: u64, entries: u64, len: usize) -> (SimDevice, Streams) {
    let disk = SimDisk::new(SimOptions::default());
    let device = disk.device();
    let mut wal = Wal::open(disk, options, now, &mut Streams::default()).unwrap();
    let model = append_each(&mut wal, 1, 1..=entries, len, &mut now);
    wal.close(now).unwrap();
    (device, model)
}

/// Opens a log. `what` names the case if that fails.
#[track_caller]
pub(crate) fn recover<R: Recovery + Default>(device: &SimDevice, options: Options, what: &str) -> (Log, R) {
    let mut found = R::default();
    (Wal::open(device.open().unwrap(), options, 0, &mut found).expect(what), found)
}

#[track_caller]
pub(crate) fn reopen(device: &SimDevice, options: Options) -> (Log, Streams) {
    recover(device, options, "the log opens")
}

/// Opens a log and keeps its reports of damage.
#[track_caller]
pub(crate) fn reopen_told(device: &SimDevice, options: Options) -> (Log, Told) {
    recover(device, options, "the log opens")
}

/// Opens a log, which must replay exactly the model, in order.
#[track_caller]
pub(crate) fn assert_recovers(device: &SimDevice, options: Options, model: &Streams, what: &str) -> Log {
    let (wal, Ordered(found)) = recover(device, options, what);
    assert!(same(model, &found), "{what}: {}\n{}", summary(&found), summary(model));
    wal
}

/// Appends entries of `len` bytes, one per batch, and waits for each. Returns their model.
pub(crate) fn append_each(
    wal: &mut Log,
    stream: u64,
    indexes: RangeInclusive<u64>,
    len: usize,
    now: &mut u64,
) -> Streams {
    let mut model = Streams::default();
    for index in indexes {
        append(wal, &mut model, stream, index, len).unwrap();
        settle(wal, now);
    }
    model
}

/// Drives the log until a read ends. Time stands still.
pub(crate) fn finish_read(wal: &mut Log, now: u64) -> ReadDone {
    for _ in 0..10_000 {
        wal.submit(now);
        wal.poll(now);
        if let Some(done) = wal.poll_read() {
            return done;
        }
    }
    panic!("the read does not end");
}

pub(crate) fn reads_in_flight(wal: &mut Log) -> usize {
    wal.disk().under_way().iter().filter(|(kind, ..)| *kind == OpKind::Read).count()
}

/// Performs everything that the disk has been given but its reads.
pub(crate) fn run_all_but_reads(wal: &mut Log) {
    loop {
        let under_way = wal.disk().under_way();
        let Some(place) = under_way.iter().position(|(kind, _, _)| *kind != OpKind::Read) else { return };
        assert!(wal.disk().run_at(place));
    }
}

/// One turn of an idle owner, at the log's next deadline.
pub(crate) fn idle(wal: &mut Log, now: &mut u64) {
    let due = [wal.scrub_due_nanos(), wal.mark_due_nanos()].into_iter().flatten().min();
    *now = due.unwrap_or(*now).max(*now + 1);
    wal.submit(*now);
    wal.poll(*now);
}

/// One turn of the owner's loop, 20 ms long.
pub(crate) fn turn(wal: &mut Log, now: &mut u64) {
    *now += 20_000_000;
    wal.poll(*now);
    wal.submit(*now);
    wal.poll(*now);
    // It is asked to compact, and does not.
    while wal.poll_pressure().is_some() {}
}

/// A turn of 20 ms on a disk that is faster than the owner's loop.
pub(crate) fn fast_turn(wal: &mut Log, now: &mut u64) {
    *now += 20_000_000;
    for _ in 0..4 {
        wal.submit(*now);
        wal.poll(*now);
    }
}

pub(crate) fn turns(wal: &mut Log, now: &mut u64, count: u32) {
    (0..count).for_each(|_| turn(wal, now));
}

/// Lets `nanos` pass, then submits and polls once.
pub(crate) fn tick(wal: &mut Log, now: &mut u64, nanos: u64) {
    *now += nanos;
    wal.submit(*now);
    wal.poll(*now);
}
