//! Full disks and full budgets: nothing blocks, votes and compactions still succeed, the log still opens, and
//! compaction alone frees enough space.

use crate::common::crashes::{End, end_process};
use crate::common::logs::{Log, finish_read, new_log, recover, seeded_log, turn, turns};
use crate::common::{Streams, header, payload, settle, small};
use logdrive_wal::{
    AppendError, Fault, FaultKind, Health, OpKind, Options, SimDevice, SimDisk, SimOptions, StreamId, Wal,
};

const SEGMENT: u64 = 1 << 20;

fn options() -> Options {
    Options { segment_bytes: SEGMENT, ..small() }
}

/// Appends up to `most` entries, stopping at a refusal. Returns the next index.
fn fill(wal: &mut Log, first: u64, most: u64, now: &mut u64) -> u64 {
    let slot = wal.stream(StreamId(1));
    for index in first..first + most {
        let bytes = payload(1, index, 3900);
        // Like an owner, ask first. An admitted entry must be accepted.
        match wal.admit(bytes.len() as u64 + 64) {
            Ok(()) => {
                wal.append(slot, header(index), &bytes).unwrap();
                turn(wal, now);
            }
            Err(AppendError::OutOfSpace { used, budget }) => {
                assert!(used <= budget && budget == wal.space().budget_bytes, "{used} of {budget}");
                return index;
            }
            Err(error) => panic!("{error}"),
        }
    }
    first + most
}

fn read_all(wal: &mut Log, first: u64, last: u64) {
    let slot = wal.stream(StreamId(1));
    let mut next = first;
    while next <= last {
        wal.read(1, slot, next, last, u32::MAX);
        let done = finish_read(wal, 1);
        for (found, bytes) in done.result.unwrap() {
            assert!(found == header(next) && bytes == payload(1, next, 3900), "{found:?} at {next}");
            next += 1;
        }
    }
}

/// Shrinks the disk to the size of its files.
fn is_full(device: &SimDevice) {
    device.set_capacity(device.list().iter().map(|(_, len)| len).sum());
}

/// A disk filled by entries, a few segments behind the beginning, and the next index.
fn full_disk(seed: u64) -> (Log, SimDevice, u64, u64) {
    let (mut wal, device) = seeded_log(seed, options());
    let mut now = 0;
    let next = fill(&mut wal, 1, 600, &mut now);
    settle(&mut wal, &mut now);
    is_full(&device);
    let next = fill(&mut wal, next, 10_000, &mut now);
    assert_eq!(*wal.health(), Health::OutOfSpace);
    (wal, device, next, now)
}

#[test]
fn log_reopens_repeatedly_on_full_disk_without_spare_segment() {
    for (seed, how) in [(1, End::Close), (2, End::Kill), (3, End::Power)] {
        let (mut wal, device, next, mut now) = full_disk(seed);
        settle(&mut wal, &mut now);
        end_process(wal, how, now);
        for restart in 0..20u64 {
            let what = format!("{how:?}, restart {restart}");
            let (mut wal, found) = recover::<Streams>(&device, options(), &what);
            assert_eq!(found.entries[&1].len() as u64, next - 1, "{what}");
            let slot = wal.stream(StreamId(1));
            assert!(matches!(wal.admit(65), Err(AppendError::OutOfSpace { .. })), "{what}");
            let vote = wal.put_state(slot, &restart.to_le_bytes());
            let ticket = vote.unwrap_or_else(|error| panic!("{what}: {error}, {:?}", device.list()));
            turns(&mut wal, &mut now, 10);
            assert!(wal.durable() >= ticket, "{what}: the vote is not written, {:?}", wal.health());
            end_process(wal, how, now);
        }
        // No space is freed externally; compaction must be enough.
        let (mut wal, found) = recover::<Streams>(&device, options(), "the last time");
        assert_eq!(found.states[&1], 19u64.to_le_bytes());
        read_all(&mut wal, 1, next - 1);
        let slot = wal.stream(StreamId(1));
        wal.compact(slot, next - 5).unwrap();
        turns(&mut wal, &mut now, 100);
        assert_eq!(*wal.health(), Health::Running, "{how:?}: {:?}", wal.stats());
        let more = fill(&mut wal, next, 150, &mut now);
        assert_eq!(more, next + 150, "{how:?}");
        settle(&mut wal, &mut now);
        end_process(wal, how, now);
        let (mut wal, _) = recover::<Streams>(&device, options(), "afterwards");
        read_all(&mut wal, next - 4, more - 1);
    }
}

#[test]
fn log_with_full_last_segment_opens_and_resumes_when_space_returns() {
    let (mut wal, device, mut next, mut now) = full_disk(4);
    let slot = wal.stream(StreamId(1));
    // Use up the reserve too, with votes and compactions that free no segment.
    let mut compacted = 0;
    loop {
        let vote = wal.put_state(slot, &[7; 4000]);
        turn(&mut wal, &mut now);
        if vote.is_err() {
            compacted += 1;
            if wal.compact(slot, compacted).is_err() {
                break;
            }
        }
        assert!(compacted < 240, "the reserve lasts for ever");
    }
    settle(&mut wal, &mut now);
    drop(wal.into_disk().crash_kill());
    is_full(&device);
    let (mut wal, found) = recover::<Streams>(&device, options(), "full to the end");
    let entries = &found.entries[&1];
    let (first, end) = (*entries.first_key_value().unwrap().0, *entries.last_key_value().unwrap().0);
    next = next.min(end + 1);
    read_all(&mut wal, first, next - 1);
    assert_eq!(*wal.health(), Health::OutOfSpace);
    device.set_capacity(1 << 30);
    turns(&mut wal, &mut now, 40);
    assert_eq!(*wal.health(), Health::Running);
    assert_eq!(fill(&mut wal, next, 200, &mut now), next + 200);
}

