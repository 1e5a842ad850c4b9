//! Running out of space, and recovering from it.

use crate::common::logs::{Log, append_each, new_log, reopen, reopen_told, seeded_log, turn, turns};
use crate::common::{Streams, batches, header, payload, settle, small};
use logdrive_wal::{AppendError, Fault, FaultKind, Health, OpKind, Options, SimDevice, StreamId, Wal};

fn read(wal: &mut Log, stream: u64, first: u64, last: u64) -> usize {
    let slot = wal.stream(StreamId(stream));
    wal.read(1, slot, first, last, u32::MAX);
    for _ in 0..1000 {
        wal.submit(1);
        wal.poll(1);
        if let Some(done) = wal.poll_read() {
            return done.result.unwrap().len();
        }
    }
    panic!("the read does not end");
}

/// Appends until it is refused; returns how many were taken.
fn fill(wal: &mut Log, stream: u64, first: u64, now: &mut u64) -> u64 {
    let slot = wal.stream(StreamId(stream));
    for index in first.. {
        let bytes = payload(stream, index, 3900);
        // Like an owner, ask first. An admitted entry must be accepted.
        match wal.admit(bytes.len() as u64 + 64) {
            Ok(()) => {
                wal.append(slot, header(index), &bytes).unwrap();
                turn(wal, now);
            }
            Err(AppendError::OutOfSpace { used, budget }) => {
                assert!(used <= budget && budget > 0);
                return index - first;
            }
            Err(error) => panic!("{error}"),
        }
        assert!(index < 100_000);
    }
    unreachable!()
}

/// Bytes of segments: the budget does not count the marks.
fn segment_bytes(device: &SimDevice) -> u64 {
    device.list().iter().filter(|(name, _)| name.ends_with(".seg")).map(|(_, len)| len).sum()
}

/// Batches of one block in a segment: not its header, and not its seal.
const SEGMENT_BATCHES: u64 = 14;

fn budget(segments: u64) -> Options {
    Options { budget_bytes: segments * (64 << 10), ..small() }
}

#[test]
fn full_budget_refuses_entries_but_accepts_states_and_compactions() {
    let (mut wal, device) = new_log(budget(8));
    let mut now = 0;
    let taken = fill(&mut wal, 1, 1, &mut now);
    // All but the reserve of three segments, and what the log needs for itself of the last.
    assert!((4 * SEGMENT_BATCHES..5 * SEGMENT_BATCHES).contains(&taken), "{taken}");
    assert!(matches!(wal.admit(4064), Err(AppendError::OutOfSpace { .. })));
    turns(&mut wal, &mut now, 100);
    assert_eq!(wal.durable(), wal.last_ticket());
    let files = segment_bytes(&device);
    assert!(files <= wal.space().budget_bytes, "{files} bytes of files");
    // Votes, no-ops, truncations and reads still succeed.
    let slot = wal.stream(StreamId(1));
    for number in 0..20u64 {
        wal.put_state(slot, &number.to_le_bytes()).unwrap();
        turn(&mut wal, &mut now);
    }
    wal.append(slot, header(taken + 1), b"").unwrap();
    turn(&mut wal, &mut now);
    assert_eq!(read(&mut wal, 1, 1, taken + 1) as u64, taken + 1);
    // A compaction frees segments, and appends go on.
    wal.compact(slot, taken).unwrap();
    turns(&mut wal, &mut now, 10);
    assert!(wal.admit(1000).is_ok());
    // The first of these entries share a segment with old states. So they are moved when space becomes short, writers are refused
    // meanwhile, and then go on.
    let mut more = fill(&mut wal, 1, taken + 2, &mut now);
    turns(&mut wal, &mut now, 20);
    assert!(wal.stats().rewrites == 1 || more + SEGMENT_BATCHES > taken, "{more}: {:?}", wal.stats());
    more += fill(&mut wal, 1, taken + 2 + more, &mut now);
    // In the end as many fit as before, but for less than a segment of the log's own records.
    assert!(more + SEGMENT_BATCHES > taken, "{more} after {taken}");
    let written = wal.stats().write_bytes;
    turns(&mut wal, &mut now, 100);
    assert_eq!(wal.stats().write_bytes, written, "nothing is moved in circles");
    assert_eq!(fill(&mut wal, 1, taken + 2 + more, &mut now), 0);
    drop(wal.into_disk().power_loss());
    let (_, found) = reopen(&device, budget(8));
    assert_eq!(found.entries[&1].len() as u64, more + 1);
    assert_eq!(found.states[&1], 19u64.to_le_bytes());
}

