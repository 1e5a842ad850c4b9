//! Per-stream damage reports at open, repeated until the entries are repaired or discarded, or the verdict is
//! healed.

use crate::common::logs::{Log, finish_read, new_log, reopen_told, tick};
use crate::common::{Streams, batches, header, payload, settle, small};
use logdrive_wal::{AppendError, EntryHeader, ReadError, SimDevice, StreamId};

/// One entry, in a batch of its own.
fn append(wal: &mut Log, model: &mut Streams, stream: u64, index: u64, now: &mut u64) {
    crate::common::append(wal, model, stream, index, 900).unwrap();
    settle(wal, now);
}

fn put_state(wal: &mut Log, model: &mut Streams, stream: u64, what: u64, now: &mut u64) {
    let slot = wal.stream(StreamId(stream));
    wal.put_state(slot, &payload(stream, what, 16)).unwrap();
    model.states.insert(stream, payload(stream, what, 16));
    settle(wal, now);
}

fn destroy(device: &SimDevice, batch: &(String, u64, u32)) {
    let (name, offset, len) = batch;
    let len = (*len as usize).next_multiple_of(4096);
    assert!(device.overwrite(name, *offset, &vec![0xa5; len]));
}

fn destroy_each(device: &SimDevice, numbers: impl IntoIterator<Item = usize>) {
    let places = batches(device);
    numbers.into_iter().for_each(|number| destroy(device, &places[number]));
}

fn read(wal: &mut Log, stream: u64, index: u64) -> Result<(EntryHeader, Vec<u8>), ReadError> {
    let slot = wal.stream(StreamId(stream));
    wal.read(3, slot, index, index, u32::MAX);
    finish_read(wal, 1).result.map(|mut entries| entries.remove(0))
}

/// Writes `each` entries to three streams in turn, then stream 2's last entry (batch `3 * each`, from 0) and
/// its state (the next batch), then more entries of stream 1.
fn log_of(each: u64, behind: u64) -> (SimDevice, Streams) {
    let (mut wal, device) = new_log(small());
    let (mut model, mut now) = (Streams::default(), 0);
    for index in 1..=each {
        (1..=3).for_each(|stream| append(&mut wal, &mut model, stream, index, &mut now));
    }
    append(&mut wal, &mut model, 2, each + 1, &mut now);
    put_state(&mut wal, &mut model, 2, 1, &mut now);
    for index in each + 1..=each + behind {
        append(&mut wal, &mut model, 1, index, &mut now);
    }
    wal.close(now).unwrap();
    (device, model)
}

fn log(behind: u64) -> (SimDevice, Streams) {
    log_of(1, behind)
}

#[test]
fn damaged_last_record_of_stream_is_identified_from_later_data() {
    // By the next batch, by the seal and the next segment's first batch, and at the end of the log by the mark.
    for behind in 0..20 {
        let (device, model) = log(behind);
        let places = batches(&device);
        let copy = device.copy(1);
        destroy(&copy, &places[3]);
        let (wal, told) = reopen_told(&copy, small());
        assert_eq!(told.damaged, [(2, 2, 2)], "{behind} behind");
        assert_eq!(told.missing(&model, "entry"), 1);
        assert!(told.in_doubt.is_empty() && !told.unknown && told.before_unknown.is_empty());
        assert!(wal.recovered().damage[0].is_exact);

        // A state is copied once the next segment starts. Until then only the directory reveals its loss.
        let is_copied = places.iter().filter(|place| place.0 != places[4].0).count() >= 2;
        let copy = device.copy(1);
        destroy(&copy, &places[4]);
        let (wal, told) = reopen_told(&copy, small());
        let in_doubt: &[u64] = if is_copied { &[] } else { &[2] };
        assert_eq!((told.in_doubt.as_slice(), told.damaged.len()), (in_doubt, 0), "{behind} behind");
        assert_eq!(told.missing(&model, "state"), 0);
        assert_eq!(wal.recovered().damage[0].states, [2]);
        assert_eq!(told.streams.states.contains_key(&2), is_copied);

        let copy = device.copy(1);
        destroy(&copy, places.last().unwrap());
        let (_, told) = reopen_told(&copy, small());
        match behind {
            0 => assert_eq!(told.in_doubt, [2]),
            _ => assert_eq!(told.damaged, [(1, 1 + behind, 1 + behind)]),
        }
    }
}

