//! The query that each thread of a node runs, and those that endanger other nodes.
//!
//! A client cannot tell whether its query has ended a node, and takes it to the next. So a node reports such a query to its peers while
//! it still can, and they refuse requests with the same scope and bytes. On a thread that is not registered, as in the simulator, queries just run.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use logdrive_api::views::hash_key;
use logdrive_shard::{GroupId, Moment, NodeId};

use super::context::lock;
use crate::api::{Busy, Error, is_system_group};

/// How often a node repeats its report.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A node that has neither repeated nor withdrawn its report for this long has probably died.
const LOST_AFTER: Duration = Duration::from_secs(1);
/// How long a report holds. It gives the node time to restart.
const REFUSED_FOR: Duration = Duration::from_secs(60);
/// The most queries of one report that count.
const REPORTED_MAX: usize = 256;

thread_local! {
    static CURRENT: OnceCell<(Arc<Queries>, Arc<QueryThread>)> = const { OnceCell::new() };
}

/// What the threads of a node share.
#[derive(Debug)]
pub struct Queries {
    now: fn() -> Moment,
    threads: Mutex<Vec<Arc<QueryThread>>>,
    /// It samples the threads.
    watcher: OnceLock<Thread>,
    wakes_watcher: AtomicBool,
    /// The time and the hashes of each peer's last report.
    reports: Mutex<BTreeMap<NodeId, (Moment, Vec<u64>)>>,
    has_reports: AtomicBool,
}

/// What else a thread does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadRole {
    /// It runs a core.
    Core,
    /// It applies entries.
    Worker,
    /// Nothing.
    Reader,
}

/// A thread that runs queries. Aligned, because it writes here for each.
#[derive(Debug)]
#[repr(align(64))]
pub struct QueryThread {
    /// Its id in the kernel.
    pub id: i32,
    /// What else it does.
    pub role: ThreadRole,
    /// Its query is ending the process.
    pub is_dying: AtomicBool,
    /// Its priority was lowered, which cannot be undone.
    pub is_demoted: AtomicBool,
    /// Odd during a query.
    sequence: AtomicU64,
    hash: AtomicU64,
}

impl Queries {
    /// Those of a node with this clock.
    pub fn new(now: fn() -> Moment) -> Queries {
        let (threads, watcher, wakes_watcher, reports, has_reports) = Default::default();
        Queries { now, threads, watcher, wakes_watcher, reports, has_reports }
    }

    /// Registers the calling thread, for the rest of its life.
    pub fn register(self: &Arc<Queries>, id: i32, role: ThreadRole) -> Arc<QueryThread> {
        let (is_dying, is_demoted, sequence, hash) = Default::default();
        let thread = Arc::new(QueryThread { id, role, is_dying, is_demoted, sequence, hash });
        let mut threads = lock(&self.threads);
        threads.retain(|other| Arc::strong_count(other) > 1);
        threads.push(thread.clone());
        CURRENT.with(|current| current.get_or_init(|| (self.clone(), thread)).1.clone())
    }

    /// Has the next query unpark the calling thread, which is always the same.
    pub fn wake_at_next_query(&self) {
        self.watcher.get_or_init(std::thread::current);
        self.wakes_watcher.store(true, Release);
    }

    /// The threads that are in a query, each with [that query](QueryThread::query).
    pub fn running(&self) -> Vec<(Arc<QueryThread>, (u64, u64))> {
        lock(&self.threads).iter().filter_map(|it| it.query().map(|query| (it.clone(), query))).collect()
    }

    /// Replaces the hashes that a peer has reported. Returns whether it had none before, and has now.
    pub fn on_report(&self, peer: NodeId, hashes: impl Iterator<Item = u64>) -> bool {
        let (mut reports, hashes) = (lock(&self.reports), Vec::from_iter(hashes.take(REPORTED_MAX)));
        self.has_reports.store(true, Relaxed);
        let has_any = !hashes.is_empty();
        reports.insert(peer, ((self.now)(), hashes)).is_none_or(|old| old.1.is_empty()) && has_any
    }

    #[cold]
    fn check(&self, now: Moment, hash: u64) -> Result<(), Error> {
        let mut reports = lock(&self.reports);
        reports.retain(|_, (at, hashes)| !hashes.is_empty() && now.since(*at) < REFUSED_FOR);
        self.has_reports.store(!reports.is_empty(), Relaxed);
        match reports.values().find(|(_, hashes)| hashes.contains(&hash)) {
            None => Ok(()),
            Some((at, _)) if now.since(*at) >= LOST_AFTER => Err(Error::QueryFailed),
            Some(_) => Err(Error::Busy { why: Busy::GroupReads, retry_after: REPORT_INTERVAL }),
        }
    }
}

impl QueryThread {
    /// The number and the hash of the query that it runs. Async-signal-safe.
    pub fn query(&self) -> Option<(u64, u64)> {
        let sequence = self.sequence.load(Acquire);
        (sequence % 2 == 1).then(|| (sequence, self.hash.load(Relaxed)))
    }

    fn advance(&self) {
        self.sequence.store(self.sequence.load(Relaxed) + 1, Release);
    }
}

/// The groups in which the same bytes are the same query.
#[derive(Clone, Copy)]
pub(crate) struct Scope(u64);

impl Scope {
    /// Splits and merges take a query to another group, so the groups of a machine that has them share one.
    #[inline]
    pub(crate) fn of(group: GroupId, supports_splits: bool) -> Scope {
        Scope(if supports_splits && !is_system_group(group) { 0 } else { group.0 })
    }
}

/// Runs a query, unless a peer has reported it. `work` must contain its panics.
#[inline]
pub(crate) fn run<R>(scope: Scope, request: &[u8], work: impl FnOnce() -> R) -> Result<R, Error> {
    CURRENT.with(|current| {
        let current = current.get();
        if let Some((queries, thread)) = current {
            let hash = hash_key(scope.0, request);
            if queries.has_reports.load(Relaxed) {
                queries.check((queries.now)(), hash)?;
            }
            thread.hash.store(hash, Relaxed);
            thread.advance();
            if queries.wakes_watcher.load(Relaxed) && queries.wakes_watcher.swap(false, Acquire) {
                queries.watcher.get().into_iter().for_each(Thread::unpark);
            }
        }
        let result = work();
        current.iter().for_each(|(_, thread)| thread.advance());
        Ok(result)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_query_waits_and_then_fails_until_its_report_ends() {
        let queries = Queries::new(|| Moment(0));
        let check = |age, hash| queries.check(Moment(0).after(age), hash);
        queries.on_report(NodeId(2), [7, 8].into_iter());
        assert!(matches!(check(REPORT_INTERVAL, 8), Err(Error::Busy { .. })));
        queries.on_report(NodeId(2), [7].into_iter());
        assert_eq!([7, 8].map(|hash| check(LOST_AFTER, hash)), [Err(Error::QueryFailed), Ok(())]);
        assert!(check(REFUSED_FOR, 7).is_ok() && !queries.has_reports.load(Relaxed));
    }
}
