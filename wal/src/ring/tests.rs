//! Rare kernel behaviour: interrupted operations, a broken ring and process limits.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};

use super::*;
use crate::{Done, OpenError, OpenMode, Options, Recovery, StreamId, Wal};

const BLOCK: usize = crate::buffer::ALIGNMENT;

fn disk() -> (tempfile::TempDir, RingDisk) {
    disk_with(DiskBackend::IoUring)
}

fn disk_with(backend: DiskBackend) -> (tempfile::TempDir, RingDisk) {
    let directory = tempfile::tempdir().unwrap();
    let options = RingOptions { durable_writes: DurableWrites::Dsync, ..RingOptions::default() };
    let disk = RingDisk::open_with(directory.path(), options, backend).unwrap();
    (directory, disk)
}

fn create(disk: &mut RingDisk, name: &str) -> FileId {
    let mut ended = Vec::new();
    disk.submit(Token(0), Op::Open { name: name.to_owned(), mode: OpenMode::CreateNew });
    disk.wait(&mut ended);
    match ended.pop().map(|completion| completion.result) {
        Some(Ok(Done::Opened { file, .. })) => file,
        other => panic!("{other:?}"),
    }
}

fn write(disk: &mut RingDisk, token: u64, file: FileId) {
    let buffer = disk.buffer(BLOCK);
    disk.submit(Token(token), Op::Write { file, offset: 0, buffer, len: BLOCK as u32, durable: true });
}

struct Nothing;

impl Recovery for Nothing {
    fn entry(&mut self, _: StreamId, _: crate::EntryHeader, _: &[u8]) {}
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
}

/// Older kernels leave the resubmission to the program.
#[test]
fn unstarted_or_partial_operations_are_resubmitted() {
    let (_directory, mut disk) = disk();
    let file = create(&mut disk, "file");
    for errno in [libc::EAGAIN, libc::EINTR] {
        let index = disk.slot(Kind::Write, Token(7));
        let buffer = Some(disk.buffer(BLOCK));
        let slot = &mut disk.slots[index as usize];
        (slot.file, slot.len, slot.durable, slot.buffer) = (file, BLOCK as u32, true, buffer);
        assert!(disk.take(index.into(), -errno).is_none());
        let mut ended = Vec::new();
        disk.wait(&mut ended);
        assert_eq!((ended.len(), ended[0].token), (1, Token(7)));
        assert!(matches!(ended[0].result, Ok(Done::Transferred(bytes)) if bytes as usize == BLOCK));
    }
}

/// Replaces the ring's descriptor with another file, so that every io_uring_enter fails.
fn break_ring(disk: &mut RingDisk) {
    let null = OwnedFd::from(File::open("/dev/null").unwrap());
    // SAFETY: both descriptors are open, and the ring still owns and closes its own.
    assert!(unsafe { libc::dup2(null.as_raw_fd(), disk.ring().as_raw_fd()) } >= 0);
}

#[test]
fn broken_ring_fails_pending_operations() {
    let (_directory, mut disk) = disk();
    let file = create(&mut disk, "file");
    write(&mut disk, 1, file);
    write(&mut disk, 2, file);
    break_ring(&mut disk);
    let mut ended = Vec::new();
    disk.wait(&mut ended);
    write(&mut disk, 3, file);
    disk.wait(&mut ended);
    assert_eq!(ended.iter().map(|completion| completion.token.0).collect::<Vec<_>>(), [1, 2, 3]);
    assert!(ended.iter().all(|completion| completion.result.is_err()));
}

#[test]
fn open_does_not_hang_on_broken_ring() {
    let (_directory, mut disk) = disk();
    break_ring(&mut disk);
    let opened = Wal::open(disk, Options { budget_bytes: 1 << 30, ..Options::default() }, 0, &mut Nothing);
    assert!(matches!(opened.err(), Some(OpenError::Disk(_))));
}

/// The kernel reports a failed write-back only once, to the next sync of the file.
#[test]
fn buffered_file_has_one_write_in_flight() {
    check_one_write_in_flight(DiskBackend::IoUring);
    check_one_write_in_flight(DiskBackend::Threads);
}

fn check_one_write_in_flight(backend: DiskBackend) {
    let (_directory, mut disk) = disk_with(backend);
    let (one, other) = (create(&mut disk, "one"), create(&mut disk, "other"));
    disk.facts.direct = false;
    for (token, file) in [(1, one), (2, one), (3, one), (4, other)] {
        write(&mut disk, token, file);
    }
    assert_eq!(disk.in_flight, 2);
    // The end of a read must not let the next write start.
    let read = disk.slot(Kind::Read, Token(6));
    disk.slots[read as usize].file = one;
    disk.complete(read, 0);
    assert_eq!(disk.in_flight, 2);
    disk.submit(Token(5), Op::Sync { file: one });
    let mut ended = Vec::new();
    while ended.len() < 5 {
        disk.wait(&mut ended);
    }
    let of_one = ended.iter().map(|completion| completion.token.0).filter(|token| *token != 4);
    assert_eq!(of_one.collect::<Vec<_>>(), [1, 2, 3, 5]);
    assert!(ended.iter().all(|completion| completion.result.is_ok()));
}
