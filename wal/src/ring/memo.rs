//! The result of a disk's probe, shared between the processes of a user through a small locked file.
//!
//! Nodes that start together would otherwise disturb each other's probes and choose differently. Both choices
//! are durable, so a memo that is missing or wrong costs only speed, and every failure here just means
//! probing again.

use std::fs::{File, TryLockError};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

/// An older result is measured again.
const AGE_MAX: Duration = Duration::from_secs(3600);
/// Wait up to two seconds for another process's probe.
const LOCK_TRIES: u32 = 400;
const LOCK_PAUSE: Duration = Duration::from_millis(5);
const TEXT_BYTES_MAX: u64 = 64;

/// The write latencies with RWF_DSYNC and with fdatasync, in microseconds. They come from the memo in
/// `directory`, or else from `probe`, which runs in one process at a time. `file_system` distinguishes disks
/// that reuse a device number.
pub(super) fn remembered(
    directory: &Path,
    device: u64,
    file_system: u64,
    probe: impl FnOnce() -> Option<(u32, u32)>,
) -> Option<(u32, u32)> {
    let Some(file) = lock(directory, device) else { return probe() };
    let times = read(&file, file_system).or_else(|| {
        let (dsync_us, fsync_us) = probe()?;
        let text = format!("{file_system} {dsync_us} {fsync_us}\n");
        let _ = file.set_len(0).and_then(|()| file.write_all_at(text.as_bytes(), 0));
        Some((dsync_us, fsync_us))
    });
    // Closing is not enough if another thread has just forked.
    let _ = file.unlock();
    times
}

fn lock(directory: &Path, device: u64) -> Option<File> {
    let user = rustix::process::geteuid().as_raw();
    let mut options = File::options();
    options.read(true).write(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let file = options.open(directory.join(format!("logdrive-probe-{user}-{device}"))).ok()?;
    // Other users can write to the directory.
    file.metadata().ok().filter(|found| found.is_file() && found.uid() == user && found.nlink() == 1)?;
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Ok(()) => return Some(file),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::Error(_)) => break,
        }
    }
    None
}

fn read(file: &File, file_system: u64) -> Option<(u32, u32)> {
    file.metadata().ok()?.modified().ok()?.elapsed().ok().filter(|age| *age < AGE_MAX)?;
    let text = std::io::read_to_string(file.take(TEXT_BYTES_MAX)).ok()?;
    let (dsync_us, fsync_us) = text.strip_prefix(&format!("{file_system} "))?.trim_end().split_once(' ')?;
    Some((dsync_us.parse().ok()?, fsync_us.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_probed_once_and_under_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let memo = || directory.path().read_dir().unwrap().next().unwrap().unwrap().path();
        let ask = |file_system, times| {
            remembered(directory.path(), 7, file_system, || {
                assert!(File::open(memo()).unwrap().try_lock().is_err());
                Some(times)
            })
        };
        assert_eq!([ask(1, (10, 20)), ask(1, (30, 40))], [Some((10, 20)); 2]);
        assert_eq!(ask(2, (3, 4)), Some((3, 4)), "another disk");
        File::open(memo()).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(ask(2, (5, 6)), Some((5, 6)), "too old");
        std::fs::write(memo(), "2 x").unwrap();
        assert_eq!(ask(2, (7, 8)), Some((7, 8)), "damaged");
        assert_eq!(remembered(&directory.path().join("missing"), 7, 2, || Some((9, 9))), Some((9, 9)));
    }
}