/// Half a segment is the share that the engine gives to groups that cannot commit. It also keeps a sixteenth of the budget free.
#[test]
fn smallest_log_keeps_taking_entries_beside_half_a_segment_that_stays() {
    const HEADROOM: u64 = 20 << 10;
    // Alone in a batch, the larger entries leave half of a block empty.
    for (batch_bytes_max, len) in [(4096, 100), (4096, 1080), (4096, 2050), (4096, 4100), (16 << 10, 2050)] {
        let (mut wal, _) = new_log(Options { batch_bytes_max, payload_bytes_max: 4100, ..budget(5) });
        let (staying, passing, mut now) = (wal.stream(StreamId(1)), wal.stream(StreamId(2)), 0);
        wal.put_state(staying, b"vote").unwrap();
        for index in 1..=(32 << 10) / (len as u64 + 30) {
            wal.append(staying, header(index), &payload(1, index, len)).unwrap();
        }
        for index in 1..=200 {
            let has_room = (0..200).any(|_| {
                turn(&mut wal, &mut now);
                wal.admit(HEADROOM + 200).is_ok()
            });
            assert!(has_room, "batches of {batch_bytes_max}, entries of {len}: {:?}", wal.stats());
            wal.append(passing, header(index), &payload(2, index, 100)).unwrap();
            wal.compact(passing, index).unwrap();
        }
        assert!(wal.stats().segments_recycled > 10, "{:?}", wal.stats());
    }
}

#[test]
fn exhausted_reserve_refuses_states_safely() {
    let (mut wal, device) = new_log(budget(5));
    let mut now = 0;
    let taken = fill(&mut wal, 1, 1, &mut now);
    let slot = wal.stream(StreamId(1));
    let mut states = 0u64;
    let state = vec![3; 4000];
    while wal.put_state(slot, &state).is_ok() {
        states += 1;
        turn(&mut wal, &mut now);
        assert!(states < 10_000);
    }
    assert!(states > 10, "{states} states in the reserve");
    turns(&mut wal, &mut now, 50);
    assert_eq!(wal.durable(), wal.last_ticket(), "what was taken is written");
    drop(wal.into_disk().power_loss());
    let (_, found) = reopen(&device, budget(5));
    assert_eq!(found.entries[&1].len() as u64, taken);
    assert_eq!(found.states[&1], state);
}

#[test]
fn restarts_at_the_budget_leave_room_for_votes() {
    let (mut wal, device) = new_log(budget(8));
    let mut now = 0;
    let taken = fill(&mut wal, 1, 1, &mut now);
    wal.close(now).unwrap();
    for restart in 0..20u64 {
        let (mut wal, found) = reopen(&device, budget(8));
        assert_eq!(found.entries[&1].len() as u64, taken);
        let slot = wal.stream(StreamId(1));
        wal.put_state(slot, &restart.to_le_bytes()).unwrap();
        turn(&mut wal, &mut now);
        assert_eq!(wal.durable(), wal.last_ticket());
        let files = segment_bytes(&device);
        assert!(files <= (8 + 3) * (64 << 10), "restart {restart}: {files} bytes of files");
        if restart % 2 == 0 {
            drop(wal.into_disk().power_loss());
        }
    }
}

#[test]
fn log_shrinks_to_lowered_budget() {
    let (mut wal, device) = new_log(budget(16));
    let mut now = 0;
    let taken = fill(&mut wal, 1, 1, &mut now);
    wal.close(now).unwrap();
    let (mut wal, _) = reopen(&device, budget(6));
    assert!(wal.space().used_bytes > wal.space().budget_bytes);
    // Each is a write of its own, as when one group after the other has its snapshot.
    for other in 2..22 {
        let slot = wal.stream(StreamId(other));
        wal.put_state(slot, b"a vote").unwrap();
        turn(&mut wal, &mut now);
    }
    let slot = wal.stream(StreamId(1));
    wal.compact(slot, taken).unwrap();
    settle(&mut wal, &mut now);
    let goes_on = |wal: &mut Wal<_>| wal.append(slot, header(taken + 1), b"and goes on").is_ok();
    let mut turns = 0;
    while !goes_on(&mut wal) {
        turn(&mut wal, &mut now);
        turns += 1;
        assert!(turns < 10_000, "{:?}", wal.space());
    }
    let space = wal.space();
    assert!(space.used_bytes <= space.budget_bytes, "{space:?}");
}

