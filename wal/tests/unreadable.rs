//! Unreadable blocks at open are reported as damage and do not prevent opening.

use crate::common::logs::closed_log;
use crate::common::{Told, batches, small};
use logdrive_wal::{DamageKind, Fault, FaultKind, OpKind, OpenError, SimDevice, SimDisk, Wal};

fn open(device: &SimDevice) -> Result<(Wal<SimDisk>, Told), OpenError> {
    let mut told = Told::default();
    let wal = Wal::open(device.open().unwrap(), small(), 0, &mut told)?;
    Ok((wal, told))
}

#[test]
fn unreadable_block_is_local_damage_and_log_opens() {
    let (device, model) = closed_log(small(), 0, 30, 5000);
    for (number, (name, offset, _)) in batches(&device).into_iter().enumerate() {
        for (block, errno) in [(0, libc::EIO), (1, libc::EILSEQ)] {
            let copy = device.copy(1);
            assert!(copy.damage(&name, offset + block * 4096, FaultKind::Errno(errno)));
            let (wal, told) = open(&copy).unwrap();
            let what = format!("batch {number}, block {block}");
            assert!(told.missing(&model, &what) >= 1, "{what}");
            let index = number as u64 + 1;
            assert!(told.damaged.contains(&(1, index, index)), "{what}: {:?}", told.damaged);
            let damage = &wal.recovered().damage[0];
            assert_eq!((&damage.segment, damage.offset), (&name, offset), "{what}");
            assert_eq!(damage.kind, DamageKind::Unreadable, "{what}");
        }
    }
    assert_eq!(open(&device).unwrap().1.streams, model);
}

#[test]
fn unreadable_segment_header_is_reported_and_loses_nothing() {
    let (device, model) = closed_log(small(), 0, 30, 3900);
    let name = batches(&device)[12].0.clone();
    device.damage(&name, 0, FaultKind::Errno(libc::EIO));
    let (wal, told) = open(&device).unwrap();
    assert_eq!(told.streams, model);
    assert!(told.is_calm());
    assert_eq!(wal.recovered().damage[0].segment, name);
}

/// The file was renamed for reuse, its process stopped before writing the header, and block 0 is unreadable.
#[test]
fn unreadable_unused_segment_does_not_block_open() {
    let (device, model) = closed_log(small(), 0, 30, 3900);
    let used: Vec<String> = batches(&device).into_iter().map(|batch| batch.0).collect();
    let is_unused = |name: &String| name.ends_with(".seg") && !used.contains(name);
    let unused: Vec<String> = device.list().into_iter().map(|file| file.0).filter(is_unused).collect();
    assert!(!unused.is_empty(), "a segment is prepared ahead");
    for name in unused {
        let copy = device.copy(1);
        assert!(copy.damage(&name, 0, FaultKind::Errno(libc::EIO)));
        let (_, told) = open(&copy).unwrap();
        assert_eq!(told.streams, model);
        assert!(told.is_calm());
        // If nothing of it can be read, the device may be gone.
        let copy = device.copy(1);
        let blocks = copy.list().into_iter().find(|file| file.0 == name).map_or(0, |file| file.1 / 4096);
        (0..blocks).for_each(|block| assert!(copy.damage(&name, block * 4096, FaultKind::Errno(libc::EIO))));
        let Err(OpenError::Disk(error)) = open(&copy).map(|_| ()) else { panic!("it opened") };
        assert_eq!(error.errno, libc::EIO);
    }
}

#[test]
fn a_read_that_fails_once_is_tried_again_and_leaves_no_trace() {
    let (device, model) = closed_log(small(), 0, 30, 3000);
    for skip in 0..12 {
        let copy = device.copy(1);
        copy.inject(Fault::at(OpKind::Read, skip, FaultKind::Errno(libc::EIO)));
        let (wal, told) = open(&copy).unwrap();
        assert_eq!(told.streams, model, "read {skip}");
        assert!(told.is_calm() && wal.recovered().damage.is_empty(), "read {skip}");
    }
}

#[test]
fn unreadable_device_fails_open_instead_of_looking_empty() {
    let (device, model) = closed_log(small(), 0, 30, 3000);
    device.inject(Fault { times: u32::MAX, ..Fault::next(OpKind::Read, FaultKind::Errno(libc::EIO)) });
    let Err(OpenError::Disk(error)) = open(&device).map(|_| ()) else { panic!("it opened") };
    assert_eq!((error.op, error.errno), ("read", libc::EIO));
    device.clear_faults();
    assert_eq!(open(&device).unwrap().1.streams, model);
    // An error that is not a media error is not damage either.
    device.inject(Fault::at(OpKind::Read, 4, FaultKind::Errno(libc::ENOMEM)));
    let Err(OpenError::Disk(error)) = open(&device).map(|_| ()) else { panic!("it opened") };
    assert_eq!(error.errno, libc::ENOMEM);
}

#[test]
fn mark_that_cannot_be_read_for_now_is_no_damage() {
    let (device, _) = closed_log(small(), 0, 30, 3000);
    let name_contains = "wal.marks".to_owned();
    device.inject(Fault { name_contains, ..Fault::next(OpKind::Read, FaultKind::Errno(libc::ENOMEM)) });
    let Err(OpenError::Disk(error)) = open(&device).map(|_| ()) else { panic!("it opened") };
    assert_eq!(error.errno, libc::ENOMEM);
    assert_eq!(open(&device).unwrap().0.recovered().damage, []);
}
