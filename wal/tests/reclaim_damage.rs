//! Damage in logs with rewritten streams: to copies, originals, begin and end records, trim records and
//! headers. The log must open with no wrong entry and no silent loss.

use std::collections::BTreeSet;

use crate::common::logs::tick;
use crate::common::{Streams, Told, append, batches, settle};
use logdrive_wal::{Options, SimDevice, SimDisk, SimOptions, StreamId, Wal};

/// The stream that writes on and is compacted.
const HOT: u64 = 100;
const COLD_STREAMS: u64 = 6;

fn options() -> Options {
    Options {
        segment_bytes: 64 << 10,
        batch_bytes_max: 8 << 10,
        payload_bytes_max: 6 << 10,
        budget_bytes: 8 * (64 << 10),
        reclaim_patience_ms: 100,
        ..Options::default()
    }
}

/// A log with at least `rewrites` rewrites of cold streams, after a power loss, and its contents.
fn rewritten(rewrites: u64, options: &Options) -> (SimDevice, Streams) {
    let disk = SimDisk::new(SimOptions::default());
    let device = disk.device();
    device.calm();
    let mut wal = Wal::open(disk, options.clone(), 1, &mut Streams::default()).unwrap();
    let (mut model, mut now) = (Streams::default(), 1);
    for index in 1..=4 {
        for stream in 1..=COLD_STREAMS {
            append(&mut wal, &mut model, stream, index, 400).unwrap();
        }
        settle(&mut wal, &mut now);
    }
    let (hot, cold) = (wal.stream(StreamId(HOT)), wal.stream(StreamId(1)));
    let mut index = 0;
    while wal.stats().rewrites + wal.moved_entries() / 4 < rewrites {
        index += 1;
        assert!(index < 5000, "{:?}", wal.stats());
        while append(&mut wal, &mut model, HOT, index, 2500).is_err() {
            tick(&mut wal, &mut now, 20_000_000);
        }
        if index % 8 == 0 {
            wal.compact(hot, index - 4).unwrap();
            model.compact(HOT, index - 4);
        }
        if index % 40 == 0 {
            // Cold, and not dead.
            let (_, last) = wal.entries(cold).unwrap();
            let _ = append(&mut wal, &mut model, 1, last + 1, 400);
        }
        (0..4).for_each(|_| tick(&mut wal, &mut now, 5_000_000));
    }
    settle(&mut wal, &mut now);
    tick(&mut wal, &mut now, 3_000_000);
    drop(wal.into_disk().power_loss());
    (device, model)
}

/// The model's entries that were not recovered. Each must have been reported.
fn missing(told: &Told, model: &Streams, what: &str) -> BTreeSet<(u64, u64)> {
    told.missing(model, what);
    let mut missing = BTreeSet::new();
    for (stream, entries) in &model.entries {
        let found = told.streams.entries.get(stream);
        let lost = entries.keys().filter(|&index| found.is_none_or(|found| !found.contains_key(index)));
        missing.extend(lost.map(|index| (*stream, *index)));
    }
    missing
}

/// Checks that a damaged copy opens with no wrong entry or silent loss. Then writes and reopens three times,
/// which must lose nothing more. Returns the number of missing entries.
fn check(copy: &SimDevice, options: &Options, model: &Streams, what: &str) -> usize {
    let (mut model, mut first, mut now) = (model.clone(), None, 1);
    for round in 1..=3 {
        let what = format!("{what}, opened for the {round}. time");
        let mut told = Told::default();
        let opened = Wal::open(copy.open().unwrap(), options.clone(), now, &mut told);
        let mut wal = opened.unwrap_or_else(|error| panic!("{what}: {error}"));
        let lost = missing(&told, &model, &what);
        let (first, unknown) = first.get_or_insert((lost.clone(), told.unknown));
        assert!(*unknown || !told.unknown, "{what}: what is lost was known at first: {told:?}");
        let new: Vec<_> = lost.difference(first).collect();
        assert!(new.is_empty(), "{what}: missing only now: {new:?}; told {:?}", told.damaged);
        append(&mut wal, &mut model, HOT + 1, round, 100).unwrap();
        for _ in 0..20 {
            settle(&mut wal, &mut now);
            tick(&mut wal, &mut now, 20_000_000);
        }
        drop(wal.into_disk().power_loss());
    }
    first.map_or(0, |(first, _)| first.len())
}

/// No stream is small enough to be rewritten as a whole: all are moved in parts.
fn in_parts() -> Options {
    Options { rewrite_bytes_max: 0, ..options() }
}

#[test]
fn damaged_batch_after_rewrites_is_reported_or_harmless() {
    damage_each_batch(&options());
}

#[test]
fn damaged_batch_after_partial_moves_is_reported_or_harmless() {
    damage_each_batch(&in_parts());
}

fn damage_each_batch(options: &Options) {
    for rewrites in [3, COLD_STREAMS, 2 * COLD_STREAMS + 2] {
        let (device, model) = rewritten(rewrites, options);
        assert_eq!(check(&device.copy(1), options, &model, "sound"), 0);
        let places = batches(&device);
        for (number, (name, offset, len)) in places.iter().enumerate() {
            for at in [0, 41, 100, u64::from(*len) / 2, u64::from(*len) - 9] {
                let copy = device.copy(number as u64);
                copy.flip(name, offset + at, 0x10);
                let what = format!("{rewrites} rewrites, batch {number} of {}, byte {at}", places.len());
                let missing = check(&copy, options, &model, &what);
                assert!(missing <= 40, "{what}: {missing} entries are missing");
            }
        }
    }
}

#[test]
fn damaged_batch_pairs_and_headers_after_rewrites_are_never_silent() {
    damage_two_batches(&options());
}

#[test]
fn damaged_batch_pairs_after_partial_moves_are_never_silent() {
    damage_two_batches(&in_parts());
}

fn damage_two_batches(options: &Options) {
    let (device, model) = rewritten(COLD_STREAMS + 3, options);
    let places = batches(&device);
    // With and without intact headers. Without them, the batch boundaries are unknown.
    for (number, pair) in places.windows(2).enumerate() {
        for headers in [false, true] {
            let copy = device.copy(number as u64);
            for (name, offset, _) in pair {
                for sector in 0..8 {
                    copy.flip(name, offset + sector * 512 + 70, 1);
                }
                if headers {
                    copy.flip(name, offset + 8, 0x80);
                }
            }
            let what = format!("batches at {:?} and behind, headers {headers}", (&pair[0].0, pair[0].1));
            check(&copy, options, &model, &what);
        }
    }
    for (name, _) in device.list().iter().filter(|(name, _)| places.iter().any(|place| place.0 == *name)) {
        let copy = device.copy(8);
        copy.flip(name, 82, 1);
        check(&copy, options, &model, &format!("the header of {name}"));
    }
}
