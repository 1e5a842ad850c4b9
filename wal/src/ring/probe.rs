//! Finds the faster way to make writes durable, by timing a few of each in a scratch file.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::setup::{DurableChoice, DurableWrites, open_probe};
use super::{RingDisk, memo};
use crate::buffer::ALIGNMENT;
use crate::disk::{Completion, Disk, DiskError, Done, FileId, Op, Token};

/// The maximum number of timed writes of each kind.
const ROUNDS: u64 = 32;
/// The probe's time limit.
const TIME_MAX: Duration = Duration::from_millis(200);
/// An fdatasync is an extra operation that ties up a kernel worker, so it must be an eighth faster to win.
const MARGIN: u32 = 8;
/// The result for each device, cached for the life of the process. Probing once is quicker, avoids
/// interference and gives all logs on a disk the same answer.
static PROBED: Mutex<BTreeMap<u64, DurableChoice>> = Mutex::new(BTreeMap::new());
/// The probe's token. No other operation is in flight.
const TOKEN: Token = Token(0);

impl RingDisk {
    /// The requested method, or the probe's choice. Falls back to RWF_DSYNC on a full disk or an in-memory
    /// file system.
    pub(super) fn choose_durable_writes(&mut self, wanted: DurableWrites) -> DurableChoice {
        if wanted != DurableWrites::Auto {
            return DurableChoice::Set(wanted);
        }
        if !self.facts.durable {
            return DurableChoice::Unprobed;
        }
        // Other logs on this disk may be opening concurrently. They wait and reuse the result.
        let device = rustix::fs::fstat(&self.directory).map_or(0, |stat| stat.st_dev);
        let mut known = PROBED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(choice) = known.get(&device) {
            return *choice;
        }
        let flags = if self.facts.direct { libc::O_DIRECT } else { 0 };
        let file_system = rustix::fs::fstatvfs(&self.directory).map_or(0, |stat| stat.f_fsid);
        let probe = || self.probe(open_probe(&self.root, flags).ok()?);
        let times = memo::remembered(&std::env::temp_dir(), device, file_system, probe);
        let choice = times.map_or(DurableChoice::Unprobed, |(dsync_us, fsync_us)| {
            let faster = fsync_us < dsync_us - dsync_us / MARGIN;
            let chosen = if faster { DurableWrites::Fsync } else { DurableWrites::Dsync };
            DurableChoice::Probed { chosen, dsync_us, fsync_us }
        });
        if choice != DurableChoice::Unprobed {
            known.insert(device, choice);
        }
        choice
    }

    fn probe(&mut self, scratch: File) -> Option<(u32, u32)> {
        let Ok(Done::Opened { file, .. }) = self.opened(scratch, "probe".to_owned()) else { return None };
        let measured = self.measure(file);
        // The file has no name: it is gone with its descriptor.
        drop(self.forget(file));
        measured.ok()
    }

    /// The median latency of a one-block write with RWF_DSYNC and with fdatasync, in microseconds. The two
    /// alternate, so that noise affects both.
    #[expect(
        clippy::disallowed_methods,
        reason = "opening a ring is a start-up operation that measures the device"
    )]
    fn measure(&mut self, file: FileId) -> Result<(u32, u32), DiskError> {
        let begin = Instant::now();
        // Segments are written in full before they are used: the first write to a block costs more.
        self.probe_write(file, 0, 2 * ROUNDS * ALIGNMENT as u64, false)?;
        self.probe_perform(Op::Sync { file })?;
        let mut times = [Vec::new(), Vec::new()];
        for round in 0..ROUNDS {
            for (way, times) in [DurableWrites::Dsync, DurableWrites::Fsync].into_iter().zip(&mut times) {
                self.facts.durable_writes = DurableChoice::Set(way);
                let place = (2 * round + u64::from(way == DurableWrites::Fsync)) * ALIGNMENT as u64;
                let start = Instant::now();
                self.probe_write(file, place, ALIGNMENT as u64, true)?;
                times.push(u32::try_from(start.elapsed().as_micros()).unwrap_or(u32::MAX));
            }
            if begin.elapsed() > TIME_MAX {
                break;
            }
        }
        let [dsync, fsync] = times.map(|mut times| {
            times.sort_unstable();
            times[times.len() / 2]
        });
        Ok((dsync, fsync))
    }

    fn probe_write(&mut self, file: FileId, offset: u64, bytes: u64, durable: bool) -> Result<(), DiskError> {
        let mut buffer = self.buffer(bytes as usize);
        buffer.as_mut_slice()[..bytes as usize].fill(0);
        let completion =
            self.probe_perform(Op::Write { file, offset, buffer, len: bytes as u32, durable })?;
        let whole = completion.written(offset, bytes as u32);
        if let Some(buffer) = completion.buffer {
            self.recycle(buffer);
        }
        whole
    }

    fn probe_perform(&mut self, op: Op) -> Result<Completion, DiskError> {
        self.submit(TOKEN, op);
        let mut completions = Vec::new();
        self.wait(&mut completions);
        let gone = || DiskError { op: "probe", name: "probe".to_owned(), offset: None, errno: libc::EIO };
        let completion = completions.pop().ok_or_else(gone)?;
        match completion.result {
            Ok(_) => Ok(completion),
            Err(error) => {
                if let Some(buffer) = completion.buffer {
                    self.recycle(buffer);
                }
                Err(error)
            }
        }
    }
}
