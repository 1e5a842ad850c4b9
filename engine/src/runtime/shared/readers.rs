//! The threads that run one core's concurrent reads. They are apart from its workers, so no query can stop a write. The core decides
//! how many run.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use logdrive_api::stopwatch::{self, Stopwatch};
use logdrive_api::views::LargeReads;
use logdrive_wal::thread_pool::{ThreadOptions, ThreadPool};

use super::deadly;
use crate::core::queries::{Queries, ThreadRole};
use crate::core::{DiskJob, DiskStore, Reader};
use crate::runtime::base::settings::machine_stack_bytes;
use crate::runtime::executor::clock;

pub(super) struct Readers {
    /// `None` once they have ended.
    threads: Mutex<Option<ThreadPool>>,
    shared: Arc<Shared>,
}

struct Shared {
    store: DiskStore,
    queries: Arc<Queries>,
    large_reads: Arc<LargeReads>,
    /// Causes a turn of the core.
    wake: Box<dyn Fn() + Send + Sync>,
    stopwatch: Option<Stopwatch>,
    spent_nanos: [AtomicU64; 3],
}

impl Readers {
    /// Starts one thread. The others follow under load.
    pub(super) fn start(
        (name, threads_max): (&str, usize),
        (store, queries): (DiskStore, Arc<Queries>),
        stopwatch: Option<Stopwatch>,
        wake: Box<dyn Fn() + Send + Sync>,
    ) -> io::Result<Readers> {
        let options = ThreadOptions { stack_bytes: Some(machine_stack_bytes()), on_start: None };
        let threads_max = threads_max + Reader::HUNG_MAX;
        let large_reads = Arc::new(LargeReads::new(store.settings().concurrency.max(1) as usize, clock::now));
        let threads = Mutex::new(Some(ThreadPool::standing(name, 1, threads_max, options)?));
        Ok(Readers {
            threads,
            shared: Arc::new(Shared {
                store,
                queries,
                large_reads,
                wake,
                stopwatch,
                spent_nanos: Default::default(),
            }),
        })
    }

    /// Takes the jobs with reads out of `jobs`.
    pub(super) fn submit(&self, jobs: &mut Vec<DiskJob>) {
        for job in jobs.extract_if(.., |job| job.reader().is_some()) {
            if let Some(threads) = &*self.threads.lock().unwrap_or_else(PoisonError::into_inner) {
                let shared = Arc::clone(&self.shared);
                // A standing pool takes every job.
                let _ = threads.submit(move || shared.run(job));
            }
        }
    }

    pub(super) fn spent_nanos(&self, kind: usize) -> u64 {
        self.shared.spent_nanos[kind].load(Relaxed)
    }

    /// Waits for the reads in progress.
    pub(super) fn join(&self) {
        let mut threads = self.threads.lock().unwrap_or_else(PoisonError::into_inner).take();
        threads.iter_mut().for_each(ThreadPool::join);
    }
}

impl Shared {
    fn run(&self, mut job: DiskJob) {
        let Some(reader) = job.reader() else { return };
        stopwatch::install(self.stopwatch);
        let mut counted = stopwatch::spent_nanos();
        let mut wake = || {
            let before = std::mem::replace(&mut counted, stopwatch::spent_nanos());
            for (kind, total) in self.spent_nanos.iter().enumerate() {
                total.fetch_add(counted[kind].wrapping_sub(before[kind]), Relaxed);
            }
            (self.wake)();
        };
        deadly::watch_thread(&self.queries, ThreadRole::Reader);
        self.large_reads.install();
        deadly::flag_death(&reader.death_flag(), || reader.run(&self.store, &mut wake));
        wake();
        if deadly::is_demoted() {
            ThreadPool::retire_current();
        }
    }
}

/// How often this thread has given up its processor to wait.
pub(super) fn count_waits() -> u64 {
    // SAFETY: a `rusage` of zeros is valid, and the call writes only that (getrusage(2)).
    unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
        usage.ru_nvcsw as u64
    }
}
