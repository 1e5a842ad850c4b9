//! One suite that every disk passes: the ring and the threads on a real directory, and the simulated one.

use logdrive_testkit_base::seccomp;
use logdrive_wal::{
    ALIGNMENT, Disk, DiskBackend, DiskError, Done, DurableChoice, DurableWrites, ErasedDisk, FileId, Op,
    OpenMode, RingDisk, RingOptions, SimDevice, SimDisk, SimOptions, Token,
};

use crate::common::disks::{perform, temp_dir};

/// Makes disks of one directory: a first one, and after it is gone another one.
trait Factory {
    fn open(&self) -> ErasedDisk;
    /// A second one while the first is open.
    fn is_refused(&self) -> bool;
}

struct Ring(tempfile::TempDir, RingOptions);

impl Ring {
    fn open_ring(&self) -> RingDisk {
        RingDisk::open(self.0.path(), self.1.clone()).unwrap()
    }
}

impl Factory for Ring {
    fn open(&self) -> ErasedDisk {
        ErasedDisk::new(self.open_ring())
    }
    fn is_refused(&self) -> bool {
        let options = RingOptions { lock_wait_ms: 100, ..self.1.clone() };
        match RingDisk::open(self.0.path(), options) {
            Err(logdrive_wal::RingError::Locked { pid, .. }) => pid == Some(std::process::id()),
            _ => false,
        }
    }
}

/// The same disk where a seccomp filter refuses io_uring. The filter stays on the test's thread.
struct Threads(Ring);

impl Factory for Threads {
    fn open(&self) -> ErasedDisk {
        seccomp::refuse(&seccomp::IO_URING, libc::EPERM).unwrap();
        let disk = self.0.open_ring();
        assert_eq!(disk.backend(), DiskBackend::Threads);
        ErasedDisk::new(disk)
    }
    fn is_refused(&self) -> bool {
        self.0.is_refused()
    }
}

struct Sim(SimDevice);

impl Factory for Sim {
    fn open(&self) -> ErasedDisk {
        ErasedDisk::new(self.0.open().unwrap())
    }
    fn is_refused(&self) -> bool {
        self.0.open().is_err()
    }
}

fn ring() -> Ring {
    Ring(temp_dir(), RingOptions::default())
}

/// A background ring with a tiny queue and no registered buffers, as under a zero RLIMIT_MEMLOCK.
fn bare_ring() -> Ring {
    let options = RingOptions { buffers: 0, queue_entries: 8, background: true, ..RingOptions::default() };
    Ring(temp_dir(), options)
}

/// Writes are made durable by an fdatasync linked behind each, in a queue that holds four such pairs.
fn linked_ring() -> Ring {
    let options =
        RingOptions { durable_writes: DurableWrites::Fsync, queue_entries: 8, ..RingOptions::default() };
    Ring(temp_dir(), options)
}

fn dsync_ring() -> Ring {
    let options = RingOptions { durable_writes: DurableWrites::Dsync, ..RingOptions::default() };
    Ring(temp_dir(), options)
}

/// On a file system in memory, if there is one.
fn memory_ring() -> Ring {
    let shm = std::path::Path::new("/dev/shm");
    let directory = if shm.is_dir() { shm } else { std::path::Path::new(env!("CARGO_TARGET_TMPDIR")) };
    Ring(tempfile::tempdir_in(directory).unwrap(), RingOptions::default())
}

fn sim() -> Sim {
    Sim(SimDisk::new(SimOptions::default()).device())
}

fn ok(disk: &mut dyn Disk, op: Op) -> Done {
    perform(disk, op).result.unwrap()
}

fn fails(disk: &mut dyn Disk, op: Op) -> DiskError {
    perform(disk, op).result.unwrap_err()
}

fn open(disk: &mut dyn Disk, name: &str, mode: OpenMode) -> (FileId, u64) {
    match ok(disk, Op::Open { name: name.to_owned(), mode }) {
        Done::Opened { file, len } => (file, len),
        other => panic!("{other:?}"),
    }
}