#[test]
fn lost_batch_and_directory_taint_streams_without_later_record() {
    let (device, model) = log(6);
    let places = batches(&device);
    // Stream 2's last entry, and the next batch, which holds that entry's directory and the stream's state.
    for number in [3, 4] {
        destroy(&device, &places[number]);
    }
    let (mut wal, told) = reopen_told(&device, small());
    // Stream 1 continues without a gap, so it lost nothing. The others may have.
    assert_eq!(told.damaged, [(2, 2, u64::MAX), (3, 2, u64::MAX)]);
    // The second batch's directory survives, and shows that the only lost state was stream 2's.
    assert_eq!(told.in_doubt, [2]);
    assert!(told.unknown, "a stream may have had its only record there");
    // The hole is reported in log order, because later records may refer to replacements inside it.
    assert_eq!(told.before_unknown, [3]);
    assert_eq!(told.missing(&model, "two batches"), 1);
    assert!(!wal.recovered().damage[0].is_exact);
    // A stream that the log never named may have lost everything.
    let stranger = wal.stream(StreamId(77));
    assert_eq!((wal.is_tainted(stranger), wal.is_state_in_doubt(stranger)), (Some(0), true));
}

#[test]
fn plain_append_is_not_mistaken_for_lost_replacement() {
    let (mut wal, device) = new_log(small());
    let (mut model, mut now) = (Streams::default(), 0);
    // Another leader replaces the last three.
    for index in [1, 2, 3, 4, 5, 3, 4, 5] {
        append(&mut wal, &mut model, 2, index, &mut now);
    }
    append(&mut wal, &mut model, 1, 1, &mut now);
    wal.close(now).unwrap();
    // Damage all three, so that only the last one's directory survives.
    for place in &batches(&device)[5..8] {
        destroy(&device, place);
    }
    let (_, told) = reopen_told(&device, small());
    assert_eq!(told.damaged[0], (2, 5, 5));
    assert!(told.damaged.contains(&(2, 1, u64::MAX)), "3 and 4 are not what they were: {:?}", told.damaged);
    assert_eq!(told.before_unknown, [5]);
}

#[test]
fn gap_in_stream_is_reported_exactly_without_directory() {
    for (round, later) in [(2, true), (3, false)] {
        let (device, model) = log_of(3, 2);
        let places = batches(&device);
        let first = 3 * (round as usize - 1);
        for place in &places[first..first + 3] {
            destroy(&device, place);
        }
        let (_, told) = reopen_told(&device, small());
        assert_eq!(told.missing(&model, "three batches"), 3);
        for stream in [1, 2] {
            assert!(told.damaged.contains(&(stream, round, round)), "{:?}", told.damaged);
        }
        // The last of the three is known by its directory. Stream 3 has an entry behind the damage, or it has none.
        assert!(told.damaged.contains(&(3, round, round)), "{:?}", told.damaged);
        assert_eq!(told.damaged.contains(&(3, round + 1, u64::MAX)), !later, "{:?}", told.damaged);
    }
}

