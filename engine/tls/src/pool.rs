//! Helper threads for computations that would stall a core.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use futures_channel::oneshot;
use logdrive_threads::{JobSource, ThreadOptions, ThreadPool};
use rustix::process::nice;

/// Helpers get a quarter of a CPU that they share with a busy core: heartbeats go first, and logins still progress.
const NICENESS: i32 = 5;

type Job = Box<dyn FnOnce() + Send>;

/// A fixed number of low-priority threads behind a bounded queue. They end when the pool is dropped.
pub struct Pool {
    shared: Arc<Shared>,
    threads: ThreadPool,
    jobs_max: usize,
}

#[derive(Default)]
struct Shared(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    /// No lane is empty.
    lanes: BTreeMap<u32, VecDeque<Job>>,
    next_lane: u32,
    len: usize,
}

/// The queue of a [`Pool`] is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many handshakes or logins are waiting")]
pub struct Overloaded;

impl Pool {
    /// Starts the threads. They inherit the caller's CPU affinity, so do not call this on a pinned core.
    pub fn new(name: &str, threads: usize, jobs_max: usize) -> io::Result<Pool> {
        // On Linux this affects only the calling thread. If it fails, the helper runs at normal priority.
        let options = ThreadOptions { on_start: Some(|| _ = nice(NICENESS)), stack_bytes: None };
        let threads = ThreadPool::standing(name, threads, threads, options)?;
        Ok(Pool { shared: Arc::default(), threads, jobs_max })
    }

    /// Runs `job` on a helper thread. It is skipped if the future is dropped before its turn.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Overloaded> {
        self.run_in_lane(0, job).await
    }

    /// As [`Pool::run`]. Lanes take turns, so a long one does not hold up the others.
    pub async fn run_in_lane<T: Send + 'static>(
        &self,
        lane: u32,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Overloaded> {
        let (sender, result) = oneshot::channel();
        let job = move || {
            if !sender.is_canceled() {
                let _ = sender.send(job());
            }
        };
        self.shared.lock().push(lane, Box::new(job), self.jobs_max)?;
        self.threads.submit_from(self.shared.clone(), 1);
        result.await.map_err(|_| Overloaded)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // The futures borrow the pool, so nobody waits for these jobs.
        *self.shared.lock() = Queue::default();
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl JobSource for Shared {
    fn run_next(&self) {
        let Some(job) = self.lock().pop() else { return };
        job();
    }
}

impl Queue {
    fn push(&mut self, lane: u32, job: Job, len_max: usize) -> Result<(), Overloaded> {
        if self.len >= len_max {
            return Err(Overloaded);
        }
        self.len += 1;
        self.lanes.entry(lane).or_default().push_back(job);
        Ok(())
    }

    fn pop(&mut self) -> Option<Job> {
        let lane = *self.lanes.range(self.next_lane..).next().or(self.lanes.first_key_value())?.0;
        let jobs = self.lanes.get_mut(&lane)?;
        let job = jobs.pop_front();
        if jobs.is_empty() {
            self.lanes.remove(&lane);
        }
        (self.next_lane, self.len) = (lane.wrapping_add(1), self.len - 1);
        job
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn lanes_take_turns() {
        let (mut queue, (sender, order)) = (Queue::default(), channel());
        for (lane, name) in [(1, 'a'), (1, 'b'), (1, 'c'), (5, 'x'), (5, 'y')] {
            let sender = sender.clone();
            queue.push(lane, Box::new(move || sender.send(name).unwrap()), 5).unwrap();
        }
        std::iter::from_fn(|| queue.pop()).for_each(|job| job());
        assert_eq!(order.try_iter().collect::<String>(), "axbyc");
    }

    #[test]
    fn the_queue_is_bounded_and_abandoned_jobs_are_skipped() {
        let pool = Pool::new("helper", 1, 1).unwrap();
        let ((started, has_started), (release, released), (ran, has_run)) = (channel(), channel(), channel());
        let mut first = Box::pin(pool.run(move || {
            started.send(()).unwrap();
            released.recv().unwrap()
        }));
        assert!(block_on(poll_once(&mut first)).is_none());
        has_started.recv().unwrap();
        assert!(block_on(poll_once(pool.run(move || ran.send(())))).is_none());
        assert_eq!(block_on(pool.run(|| ())), Err(Overloaded));
        release.send(7).unwrap();
        assert_eq!(block_on(first), Ok(7));
        assert!(has_run.recv().is_err());
    }
}
