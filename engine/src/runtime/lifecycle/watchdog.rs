//! A watchdog thread that keeps the executors running while they start, stop or wait in glommio.
//!
//! glommio can park with runnable tasks. This happens when its preemption timer expires between polling the
//! rings and running the first task queue, for example because the thread was descheduled. Normally the next
//! event wakes it: I/O, another thread, or the core's timer. But if that timer has just fired, its task is
//! among the runnable ones, no timer is armed, and other wakers believe that the core is awake. During
//! startup and shutdown there are no timers at all. A node without traffic could hang forever.
//!
//! Only another thread can help. The watchdog wakes the executor. If that is not enough, it
//! interrupts the executor's system call with a signal, which needs no cooperation from our tasks.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use std::thread::{JoinHandle, Thread};
use std::time::Duration;

use crate::ids::CoreId;
use crate::runtime::executor::clock;
use crate::runtime::executor::interrupt::ExecutorThread;
use crate::runtime::shared::inbox::Inbox;
use crate::runtime::shared::node::{Node, count};

/// The shortest time between checks, in wake intervals.
const INTERVALS_PER_CHECK: u32 = 4;
/// The time between checks while no core waits in glommio. They then only count the cores that are stuck or starved.
const INTERVALS_AT_REST: u32 = 100;
/// A core overdue by this many wake intervals is woken. That is common on a busy machine, and a needless
/// wake-up only makes the core poll its channels.
const INTERVALS_LATE: u32 = 2;
/// A core overdue by this many is also interrupted. Load alone rarely causes such a delay, so system calls
/// are not interrupted needlessly.
const INTERVALS_ASLEEP: u32 = 25;

/// The watchdog thread. Dropping this ends it.
pub(crate) struct Watchdog {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Watchdog {
    pub(crate) fn start(node: Arc<Node>) -> io::Result<Watchdog> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::Builder::new().name(format!("logdrive-{}-watch", node.settings.node));
        let thread = thread.spawn(move || {
            *node.watchdog.lock().unwrap_or_else(PoisonError::into_inner) = Some(std::thread::current());
            let interval = node.settings.runtime.wake_interval;
            while !stopped.load(Ordering::Acquire) {
                std::thread::park_timeout(pause(&node, interval));
                wake_late_cores(&node, interval);
            }
        })?;
        Ok(Watchdog { stop, thread: Some(thread) })
    }
}

/// Notes whether a core's loop runs without glommio. If it does not, the watchdog stops resting.
pub(super) fn set_alone(node: &Node, core: CoreId, is_alone: bool) {
    node.executor_threads[usize::from(core.0)].set_alone(is_alone);
    if !is_alone {
        node.watchdog.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(Thread::unpark);
    }
}

/// The time until the next check, which waits for the first core's timer. So a core that was idle is roused up to ten wake intervals
/// later than a busy one.
fn pause(node: &Node, interval: Duration) -> Duration {
    if node.executor_threads.iter().all(ExecutorThread::is_alone) {
        return interval * INTERVALS_AT_REST;
    }
    let earliest = node.inboxes.iter().map(Inbox::timer_deadline).min().unwrap_or_default();
    earliest.since(clock::now()) + interval * INTERVALS_PER_CHECK
}

fn wake_late_cores(node: &Node, interval: Duration) {
    let now = clock::now();
    for (inbox, thread) in node.inboxes.iter().zip(&node.executor_threads) {
        if inbox.is_late(now, interval * INTERVALS_LATE) {
            let is_woken = thread.wake();
            let is_asleep = inbox.is_late(now, interval * INTERVALS_ASLEEP);
            if (is_asleep && thread.interrupt()) || is_woken {
                count(&node.counters.executors_roused);
            }
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // It cannot panic.
            let _ = thread.join();
        }
    }
}
