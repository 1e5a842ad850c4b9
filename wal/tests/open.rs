//! Directories that do not open, and what is cut where a log was torn.
//!
//! Unless the sweep is full, tests of "every" byte try one in seven.

use crate::common::disks::{put_file, temp_dir};
use crate::common::logs::{append_each, closed_log, new_log};
use crate::common::{Streams, Told, batches, contents, header, payload, settle, small};
use logdrive_testkit_base::sweep::stride;
use logdrive_wal::{
    OpenError, Options, RingDisk, RingError, RingOptions, SimDevice, SimDisk, SimOptions, StreamId, Wal,
};

fn log(entries: u64) -> (SimDevice, Streams) {
    closed_log(small(), 0, entries, 3000)
}

fn open(device: &SimDevice, options: Options) -> Result<(Wal<SimDisk>, Streams), OpenError> {
    let mut found = Streams::default();
    Wal::open(device.open().unwrap(), options, 0, &mut found).map(|wal| (wal, found))
}

fn refused(device: &SimDevice, options: Options) -> OpenError {
    let before = contents(device);
    let error = match open(device, options) {
        Ok(_) => panic!("the log opened"),
        Err(error) => error,
    };
    assert!(contents(device) == before, "a log that is refused is not changed");
    error
}

fn used(device: &SimDevice) -> Vec<String> {
    let is_used = |name: &String| {
        if !name.ends_with(".seg") {
            return false;
        }
        let bytes = device.read_file(name).unwrap();
        let number = u64::from_str_radix(&name[4..20], 16).unwrap();
        bytes[..8] == *b"LDSEGMNT" && bytes[24..32] == number.to_le_bytes()
    };
    device.list().into_iter().map(|(name, _)| name).filter(is_used).collect()
}

#[test]
fn a_segment_of_another_version_is_refused() {
    let (device, _) = log(3);
    let name = used(&device)[0].clone();
    let mut block = device.read_file(&name).unwrap()[..4096].to_vec();
    block[8] = 9;
    // As a later version would write it: with a checksum that is right.
    let crc = crc32c::crc32c_append(crc32c::crc32c(&block[..12]), &[0; 4]);
    let crc = crc32c::crc32c_append(crc, &block[16..128]);
    block[12..16].copy_from_slice(&crc.to_le_bytes());
    device.overwrite(&name, 0, &block);
    match refused(&device, small()) {
        OpenError::Version { segment, found, supported } => {
            assert_eq!((segment, found, supported), (name, 9, 2))
        }
        other => panic!("{other}"),
    }
}

#[test]
fn a_foreign_file_with_the_name_of_a_segment_is_refused() {
    let (device, _) = log(3);
    let name = device.list().into_iter().rfind(|(name, _)| name.ends_with(".seg")).unwrap().0;
    device.overwrite(&name, 0, b"#!/bin/sh\n");
    assert!(matches!(refused(&device, small()), OpenError::ForeignFile { name: n, .. } if n == name));
}

#[test]
fn a_segment_of_another_log_is_refused() {
    let (device, _) = closed_log(small(), 1, 3, 3000);
    let (other, _) = closed_log(small(), 2, 3, 3000);
    let name = used(&device)[0].clone();
    device.overwrite(&name, 0, &other.read_file(&name).unwrap()[..4096]);
    // It is the only segment in use, so the directory looks like the other log, unless the owner knows its number.
    let (wanted, _) = closed_log(Options { log_id: 77, ..small() }, 1, 1, 3000);
    assert!(matches!(refused(&device, Options { log_id: 77, ..small() }), OpenError::ForeignFile { .. }));
    assert!(open(&wanted, Options { log_id: 77, ..small() }).is_ok());
    let (long, _) = closed_log(small(), 1, 40, 3000);
    let middle = used(&long)[1].clone();
    let (foreign, _) = closed_log(small(), 2, 40, 3000);
    long.overwrite(&middle, 0, &foreign.read_file(&middle).unwrap()[..4096]);
    assert!(matches!(refused(&long, small()), OpenError::ForeignFile { name, .. } if name == middle));
}

#[test]
fn a_missing_segment_is_refused() {
    for missing in 0..3 {
        let (device, _) = log(60);
        let names = used(&device);
        assert!(names.len() > 3);
        device.remove(&names[missing]);
        match refused(&device, small()) {
            OpenError::MissingSegment { segment } => assert_eq!(segment, names[missing]),
            other => panic!("{other}"),
        }
    }
}

