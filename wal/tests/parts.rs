//! The oldest segment is freed whatever pins it: the owner is asked before writes are refused, streams are
//! moved in parts, and repairs and verdicts pin nothing.

use crate::common::logs::{Log, assert_recovers, fast_turn, new_log, reopen_told};
use crate::common::ordered::{HOT, Ordered, same, summary};
use crate::common::{Random, Streams, Told, append, batches, header, payload, settle};
use logdrive_testkit_base::sweep::sweep;
use logdrive_wal::{AppendError, Options, SimDevice, StreamId, Wal};

const SEGMENT: u64 = 64 << 10;
const LARGE: u64 = HOT + 1;

/// The smallest budget that there is.
fn smallest() -> Options {
    Options {
        segment_bytes: SEGMENT,
        batch_bytes_max: 8 << 10,
        payload_bytes_max: 6 << 10,
        budget_bytes: 5 * SEGMENT,
        reclaim_patience_ms: 100,
        ..Options::default()
    }
}

/// Writes and compacts one stream, retrying for a while after a refusal.
fn overwrite(wal: &mut Log, model: &mut Streams, bytes: u64, now: &mut u64) {
    let slot = wal.stream(StreamId(HOT));
    let start = wal.entries(slot).map_or(1, |(_, last)| last + 1);
    for index in start..start + bytes / 3000 {
        let mut tries = 0;
        while let Err(error) = append(wal, model, HOT, index, 3000) {
            tries += 1;
            assert!(tries < 100, "entry {index}: {error}; {:?}", wal.stats());
            fast_turn(wal, now);
            while let Some((asked, _)) = wal.poll_pressure() {
                if asked == slot {
                    wal.compact(slot, index - 1).unwrap();
                    model.compact(HOT, index - 1);
                }
            }
        }
        fast_turn(wal, now);
    }
}

fn cycle_and_compare(wal: Log, device: &SimDevice, options: &Options, model: &Streams) -> Log {
    drop(wal.into_disk().power_loss());
    assert_recovers(device, options.clone(), model, "after a power loss")
}

/// A few small, long-lived entries lie among large, short-lived ones.
#[test]
fn long_lived_small_entries_do_not_block_minimum_budget_log() {
    // Budgets need not be whole segments.
    let part = SEGMENT / 8;
    for (rewrite_bytes_max, more) in
        [(0, 0), (16 << 20, 0), (0, 6 * part), (16 << 20, 7 * part), (0, 12 * part)]
    {
        let budget_bytes = smallest().budget_bytes + more;
        let options = Options { rewrite_bytes_max, budget_bytes, ..smallest() };
        let (mut wal, device) = new_log(options.clone());
        let (mut model, mut now) = (Streams::default(), 0);
        for index in 1..=15 {
            append(&mut wal, &mut model, 1, index, 10).unwrap();
            overwrite(&mut wal, &mut model, 3000, &mut now);
        }
        for _ in 0..3 {
            overwrite(&mut wal, &mut model, 20 * options.budget_bytes, &mut now);
            settle(&mut wal, &mut now);
            wal = cycle_and_compare(wal, &device, &options, &model);
        }
    }
}

/// In the first release's format, streams can only be rewritten as a whole. That must not wait for more
/// garbage than the only sealed segment holds, because no more appears while writes are refused.
#[test]
fn long_lived_small_entries_do_not_fill_first_release_log() {
    for more in [0, 6 * SEGMENT / 8] {
        let options = Options { budget_bytes: smallest().budget_bytes + more, ..smallest() };
        let (mut wal, device) = new_log(options.clone());
        wal.keep_format_of_first_release(true);
        let (mut model, mut now, mut index) = (Streams::default(), 0, 0);
        for stream in 1..=3 {
            append(&mut wal, &mut model, stream, 1, 10).unwrap();
        }
        let hot = wal.stream(StreamId(HOT));
        for round in 0..20 {
            while wal.admit(4000).is_ok() {
                index += 1;
                append(&mut wal, &mut model, HOT, index, 3000).unwrap();
                fast_turn(&mut wal, &mut now);
            }
            wal.compact(hot, index).unwrap();
            model.compact(HOT, index);
            for _ in 0..20 {
                fast_turn(&mut wal, &mut now);
                while wal.poll_pressure().is_some() {}
            }
            let admitted = wal.admit(4000);
            assert!(admitted.is_ok(), "round {round}: {admitted:?}, {:?}", wal.stats());
        }
        assert_eq!(wal.moved_entries(), 0);
        settle(&mut wal, &mut now);
        cycle_and_compare(wal, &device, &options, &model);
    }
}

