//! The threads that do the long work of a state machine in memory, so that its core can go on.
//!
//! A task works on a copy, so only the time at which it ends depends on the threads. The simulator has none, and chooses that time.

use std::collections::{BTreeSet, VecDeque};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::Duration;

use logdrive_shard::{LogIndex, Moment};
use logdrive_wal::thread_pool::ThreadPool;

use crate::api::Task;
use crate::ids::PortId;
use crate::panics::contained;

/// The most tasks that run at once for one core. The others wait in line; a group has at most one entry and one read there.
const THREADS_MAX: usize = 4;

/// A task takes many times as long, so the threads need no way to wake the core.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A read's reply, or the message of a panic.
type Outcome = Result<Vec<u8>, String>;

/// A read that a task answers.
pub(crate) struct LongRead {
    pub(crate) from: (PortId, u64),
    pub(crate) request_bytes: usize,
    /// The state that it sees.
    pub(crate) applied: LogIndex,
    /// Of a bounded read.
    pub(crate) age: Option<Duration>,
}

/// A group's slot, and the read that the task answers. Without one, it prepares the group's next entry.
type Purpose = (u32, Option<LongRead>);

/// Given the number of waiting tasks, picks the one that ends now, if any.
type Chooser = Box<dyn FnMut(usize) -> Option<usize>>;

#[derive(Default)]
pub(crate) struct Helpers {
    /// Takes the place of the threads in a simulation.
    pub(crate) chooser: Option<Chooser>,
    threads: Option<ThreadPool>,
    waiting: VecDeque<(Purpose, Task)>,
    running: Vec<(Purpose, Receiver<Outcome>)>,
    /// The slot of each task, and whether it is a read.
    busy: BTreeSet<(u32, bool)>,
    next_poll: Option<Moment>,
}

impl Helpers {
    #[inline]
    pub(crate) fn has_entry(&self, slot: u32) -> bool {
        !self.busy.is_empty() && self.busy.contains(&(slot, false))
    }

    #[inline]
    pub(crate) fn has_read(&self, slot: u32) -> bool {
        !self.busy.is_empty() && self.busy.contains(&(slot, true))
    }

    #[inline]
    pub(super) fn next_poll(&self) -> Moment {
        self.next_poll.unwrap_or(Moment::NEVER)
    }

    pub(crate) fn add(&mut self, now: Moment, slot: u32, read: Option<LongRead>, task: Task) {
        assert!(self.busy.insert((slot, read.is_some())), "slot {slot} already has such a task");
        self.waiting.push_back(((slot, read), task));
        self.start_waiting(now);
    }

    /// Takes a task that has ended.
    #[inline]
    pub(crate) fn poll(&mut self, now: Moment) -> Option<(Purpose, Outcome)> {
        self.next_poll?;
        if let Some(choose) = &mut self.chooser
            && let Some((purpose, task)) = choose(self.waiting.len()).and_then(|at| self.waiting.remove(at))
        {
            self.running.push((purpose, start(None, task)));
        }
        let ended = self.running.iter().enumerate().find_map(|(at, (_, outcome))| match outcome.try_recv() {
            Ok(outcome) => Some((at, outcome)),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some((at, Err("the helper thread has died".to_owned()))),
        });
        let ended = ended.map(|(at, outcome)| (self.running.swap_remove(at).0, outcome));
        if let Some(((slot, read), _)) = &ended {
            self.busy.remove(&(*slot, read.is_some()));
        }
        self.start_waiting(now);
        ended
    }

    fn start_waiting(&mut self, now: Moment) {
        while self.running.len() < THREADS_MAX
            && self.chooser.is_none()
            && let Some((purpose, task)) = self.waiting.pop_front()
        {
            let threads =
                self.threads.get_or_insert_with(|| ThreadPool::on_demand("logdrive-helper", THREADS_MAX));
            self.running.push((purpose, start(Some(threads), task)));
        }
        self.next_poll = (!self.busy.is_empty()).then(|| now.after(POLL_INTERVAL));
    }
}

impl Drop for Helpers {
    /// An entry's task holds the crash marker. If the process ended first, the next start would take that for a crash.
    fn drop(&mut self) {
        let entries = self.running.iter().filter(|((_, read), _)| read.is_none());
        entries.for_each(|(_, outcome)| drop(outcome.recv()));
    }
}

/// Runs a task on another thread, or here if there is none.
fn start(threads: Option<&ThreadPool>, task: Task) -> Receiver<Outcome> {
    let (sender, outcome) = channel();
    let work = move || {
        let mut reply = Vec::new();
        // The core may have stopped.
        let _ = sender.send(contained(|| task(&mut reply)).map(|()| reply));
    };
    let Some(threads) = threads else {
        work();
        return outcome;
    };
    if let Err((error, work)) = threads.submit(work) {
        tracing::warn!(%error, "cannot start a thread for a long command, so it holds up its core; raise the limit on threads");
        work();
    }
    outcome
}
