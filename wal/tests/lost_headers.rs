//! Files without a valid segment header: unfinished copies, other logs' segments and the log's id.

use std::ops::RangeInclusive;

use logdrive_wal::{Fault, FaultKind, OpKind, OpenError, SimDisk, SimOptions, SimPlatter, StreamId, Wal};

use crate::common::{Told, batches, contents, header, payload, settle, small};

type Log = Wal<SimDisk>;

const FIRST: &str = "wal-0000000000000001.seg";
const SECOND: u64 = 1_000_000_000;

/// A new log derives its id from `now`.
fn open(platter: &SimPlatter, now: u64) -> Result<(Log, Told), OpenError> {
    let mut told = Told::default();
    Ok((Wal::open(platter.open().unwrap(), small(), now, &mut told)?, told))
}

/// Entry `n` takes block `n` of the segment.
fn append(wal: &mut Log, stream: u64, indexes: RangeInclusive<u64>) {
    let slot = wal.stream(StreamId(stream));
    for index in indexes {
        wal.append(slot, header(index), &payload(stream, index, 3000)).unwrap();
        settle(wal, &mut 0);
    }
}

fn new_log(stream: u64, entries: u64) -> (Log, SimPlatter) {
    let platter = SimDisk::new(SimOptions::default()).platter();
    let (mut wal, _) = open(&platter, stream).unwrap();
    append(&mut wal, stream, 1..=entries);
    (wal, platter)
}

fn indexes(told: &Told) -> Vec<u64> {
    told.streams.entries.values().flat_map(|entries| entries.keys().copied()).collect()
}

/// A log of four entries, whose tail move wrote only `sectors` of the copy before it failed.
fn interrupted_move(is_closed: bool, sectors: u64, errno: i32) -> SimPlatter {
    let (wal, platter) = new_log(1, 4);
    if is_closed {
        wal.close(0).unwrap()
    } else {
        drop(wal)
    }
    for (times, what) in [(1, FaultKind::Torn { sectors, errno }), (u32::MAX, FaultKind::Errno(errno))] {
        let name_contains = "3.seg".to_owned();
        platter.inject(Fault { name_contains, times, ..Fault::next(OpKind::Write, what) });
    }
    // On a full disk the log opens, and a mark names the file of the copy.
    if let Ok((mut wal, _)) = open(&platter, 0) {
        wal.submit(2 * SECOND);
        wal.poll(2 * SECOND);
        assert_eq!(wal.stats().marks, 1);
    }
    platter.clear_faults();
    assert_eq!(batches(&platter).len() as u32, 4 + sectors.count_ones() / 8);
    platter
}

fn assert_only_the_damaged_entry_is_lost(platter: &SimPlatter, index: u64) {
    platter.damage(FIRST, index * 4096, FaultKind::Lost);
    for _ in 0..2 {
        let (_, told) = open(platter, 0).unwrap();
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
        let (wal, platter) = new_log(1, 3);
        drop(wal);
        // With a second spare file, the stale original keeps its name.
        let options = logdrive_wal::Options { segments_ahead: 2, ..small() };
        drop(Wal::open(platter.open().unwrap(), options, 0, &mut Told::default()).unwrap());
        let (mut wal, _) = open(&platter, 0).unwrap();
        append(&mut wal, 1, 4..=4);
        if is_closed {
            wal.close(0).unwrap()
        } else {
            drop(wal)
        }
        assert_eq!(batches(&platter).len(), 7);
        let (copy, ..) = batches(&platter).pop().unwrap();
        for block in [0, index] {
            platter.damage(&copy, block * 4096, FaultKind::Lost);
        }
        let (wal, told) = open(&platter, 0).unwrap();
        assert_eq!((indexes(&told).len(), told.damaged), (3, vec![(1, index, index)]));
        assert!(wal.recovered().damage.iter().all(|damage| damage.segment == copy));
    }
}

#[test]
fn segment_with_garbage_header_is_foreign_if_it_contradicts_log() {
    // The other segment starts at the same position as our first one, or inside it.
    for (own, other) in [(20, 2), (20, 10), (24, 1)] {
        let (wal, platter) = new_log(1, own);
        wal.close(0).unwrap();
        let (wal, foreign) = new_log(2, if other == 1 { 10 } else { 0 });
        drop(wal);
        let (mut wal, _) = open(&foreign, 0).unwrap();
        append(&mut wal, 3, 1..=other);
        let (name, ..) = batches(&foreign).pop().unwrap();
        assert!(batches(&platter).iter().all(|batch| batch.0 != name));
        assert!(platter.overwrite(&name, 0, &foreign.read_file(&name).unwrap()));
        platter.overwrite(&name, 0, &[0x55; 512]);
        let before = contents(&platter);
        let error = open(&platter, 0).err();
        assert!(
            matches!(&error, Some(OpenError::ForeignFile { name: found, .. }) if *found == name),
            "{error:?}"
        );
        assert!(contents(&platter) == before);
    }
}

#[test]
fn header_misread_throughout_open_does_not_change_log_id() {
    for entries in [0, 3] {
        let (wal, platter) = new_log(1, entries);
        drop(wal);
        let id = platter.read_file(FIRST).unwrap()[16..24].to_vec();
        let flip = Fault::next(OpKind::Read, FaultKind::Flip { at: 20, mask: 1 });
        platter.inject(Fault { name_contains: FIRST.to_owned(), times: 2, ..flip });
        let (mut wal, _) = open(&platter, 77).unwrap();
        append(&mut wal, 1, entries + 1..=4);
        wal.close(77).unwrap();
        for now in [78, 79] {
            let (wal, told) = open(&platter, now).unwrap();
            assert!(told.is_calm() && wal.recovered().damage.is_empty());
            assert_eq!(indexes(&told), [1, 2, 3, 4]);
        }
        // The empty log's only header has been recycled, and its id with it.
        let newest = platter.read_file(&batches(&platter).pop().unwrap().0).unwrap();
        assert_eq!(newest[16..24] == id, entries > 0);
    }
}
