//! The series that say where the time of requests goes.

use std::fs;

use logdrive::core::stages::{RequestKind, Stage};
use logdrive::core::stopwatch::Work;
use logdrive::runtime::Reading;
use logdrive_wal::Histogram;

use super::exposition::Exposition;
use crate::diagnosis::report::Report;

/// Linux cuts the name of a thread at this length.
const THREAD_NAME_BYTES_MAX: usize = 15;

pub(super) fn stages(out: &mut Exposition, report: &Report, reading: &Reading) {
    let cores = || reading.cores.iter().map(|core| &core.stages);
    out.histograms("request_stage_duration_seconds", "Time of sampled requests in each stage.");
    for (kind, kind_name) in RequestKind::NAMES.iter().enumerate() {
        if kind == RequestKind::Scan as usize && report.product.is_redis() {
            continue;
        }
        for (stage, stage_name) in Stage::NAMES.iter().enumerate() {
            let mut sum = Histogram::default();
            cores().for_each(|core| sum.merge(&core.histograms[kind][stage]));
            out.buckets(&[("kind", kind_name), ("stage", stage_name)], &sum);
        }
    }
    let seconds = |work: usize| cores().map(|core| core.work_nanos[work] as f64 / 1e9).sum::<f64>();
    out.counter("worker_busy_seconds_total", "Time that the store's workers have spent on groups.")
        .by("work", Work::NAMES.iter().zip((0..).map(seconds)));
    out.counter(
        "worker_file_reads_total",
        "Reads of files by those workers: what the store's cache did not have.",
    )
    .optional(file_reads(report.node));
}

/// The kernel counts them for each thread, whichever store the program has.
fn file_reads(node: u32) -> Option<u64> {
    let (mut prefix, mut reads) = (format!("store-{node}-"), 0);
    prefix.truncate(THREAD_NAME_BYTES_MAX);
    for thread in fs::read_dir("/proc/self/task").ok()?.flatten() {
        let read = |name| fs::read_to_string(thread.path().join(name)).ok();
        if read("comm").is_some_and(|name| name.starts_with(&prefix)) {
            reads +=
                read("io")?.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse::<u64>().ok())?;
        }
    }
    Some(reads)
}
