//! Sees to it that the executors turn.
//!
//! glommio's executor parks although tasks are ready if its preemption timer runs out between its look at the rings and the first of its
//! task queues, as it does when the machine puts the thread aside there. What wakes it then is the next event: I/O, another thread, the
//! timer that each core has armed. But if that timer has just gone off, its task is among those that are ready, none is armed, and
//! whoever else would wake the core believes that it is awake already. At its start, before any task of ours has run, and at its end, when all
//! timers are cancelled, there is nothing at all that would wake it. A node that nobody sends anything stood still for ever.
//!
//! Only another thread can help. It wakes the core as whoever brings something does, and interrupts the system call that the executor sleeps
//! in with a signal, which works without anything of ours being ready.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use super::clock;
use super::shared::{Node, count};

/// Looks at the cores once in so many wake intervals.
const INTERVALS_PER_CHECK: u32 = 4;
/// A core that was to be awake before so many wake intervals is roused: late it is often, when the machine is busy, and rousing one that
/// is awake costs it a look at its channels.
const INTERVALS_LATE: u32 = 2;
/// One that is so late is interrupted as well. A busy machine hardly ever makes a core that late, and no system call is interrupted without need.
const INTERVALS_ASLEEP: u32 = 25;

/// The thread; it ends when this is dropped.
pub(crate) struct Watchdog {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Watchdog {
    pub(crate) fn start(node: Arc<Node>) -> io::Result<Watchdog> {
        let (stop, stopped) = channel::<()>();
        let thread = std::thread::Builder::new().name(format!("logdrive-{}-watch", node.settings.node));
        let thread = thread.spawn(move || {
            let interval = node.settings.runtime.wake_interval;
            while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(interval * INTERVALS_PER_CHECK) {
                wake_late_cores(&node, interval);
            }
        })?;
        Ok(Watchdog { stop: Some(stop), thread: Some(thread) })
    }
}

fn wake_late_cores(node: &Node, interval: Duration) {
    let now = clock::now();
    for (inbox, thread) in node.inboxes.iter().zip(&node.executor_threads) {
        if inbox.is_late(now, interval * INTERVALS_LATE) {
            let is_woken = inbox.wake();
            let is_registration = inbox.is_late(now, interval * INTERVALS_ASLEEP);
            if (is_registration && thread.interrupt()) || is_woken {
                count(&node.counters.executors_roused);
            }
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.stop.take();
        if let Some(thread) = self.thread.take() {
            // It cannot panic.
            let _ = thread.join();
        }
    }
}
