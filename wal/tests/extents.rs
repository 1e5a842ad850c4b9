//! A log is held against an earlier record of its extent.

use logdrive_wal::{Extent, Fault, FaultKind, OpKind, OpenError, SimDevice, SimDisk, Wal};

use crate::common::logs::new_device;
use crate::common::{Streams, append, contents, settle, small};

fn open(device: &SimDevice) -> Result<Wal<SimDisk>, OpenError> {
    Wal::open(device.open()?, small(), 0, &mut Streams::default())
}

fn fill(wal: &mut Wal<SimDisk>, stream: u64) {
    for index in 1..=16 {
        append(wal, &mut Streams::default(), stream, index, 6_000).unwrap();
        settle(wal, &mut 0);
    }
}

fn check(extent: Extent, device: &SimDevice) -> Result<u64, OpenError> {
    extent.check(&mut device.open()?).map(|found| found.end)
}

#[test]
fn any_set_of_deleted_files_is_refused_or_harmless_even_with_an_old_extent() {
    let device = new_device(1);
    let mut wal = open(&device).unwrap();
    let old = wal.extent();
    fill(&mut wal, 1);
    let new = wal.extent();
    drop(wal);
    let names = device.list();
    assert!(new.segment >= old.segment + 2 && names.len() < 10, "{names:?}");
    for set in 0..1 << names.len() {
        let copy = device.copy(set);
        let deleted: Vec<_> =
            (0..).zip(&names).filter(|(at, file)| set >> at & 1 == 1 && copy.remove(&file.0)).collect();
        let (is_harmless, before) = (deleted.iter().all(|(at, _)| *at >= new.segment), contents(&copy));
        for extent in [old, new] {
            match check(extent, &copy) {
                Ok(end) => assert!(is_harmless && end == new.end, "{deleted:?}"),
                Err(error) => {
                    assert!(!is_harmless && error.to_string().contains(".seg"), "{deleted:?}: {error}")
                }
            }
        }
        assert!(contents(&copy) == before);
    }
}

#[test]
fn older_copy_of_the_whole_log_is_refused() {
    let device = new_device(1);
    let mut wal = open(&device).unwrap();
    fill(&mut wal, 1);
    let copy = device.copy(2);
    fill(&mut wal, 2);
    assert!(matches!(check(wal.extent().reopened(), &copy), Err(OpenError::Shortened { .. })));
}

#[test]
fn power_loss_after_any_operation_passes_also_when_names_find_no_room() {
    for (operations, on) in
        (0..120).flat_map(|operations| [(operations, OpKind::Rename), (operations, OpKind::SyncDir)])
    {
        let device = new_device(operations);
        let mut wal = open(&device).unwrap();
        let old = wal.extent();
        device.inject(Fault { times: 2, ..Fault::next(on, FaultKind::Errno(libc::ENOSPC)) });
        device.halt_after(operations);
        let (mut now, mut index) = (0, 1);
        while !device.halted() {
            now += 50_000_000;
            index += u64::from(append(&mut wal, &mut Streams::default(), 1, index, 8_000).is_ok());
            wal.submit(now);
            wal.poll(now);
        }
        let new = wal.extent();
        drop(wal);
        device.revive();
        device.power_loss();
        for extent in [old, new] {
            assert!(check(extent, &device).unwrap() >= new.end, "after {operations} operations");
        }
        device.halt_after(operations % 40);
        drop(open(&device));
        device.revive();
        device.power_loss();
        assert!(
            check(new.reopened(), &device).unwrap() >= new.end,
            "after {operations} operations and a start"
        );
    }
}