/// A stream's size is estimated from the mean of its entries, including those that were compacted.
#[test]
fn stream_that_is_larger_than_its_estimate_does_not_fill_the_log_with_copies() {
    for large in [2, 30] {
        let options = Options { budget_bytes: 16 * SEGMENT, rewrite_bytes_max: 4 << 10, ..smallest() };
        let (mut wal, device) = new_log(options.clone());
        let (mut model, mut now) = (Streams::default(), 0);
        for index in 1..=4_000 + large {
            append(&mut wal, &mut model, LARGE, index, if index > 4_000 { 5_000 } else { 1 }).unwrap();
            if index > 4_000 || index % 50 == 0 {
                fast_turn(&mut wal, &mut now);
            }
        }
        let stream = wal.stream(StreamId(LARGE));
        wal.compact(stream, 4_000).unwrap();
        model.compact(LARGE, 4_000);
        assert!(wal.entry_bytes(stream) < options.rewrite_bytes_max);
        overwrite(&mut wal, &mut model, 3 * options.budget_bytes, &mut now);
        assert!(wal.stats().rewrites_abandoned <= 1, "{:?}", wal.stats());
        settle(&mut wal, &mut now);
        cycle_and_compare(wal, &device, &options, &model);
    }
}

/// A stream that is larger than what may be rewritten at once, and that fills most of what entries may use.
#[test]
fn a_large_stream_is_moved_in_parts_and_read_back_in_order() {
    let options = Options { budget_bytes: 12 * SEGMENT, rewrite_bytes_max: SEGMENT, ..smallest() };
    let (mut wal, device) = new_log(options.clone());
    let (mut model, mut now) = (Streams::default(), 0);
    for index in 1..=100 {
        append(&mut wal, &mut model, LARGE, index, 2500).unwrap();
        fast_turn(&mut wal, &mut now);
    }
    for round in 1..=4u64 {
        let one = wal.stream(StreamId(LARGE));
        overwrite(&mut wal, &mut model, 5 * options.budget_bytes, &mut now);
        assert!(wal.moved_entries() > 50, "{:?}", wal.stats());
        // Meanwhile the stream grows, is overwritten near its end and is partly compacted.
        let (first, last) = wal.entries(one).unwrap();
        for index in last - 2..last + 4 {
            let mut tries = 0;
            while let Err(error) = append(&mut wal, &mut model, LARGE, index, 2000) {
                tries += 1;
                assert!(tries < 100, "round {round}, entry {index}: {error}; {:?}", wal.stats());
                fast_turn(&mut wal, &mut now);
            }
        }
        wal.compact(one, first + round).unwrap();
        model.compact(LARGE, first + round);
        settle(&mut wal, &mut now);
        wal.read(9, one, first + round + 1, last + 3, u32::MAX);
        let read = loop {
            fast_turn(&mut wal, &mut now);
            if let Some(read) = wal.poll_read() {
                break read.result.unwrap();
            }
        };
        assert!(read.iter().map(|(place, _)| place.index).eq(first + round + 1..=last + 3));
        assert!(read.iter().all(|(place, bytes)| model.entries[&LARGE][&place.index].2 == *bytes));
        wal = cycle_and_compare(wal, &device, &options, &model);
        assert!(wal.recovered().damage.is_empty());
    }
}

