//! The baseline for the log: raw durable writes with the same ring, zeroed segments, write size and queue depth.

use std::path::Path;

use anyhow::{Context, Result};
use logdrive_shard::Random;
use logdrive_wal::{Buffer, Completion, Disk, FileId, Op, RingDisk, RingOptions, Token};

use crate::disk::{call, create_file, random_buffer, written};
use crate::latency::Latencies;
use crate::{clock, signals};

const BLOCK: u64 = 4096;
/// The offset of the first batch in a segment, after the header.
const FIRST: u64 = BLOCK;
/// The write size for zeroing segments.
const FILL_BYTES: u64 = 1 << 20;

/// The write pattern to reproduce.
#[derive(Clone, Copy, Debug)]
pub(super) struct WritePattern {
    /// The mean write size. Each write is a whole number of blocks.
    pub(super) mean_bytes: f64,
    pub(super) in_flight: u32,
}

/// Zeroed segment files that are written directly.
pub(super) struct RawDisk {
    disk: RingDisk,
    files: Vec<FileId>,
    segment_bytes: u64,
    /// Where the next write goes: segment, and offset in it.
    at: (usize, u64),
    /// How many bytes the writes so far fall short of the mean.
    shortfall: f64,
    idle: Vec<Buffer>,
    completions: Vec<Completion>,
}

impl RawDisk {
    /// Creates the segments.
    pub(super) fn new(
        path: &Path,
        segments: u32,
        segment_bytes: u64,
        options: RingOptions,
    ) -> Result<RawDisk> {
        let write_bytes_max = options.buffer_bytes as usize;
        let buffers = options.buffers;
        let mut disk = RingDisk::open(path, options).context("cannot open the directory for raw writes")?;
        let mut files = Vec::new();
        for number in 0..segments {
            let file = create_file(&mut disk, format!("limit-{number}"))?;
            for offset in (0..segment_bytes).step_by(FILL_BYTES as usize) {
                let len = FILL_BYTES.min(segment_bytes - offset) as u32;
                let mut buffer = disk.buffer(len as usize);
                buffer.as_mut_slice().fill(0);
                call(&mut disk, Op::Write { file, offset, buffer, len, durable: false })?;
            }
            call(&mut disk, Op::Sync { file })?;
            files.push(file);
        }
        call(&mut disk, Op::SyncDir)?;
        let mut random = Random::new(1);
        let idle = (0..buffers).map(|_| random_buffer(&mut disk, write_bytes_max, &mut random)).collect();
        Ok(RawDisk {
            disk,
            files,
            segment_bytes,
            at: (0, FIRST),
            shortfall: 0.0,
            idle,
            completions: Vec::new(),
        })
    }

    /// Writes for `warmup` seconds, then measures for `seconds` and at least one write. Returns bytes per second.
    pub(super) fn measure(&mut self, writes: WritePattern, warmup: f64, seconds: f64) -> Result<f64> {
        let largest = self.idle.iter().map(Buffer::capacity).min().unwrap_or(0) as u64;
        let depth = (writes.in_flight as usize).min(self.idle.len());
        let begin = clock::now_nanos();
        let (measured, end) = (begin + (warmup * 1e9) as u64, begin + ((warmup + seconds) * 1e9) as u64);
        let (mut first, mut last, mut in_flight, mut bytes) = (0, 0, 0, 0u64);
        loop {
            let is_running = last < end && !signals::interrupted();
            while is_running && in_flight < depth {
                let Some(buffer) = self.idle.pop() else { break };
                self.submit(buffer, writes.mean_bytes, largest, None);
                in_flight += 1;
            }
            if in_flight == 0 {
                break;
            }
            self.disk.wait(&mut self.completions);
            let now = clock::now_nanos();
            for completion in std::mem::take(&mut self.completions) {
                let len = completion.token.0;
                self.idle.push(written(completion, len as u32)?);
                in_flight -= 1;
                if now >= measured && first == 0 {
                    first = now;
                } else if first > 0 && now > first && is_running {
                    (bytes, last) = (bytes + len, now);
                }
            }
        }
        Ok(bytes as f64 * 1e9 / (last.saturating_sub(first) as f64).max(1.0))
    }

