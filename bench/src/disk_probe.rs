//! The raw disk: durable writes at several sizes and queue depths, through the same io_uring code as the log. These figures put
//! an upper bound on all others.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use indicatif::ProgressBar;
use logdrive_shard::Random;
use logdrive_wal::{Buffer, Completion, Disk, DiskBackend, FileId, Op, RingDisk, Token};
use serde::Serialize;

use crate::benchmark::{Benchmark, Report};
use crate::cli::DiskArgs;
use crate::clock;
use crate::disk::{call, create_file, open, random_buffer, written};
use crate::environment::{self, LogDisk};
use crate::format::bytes;
use crate::latency::Latencies;
use crate::report::{self, ProbeReport};
use crate::usage::{CpuUse, Usage};
use crate::{progress, signals};

/// Write sizes in bytes.
const SIZES: [u32; 3] = [4 << 10, 16 << 10, 256 << 10];
/// Writes in flight.
const DEPTHS: [u32; 4] = [1, 2, 4, 8];
/// The write size for zeroing the file.
const FILL_BYTES: u32 = 1 << 20;
const FILL_IN_FLIGHT: u64 = 4;
const FILE: &str = "probe";
/// Seconds per [`BRIEF`] combination in the short probe that accompanies other benchmarks.
const BRIEF_SECONDS: f64 = 0.4;
const BRIEF: [(u32, u32); 3] = [(4 << 10, 1), (16 << 10, 4), (256 << 10, 4)];
const BRIEF_FILE_BYTES: u64 = 64 << 20;

#[derive(Debug, Serialize)]
struct DiskReport {
    seconds_each: f64,
    file_bytes: u64,
    disk_probe: Vec<ProbeReport>,
    cpu: CpuUse,
}

impl Report for DiskReport {
    fn title(&self) -> String {
        format!(
            "logdrive-bench disk: durable writes to a zeroed file of {}, {} s per combination",
            bytes(self.file_bytes as f64),
            self.seconds_each
        )
    }
    fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = report::probe_rows(&self.disk_probe);
        rows.extend(report::machine_rows(&self.cpu));
        rows
    }
    fn notes(&self) -> Vec<String> {
        vec![
            "each write is on stable storage when it completes; `n x m`: writes of n bytes, m in flight"
                .to_owned(),
            "random bytes are written sequentially to one preallocated file, wrapping around at its end"
                .to_owned(),
        ]
    }
}

/// `logdrive-bench disk`.
pub(crate) fn run(arguments: &DiskArgs) -> Result<()> {
    let file_bytes = arguments.file_mib << 20;
    let mut benchmark = Benchmark::start("disk", &arguments.output, |path| {
        let free = environment::free_bytes(path)?;
        ensure!(
            free >= file_bytes * 2,
            "{} has {} free, but the probe needs twice its file size of {}: name another directory with \
             --dir, or lower --file-mib",
            path.display(),
            bytes(free as f64),
            bytes(file_bytes as f64)
        );
        Ok(())
    })?;
    let (mut disk, _) = open(benchmark.directory.path(), DiskBackend::Auto)?;
    let combinations: Vec<(u32, u32)> =
        SIZES.iter().flat_map(|&size| DEPTHS.iter().map(move |&depth| (size, depth))).collect();
    let bar = progress::spinner("disk");
    let usage = Usage::now();
    let disk_probe = probe(&mut disk, &combinations, file_bytes, arguments.seconds, &bar)?;
    let cpu = Usage::now().since(&usage);
    bar.finish_and_clear();
    benchmark.warnings.extend(report::machine_warnings(&cpu));
    let report = DiskReport { seconds_each: arguments.seconds, file_bytes, disk_probe, cpu };
    benchmark.deliver(&report)
}

/// A short measurement to show next to a benchmark's result.
pub(crate) fn brief(directory: &Path) -> Result<Vec<ProbeReport>> {
    let path = directory.join("probe");
    let (mut disk, _) = open(&path, DiskBackend::Auto)?;
    let bar = progress::spinner("disk");
    let probes = probe(&mut disk, &BRIEF, BRIEF_FILE_BYTES, BRIEF_SECONDS, &bar)?;
    bar.finish_and_clear();
    drop(disk);
    std::fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    Ok(probes)
}

/// The properties of a directory's disk with this back end.
pub(crate) fn describe(directory: &Path, backend: DiskBackend) -> Result<LogDisk> {
    let path = directory.join("probe");
    let (_, log_disk) = open(&path, backend)?;
    std::fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    Ok(log_disk)
}