#[test]
fn owners_of_oldest_segment_are_asked_to_compact_even_without_garbage() {
    let options = Options { budget_bytes: 12 * SEGMENT, ..smallest() };
    let (mut wal, _) = new_log(options.clone());
    let (mut model, mut now, mut index) = (Streams::default(), 0, 0);
    while wal.admit(5000).is_ok() {
        index += 1;
        append(&mut wal, &mut model, 1 + index % 10, 1 + index / 10, 1100).unwrap();
        if index % 7 == 0 {
            // Little is lost by padding.
            fast_turn(&mut wal, &mut now);
        }
    }
    (0..20).for_each(|_| fast_turn(&mut wal, &mut now));
    let mut asked = 0;
    while let Some((stream, _)) = wal.poll_pressure() {
        let (_, last) = wal.entries(stream).unwrap();
        wal.compact(stream, last).unwrap();
        asked += 1;
    }
    assert_eq!(asked, 10, "all of them hold the oldest segment");
    (0..20).for_each(|_| fast_turn(&mut wal, &mut now));
    wal.admit(5000).unwrap();
}

/// A stream lost entries, and they were repaired. Its owner has begun another stream since and never comes back to this one.
#[test]
fn repaired_or_judged_entries_pin_no_segment() {
    let options = smallest();
    let (mut wal, device) = new_log(options.clone());
    let (mut model, mut now) = (Streams::default(), 0);
    for index in 1..=10 {
        append(&mut wal, &mut model, 1, index, 500).unwrap();
        append(&mut wal, &mut model, 2, index, 500).unwrap();
        settle(&mut wal, &mut now);
    }
    drop(wal.into_disk().power_loss());
    // The second batch holds the first one's directory, so this makes an opaque hole and leads to verdicts.
    for (name, offset, len) in &batches(&device)[4..6] {
        device.overwrite(name, *offset, &vec![0x55; (*len as usize).next_multiple_of(4096)]);
    }
    let (mut wal, told) = reopen_told(&device, options.clone());
    for (stream, first, last) in told.damaged.iter().filter(|(_, _, last)| *last != u64::MAX) {
        for index in *first..=*last {
            let slot = wal.stream(StreamId(*stream));
            wal.repair(slot, header(index), &payload(*stream, index, 500)).unwrap();
        }
    }
    assert!(told.unknown && !told.damaged.is_empty());
    let stranger = wal.stream(StreamId(3));
    assert!(wal.is_tainted(stranger).is_some());
    let before = wal.stats().segments_recycled;
    overwrite(&mut wal, &mut model, 20 * options.budget_bytes, &mut now);
    assert!(wal.stats().segments_recycled > before + 50);
    settle(&mut wal, &mut now);
    drop(wal.into_disk().power_loss());
    let (mut wal, again) = reopen_told(&device, options);
    for stream in [1, 2] {
        assert!(again.streams.entries[&stream].keys().copied().eq(1..=10), "{:?}", again.damaged);
    }
    let stranger = wal.stream(StreamId(3));
    assert!(wal.is_tainted(stranger).is_some(), "the verdict is told until it is dealt with");
    assert!(matches!(wal.admit(1 << 40), Err(AppendError::OutOfSpace { .. })));
}

/// Whatever the sizes of segments and entries: a log that opens with a budget works with it.
#[test]
fn every_budget_that_is_accepted_makes_progress() {
    for (segment, payload_max) in
        [(32 << 10, 100), (256 << 10, 30 << 10), (256 << 10, 118 << 10), (256 << 10, 230 << 10)]
    {
        for segments in [5, 6, 9] {
            let options = Options {
                segment_bytes: segment,
                payload_bytes_max: payload_max,
                budget_bytes: segments * segment,
                ..smallest()
            };
            let what = format!("{segments} segments of {segment} bytes, entries of {payload_max}");
            let (mut wal, device) = new_log(options.clone());
            let (mut model, mut now) = (Streams::default(), 0);
            let (hot, len) = (wal.stream(StreamId(HOT)), payload_max as usize);
            // A stream that nobody gives up takes a quarter of what entries may use.
            let stays = (segments - 3) * segment / 4 / (u64::from(payload_max) + 40);
            let rounds = 10 * options.budget_bytes / (u64::from(payload_max) + 40).max(1000);
            for index in 1..=rounds {
                let mut tries = 0;
                while append(&mut wal, &mut model, HOT, index, len).is_err() {
                    tries += 1;
                    assert!(tries < 200, "{what}: entry {index}: {:?}", wal.stats());
                    fast_turn(&mut wal, &mut now);
                    while let Some((asked, _)) = wal.poll_pressure() {
                        if asked == hot {
                            let compacted = wal.compact(hot, index - 1);
                            assert!(
                                compacted.is_ok(),
                                "{what}: entry {index}: {compacted:?}, {:?}",
                                wal.stats()
                            );
                            model.compact(HOT, index - 1);
                        }
                    }
                }
                if index % 2 == 0 && index / 2 <= stays {
                    let _ = append(&mut wal, &mut model, HOT + 1, index / 2, len);
                }
                fast_turn(&mut wal, &mut now);
            }
            settle(&mut wal, &mut now);
            cycle_and_compare(wal, &device, &options, &model);
        }
    }
}

