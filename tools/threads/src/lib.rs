//! The threads for work that would stall a core. Work that must not wait for other work gets a pool of its own.

use std::cell::Cell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle, Thread};
use std::{io, iter, mem};

thread_local! {
    static IS_RETIRING: Cell<bool> = const { Cell::new(false) };
}

/// A bounded number of named threads that take jobs in order. The owner bounds the jobs.
///
/// A panic ends only its job. Dropping the pool does not wait: the threads run the queued jobs, and then end.
pub struct ThreadPool(Arc<Shared>);

/// The settings of a standing pool's threads.
#[derive(Default)]
pub struct ThreadOptions {
    /// `None` for the default size.
    pub stack_bytes: Option<usize>,
    /// Each thread calls it first, to set its priority.
    pub on_start: Option<fn()>,
}

/// A queue that the owner keeps, to choose the order or to avoid an allocation for each job.
pub trait JobSource: Send + Sync {
    /// Runs one job.
    fn run_next(&self);

    /// Reports that job's end. The thread already counts as idle, so a job that comes in response wakes no other.
    fn notify(&self) {}
}

enum Job {
    Closure(Box<dyn FnOnce() + Send>),
    NextOf(Arc<dyn JobSource>),
}

#[derive(Default)]
struct Shared {
    name: String,
    threads_max: usize,
    is_standing: bool,
    options: ThreadOptions,
    /// A standing pool makes no system call under this lock.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    threads: usize,
    /// When the last job began, another thread was idle or being started. It may not be listed as idle now.
    has_spare: bool,
    /// The last one has the warmest caches, and is woken first.
    idle: Vec<Thread>,
    handles: Vec<JoinHandle<()>>,
    is_closed: bool,
}

impl ThreadPool {
    /// A pool for rare work. A thread starts with a job and ends when none is left, which releases its allocator's memory.
    /// A pinned core starts it, so it moves to the CPUs of the main thread.
    pub fn on_demand(name: &str, threads_max: usize) -> ThreadPool {
        ThreadPool(Arc::new(Shared { name: name.to_owned(), threads_max, ..Shared::default() }))
    }

    /// A pool whose threads stay. It starts `threads` now, or fails. The last idle thread starts another when it takes a job,
    /// so the owner never does. If the system refuses one, the jobs take turns on those that exist.
    /// All have the CPUs that the calling thread has now, so call it before pinning.
    pub fn standing(
        name: &str,
        threads: usize,
        threads_max: usize,
        options: ThreadOptions,
    ) -> io::Result<ThreadPool> {
        let (name, state) = (name.to_owned(), Mutex::new(State { threads, ..State::default() }));
        let pool = ThreadPool(Arc::new(Shared { name, threads_max, is_standing: true, options, state }));
        (0..threads).try_for_each(|_| pool.0.spawn_standing()).map(|()| pool)
    }