    /// Issues evenly spaced writes at `rate`, including all that a stall delays. Latency counts from when a write was due.
    pub(super) fn open_loop(
        &mut self,
        writes: WritePattern,
        rate: f64,
        warmup: f64,
        seconds: f64,
    ) -> Result<Latencies> {
        let largest = self.idle.iter().map(Buffer::capacity).min().unwrap_or(0) as u64;
        let mut latencies = Latencies::default();
        let begin = clock::now_nanos();
        let (measured, end) = (begin + (warmup * 1e9) as u64, begin + ((warmup + seconds) * 1e9) as u64);
        let due_at = |number: u64| begin + (number as f64 / rate * 1e9) as u64;
        let (mut number, mut now, mut in_flight) = (0u64, begin, 0u32);
        let is_wanted = |number: u64| due_at(number) < end && !signals::interrupted();
        while is_wanted(number) || in_flight > 0 {
            while is_wanted(number) && due_at(number) <= now {
                let Some(buffer) = self.idle.pop() else { break };
                self.submit(buffer, writes.mean_bytes, largest, Some(due_at(number)));
                (number, in_flight) = (number + 1, in_flight + 1);
            }
            self.disk.poll(&mut self.completions);
            // Let the kernel complete writes on this CPU, as the log's open loop does.
            std::thread::yield_now();
            now = clock::now_nanos();
            for completion in std::mem::take(&mut self.completions) {
                completion.result.context("disk I/O failed")?;
                self.idle.push(completion.buffer.context("the write returned no buffer")?);
                in_flight -= 1;
                if completion.token.0 >= measured {
                    latencies.record(now - completion.token.0);
                }
            }
        }
        Ok(latencies)
    }

    /// Submits the next sequential write. Its token is `name`, or else its length. Sizes alternate between whole block counts
    /// to match the mean.
    fn submit(&mut self, buffer: Buffer, mean_bytes: f64, largest: u64, name: Option<u64>) {
        let wanted = mean_bytes + self.shortfall;
        let len = ((wanted / BLOCK as f64) as u64 * BLOCK).clamp(BLOCK, largest);
        self.shortfall = (wanted - len as f64).clamp(-(BLOCK as f64), BLOCK as f64);
        if self.at.1 + len > self.segment_bytes {
            self.at = ((self.at.0 + 1) % self.files.len(), FIRST);
        }
        let (segment, offset) = self.at;
        self.at.1 += len;
        let (file, len) = (self.files[segment], len as u32);
        let token = Token(name.unwrap_or(u64::from(len)));
        self.disk.submit(token, Op::Write { file, offset, buffer, len, durable: true });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_disk_baseline_measures_closed_and_open_loop() {
        let directory = tempfile::tempdir().unwrap();
        let options = RingOptions { buffers: 4, buffer_bytes: 64 << 10, ..RingOptions::default() };
        let mut raw_disk = RawDisk::new(directory.path(), 2, 1 << 20, options).unwrap();
        let writes = WritePattern { mean_bytes: 10_000.0, in_flight: 4 };
        assert!(raw_disk.measure(writes, 0.05, 0.3).unwrap() > 0.0);
        // Writes are capped at the buffer size.
        let writes = WritePattern { mean_bytes: 1e9, in_flight: 2 };
        assert!(raw_disk.measure(writes, 0.0, 0.1).unwrap() > 0.0);
        let paced =
            raw_disk.open_loop(WritePattern { mean_bytes: 8192.0, in_flight: 4 }, 500.0, 0.02, 0.1).unwrap();
        assert_eq!(paced.count(), 50);
        assert_eq!(raw_disk.idle.len(), 4, "every buffer came back");
    }
}