/// A workload over streams that move: 1 to 3 are never compacted, and begin at their first entry for ever.
struct Busy {
    random: Random,
    now: u64,
    model: Streams,
    options: Options,
}

impl Busy {
    /// Appends or replaces, and waits while it is refused. False if it stays so.
    fn put(&mut self, wal: &mut Log, stream: u64, index: u64, len: usize) -> bool {
        let hot = wal.stream(StreamId(HOT));
        for _ in 0..100 {
            if append(wal, &mut self.model, stream, index, len).is_ok() {
                return true;
            }
            fast_turn(wal, &mut self.now);
            while let Some((asked, _)) = wal.poll_pressure() {
                let (_, last) = wal.entries(asked).unwrap_or_default();
                if asked == hot && last > 1 && wal.compact(hot, last - 1).is_ok() {
                    self.model.compact(HOT, last - 1);
                }
            }
        }
        false
    }

    fn write_hot(&mut self, wal: &mut Log, bytes: u64) {
        let hot = wal.stream(StreamId(HOT));
        for _ in 0..bytes / 3000 {
            let next = wal.entries(hot).map_or(1, |(_, last)| last + 1);
            if !self.put(wal, HOT, next, 3000) {
                return;
            }
            if next.is_multiple_of(8) && wal.compact(hot, next - 1).is_ok() {
                self.model.compact(HOT, next - 1);
            }
            fast_turn(wal, &mut self.now);
        }
    }

    fn step(&mut self, wal: &mut Log) {
        let id = [1, 2, 3, HOT + 1, HOT + 2, HOT + 3][self.random.below(6) as usize];
        let stream = wal.stream(StreamId(id));
        let (first, last) = wal.entries(stream).unwrap_or((1, 0));
        let live: usize =
            self.model.entries.values().flat_map(|entries| entries.values()).map(|e| e.2.len()).sum();
        let next = match self.random.below(9) {
            // All of it, or its end.
            0 => first,
            1 | 2 => first + self.random.below(last + 1 - first.min(last)),
            3 if id > HOT && last > first => {
                let upto = first + self.random.below(last - first);
                if wal.compact(stream, upto).is_ok() {
                    self.model.compact(id, upto);
                }
                return;
            }
            // Rewrite a stream that may have been moved in parts.
            6 if last > first => {
                wal.rewrite(stream);
                return self.write_hot(wal, SEGMENT);
            }
            4 | 5 => {
                let bytes = self.random.below(2 * self.options.budget_bytes);
                return self.write_hot(wal, bytes);
            }
            _ if live > 3 * SEGMENT as usize => first,
            _ => last + 1,
        };
        let (count, len) = (1 + self.random.below(25), 10 + self.random.below(3000) as usize);
        for index in next.max(1)..next.max(1) + count {
            if !self.put(wal, id, index, len) {
                return;
            }
        }
    }

    /// Runs `steps` steps, waits for durability and cuts the power.
    fn live(&mut self, mut wal: Log, steps: u64) -> u64 {
        for _ in 0..steps {
            self.step(&mut wal);
        }
        let mut turns = 0;
        while wal.durable() < wal.last_ticket() {
            fast_turn(&mut wal, &mut self.now);
            turns += 1;
            assert!(turns < 1000, "what was let in is never written: {:?} {:?}", wal.space(), wal.stats());
        }
        let moved = wal.moved_entries();
        drop(wal.into_disk().power_loss());
        moved
    }
}

