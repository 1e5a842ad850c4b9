//! Measures opening a log: the time to read, verify and index it, and the size of the index.

use anyhow::{Context, Result};
use logdrive_wal::{EntryHeader, Options, Recovery, StreamId};
use serde::Serialize;

use super::driver::{DiscardRecovered, LoadShape, LogDriver};
use super::setup::open;
use crate::benchmark::{Benchmark, Report};
use crate::cli::WalRecoveryArgs;
use crate::clock;
use crate::format::{bytes, count, plural};
use crate::progress;
use crate::report::{self, CheckReport};
use crate::stats::median;
use crate::usage::{CpuUse, Usage};
use crate::{signals, space};

const SEGMENT_MIB: u64 = 64;
/// Segments left empty for the reserve and for opening the log.
const SEGMENTS_SPARE: u32 = 8;
/// Appends in flight while the log is filled.
const FILL_IN_FLIGHT: u32 = 4096;

#[derive(Debug, Serialize)]
struct RecoveryReport {
    log_bytes: u64,
    streams: u64,
    payload_bytes: u32,
    rounds: u32,
    seconds: f64,
    /// Counts only the used part of the files.
    bytes_per_s: f64,
    entries_per_s: f64,
    /// Memory of the index, per entry.
    index_bytes_per_entry: f64,
    progress_reports: u64,
    check: CheckReport,
    cpu: CpuUse,
}

impl Report for RecoveryReport {
    fn title(&self) -> String {
        format!(
            "logdrive-bench wal-recovery: opening a log of {}, {}, entries of {}",
            bytes(self.log_bytes as f64),
            plural(self.streams, "stream"),
            bytes(self.payload_bytes.into())
        )
    }
    fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = vec![
            (
                "opened",
                format!(
                    "in {:.2} s (median of {}): {}/s, {} entries/s",
                    self.seconds,
                    self.rounds,
                    bytes(self.bytes_per_s),
                    count(self.entries_per_s)
                ),
            ),
            ("index", format!("{:.1} bytes per entry", self.index_bytes_per_entry)),
            ("progress", format!("reported {} times", self.progress_reports)),
        ];
        let gigabytes = self.log_bytes as f64 / 1e9;
        let per_gigabyte = self.cpu.seconds() / f64::from(self.rounds) / gigabytes.max(1e-9);
        rows.push(("cpu", format!("{per_gigabyte:.2} s per GB")));
        rows.extend(report::machine_rows(&self.cpu));
        rows.push(report::check_row(&self.check));
        rows
    }
    fn notes(&self) -> Vec<String> {
        vec![
            "recovered entries are counted and discarded; files are read with O_DIRECT, bypassing the page \
             cache"
                .to_owned(),
            "the time covers reading, verifying, indexing, flushing and starting a new segment".to_owned(),
        ]
    }
}

/// Counts recovered entries and discards them.
#[derive(Default)]
struct EntryCounter {
    entries: u64,
    lasts: Vec<u64>,
    reports: u64,
}

impl Recovery for EntryCounter {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, _: &[u8]) {
        self.entries += 1;
        if let Some(last) = self.lasts.get_mut(stream.0 as usize) {
            *last = header.index;
        }
    }
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
    fn progress(&mut self, _: u64, _: u64) {
        self.reports += 1;
    }
}

/// `logdrive-bench wal-recovery`. Returns false if an acknowledged entry was not recovered.
pub(crate) fn run(arguments: &WalRecoveryArgs) -> Result<bool> {
    let wanted = (arguments.gib * (1u64 << 30) as f64) as u64;
    let segments = (wanted / (SEGMENT_MIB << 20)) as u32 + SEGMENTS_SPARE;
    let check_space = |path: &_| space::check(path, u64::from(segments) * (SEGMENT_MIB << 20), "--gib");
    let mut benchmark = Benchmark::start("wal-recovery", &arguments.output, check_space)?;
    let path = benchmark.directory.subdirectory("wal")?;
    let segment_bytes = SEGMENT_MIB << 20;
    let budget_bytes = u64::from(segments) * segment_bytes;
    let settings = Options { segment_bytes, budget_bytes, segments_ahead: 2, ..Options::default() };
    let bar = progress::spinner("wal-recovery");
    bar.set_message(format!("writing {}", bytes(wanted as f64)));
    let mut driver = LogDriver::new(open(&path, &settings, &mut DiscardRecovered)?, arguments.seed);
    let load = LoadShape { streams: arguments.groups, payload: arguments.payload, in_flight: FILL_IN_FLIGHT };
    driver.set_load(load, arguments.seed)?;
    signals::offer_early_stop(&bar);
    let written = driver.fill(wanted, &mut |done| {
        bar.set_message(format!("wrote {} of {}", bytes(done as f64), bytes(wanted as f64)));
        bar.tick();
    })?;
    let lasts: Vec<u64> = driver.streams.iter().map(|stream| stream.last).collect();
    let acknowledged = driver.acknowledged;
    driver.close()?;

    let usage = Usage::now();
    let (mut seconds, mut wrong, mut count, mut index_bytes) = (Vec::new(), 0, EntryCounter::default(), 0);
    // After Ctrl-C, the log written so far is still opened once.
    for round in (0..arguments.rounds).take_while(|&round| round == 0 || !signals::interrupted()) {
        bar.set_message(format!("opening, round {}", round + 1));
        bar.tick();
        count = EntryCounter { lasts: vec![0; lasts.len()], ..EntryCounter::default() };
        let start = clock::now_nanos();
        let wal = open(&path, &settings, &mut count)?;
        seconds.push(clock::since(start).as_secs_f64());
        index_bytes = wal.index_bytes();
        wal.close(clock::now_nanos()).context("cannot close the log")?;
        wrong += count.lasts.iter().zip(&lasts).filter(|(found, last)| found != last).count();
        wrong += usize::from(count.entries != acknowledged);
    }
    let cpu = Usage::now().since(&usage);
    bar.finish_and_clear();
    let (rounds, seconds) = (seconds.len() as u32, median(seconds));
    benchmark.warnings.extend(report::machine_warnings(&cpu));
    let message = format!("{} of {acknowledged} entries recovered, {wrong} mismatches", count.entries);
    let report = RecoveryReport {
        log_bytes: written,
        streams: arguments.groups,
        payload_bytes: arguments.payload,
        rounds,
        seconds,
        bytes_per_s: written as f64 / seconds,
        entries_per_s: count.entries as f64 / seconds,
        index_bytes_per_entry: index_bytes as f64 / (count.entries as f64).max(1.0),
        progress_reports: count.reports,
        check: CheckReport { ok: wrong == 0, message, acknowledged, found: vec![count.entries] },
        cpu,
    };
    benchmark.deliver(&report)?;
    Ok(wrong == 0)
}
