//! A growing log zeroes its new segments under a light load, and only allocates them under a heavy one.

use crate::common::disks::temp_dir;
use crate::common::{Streams, Told, batches, header, payload};
use logdrive_wal::{
    Buffer, Completion, Disk, Fault, FaultKind, FileId, Health, Op, OpKind, Options, RingDisk, RingOptions,
    SimDevice, SimDisk, SimOptions, StreamId, Token, Wal,
};

const MIB: u64 = 1 << 20;
/// An entry that fills a batch, and one that fills a block.
const LARGE: usize = 65_000;
const SMALL: usize = 3_900;
/// The time that an operation takes.
const WRITE_NANOS: u64 = 100_000;

/// Counts the bytes written. Operations complete only in `wait`, so they take time on any disk.
struct Counting<D> {
    inner: D,
    /// False for a disk that was written before allocation existed.
    allocates: bool,
    written_bytes: u64,
}

impl<D> logdrive_wal::Buggify for Counting<D> {}

impl<D: Disk> Disk for Counting<D> {
    fn submit(&mut self, token: Token, op: Op) {
        if let Op::Write { len, .. } = op {
            self.written_bytes += u64::from(len);
        }
        self.inner.submit(token, op);
    }
    fn submit_allocate(&mut self, token: Token, file: FileId, offset: u64, len: u64) -> bool {
        self.allocates && self.inner.submit_allocate(token, file, offset, len)
    }
    fn poll(&mut self, _: &mut Vec<Completion>) {}
    fn wait(&mut self, completions: &mut Vec<Completion>) {
        self.inner.wait(completions);
    }
    fn buffer(&mut self, len: usize) -> Buffer {
        self.inner.buffer(len)
    }
    fn recycle(&mut self, buffer: Buffer) {
        self.inner.recycle(buffer);
    }
    fn free_bytes(&mut self) -> u64 {
        self.inner.free_bytes()
    }
    fn total_bytes(&mut self) -> u64 {
        self.inner.total_bytes()
    }
    fn describe(&self) -> String {
        self.inner.describe()
    }
    fn root(&self) -> String {
        self.inner.root()
    }
}

fn options(segment_bytes: u64) -> Options {
    Options {
        segment_bytes,
        batch_bytes_max: 64 << 10,
        payload_bytes_max: 64 << 10,
        budget_bytes: 256 * MIB,
        ..Options::default()
    }
}

struct Log<D: Disk> {
    wal: Wal<Counting<D>>,
    now: u64,
    last: u64,
}

impl<D: Disk> Log<D> {
    fn open(inner: D, allocates: bool, segment_bytes: u64) -> Log<D> {
        let disk = Counting { inner, allocates, written_bytes: 0 };
        let wal = Wal::open(disk, options(segment_bytes), 0, &mut Streams::default()).unwrap();
        Log { wal, now: 0, last: 0 }
    }

    fn turn(&mut self) {
        self.wal.submit(self.now);
        self.now += WRITE_NANOS;
        self.wal.wait(|| self.now);
    }

    /// Appends up to `count` entries, one per write, with a pause after each. Returns the bytes written per
    /// byte appended.
    fn append(&mut self, count: u64, len: usize, pause_nanos: u64) -> f64 {
        let (slot, before) = (self.wal.stream(StreamId(1)), self.wal.disk().written_bytes);
        for _ in 0..count {
            if self.wal.admit(len as u64 + 64).is_err() {
                break;
            }
            self.last += 1;
            let ticket = self.wal.append(slot, header(self.last), &payload(1, self.last, len)).unwrap();
            while self.wal.durable() < ticket {
                assert!(!matches!(self.wal.health(), Health::Poisoned(_)), "{:?}", self.wal.health());
                self.turn();
            }
            self.now += pause_nanos;
        }
        (self.wal.disk().written_bytes - before) as f64 / (count * len as u64) as f64
    }
}

fn simulated(segment_bytes: u64) -> (Log<SimDisk>, SimDevice) {
    let disk = SimDisk::new(SimOptions::default());
    let device = disk.device();
    (Log::open(disk, true, segment_bytes), device)
}

fn recover<D: Disk>(disk: D) -> Told {
    let mut told = Told::default();
    Wal::open(disk, options(MIB), 0, &mut told).unwrap();
    told
}

