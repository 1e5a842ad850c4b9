//! Repairs, marks and state copies on a disk that fails at the worst moment. None of them may lose data.

use crate::common::logs::{Log, append_each, idle, new_log, reopen_told, seeded_log, tick};
use crate::common::{Told, batches, contents, header, payload, settle, small};
use logdrive_wal::{
    AppendError, DamageKind, Fault, FaultKind, Health, LostEntries, OpKind, Options, SimDevice, StreamId, Wal,
};

const SECOND: u64 = 1_000_000_000;
/// Bytes of a slot of the marks.
const SLOT: usize = 64 << 10;
/// Streams with an entry in each of the large batches: their directory takes more than one block.
const STREAMS: u64 = 2500;

fn idle_until_met(wal: &mut Log, device: &SimDevice, now: &mut u64) {
    while device.faults().iter().any(|fault| fault.times > 0) {
        idle(wal, now);
    }
}

fn scrubbed() -> Options {
    Options {
        segment_bytes: 1 << 20,
        batch_bytes_max: 256 << 10,
        scrub_bytes_per_s: 64 << 20,
        scrub_interval_s: 1,
        ..small()
    }
}

/// One entry for each of many streams, in an order that makes the directory large.
fn append_to_all(wal: &mut Log, index: u64, now: &mut u64) {
    let step = [3, 7, 11, 13, 17, 19, 21][index as usize % 7];
    for stream in (0..STREAMS).map(|n| n * step % STREAMS + 1) {
        let slot = wal.stream(StreamId(stream * 1_000_003 % 9_999_991));
        wal.append(slot, header(index), &[1; 8]).unwrap();
    }
    settle(wal, now);
}

fn pass(wal: &mut Log, now: &mut u64) {
    let passes = wal.stats().scrub_passes + 2;
    while wal.stats().scrub_passes < passes {
        idle(wal, now);
        assert_eq!(wal.health(), &Health::Running);
    }
    (0..20).for_each(|_| idle(wal, now));
}

const VOTE: &[u8] = b"voted for 2 in term 9";

/// The blocks that contain the vote.
fn blocks_with_vote(device: &SimDevice) -> Vec<(String, u64)> {
    let mut found = Vec::new();
    for (name, bytes) in contents(device).into_iter().filter(|(name, _)| name.ends_with(".seg")) {
        let places = (0..bytes.len() - VOTE.len()).filter(|&at| bytes[at..].starts_with(VOTE));
        found.extend(places.map(|at| (name.clone(), at as u64 / 4096 * 4096)));
    }
    found.dedup();
    found
}

/// The disk is slow, so the state's second copy is still in the open batch when reclaim frees the segment
/// with the first.
#[test]
fn a_state_outlives_the_loss_of_any_block() {
    let (mut wal, device) = new_log(small());
    let vote = wal.stream(StreamId(7));
    wal.put_state(vote, VOTE).unwrap();
    let mut now = SECOND;
    settle(&mut wal, &mut now);
    append_each(&mut wal, 1, 1..=10, 3000, &mut now);
    now += SECOND;
    wal.disk().hold();
    let one = wal.stream(StreamId(1));
    for index in 11..=14 {
        wal.append(one, header(index), &payload(1, index, 3000)).unwrap();
        now += 1_000;
        wal.submit(now);
    }
    let segments = wal.disk().under_way().into_iter().filter(|(_, name, _)| name.ends_with(".seg"));
    assert_eq!(segments.map(|(_, name, _)| name).collect::<std::collections::BTreeSet<_>>().len(), 2);
    wal.submit(now + 1_000);
    wal.compact(one, 14).unwrap();
    wal.submit(now + 2_000);
    wal.disk().release();
    settle(&mut wal, &mut now);
    while wal.stats().segments_recycled == 0 {
        tick(&mut wal, &mut now, SECOND);
    }
    append_each(&mut wal, 1, 15..=18, 3000, &mut now);
    drop(wal.into_disk().power_loss());
    let blocks = blocks_with_vote(&device);
    assert!(blocks.len() >= 2, "{blocks:?}");
    for (name, block) in blocks {
        let copy = device.copy(1);
        copy.damage(&name, block, FaultKind::Errno(libc::EIO));
        let (_, told) = reopen_told(&copy, small());
        assert_eq!(told.streams.states.get(&7).map(Vec::as_slice), Some(VOTE), "{name} at {block}");
        assert!(told.in_doubt.is_empty());
    }
}