#[test]
fn verdicts_are_reported_at_every_open_until_resolved() {
    let (device, mut model) = log(6);
    destroy_each(&device, [3, 4]);
    let mut now = 0;
    for round in 0..4 {
        let (mut wal, told) = reopen_told(&device, small());
        // What was written to them since is no evidence.
        assert_eq!(told.damaged, [(2, 2, u64::MAX), (3, 2, u64::MAX)], "round {round}");
        assert_eq!(told.in_doubt, [2], "round {round}");
        assert!(told.unknown, "round {round}");
        append(&mut wal, &mut model, 3, 2 + round, &mut now);
        append(&mut wal, &mut model, 1, 8 + round, &mut now);
        match round % 2 {
            0 => wal.close(now).unwrap(),
            _ => drop(wal.into_disk().power_loss()),
        }
    }
    // The owner deals with one after the other.
    for healed in 1..=3 {
        let (mut wal, told) = reopen_told(&device, small());
        assert_eq!(told.in_doubt, if healed <= 2 { vec![2] } else { vec![] });
        let tainted: Vec<u64> = told.damaged.iter().map(|lost| lost.0).collect();
        assert_eq!(tainted, (healed.max(2)..=3).collect::<Vec<_>>());
        put_state(&mut wal, &mut model, healed, 50, &mut now);
        let slot = wal.stream(StreamId(healed));
        wal.heal(slot).unwrap();
        assert_eq!((wal.is_tainted(slot), wal.is_state_in_doubt(slot)), (None, false));
        settle(&mut wal, &mut now);
        drop(wal.into_disk().power_loss());
    }
    let (_, told) = reopen_told(&device, small());
    assert_eq!((told.damaged.len(), told.in_doubt.len()), (0, 0));
    for stream in 1..=3 {
        assert_eq!(told.streams.states[&stream], payload(stream, 50, 16));
    }
    assert_eq!(told.streams.entries[&3].len(), 5);
}

#[test]
fn verdicts_outlive_the_segments_they_are_written_in() {
    let (device, _) = log(6);
    destroy_each(&device, [3, 4]);
    let (mut wal, _) = reopen_told(&device, small());
    let (mut model, mut now) = (Streams::default(), 0);
    // The old segments go, with the damage and with the verdicts as they were written first.
    for stream in [1, 2, 3] {
        let slot = wal.stream(StreamId(stream));
        let last = wal.entries(slot).map_or(0, |(_, last)| last);
        wal.compact(slot, last).unwrap();
    }
    for index in 100..400 {
        append(&mut wal, &mut model, 9, index, &mut now);
        let slot = wal.stream(StreamId(9));
        wal.compact(slot, index - 1).unwrap();
        tick(&mut wal, &mut now, 30_000_000);
    }
    assert!(wal.stats().segments_recycled > 0);
    drop(wal.into_disk().power_loss());
    let (_, told) = reopen_told(&device, small());
    // Stream 9 first appeared after an opaque hole, so it may have lost records too.
    assert_eq!(told.in_doubt.iter().collect::<std::collections::BTreeSet<_>>(), [2, 9].iter().collect());
    assert!(told.damaged.iter().any(|lost| (lost.0, lost.2) == (2, u64::MAX)), "{:?}", told.damaged);
}

#[test]
fn damaged_entries_are_repaired_in_any_order_and_stay_repaired() {
    let (device, model) = log_of(4, 20);
    destroy_each(&device, [3, 4, 5, 12]);
    let lost = [(1, 2), (2, 2), (2, 5), (3, 2)];
    let mut now = 0;
    for (round, done) in (0..=lost.len()).enumerate() {
        let (mut wal, told) = reopen_told(&device, small());
        assert_eq!(told.repaired.len(), done, "round {round}");
        // The damage and its repairs are reported as long as the segment exists.
        assert!(lost.iter().all(|&(stream, index)| {
            told.damaged.iter().any(|&(s, first, last)| s == stream && (first..=last).contains(&index))
        }));
        if done == lost.len() {
            assert_eq!(told.streams, model);
        }
        for (number, &(stream, index)) in lost.iter().rev().enumerate() {
            let slot = wal.stream(StreamId(stream));
            let bytes = payload(stream, index, 900);
            if number < done {
                assert_eq!(read(&mut wal, stream, index).unwrap(), (header(index), bytes.clone()));
                let again = wal.repair(slot, header(index), &bytes);
                assert_eq!(again, Err(AppendError::NotDamaged { stream, index }));
            } else {
                let found = read(&mut wal, stream, index);
                assert_eq!(found, Err(ReadError::Damaged { stream, index }));
            }
            if number == done {
                wal.repair(slot, header(index), &bytes).unwrap();
                settle(&mut wal, &mut now);
            }
        }
        drop(wal.into_disk().power_loss());
    }
}

