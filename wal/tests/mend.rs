//! Damage to segment headers, seals and marks. The scrubber reports it and repairs it once.

use crate::common::logs::{Log, append_each, idle, new_log, reopen_told};
use crate::common::{batches, settle, small};
use logdrive_wal::{Damage, DamageKind, FaultKind, Health, Options, SimDevice, StreamId};

/// Bytes of a slot of the marks.
const SLOT: u64 = 64 << 10;

fn options() -> Options {
    Options { scrub_bytes_per_s: 1 << 20, scrub_interval_s: 1, ..small() }
}

/// Entries of one stream over several segments.
fn log(entries: u64) -> (Log, SimDevice, u64) {
    let (mut wal, device) = new_log(options());
    let mut now = 0;
    append_each(&mut wal, 1, 1..=entries, 3000, &mut now);
    (wal, device, now)
}

/// Runs two scrubber passes, so that one is complete. Returns the reported damage.
fn pass(wal: &mut Log, now: &mut u64) -> Vec<Damage> {
    let passes = wal.stats().scrub_passes + 2;
    while wal.stats().scrub_passes < passes {
        idle(wal, now);
    }
    (0..20).for_each(|_| idle(wal, now));
    assert_eq!(wal.poll_damage(), None);
    std::iter::from_fn(|| wal.poll_damaged_place()).collect()
}

fn file(device: &SimDevice, name: &str) -> Vec<u8> {
    device.read_file(name).unwrap()
}

/// The segments in order, each with the offset of its seal.
fn segments(device: &SimDevice) -> Vec<(String, u64)> {
    let mut found: Vec<(String, u64)> = Vec::new();
    for (name, offset, bytes) in batches(device) {
        let end = (offset + u64::from(bytes)).next_multiple_of(4096);
        match found.last_mut().filter(|(last, _)| *last == name) {
            Some(last) => last.1 = end,
            None => found.push((name, end)),
        }
    }
    found
}

#[test]
fn damaged_header_is_reported_and_restored() {
    let (mut wal, device, mut now) = log(60);
    let segments = segments(&device);
    let (active, sealed) = (&segments.last().unwrap().0, &segments[1].0);
    assert_eq!(pass(&mut wal, &mut now), []);
    for (name, spoil) in [(active, 90), (sealed, 45), (&segments[2].0, 3)] {
        let before = file(&device, name);
        device.flip(name, spoil, 2);
        let named = pass(&mut wal, &mut now);
        assert_eq!(named.len(), 1, "{named:?}");
        assert_eq!((&named[0].segment, named[0].offset, named[0].kind), (name, 0, DamageKind::Header));
        assert_eq!(file(&device, name)[..4096], before[..4096]);
        if spoil == 3 {
            // Recurring damage is not repaired a second time.
            device.flip(name, spoil, 2);
            assert_eq!(pass(&mut wal, &mut now).len(), 1);
            assert_eq!(pass(&mut wal, &mut now), []);
            assert!(wal.failing().unwrap().to_string().contains(name));
            assert_ne!(file(&device, name)[..4096], before[..4096]);
            device.overwrite(name, 0, &before[..4096]);
        }
    }
    assert_eq!((wal.stats().scrub_mended, wal.health()), (3, &Health::Running));
    drop(wal.into_disk().power_loss());
    let (wal, told) = reopen_told(&device, options());
    assert_eq!((wal.recovered().damage.len(), told.streams.entries[&1].len()), (0, 60));
    assert!(told.is_calm());
}

#[test]
fn unreadable_header_is_mended_and_lost_one_reported_at_every_open() {
    let (mut wal, device, mut now) = log(60);
    let name = segments(&device)[1].0.clone();
    device.damage(&name, 0, FaultKind::Errno(libc::EIO));
    let named = pass(&mut wal, &mut now);
    assert_eq!((named.len(), named[0].kind), (1, DamageKind::Header));
    assert_eq!(pass(&mut wal, &mut now), [], "the device has a good block there now");
    device.flip(&name, 20, 1);
    drop(wal.into_disk().crash_kill());
    for _ in 0..3 {
        let (mut wal, told) = reopen_told(&device, options());
        let damage = wal.recovered().damage.clone();
        assert_eq!((damage.len(), &damage[0].segment, damage[0].kind), (1, &name, DamageKind::Header));
        assert!(told.is_calm() && told.streams.entries[&1].len() == 60);
        assert_eq!(pass(&mut wal, &mut now), [], "nobody knows what it said, and it was told");
        drop(wal.into_disk().crash_kill());
    }
}