/// Grows a log on an empty disk that allocates or not, and reads it back.
fn check_growth<D: Disk>(what: &str, allocates: bool, open: impl Fn() -> D) {
    let mut log = Log::open(open(), allocates, MIB);
    let ratio = log.append(150, LARGE, 0);
    println!("{what}, allocates: {allocates}: {ratio:.2} bytes written per byte appended");
    assert!(if allocates { ratio < 1.05 } else { ratio > 1.8 }, "{ratio}");
    drop(log);
    let told = recover(open());
    assert!(told.is_calm() && told.streams.entries[&1].len() == 150);
    assert!(told.streams.entries[&1].iter().all(|(index, entry)| entry.2 == payload(1, *index, LARGE)));
}

#[test]
fn heavy_load_writes_each_byte_once_if_disk_allocates() {
    for allocates in [false, true] {
        let device = SimDisk::new(SimOptions::default()).device();
        check_growth("simulated", allocates, || device.open().unwrap());
        let directory = temp_dir();
        check_growth("real", allocates, || RingDisk::open(directory.path(), RingOptions::default()).unwrap());
    }
}

#[test]
fn small_or_rare_writes_get_zeroed_segments() {
    for (count, len, pause_nanos) in [(600, SMALL, 0), (40, LARGE, 10 * WRITE_NANOS)] {
        let (mut log, _) = simulated(MIB);
        log.append(count, len, pause_nanos);
        assert_eq!((log.wal.stats().segments_created, log.wal.segments_allocated()), (4, 0), "{len}");
    }
}

#[test]
fn zeroing_resumes_after_heavy_load() {
    let (mut log, _) = simulated(MIB);
    log.append(40, LARGE, 0);
    let (created, allocated) = (log.wal.stats().segments_created, log.wal.segments_allocated());
    log.append(400, SMALL, 0);
    assert!(allocated > 0 && log.wal.stats().segments_created > created);
    assert_eq!(log.wal.segments_allocated(), allocated);
}

#[test]
fn log_that_falls_behind_allocates_rest_of_segment() {
    let (mut log, device) = simulated(2 * MIB);
    // The first piece of zeros takes until the active segment is full.
    device.inject(Fault { durable: Some(false), ..Fault::next(OpKind::Write, FaultKind::Stall(1_000)) });
    let ratio = log.append(70, LARGE, 10 * WRITE_NANOS);
    assert_eq!(log.wal.segments_allocated(), 1, "{ratio}");
    drop(log.wal.into_disk().inner.power_loss());
    assert_eq!(recover(device.open().unwrap()).streams.entries[&1].len(), 70);
}

#[test]
fn file_system_without_allocation_gets_zeros() {
    let (mut log, device) = simulated(MIB);
    // The write before it zeroes the header's block.
    let unsupported = Fault::at(OpKind::Write, 1, FaultKind::Errno(libc::EOPNOTSUPP));
    device.inject(Fault { name_contains: ".new".to_owned(), ..unsupported });
    log.append(60, LARGE, 0);
    assert_eq!((device.take_struck().len(), log.wal.segments_allocated()), (1, 0));
    drop(log.wal.into_disk().inner.power_loss());
    assert_eq!(recover(device.open().unwrap()).streams.entries[&1].len(), 60);
}

#[test]
fn allocation_meets_full_disk_before_any_batch_does() {
    let (mut log, device) = simulated(MIB);
    device.set_capacity(4 * MIB + MIB / 2);
    log.append(100, LARGE, 0);
    (0..10).for_each(|_| log.turn());
    assert!(log.last < 100 && log.wal.is_disk_full() && log.wal.segments_allocated() == 2);
    assert!(device.list().iter().all(|(name, _)| !name.ends_with(".new")), "{:?}", device.list());
    device.set_capacity(1 << 30);
    log.now += 1_000_000_000;
    (0..10).for_each(|_| log.turn());
    let last = log.last;
    log.append(30, LARGE, 0);
    assert_eq!((log.last, log.wal.stats().writes_repeated), (last + 30, 0));
}

#[test]
fn zeros_in_allocated_segment_are_damage_only_if_attested() {
    let (mut log, device) = simulated(MIB);
    log.append(40, LARGE, 0);
    assert!(log.wal.segments_allocated() > 0);
    drop(log.wal.into_disk().inner.power_loss());
    let places = batches(&device);
    for (index, damaged) in [(35, vec![(1, 35, 35)]), (40, vec![])] {
        let (copy, (name, offset, len)) = (device.copy(1), &places[index - 1]);
        copy.overwrite(name, *offset, &vec![0; *len as usize]);
        let told = recover(copy.open().unwrap());
        assert_eq!((told.damaged, told.streams.entries[&1].len()), (damaged, 39));
    }
}
