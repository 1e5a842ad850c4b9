//! The back end without io_uring: worker threads that block in the disk's place, and signal its eventfd.
//!
//! A poll hands over all new jobs under one lock, and wakes at most one worker. That one wakes the next if jobs remain, and starts
//! another if none is idle. So the owner never creates a thread after opening, and a disk has only one more than it has needed at once.
//! Nobody makes a system call while holding the lock.
//!
//! A killed process keeps its descriptors until its last thread has left the kernel. So the directory's lock outlives every write.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle, Thread};

use super::job::{Directory, Job};
use super::kind::BACKGROUND_PRIORITY;
use super::setup::RingOptions;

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
    is_background: bool,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    done: Vec<Job>,
    /// The last one has the warmest caches, and is woken first.
    idle: Vec<Thread>,
    /// The owner, while it waits for a completion.
    waiter: Option<Thread>,
    /// How many more workers may be started.
    room: u32,
    handles: Vec<JoinHandle<()>>,
    is_stopping: bool,
}

impl Workers {
    /// The workers inherit the CPUs and the signal mask of the calling thread.
    pub(super) fn start(
        directory: &Arc<File>,
        event: &File,
        is_direct: bool,
        options: &RingOptions,
    ) -> io::Result<Workers> {
        let most = if options.background { BACKGROUND_WORKERS_MAX } else { WORKERS_MAX };
        let room = (options.queue_entries / 4).clamp(2, most) - 1;
        let shared = Arc::new(Shared {
            state: Mutex::new(State { room, ..State::default() }),
            has_done: AtomicBool::new(false),
            directory: Directory { file: directory.clone(), is_direct, lacks_dsync: false.into() },
            event: event.try_clone()?,
            is_background: options.background,
        });
        shared.spawn()?;
        Ok(Workers { shared, fresh: Vec::new(), collected: Vec::new() })
    }

    /// Queues a job until the next hand-over.
    pub(super) fn push(&mut self, job: Job) {
        self.fresh.push(job);
    }

    pub(super) fn hand_over(&mut self) {
        if self.fresh.is_empty() {
            return;
        }
        let mut state = self.shared.state();
        state.queue.extend(self.fresh.drain(..));
        let worker = state.idle.pop();
        drop(state);
        worker.inspect(Thread::unpark);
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
        loop {
            let mut state = self.shared.state();
            state.is_stopping = true;
            // A worker lists the one that it starts before it ends itself.
            let Some(handle) = state.handles.pop() else { return };
            drop(state);
            handle.thread().unpark();
            // A worker makes only system calls, and has nothing to panic over.
            let _ = handle.join();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn spawn(self: &Arc<Shared>) -> io::Result<()> {
        let builder = thread::Builder::new().name("logdrive-disk".to_owned()).stack_size(STACK_BYTES);
        let shared = self.clone();
        let handle = builder.spawn(move || shared.work())?;
        self.state().handles.push(handle);
        Ok(())
    }

    fn work(self: &Arc<Shared>) {
        if self.is_background {
            let (this_thread, priority) = (0 as libc::c_long, libc::c_long::from(BACKGROUND_PRIORITY));
            // SAFETY: the call takes no pointers. If it fails, the thread keeps its priority.
            unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, this_thread, priority) };
        }
        let me = thread::current();
        while let Some(mut job) = self.next_job(&me) {
            job.perform(&self.directory);
            self.finish(job, &me);
        }
    }

    /// Waits for a job, and makes sure that another worker is there for the next one. `None` once the disk is dropped.
    fn next_job(self: &Arc<Shared>, me: &Thread) -> Option<Job> {
        loop {
            let mut state = self.state();
            // It is still listed unless somebody has woken it.
            state.idle.retain(|worker| worker.id() != me.id());
            if let Some(job) = state.queue.pop_front() {
                let is_last = state.idle.is_empty() && state.room > 0;
                let next = if state.queue.is_empty() { None } else { state.idle.pop() };
                state.room -= u32::from(is_last);
                drop(state);
                next.inspect(Thread::unpark);
                // At a limit on threads, the jobs take turns on those that exist.
                if is_last && self.spawn().is_err() {
                    self.state().room += 1;
                }
                return Some(job);
            }
            if state.is_stopping {
                return None;
            }
            state.idle.push(me.clone());
            drop(state);
            thread::park();
        }
    }

    fn finish(&self, job: Job, me: &Thread) {
        let mut state = self.state();
        state.done.push(job);
        self.has_done.store(true, Ordering::SeqCst);
        // The owner often answers with the next job at once. It should wake no other worker for that.
        state.idle.push(me.clone());
        let waiter = state.waiter.take();
        drop(state);
        waiter.inspect(Thread::unpark);
        // This fails only if the counter would overflow.
        let _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
    }
}
