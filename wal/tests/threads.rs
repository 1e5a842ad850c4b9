//! The disk's worker threads, where system calls are missing or fail. `disk.rs` has what all disks share.

use logdrive_testkit_base::seccomp::{without, without_io_uring};
use logdrive_wal::{
    ALIGNMENT, Completion, Disk, DiskBackend, DurableWrites, FileId, Op, OpenMode, RingDisk, RingError,
    RingOptions, Token,
};

use crate::common::disks::{create, temp_dir};

fn perform(disk: &mut RingDisk, op: Op) -> Completion {
    let mut ended = Vec::new();
    disk.submit(Token(0), op);
    disk.wait(&mut ended);
    ended.pop().unwrap()
}

fn write(disk: &mut RingDisk, file: FileId, block: u64) -> Op {
    let mut buffer = disk.buffer(ALIGNMENT);
    buffer.as_mut_slice().fill(7);
    Op::Write { file, offset: block * ALIGNMENT as u64, buffer, len: ALIGNMENT as u32, durable: true }
}

#[test]
fn refused_ring_falls_back_unless_that_is_forbidden() {
    let directory = temp_dir();
    without_io_uring(|| {
        let forbidden = RingDisk::open_with(directory.path(), RingOptions::default(), DiskBackend::IoUring);
        assert!(matches!(forbidden, Err(RingError::Forbidden { .. })));
        let disk = RingDisk::open(directory.path(), RingOptions::default()).unwrap();
        assert!(disk.backend() == DiskBackend::Threads && disk.describe().ends_with(", threads"));
    });
    // The user's other processes have taken the locked memory.
    let backend = without(&[libc::SYS_io_uring_setup], libc::ENOMEM, || {
        RingDisk::open(directory.path(), RingOptions::default()).unwrap().backend()
    });
    assert_eq!(backend, DiskBackend::Threads);
}

/// Refusing a call shows that a durable write depends on it.
#[test]
fn durable_write_succeeds_only_with_its_sync() {
    let (dsync, sync) = (libc::SYS_pwritev2, libc::SYS_fdatasync);
    for (durable_writes, calls, errno, succeeds) in [
        (DurableWrites::Dsync, &[dsync][..], libc::EIO, false),
        (DurableWrites::Dsync, &[sync], libc::EIO, true),
        (DurableWrites::Dsync, &[dsync], libc::EOPNOTSUPP, true),
        (DurableWrites::Dsync, &[dsync], libc::ENOSYS, true),
        (DurableWrites::Dsync, &[dsync, sync], libc::EOPNOTSUPP, false),
        (DurableWrites::Fsync, &[sync], libc::EIO, false),
        (DurableWrites::Fsync, &[sync], libc::EAGAIN, false),
    ] {
        let directory = temp_dir();
        without(calls, errno, || {
            let options = RingOptions { durable_writes, ..RingOptions::default() };
            let mut disk = RingDisk::open_with(directory.path(), options, DiskBackend::Threads).unwrap();
            let file = create(&mut disk, "a");
            for block in 0..2 {
                let op = write(&mut disk, file, block);
                let failure = perform(&mut disk, op).result.err().map(|error| error.errno);
                assert_eq!(failure, (!succeeds).then_some(errno), "{durable_writes:?} without {calls:?}");
            }
        });
    }
}

#[test]
fn writes_in_flight_survive_a_close_and_a_drop_and_reach_no_other_file() {
    let directory = temp_dir();
    let options = RingOptions { queue_entries: 8, ..RingOptions::default() };
    let mut disk = RingDisk::open_with(directory.path(), options, DiskBackend::Threads).unwrap();
    let file = create(&mut disk, "a");
    // Without direct I/O, the others would wait for the first, and fail with the close.
    let blocks = if disk.facts().direct { 16 } else { 1 };
    for block in 0..blocks {
        let op = write(&mut disk, file, block);
        disk.submit(Token(block), op);
    }
    disk.submit(Token(100), Op::Close { file });
    disk.submit(Token(101), Op::Open { name: "b".to_owned(), mode: OpenMode::CreateNew });
    drop(disk);
    let read = |name| std::fs::read(directory.path().join(name)).unwrap();
    assert!(read("a") == vec![7; blocks as usize * ALIGNMENT] && read("b").is_empty());
}
