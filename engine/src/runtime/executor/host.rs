//! Runs the loop as a task of glommio. While something needs glommio, the loop yields after each pass, and lets glommio wait for
//! the epoll descriptor. While something only may need it, the loop runs alone, and visits glommio now and then to find out.

use std::future::poll_fn;
use std::os::fd::{FromRawFd, IntoRawFd};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_lite::{AsyncReadExt, FutureExt};
use logdrive_net::executor::{Executor, HAS_WOKEN, clock};

/// How often to look for events while the process has no file descriptor left to wait with.
const FALLBACK_PAUSE: Duration = Duration::from_millis(1);
/// glommio can park with runnable tasks, so it gets a timer too, this long after the loop's own.
const BACKSTOP_DELAY: Duration = Duration::from_millis(5);
/// The same if the loop has no timer.
const BACKSTOP_MAX: Duration = Duration::from_secs(1);
/// The pauses between visits to glommio double from the first to the longest. Its first use on a core waits for one or two of them.
const VISIT_PAUSE_FIRST: Duration = Duration::from_millis(1);
const VISIT_PAUSE_MAX: Duration = Duration::from_millis(200);

/// Keeps glommio's I/O, timers and tasks running for as long as it lives.
pub(crate) struct GlommioUse(Rc<Executor>);

impl GlommioUse {
    pub(crate) fn new(executor: Rc<Executor>) -> GlommioUse {
        executor.glommio_uses.update(|uses| uses + 1);
        GlommioUse(executor)
    }
}

impl Drop for GlommioUse {
    fn drop(&mut self) {
        self.0.glommio_uses.update(|uses| uses - 1);
    }
}

/// A core's way to run the loop.
pub(crate) trait InGlommio {
    /// Has the loop run alone despite its [`GlommioUse`]s, until a visit finds that glommio has work. Most programs never use glommio,
    /// and do not say so. One that does use it waits in glommio from then on.
    fn doubt_glommio_uses(&self);

    /// Runs tasks until `main` ends, then drops the others. Await this on a glommio executor, unless there will be no [`GlommioUse`].
    ///
    /// `set_alone` learns when the loop begins to run without glommio, and when it is about to return to it.
    async fn run(self: Rc<Self>, main: impl Future<Output = ()> + 'static, set_alone: impl Fn(bool));
}

impl InGlommio for Executor {
    fn doubt_glommio_uses(&self) {
        self.doubts_uses.set(true);
    }

    async fn run(self: Rc<Self>, main: impl Future<Output = ()> + 'static, set_alone: impl Fn(bool)) {
        self.enter(main);
        let mut pause = VISIT_PAUSE_FIRST;
        while !self.tasks.is_finished() {
            if self.needs_glommio() {
                run_in_glommio(&self).await;
                continue;
            }
            set_alone(true);
            self.run_alone(clock::now().after(pause));
            set_alone(false);
            if self.doubts_uses.get() && self.glommio_uses.get() > 0 {
                self.doubts_uses.set(!visit_glommio(&self).await);
                pause = (2 * pause).min(VISIT_PAUSE_MAX);
            }
        }
        self.leave();
    }
}

/// Lets glommio look at its rings and timers once, and run its tasks. Returns whether it ran one, or woke one of the loop's.
async fn visit_glommio(executor: &Executor) -> bool {
    let mut visit = pin!(pass_through_glommio().or(async {
        loop {
            glommio::timer::sleep(BACKSTOP_DELAY).await;
        }
    }));
    let mut own_runs = 0;
    HAS_WOKEN.set(false);
    poll_fn(|context| {
        // The watchdog needs a waker.
        executor.tasks.set_host(Some(context.waker().clone()));
        let polled = visit.as_mut().poll(context);
        own_runs += u64::from(polled.is_pending());
        polled
    })
    .await;
    executor.tasks.set_host(None);
    executor.tasks.take_remote();
    // Reading resets the count. If a service has read it, it is too low, and that service uses glommio too.
    HAS_WOKEN.get() || glommio::executor().executor_stats().tasks_executed() != own_runs
}

async fn pass_through_glommio() {
    // Only a task that waits makes glommio poll its rings. A timer that has expired by then does not make it park.
    let (mut nap, mut has_waited) = (Duration::from_micros(1), false);
    while !has_waited {
        let mut timer = glommio::timer::Timer::new(nap);
        poll_fn(|context| {
            let polled = timer.poll(context);
            has_waited |= polled.is_pending();
            polled
        })
        .await;
        nap *= 2;
    }
    // glommio counts tasks when it leaves their queue: first those before this one, then those behind it.
    for _ in 0..2 {
        glommio::executor().yield_task_queue_now().await;
    }
}

/// Runs the loop until it is finished, or nothing needs glommio any more.
async fn run_in_glommio(executor: &Executor) {
    let tasks = &executor.tasks;
    tasks.set_host(Some(poll_fn(|context| Poll::Ready(context.waker().clone())).await));
    let mut events = pin!(poll_events(executor));
    poll_fn(|context| {
        let _ = events.as_mut().poll(context);
        tasks.take_remote();
        tasks.run_ready(|| glommio::executor().need_preempt());
        if tasks.is_finished() || !executor.needs_glommio() {
            return Poll::Ready(());
        }
        if tasks.has_ready() {
            context.waker().wake_by_ref();
        }
        executor.poller.set_alarm(executor.timers.earliest());
        Poll::Pending
    })
    .await;
    tasks.set_host(None);
}

/// Never ends.
async fn poll_events(executor: &Executor) {
    loop {
        let until_alarm = executor.timers.earliest().since(clock::now()).min(BACKSTOP_MAX);
        readable(executor).or(glommio::timer::sleep(until_alarm + BACKSTOP_DELAY)).await;
        executor.poll(false);
    }
}

/// Waits until there are events. glommio cannot wait for an arbitrary descriptor, but a new stream waits until its descriptor is
/// readable before it first reads. That read then fails, because this is no socket.
pub(super) async fn readable(executor: &Executor) {
    let Ok(duplicate) = executor.poller.fd().try_clone_to_owned() else {
        return glommio::timer::sleep(FALLBACK_PAUSE).await;
    };
    // SAFETY: the duplicate is owned here and given away; nothing else closes it.
    let mut stream = unsafe { glommio::net::TcpStream::from_raw_fd(duplicate.into_raw_fd()) };
    let _ = stream.read(&mut [0]).await;
}
