//! Old segments become free whatever holds them: owners are asked, and cold streams are rewritten. Crashes meanwhile are
//! in `reclaim_crash.rs`.

use std::collections::BTreeMap;

use crate::common::logs::{Log, assert_recovers, fast_turn, finish_read, new_log, reopen_told, seeded_log};
use crate::common::ordered::HOT;
use crate::common::{Streams, append, header, payload, settle, smaller_segments};
use logdrive_wal::{AppendError, EntryHeader, Options, SimDevice, StreamId};

fn options(segments: u64) -> Options {
    Options { budget_bytes: segments * (32 << 10), reclaim_patience_ms: 100, ..smaller_segments() }
}

fn read(wal: &mut Log, stream: u64, first: u64, last: u64, now: &mut u64) -> Vec<(EntryHeader, Vec<u8>)> {
    let slot = wal.stream(StreamId(stream));
    let mut all = Vec::new();
    while all.len() as u64 <= last - first {
        wal.read(1, slot, first + all.len() as u64, last, u32::MAX);
        let done = finish_read(wal, *now);
        all.extend(done.result.unwrap());
    }
    all
}

fn files_bytes(device: &SimDevice) -> u64 {
    device.list().iter().map(|(_, len)| len).sum()
}

/// One hot stream writes, and keeps its last few entries.
fn run_hot(
    wal: &mut Log,
    model: &mut Streams,
    bytes: u64,
    now: &mut u64,
    mut each: impl FnMut(&mut Log, u64),
) {
    let slot = wal.stream(StreamId(HOT));
    let start = wal.entries(slot).map_or(1, |(_, last)| last + 1);
    for index in start..start + bytes / 3000 {
        // A writer that is refused tries again.
        let mut tries = 0;
        while let Err(error) = append(wal, model, HOT, index, 3000) {
            tries += 1;
            assert!(tries < 50, "entry {index} of the hot stream: {error}; {:?}", wal.stats());
            fast_turn(wal, now);
        }
        if index % 8 == 0 {
            wal.compact(slot, index - 4).unwrap();
            model.compact(HOT, index - 4);
        }
        fast_turn(wal, now);
        each(wal, index);
    }
}

#[test]
fn cold_streams_are_asked_to_compact_then_rewritten_within_budget() {
    let options = options(16);
    let budget = options.budget_bytes;
    let (mut wal, device) = new_log(options.clone());
    let (mut model, mut now) = (Streams::default(), 0);
    for stream in 1..=20 {
        for index in 1..=6 {
            append(&mut wal, &mut model, stream, index, 300).unwrap();
        }
        fast_turn(&mut wal, &mut now);
    }
    let mut asked = BTreeMap::new();
    run_hot(&mut wal, &mut model, 20 * budget, &mut now, |wal, _| {
        while let Some((slot, bytes)) = wal.poll_pressure() {
            *asked.entry(wal.stream_id(slot)).or_insert(0u64) += 1;
            assert!((1000..20_000).contains(&bytes), "{bytes}");
        }
        let used = files_bytes(&device);
        assert!(used <= budget, "{used} bytes of files");
    });
    let stats = wal.stats();
    // Whatever was rewritten, its owner was asked before.
    assert!((1..=20).all(|stream| asked.contains_key(&StreamId(stream))), "{asked:?}");
    let times: u64 = asked.values().sum();
    assert!(times >= stats.rewrites, "asked {times} times: {stats:?}");
    assert!(stats.rewrites >= 40, "every cold stream again and again: {stats:?}");
    assert_eq!((stats.refused, stats.rewrites_abandoned), (0, 0), "{stats:?}");
    for stream in 1..=20 {
        let found = read(&mut wal, stream, 1, 6, &mut now);
        for (place, bytes) in found {
            assert_eq!((place, &bytes), (header(place.index), &payload(stream, place.index, 300)));
        }
    }
    settle(&mut wal, &mut now);
    drop(wal.into_disk().power_loss());
    assert_recovers(&device, options, &model, "after the crash");
}