#[test]
fn an_unfinished_segment_is_removed_and_other_files_stay() {
    let (device, model) = log(3);
    let mut disk = device.open().unwrap();
    for name in ["wal-00000000000000ff.new", "snapshot-7", "wal-readme.seg"] {
        use logdrive_wal::{Disk, Op, OpenMode, Token};
        disk.submit(Token(1), Op::Open { name: name.to_owned(), mode: OpenMode::CreateNew });
        disk.poll(&mut Vec::new());
    }
    drop(disk);
    let (_, found) = open(&device, small()).unwrap();
    assert_eq!(found, model);
    let names: Vec<_> = device.list().into_iter().map(|(name, _)| name).collect();
    assert!(!names.contains(&"wal-00000000000000ff.new".to_owned()));
    assert!(names.contains(&"snapshot-7".to_owned()) && names.contains(&"wal-readme.seg".to_owned()));
}

#[test]
fn impossible_options_are_refused_with_the_reason() {
    let cases = [
        Options { segment_bytes: 5000, ..small() },
        Options { payload_bytes_max: 64 << 10, ..small() },
        Options { budget_bytes: 100_000, ..small() },
        Options { writes_in_flight: 0, ..small() },
    ];
    for options in cases {
        let disk = SimDisk::new(SimOptions::default());
        match Wal::open(disk, options, 0, &mut Streams::default()) {
            Err(OpenError::Options { why }) => assert!(why.len() > 20, "{why}"),
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("opened"),
        }
    }
}

#[test]
fn second_process_is_refused_with_lock_holder() {
    let directory = temp_dir();
    let _first = RingDisk::open(directory.path(), RingOptions::default()).unwrap();
    let options = RingOptions { lock_wait_ms: 100, ..RingOptions::default() };
    match RingDisk::open(directory.path(), options) {
        Err(error @ RingError::Locked { .. }) => {
            assert!(error.to_string().contains(&format!("pid {}", std::process::id())), "{error}");
        }
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("opened twice"),
    }
}

#[test]
fn torn_last_batch_is_truncated_whole() {
    let (device, _) = log(5);
    // Three more batches of 6 KiB, two blocks each: the last one is torn at every sector, forwards and backwards.
    let mut wal = open(&device, small()).unwrap().0;
    let mut clock = 1;
    append_each(&mut wal, 1, 6..=8, 6000, &mut clock);
    drop(wal);
    let name = used(&device).pop().unwrap();
    let full = device.read_file(&name).unwrap();
    let last = (4096..full.len()).step_by(4096).filter(|at| full[*at..].starts_with(b"LDB2")).max().unwrap();
    for sector in 0..12 {
        for backwards in [false, true] {
            let mut torn = full.clone();
            let edge = last + sector * 512;
            let range = if backwards { last..edge } else { edge..last + 6144 };
            torn[range].fill(0);
            let intact = torn == full;
            let copy = SimDisk::new(SimOptions::default());
            let torn_device = copy.device();
            restore(copy, &device, &name, &torn);
            let (wal, found) = open(&torn_device, small()).unwrap();
            assert_eq!(found.entries[&1].len(), if intact { 8 } else { 7 }, "sector {sector}");
            if !intact {
                assert_eq!(wal.recovered().cut, Some((name.clone(), last as u64)));
            }
        }
    }
}

/// Copies a directory to another disk, with one file's bytes replaced.
fn restore(mut disk: SimDisk, from: &SimDevice, changed: &str, bytes: &[u8]) {
    for (name, source) in contents(from) {
        let source = if name == changed { bytes } else { &source };
        put_file(&mut disk, name, source);
    }
}

