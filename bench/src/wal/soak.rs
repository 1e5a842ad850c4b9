//! Measures disk usage and the cost of reclaim. A few hot streams write many times the log's budget while many cold streams pin
//! the oldest segments. The baseline is the same load on a log so large that it never reclaims.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use indicatif::ProgressBar;
use logdrive_wal::{
    AppendError, EntryHeader, Health, Options, Recovery, RingDisk, StreamId, StreamSlot, Ticket, Wal,
};
use serde::Serialize;

use super::driver::DiscardRecovered;
use super::setup::open;
use crate::benchmark::{Benchmark, Report};
use crate::cli::WalSoakArgs;
use crate::clock;
use crate::directory::DataDir;
use crate::format::{bytes, count, micros, plural};
use crate::latency::{Latencies, LatencySummary};
use crate::progress;
use crate::report;
use crate::usage::{CpuUse, Usage};
use crate::{signals, space};

/// The entries that a hot stream keeps, and also the appends between its compactions.
const KEPT: u64 = 64;
/// Bytes written between samples of the disk usage.
const SAMPLE_BYTES: u64 = 8 << 20;
/// The baseline's budget as a multiple of the bytes written, so that it stays less than half full.
const BASELINE_BUDGET_FACTOR: f64 = 2.6;
/// The delay before retrying a refused append when the log is idle.
const REFUSED_WAIT: Duration = Duration::from_millis(1);
const POLL: Duration = Duration::from_millis(20);

/// One of the two runs.
#[derive(Clone, Debug, Default, Serialize)]
struct SoakRun {
    seconds: f64,
    written_bytes: u64,
    appends_per_s: f64,
    latency_us: LatencySummary,
    /// The peak total size of the segment files.
    disk_bytes_max: u64,
    refused: u64,
    asked: u64,
    rewrites: u64,
    rewritten_bytes: u64,
    segments_recycled: u64,
}

#[derive(Debug, Serialize)]
struct SoakReport {
    budget_bytes: u64,
    segment_bytes: u64,
    budgets: f64,
    hot: u64,
    cold: u64,
    cold_entries: u64,
    payload_bytes: u32,
    in_flight: u32,
    with: SoakRun,
    /// `None` if Ctrl-C came before the baseline was measured.
    without: Option<SoakRun>,
    p99_ratio: Option<f64>,
    ok: bool,
    message: String,
    cpu: CpuUse,
}

impl Report for SoakReport {
    fn title(&self) -> String {
        format!(
            "logdrive-bench wal-soak: {} hot and {} cold streams, {} x the budget of {} in entries of {}, {} in flight",
            self.hot,
            count(self.cold as f64),
            self.budgets,
            bytes(self.budget_bytes as f64),
            bytes(self.payload_bytes.into()),
            self.in_flight
        )
    }
    fn rows(&self) -> Vec<(&'static str, String)> {
        let rate = |run: &SoakRun| {
            format!(
                "{} in {:.1} s, {}/s; p50 {}, p99 {}, max {}",
                bytes(run.written_bytes as f64),
                run.seconds,
                count(run.appends_per_s),
                micros(run.latency_us.p50),
                micros(run.latency_us.p99),
                micros(run.latency_us.max)
            )
        };
        let disk = format!(
            "{} peak, with a budget of {}; {} recycled",
            bytes(self.with.disk_bytes_max as f64),
            bytes(self.budget_bytes as f64),
            plural(self.with.segments_recycled, "segment")
        );
        let moved = format!(
            "{} of cold streams, {} in total; {} compaction requests; {} refused",
            plural(self.with.rewrites, "rewrite"),
            bytes(self.with.rewritten_bytes as f64),
            count(self.with.asked as f64),
            plural(self.with.refused, "append")
        );
        let mut rows = vec![
            ("with reclaim", rate(&self.with)),
            ("without", self.without.as_ref().map_or("not measured".to_owned(), rate)),
        ];
        rows.extend(self.p99_ratio.map(|ratio| ("p99", format!("{ratio:.2} x the p99 without reclaim"))));
        rows.extend([("disk", disk), ("reclaim", moved), ("check", self.message.clone())]);
        rows.extend(report::machine_rows(&self.cpu));
        rows
    }
    fn notes(&self) -> Vec<String> {
        vec![
            format!(
                "cold streams get {} entries each at the start and are never compacted; a hot stream keeps \
                 its last {KEPT} to {} entries",
                self.cold_entries,
                2 * KEPT
            ),
            "closed loop; an append counts once it is durable, and its latency includes any retries"
                .to_owned(),
            "without: the same load on a log that stays less than half full, with pre-zeroed segments"
                .to_owned(),
        ]
    }
}

