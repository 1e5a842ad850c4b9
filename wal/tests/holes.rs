//! Recovery from lost segment headers and from holes that span several batches.

use logdrive_wal::{Fault, FaultKind, OpKind, Options, SimDevice, StreamId, Wal};

use crate::common::logs::{append_each, new_log, reopen_told};
use crate::common::{Told, batches, settle, small};

#[test]
fn loss_of_first_entries_in_opaque_hole_is_reported() {
    let (mut wal, _) = new_log(small());
    append_each(&mut wal, 1, 1..=5, 3000, &mut 0);
    let device = wal.into_disk().power_loss();
    for (name, offset, _) in &batches(&device)[..2] {
        device.damage(name, *offset, FaultKind::Lost);
    }
    assert_eq!(reopen_told(&device, small()).1.damaged, [(1, 2, 2), (1, 1, u64::MAX)]);
}

#[test]
fn jump_of_the_index_in_opaque_hole_does_not_hang_the_start() {
    const JUMP: u64 = 1 << 42;
    let ((mut wal, _), now) = (new_log(small()), &mut 0);
    append_each(&mut wal, 1, 1..=2, 3000, now);
    let slot = wal.stream(StreamId(1));
    wal.compact(slot, JUMP).unwrap();
    settle(&mut wal, now);
    append_each(&mut wal, 1, JUMP + 1..=JUMP + 5, 3000, now);
    let device = wal.into_disk().power_loss();
    for (name, offset, _) in &batches(&device)[2..5] {
        device.damage(name, *offset, FaultKind::Lost);
    }
    for _ in 0..2 {
        let (_, told) = reopen_told(&device, small());
        let (_, first, last) = told.damaged[0];
        assert!((JUMP - 2_000..=JUMP + 1).contains(&first) && last == JUMP + 2, "{:?}", told.damaged);
        assert!(told.streams.entries[&1].keys().copied().eq(JUMP + 3..=JUMP + 5));
    }
}

#[test]
fn a_state_salvaged_from_a_hole_does_not_hide_the_loss_of_a_newer_one() {
    let (mut wal, _) = new_log(small());
    let slot = wal.stream(StreamId(7));
    for state in [b"old", b"new"] {
        wal.put_state(slot, state).unwrap();
        settle(&mut wal, &mut 0);
    }
    append_each(&mut wal, 1, 1..=3, 3000, &mut 10_000);
    let device = wal.into_disk().power_loss();
    let batches = batches(&device);
    device.flip(&batches[0].0, batches[0].1 + 26, 1);
    for (name, offset, _) in &batches[1..3] {
        device.damage(name, *offset, FaultKind::Lost);
    }
    let (_, told) = reopen_told(&device, small());
    assert_eq!(told.streams.states[&7], b"old");
    assert!(told.in_doubt.contains(&7), "{:?}", told.in_doubt);
}

#[test]
fn a_moved_tail_survives_the_loss_of_its_header() {
    // With a second spare file, the stale original keeps its name.
    for segments_ahead in [1, 2] {
        let (mut wal, _) = new_log(Options { segments_ahead, ..small() });
        append_each(&mut wal, 1, 1..=3, 3000, &mut 0);
        let (mut wal, _) = reopen_told(&wal.into_disk().power_loss(), small());
        append_each(&mut wal, 1, 4..=6, 3000, &mut 0);
        let device = wal.into_disk().power_loss();
        device.damage(&batches(&device).pop().unwrap().0, 0, FaultKind::Lost);
        for _ in 0..2 {
            let (_, told) = reopen_told(&device, small());
            assert!(told.is_calm() && told.streams.entries[&1].keys().copied().eq(1..=6), "{segments_ahead}");
        }
    }
}

#[test]
fn a_recycled_file_with_a_garbage_header_is_not_foreign() {
    let (mut wal, _) = new_log(small());
    append_each(&mut wal, 1, 1..=20, 3000, &mut 0);
    let device = wal.disk().device();
    let oldest = batches(&device)[0].0.clone();
    device.overwrite(&oldest, 0, &[0x55; 512]);
    let slot = wal.stream(StreamId(1));
    wal.compact(slot, 20).unwrap();
    let last = (21..100).find(|&index| {
        append_each(&mut wal, 1, index..=index, 3000, &mut (index * 100_000_000));
        !device.durable_names().contains(&oldest)
    });
    let (_, told) = reopen_told(&wal.into_disk().power_loss(), small());
    assert!(told.is_calm() && told.streams.entries[&1].keys().copied().eq(21..=last.unwrap()));
}

