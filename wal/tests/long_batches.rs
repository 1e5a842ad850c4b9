//! While the disk is behind, large records share batches beyond `batch_bytes_max`.

use logdrive_wal::{Options, SimDevice, SimDisk, Wal};

use crate::common::logs::{reopen_told, seeded_log};
use crate::common::{Streams, append, batches};

const LARGE: usize = 64 << 10;
const SEGMENT_BYTES: u64 = 16 << 20;
const WRITE_NANOS: u64 = 1_000_000;

fn options() -> Options {
    Options { segment_bytes: SEGMENT_BYTES, budget_bytes: 6 * SEGMENT_BYTES, ..Options::default() }
}

fn largest_batch(seed: u64, load: (usize, usize), pause_nanos: u64, waits: bool) -> u32 {
    largest_batch_after(|_| {}, seed, load, pause_nanos, waits)
}

/// Appends `bytes` in records of `len`, 128 KiB at a time with `pause_nanos` between, or until the log is full. The power fails at
/// once, or when all is durable. Checks what is left, and returns the largest batch.
fn largest_batch_after(
    prepare: impl Fn(&mut Wal<SimDisk>),
    seed: u64,
    (bytes, len): (usize, usize),
    pause_nanos: u64,
    waits: bool,
) -> u32 {
    let (mut wal, _) = seeded_log(seed, options());
    wal.disk().set_latency(WRITE_NANOS / 2..WRITE_NANOS * 3 / 2);
    prepare(&mut wal);
    let (mut model, mut tickets, mut now) = (Streams::default(), Vec::new(), 0);
    let mut turn = |wal: &mut Wal<SimDisk>, nanos| {
        wal.submit(now);
        now += nanos;
        wal.disk().advance(now);
        wal.poll(now);
    };
    for index in 1..=(bytes / len) as u64 {
        if wal.admit(len as u64 + 64).is_err() {
            break;
        }
        append(&mut wal, &mut model, 1, index, len).unwrap();
        tickets.push(wal.last_ticket());
        if (index as usize * len).is_multiple_of(128 << 10) {
            turn(&mut wal, pause_nanos);
        }
    }
    for _ in 0..if waits { 1_000 } else { 0 } {
        turn(&mut wal, WRITE_NANOS);
    }
    let acknowledged = tickets.partition_point(|ticket| *ticket <= wal.durable());
    assert!(!waits || acknowledged == tickets.len(), "all that was admitted is written");
    assert!(wal.space().used_bytes <= options().budget_bytes - 3 * SEGMENT_BYTES, "the reserve is untouched");
    let device = wal.into_disk().power_loss();
    assert_recovers(&device, &model, acknowledged);
    batches(&device).into_iter().map(|(_, _, bytes)| bytes).max().unwrap()
}

fn assert_recovers(device: &SimDevice, model: &Streams, acknowledged: usize) {
    let (_, told) = reopen_told(&device.copy(1), options());
    let found = &told.streams.entries[&1];
    assert!(told.is_calm() && found.len() >= acknowledged, "{} of {acknowledged}", found.len());
    assert!(found.iter().eq(model.entries[&1].iter().take(found.len())));
}

#[test]
fn only_large_records_on_a_busy_disk_get_long_batches() {
    let usual = options().batch_bytes_max;
    assert!(largest_batch(1, (12 << 20, LARGE), WRITE_NANOS / 10, true) > 3 * usual);
    assert!(largest_batch(1, (12 << 20, LARGE), 2 * WRITE_NANOS, true) <= usual);
    assert!(largest_batch(1, (2 << 20, LARGE), WRITE_NANOS / 10, true) <= usual, "a burst is not enough");
    assert!(largest_batch(1, (12 << 20, 8 << 10), WRITE_NANOS / 10, true) <= usual);
}

#[test]
fn slow_disk_or_owner_forbids_long_batches() {
    let (usual, load) = (options().batch_bytes_max, (12 << 20, LARGE));
    let slow = |wal: &mut Wal<SimDisk>| wal.disk().set_latency(30 * WRITE_NANOS..31 * WRITE_NANOS);
    assert!(largest_batch_after(slow, 1, load, 3 * WRITE_NANOS, true) <= usual);
    assert!(
        largest_batch_after(|wal| wal.allow_long_batches(false), 1, load, WRITE_NANOS / 10, true) <= usual
    );
}

#[test]
fn long_batch_fills_although_another_write_could_start() {
    let steady = |wal: &mut Wal<SimDisk>| wal.disk().set_latency(WRITE_NANOS..WRITE_NANOS + 1);
    let largest = largest_batch_after(steady, 1, (24 << 20, LARGE), WRITE_NANOS * 3 / 10, true);
    assert!(largest > options().batch_bytes_max, "{largest}");
}

#[test]
fn power_loss_among_long_batches_leaves_a_torn_tail() {
    for seed in 0..4 {
        let largest =
            largest_batch(seed, ((22 << 20) + seed as usize * 200_000, LARGE), WRITE_NANOS / 10, false);
        assert!(largest > options().batch_bytes_max);
    }
}

#[test]
fn long_batches_fill_the_budget_without_stranding_an_entry() {
    assert!(largest_batch(1, (100 << 20, LARGE), WRITE_NANOS / 10, true) > options().batch_bytes_max);
}
