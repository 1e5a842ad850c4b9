//! A log is held against an earlier record of its extent.

use logdrive_wal::{Extent, Fault, FaultKind, OpKind, OpenError, SimDisk, SimOptions, SimPlatter, Wal};

use crate::common::{Streams, append, contents, settle, small};

fn open(platter: &SimPlatter) -> Result<Wal<SimDisk>, OpenError> {
    Wal::open(platter.open()?, small(), 0, &mut Streams::default())
}

fn empty(seed: u64) -> SimPlatter {
    SimDisk::new(SimOptions { seed, ..SimOptions::default() }).platter()
}

fn fill(wal: &mut Wal<SimDisk>, stream: u64) {
    for index in 1..=16 {
        append(wal, &mut Streams::default(), stream, index, 6_000).unwrap();
        settle(wal, &mut 0);
    }
}

fn check(extent: Extent, platter: &SimPlatter) -> Result<u64, OpenError> {
    extent.check(&mut platter.open()?).map(|found| found.end)
}

#[test]
fn any_set_of_deleted_files_is_refused_or_harmless_even_with_an_old_extent() {
    let platter = empty(1);
    let mut wal = open(&platter).unwrap();
    let old = wal.extent();
    fill(&mut wal, 1);
    let new = wal.extent();
    drop(wal);
    let names = platter.list();
    assert!(new.segment >= old.segment + 2 && names.len() < 10, "{names:?}");
    for set in 0..1 << names.len() {
        let copy = platter.copy(set);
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
    let platter = empty(1);
    let mut wal = open(&platter).unwrap();
    fill(&mut wal, 1);
    let copy = platter.copy(2);
    fill(&mut wal, 2);
    assert!(matches!(check(wal.extent().reopened(), &copy), Err(OpenError::Shortened { .. })));
}

#[test]
fn power_loss_after_any_operation_passes_also_when_names_find_no_room() {
    for (operations, on) in
        (0..120).flat_map(|operations| [(operations, OpKind::Rename), (operations, OpKind::SyncDir)])
    {
        let platter = empty(operations);
        let mut wal = open(&platter).unwrap();
        let old = wal.extent();
        platter.inject(Fault { times: 2, ..Fault::next(on, FaultKind::Errno(libc::ENOSPC)) });
        platter.halt_after(operations);
        let (mut now, mut index) = (0, 1);
        while !platter.halted() {
            now += 50_000_000;
            index += u64::from(append(&mut wal, &mut Streams::default(), 1, index, 8_000).is_ok());
            wal.submit(now);
            wal.poll(now);
        }
        let new = wal.extent();
        drop(wal);
        platter.revive();
        platter.power_loss();
        for extent in [old, new] {
            assert!(check(extent, &platter).unwrap() >= new.end, "after {operations} operations");
        }
        platter.halt_after(operations % 40);
        drop(open(&platter));
        platter.revive();
        platter.power_loss();
        assert!(
            check(new.reopened(), &platter).unwrap() >= new.end,
            "after {operations} operations and a start"
        );
    }
}