fn busy(seed: u64) -> (Busy, Log, SimDevice) {
    let options = Options { budget_bytes: 10 * SEGMENT, ..smallest() };
    let (wal, device) = new_log(options.clone());
    (Busy { random: Random(seed), now: 0, model: Streams::default(), options }, wal, device)
}

#[test]
#[ignore = "long"]
fn moved_streams_recover_intact_under_any_operations() {
    let mut moved = 0;
    for seed in 1..=sweep(100) {
        let (mut busy, mut wal, device) = busy(seed);
        for life in 0..8 {
            let steps = busy.random.below(20);
            moved += busy.live(wal, steps);
            let rewritten = [0, 4 << 10, 64 << 10, 16 << 20];
            busy.options.rewrite_bytes_max = rewritten[busy.random.below(4) as usize];
            let mut found = Ordered::default();
            let opened = Wal::open(device.open().unwrap(), busy.options.clone(), busy.now, &mut found);
            wal = opened.unwrap_or_else(|error| panic!("seed {seed}, life {life}: {error}"));
            let (now, before) = (summary(&found.0), summary(&busy.model));
            assert!(same(&busy.model, &found.0), "seed {seed}, life {life}:\n{now}\n{before}");
        }
    }
    assert!(moved > 1000, "{moved} entries were moved by themselves");
}

/// Open reports the losses from a damaged block. Nothing more may go missing as the log continues and frees
/// segments.
#[test]
fn damaged_block_causes_no_later_loss() {
    // Each history with damage in many places.
    for (seed, place) in (0..sweep(100)).map(|n| (1 + n / 5, n % 5 * 4 + n / 5 % 4)) {
        let (mut busy, wal, device) = busy(seed);
        drop(wal);
        // What is moved in parts in one life may be rewritten as a whole in the next.
        let open = |busy: &mut Busy, told: &mut Told, what: &str| {
            busy.options.rewrite_bytes_max = [0, 16 << 10, 16 << 20][busy.random.below(3) as usize];
            let opened = Wal::open(device.open().unwrap(), busy.options.clone(), busy.now, told);
            opened.unwrap_or_else(|error| panic!("seed {seed}, {what}: {error}"))
        };
        for _ in 0..3 {
            let wal = open(&mut busy, &mut Told::default(), "at first");
            busy.live(wal, 12);
        }
        let places = batches(&device);
        // The newest ones may look like a torn end.
        let (name, offset, _) = &places[places.len() * 3 / 4 * place as usize / 20];
        device.overwrite(name, *offset, &[0x55; 4096]);
        let lost = |told: &Told, model: &Streams, what: &str| {
            told.missing(model, &format!("seed {seed}, place {place}, {what}"));
            let cold = model.entries.iter().filter(|(stream, _)| **stream != HOT);
            let places = cold.flat_map(|(stream, entries)| entries.keys().map(|index| (*stream, *index)));
            let has = |(stream, index): &(u64, u64)| {
                told.streams.entries.get(stream).is_some_and(|found| found.contains_key(index))
            };
            places.filter(|place| !has(place)).collect::<std::collections::BTreeSet<_>>()
        };
        let mut told = Told::default();
        let mut wal = open(&mut busy, &mut told, "damaged");
        let first = lost(&told, &busy.model, "damaged");
        for round in 1..=2 {
            let bytes = 3 * busy.options.budget_bytes;
            busy.write_hot(&mut wal, bytes);
            busy.live(wal, 0);
            let mut told = Told::default();
            let what = format!("{round} rounds later");
            wal = open(&mut busy, &mut told, &what);
            let later = lost(&told, &busy.model, &what);
            let new: Vec<_> = later.difference(&first).collect();
            assert!(new.is_empty(), "seed {seed}, place {place}, {what}, missing only now: {new:?}");
        }
    }
}