/// The log starts an empty segment in the file of the failed move, and a mark names it before it has a header.
#[test]
fn tail_move_failing_on_full_disk_keeps_original() {
    for sectors in [0xff, 0xff_00ff] {
        let (mut wal, _) = new_log(small());
        append_each(&mut wal, 1, 1..=3, 3000, &mut 0);
        let device = wal.disk().device();
        wal.close(0).unwrap();
        let torn = FaultKind::Torn { sectors, errno: libc::ENOSPC };
        for (times, what) in [(1, torn), (u32::MAX, FaultKind::Errno(libc::ENOSPC))] {
            let name_contains = ".seg".to_owned();
            device.inject(Fault { name_contains, times, ..Fault::next(OpKind::Write, what) });
        }
        let (mut wal, _) = reopen_told(&device, small());
        wal.submit(2_000_000_000);
        wal.poll(2_000_000_000);
        assert_eq!(wal.stats().marks, 1);
        wal.into_disk().power_loss().clear_faults();
        let (wal, told) = reopen_told(&device, small());
        assert!(told.streams.entries[&1].keys().copied().eq(1..=3), "{:?}", told.damaged);
        assert!(told.is_calm() && wal.recovered().damage.is_empty());
    }
}

/// Flips a bit in the next read of a file, after `skip` good ones.
fn misread(device: &SimDevice, name: &str, skip: u32) {
    let fault = Fault::at(OpKind::Read, skip, FaultKind::Flip { at: 20, mask: 1 });
    device.inject(Fault { name_contains: name.to_owned(), ..fault });
}

#[test]
fn a_misread_header_does_not_give_the_log_a_second_id() {
    let (mut wal, _) = new_log(small());
    append_each(&mut wal, 1, 1..=3, 3000, &mut 0);
    assert_eq!(wal.stats().marks, 0);
    let device = wal.into_disk().power_loss();
    misread(&device, &batches(&device)[0].0, 0);
    // A new id would be derived from the time.
    let wal = Wal::open(device.open().unwrap(), small(), 77, &mut Told::default()).unwrap();
    let (_, told) = reopen_told(&wal.into_disk().power_loss(), small());
    assert!(told.is_calm() && told.streams.entries[&1].keys().copied().eq(1..=3));
}

#[test]
fn a_misread_mark_still_attests_the_last_batch() {
    for slot in 0..2 {
        let (mut wal, _) = new_log(small());
        append_each(&mut wal, 1, 1..=3, 3000, &mut 0);
        let device = wal.disk().device();
        wal.close(0).unwrap();
        let (name, offset, _) = batches(&device).pop().unwrap();
        device.damage(&name, offset, FaultKind::Lost);
        misread(&device, "wal.marks", slot);
        assert_eq!(reopen_told(&device, small()).1.damaged, [(1, 3, 3)]);
    }
}

#[test]
fn salvaged_and_listed_state_does_not_hide_loss_of_another() {
    let (mut wal, _) = new_log(small());
    for (stream, state) in [(7, b"old"), (7, b"new"), (8, b"any")] {
        let slot = wal.stream(StreamId(stream));
        wal.put_state(slot, state).unwrap();
        settle(&mut wal, &mut 0);
    }
    append_each(&mut wal, 1, 1..=3, 3000, &mut 10_000);
    let device = wal.into_disk().power_loss();
    let batches = batches(&device);
    device.damage(&batches[1].0, batches[1].1, FaultKind::Lost);
    // The batch header and the directory's checksum.
    device.overwrite(&batches[2].0, batches[2].1, &[0; 68]);
    let (_, told) = reopen_told(&device, small());
    assert_eq!(told.streams.states[&8], b"any");
    assert!(told.in_doubt.contains(&7), "{:?}", told.in_doubt);
}