#[test]
fn enospc_on_any_operation_is_recoverable() {
    // A directory needs blocks, too, and a file system that copies on write needs some to delete.
    let kinds = [OpKind::Open, OpKind::Write, OpKind::Sync, OpKind::Rename, OpKind::SyncDir, OpKind::Unlink];
    for (number, kind) in kinds.into_iter().enumerate() {
        for times in [1, 5] {
            for nth in 0..12 {
                let what = format!("{kind:?} {nth}, {times} times");
                let tight = Options { budget_bytes: 12 * (64 << 10), segment_bytes: 64 << 10, ..options() };
                let (mut wal, device) = seeded_log(number as u64, tight.clone());
                let (mut now, mut refused) = (0, 0);
                let fault = Fault::at(kind, nth, FaultKind::Errno(libc::ENOSPC));
                device.inject(Fault { times, ..fault });
                let slot = wal.stream(StreamId(1));
                let (mut index, mut compacted_at) = (1, 20);
                while index <= 200 {
                    match wal.append(slot, header(index), &payload(1, index, 3900)) {
                        Ok(_) => index += 1,
                        Err(AppendError::OutOfSpace { .. }) => refused += 1,
                        Err(error) => panic!("{what}: {error}"),
                    }
                    // Repeating a compaction in each turn of a refusal would only use up the reserve.
                    if index == compacted_at + 10 {
                        wal.compact(slot, index - 20).unwrap();
                        compacted_at = index;
                    }
                    turn(&mut wal, &mut now);
                    assert!(refused < 500, "{what}: {:?}", wal.health());
                }
                settle(&mut wal, &mut now);
                turns(&mut wal, &mut now, 20);
                assert_eq!(*wal.health(), Health::Running, "{what}");
                drop(wal.into_disk().power_loss());
                device.clear_faults();
                let (mut wal, found) = recover::<Streams>(&device, tight, &what);
                assert_eq!(*found.entries[&1].last_key_value().unwrap().0, 200, "{what}");
                read_all(&mut wal, 190, 200);
            }
        }
    }
}

#[test]
fn writer_at_budget_is_refused_at_once_and_accepted_entries_persist() {
    let tight = Options { budget_bytes: 6 * SEGMENT, ..options() };
    let (mut wal, _) = new_log(tight);
    let (mut now, mut next, mut refusals) = (0, 1, 0);
    let slot = wal.stream(StreamId(1));
    // The owner compacts only after a refusal. That must not lengthen a turn or delay accepted entries.
    while refusals < 40 {
        next = fill(&mut wal, next, 10_000, &mut now);
        refusals += 1;
        let taken = wal.last_ticket();
        turns(&mut wal, &mut now, 3);
        assert!(wal.durable() >= taken, "what was taken is written, refused or not");
        let vote = wal.put_state(slot, &next.to_le_bytes()).unwrap();
        let truncation = wal.append(slot, header(next - 1), b"").unwrap();
        turns(&mut wal, &mut now, 3);
        assert!(wal.durable() >= vote && wal.durable() >= truncation);
        wal.compact(slot, next - 2).unwrap();
        turns(&mut wal, &mut now, 20);
        assert!(wal.space().used_bytes <= wal.space().budget_bytes);
    }
    assert!(next > 40 * 100, "{next}");
}

#[test]
fn full_log_of_tiny_streams_regains_its_room() {
    const SEGMENT: u64 = 64 << 10;
    let options = Options { segment_bytes: SEGMENT, budget_bytes: 40 * SEGMENT, ..options() };
    let options = Options { reclaim_patience_ms: 1 << 30, rewrite_bytes_max: 1 << 20, ..options };
    let disk = SimDisk::new(SimOptions::default());
    let (device, mut now, mut streams) = (disk.device(), 0, 0);
    let mut wal = Wal::open(disk, options.clone(), 0, &mut Streams::default()).unwrap();
    // Each stream takes a block, as after the elections of many idle groups. The owner never compacts.
    let mut refused = 0;
    while streams < 1_000 {
        if wal.admit(100).is_ok() {
            streams += 1;
            let slot = wal.stream(StreamId(streams));
            wal.put_state(slot, b"vote").unwrap();
            wal.append(slot, header(1), b"x").unwrap();
        } else {
            refused += 1;
            assert!(refused < 5_000, "full for good after {streams} streams: {:?}", wal.space());
        }
        now += 1_000_000;
        wal.poll(now);
        wal.submit(now);
    }
    settle(&mut wal, &mut now);
    assert!(wal.stats().rewrites > 100);
    end_process(wal, End::Close, now);
    let (mut wal, _) = recover::<Streams>(&device, options, "tiny streams");
    for stream in 1..=streams {
        let slot = wal.stream(StreamId(stream));
        assert_eq!(wal.entries(slot), Some((1, 1)));
    }
}