/// `logdrive-bench wal-soak`. Returns false if the log lost an acknowledged entry.
pub(crate) fn run(arguments: &WalSoakArgs) -> Result<bool> {
    let (segment_bytes, budget_bytes) = (arguments.segment_mib << 20, arguments.budget_mib << 20);
    let total = (budget_bytes as f64 * arguments.budgets) as u64;
    let written = (total + 2 * budget_bytes) as f64;
    let zeroed = written as u64 * 5 / 4;
    let check_space = |path: &_| space::check(path, zeroed, "--budgets or --budget-mib");
    let mut benchmark = Benchmark::start("wal-soak", &arguments.output, check_space)?;
    let bar = progress::spinner("wal-soak");
    let usage = Usage::now();
    let (path, options) = (
        benchmark.directory.path().join("with"),
        Options { segment_bytes, budget_bytes, ..Options::default() },
    );
    let with = measure(arguments, &path, &options, total, &mut |done| {
        signals::offer_early_stop(&bar);
        show_progress(&bar, "with reclaim", done, total);
    })?;
    let found = check(arguments, &path, &options)?;
    benchmark.directory.clear()?;
    let options = Options {
        budget_bytes: (written * BASELINE_BUDGET_FACTOR) as u64,
        segments_ahead: u32::try_from(zeroed / segment_bytes).unwrap_or(u32::MAX),
        ..options
    };
    let without = measure_baseline(arguments, &benchmark.directory, options, total, &bar)?;
    let cpu = Usage::now().since(&usage);
    bar.finish_and_clear();
    let p99_ratio = without.as_ref().map(|without| with.latency_us.p99 / without.latency_us.p99.max(1.0));
    benchmark.warnings.extend(report::machine_warnings(&cpu));
    benchmark.warnings.extend(missed_targets(&with, without.as_ref(), budget_bytes, p99_ratio));
    let report = SoakReport {
        budget_bytes,
        segment_bytes,
        budgets: arguments.budgets,
        hot: arguments.hot,
        cold: arguments.cold,
        cold_entries: arguments.cold_entries,
        payload_bytes: arguments.payload,
        in_flight: arguments.in_flight,
        with,
        without,
        p99_ratio,
        ok: found.ok,
        message: found.message,
        cpu,
    };
    benchmark.deliver(&report)?;
    Ok(report.ok)
}

fn show_progress(bar: &ProgressBar, label: &str, done: u64, total: u64) {
    bar.set_message(format!("{label}: {} of {}", bytes(done as f64), bytes(total as f64)));
    bar.tick();
}

/// The run without reclaim. Zeroing its log can take minutes and cannot be interrupted, so it runs on a thread that is
/// abandoned if Ctrl-C comes before the measurement starts.
fn measure_baseline(
    arguments: &WalSoakArgs,
    directory: &DataDir,
    options: Options,
    total: u64,
    bar: &ProgressBar,
) -> Result<Option<SoakRun>> {
    if signals::interrupted() {
        return Ok(None);
    }
    bar.set_message("without reclaim: preparing segments");
    let has_started = Arc::new(AtomicBool::new(false));
    let (arguments, path) = (arguments.clone(), directory.path().join("without"));
    let (bar, started) = (bar.clone(), Arc::clone(&has_started));
    let thread = std::thread::spawn(move || {
        measure(&arguments, &path, &options, total, &mut |done| {
            started.store(true, Ordering::Relaxed);
            show_progress(&bar, "without reclaim", done, total);
        })
    });
    while !thread.is_finished() {
        if signals::interrupted() && !has_started.load(Ordering::Relaxed) {
            return Ok(None);
        }
        std::thread::sleep(POLL);
    }
    let run = thread.join().ok().context("the baseline run panicked")??;
    directory.clear()?;
    Ok(Some(run))
}