#[test]
fn forgotten_stream_leaves_the_log_and_no_entry_returns() {
    let (options, forgotten, kept) = (options(16), HOT + 1, HOT + 2);
    // The power fails before, while and after its segments are freed.
    for round in 0..=12 {
        let (mut wal, device) = new_log(options.clone());
        let (mut model, mut now) = (Streams::default(), 0);
        for stream in [forgotten, kept] {
            let slot = wal.stream(StreamId(stream));
            wal.put_state(slot, b"state").unwrap();
            for index in 1..=3 {
                append(&mut wal, &mut model, stream, index, 300).unwrap();
                run_hot(&mut wal, &mut model, 15_000, &mut now, |_, _| {});
            }
            assert!(!wal.forget(slot) && wal.has_state(slot), "it has entries");
            wal.compact(slot, 3).unwrap();
        }
        let slot = wal.stream(StreamId(forgotten));
        assert!(wal.forget(slot) && !wal.has_state(slot));
        let bytes = if round < 12 { round * 30_000 } else { 3 * options.budget_bytes };
        run_hot(&mut wal, &mut model, bytes, &mut now, |_, _| {});
        settle(&mut wal, &mut now);
        drop(wal.into_disk().power_loss());

        let (_, told) = reopen_told(&device, options.clone());
        assert!(told.is_calm(), "round {round}");
        let Streams { entries, states, compacted } = told.streams;
        assert!(entries.get(&forgotten).is_none_or(BTreeMap::is_empty), "round {round}");
        assert!(states.contains_key(&kept) && compacted.contains_key(&kept), "round {round}");
        let is_gone = !states.contains_key(&forgotten) && !compacted.contains_key(&forgotten);
        assert!(is_gone || round < 12);
    }
}

#[test]
fn shrinking_frees_the_index_of_an_ended_stream() {
    let (mut wal, _) = new_log(options(16));
    let (mut model, slot) = (Streams::default(), wal.stream(StreamId(1)));
    for index in 1..=40 {
        append(&mut wal, &mut model, 1, index, index as usize * 8).unwrap();
    }
    wal.compact(slot, 40).unwrap();
    assert!(wal.index_bytes() > 0);
    wal.shrink(slot);
    assert_eq!(wal.index_bytes(), 0);
}

#[test]
fn restart_with_smaller_batches_still_trims() {
    let large = options(40);
    let (mut wal, device) = new_log(large.clone());
    let (mut model, mut now) = (Streams::default(), 0);
    // Three streams pin a segment each. A trim of those must list more replaced streams than a small batch holds.
    for round in 0..3 {
        run_hot(&mut wal, &mut model, 40_000, &mut now, |_, _| {});
        append(&mut wal, &mut model, 2000 + round, 1, 10).unwrap();
    }
    for stream in (3000..3350).chain(3000..3350) {
        append(&mut wal, &mut model, stream, 1, 10).unwrap();
    }
    settle(&mut wal, &mut now);
    drop(wal.into_disk().power_loss());
    let small = Options { batch_bytes_max: 4096, ..large };
    let mut wal = assert_recovers(&device, small.clone(), &model, "after the restart");
    let slot = wal.stream(StreamId(2000));
    wal.compact(slot, 1).unwrap();
    model.compact(2000, 1);
    (0..100).for_each(|_| fast_turn(&mut wal, &mut now));
    assert!(wal.stats().segments_recycled > 0);
    settle(&mut wal, &mut now);
    drop(wal.into_disk().power_loss());
    assert_recovers(&device, small, &model, "after the trim");
}

#[test]
fn compacting_on_request_avoids_rewrite() {
    let options = Options { reclaim_patience_ms: 2_000, ..options(24) };
    let (mut wal, _) = new_log(options);
    let (mut model, mut now) = (Streams::default(), 0);
    for stream in 1..=20 {
        for index in 1..=6 {
            append(&mut wal, &mut model, stream, index, 300).unwrap();
        }
    }
    run_hot(&mut wal, &mut model, 5 * 24 * (32 << 10), &mut now, |wal, _| {
        while let Some((slot, _)) = wal.poll_pressure() {
            let (_, last) = wal.entries(slot).unwrap();
            wal.compact(slot, last).unwrap();
        }
    });
    assert_eq!(wal.stats().rewrites, 0);
    assert!(wal.stats().segments_recycled > 50, "{:?}", wal.stats());
}

#[test]
fn stream_too_large_to_rewrite_is_asked_to_compact_again() {
    let options = Options { rewrite_bytes_max: 20 << 10, ..options(24) };
    let (mut wal, _) = new_log(options);
    let (mut model, mut now) = (Streams::default(), 0);
    for index in 1..=20 {
        append(&mut wal, &mut model, 1, index, 3000).unwrap();
    }
    let (large, mut asked, mut compacted) = (wal.stream(StreamId(1)), 0, false);
    run_hot(&mut wal, &mut model, 3 * 24 * (32 << 10), &mut now, |wal, _| {
        while let Some((slot, bytes)) = wal.poll_pressure() {
            if slot != large || compacted {
                continue;
            }
            assert!(bytes > 20 << 10, "{bytes}");
            asked += 1;
            if asked == 3 {
                wal.compact(slot, 19).unwrap();
                compacted = true;
            }
        }
    });
    assert!(compacted, "asked {asked} times");
    assert!(wal.stats().rewrites_refused >= 1, "{:?}", wal.stats());
    assert!(wal.stats().segments_recycled > 30);
}

