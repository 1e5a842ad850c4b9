//! Files without a valid segment header: unfinished copies, other logs' segments and the log's id.

use std::ops::RangeInclusive;

use logdrive_wal::{Fault, FaultKind, OpKind, OpenError, SimDevice, SimDisk, SimOptions, Wal};

use crate::common::logs::{Log, append_each};
use crate::common::{Told, batches, contents, small};

const FIRST: &str = "wal-0000000000000001.seg";
const SECOND: u64 = 1_000_000_000;

/// A new log derives its id from `now`.
fn open(device: &SimDevice, now: u64) -> Result<(Log, Told), OpenError> {
    let mut told = Told::default();
    Ok((Wal::open(device.open().unwrap(), small(), now, &mut told)?, told))
}

/// Entry `n` takes block `n` of the segment.
fn append(wal: &mut Log, stream: u64, indexes: RangeInclusive<u64>) {
    for index in indexes {
        append_each(wal, stream, index..=index, 3000, &mut 0);
    }
}

fn new_log(stream: u64, entries: u64) -> (Log, SimDevice) {
    let device = SimDisk::new(SimOptions::default()).device();
    let (mut wal, _) = open(&device, stream).unwrap();
    append(&mut wal, stream, 1..=entries);
    (wal, device)
}

fn indexes(told: &Told) -> Vec<u64> {
    told.streams.entries.values().flat_map(|entries| entries.keys().copied()).collect()
}

/// A log of four entries, whose tail move wrote only `sectors` of the copy before it failed.
fn interrupted_move(is_closed: bool, sectors: u64, errno: i32) -> SimDevice {
    let (wal, device) = new_log(1, 4);
    if is_closed {
        wal.close(0).unwrap()
    } else {
        drop(wal)
    }
    for (times, what) in [(1, FaultKind::Torn { sectors, errno }), (u32::MAX, FaultKind::Errno(errno))] {
        let name_contains = "3.seg".to_owned();
        device.inject(Fault { name_contains, times, ..Fault::next(OpKind::Write, what) });
    }
    // On a full disk the log opens, and a mark names the file of the copy.
    if let Ok((mut wal, _)) = open(&device, 0) {
        wal.submit(2 * SECOND);
        wal.poll(2 * SECOND);
        assert_eq!(wal.stats().marks, 1);
    }
    device.clear_faults();
    assert_eq!(batches(&device).len() as u32, 4 + sectors.count_ones() / 8);
    device
}

fn assert_only_the_damaged_entry_is_lost(device: &SimDevice, index: u64) {
    device.damage(FIRST, index * 4096, FaultKind::Lost);
    for _ in 0..2 {
        let (_, told) = open(device, 0).unwrap();
        assert_eq!(indexes(&told), (1..=4).filter(|&other| other != index).collect::<Vec<_>>());
        assert!(
            told.damaged.iter().any(|&(_, first, last)| (first..=last).contains(&index)),
            "{:?}",
            told.damaged
        );
    }
}

#[test]
fn a_partial_copy_does_not_replace_an_original_with_a_damaged_batch() {
    for (is_closed, errno) in [(false, libc::EIO), (true, libc::EIO), (true, libc::ENOSPC)] {
        for (sectors, index) in [(0xffff, 2), (0xff00, 2), (0xff_00ff, 3)] {
            assert_only_the_damaged_entry_is_lost(&interrupted_move(is_closed, sectors, errno), index);
        }
    }
    // Only the mark shows that the original had this batch.
    assert_only_the_damaged_entry_is_lost(&interrupted_move(true, 0xff00_00ff, libc::EIO), 4);
}

#[test]
fn marked_partial_copy_does_not_replace_original_with_damaged_end() {
    for sectors in [0xff, 0xffff, 0xff_00ff] {
        assert_only_the_damaged_entry_is_lost(&interrupted_move(true, sectors, libc::ENOSPC), 4);
    }
}

#[test]
fn a_used_copy_counts_even_if_its_header_and_a_batch_are_damaged() {
    for (is_closed, index) in [(false, 2), (true, 2), (true, 4)] {
        let (wal, device) = new_log(1, 3);
        drop(wal);
        // With a second spare file, the stale original keeps its name.
        let options = logdrive_wal::Options { segments_ahead: 2, ..small() };
        drop(Wal::open(device.open().unwrap(), options, 0, &mut Told::default()).unwrap());
        let (mut wal, _) = open(&device, 0).unwrap();
        append(&mut wal, 1, 4..=4);
        if is_closed {
            wal.close(0).unwrap()
        } else {
            drop(wal)
        }
        assert_eq!(batches(&device).len(), 7);
        let (copy, ..) = batches(&device).pop().unwrap();
        for block in [0, index] {
            device.damage(&copy, block * 4096, FaultKind::Lost);
        }
        let (wal, told) = open(&device, 0).unwrap();
        assert_eq!((indexes(&told).len(), told.damaged), (3, vec![(1, index, index)]));
        assert!(wal.recovered().damage.iter().all(|damage| damage.segment == copy));
    }
}

#[test]
fn segment_with_garbage_header_is_foreign_if_it_contradicts_log() {
    // The other segment starts at the same position as our first one, or inside it.
    for (own, other) in [(20, 2), (20, 10), (24, 1)] {
        let (wal, device) = new_log(1, own);
        wal.close(0).unwrap();
        let (wal, foreign) = new_log(2, if other == 1 { 10 } else { 0 });
        drop(wal);
        let (mut wal, _) = open(&foreign, 0).unwrap();
        append(&mut wal, 3, 1..=other);
        let (name, ..) = batches(&foreign).pop().unwrap();
        assert!(batches(&device).iter().all(|batch| batch.0 != name));
        assert!(device.overwrite(&name, 0, &foreign.read_file(&name).unwrap()));
        device.overwrite(&name, 0, &[0x55; 512]);
        let before = contents(&device);
        let error = open(&device, 0).err();
        assert!(
            matches!(&error, Some(OpenError::ForeignFile { name: found, .. }) if *found == name),
            "{error:?}"
        );
        assert!(contents(&device) == before);
    }
}

#[test]
fn header_misread_throughout_open_does_not_change_log_id() {
    for entries in [0, 3] {
        let (wal, device) = new_log(1, entries);
        drop(wal);
        let id = device.read_file(FIRST).unwrap()[16..24].to_vec();
        let flip = Fault::next(OpKind::Read, FaultKind::Flip { at: 20, mask: 1 });
        device.inject(Fault { name_contains: FIRST.to_owned(), times: 2, ..flip });
        let (mut wal, _) = open(&device, 77).unwrap();
        append(&mut wal, 1, entries + 1..=4);
        wal.close(77).unwrap();
        for now in [78, 79] {
            let (wal, told) = open(&device, now).unwrap();
            assert!(told.is_calm() && wal.recovered().damage.is_empty());
            assert_eq!(indexes(&told), [1, 2, 3, 4]);
        }
        // The empty log's only header has been recycled, and its id with it.
        let newest = device.read_file(&batches(&device).pop().unwrap().0).unwrap();
        assert_eq!(newest[16..24] == id, entries > 0);
    }
}
