//! Recovery from lost segment headers and from holes that span several batches.

use std::ops::RangeInclusive;

use logdrive_wal::{FaultKind, Options, SimDisk, SimOptions, SimPlatter, StreamId, Wal};

use crate::common::{Told, batches, header, payload, settle, small};

type Log = Wal<SimDisk>;

fn new_log(options: Options) -> Log {
    Wal::open(SimDisk::new(SimOptions::default()), options, 0, &mut Told::default()).unwrap()
}

fn open(platter: &SimPlatter) -> (Log, Told) {
    let mut told = Told::default();
    (Wal::open(platter.open().unwrap(), small(), 0, &mut told).unwrap(), told)
}

/// Appends to stream 1, one batch per entry.
fn append(wal: &mut Log, indexes: RangeInclusive<u64>, mut now: u64) {
    let slot = wal.stream(StreamId(1));
    for index in indexes {
        wal.append(slot, header(index), &payload(1, index, 3000)).unwrap();
        settle(wal, &mut now);
    }
}

#[test]
fn the_first_entries_of_a_stream_are_not_lost_silently_in_an_opaque_hole() {
    let mut wal = new_log(small());
    append(&mut wal, 1..=5, 0);
    let platter = wal.into_disk().power_loss();
    for (name, offset, _) in &batches(&platter)[..2] {
        platter.damage(name, *offset, FaultKind::Lost);
    }
    assert_eq!(open(&platter).1.damaged, [(1, 2, 2), (1, 1, u64::MAX)]);
}

#[test]
fn a_state_salvaged_from_a_hole_does_not_hide_the_loss_of_a_newer_one() {
    let mut wal = new_log(small());
    let slot = wal.stream(StreamId(7));
    for state in [b"old", b"new"] {
        wal.put_state(slot, state).unwrap();
        settle(&mut wal, &mut 0);
    }
    append(&mut wal, 1..=3, 10_000);
    let platter = wal.into_disk().power_loss();
    let batches = batches(&platter);
    platter.flip(&batches[0].0, batches[0].1 + 26, 1);
    for (name, offset, _) in &batches[1..3] {
        platter.damage(name, *offset, FaultKind::Lost);
    }
    let (_, told) = open(&platter);
    assert_eq!(told.streams.states[&7], b"old");
    assert!(told.in_doubt.contains(&7), "{:?}", told.in_doubt);
}

#[test]
fn a_moved_tail_survives_the_loss_of_its_header() {
    // With a second spare file, the stale original keeps its name.
    for segments_ahead in [1, 2] {
        let mut wal = new_log(Options { segments_ahead, ..small() });
        append(&mut wal, 1..=3, 0);
        let (mut wal, _) = open(&wal.into_disk().power_loss());
        append(&mut wal, 4..=6, 0);
        let platter = wal.into_disk().power_loss();
        platter.damage(&batches(&platter).pop().unwrap().0, 0, FaultKind::Lost);
        for _ in 0..2 {
            let (_, told) = open(&platter);
            assert!(told.is_calm() && told.streams.entries[&1].keys().copied().eq(1..=6), "{segments_ahead}");
        }
    }
}

#[test]
fn a_recycled_file_with_a_garbage_header_is_not_foreign() {
    let mut wal = new_log(small());
    append(&mut wal, 1..=20, 0);
    let platter = wal.disk().platter();
    let oldest = batches(&platter)[0].0.clone();
    platter.overwrite(&oldest, 0, &[0x55; 512]);
    let slot = wal.stream(StreamId(1));
    wal.compact(slot, 20).unwrap();
    let last = (21..100).find(|&index| {
        append(&mut wal, index..=index, index * 100_000_000);
        !platter.durable_names().contains(&oldest)
    });
    let (_, told) = open(&wal.into_disk().power_loss());
    assert!(told.is_calm() && told.streams.entries[&1].keys().copied().eq(21..=last.unwrap()));
}