#[test]
fn log_full_of_live_entries_refuses_writes_without_rewrite_loop() {
    let (mut wal, _) = new_log(options(16));
    let (mut model, mut now) = (Streams::default(), 0);
    let mut index = 0;
    let error = loop {
        index += 1;
        // Seven to a batch, so that little is lost.
        match append(&mut wal, &mut model, 1 + index % 10, 1 + index / 10, 1100) {
            Ok(()) if index % 7 == 0 => fast_turn(&mut wal, &mut now),
            Ok(()) => {}
            Err(error) => break error,
        }
    };
    let AppendError::OutOfSpace { used, budget } = error else { panic!("{error}") };
    assert!(used <= budget && used * 2 > budget, "{used} of {budget}");
    let written = wal.stats().write_bytes;
    (0..2_000).for_each(|_| fast_turn(&mut wal, &mut now));
    assert!(wal.stats().write_bytes <= written + (64 << 10), "{:?}", wal.stats());
    let slot = wal.stream(StreamId(1));
    assert!(!wal.would_move(&[slot]), "an owner would wait for a move that frees nothing");
    // Votes still succeed.
    let ticket = wal.put_state(slot, b"vote").unwrap();
    fast_turn(&mut wal, &mut now);
    fast_turn(&mut wal, &mut now);
    assert!(wal.durable() >= ticket);
    // The owner compacts, and writes resume.
    for stream in 1..=9 {
        let slot = wal.stream(StreamId(stream));
        let (_, last) = wal.entries(slot).unwrap();
        wal.compact(slot, last).unwrap();
    }
    (0..200).for_each(|_| fast_turn(&mut wal, &mut now));
    assert!(wal.stats().rewrites > 0, "the tenth stream holds every segment: {:?}", wal.stats());
    append(&mut wal, &mut model, 50, 1, 4000).unwrap();
}

#[test]
fn readers_get_every_entry_during_rewrite() {
    for seed in 0..30 {
        let options = Options { reclaim_patience_ms: 0, ..options(16) };
        let (mut wal, _) = seeded_log(seed, options);
        let (mut model, mut now) = (Streams::default(), 0);
        for index in 1..=60 {
            append(&mut wal, &mut model, 1, index, 500).unwrap();
            if index % 3 == 0 {
                append(&mut wal, &mut model, 2, index / 3, 2000).unwrap();
            }
            fast_turn(&mut wal, &mut now);
        }
        let reader = wal.stream(StreamId(1));
        let (mut begun, mut done) = (0, 0);
        run_hot(&mut wal, &mut model, 16 * (32 << 10), &mut now, |wal, index| {
            begun += 1;
            wal.read(index, reader, 1, 60, u32::MAX);
            while let Some(read) = wal.poll_read() {
                done += 1;
                let entries = read.result.unwrap();
                assert_eq!(entries.len(), 60, "seed {seed}");
                for (place, bytes) in entries {
                    assert!(bytes == payload(1, place.index, 500));
                }
            }
        });
        assert!(wal.stats().rewrites > 0 && done > begun / 2, "{done} of {begun}: {:?}", wal.stats());
    }
}

#[test]
fn overwrite_or_compaction_aborts_rewrite_and_keeps_stream_intact() {
    // A slow rate, so that the rewrite of a stream takes many turns.
    let options = Options { reclaim_patience_ms: 0, reclaim_bytes_per_s: 256 << 10, ..options(48) };
    let (mut wal, device) = new_log(options.clone());
    let (mut model, mut now) = (Streams::default(), 0);
    for index in 1..=100 {
        for stream in [1, 2, HOT + 3] {
            append(&mut wal, &mut model, stream, index, 1000).unwrap();
        }
        fast_turn(&mut wal, &mut now);
    }
    let (mut changes, mut last) = (0, 100);
    let mut copies = model.clone();
    run_hot(&mut wal, &mut model, 2 * 48 * (32 << 10), &mut now, |wal, index| {
        if index % 30 != 0 || wal.stats().rewritten_bytes == 0 {
            return;
        }
        changes += 1;
        match changes % 3 {
            0 => {
                let index = last - changes % 7;
                append(wal, &mut copies, 1, index, 1000).unwrap();
            }
            1 if changes < 90 => {
                let slot = wal.stream(StreamId(HOT + 3));
                wal.compact(slot, changes).unwrap();
                copies.compact(HOT + 3, changes);
            }
            _ => {
                last += 1;
                let slot = wal.stream(StreamId(1));
                let (_, end) = wal.entries(slot).unwrap();
                append(wal, &mut copies, 1, end + 1, 1000).unwrap();
                last = end + 1;
            }
        }
    });
    assert!(wal.stats().rewrites_abandoned > 0, "{:?}", wal.stats());
    assert!(wal.stats().rewrites > 0, "{:?}", wal.stats());
    for stream in [1, 2, HOT + 3] {
        model.entries.insert(stream, copies.entries[&stream].clone());
    }
    model.compacted = copies.compacted.into_iter().chain(model.compacted).collect();
    settle(&mut wal, &mut now);
    drop(wal.into_disk().crash_kill());
    assert_recovers(&device, options, &model, "after the crash");
}