#[test]
fn restarts_do_not_fill_the_disk() {
    let (wal, device) = new_log(small());
    drop(wal);
    let mut now = 0;
    for restart in 1..=60u64 {
        let (mut wal, found) = reopen(&device, small());
        assert_eq!(found.entries.get(&1).map_or(0, |e| e.len()) as u64, restart - 1);
        let slot = wal.stream(StreamId(1));
        wal.append(slot, header(restart), b"one entry per life").unwrap();
        settle(&mut wal, &mut now);
        drop(wal.into_disk().crash_kill());
    }
    // A segment of 14 blocks is left behind when it is almost half full.
    assert!(device.list().len() <= 60 / 6 + 4, "{:?}", device.list());
}

fn write_faults(fault: FaultKind) {
    let (mut wal, device) = new_log(small());
    let mut now = 0;
    let slot = wal.stream(StreamId(1));
    wal.append(slot, header(1), b"before").unwrap();
    settle(&mut wal, &mut now);
    let durable = wal.durable();
    let full = Fault { durable: Some(true), times: u32::MAX, ..Fault::next(OpKind::Write, fault) };
    device.inject(full);
    // Two batches under way, more behind them.
    for index in 2..=3 {
        wal.append(slot, header(index), format!("entry {index}").as_bytes()).unwrap();
        wal.submit(now);
    }
    wal.append(slot, header(4), b"entry 4").unwrap();
    for _ in 0..40 {
        turn(&mut wal, &mut now);
        assert_eq!(*wal.health(), Health::OutOfSpace);
        assert_eq!(wal.durable(), durable, "nothing was acknowledged");
    }
    // It tries again ten times a second, not at every turn.
    assert!((2..=24).contains(&wal.stats().writes_repeated), "{}", wal.stats().writes_repeated);
    assert!(matches!(wal.admit(10), Err(AppendError::OutOfSpace { .. })));
    assert_eq!(read(&mut wal, 1, 1, 1), 1);
    // What waits to be written is read from memory.
    assert_eq!(read(&mut wal, 1, 1, 4), 4);
    // Space returns: the log goes on by itself, nothing is lost or written twice.
    device.clear_faults();
    turns(&mut wal, &mut now, 10);
    assert_eq!(*wal.health(), Health::Running);
    assert_eq!(wal.durable(), wal.last_ticket());
    wal.append(slot, header(5), b"entry 5").unwrap();
    settle(&mut wal, &mut now);
    drop(wal.into_disk().power_loss());
    let (_, found) = reopen(&device, small());
    let payloads: Vec<_> = found.entries[&1].values().map(|(_, _, p)| p.clone()).collect();
    assert_eq!(payloads, ["before", "entry 2", "entry 3", "entry 4", "entry 5"].map(str::as_bytes));
}

#[test]
fn full_disk_pauses_writes_serves_reads_and_recovers() {
    write_faults(FaultKind::Errno(libc::ENOSPC));
}

#[test]
fn short_write_counts_as_full_disk_and_is_retried_in_place() {
    write_faults(FaultKind::Short(512));
}

#[test]
fn crash_on_full_disk_loses_nothing_acknowledged() {
    for seed in 0..50 {
        let (mut wal, device) = seeded_log(seed, small());
        let mut now = 0;
        let slot = wal.stream(StreamId(1));
        wal.append(slot, header(1), b"before").unwrap();
        settle(&mut wal, &mut now);
        device.inject(Fault { times: 3, ..Fault::next(OpKind::Write, FaultKind::Short(1024)) });
        for index in 2..=4 {
            wal.append(slot, header(index), &payload(1, index, 3000)).unwrap();
            wal.submit(now);
        }
        turn(&mut wal, &mut now);
        drop(if seed % 2 == 0 { wal.into_disk().power_loss() } else { wal.into_disk().crash_kill() });
        let (_, found) = reopen(&device, small());
        assert_eq!(found.entries[&1].keys().copied().collect::<Vec<_>>(), [1]);
    }
}