    /// Queues a job. An on-demand pool returns it if the system refuses its thread.
    pub fn submit<F: FnOnce() + Send + 'static>(&self, job: F) -> Result<(), (io::Error, F)> {
        let mut state = self.0.state();
        assert!(!state.is_closed, "pool {} has been joined", self.0.name);
        if !self.0.is_standing && state.threads < self.0.threads_max {
            match self.0.spawn() {
                Ok(_) => state.threads += 1,
                Err(error) => return Err((error, job)),
            }
        }
        state.queue.push_back(Job::Closure(Box::new(job)));
        maybe_wake_one(state);
        Ok(())
    }

    /// Queues the next `jobs` of `source` in a standing pool. It wakes at most one thread, which wakes the next.
    pub fn submit_from(&self, source: Arc<dyn JobSource>, jobs: usize) {
        assert!(self.0.is_standing, "pool {} may have no thread", self.0.name);
        let mut state = self.0.state();
        state.queue.extend(iter::repeat_n(source, jobs).map(Job::NextOf));
        maybe_wake_one(state);
    }

    /// Ends the calling thread of a standing pool after its job, unless no other thread would be there for the next.
    #[doc(hidden)]
    pub fn retire_current() {
        IS_RETIRING.set(true);
    }

    /// Closes a standing pool, and waits until its jobs and threads have ended.
    pub fn join(&mut self) {
        assert!(self.0.is_standing, "pool {} keeps no handles", self.0.name);
        self.close();
        // A thread lists the one that it starts before it ends itself.
        iter::from_fn(|| self.0.state().handles.pop()).for_each(|handle| drop(handle.join()));
    }

    fn close(&self) {
        self.0.state().is_closed = true;
        let idle = mem::take(&mut self.0.state().idle);
        idle.iter().for_each(Thread::unpark);
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn spawn(self: &Arc<Shared>) -> io::Result<JoinHandle<()>> {
        let (mut builder, shared) = (thread::Builder::new().name(self.name.clone()), self.clone());
        if let Some(bytes) = self.options.stack_bytes {
            builder = builder.stack_size(bytes);
        }
        builder.spawn(move || shared.work())
    }

    fn spawn_standing(self: &Arc<Shared>) -> io::Result<()> {
        self.spawn().map(|handle| self.state().handles.push(handle))
    }

    fn work(self: &Arc<Shared>) {
        if !self.is_standing {
            unpin();
        }
        self.options.on_start.inspect(|on_start| on_start());
        let me = thread::current();
        while let Some(job) = self.next_job(&me) {
            // The panic hook has reported it.
            let _ = catch_unwind(AssertUnwindSafe(|| match job {
                Job::Closure(job) => job(),
                Job::NextOf(source) => {
                    source.run_next();
                    self.state().idle.push(me.clone());
                    source.notify();
                }
            }));
        }
    }

    /// Waits for a job, and makes sure that another thread is there for the next one. `None` ends the thread.
    fn next_job(self: &Arc<Shared>, me: &Thread) -> Option<Job> {
        loop {
            let mut state = self.state();
            // It is still listed unless somebody has woken it.
            state.idle.retain(|thread| thread.id() != me.id());
            if IS_RETIRING.take() && (state.has_spare || !state.idle.is_empty()) {
                state.threads -= 1;
                state.handles.retain(|handle| handle.thread().id() != me.id());
                maybe_wake_one(state);
                return None;
            }
            if let Some(job) = state.queue.pop_front() {
                let grows = self.is_standing && state.idle.is_empty() && state.threads < self.threads_max;
                state.threads += usize::from(grows);
                state.has_spare = grows || !state.idle.is_empty();
                maybe_wake_one(state);
                if grows && self.spawn_standing().is_err() {
                    let mut state = self.state();
                    state.threads -= 1;
                    state.has_spare = false;
                }
                return Some(job);
            }
            if state.is_closed || !self.is_standing {
                state.threads -= 1;
                return None;
            }
            state.idle.push(me.clone());
            drop(state);
            thread::park();
        }
    }
}

fn maybe_wake_one(mut state: MutexGuard<'_, State>) {
    let thread = if state.queue.is_empty() { None } else { state.idle.pop() };
    drop(state);
    thread.inspect(Thread::unpark);
}