/// Older logs may have both records of a state in one batch. Losing it must put the state in doubt.
#[test]
fn loss_of_state_copy_after_original_is_recycled_is_reported() {
    let (mut wal, device) = new_log(small());
    let vote = wal.stream(StreamId(7));
    wal.put_state(vote, VOTE).unwrap();
    let mut now = SECOND;
    append_each(&mut wal, 1, 1..=40, 3000, &mut now);
    let one = wal.stream(StreamId(1));
    wal.compact(one, 40).unwrap();
    while wal.stats().segments_recycled == 0 {
        tick(&mut wal, &mut now, SECOND);
    }
    append_each(&mut wal, 1, 41..=44, 3000, &mut now);
    drop(wal.into_disk().power_loss());
    let blocks = blocks_with_vote(&device);
    let is_needed = |(name, _): &&(String, u64)| device.read_file(name).unwrap()[24..32] != [0; 8];
    assert!(blocks.iter().filter(is_needed).count() >= 2, "{blocks:?}");
    for (name, block) in blocks {
        device.damage(&name, block, FaultKind::Errno(libc::EIO));
    }
    let (_, told) = reopen_told(&device, small());
    assert!(told.streams.states.is_empty());
    assert!(told.in_doubt.contains(&7) || told.unknown, "the vote is lost in silence");
}

/// The last batch is unreadable at one open and readable at the next, so later batches do not know its
/// checksum.
#[test]
fn temporarily_unreadable_batch_is_recovered_normally() {
    for behind in [1, 10, 40] {
        let (mut wal, device) = new_log(small());
        let mut now = 0;
        append_each(&mut wal, 1, 1..=20, 3000, &mut now);
        (0..10).for_each(|_| idle(&mut wal, &mut now));
        drop(wal.into_disk().power_loss());
        let (name, offset, _) = batches(&device).pop().unwrap();
        let good = device.read_file(&name).unwrap()[offset as usize..][..4096].to_vec();
        device.overwrite(&name, offset, &[0x55; 4096]);
        let (mut wal, told) = reopen_told(&device, small());
        assert_eq!(told.damaged, [(1, 20, 20)]);
        let one = wal.stream(StreamId(1));
        wal.repair(one, header(20), &payload(1, 20, 3000)).unwrap();
        append_each(&mut wal, 1, 21..=20 + behind, 3000, &mut now);
        drop(wal.into_disk().power_loss());
        device.overwrite(&name, offset, &good);
        let (mut wal, told) = reopen_told(&device, small());
        assert_eq!(wal.recovered().damage, []);
        assert!(told.streams.entries[&1].keys().copied().eq(1..=20 + behind));
        append_each(&mut wal, 1, 21 + behind..=30 + behind, 3000, &mut now);
    }
}

/// The disk is too full to flush, so recovery rereads the unattested tail and writes it back. One read has a
/// flipped bit.
#[test]
fn recovery_verifies_tail_before_writing_it_back() {
    let (mut wal, device) = new_log(small());
    let mut now = 0;
    append_each(&mut wal, 1, 1..=12, 3000, &mut now);
    drop(wal.into_disk().power_loss());
    let mut opened = 0;
    for (skip, fault) in (0..60).flat_map(|skip| {
        [FaultKind::Flip { at: 1000, mask: 4 }, FaultKind::Errno(libc::EIO)].map(|fault| (skip, fault))
    }) {
        let copy = device.copy(3);
        copy.calm();
        copy.inject(Fault { times: u32::MAX, ..Fault::next(OpKind::Sync, FaultKind::Errno(libc::ENOSPC)) });
        copy.inject(Fault { times: 3, ..Fault::at(OpKind::Read, skip, fault) });
        let mut told = Told::default();
        let Ok(wal) = Wal::open(copy.open().unwrap(), small(), 0, &mut told) else { continue };
        if told.streams.entries.get(&1).is_none_or(|entries| entries.len() < 12) {
            // It was not read in the first place.
            continue;
        }
        opened += 1;
        drop(wal.into_disk().power_loss());
        copy.clear_faults();
        let (_, told) = reopen_told(&copy, small());
        assert!(told.is_calm() && told.streams.entries[&1].len() == 12, "{fault:?} of read {skip} lasts");
    }
    assert!(opened > 30, "{opened}");
}

/// A failed flush marks unwritten pages clean. Reads see them and the next flush succeeds, but a power loss
/// discards them.
#[test]
fn data_dropped_by_failed_flush_is_rewritten() {
    for seed in 0..40 {
        let (mut wal, device) = seeded_log(seed, small());
        let mut now = 0;
        append_each(&mut wal, 1, 1..=5, 3000, &mut now);
        wal.disk().hold();
        let one = wal.stream(StreamId(1));
        wal.append(one, header(6), &payload(1, 6, 3000)).unwrap();
        wal.submit(now);
        drop(wal.into_disk().crash_kill());
        device.inject(Fault::next(OpKind::Sync, FaultKind::Forgets(libc::EIO)));
        assert!(Wal::open(device.open().unwrap(), small(), 0, &mut Told::default()).is_err());
        let (wal, told) = reopen_told(&device, small());
        drop(wal.into_disk().power_loss());
        let (_, again) = reopen_told(&device, small());
        assert_eq!(again.streams, told.streams, "seed {seed}");
    }
}