#[test]
fn log_closes_on_full_disk_despite_refused_operations() {
    let mut refused = 0;
    for skip in 0..40 {
        for appends in [0, 1, 40] {
            let (wal, device) = new_log(small());
            wal.close(0).unwrap();
            let errno = FaultKind::Errno(libc::ENOSPC);
            device.inject(Fault { times: u32::MAX, ..Fault::at(OpKind::Write, skip, errno) });
            let Ok(mut wal) = Wal::open(device.open().unwrap(), small(), 0, &mut Streams::default()) else {
                continue;
            };
            let mut now = 0;
            let slot = wal.stream(StreamId(1));
            let mut acknowledged = 0;
            for index in 1..=appends {
                if wal.append(slot, header(index), &payload(1, index, 3000)).is_err() {
                    break;
                }
                turn(&mut wal, &mut now);
                acknowledged = if wal.durable() == wal.last_ticket() { index } else { acknowledged };
            }
            if let Err(error) = wal.close(now) {
                assert!(error.is_out_of_space(), "{skip} writes, {appends} appends: {error}");
                refused += 1;
            }
            device.clear_faults();
            let (_, found) = reopen(&device, small());
            let found = found.entries.get(&1).map_or(0, |entries| entries.len());
            assert!(
                found as u64 >= acknowledged,
                "{skip} writes, {appends} appends: {found} of {acknowledged}"
            );
        }
    }
    assert!(refused > 20, "{refused}");
}

#[test]
fn no_room_for_new_segment_refuses_entries_and_recovers() {
    let (mut wal, device) = new_log(small());
    let mut now = 0;
    // Two segments are there already; a third does not fit, by a few blocks.
    device.set_capacity((2 + 3) * (64 << 10) - 20_000);
    let taken = fill(&mut wal, 1, 1, &mut now);
    assert!(taken >= 15, "{taken}");
    assert_eq!(*wal.health(), Health::OutOfSpace);
    turns(&mut wal, &mut now, 20);
    assert_eq!(wal.durable(), wal.last_ticket());
    assert!(device.list().iter().all(|(name, _)| !name.ends_with(".new")), "{:?}", device.list());
    assert_eq!(read(&mut wal, 1, 1, taken) as u64, taken);
    device.set_capacity(1 << 30);
    turns(&mut wal, &mut now, 40);
    assert_eq!(*wal.health(), Health::Running);
    let slot = wal.stream(StreamId(1));
    wal.append(slot, header(taken + 1), b"after").unwrap();
    settle(&mut wal, &mut now);
}

#[test]
fn close_on_full_disk_writes_the_batches_that_fit() {
    let (mut wal, device) = new_log(small());
    device.set_capacity((2 + 3) * (64 << 10) - 20_000);
    let (slot, mut last) = (wal.stream(StreamId(1)), 0);
    while wal.append(slot, header(last + 1), &payload(1, last + 1, 3900)).is_ok() {
        last += 1;
        if wal.admit(16 << 10).is_ok() {
            settle(&mut wal, &mut 0);
        }
    }
    assert!(wal.durable() < wal.last_ticket());
    wal.close(0).unwrap();
    assert_eq!(reopen(&device, small()).1.entries[&1].len() as u64, last);
}

#[test]
fn close_names_what_keeps_it_from_a_new_segment() {
    let (mut wal, device) = new_log(small());
    let slot = wal.stream(StreamId(1));
    (1..=100).for_each(|index| _ = wal.append(slot, header(index), &payload(1, index, 4000)).unwrap());
    device.inject(Fault { times: u32::MAX, ..Fault::next(OpKind::Open, FaultKind::Errno(libc::EMFILE)) });
    assert_eq!(wal.close(0).unwrap_err().errno, libc::EMFILE);
}

#[test]
fn log_opens_on_full_disk() {
    let (mut wal, device) = new_log(small());
    let mut now = 0;
    append_each(&mut wal, 1, 1..=40, 4000, &mut now);
    wal.close(now).unwrap();
    // The prepared segment is lost, and there is no room for another one.
    let spare = device.list().into_iter().rfind(|(name, _)| name.ends_with(".seg")).unwrap().0;
    device.remove(&spare);
    device.set_capacity(device.list().iter().map(|(_, len)| len).sum());
    let (mut wal, found) = reopen(&device, small());
    assert_eq!(found.entries[&1].len(), 40);
    assert_eq!(read(&mut wal, 1, 1, 40), 40);
    let slot = wal.stream(StreamId(1));
    assert!(matches!(wal.append(slot, header(41), b"x"), Err(AppendError::OutOfSpace { .. })));
    assert_eq!(*wal.health(), Health::OutOfSpace);
    device.set_capacity(1 << 30);
    turns(&mut wal, &mut now, 40);
    assert_eq!(*wal.health(), Health::Running);
    wal.append(slot, header(41), b"x").unwrap();
    settle(&mut wal, &mut now);
    wal.close(now).unwrap();
    assert_eq!(reopen(&device, small()).1.entries[&1].len(), 41);
}