/// An owner may stop short of the limit to leave room for others. It must still be asked to compact, even if
/// the budget includes a partial segment.
#[test]
fn owners_stopping_short_of_limit_are_still_asked_to_compact() {
    for eighths in [0, 5, 6, 7, 8, 12] {
        let budget_bytes = 5 * SEGMENT + eighths * SEGMENT / 8;
        let options = Options { budget_bytes, ..smallest() };
        let (mut wal, _) = new_log(options.clone());
        let slot = wal.stream(StreamId(HOT));
        let (mut model, mut now) = (Streams::default(), 0);
        for index in 1..=5 * budget_bytes / 3000 {
            let mut tries = 0;
            while wal.admit(3100 + budget_bytes / 16).is_err() {
                tries += 1;
                assert!(tries < 100, "{eighths} eighths more, entry {index}: {:?}", wal.space());
                fast_turn(&mut wal, &mut now);
                while wal.poll_pressure().is_some() {
                    wal.compact(slot, index - 1).unwrap();
                }
            }
            append(&mut wal, &mut model, HOT, index, 3000).unwrap();
            fast_turn(&mut wal, &mut now);
        }
    }
}

/// The moved records outlive their originals, and no trim record lists the stream once it is empty.
#[test]
fn moved_entries_that_were_replaced_are_not_reported_as_lost() {
    let options = Options { budget_bytes: 12 * SEGMENT, rewrite_bytes_max: 0, ..smallest() };
    let (mut wal, device) = new_log(options.clone());
    let (mut model, mut now) = (Streams::default(), 0);
    for index in 1..=40 {
        append(&mut wal, &mut model, LARGE, index, 2500).unwrap();
        fast_turn(&mut wal, &mut now);
    }
    let (large, hot) = (wal.stream(StreamId(LARGE)), wal.stream(StreamId(HOT)));
    let mut index = 0;
    while wal.moved_entries() < 40 {
        index += 1;
        assert!(index < 1000, "{:?}", wal.stats());
        append(&mut wal, &mut model, HOT, index, 3000).unwrap();
        // Keep the newest segments, so that they are freed one at a time.
        wal.compact(hot, index.saturating_sub(15)).unwrap();
        fast_turn(&mut wal, &mut now);
    }
    append(&mut wal, &mut model, LARGE, 2, 10).unwrap();
    wal.compact(large, 2).unwrap();
    for index in index + 1..index + 30 {
        append(&mut wal, &mut model, HOT, index, 3000).unwrap();
        wal.compact(hot, index - 15).unwrap();
        fast_turn(&mut wal, &mut now);
        let (_, told) = reopen_told(&device.copy(0), options.clone());
        assert!(told.is_calm(), "{:?}", told.damaged);
    }
}

#[test]
fn damaged_moved_entry_is_reported_if_trim_record_is_damaged_too() {
    let options = Options { rewrite_bytes_max: 0, ..smallest() };
    let (mut wal, device) = new_log(options.clone());
    let (mut model, mut now) = (Streams::default(), 0);
    append(&mut wal, &mut model, LARGE, 1, 0).unwrap();
    let slot = wal.stream(StreamId(LARGE));
    wal.append(slot, header(2), b"needle").unwrap();
    wal.compact(slot, 1).unwrap();
    while wal.stats().segments_recycled == 0 {
        overwrite(&mut wal, &mut model, 3000, &mut now);
    }
    assert_eq!(wal.moved_entries(), 1);
    wal.close(now).unwrap();
    device.remove("wal-0000000000000001.seg");
    for is_salvaged in [true, false] {
        let copy = device.copy(0);
        for (name, offset, len) in batches(&copy) {
            let file = copy.read_file(&name).unwrap();
            let batch = &file[offset as usize..][..len as usize];
            copy.flip(&name, offset + 26, 1);
            if !is_salvaged && let Some(at) = batch.windows(6).position(|bytes| bytes == b"needle") {
                copy.flip(&name, offset + at as u64, 1);
            }
        }
        let (_, told) = reopen_told(&copy, options.clone());
        assert!(told.damaged.contains(&(LARGE, 2, u64::MAX)), "{is_salvaged}: {:?}", told.damaged);
    }
}
