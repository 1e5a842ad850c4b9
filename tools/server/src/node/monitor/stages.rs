//! The series that say where the time of requests goes.

use logdrive::runtime::Reading;

use super::exposition::Exposition;
use crate::admin::stages::{file_reads, histograms, worker_seconds};
use crate::diagnosis::report::Report;

pub(super) fn stages(out: &mut Exposition, report: &Report, reading: &Reading) {
    out.histograms("request_stage_duration_seconds", "Time of sampled requests in each stage.");
    for (kind, stage, histogram) in histograms(reading) {
        if kind != "scan" || !report.product.is_redis() {
            out.buckets(&[("kind", &kind), ("stage", &stage)], &histogram);
        }
    }
    out.counter("worker_busy_seconds_total", "Time that the store's workers have spent on groups.")
        .by("work", worker_seconds(reading));
    out.counter(
        "worker_file_reads_total",
        "Reads of files by those workers: what the store's cache did not have.",
    )
    .optional(file_reads(report.node));
}
