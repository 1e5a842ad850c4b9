//! A node's totals of the stages, for its metrics and for `LOGDRIVE STAGES`, which the benchmark reads.

use std::collections::BTreeMap;
use std::fs;
use std::sync::LazyLock;

use logdrive::core::stages::{RequestKind, Stage};
use logdrive::core::stopwatch::Work;
use logdrive::runtime::{CoreClient, Reading, Scope};
use logdrive_wal::Histogram;
use logdrive_wal::thread_pool::ThreadPool;
use serde_json::{Value, json};

/// Linux cuts the name of a thread at this length.
const THREAD_NAME_BYTES_MAX: usize = 15;

/// Each with its kind of request and its stage.
pub fn histograms(reading: &Reading) -> impl Iterator<Item = (&'static str, &'static str, Histogram)> {
    RequestKind::NAMES.into_iter().enumerate().flat_map(move |(kind, kind_name)| {
        Stage::NAMES.into_iter().enumerate().map(move |(stage, stage_name)| {
            let mut sum = Histogram::default();
            reading.cores.iter().for_each(|core| sum.merge(&core.stages.histograms[kind][stage]));
            (kind_name, stage_name, sum)
        })
    })
}

/// The time of the store's workers, by kind of work.
pub fn worker_seconds(reading: &Reading) -> BTreeMap<&'static str, f64> {
    let seconds =
        |work: usize| reading.cores.iter().map(|core| core.stages.work_nanos[work] as f64 / 1e9).sum();
    Work::NAMES.into_iter().zip((0..).map(seconds)).collect()
}

/// Their reads of files. The kernel counts them for each thread, whichever store the program has.
/// It opens files for every thread of the process, so do not call it on a core.
pub fn file_reads(node: u32) -> Option<u64> {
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

async fn file_reads_off_core(node: u32) -> Option<u64> {
    static POOL: LazyLock<ThreadPool> = LazyLock::new(|| ThreadPool::on_demand("logdrive-stages", 1));
    let (reply, answer) = futures_channel::oneshot::channel();
    let count = move || {
        if !reply.is_canceled() {
            let _ = reply.send(file_reads(node));
        }
    };
    POOL.submit(count).ok()?;
    answer.await.ok()?
}

pub(super) async fn totals(client: &CoreClient) -> Value {
    let reading = client.measure(Scope::Cores).await;
    let times = BTreeMap::from_iter(histograms(&reading).map(|(kind, stage, it)| {
        (format!("{kind} {stage}"), json!({ "seconds": it.sum_nanos as f64 / 1e9, "buckets": it.buckets }))
    }));
    let file_reads = file_reads_off_core(client.node().0).await.unwrap_or(0);
    json!({ "times": times, "worker_seconds": worker_seconds(&reading), "file_reads": file_reads })
}