fn write(disk: &mut dyn Disk, file: FileId, offset: u64, fill: u8, len: u32, durable: bool) {
    let mut buffer = disk.buffer(len as usize);
    buffer.as_mut_slice()[..len as usize].fill(fill);
    let completion = perform(disk, Op::Write { file, offset, buffer, len, durable });
    assert!(matches!(completion.result, Ok(Done::Transferred(n)) if n == len), "{:?}", completion.result);
    disk.recycle(completion.buffer.unwrap());
}

fn read(disk: &mut dyn Disk, file: FileId, offset: u64, len: u32) -> Vec<u8> {
    let buffer = disk.buffer(len as usize);
    let completion = perform(disk, Op::Read { file, offset, buffer, len });
    let Ok(Done::Transferred(bytes)) = completion.result else { panic!("{:?}", completion.result) };
    let buffer = completion.buffer.unwrap();
    let out = buffer.as_slice()[..bytes as usize].to_vec();
    disk.recycle(buffer);
    out
}

fn names(disk: &mut dyn Disk) -> Vec<(String, u64)> {
    match ok(disk, Op::List) {
        Done::Listed(names) => names,
        other => panic!("{other:?}"),
    }
}

fn name(text: &str) -> String {
    text.to_owned()
}

fn bytes_written_are_read_back(factory: &dyn Factory) {
    let mut disk = factory.open();
    let (file, len) = open(&mut disk, "a", OpenMode::CreateNew);
    assert_eq!(len, 0);
    write(&mut disk, file, 0, 1, 8192, true);
    write(&mut disk, file, 16384, 2, 4096, false);
    write(&mut disk, file, 4096, 3, 4096, true);
    // A gap reads as zeros, and the end of the file cuts a read short.
    let bytes = read(&mut disk, file, 0, 32768);
    assert_eq!(bytes.len(), 20480);
    let fills: Vec<u8> = bytes.chunks(4096).map(|c| c[0]).collect();
    assert_eq!(fills, [1, 3, 0, 0, 2]);
    assert!(bytes.chunks(4096).all(|c| c.iter().all(|b| *b == c[0])));
    assert!(read(&mut disk, file, 20480, 4096).is_empty());
    ok(&mut disk, Op::Sync { file });
    ok(&mut disk, Op::SyncDir);
    ok(&mut disk, Op::Close { file });
    drop(disk);
    let mut disk = factory.open();
    let (file, len) = open(&mut disk, "a", OpenMode::ReadOnly);
    assert_eq!(len, 20480);
    assert_eq!(read(&mut disk, file, 0, 32768), bytes);
}

fn allocate(disk: &mut dyn Disk, file: FileId, offset: u64, len: u64) -> Result<Done, DiskError> {
    assert!(disk.submit_allocate(Token(78), file, offset, len));
    let mut completions = Vec::new();
    disk.wait(&mut completions);
    let completion = completions.pop().unwrap();
    assert!(completions.is_empty() && completion.token == Token(78) && completion.buffer.is_none());
    completion.result
}

fn allocation_extends_file_with_zeros_and_keeps_data(factory: &dyn Factory) {
    let mut disk = factory.open();
    let (file, _) = open(&mut disk, "a", OpenMode::CreateNew);
    write(&mut disk, file, 0, 1, 8192, false);
    assert!(matches!(allocate(&mut disk, file, 4096, 20480), Ok(Done::Ok)));
    assert_eq!(names(&mut disk), [(name("a"), 24576)]);
    ok(&mut disk, Op::Sync { file });
    write(&mut disk, file, 12288, 2, 4096, true);
    // A range inside the file changes nothing.
    allocate(&mut disk, file, 0, 16384).unwrap();
    drop(disk);
    let mut disk = factory.open();
    let (reader, _) = open(&mut disk, "a", OpenMode::ReadOnly);
    assert_eq!(read(&mut disk, reader, 0, 32768), [1, 1, 0, 2, 0, 0].map(|fill| [fill; 4096]).concat());
    let error = allocate(&mut disk, reader, 24576, 4096).unwrap_err();
    assert_eq!((error.op, error.name.as_str(), error.offset), ("allocate", "a", Some(24576)));
    assert_eq!(error.errno, libc::EBADF);
    ok(&mut disk, Op::Close { file: reader });
    assert_eq!(allocate(&mut disk, reader, 0, 4096).unwrap_err().errno, libc::EBADF);
}

