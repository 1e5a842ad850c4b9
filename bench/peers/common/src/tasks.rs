//! The clients of a program that embeds a library: tokio tasks that await one call after another, as in `logdrive-bench run --client any`.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tokio::runtime::Handle;

use crate::clients::Clients;
use crate::load::{Load, NODES, Window};
use crate::outcome::{Outcome, exit_on_error};
use crate::state::place;

const DRAIN_MAX: Duration = Duration::from_secs(120);

static THREADS: AtomicUsize = AtomicUsize::new(0);
thread_local! {
    static THREAD: usize = THREADS.fetch_add(1, Ordering::Relaxed);
}

/// One node's interface for its clients.
pub trait Caller: Send + Sync + 'static {
    /// Returns once the group's leader, wherever it is, has applied the command.
    fn write(&self, group: usize, command: Bytes) -> impl Future<Output = Result<()>> + Send;
}

struct Shared {
    groups: usize,
    key_count: usize,
    /// One for each thread, so that they do not wait for each other.
    tallies: Vec<Mutex<Clients>>,
}

/// Spreads the clients evenly over the nodes, and runs each on its node's runtime. Returns the outcome and the CPU time.
pub fn run_tasks(
    load: &Load,
    key_count: u64,
    nodes: Vec<(Handle, impl Caller)>,
) -> Result<(Outcome, Duration)> {
    let (window, threads) = (Window::open(load), std::thread::available_parallelism()?.get().max(NODES));
    let tallies = (0..threads).map(|thread| Mutex::new(Clients::new(load, thread, window))).collect();
    let shared = Arc::new(Shared { groups: load.groups, key_count: key_count as usize, tallies });
    let nodes: Vec<_> = nodes.into_iter().map(|(runtime, caller)| (runtime, Arc::new(caller))).collect();
    let spawn =
        |(runtime, caller): &(Handle, Arc<_>)| runtime.spawn(Arc::clone(&shared).client(Arc::clone(caller)));
    let tasks: Vec<_> = nodes.iter().cycle().take(load.clients).map(spawn).collect();
    let (cpu, mut outcome) = (window.watch(), Outcome::default());
    while !tasks.iter().all(|task| task.is_finished()) {
        ensure!(window.end.elapsed() < DRAIN_MAX, "writes got no answer");
        std::thread::sleep(Duration::from_millis(10));
    }
    shared.tallies.iter().for_each(|tally| outcome.add(&lock(tally)));
    Ok((outcome, cpu))
}

fn lock(tally: &Mutex<Clients>) -> MutexGuard<'_, Clients> {
    tally.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    async fn client(self: Arc<Shared>, caller: Arc<impl Caller>) {
        let (mut sent, mut next) = (Instant::now(), self.next(None));
        while let Some((group, command)) = next {
            let written = caller.write(group, command).await;
            exit_on_error(written.with_context(|| format!("a write to group {group} failed")));
            let now = Instant::now();
            (next, sent) = (self.next(Some((sent, now))), now);
        }
    }

    /// Records when the last write was sent and answered. Returns a write to a uniformly random key, unless the time is over.
    fn next(&self, last: Option<(Instant, Instant)>) -> Option<(usize, Bytes)> {
        let mut clients = lock(&self.tallies[THREAD.with(|thread| thread % self.tallies.len())]);
        last.is_none_or(|(sent, now)| clients.on_answer(sent, now)).then(|| {
            let (group, key) = place(clients.below(self.key_count), self.groups);
            (group, [&key, clients.value()].concat().into())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::state::KEY_BYTES;

    type Calls = Arc<Mutex<Vec<(usize, usize, Bytes)>>>;

    struct Recorder(usize, Calls);

    impl Caller for Recorder {
        async fn write(&self, group: usize, command: Bytes) -> Result<()> {
            self.1.lock().unwrap().push((self.0, group, command));
            Ok(())
        }
    }

    #[test]
    fn every_node_writes_to_every_group() {
        // Without time, each client sends one write.
        let (warmup, seconds) = (Duration::ZERO, Duration::ZERO);
        let load = Load { dir: "unused".into(), groups: 4, clients: 900, value: 8, warmup, seconds };
        let (runtime, calls) = (tokio::runtime::Runtime::new().unwrap(), Calls::default());
        let nodes = (0..NODES).map(|node| (runtime.handle().clone(), Recorder(node, Arc::clone(&calls))));
        let (outcome, _) = run_tasks(&load, 10, nodes.collect()).unwrap();
        let calls = calls.lock().unwrap();
        let routes = BTreeSet::from_iter(calls.iter().map(|call| (call.0, call.1)));
        let keys = BTreeSet::from_iter(calls.iter().map(|call| (call.1, &call.2[..KEY_BYTES])));
        assert_eq!((outcome.acknowledged(), calls.len(), routes.len(), keys.len()), (900, 900, 12, 10));
    }
}