#[test]
fn new_mark_never_overwrites_last_good_one() {
    let (mut wal, device) = new_log(scrubbed());
    let mut now = 0;
    append_to_all(&mut wal, 1, &mut now);
    (0..20).for_each(|_| idle(&mut wal, &mut now));
    append_to_all(&mut wal, 2, &mut now);
    let short = Fault::next(OpKind::Write, FaultKind::Short(4096));
    device.inject(Fault { name_contains: "wal.marks".to_owned(), times: 3, ..short });
    idle_until_met(&mut wal, &device, &mut now);
    let crashed = device.copy(1);
    let (log, _) = reopen_told(&crashed, scrubbed());
    assert_eq!(log.recovered().damage, [], "one mark is whole");
    // The mark is retried once the disk has room, and attests the last batch.
    (0..20).for_each(|_| idle(&mut wal, &mut now));
    assert_eq!(wal.health(), &Health::Running);
    drop(wal.into_disk().power_loss());
    let (name, offset, len) = batches(&device).pop().unwrap();
    device.overwrite(&name, offset, &vec![0x55; len as usize]);
    let (_, told) = reopen_told(&device, scrubbed());
    assert_eq!(told.damaged.len() as u64, STREAMS);
}

/// No mark was ever intact, and the next one is torn too. That is not damage.
#[test]
fn torn_first_marks_are_not_damage() {
    let (mut wal, device) = new_log(scrubbed());
    let mut now = 0;
    let short = Fault::next(OpKind::Write, FaultKind::Short(4096));
    device.inject(Fault { name_contains: "wal.marks".to_owned(), times: 3, ..short });
    append_to_all(&mut wal, 1, &mut now);
    idle_until_met(&mut wal, &device, &mut now);
    drop(wal.into_disk().power_loss());
    let (wal, told) = reopen_told(&device, scrubbed());
    assert_eq!((wal.recovered().damage.len(), told.streams.entries.len() as u64), (0, STREAMS));
}

#[test]
fn torn_mark_is_not_damage_even_after_earlier_clean_close() {
    let (mut wal, device) = new_log(scrubbed());
    let mut now = 0;
    append_to_all(&mut wal, 1, &mut now);
    wal.close(now).unwrap();
    let (mut wal, _) = reopen_told(&device, scrubbed());
    append_to_all(&mut wal, 2, &mut now);
    let torn = Fault::next(OpKind::Write, FaultKind::Torn { sectors: 1, errno: 0 });
    device.inject(Fault { name_contains: "wal.marks".to_owned(), ..torn });
    idle_until_met(&mut wal, &device, &mut now);
    drop(wal.into_disk().power_loss());
    let (wal, _) = reopen_told(&device, scrubbed());
    assert_eq!(wal.recovered().damage, []);
    wal.close(now).unwrap();
    // Damage to a closed log's mark is still reported.
    let marks = device.read_file("wal.marks").unwrap();
    let number = |slot: usize| u64::from_le_bytes(marks[slot + 24..slot + 32].try_into().unwrap());
    let older = if number(0) < number(SLOT) { 0 } else { SLOT as u64 };
    assert!(device.flip("wal.marks", older + 20, 1));
    let (wal, _) = reopen_told(&device, scrubbed());
    assert_eq!(
        wal.recovered().damage.iter().map(|damage| damage.kind).collect::<Vec<_>>(),
        [DamageKind::Mark]
    );
}

/// The power fails while a seal is being written. Its remains are not damage.
#[test]
fn torn_seal_is_not_damage() {
    let (mut wal, device) = new_log(scrubbed());
    let mut now = 0;
    append_to_all(&mut wal, 1, &mut now);
    let first = batches(&device)[0].0.clone();
    for index in 2.. {
        wal.disk().hold();
        for stream in 1..=STREAMS {
            let slot = wal.stream(StreamId(stream * 1_000_003 % 9_999_991));
            wal.append(slot, header(index), &[1; 8]).unwrap();
        }
        wal.submit(now);
        if wal.disk().under_way().iter().any(|(_, name, _)| name.ends_with(".seg") && *name != first) {
            break;
        }
        wal.disk().release();
        settle(&mut wal, &mut now);
    }
    let (kind, name, offset) = wal.disk().under_way()[0].clone();
    assert_eq!((kind, &name), (OpKind::Write, &first));
    wal.disk().run_at(0);
    drop(wal.into_disk().power_loss());
    let seal = offset.unwrap();
    assert_eq!(device.read_file(&name).unwrap()[seal as usize..][..4], *b"LDS2");
    device.damage(&name, seal, FaultKind::Torn { sectors: 1, errno: 0 });
    let (mut wal, told) = reopen_told(&device, scrubbed());
    assert!(told.is_calm());
    append_to_all(&mut wal, told.streams.entries[&1_000_003].len() as u64 + 1, &mut now);
    pass(&mut wal, &mut now);
    assert_eq!((wal.poll_damaged_place(), wal.stats().scrub_damage), (None, 0));
}