#[test]
fn flipped_byte_never_yields_wrong_entry() {
    let options =
        Options { segment_bytes: 24 << 10, batch_bytes_max: 4096, payload_bytes_max: 4000, ..small() };
    for marked in [false, true] {
        let (mut wal, device) = new_log(options.clone());
        let mut prefixes = vec![Streams::default()];
        let mut clock = 0;
        for index in 1..=7u64 {
            let mut model = prefixes[prefixes.len() - 1].clone();
            let slot = wal.stream(StreamId(index % 2));
            let payload = payload(index % 2, index, 300);
            let place = header(index.div_ceil(2));
            wal.append(slot, place, &payload).unwrap();
            model.append(index % 2, place, &payload);
            wal.put_state(slot, &[index as u8; 5]).unwrap();
            model.states.insert(index % 2, vec![index as u8; 5]);
            settle(&mut wal, &mut clock);
            prefixes.push(model);
        }
        if marked {
            wal.close(clock).unwrap();
        } else {
            drop(wal);
        }
        let (mut cut, mut named, mut refusals, mut harmless) = (0, 0, 0, 0);
        for (name, len) in device.list() {
            for offset in (0..len).step_by(7 * stride()) {
                let flipped = device.copy(offset);
                flipped.flip(&name, offset, 1 << (offset % 8));
                let what = format!("{name} {offset}");
                let mut told = Told::default();
                match Wal::open(flipped.open().unwrap(), options.clone(), 0, &mut told) {
                    Ok(wal) if !told.is_calm() => {
                        named += 1;
                        assert!(!wal.recovered().damage.is_empty(), "{what}");
                        let missing = told.missing(prefixes.last().unwrap(), &what);
                        assert!(missing <= 1 && !told.unknown, "{what}: {told:?}");
                    }
                    Ok(_) if Some(&told.streams) == prefixes.last() => harmless += 1,
                    Ok(_) => {
                        // Only the newest batch, if no mark knows of it.
                        assert!(!marked && told.streams == prefixes[prefixes.len() - 2], "{what}");
                        cut += 1;
                    }
                    Err(OpenError::ForeignFile { .. }) => refusals += 1,
                    Err(other) => panic!("{what}: {other}"),
                }
            }
        }
        println!("marked {marked}: {cut} cut, {named} named, {refusals} refused, {harmless} harmless");
        let [cut, named, refusals, harmless] = [cut, named, refusals, harmless].map(|count| count * stride());
        assert!((cut > 50) != marked && named > 100 && harmless > 1000 && refusals < 20);
    }
}

/// A log whose last open cut off a batch that landed later, and then wrote nothing. Only the empty segment's
/// header excludes that batch. Also returns the expected contents.
fn cut_and_landed_late() -> (SimDevice, Streams) {
    let (mut wal, device) = new_log(small());
    let slot = wal.stream(StreamId(1));
    let (mut model, mut clock) = (Streams::default(), 0);
    // More than half a segment, so that opening does not move it.
    for index in 1..=11 {
        let payload = payload(1, index, 3000);
        wal.append(slot, header(index), &payload).unwrap();
        if index <= 10 {
            model.append(1, header(index), &payload);
        }
        settle(&mut wal, &mut clock);
    }
    drop(wal);
    let (name, offset, _) = batches(&device).pop().unwrap();
    let late = device.read_file(&name).unwrap()[offset as usize..][..4096].to_vec();
    // The write was in flight when its process died. It landed after the next process read the log, but
    // before the flush.
    device.overwrite(&name, offset, &[0; 4096]);
    let (wal, found) = open(&device, small()).unwrap();
    assert_eq!(wal.recovered().cut, Some((name.clone(), offset)));
    assert_eq!(found, model);
    wal.into_disk().crash_kill();
    device.overwrite(&name, offset, &late);
    let newest = used(&device).pop().unwrap();
    assert!(newest > name);
    let without = device.copy(1);
    without.overwrite(&newest, 0, &[0; 4096]);
    let brought_back = open(&without, small()).unwrap().1;
    assert_eq!(brought_back.entries[&1].len(), 11, "nothing but a header keeps the batch away");
    (device, model)
}

#[test]
fn truncated_tail_stays_truncated_across_crashes_during_open() {
    let (origin, model) = cut_and_landed_late();
    let larger = Options { segment_bytes: 128 << 10, ..small() };
    let full = origin.list().iter().map(|(_, len)| len).sum();
    // A new segment follows, or the last one moves to a larger file, or the disk has no room for a file more.
    for (options, capacity) in [(small(), 1 << 30), (larger, 1 << 30), (small(), full)] {
        let mut crashes = 0;
        for power in [false, true] {
            for at in 0.. {
                let device = origin.copy(at);
                device.set_capacity(capacity);
                // Three opens die one after the other, the first one after each of its operations.
                let mut done = false;
                for (life, until) in [at, at * 7 % 40, at * 11 % 60].into_iter().enumerate() {
                    device.halt_after(until);
                    match open(&device, options.clone()) {
                        Ok((wal, found)) => {
                            assert_eq!(found, model, "power {power}, operation {at}, life {life}");
                            drop(wal.into_disk());
                        }
                        Err(error) => {
                            assert!(device.halted(), "power {power}, operation {at}, life {life}: {error}")
                        }
                    }
                    done |= life == 0 && !device.halted();
                    if power {
                        device.power_loss();
                    }
                    device.revive();
                }
                let found = open(&device, options.clone()).unwrap().1;
                assert_eq!(found, model, "power {power}, operation {at}");
                crashes += 1;
                if done {
                    break;
                }
            }
        }
        assert!(crashes > 40, "only {crashes} crashes");
    }
}
