//! Opening while the disk is full, whatever operation it refuses.

use crate::common::crashes::{End, end_process};
use crate::common::logs::{Log, append_each, finish_read, recover, seeded_log, tick};
use crate::common::{Streams, header, payload, small};
use logdrive_wal::{
    AppendError, Fault, FaultKind, Health, OpKind, OpenError, Options, SimDevice, SimDisk, SimOptions,
    StreamId, Wal,
};

fn options() -> Options {
    Options { budget_bytes: 16 * (64 << 10), ..small() }
}

fn refuse(device: &SimDevice, on: OpKind, name: &str, skip: u32, times: u32, what: FaultKind) {
    device.inject(Fault { on, name_contains: name.to_owned(), durable: None, skip, times, what });
}

/// A log of `entries` entries whose process ended as given, leaving an unfinished file.
fn log(seed: u64, entries: u64, end: End) -> SimDevice {
    let (mut wal, device) = seeded_log(seed, options());
    let mut now = 0;
    append_each(&mut wal, 1, 1..=entries, 3000, &mut now);
    end_process(wal, end, now);
    device
}

fn open(device: &SimDevice, what: &str) -> (Log, u64) {
    let (wal, found) = recover::<Streams>(device, options(), what);
    let entries = found.entries.get(&1).map_or(0, |entries| {
        assert!(entries.iter().all(|(index, entry)| entry.2 == payload(1, *index, 3000)), "{what}");
        entries.len() as u64
    });
    (wal, entries)
}

/// Checks that the log resumes when space returns, and is intact afterwards.
fn recovers(mut wal: Log, device: &SimDevice, entries: u64, what: &str) {
    device.clear_faults();
    let mut now = 0;
    (0..100).for_each(|_| tick(&mut wal, &mut now, 20_000_000));
    assert_eq!(*wal.health(), Health::Running, "{what}");
    append_each(&mut wal, 1, entries + 1..=entries + 20, 3000, &mut now);
    drop(wal.into_disk().power_loss());
    let (wal, found) = open(device, what);
    assert_eq!(found, entries + 20, "{what}");
    drop(wal.into_disk().crash_kill());
}

#[test]
fn open_survives_enospc_on_any_operation() {
    // Opening a file that is there allocates nothing.
    let kinds = [
        (OpKind::Open, ".new"),
        (OpKind::Write, ""),
        (OpKind::Rename, ""),
        (OpKind::Unlink, ""),
        (OpKind::SyncDir, ""),
        (OpKind::Sync, ".new"),
    ];
    let errno = FaultKind::Errno(libc::ENOSPC);
    for end in [End::Close, End::Kill, End::Power] {
        for (seed, entries) in [(1, 3), (2, 40), (3, 100)] {
            // One after the other, each once and for ever; then all of them together.
            for (number, &(kind, name)) in kinds.iter().enumerate() {
                for (skip, times) in [(0, 1), (1, 1), (2, 1), (3, 2), (0, u32::MAX), (1, u32::MAX)] {
                    let what = format!("{end:?}, {entries} entries, {kind:?} {number} {skip} {times}");
                    let device = log(seed, entries, end);
                    refuse(&device, kind, name, skip, times, errno);
                    let (wal, found) = open(&device, &what);
                    assert_eq!(found, entries, "{what}");
                    recovers(wal, &device, entries, &what);
                }
            }
            let what = format!("{end:?}, {entries} entries, everything");
            let device = log(seed, entries, end);
            kinds.iter().for_each(|&(kind, name)| refuse(&device, kind, name, 0, u32::MAX, errno));
            let (mut wal, found) = open(&device, &what);
            assert_eq!(found, entries, "{what}");
            let refused = wal.admit(5000);
            assert!(matches!(refused, Err(AppendError::OutOfSpace { .. })), "{what}: {refused:?}");
            // Reads go on.
            let slot = wal.stream(StreamId(1));
            wal.read(1, slot, entries, entries, u32::MAX);
            let read = finish_read(&mut wal, 1).result.unwrap();
            assert_eq!(read[0].1, payload(1, entries, 3000));
            recovers(wal, &device, entries, &what);
        }
    }
}

#[test]
fn new_log_opens_on_full_disk_and_starts_when_space_returns() {
    let errno = FaultKind::Errno(libc::ENOSPC);
    for kinds in [&[OpKind::Open][..], &[OpKind::Write], &[OpKind::Sync], &[OpKind::Write, OpKind::Unlink]] {
        let disk = SimDisk::new(SimOptions::default());
        let device = disk.device();
        kinds.iter().for_each(|&kind| refuse(&device, kind, "", 0, u32::MAX, errno));
        let wal = Wal::open(disk, options(), 0, &mut Streams::default());
        recovers(wal.unwrap_or_else(|error| panic!("{kinds:?}: {error}")), &device, 0, &format!("{kinds:?}"));
    }
}

#[test]
fn tail_is_rewritten_when_full_disk_refuses_flush() {
    for seed in 0..20 {
        for entries in [1, 12, 40] {
            // The last entries were written by a process that died before anything attested them.
            let (mut wal, device) = seeded_log(seed, options());
            let mut now = 0;
            append_each(&mut wal, 1, 1..=entries, 3000, &mut now);
            let slot = wal.stream(StreamId(1));
            for index in entries + 1..=entries + 4 {
                wal.append(slot, header(index), &payload(1, index, 3000)).unwrap();
                wal.submit(now);
            }
            drop(wal.into_disk().crash_kill());
            // The flush fails, and what the cache held is forgotten with it.
            refuse(&device, OpKind::Sync, ".seg", 0, u32::MAX, FaultKind::Forgets(libc::ENOSPC));
            let what = format!("seed {seed}, {entries} entries");
            let (wal, found) = open(&device, &what);
            assert!(found >= entries, "{what}");
            drop(wal.into_disk().power_loss());
            device.clear_faults();
            let (wal, again) = open(&device, &what);
            assert_eq!(again, found, "{what}: what opening told is durable");
            drop(wal.into_disk().crash_kill());
        }
    }
}

#[test]
fn open_fails_if_unattested_tail_cannot_be_made_durable() {
    let device = log(5, 30, End::Kill);
    // Nothing attests the last batch: it may be in a cache.
    let errno = FaultKind::Errno(libc::ENOSPC);
    refuse(&device, OpKind::Sync, "", 0, u32::MAX, errno);
    refuse(&device, OpKind::Write, "", 0, u32::MAX, errno);
    let refused = Wal::open(device.open().unwrap(), options(), 0, &mut Streams::default());
    assert!(matches!(&refused, Err(OpenError::Disk(error)) if error.is_out_of_space()));
    drop(refused);
    device.clear_faults();
    let (wal, found) = open(&device, "with space");
    assert_eq!(found, 30);
    drop(wal.into_disk().crash_kill());
    // Where everything is attested there is nothing to flush.
    let device = log(5, 30, End::Close);
    refuse(&device, OpKind::Sync, "", 0, u32::MAX, errno);
    refuse(&device, OpKind::Write, "", 0, u32::MAX, errno);
    let (wal, found) = open(&device, "closed in order");
    assert_eq!(found, 30);
    recovers(wal, &device, 30, "closed in order");
}