fn open_modes_are_enforced(factory: &dyn Factory) {
    let mut disk = factory.open();
    let missing = Op::Open { name: name("a"), mode: OpenMode::ReadWrite };
    assert_eq!(fails(&mut disk, missing).errno, libc::ENOENT);
    let (file, _) = open(&mut disk, "a", OpenMode::CreateNew);
    let again = Op::Open { name: name("a"), mode: OpenMode::CreateNew };
    let error = fails(&mut disk, again);
    assert_eq!((error.op, error.name.as_str(), error.errno), ("open", "a", libc::EEXIST));
    write(&mut disk, file, 0, 9, 4096, true);
    let (reader, len) = open(&mut disk, "a", OpenMode::ReadOnly);
    assert_eq!(len, 4096);
    let buffer = disk.buffer(4096);
    let refused = perform(&mut disk, Op::Write { file: reader, offset: 0, buffer, len: 4096, durable: true });
    let error = refused.result.unwrap_err();
    assert_eq!((error.op, error.offset, error.errno), ("write", Some(0), libc::EBADF));
    assert!(refused.buffer.is_some(), "the buffer of a failed write comes back");
    assert_eq!(read(&mut disk, reader, 0, 4096), [9; 4096]);
    for bad in ["", "a/b", "../a"] {
        let error = fails(&mut disk, Op::Open { name: name(bad), mode: OpenMode::CreateNew });
        assert_eq!(error.errno, libc::EINVAL, "{bad:?}");
    }
}

fn directory_operations_update_listing(factory: &dyn Factory) {
    let mut disk = factory.open();
    for (number, text) in ["c", "a", "b"].into_iter().enumerate() {
        let (file, _) = open(&mut disk, text, OpenMode::CreateNew);
        write(&mut disk, file, 0, number as u8 + 1, 4096 * (number as u32 + 1), true);
        ok(&mut disk, Op::Close { file });
    }
    assert_eq!(names(&mut disk), [(name("a"), 8192), (name("b"), 12288), (name("c"), 4096)]);
    disk.exchange("a", "c").unwrap();
    assert_eq!(names(&mut disk), [(name("a"), 4096), (name("b"), 12288), (name("c"), 8192)]);
    disk.exchange("a", "c").unwrap();
    assert_eq!(disk.exchange("a", "d").unwrap_err().errno, libc::ENOENT);
    // A rename replaces what had the name, and an open file stays the same file.
    let (file, _) = open(&mut disk, "c", OpenMode::ReadWrite);
    ok(&mut disk, Op::Rename { from: name("c"), to: name("a") });
    write(&mut disk, file, 4096, 7, 4096, true);
    assert_eq!(names(&mut disk), [(name("a"), 8192), (name("b"), 12288)]);
    let (renamed, _) = open(&mut disk, "a", OpenMode::ReadOnly);
    assert_eq!(read(&mut disk, renamed, 0, 8192).chunks(4096).map(|c| c[0]).collect::<Vec<_>>(), [1, 7]);
    ok(&mut disk, Op::Unlink { name: name("b") });
    assert_eq!(fails(&mut disk, Op::Unlink { name: name("b") }).errno, libc::ENOENT);
    assert_eq!(fails(&mut disk, Op::Rename { from: name("b"), to: name("x") }).errno, libc::ENOENT);
    // An open file outlives its name.
    ok(&mut disk, Op::Unlink { name: name("a") });
    assert_eq!(read(&mut disk, file, 4096, 4096), [7; 4096]);
    assert_eq!(names(&mut disk), []);
    ok(&mut disk, Op::SyncDir);
}

fn many_operations_run_concurrently(factory: &dyn Factory) {
    many_writes(factory, false);
}

fn many_durable_writes_run_concurrently(factory: &dyn Factory) {
    many_writes(factory, true);
}