/// Warnings about missed targets.
fn missed_targets(
    with: &SoakRun,
    without: Option<&SoakRun>,
    budget_bytes: u64,
    p99_ratio: Option<f64>,
) -> Vec<String> {
    let mut missed_targets = Vec::new();
    if with.disk_bytes_max > budget_bytes {
        missed_targets
            .push(format!("disk usage reached {}, above the budget", bytes(with.disk_bytes_max as f64)));
    }
    if let Some(p99_ratio) = p99_ratio.filter(|ratio| *ratio > 2.0) {
        missed_targets.push(format!("reclaim raised the p99 {p99_ratio:.2} x; the target is at most 2 x"));
    }
    if without.is_some_and(|without| without.segments_recycled > 0) {
        missed_targets
            .push("the run without reclaim recycled segments, so it is not a valid baseline".to_owned());
    }
    missed_targets
}

struct ColdCheck {
    ok: bool,
    message: String,
}

/// One run: writes the cold streams, warms up with one budget's worth of appends, then measures `total` bytes.
fn measure(
    arguments: &WalSoakArgs,
    path: &Path,
    options: &Options,
    total: u64,
    on_progress: &mut dyn FnMut(u64),
) -> Result<SoakRun> {
    std::fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
    let mut soak = SoakDriver::new(open(path, options, &mut DiscardRecovered)?, path, arguments);
    soak.write_cold()?;
    soak.load(arguments.budget_mib << 20, &mut |_| (), &mut |_| ())?;
    let mut latencies = Latencies::default();
    let (before, begin) = (soak.wal.stats(), clock::now_nanos());
    (soak.refused, soak.asked) = (0, 0);
    soak.load(total, &mut |nanos| latencies.record(nanos), on_progress)?;
    let seconds = clock::since(begin).as_secs_f64();
    let after = soak.wal.stats();
    let run = SoakRun {
        seconds,
        written_bytes: after.write_bytes - before.write_bytes,
        appends_per_s: latencies.count() as f64 / seconds,
        latency_us: latencies.summary(),
        disk_bytes_max: soak.disk_bytes_max,
        refused: soak.refused,
        asked: soak.asked,
        rewrites: after.rewrites - before.rewrites,
        rewritten_bytes: after.rewritten_bytes - before.rewritten_bytes,
        segments_recycled: after.segments_recycled,
    };
    soak.wal.close(clock::now_nanos()).context("cannot close the log")?;
    Ok(run)
}

struct SoakDriver<'a> {
    wal: Wal<RingDisk>,
    path: &'a Path,
    arguments: &'a WalSoakArgs,
    hot: Vec<(StreamSlot, u64)>,
    next_hot: usize,
    payload: Vec<u8>,
    outstanding: VecDeque<(Ticket, u64)>,
    /// The time of the first attempt of the currently refused append.
    refused_since: Option<u64>,
    refused: u64,
    asked: u64,
    disk_bytes_max: u64,
}

