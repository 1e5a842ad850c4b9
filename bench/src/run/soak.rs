//! Per-minute figures of a long run, which reveal leaks and slowdowns.

use std::path::Path;

use serde::Serialize;

use super::nodes::NodeSet;
use crate::environment;
use crate::format::{bytes, count, micros};
use crate::latency::LatencySummary;
use crate::load::recorder::Slice;
use crate::progress::ProgressDisplay;

/// One minute of the measured time.
#[derive(Clone, Debug, Serialize)]
pub(super) struct MinuteReport {
    /// Starts at 1.
    minute: usize,
    committed_per_s: f64,
    latency_us: LatencySummary,
    /// In the fullest log at the end of the minute.
    log_used_bytes_max: u64,
    /// The total for all nodes since the start.
    snapshots_written: u64,
    /// The total size of all nodes' snapshot files.
    snapshot_bytes: u64,
    /// Disk usage of all nodes, including spare segments.
    disk_bytes: u64,
    resident_bytes: u64,
    file_descriptors: usize,
}

/// The minutes so far.
pub(super) struct MinuteLog<'a> {
    directory: &'a Path,
    current: Slice,
    pub(super) minutes: Vec<MinuteReport>,
}

impl<'a> MinuteLog<'a> {
    pub(super) fn new(directory: &'a Path) -> MinuteLog<'a> {
        MinuteLog { directory, current: Slice::default(), minutes: Vec::new() }
    }

    /// Prints a line at the end of each minute; the report repeats them.
    pub(super) fn on_second(&mut self, slice: &Slice, nodes: &NodeSet, progress: &ProgressDisplay) {
        self.current.add(slice);
        if slice.second == 0 {
            progress.say(&MinuteReport::header());
        } else if slice.second % 60 == 59 {
            progress.say(&self.take(nodes));
        }
    }

    fn take(&mut self, nodes: &NodeSet) -> String {
        let minute = std::mem::take(&mut self.current);
        let snapshots = nodes.snapshot_counts();
        let report = MinuteReport {
            minute: self.minutes.len() + 1,
            committed_per_s: minute.completed as f64 / 60.0,
            latency_us: minute.latency.summary(),
            log_used_bytes_max: nodes.log_used_max(),
            snapshots_written: snapshots.written,
            snapshot_bytes: snapshots.bytes,
            disk_bytes: environment::disk_use_bytes(self.directory),
            resident_bytes: environment::resident_bytes(),
            file_descriptors: environment::file_descriptors(),
        };
        let line = report.line();
        self.minutes.push(report);
        line
    }
}

impl MinuteReport {
    /// The header line.
    pub(super) fn header() -> String {
        line([
            "minute",
            "committed/s",
            "p50",
            "p99",
            "p99.9",
            "log used",
            "snapshots",
            "on disk",
            "memory",
            "files",
        ])
    }

    pub(super) fn line(&self) -> String {
        let latency = &self.latency_us;
        let texts = [
            self.minute.to_string(),
            count(self.committed_per_s),
            micros(latency.p50),
            micros(latency.p99),
            micros(latency.p999),
            bytes(self.log_used_bytes_max as f64),
            count(self.snapshots_written as f64),
            bytes(self.disk_bytes as f64),
            bytes(self.resident_bytes as f64),
            self.file_descriptors.to_string(),
        ];
        line(texts.each_ref().map(String::as_str))
    }
}

fn line(texts: [&str; 10]) -> String {
    const WIDTHS: [usize; 10] = [6, 12, 10, 10, 10, 10, 11, 11, 11, 6];
    texts.iter().zip(WIDTHS).map(|(text, width)| format!("{text:>width$}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minute_report_aligns_with_header() {
        let report = MinuteReport {
            minute: 3,
            committed_per_s: 1_234_567.0,
            latency_us: LatencySummary {
                p50: 812.0,
                p99: 4_310.0,
                p999: 12_000.0,
                ..LatencySummary::default()
            },
            log_used_bytes_max: 1 << 30,
            snapshots_written: 12_345,
            snapshot_bytes: 5 << 20,
            disk_bytes: 4 << 30,
            resident_bytes: 512 << 20,
            file_descriptors: 77,
        };
        let (header, line) = (MinuteReport::header(), report.line());
        assert_eq!(header.len(), line.len());
        for text in ["1,234,567", "812 us", "4.31 ms", "12.00 ms", "1.0 GiB", "12,345", "4.0 GiB", "77"] {
            assert!(line.contains(text), "{text} is not in {line}");
        }
    }
}
