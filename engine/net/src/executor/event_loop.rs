//! The loop that runs tasks, and waits for sockets, timers and other threads.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use logdrive_shard::Moment;

use super::clock;
use super::notify::yield_once;
use super::poller::Poller;
use super::tasks::Tasks;
use super::timers::Timers;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Executor>>> = const { RefCell::new(None) };
}

/// The executor of this thread, which must be a core's.
pub fn current() -> Rc<Executor> {
    CURRENT.with_borrow(Clone::clone).expect("only a core's tasks call this")
}

/// Sleeps on this thread's executor.
pub async fn sleep(duration: Duration) {
    current().sleep(duration).await;
}

/// Lets the other tasks run once, including those whose input the loop has not seen yet.
pub(crate) async fn yield_to_input() {
    CURRENT.with_borrow(|current| current.iter().for_each(|executor| executor.is_poll_due.set(true)));
    yield_once().await;
}

pub struct Executor {
    pub tasks: Tasks,
    pub timers: Timers,
    pub poller: Poller,
    /// While tasks stay ready, the first pass to end after this time is followed by a poll for I/O.
    poll_interval: Duration,
    /// A task has asked for that poll early.
    is_poll_due: Cell<bool>,
    /// How long to poll before sleeping.
    spin: Duration,
    /// The number of live `GlommioUse`s, which only a core has.
    pub glommio_uses: Cell<u32>,
    /// They count only once glommio is seen to have work.
    pub doubts_uses: Cell<bool>,
}

impl Executor {
    pub fn new(poll_interval: Duration, spin: Duration) -> io::Result<Rc<Executor>> {
        let tasks = Tasks::new()?;
        let poller = Poller::new(tasks.wake_fd())?;
        let (timers, is_poll_due, glommio_uses, doubts_uses) = Default::default();
        Ok(Rc::new(Executor {
            tasks,
            timers,
            poller,
            poll_interval,
            is_poll_due,
            spin,
            glommio_uses,
            doubts_uses,
        }))
    }

    /// Makes this the thread's executor. Once `main` ends, it drops the other tasks.
    pub fn enter(self: &Rc<Self>, main: impl Future<Output = ()> + 'static) {
        CURRENT.set(Some(self.clone()));
        let executor = self.clone();
        self.spawn(async move {
            main.await;
            executor.cancel_others();
        });
    }

    pub fn leave(&self) {
        CURRENT.set(None);
    }

    /// Runs tasks until `main` ends, on a thread without glommio.
    pub fn block_on(self: Rc<Self>, main: impl Future<Output = ()> + 'static) {
        self.enter(main);
        self.run_alone(Moment::NEVER);
        self.leave();
    }

    /// Schedules a task. It never runs immediately, so callers may hold borrows. Does nothing after [`Executor::cancel_others`].
    pub fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        self.tasks.spawn(Box::pin(future));
    }

    /// Drops every task but the caller's.
    pub fn cancel_others(&self) {
        // glommio may have tasks to drop.
        self.doubts_uses.set(false);
        self.tasks.cancel_others();
    }

    pub async fn sleep(&self, duration: Duration) {
        // The caller may be a task of glommio, and the loop has to set its alarm.
        self.tasks.wake_host();
        self.timers.sleep_until(clock::now().after(duration)).await;
    }

    /// For the watchdog: wakes the loop from any thread, even if glommio has parked after an earlier wake-up.
    pub fn rouser(&self) -> Waker {
        self.tasks.rouser()
    }

    pub fn needs_glommio(&self) -> bool {
        self.glommio_uses.get() > 0 && !self.doubts_uses.get()
    }

    /// The loop while nothing needs glommio. If something may, it returns at `visit_at`.
    pub fn run_alone(&self, visit_at: Moment) {
        let mut poll_at = Moment(0);
        loop {
            self.tasks.run_ready(|| false);
            if self.tasks.is_finished() || self.needs_glommio() {
                return;
            }
            let until = if self.glommio_uses.get() > 0 { visit_at } else { Moment::NEVER };
            let now = if !self.tasks.has_ready() {
                self.wait(until)
            } else if self.is_poll_due.take() || clock::now() >= poll_at {
                self.poll(false)
            } else {
                continue;
            };
            if now >= until {
                return;
            }
            poll_at = now.after(self.poll_interval);
        }
    }

    /// Waits for events, at most until `limit`, and returns the time.
    fn wait(&self, limit: Moment) -> Moment {
        if !self.spin.is_zero() {
            let until = clock::now().after(self.spin);
            while self.poll(false) < until && !self.tasks.has_ready() {}
            if self.tasks.has_ready() {
                return clock::now();
            }
        }
        self.poller.set_alarm(self.timers.earliest().min(limit));
        self.poll(self.tasks.prepare_to_block())
    }

    /// Queues the tasks that I/O, other threads or timers have woken, and returns the time.
    pub fn poll(&self, block: bool) -> Moment {
        self.poller.collect(block);
        self.tasks.take_remote();
        self.tasks.locally(|| {
            self.poller.dispatch();
            let now = clock::now();
            self.poller.expire_alarm(now);
            self.timers.expire(now);
            now
        })
    }
}