/// Gives this thread the CPUs of the main thread. On failure it keeps those of its parent, which may be a pinned core.
fn unpin() {
    // Linux supports 8,192 CPUs, and `cpu_set_t` only 1,024.
    let mut cpus = [0_u64; 128];
    // SAFETY: a CPU set is an array of words, and the calls access only the given size (sched_setaffinity(2)).
    unsafe {
        if libc::sched_getaffinity(libc::getpid(), size_of_val(&cpus), cpus.as_mut_ptr().cast()) == 0 {
            libc::sched_setaffinity(0, size_of_val(&cpus), cpus.as_ptr().cast());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    impl JobSource for Barrier {
        fn run_next(&self) {
            self.wait();
        }
    }

    fn both_kinds(threads_max: usize) -> [ThreadPool; 2] {
        let standing = ThreadPool::standing("pool", 1, threads_max, ThreadOptions::default()).unwrap();
        [standing, ThreadPool::on_demand("pool", threads_max)]
    }

    fn run<T: Send + 'static>(pool: &ThreadPool, job: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
        let (sender, result) = channel();
        assert!(pool.submit(move || drop(sender.send(job()))).is_ok());
        result
    }

    #[test]
    fn threads_do_not_follow_a_core_that_pins_itself() {
        let status = || std::fs::read_to_string("/proc/thread-self/status").unwrap();
        let cpus =
            move || status().lines().find(|line| line.starts_with("Cpus_allowed:")).unwrap().to_owned();
        let all = cpus();
        let core = thread::spawn(move || {
            let pools = both_kinds(2);
            // SAFETY: a CPU set of zeros is valid, and the call reads only the given size.
            unsafe {
                let mut one: libc::cpu_set_t = mem::zeroed();
                libc::CPU_SET(libc::sched_getcpu() as usize, &mut one);
                assert_eq!(libc::sched_setaffinity(0, size_of_val(&one), &one), 0);
            }
            let [confined, _] = both_kinds(1);
            assert!(run(&confined, status).recv().unwrap().contains(&cpus()));
            pools.map(|pool| run(&pool, status).recv().unwrap())
        });
        for status in core.join().unwrap() {
            assert!(status.contains("Name:\tpool\n") && status.contains(&all), "{status}");
        }
    }

    #[test]
    fn queued_jobs_survive_panic_and_drop_in_order() {
        for pool in both_kinds(1) {
            let ((release, released), (sender, order)) = (channel::<()>(), channel());
            let panicked = run(&pool, move || released.recv().unwrap());
            for (n, sender) in iter::repeat_n(sender, 3).enumerate() {
                run(&pool, move || sender.send(n));
            }
            assert_eq!(pool.0.state().threads, 1);
            drop((pool, release));
            assert!(panicked.recv().is_err() && order.iter().eq(0..3));
        }
    }

    #[test]
    fn standing_pool_grows_to_its_bound_and_joins() {
        let ([mut pool, _], barrier) = (both_kinds(3), Arc::new(Barrier::new(4)));
        pool.submit_from(barrier.clone(), 6);
        (0..2).for_each(|_| barrier.run_next());
        assert_eq!(pool.0.state().threads, 3);
        pool.join();
        assert_eq!((Arc::strong_count(&barrier), Arc::strong_count(&pool.0)), (1, 1));
    }

    #[test]
    fn retired_thread_leaves_later_jobs_to_another() {
        let [pool, _] = both_kinds(2);
        let retire = || {
            ThreadPool::retire_current();
            thread::current().id()
        };
        let mut seen = Vec::new();
        while seen.len() <= 2 {
            let id = run(&pool, retire).recv().unwrap();
            seen.extend((!seen.contains(&id)).then_some(id));
        }
        assert!(pool.0.state().threads <= 2);
    }

    #[test]
    fn retired_thread_takes_no_job_while_its_successor_starts() {
        let ([pool, _], mut seen) = (both_kinds(64), Vec::new());
        let retire = || {
            ThreadPool::retire_current();
            thread::current().id()
        };
        for ended in Vec::from_iter((0..16).map(|_| run(&pool, retire))) {
            let id = ended.recv().unwrap();
            assert!(!seen.contains(&id));
            seen.push(id);
        }
    }

    #[test]
    fn refused_thread_fails_start_or_returns_job() {
        let huge = || ThreadOptions { stack_bytes: Some(usize::MAX / 4), on_start: None };
        assert!(ThreadPool::standing("pool", 1, 1, huge()).is_err());
        let pool = ThreadPool(Arc::new(Shared { threads_max: 1, options: huge(), ..Shared::default() }));
        assert!((0..2).all(|_| pool.submit(|| ()).is_err()));
    }
}