#[test]
fn cold_states_do_not_pin_segments_and_survive() {
    let (mut wal, device) = new_log(budget(8));
    let mut now = 0;
    for stream in 100..150u64 {
        let slot = wal.stream(StreamId(stream));
        wal.put_state(slot, &stream.to_le_bytes()).unwrap();
        wal.compact(slot, stream).unwrap();
    }
    // One hot stream writes twenty times the budget and compacts as it goes.
    let slot = wal.stream(StreamId(1));
    for index in 1..=2400u64 {
        wal.append(slot, header(index), &payload(1, index, 4000)).unwrap();
        if index % 20 == 0 {
            wal.compact(slot, index - 5).unwrap();
        }
        turn(&mut wal, &mut now);
        turn(&mut wal, &mut now);
    }
    assert!(wal.stats().segments_recycled > 100, "{:?}", wal.stats());
    assert!(wal.stats().segments_created <= 8);
    drop(wal.into_disk().power_loss());
    let (_, found) = reopen(&device, budget(8));
    for stream in 100..150u64 {
        assert_eq!(found.states[&stream], stream.to_le_bytes());
        assert_eq!(found.compacted[&stream], stream);
    }
    assert_eq!(found.entries[&1].keys().copied().collect::<Vec<_>>(), (2396..=2400).collect::<Vec<_>>());
}

/// Small segments have few blocks, each vote takes one, and each segment holds some idle stream's state. A
/// restart on a full log adds a segment for votes, so the budget can be used to the last block.
#[test]
fn log_reclaims_space_after_using_last_block_of_budget() {
    const HOT: u64 = 1_000;
    for lives in 1..=6 {
        let options = Options {
            segment_bytes: 32 << 10,
            batch_bytes_max: 64 << 10,
            payload_bytes_max: 8 << 10,
            budget_bytes: 14 * (32 << 10),
            ..Options::default()
        };
        let (mut wal, device) = new_log(options.clone());
        let mut votes = 0;
        for life in 0..lives {
            if life > 0 {
                drop(wal.into_disk().power_loss());
                wal = reopen(&device, options.clone()).0;
            }
            // The clock is stopped, so reclaim does not run.
            loop {
                let stream = if votes % 5 == 0 { 1 + votes / 5 } else { HOT };
                let slot = wal.stream(StreamId(stream));
                if wal.put_state(slot, &[life; 40]).is_err() {
                    break;
                }
                votes += 1;
                settle(&mut wal, &mut 0);
            }
        }
        let mut now = 0;
        turns(&mut wal, &mut now, 200);
        let admitted = wal.admit(8 << 10);
        assert!(admitted.is_ok(), "{lives} lives, {votes} votes: {admitted:?}, {:?}", wal.stats());
    }
}

/// Writes votes until they are refused, in each of `lives` processes. The clock is stopped, so reclaim does not run.
fn vote_until_full(mut wal: Log, options: &Options, lives: u32) -> Log {
    for life in 0..lives {
        if life > 0 {
            wal = reopen_told(&wal.into_disk().power_loss(), options.clone()).0;
        }
        let hot = wal.stream(StreamId(2));
        while wal.put_state(hot, b"vote").is_ok() {
            settle(&mut wal, &mut 0);
        }
    }
    wal
}

/// Verdicts are copied before their segment is freed. If votes have used up their room, the copies must use
/// reclaim's, or the two would deadlock.
#[test]
fn full_log_copies_verdicts_even_without_room_for_votes() {
    for lives in 1..=8 {
        let options = Options { budget_bytes: 6 * (64 << 10), ..small() };
        let (mut wal, device) = new_log(options.clone());
        for index in 1..=10 {
            let slot = wal.stream(StreamId(1));
            wal.append(slot, header(index), &payload(1, index, 500)).unwrap();
            settle(&mut wal, &mut 0);
        }
        drop(wal.into_disk().power_loss());
        for (name, offset, len) in &batches(&device)[4..6] {
            device.overwrite(name, *offset, &vec![0x55; (*len as usize).next_multiple_of(4096)]);
        }
        let (mut wal, told) = reopen_told(&device, options.clone());
        let damaged = wal.stream(StreamId(1));
        for (_, first, last) in told.damaged.iter().filter(|(stream, _, last)| *stream == 1 && *last < 11) {
            for index in *first..=*last {
                wal.repair(damaged, header(index), &payload(1, index, 500)).unwrap();
            }
        }
        // The owner of this one never comes back to it.
        let stranger = wal.stream(StreamId(3));
        assert!(wal.is_tainted(stranger).is_some());
        wal = vote_until_full(wal, &options, lives);
        let (stranger, mut now) = (wal.stream(StreamId(3)), 0);
        turns(&mut wal, &mut now, 200);
        assert!(wal.admit(4000).is_ok(), "{lives} lives: {:?}, {:?}", wal.space(), wal.stats());
        assert!(wal.is_tainted(stranger).is_some(), "the verdict is told until it is dealt with");
    }
}