/// The seal of the first of several segments, which takes more than one block.
fn sealed_log() -> (Log, SimDevice, u64, String, u64) {
    let (mut wal, device) = new_log(scrubbed());
    let mut now = 0;
    (1..=30).for_each(|index| append_to_all(&mut wal, index, &mut now));
    let all = batches(&device);
    let name = all[0].0.clone();
    let (_, offset, len) = all.iter().rfind(|(other, ..)| *other == name).unwrap();
    let seal = (offset + u64::from(*len)).next_multiple_of(4096);
    assert_eq!(device.read_file(&name).unwrap()[seal as usize..][..4], *b"LDS2");
    (wal, device, now, name, seal)
}

#[test]
fn partly_written_repair_is_retried() {
    let (mut wal, device, mut now, name, seal) = sealed_log();
    let before = device.read_file(&name).unwrap();
    device.overwrite(&name, seal, &[0x55; 8192]);
    device
        .inject(Fault { name_contains: name.clone(), ..Fault::next(OpKind::Write, FaultKind::Short(4096)) });
    (0..3).for_each(|_| pass(&mut wal, &mut now));
    assert_eq!((wal.failing(), wal.stats().scrub_mended), (None, 1));
    let after = device.read_file(&name).unwrap();
    assert_eq!(before[seal as usize + 64..], after[seal as usize + 64..], "behind the header");
}

#[test]
fn failed_repair_marks_disk_failing_but_log_keeps_running() {
    let (mut wal, device, mut now, name, _) = sealed_log();
    device.flip(&name, 50, 1);
    let eio = Fault::next(OpKind::Write, FaultKind::Errno(libc::EIO));
    device.inject(Fault { name_contains: name.clone(), ..eio });
    pass(&mut wal, &mut now);
    let failing = wal.failing().unwrap();
    assert_eq!((&failing.segment, failing.kind), (&name, DamageKind::Header));
    append_to_all(&mut wal, 31, &mut now);
    assert_eq!(wal.health(), &Health::Running);
}

/// A file that ends in the middle of a batch: the scrubber comes to the end of it, and what is missing is repaired.
#[test]
fn scrubber_reports_entries_lost_from_truncated_segment() {
    let (mut wal, device, mut now, name, _) = sealed_log();
    let (_, offset, len) = batches(&device)[1].clone();
    assert!(len > 8192);
    device.truncate(&name, offset + 4096);
    let (passes, mut lost) = (wal.stats().scrub_passes + 2, Vec::new());
    while wal.stats().scrub_passes < passes {
        idle(&mut wal, &mut now);
        lost.extend(std::iter::from_fn(|| wal.poll_damage()));
    }
    let entries: u64 = lost.iter().map(|lost| lost.last + 1 - lost.first).sum();
    assert!(entries > STREAMS, "{entries} entries");
    let LostEntries { stream, first, .. } = lost[0];
    wal.repair(stream, header(first), &[1; 8]).unwrap();
    settle(&mut wal, &mut now);
    assert_eq!((wal.health(), wal.damaged_ranges(stream).len()), (&Health::Running, 1));
}

/// The process has too many files open, or the machine too little memory, when the next segment is made.
#[test]
fn failed_segment_creation_is_retried() {
    for errno in [libc::EMFILE, libc::ENFILE, libc::ENOMEM] {
        let (mut wal, device) = new_log(small());
        let fault = Fault::next(OpKind::Open, FaultKind::Errno(errno));
        device.inject(Fault { name_contains: ".new".to_owned(), times: 3, ..fault });
        let (mut now, one) = (0, wal.stream(StreamId(1)));
        for index in 1..=60 {
            while let Err(error) = wal.append(one, header(index), &payload(1, index, 3000)) {
                assert!(matches!(error, AppendError::OutOfSpace { .. }), "errno {errno}: {error}");
                tick(&mut wal, &mut now, SECOND / 5);
            }
            settle(&mut wal, &mut now);
        }
        assert!(device.faults().iter().all(|fault| fault.times == 0));
    }
}
