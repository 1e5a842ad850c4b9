//! A real, completely full 64 MiB file system: writes stop, reads continue, the log opens, and it resumes
//! when space returns.

use std::path::{Path, PathBuf};

use crate::common::disks::temp_dir;
use crate::common::{Streams, header, payload};
use logdrive_testkit_base::mount::{mount, run};
use logdrive_testkit_base::mounting_tests;
use logdrive_wal::{
    AppendError, DurableWrites, Health, Options, RingDisk, RingOptions, StreamId, StreamSlot, Ticket, Wal,
};

type Log = Wal<RingDisk>;

/// A mounted file system, gone with this value.
struct Mounted {
    directory: tempfile::TempDir,
}

impl Mounted {
    fn new() -> Mounted {
        let directory = temp_dir();
        let mounted = Mounted { directory };
        mount(&mounted.directory.path().join("image"), &mounted.root(), 64 << 20).unwrap();
        mounted
    }

    fn root(&self) -> PathBuf {
        self.directory.path().join("mounted")
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Unmount lazily, because the kernel releases a ring's files asynchronously. If `new` failed, nothing
        // is mounted.
        let _ = run("umount", &["-l".as_ref(), &self.root()]);
    }
}

fn open(root: &Path, durable_writes: DurableWrites) -> (Log, Streams) {
    let disk = RingDisk::open(root, RingOptions { durable_writes, ..RingOptions::default() }).unwrap();
    let options = Options {
        segment_bytes: 1 << 20,
        batch_bytes_max: 64 << 10,
        payload_bytes_max: 32 << 10,
        budget_bytes: 1 << 30,
        ..Options::default()
    };
    let mut found = Streams::default();
    (Wal::open(disk, options, 0, &mut found).unwrap(), found)
}

/// Appends until the disk is full, and notes each entry's ticket.
fn fill(wal: &mut Log, slot: StreamSlot, tickets: &mut Vec<Ticket>, now: &mut u64) {
    loop {
        let index = wal.entries(slot).map_or(1, |(_, last)| last + 1);
        let appended = wal.append(slot, header(index), &payload(1, index, 20_000));
        *now += 1_000_000;
        wal.submit(*now);
        wal.poll(*now);
        for _ in 0..1000 {
            if wal.backlog_bytes() < 256 << 10 || *wal.health() != Health::Running {
                break;
            }
            *now += 1_000_000;
            wal.submit(*now);
            wal.wait(|| *now);
        }
        match appended {
            Ok(ticket) => tickets.push(ticket),
            Err(AppendError::OutOfSpace { .. }) => return,
            Err(other) => panic!("{other}"),
        }
    }
}

/// Lets the disk write what fits. Returns the last durable index.
fn settle(wal: &mut Log, tickets: &[Ticket], now: &mut u64) -> u64 {
    for _ in 0..200 {
        if wal.durable() == wal.last_ticket() {
            break;
        }
        *now += 100_000_000;
        wal.submit(*now);
        wal.wait(|| *now);
        assert!(!matches!(wal.health(), Health::Poisoned(_)), "{:?}", wal.health());
    }
    tickets.iter().filter(|ticket| **ticket <= wal.durable()).count() as u64
}

fn read(wal: &mut Log, slot: StreamSlot, index: u64) {
    wal.read(index, slot, index, index, u32::MAX);
    let done = loop {
        wal.submit(1);
        wal.wait(|| 1);
        if let Some(done) = wal.poll_read() {
            break done;
        }
    };
    assert_eq!(done.result.unwrap()[0].1, payload(1, index, 20_000));
}

fn brim(durable_writes: DurableWrites) {
    let mounted = Mounted::new();
    // Another program's file, removed later.
    let filler = mounted.root().join("filler");
    std::fs::write(&filler, vec![7; 24 << 20]).unwrap();
    let log = mounted.root().join("log");
    std::fs::create_dir(&log).unwrap();
    let mut now = 1;
    let (mut wal, _) = open(&log, durable_writes);
    let slot = wal.stream(StreamId(1));
    let mut tickets = Vec::new();
    fill(&mut wal, slot, &mut tickets, &mut now);
    // The last bytes, too.
    let mut rest = std::fs::File::create(mounted.root().join("rest")).unwrap();
    while std::io::Write::write_all(&mut rest, &[1; 4096]).is_ok() {}
    drop(rest);
    // Entries with no segment to go to are waiting and unacknowledged.
    let acknowledged = settle(&mut wal, &tickets, &mut now);
    assert!(acknowledged > 500, "{acknowledged}");
    for index in [1, acknowledged / 2, acknowledged] {
        read(&mut wal, slot, index);
    }
    drop(wal);
    // It opens on the full disk, with everything.
    let (mut wal, found) = open(&log, durable_writes);
    let recovered = found.entries[&1].len() as u64;
    assert!(recovered >= acknowledged, "{recovered} of {acknowledged}");
    let slot = wal.stream(StreamId(1));
    read(&mut wal, slot, recovered);
    // Tickets restart, and all recovered entries are durable.
    let mut tickets = vec![Ticket(0); recovered as usize];
    fill(&mut wal, slot, &mut tickets, &mut now);
    let before = tickets.len() as u64;
    // Space returns, and the log resumes with the waiting entries.
    std::fs::remove_file(&filler).unwrap();
    for _ in 0..1000 {
        now += 100_000_000;
        wal.submit(now);
        wal.wait(|| now);
        if wal.admit(100_000).is_ok() {
            break;
        }
    }
    fill(&mut wal, slot, &mut tickets, &mut now);
    let acknowledged = settle(&mut wal, &tickets, &mut now);
    assert!(acknowledged > before + 300, "{before} {acknowledged}, {:?}", wal.health());
    drop(wal);
    let (wal, found) = open(&log, durable_writes);
    assert!(found.entries[&1].len() as u64 >= acknowledged);
    drop(wal);
}

mounting_tests!(log_survives_real_full_disk_with_dsync_writes, log_survives_real_full_disk_with_linked_syncs);

fn log_survives_real_full_disk_with_dsync_writes() {
    brim(DurableWrites::Dsync);
}

fn log_survives_real_full_disk_with_linked_syncs() {
    brim(DurableWrites::Fsync);
}