/// Stream 1 has three entries, of which the last is damaged. Stream 2 has a state.
fn log_with_lost_third_entry(options: &Options) -> Log {
    let (mut wal, device) = new_log(options.clone());
    let slot = wal.stream(StreamId(1));
    for index in 1..=3 {
        wal.append(slot, header(index), &payload(1, index, 500)).unwrap();
        settle(&mut wal, &mut 0);
    }
    let hot = wal.stream(StreamId(2));
    for _ in 0..3 {
        wal.put_state(hot, b"vote").unwrap();
        settle(&mut wal, &mut 0);
    }
    drop(wal.into_disk().power_loss());
    let (name, offset, _) = &batches(&device)[2];
    device.overwrite(name, *offset, &[0x55; 4096]);
    let (wal, told) = reopen_told(&device, options.clone());
    assert_eq!(told.damaged, [(1, 3, 3)]);
    wal
}

/// A lost entry cannot be moved. If it pins the oldest segment and votes have used up their room, the owner
/// must still be able to store a new term and the leader's copy. Nothing else would free space.
#[test]
fn a_lost_entry_in_the_oldest_segment_of_a_full_log_can_be_replaced() {
    for (lives, keeps_format) in (1..=8).flat_map(|lives| [(lives, false), (lives, true)]) {
        let options = Options { budget_bytes: 6 * (64 << 10), ..small() };
        let mut wal = log_with_lost_third_entry(&options);
        wal = vote_until_full(wal, &options, lives);
        wal.keep_format_of_first_release(keeps_format);
        let (slot, mut now) = (wal.stream(StreamId(1)), 0);
        let what = format!("{lives} lives, {keeps_format}");
        turns(&mut wal, &mut now, 200);
        assert!(wal.admit(4000).is_err(), "{what}: the entry holds the log");
        wal.put_state(slot, b"the leader's term").unwrap_or_else(|error| panic!("{what}: {error}"));
        turn(&mut wal, &mut now);
        assert!(wal.admit_repair(slot, 2 * 564), "{what}: {:?}", wal.space());
        for index in 3..=4 {
            wal.append(slot, header(index), &payload(1, index, 500)).unwrap();
        }
        turns(&mut wal, &mut now, 200);
        assert!(wal.admit(4000).is_ok(), "{what}: {:?}, {:?}", wal.space(), wal.stats());
    }
}

/// In the first release's format, a stream with a repaired entry cannot be moved either.
#[test]
fn repaired_entry_that_pins_a_full_log_can_be_compacted() {
    let options = Options { budget_bytes: 6 * (64 << 10), ..small() };
    let mut wal = log_with_lost_third_entry(&options);
    wal.keep_format_of_first_release(true);
    let (slot, hot, mut now) = (wal.stream(StreamId(1)), wal.stream(StreamId(2)), 0);
    wal.repair(slot, header(3), &payload(1, 3, 500)).unwrap();
    while wal.put_state(hot, b"vote").is_ok() {
        settle(&mut wal, &mut now);
    }
    turns(&mut wal, &mut now, 200);
    assert!(wal.admit(4000).is_err() && wal.put_state(hot, b"vote").is_err(), "the entry holds the log");
    assert!(!wal.admit_repair(slot, 564), "appends would take the room of the compaction");

    wal.put_state(slot, b"the leader's term").unwrap();
    while wal.put_state(slot, b"vote").is_ok() | wal.put_state(hot, b"vote").is_ok() {
        settle(&mut wal, &mut now);
    }
    assert!(wal.admit_discard(slot, 200), "elections leave room for the discard");
    wal.put_state(slot, b"after a snapshot").unwrap();
    wal.compact(slot, 3).unwrap();
    turns(&mut wal, &mut now, 200);
    assert!(wal.admit(4000).is_ok(), "{:?}, {:?}", wal.space(), wal.stats());
}