#[test]
fn idle_log_requests_turns_until_reclaim_finishes() {
    let options = Options { reclaim_patience_ms: 5_000, ..options(16) };
    let (mut wal, _) = new_log(options);
    let (mut model, mut now) = (Streams::default(), 0);
    for stream in 1..=20 {
        for index in 1..=6 {
            append(&mut wal, &mut model, stream, index, 300).unwrap();
        }
    }
    // Somewhat more than half of what entries may use.
    run_hot(&mut wal, &mut model, 5 * (32 << 10), &mut now, |_, _| {});
    settle(&mut wal, &mut now);
    let before = wal.stats();
    assert_eq!(before.rewrites, 0, "owners have time: {before:?}");
    let mut turns = 0;
    while let Some(due) = wal.reclaim_due_nanos() {
        turns += 1;
        assert!(turns < 1_000, "at {now}, due {due}: {:?}", wal.stats());
        now = now.max(due) + 1;
        wal.submit(now);
        while wal.poll(now) {
            wal.submit(now);
        }
    }
    let after = wal.stats();
    assert!(
        after.rewrites >= 20 && after.segments_recycled > before.segments_recycled,
        "{turns} turns: {after:?}"
    );
    assert!(now > 5_000_000_000);
}

#[test]
fn rewrite_starting_in_oldest_segment_does_not_pin_it() {
    // Large entries: often the begin of a rewrite is the last thing in a segment, and its copies are in the next one.
    let options = Options { reclaim_patience_ms: 0, ..options(24) };
    let bytes = 10 * options.budget_bytes;
    let (mut wal, _) = new_log(options);
    let (mut model, mut now) = (Streams::default(), 0);
    for stream in 1..=10 {
        for index in 1..=2 {
            append(&mut wal, &mut model, stream, index, 5500).unwrap();
        }
        fast_turn(&mut wal, &mut now);
    }
    run_hot(&mut wal, &mut model, bytes, &mut now, |wal, _| while wal.poll_pressure().is_some() {});
    assert!(wal.stats().rewrites > 50, "{:?}", wal.stats());
}

#[test]
fn pending_rewrites_do_not_cause_refusals_below_budget() {
    for (patience, streams, len) in [(100, 10, 300), (0, 10, 300), (5_000, 6, 1_000)] {
        let options = Options { reclaim_patience_ms: patience, ..options(8) };
        let what = format!("{streams} streams with entries of {len} bytes, patience {patience}");
        let (mut wal, device) = new_log(options.clone());
        let (mut model, mut now, mut refused) = (Streams::default(), 0, 0);
        for index in 1..=6 {
            for stream in 1..=streams {
                append(&mut wal, &mut model, stream, index, len).unwrap();
            }
            fast_turn(&mut wal, &mut now);
        }
        let slot = wal.stream(StreamId(HOT));
        for index in 1..=1_500 {
            let mut tries = 0;
            while let Err(AppendError::OutOfSpace { used, budget }) = wal.admit(1064) {
                let all = wal.space().used_bytes + 3 * (32 << 10);
                assert!(
                    all >= budget && used == budget,
                    "{what}: entry {index} is refused at {used} of {budget}"
                );
                (tries, refused) = (tries + 1, refused + 1);
                assert!(tries < 400, "{what}: entry {index}: {:?}", wal.stats());
                fast_turn(&mut wal, &mut now);
            }
            append(&mut wal, &mut model, HOT, index, 1000).unwrap();
            if index % 8 == 0 {
                wal.compact(slot, index - 4).unwrap();
                model.compact(HOT, index - 4);
            }
            // Votes always succeed.
            if index % 50 == 0 {
                wal.put_state(slot, &index.to_le_bytes()).unwrap();
                model.states.insert(HOT, index.to_le_bytes().to_vec());
            }
            fast_turn(&mut wal, &mut now);
            while wal.poll_pressure().is_some() {}
        }
        assert!(wal.stats().rewrites > 0, "{what}: {:?}", wal.stats());
        assert!(refused > 0, "{what}: the budget is hit now and then");
        settle(&mut wal, &mut now);
        drop(wal.into_disk().power_loss());
        assert_recovers(&device, options, &model, &what);
    }
}