#[test]
fn damaged_seal_is_reported_and_rewritten() {
    for restart in [false, true] {
        let (mut wal, device, mut now) = log(60);
        let (name, offset) = segments(&device)[1].clone();
        if restart {
            drop(wal.into_disk().crash_kill());
            (wal, _) = reopen_told(&device, options());
        }
        assert_eq!(&file(&device, &name)[offset as usize..][..4], b"LDS2", "a seal");
        // Hit the magic, the length, the position and the directory.
        for at in [1, 5, 17, 78] {
            device.flip(&name, offset + at, 8);
            let named = pass(&mut wal, &mut now);
            assert_eq!(named.len(), 1, "byte {at}: {named:?}");
            assert_eq!(
                (&named[0].segment, named[0].offset, named[0].kind),
                (&name, offset, DamageKind::Seal)
            );
            assert!(named[0].to_string().contains("seal"), "{}", named[0]);
            assert_eq!(pass(&mut wal, &mut now), []);
            drop(wal.into_disk().crash_kill());
            (wal, _) = reopen_told(&device, options());
        }
        // The repaired seal must work: damage the batch before it and the next segment's first.
        drop(wal.into_disk().crash_kill());
        let places = batches(&device);
        let last = places.iter().rposition(|(other, ..)| *other == name).unwrap();
        let lost: Vec<u64> = [last, last + 1].map(|place| place as u64 + 1).to_vec();
        for (name, offset, _) in &places[last..=last + 1] {
            device.overwrite(name, *offset, &[0; 4096]);
        }
        let (_, told) = reopen_told(&device, options());
        assert_eq!((told.damaged, told.unknown), (vec![(1, lost[0], lost[0]), (1, lost[1], lost[1])], false));
    }
}

#[test]
fn never_sealed_segment_is_not_damage() {
    let (mut wal, device, mut now) = log(5);
    // Every process leaves a segment behind that is not full.
    for life in 1..=6 {
        append_each(&mut wal, 1, 5 + 8 * (life - 1) + 1..=5 + 8 * life, 3000, &mut now);
        drop(wal.into_disk().power_loss());
        (wal, _) = reopen_told(&device, options());
        assert_eq!(pass(&mut wal, &mut now), []);
    }
    assert_eq!((wal.stats().scrub_damage, wal.failing()), (0, None));
}

#[test]
fn damaged_mark_is_reported_and_overwritten() {
    let (mut wal, device, mut now) = log(20);
    assert_eq!(pass(&mut wal, &mut now), []);
    for (slot, what) in [(0, FaultKind::Garbage { sector: 0, seed: 3 }), (1, FaultKind::Errno(libc::EIO))] {
        // Marks come every second, which is a pass: damage them when the scrubber is about to look.
        let mut named = Vec::new();
        while named.is_empty() {
            device.damage("wal.marks", slot * SLOT, what);
            named = pass(&mut wal, &mut now);
        }
        assert_eq!((named[0].segment.as_str(), named[0].offset), ("wal.marks", slot * SLOT));
        assert_eq!(named[0].kind, DamageKind::Mark);
        (0..20).for_each(|_| idle(&mut wal, &mut now));
        assert_eq!(pass(&mut wal, &mut now), []);
    }
    assert_eq!((wal.stats().scrub_mended, wal.failing()), (2, None));
    drop(wal.into_disk().power_loss());
    let (wal, told) = reopen_told(&device, options());
    assert!(told.is_calm() && wal.recovered().damage.is_empty());
}

#[test]
fn open_reports_only_certainly_damaged_marks() {
    let (wal, device, now) = log(20);
    wal.close(now).unwrap();
    let newest = |device: &SimDevice| {
        let bytes = file(device, "wal.marks");
        let number = |slot: usize| u64::from_le_bytes(bytes[slot * 65536 + 24..][..8].try_into().unwrap());
        u64::from(number(1) > number(0))
    };
    let damage = |device: &SimDevice, slots: &[u64]| {
        let copy = device.copy(2);
        for slot in slots {
            copy.flip("wal.marks", slot * SLOT + 40, 1);
        }
        let (wal, told) = reopen_told(&copy, options());
        assert!(told.is_calm() && told.streams.entries[&1].len() == 20);
        let named = wal.recovered().damage.clone();
        assert!(named.iter().all(|damage| damage.kind == DamageKind::Mark), "{named:?}");
        named.len()
    };
    let last = newest(&device);
    assert_eq!(damage(&device, &[1 - last]), 1, "the log was closed: nobody was writing it");
    assert_eq!(damage(&device, &[last]), 0, "the last mark may have been torn");
    assert_eq!(damage(&device, &[0, 1]), 2, "they are not written at the same time");
}

#[test]
fn damaged_state_only_batch_is_reported_and_state_kept() {
    let (mut wal, device, mut now) = log(4);
    let slot = wal.stream(StreamId(7));
    wal.put_state(slot, b"vote").unwrap();
    settle(&mut wal, &mut now);
    let (name, offset, _) = batches(&device).pop().unwrap();
    append_each(&mut wal, 1, 5..=40, 3000, &mut now);
    device.flip(&name, offset + 10, 1);
    let named = pass(&mut wal, &mut now);
    assert_eq!((named.len(), &named[0].segment, named[0].offset), (1, &name, offset));
    settle(&mut wal, &mut now);
    drop(wal.into_disk().power_loss());
    let (_, told) = reopen_told(&device, options());
    assert_eq!((told.streams.states[&7].as_slice(), told.in_doubt.len()), (&b"vote"[..], 0));
}