fn many_writes(factory: &dyn Factory, durable: bool) {
    let mut disk = factory.open();
    let (file, _) = open(&mut disk, "a", OpenMode::CreateNew);
    const COUNT: u64 = 400;
    for number in 0..COUNT {
        let mut buffer = disk.buffer(4096);
        buffer.as_mut_slice()[..4096].fill(number as u8);
        disk.submit(Token(number), Op::Write { file, offset: number * 4096, buffer, len: 4096, durable });
    }
    let mut seen = vec![false; COUNT as usize];
    let mut completions = Vec::new();
    while seen.iter().any(|s| !s) {
        disk.wait(&mut completions);
        for completion in completions.drain(..) {
            assert!(matches!(completion.result, Ok(Done::Transferred(4096))));
            assert!(!std::mem::replace(&mut seen[completion.token.0 as usize], true), "completed twice");
            disk.recycle(completion.buffer.unwrap());
        }
    }
    ok(&mut disk, Op::Sync { file });
    let bytes = read(&mut disk, file, 0, COUNT as u32 * 4096);
    assert!(bytes.chunks(4096).enumerate().all(|(n, c)| c.iter().all(|b| *b == n as u8)));
    // With nothing under way a wait returns.
    disk.wait(&mut completions);
    disk.poll(&mut completions);
    assert!(completions.is_empty());
}

fn closed_and_unknown_files_are_refused(factory: &dyn Factory) {
    let mut disk = factory.open();
    let (file, _) = open(&mut disk, "a", OpenMode::CreateNew);
    ok(&mut disk, Op::Close { file });
    let buffer = disk.buffer(4096);
    let refused = perform(&mut disk, Op::Read { file, offset: 0, buffer, len: 4096 });
    assert_eq!(refused.result.unwrap_err().errno, libc::EBADF);
    assert!(refused.buffer.is_some());
    assert_eq!(fails(&mut disk, Op::Sync { file }).errno, libc::EBADF);
    assert_eq!(fails(&mut disk, Op::Close { file }).errno, libc::EBADF);
}

fn buffers_are_aligned_and_reused(factory: &dyn Factory) {
    let mut disk = factory.open();
    for len in [1, 4096, 5000, 256 << 10, 1 << 20] {
        let buffer = disk.buffer(len);
        assert!(buffer.capacity() >= len && buffer.capacity().is_multiple_of(ALIGNMENT));
        assert!((buffer.as_slice().as_ptr() as usize).is_multiple_of(ALIGNMENT));
        let at = buffer.as_slice().as_ptr() as usize;
        disk.recycle(buffer);
        let again = disk.buffer(len);
        assert_eq!(again.as_slice().as_ptr() as usize, at, "a recycled buffer of {len} bytes is used again");
        disk.recycle(again);
    }
}

fn second_disk_on_same_directory_is_refused(factory: &dyn Factory) {
    let disk = factory.open();
    assert!(factory.is_refused());
    drop(disk);
    assert!(!factory.is_refused());
}

fn drop_with_operations_in_flight_is_safe(factory: &dyn Factory) {
    let mut disk = factory.open();
    let (file, _) = open(&mut disk, "a", OpenMode::CreateNew);
    write(&mut disk, file, 0, 0, 1 << 20, true);
    for number in 0..16 {
        let mut buffer = disk.buffer(64 << 10);
        buffer.as_mut_slice().fill(0xee);
        let op = Op::Write { file, offset: number * (64 << 10), buffer, len: 64 << 10, durable: true };
        disk.submit(Token(number), op);
    }
    let mut completions = Vec::new();
    disk.poll(&mut completions);
    drop(disk);
    drop(completions);
    // Each write has happened as a whole or not at all, and the directory opens again.
    let mut disk = factory.open();
    let (file, _) = open(&mut disk, "a", OpenMode::ReadWrite);
    ok(&mut disk, Op::Sync { file });
    for number in 0..16 {
        let bytes = read(&mut disk, file, number * (64 << 10), 64 << 10);
        assert!(bytes.iter().all(|b| *b == bytes[0]) && [0, 0xee].contains(&bytes[0]));
    }
}

fn free_and_total_space_are_reported(factory: &dyn Factory) {
    let mut disk = factory.open();
    let (free, total) = (disk.free_bytes(), disk.total_bytes());
    assert!(free > 0 && free <= total);
    assert!(!disk.describe().is_empty() && !disk.root().is_empty());
}