impl<'a> SoakDriver<'a> {
    fn new(mut wal: Wal<RingDisk>, path: &'a Path, arguments: &'a WalSoakArgs) -> SoakDriver<'a> {
        let ids = arguments.cold..arguments.cold + arguments.hot;
        let hot = ids.map(|id| (wal.stream(StreamId(id)), 0)).collect();
        SoakDriver {
            wal,
            path,
            arguments,
            hot,
            next_hot: 0,
            payload: vec![0x5a; arguments.payload as usize],
            outstanding: VecDeque::new(),
            refused_since: None,
            refused: 0,
            asked: 0,
            disk_bytes_max: 0,
        }
    }

    fn write_cold(&mut self) -> Result<()> {
        for index in 1..=self.arguments.cold_entries {
            for id in 0..self.arguments.cold {
                let slot = self.wal.stream(StreamId(id));
                let header = EntryHeader { index, tag: id, note: 0 };
                cold_payload(&mut self.payload, id, index);
                self.wal.append(slot, header, &self.payload).context("cannot append to a cold stream")?;
                if self.wal.backlog_bytes() > 1 << 20 {
                    self.turn(&mut |_| ())?;
                }
            }
        }
        while self.wal.durable() < self.wal.last_ticket() {
            self.turn(&mut |_| ())?;
        }
        Ok(())
    }

    /// Runs a closed loop until `total` more bytes are written, or until Ctrl-C.
    fn load(
        &mut self,
        total: u64,
        done: &mut dyn FnMut(u64),
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let before = self.wal.stats().write_bytes;
        let mut next_sample = 0;
        loop {
            let written = self.wal.stats().write_bytes - before;
            if written >= next_sample {
                next_sample = written + SAMPLE_BYTES;
                self.sample_disk_usage()?;
                on_progress(written);
            }
            if written >= total || written >= SAMPLE_BYTES && signals::interrupted() {
                return Ok(());
            }
            self.append_all()?;
            self.turn(done)?;
        }
    }

    fn append_all(&mut self) -> Result<()> {
        let now = clock::now_nanos();
        while self.outstanding.len() < self.arguments.in_flight as usize {
            let (slot, last) = self.hot[self.next_hot];
            match self.wal.admit(self.payload.len() as u64 + 64) {
                Ok(()) => {}
                Err(AppendError::OutOfSpace { .. }) => {
                    self.refused += u64::from(self.refused_since.is_none());
                    self.refused_since.get_or_insert(now);
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
            let header = EntryHeader { index: last + 1, tag: 1, note: 0 };
            let ticket = self.wal.append(slot, header, &self.payload)?;
            self.outstanding.push_back((ticket, self.refused_since.take().unwrap_or(now)));
            self.hot[self.next_hot].1 = last + 1;
            if last % KEPT == 0 && last > KEPT {
                self.wal.compact(slot, last - KEPT)?;
            }
            self.next_hot = (self.next_hot + 1) % self.hot.len();
        }
        Ok(())
    }

    fn turn(&mut self, done: &mut dyn FnMut(u64)) -> Result<()> {
        self.wal.submit(clock::now_nanos());
        while self.wal.poll_pressure().is_some() {
            self.asked += 1;
        }
        if !self.wal.wait(clock::now_nanos) && self.refused_since.is_some() {
            std::thread::sleep(REFUSED_WAIT);
        }
        if let Health::Poisoned(error) = self.wal.health() {
            bail!("the log stopped: {error}");
        }
        let (now, durable) = (clock::now_nanos(), self.wal.durable());
        while let Some((_, at)) = self.outstanding.pop_front_if(|(ticket, _)| *ticket <= durable) {
            done(now - at);
        }
        Ok(())
    }

    /// Samples the log's disk usage, including prepared and recycled files.
    fn sample_disk_usage(&mut self) -> Result<()> {
        let mut sum = 0;
        for entry in std::fs::read_dir(self.path).context("cannot list the log")? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("wal-") {
                // The file may have been renamed or removed since it was listed.
                sum += entry.metadata().map_or(0, |metadata| metadata.len());
            }
        }
        self.disk_bytes_max = self.disk_bytes_max.max(sum);
        Ok(())
    }
}

fn cold_payload(payload: &mut [u8], stream: u64, index: u64) {
    let mixed = (stream << 20 | index).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes();
    for (byte, mixed) in payload.iter_mut().zip(mixed.iter().cycle()) {
        *byte = *mixed;
    }
}

/// Verifies the cold entries during recovery.
struct ColdVerifier {
    /// The next expected index of each stream.
    next: Vec<u64>,
    wrong: u64,
    expected: Vec<u8>,
}

impl Recovery for ColdVerifier {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        let Some(next) = self.next.get_mut(stream.0 as usize) else { return };
        cold_payload(&mut self.expected, stream.0, header.index);
        if header.index != *next || payload != self.expected {
            self.wrong += 1;
        }
        *next = header.index + 1;
    }
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
}

/// Reopens the log and verifies every entry of the cold streams.
fn check(arguments: &WalSoakArgs, path: &Path, options: &Options) -> Result<ColdCheck> {
    let expected = vec![0; arguments.payload as usize];
    let mut found = ColdVerifier { next: vec![1; arguments.cold as usize], wrong: 0, expected };
    let options = Options { segments_ahead: 1, ..options.clone() };
    let wal = open(path, &options, &mut found)?;
    wal.close(clock::now_nanos()).context("cannot close the reopened log")?;
    let short = found.next.iter().filter(|&&next| next != arguments.cold_entries + 1).count();
    let ok = found.wrong == 0 && short == 0;
    let message = if ok {
        let entries = count((arguments.cold * arguments.cold_entries) as f64);
        format!("ok: all {entries} entries of the cold streams were read back intact")
    } else {
        format!(
            "FAILED: {} entries wrong or out of order, {} incomplete",
            found.wrong,
            plural(short as u64, "stream")
        )
    };
    Ok(ColdCheck { ok, message })
}