#[test]
fn replacing_or_compacting_damaged_entries_clears_loss() {
    let (device, mut model) = log_of(4, 20);
    destroy_each(&device, [3, 4, 5]);
    let (mut wal, told) = reopen_told(&device, small());
    assert_eq!(told.missing(&model, "second entries"), 3);
    let mut now = 0;
    append(&mut wal, &mut model, 1, 2, &mut now);
    let slot = wal.stream(StreamId(2));
    wal.compact(slot, 2).unwrap();
    settle(&mut wal, &mut now);
    for (stream, ranges) in [(1, 0), (2, 0), (3, 1)] {
        let slot = wal.stream(StreamId(stream));
        assert_eq!(wal.damaged_ranges(slot).len(), ranges, "stream {stream}");
    }
    let slot = wal.stream(StreamId(1));
    assert_eq!(wal.entries(slot), Some((1, 2)), "replaced from there on");
    drop(wal.into_disk().power_loss());
    let (mut wal, _) = reopen_told(&device, small());
    for (stream, ranges) in [(1, 0), (2, 0), (3, 1)] {
        let slot = wal.stream(StreamId(stream));
        assert_eq!(wal.damaged_ranges(slot).len(), ranges, "stream {stream}");
    }
}

#[test]
fn recycling_earlier_segments_does_not_widen_known_damage() {
    let (mut wal, device) = new_log(small());
    let (mut model, mut now) = (Streams::default(), 0);
    // Stream 1 begins in the oldest segment.
    let oldest = device.list()[0].0.clone();
    let index = 4;
    (1..=index).for_each(|index| append(&mut wal, &mut model, 1, index, &mut now));
    for filler in 1.. {
        append(&mut wal, &mut model, 5, filler, &mut now);
        if batches(&device).last().is_some_and(|batch| batch.0 != oldest) {
            break;
        }
    }
    // The next one has an entry that stays, the place that will be damaged, and stream 1 goes on.
    append(&mut wal, &mut model, 2, 1, &mut now);
    let before = batches(&device).len();
    append(&mut wal, &mut model, 3, 1, &mut now);
    append(&mut wal, &mut model, 3, 2, &mut now);
    append(&mut wal, &mut model, 3, 3, &mut now);
    append(&mut wal, &mut model, 1, index + 1, &mut now);
    wal.close(now).unwrap();
    let places = batches(&device);
    for place in &places[before..before + 2] {
        destroy(&device, place);
    }
    let (mut wal, told) = reopen_told(&device, small());
    assert!(told.unknown && told.damaged.iter().all(|lost| lost.0 != 1), "{:?}", told.damaged);
    let streams: Vec<_> = [1, 2, 3].map(|stream| wal.stream(StreamId(stream))).into();
    for &stream in &streams {
        wal.heal(stream).unwrap();
    }
    // Compact stream 1's entries before the hole. The compaction record follows its later entries.
    append(&mut wal, &mut model, 1, index + 2, &mut now);
    wal.compact(streams[0], index).unwrap();
    let filler = wal.stream(StreamId(5));
    let last = wal.entries(filler).unwrap().1;
    wal.compact(filler, last).unwrap();
    settle(&mut wal, &mut now);
    let other = wal.stream(StreamId(4));
    let mut written = 0;
    while device.list().iter().any(|(name, _)| *name == oldest) {
        written += 1;
        assert!(written < 1_000, "{:?}: the oldest is never recycled", device.list());
        append(&mut wal, &mut model, 4, written, &mut now);
        wal.compact(other, written - 1).unwrap();
        tick(&mut wal, &mut now, 30_000_000);
    }
    wal.close(now).unwrap();
    let (wal, told) = reopen_told(&device, small());
    assert!(told.damaged.iter().all(|lost| lost.0 != 1), "{:?}", told.damaged);
    assert!(!told.in_doubt.contains(&1));
    assert_eq!(wal.recovered().damage.len(), 1, "the damage is still there");
}
