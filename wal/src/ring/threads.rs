//! The back end without io_uring: worker threads that block in the disk's place, and signal its eventfd.
//!
//! A poll hands over all new jobs at once. The owner never creates a thread after opening, and a disk has only one more than it has
//! needed at once. Nobody makes a system call while holding the lock.
//!
//! A killed process keeps its descriptors until its last thread has left the kernel. So the directory's lock outlives every write.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};

use super::job::{Directory, Job};
use super::kind::BACKGROUND_PRIORITY;
use super::setup::RingOptions;
use crate::thread_pool::{JobSource, ThreadOptions, ThreadPool};

/// The most workers of a disk. A small queue gets fewer.
const WORKERS_MAX: u32 = 32;
/// The same for a disk that nobody waits for.
const BACKGROUND_WORKERS_MAX: u32 = 8;
const STACK_BYTES: usize = 256 << 10;
/// For ioprio_set(2).
const IOPRIO_WHO_PROCESS: libc::c_long = 1;

/// The owner's side of the workers.
pub(super) struct Workers {
    shared: Arc<Shared>,
    threads: ThreadPool,
    /// Submitted since the last poll.
    fresh: Vec<Job>,
    /// Takes the place of `State::done`, so that neither allocates.
    collected: Vec<Job>,
}

struct Shared {
    state: Mutex<State>,
    /// `State::done` is not empty. It saves most polls the lock.
    has_done: AtomicBool,
    directory: Directory,
    event: File,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    done: Vec<Job>,
    /// The owner, while it waits for a completion.
    waiter: Option<Thread>,
}

impl Workers {
    /// The workers inherit the signal mask of the calling thread.
    pub(super) fn start(
        directory: &Arc<File>,
        event: &File,
        is_direct: bool,
        options: &RingOptions,
    ) -> io::Result<Workers> {
        let most = if options.background { BACKGROUND_WORKERS_MAX } else { WORKERS_MAX };
        let threads_max = (options.queue_entries / 4).clamp(2, most) as usize;
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            has_done: AtomicBool::new(false),
            directory: Directory { file: directory.clone(), is_direct, lacks_dsync: false.into() },
            event: event.try_clone()?,
        });
        let on_start = options.background.then_some(lower_priority as fn());
        let options = ThreadOptions { stack_bytes: Some(STACK_BYTES), on_start };
        let threads = ThreadPool::standing("logdrive-disk", 1, threads_max, options)?;
        Ok(Workers { shared, threads, fresh: Vec::new(), collected: Vec::new() })
    }

    /// Queues a job until the next hand-over.
    pub(super) fn push(&mut self, job: Job) {
        self.fresh.push(job);
    }

    pub(super) fn hand_over(&mut self) {
        let jobs = self.fresh.len();
        if jobs > 0 {
            self.shared.state().queue.extend(self.fresh.drain(..));
            self.threads.submit_from(self.shared.clone(), jobs);
        }
    }

    /// The finished jobs. With `wait` there is at least one, so one must be in flight.
    pub(super) fn collect(&mut self, wait: bool) -> Vec<Job> {
        let mut jobs = std::mem::take(&mut self.collected);
        while jobs.is_empty() && (wait || self.shared.has_done.load(Ordering::SeqCst)) {
            let mut state = self.shared.state();
            std::mem::swap(&mut jobs, &mut state.done);
            self.shared.has_done.store(false, Ordering::SeqCst);
            if wait && jobs.is_empty() {
                state.waiter = Some(thread::current());
                drop(state);
                thread::park();
            }
        }
        jobs
    }

    /// Takes back the emptied result of `collect`.
    pub(super) fn reuse(&mut self, jobs: Vec<Job>) {
        self.collected = jobs;
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.threads.join();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl JobSource for Shared {
    fn run_next(&self) {
        let Some(mut job) = self.state().queue.pop_front() else { return };
        job.perform(&self.directory);
        let mut state = self.state();
        state.done.push(job);
        self.has_done.store(true, Ordering::SeqCst);
    }

    fn notify(&self) {
        let waiter = self.state().waiter.take();
        waiter.inspect(Thread::unpark);
        // This fails only if the counter would overflow.
        let _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
    }
}

fn lower_priority() {
    let (this_thread, priority) = (0 as libc::c_long, libc::c_long::from(BACKGROUND_PRIORITY));
    // SAFETY: the call takes no pointers. If it fails, the thread keeps its priority.
    unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, this_thread, priority) };
}
