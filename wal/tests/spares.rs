//! Freed segments are kept while they get used and nothing else needs their space.

use crate::common::logs::new_log;
use crate::common::{Streams, header, payload, settle, small};
use logdrive_wal::{Health, Options, SimDevice, SimDisk, StreamId, Wal};

const SECOND: u64 = 1_000_000_000;
/// The active segment, and the eight that are always kept.
const FILES_MIN: usize = 9;

struct Log {
    wal: Wal<SimDisk>,
    device: SimDevice,
    now: u64,
    last: u64,
}

impl Log {
    /// A log that has grown to about twenty segments, and freed them.
    fn after_cycle(options: Options) -> Log {
        let (wal, device) = new_log(options);
        let mut log = Log { wal, device, now: 0, last: 0 };
        log.cycle(140);
        log
    }

    /// Appends entries, seven to a segment, and compacts them all.
    fn cycle(&mut self, entries: u64) {
        let slot = self.wal.stream(StreamId(1));
        for _ in 0..entries {
            self.last += 1;
            self.wal.append(slot, header(self.last), &payload(1, self.last, 8_000)).unwrap();
            settle(&mut self.wal, &mut self.now);
        }
        self.wal.compact(slot, self.last).unwrap();
        self.rest(1);
    }

    fn rest(&mut self, seconds: u64) {
        for _ in 0..50 {
            self.now += seconds * SECOND / 50;
            self.wal.submit(self.now);
            self.wal.poll(self.now);
        }
    }

    fn files(&self) -> usize {
        self.device.list().iter().filter(|(name, _)| name.ends_with(".seg")).count()
    }
}

#[test]
fn log_that_grows_again_reuses_its_segments() {
    let mut log = Log::after_cycle(small());
    let created = log.wal.stats().segments_created;
    for _ in 0..4 {
        log.rest(200);
        log.cycle(130);
    }
    assert_eq!(log.wal.stats().segments_created, created);
}

#[test]
fn owner_gets_time_to_notice_deleted_spares_before_the_log_is_poisoned() {
    let mut log = Log::after_cycle(small());
    log.device.list().iter().for_each(|(name, _)| _ = log.device.remove(name));
    log.cycle(7);
    log.rest(5);
    assert!(log.wal.is_disk_full() && !matches!(log.wal.health(), Health::Poisoned(_)));
    (0..10).for_each(|_| log.rest(3));
    assert!(matches!(log.wal.health(), Health::Poisoned(error) if error.errno == libc::ENOENT));
}

#[test]
fn unused_spares_are_removed() {
    let mut log = Log::after_cycle(small());
    let files = log.files();
    for _ in 0..7 {
        log.rest(100);
        log.cycle(42);
    }
    assert!((14..=16).contains(&log.files()) && files > 20, "{} of {files}", log.files());
    log.rest(700);
    log.rest(1);
    assert_eq!(log.files(), FILES_MIN);
}

#[test]
fn spares_are_removed_when_disk_is_short() {
    let mut log = Log::after_cycle(small());
    let used: u64 = log.device.list().iter().map(|(_, len)| len).sum();
    log.device.set_capacity(used);
    log.rest(1);
    assert!(log.files() <= FILES_MIN + 1, "{}", log.files());
}

#[test]
fn spares_are_removed_when_owner_is_short() {
    let mut log = Log::after_cycle(small());
    log.wal.set_disk_short(true);
    log.rest(1);
    assert_eq!(log.files(), FILES_MIN);
}

#[test]
fn spares_shrink_to_lowered_budget() {
    let Log { wal, device, now, last } = Log::after_cycle(small());
    wal.close(now).unwrap();
    let options = Options { budget_bytes: 12 * (64 << 10), ..small() };
    let wal = Wal::open(device.open().unwrap(), options, now, &mut Streams::default()).unwrap();
    let mut log = Log { wal, device, now, last };
    log.rest(1);
    assert_eq!(log.files(), 12);
}

#[test]
fn spares_stay_within_configured_limit() {
    for segments_ready_max in [3, 12] {
        let log = Log::after_cycle(Options { segments_ready_max, ..small() });
        assert_eq!(log.files(), 1 + segments_ready_max as usize);
    }
}