macro_rules! suite {
    ($($test:ident),* $(,)?) => {
        mod on_the_ring {
            $(#[test] fn $test() { super::$test(&super::ring()) })*
        }
        mod on_a_ring_with_linked_syncs {
            $(#[test] fn $test() { super::$test(&super::linked_ring()) })*
        }
        mod on_a_ring_with_dsync_writes {
            $(#[test] fn $test() { super::$test(&super::dsync_ring()) })*
        }
        mod on_a_ring_without_registered_buffers {
            $(#[test] fn $test() { super::$test(&super::bare_ring()) })*
        }
        mod on_a_file_system_in_memory {
            $(#[test] fn $test() { super::$test(&super::memory_ring()) })*
        }
        mod on_threads_with_dsync_writes {
            $(#[test] fn $test() { super::$test(&super::Threads(super::dsync_ring())) })*
        }
        mod on_two_threads_with_fdatasync {
            $(#[test] fn $test() { super::$test(&super::Threads(super::linked_ring())) })*
        }
        mod on_background_threads {
            $(#[test] fn $test() { super::$test(&super::Threads(super::bare_ring())) })*
        }
        mod on_threads_in_memory {
            $(#[test] fn $test() { super::$test(&super::Threads(super::memory_ring())) })*
        }
        mod on_the_simulated_disk {
            $(#[test] fn $test() { super::$test(&super::sim()) })*
        }
    };
}

suite!(
    bytes_written_are_read_back,
    allocation_extends_file_with_zeros_and_keeps_data,
    open_modes_are_enforced,
    directory_operations_update_listing,
    many_operations_run_concurrently,
    many_durable_writes_run_concurrently,
    closed_and_unknown_files_are_refused,
    buffers_are_aligned_and_reused,
    second_disk_on_same_directory_is_refused,
    drop_with_operations_in_flight_is_safe,
    free_and_total_space_are_reported,
);

#[test]
fn tmpfs_is_reported_as_not_durable() {
    let ring = memory_ring();
    let disk = ring.open_ring();
    if disk.facts().file_system == "tmpfs" {
        assert!(!disk.facts().durable);
        assert!(disk.describe().contains("NOT DURABLE"), "{}", disk.describe());
    }
}

#[test]
fn ring_reports_durable_write_mode_and_reason() {
    let (linked, dsync, auto) = (linked_ring(), dsync_ring(), ring());
    let disk = linked.open_ring();
    assert_eq!(disk.facts().durable_writes, DurableChoice::Set(DurableWrites::Fsync));
    assert!(disk.describe().contains("write + fdatasync (as set)"), "{}", disk.describe());
    let disk = dsync.open_ring();
    assert_eq!(disk.facts().durable_writes, DurableChoice::Set(DurableWrites::Dsync));
    assert!(disk.describe().contains("RWF_DSYNC writes (as set)"), "{}", disk.describe());
    let mut disk = auto.open_ring();
    match disk.facts().durable_writes {
        DurableChoice::Probed { chosen, dsync_us, fsync_us } => {
            assert_eq!(chosen == DurableWrites::Fsync, fsync_us < dsync_us - dsync_us / 8);
            assert!(disk.describe().contains("us with fdatasync"), "{}", disk.describe());
        }
        DurableChoice::Unprobed => assert!(!disk.facts().durable),
        set => panic!("{set:?}"),
    }
    assert_eq!(names(&mut disk), [], "the scratch file is gone");
    let in_memory = memory_ring();
    let disk = in_memory.open_ring();
    if !disk.facts().durable {
        assert_eq!(disk.facts().durable_writes, DurableChoice::Unprobed);
    }
}

#[test]
fn linked_sync_reports_error_of_failed_write() {
    let factory = linked_ring();
    let mut disk = factory.open_ring();
    let (file, _) = open(&mut disk, "a", OpenMode::CreateNew);
    write(&mut disk, file, 0, 1, 4096, true);
    let (reader, _) = open(&mut disk, "a", OpenMode::ReadOnly);
    // A write that fails between two that do not: each has its own sync.
    let mut completions = Vec::new();
    for (token, file) in [(0, file), (1, reader), (2, file)] {
        let mut buffer = disk.buffer(4096);
        buffer.as_mut_slice()[..4096].fill(9);
        let op = Op::Write { file, offset: token * 4096, buffer, len: 4096, durable: true };
        disk.submit(Token(token), op);
    }
    while completions.len() < 3 {
        disk.wait(&mut completions);
    }
    completions.sort_by_key(|c| c.token);
    let ends: Vec<_> = completions.iter().map(|c| c.result.as_ref().map_err(|e| (e.op, e.errno))).collect();
    assert!(matches!(ends[0], Ok(Done::Transferred(4096))) && matches!(ends[2], Ok(Done::Transferred(4096))));
    assert!(matches!(ends[1], Err(("write", libc::EBADF))), "{ends:?}");
    assert_eq!(disk.in_flight(), 0);
    assert_eq!(read(&mut disk, file, 0, 16384).chunks(4096).map(|c| c[0]).collect::<Vec<_>>(), [9, 0, 9]);
}

#[test]
fn missing_directory_is_reported() {
    let missing = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("no-such-directory");
    match RingDisk::open(&missing, RingOptions::default()) {
        Err(error) => assert!(error.to_string().contains("no-such-directory"), "{error}"),
        Ok(_) => panic!("opened"),
    }
}

#[test]
fn logs_on_one_disk_share_durable_write_mode() {
    let (one, other) = (ring(), ring());
    let choices = std::thread::scope(|scope| {
        let both = [&one.0, &other.0].map(|directory| {
            let path = directory.path();
            scope.spawn(move || RingDisk::open(path, RingOptions::default()).unwrap().facts().durable_writes)
        });
        both.map(|thread| thread.join().unwrap())
    });
    assert!(matches!(choices[0], DurableChoice::Probed { .. }), "{choices:?}");
    assert_eq!(choices[0], choices[1], "the same answer, from the same figures");
}

/// Tells the test binary, started again, that it is the process with few files, and where its disk is.
const FEW_FILES: &str = "LOGDRIVE_WAL_TEST_FEW_FILES";

/// The kernel ends the writes of a killed process in its own time. Until then the ring has to hold the lock.
#[test]
fn ring_holds_lock_under_low_open_file_limit() {
    use rustix::process::{Resource, Rlimit, setrlimit};
    if let Ok(directory) = std::env::var(FEW_FILES) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(100), maximum: Some(100) }).unwrap();
        let disk = RingDisk::open(std::path::Path::new(&directory), RingOptions::default()).unwrap();
        let open = std::fs::read_dir("/proc/self/fdinfo").unwrap().flatten();
        let mut texts = open.map(|file| std::fs::read_to_string(file.path()).unwrap_or_default());
        assert!(texts.any(|text| text.contains("UserFiles") && text.contains("LOCK")));
        return drop(disk);
    }
    let ring = ring();
    let module = module_path!().split_once("::").map_or(String::new(), |(_, module)| format!("{module}::"));
    let test = module + "ring_holds_lock_under_low_open_file_limit";
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &test])
        .env(FEW_FILES, ring.0.path())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

#[test]
fn partly_registered_buffers_take_short_and_long_writes() {
    let dir = temp_dir();
    let mut disk =
        RingDisk::open_within(dir.path(), RingOptions::default(), DiskBackend::IoUring, 76 << 10).unwrap();
    assert!(disk.describe().contains("6 registered buffers of 12 KiB"), "{}", disk.describe());
    let (file, _) = open(&mut disk, "file", OpenMode::CreateNew);
    for (fill, len) in [(1, 12 << 10), (2, 16 << 10), (3, 256 << 10)] {
        let mut buffer = disk.buffer(256 << 10);
        assert!(buffer.registered().is_some());
        buffer.as_mut_slice().fill(fill);
        let completion = perform(&mut disk, Op::Write { file, offset: 0, buffer, len, durable: true });
        disk.recycle(completion.buffer.unwrap());
        assert_eq!(read(&mut disk, file, 0, len), vec![fill; len as usize]);
    }
}
