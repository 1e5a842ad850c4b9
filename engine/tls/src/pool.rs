//! Helper threads for computations that would stall a core.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};

use futures_channel::oneshot;
use rustix::process::nice;

/// Helpers get a quarter of a CPU that they share with a busy core: heartbeats go first, and logins still progress.
const NICENESS: i32 = 5;

type Job = Box<dyn FnOnce() + Send>;

/// A fixed number of low-priority threads behind a bounded queue. They end when the pool is dropped.
#[derive(Debug)]
pub struct Pool {
    queue: SyncSender<Job>,
}

/// The queue of a [`Pool`] is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many handshakes or logins are waiting")]
pub struct Overloaded;

impl Pool {
    /// Starts the threads. They inherit the caller's CPU affinity, so do not call this on a pinned core.
    pub fn new(name: &str, threads: usize, jobs_max: usize) -> io::Result<Pool> {
        let (queue, jobs) = sync_channel(jobs_max);
        let jobs = Arc::new(Mutex::new(jobs));
        for _ in 0..threads {
            let jobs = jobs.clone();
            std::thread::Builder::new().name(name.to_owned()).spawn(move || work(&jobs))?;
        }
        Ok(Pool { queue })
    }

    /// Runs `job` on a helper thread. It is skipped if the future is dropped before its turn.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Overloaded> {
        let (sender, result) = oneshot::channel();
        let job = move || {
            if !sender.is_canceled() {
                let _ = sender.send(job());
            }
        };
        self.queue.try_send(Box::new(job)).map_err(|_| Overloaded)?;
        result.await.map_err(|_| Overloaded)
    }
}

fn work(jobs: &Mutex<Receiver<Job>>) {
    // On Linux this affects only the calling thread. If it fails, the helper runs at normal priority.
    let _ = nice(NICENESS);
    while let Some(job) = jobs.lock().ok().and_then(|jobs| jobs.recv().ok()) {
        job();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use futures_lite::future::{block_on, poll_once};

    use super::*;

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
