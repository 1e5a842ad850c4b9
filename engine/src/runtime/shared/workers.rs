//! The threads that run one core's jobs for a machine on disk.
//!
//! A worker takes one job at a time, and puts it on a shared list when it has run. Whichever worker finds the queue empty, or that list
//! old, commits the whole list and hands it back to the core. So a worker that is stuck in a call holds no job but its own. Only a few
//! workers run at once, because more would only take processors from the cores. One more stands by, and steps in for a stuck one.
//!
//! The worker that fell asleep last is woken first. So the same few do all the work, and the others need no heap and no warm caches.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use logdrive_api::stopwatch::{self, Stopwatch};
use logdrive_shard::Moment;
use logdrive_wal::thread_pool::{ThreadOptions, ThreadPool};

use super::deadly;
use super::inbox::InboxItem;
use super::node::Node;
use super::readers::{Readers, count_waits};
use crate::api::DiskSettings;
use crate::core::queries::ThreadRole;
use crate::core::{DiskJob, DiskStore, ReadHost};
use crate::ids::CoreId;
use crate::runtime::base::settings::machine_stack_bytes;
use crate::runtime::base::start_error::StartError;
use crate::runtime::executor::clock;

/// A call that has taken this long no longer counts against the concurrency.
const STUCK_AFTER: Duration = Duration::from_millis(2);
/// How long a job that has run waits for others to share its commit, and how often the worker on standby looks.
const GATHER: Duration = Duration::from_millis(1);
/// A node has no more workers than this many cores would.
const FULL_POOLS_MAX: u32 = 16;

/// The number of workers of each core. Beyond those that run at once, it keeps one to stand by, and one for a sync.
fn workers_per_core(settings: &DiskSettings, cores: u16) -> usize {
    let share = settings.threads.saturating_mul(FULL_POOLS_MAX) / u32::from(cores);
    share.max(settings.concurrency.saturating_add(2)).min(settings.threads).max(1) as usize
}

/// The workers of all cores. Dropping it waits for the calls in progress.
#[derive(Default)]
pub(crate) struct Workers {
    pools: Vec<Arc<Pool>>,
    threads: Vec<ThreadPool>,
    /// Times their work, if requests are traced.
    stopwatch: Option<Stopwatch>,
}

/// The jobs of one core.
pub(crate) struct Pool {
    pub(crate) store: DiskStore,
    state: Mutex<State>,
    /// By worker.
    wakers: Vec<Condvar>,
    /// Only a machine over rows has them.
    readers: Option<Readers>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<DiskJob>,
    uncommitted: Vec<DiskJob>,
    commit_by: Moment,
    /// By worker: when its call counts as stuck; in the past if it is idle.
    busy_until: Vec<Moment>,
    /// By worker: its totals after its latest call.
    spent_nanos: Vec<[u64; 3]>,
    /// In the order in which they fell asleep, with the one on standby.
    sleepers: Vec<usize>,
    has_standby: bool,
    /// The worker that was woken to help or to stand by, and has not run yet.
    called: Option<usize>,
    is_closed: bool,
}

impl State {
    fn has_work(&self) -> bool {
        !self.queue.is_empty() || !self.uncommitted.is_empty()
    }
}

impl Workers {
    pub(crate) fn new(stopwatch: Option<Stopwatch>) -> Workers {
        Workers { pools: Vec::new(), threads: Vec::new(), stopwatch }
    }

    /// Call it on a thread that is not pinned, because the workers and the store's own threads inherit its processors.
    pub(crate) fn add_pool(
        &mut self,
        node: &Arc<Node>,
        core: CoreId,
        store: DiskStore,
    ) -> Result<Arc<Pool>, StartError> {
        if self.pools.is_empty() {
            // A store may open at its first call. A failure is permanent, and the core reports it.
            let _ = store.sync();
        }
        let count = workers_per_core(store.settings(), node.settings.cores);
        let state = Mutex::new(State {
            busy_until: vec![Moment(0); count],
            spent_nanos: vec![[0; 3]; count],
            ..State::default()
        });
        let name = format!("store-{}-{}", node.settings.node, core.0);
        let failed = |error| StartError::Executor { core: core.0, error };
        let readers = if store.settings().declaration.is_some() { (2 * count).max(4) } else { 0 };
        store.set_read_host(ReadHost {
            cores: node.settings.cores,
            readers,
            now: clock::now,
            waits: Some(count_waits),
        });
        let woken = node.clone();
        let wake = Box::new(move || _ = woken.inbox(core).put(InboxItem::DiskJobs(Vec::new())));
        let start = || {
            Readers::start(
                (&format!("{name}-r"), readers),
                (store.clone(), node.queries.clone()),
                self.stopwatch,
                wake,
            )
        };
        let readers = (readers > 0).then(start).transpose().map_err(failed)?;
        let pool =
            Arc::new(Pool { store, state, wakers: (0..count).map(|_| Condvar::new()).collect(), readers });
        self.pools.push(pool.clone());
        let options = ThreadOptions { stack_bytes: Some(machine_stack_bytes()), on_start: None };
        let threads = ThreadPool::standing(&name, count, count, options).map_err(failed)?;
        // Each job lasts until the node stops, so it needs a thread of its own.
        for worker in 0..count {
            let (pool, node, stopwatch) = (pool.clone(), node.clone(), self.stopwatch);
            let queries = node.queries.clone();
            let deliver = move |jobs| {
                // This fails only if the core has stopped.
                let _ = node.inbox(core).put(InboxItem::DiskJobs(jobs));
            };
            let work = move || {
                stopwatch::install(stopwatch);
                deadly::watch_thread(&queries, ThreadRole::Worker);
                pool.work(worker, deliver)
            };
            threads.submit(work).map_err(|(error, _)| failed(error))?;
        }
        self.threads.push(threads);
        Ok(pool)
    }