/// Creates the file, measures each combination of write size and queue depth for `seconds`, and removes the file.
fn probe(
    disk: &mut RingDisk,
    combinations: &[(u32, u32)],
    file_bytes: u64,
    seconds: f64,
    bar: &ProgressBar,
) -> Result<Vec<ProbeReport>> {
    let file = create_file(disk, FILE.to_owned())?;
    let mut probe = Probe { disk, file, file_bytes, completions: Vec::new(), random: Random::new(1) };
    bar.set_message(format!("writing {} of zeros", bytes(file_bytes as f64)));
    probe.fill()?;
    // The brief probe is not a result worth keeping on Ctrl-C.
    if combinations != BRIEF {
        signals::keep_results();
    }
    let mut reports = Vec::with_capacity(combinations.len());
    for &(size, depth) in combinations.iter().take_while(|_| !signals::interrupted()) {
        bar.set_message(format!("{} x {depth}", bytes(f64::from(size))));
        reports.push(probe.measure(size, depth, seconds, bar)?);
    }
    call(probe.disk, Op::Close { file })?;
    call(probe.disk, Op::Unlink { name: FILE.to_owned() })?;
    Ok(reports)
}

struct Probe<'d> {
    disk: &'d mut RingDisk,
    file: FileId,
    file_bytes: u64,
    completions: Vec<Completion>,
    random: Random,
}

impl Probe<'_> {
    fn fill(&mut self) -> Result<()> {
        let all = self.file_bytes / u64::from(FILL_BYTES);
        let (mut next, mut done) = (0, 0);
        while done < all {
            while next < all && next - done < FILL_IN_FLIGHT {
                let mut buffer = self.disk.buffer(FILL_BYTES as usize);
                buffer.as_mut_slice().fill(0);
                let offset = next * u64::from(FILL_BYTES);
                self.submit(next, offset, buffer, FILL_BYTES, false);
                next += 1;
            }
            self.disk.wait(&mut self.completions);
            for completion in std::mem::take(&mut self.completions) {
                self.disk.recycle(written(completion, FILL_BYTES)?);
                done += 1;
            }
        }
        call(self.disk, Op::Sync { file: self.file })?;
        call(self.disk, Op::SyncDir)?;
        Ok(())
    }

    fn submit(&mut self, token: u64, offset: u64, buffer: Buffer, len: u32, durable: bool) {
        self.disk.submit(Token(token), Op::Write { file: self.file, offset, buffer, len, durable });
    }

    /// Keeps `depth` writes of `size` bytes in flight until the first completion after `seconds`, so that even a stalled disk
    /// gives a figure. Later completions do not count.
    fn measure(&mut self, size: u32, depth: u32, seconds: f64, bar: &ProgressBar) -> Result<ProbeReport> {
        let places = self.file_bytes / u64::from(size);
        let mut latencies = Latencies::default();
        let mut submitted = vec![0u64; depth as usize];
        let mut idle: Vec<(usize, Buffer)> = (0..depth as usize)
            .map(|slot| (slot, random_buffer(self.disk, size as usize, &mut self.random)))
            .collect();
        let (mut place, mut in_flight) = (0, 0);
        let start = clock::now_nanos();
        let end = start + (seconds * 1e9) as u64;
        let (mut now, mut last) = (start, start);
        loop {
            let is_running = latencies.count() == 0 || now < end && !signals::interrupted();
            if is_running {
                in_flight += idle.len();
                for (slot, buffer) in idle.drain(..) {
                    submitted[slot] = now;
                    let offset = place * u64::from(size);
                    place = (place + 1) % places;
                    self.submit(slot as u64, offset, buffer, size, true);
                }
            }
            if in_flight == 0 {
                break;
            }
            self.disk.wait(&mut self.completions);
            now = clock::now_nanos();
            for completion in std::mem::take(&mut self.completions) {
                let slot = completion.token.0 as usize;
                idle.push((slot, written(completion, size)?));
                in_flight -= 1;
                if is_running {
                    last = now;
                    latencies.record(now - submitted[slot]);
                }
            }
            bar.tick();
        }
        for (_, buffer) in idle {
            self.disk.recycle(buffer);
        }
        let rate = latencies.count() as f64 * 1e9 / (last - start) as f64;
        Ok(ProbeReport {
            write_bytes: u64::from(size),
            in_flight: depth,
            durable_writes_per_s: rate,
            bytes_per_s: rate * f64::from(size),
            latency_us: latencies.summary(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_reports_each_size_and_depth() {
        let directory = tempfile::tempdir().unwrap();
        let (mut disk, _) = open(directory.path(), DiskBackend::Auto).unwrap();
        let bar = ProgressBar::hidden();
        let reports = probe(&mut disk, &[(4096, 1), (16384, 4)], 4 << 20, 0.1, &bar).unwrap();
        assert_eq!(reports.len(), 2);
        for report in &reports {
            assert!(report.durable_writes_per_s > 0.0, "{report:?}");
            assert!(report.latency_us.p50 > 0.0, "{report:?}");
            assert!(report.latency_us.p50 <= report.latency_us.max, "{report:?}");
        }
        assert_eq!((reports[1].write_bytes, reports[1].in_flight), (16384, 4));
        assert!(!directory.path().join(FILE).exists());
    }
}