    /// How long [`Workers::close`] may take; `None` without a machine on disk.
    pub(crate) fn close_max(&self) -> Option<Duration> {
        Some(self.pools.first()?.store.settings().close_max)
    }

    /// Ends the threads and syncs the store, so that the next start has nothing to apply again.
    pub(crate) fn close(self) {
        let Some(store) = self.pools.first().map(|pool| pool.store.clone()) else { return };
        drop(self);
        if let Err(why) = store.sync() {
            tracing::warn!(%why, "the next start will apply the latest entries again");
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        for pool in &self.pools {
            pool.lock().is_closed = true;
            pool.wakers.iter().for_each(Condvar::notify_one);
        }
        self.threads.iter_mut().for_each(ThreadPool::join);
        self.pools.iter().flat_map(|pool| &pool.readers).for_each(Readers::join);
    }
}

impl Pool {
    /// Queues the jobs, and leaves `jobs` empty.
    pub(crate) fn submit(&self, jobs: &mut Vec<DiskJob>) {
        self.readers.iter().for_each(|readers| readers.submit(jobs));
        if !jobs.is_empty() {
            let mut state = self.lock();
            DiskJob::enqueue(jobs, &mut state.queue);
            self.call(state, true);
        }
    }

    /// The time of all workers, by kind of work.
    pub(crate) fn work_nanos(&self) -> [u64; 3] {
        let state = self.lock();
        std::array::from_fn(|kind| {
            let reading = self.readers.as_ref().map_or(0, |readers| readers.spent_nanos(kind));
            state.spent_nanos.iter().map(|spent| spent[kind]).fold(reading, u64::wrapping_add)
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work(&self, worker: usize, deliver: impl Fn(Vec<DiskJob>)) {
        let concurrency = self.store.settings().concurrency.max(1) as usize;
        let mut state = self.lock();
        while !state.is_closed {
            let now = clock::now();
            state.busy_until[worker] = Moment(0);
            if !state.has_work()
                || state.busy_until.iter().filter(|until| **until > now).count() >= concurrency
            {
                state = self.rest(state, worker);
                continue;
            }
            state.busy_until[worker] = now.after(STUCK_AFTER);
            if state.uncommitted.is_empty() {
                state.commit_by = now.after(GATHER);
            }
            let job = if now < state.commit_by { state.queue.pop_front() } else { None };
            DiskJob::prefetch_to_run(state.queue.iter());
            let mut batch = if job.is_none() { std::mem::take(&mut state.uncommitted) } else { Vec::new() };
            let needs_standby = state.has_work() && !state.has_standby;
            self.call(state, needs_standby);
            let job = job.map(|mut job| {
                job.run(&self.store);
                job
            });
            if !batch.is_empty() {
                DiskJob::commit(&self.store, &mut batch);
                deliver(batch);
            }
            state = self.lock();
            state.spent_nanos[worker] = stopwatch::spent_nanos();
            state.uncommitted.extend(job);
        }
    }

    /// Unlocks, and wakes a worker if one `is_needed` and none is on its way.
    fn call(&self, mut state: MutexGuard<'_, State>, is_needed: bool) {
        if is_needed
            && state.called.is_none()
            && let Some(worker) = state.sleepers.pop()
        {
            state.called = Some(worker);
            drop(state);
            self.wakers[worker].notify_one();
        }
    }

    /// Stands by if work is waiting and no other worker does. Otherwise sleeps until called.
    fn rest<'a>(&self, mut state: MutexGuard<'a, State>, worker: usize) -> MutexGuard<'a, State> {
        state.sleepers.push(worker);
        if state.has_work() && !state.has_standby {
            state.has_standby = true;
            state = self.wakers[worker].wait_timeout(state, GATHER).unwrap_or_else(PoisonError::into_inner).0;
            state.has_standby = false;
        } else {
            state = self.wakers[worker].wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        if state.called.take_if(|called| *called == worker).is_none() {
            state.sleepers.retain(|sleeper| *sleeper != worker);
        }
        state
    }
}
