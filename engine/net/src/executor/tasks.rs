//! One core's futures, their run queue, and wakers that any thread may use.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Wake, Waker};

use rustix::event::{EventfdFlags, eventfd};

thread_local! {
    /// The address of the [`Remote`] whose loop is running on this thread, or 0.
    static RUNNING: Cell<usize> = const { Cell::new(0) };
    /// The slots of that loop's ready tasks. A thread has one loop at a time.
    static READY: RefCell<VecDeque<usize>> = const { RefCell::new(VecDeque::new()) };
    /// This thread has woken a task from outside that task's loop.
    pub static HAS_WOKEN: Cell<bool> = const { Cell::new(false) };
}

pub struct Tasks {
    /// A running task is taken out of its slot.
    slots: RefCell<Vec<Option<Task>>>,
    free: RefCell<Vec<usize>>,
    is_closed: Cell<bool>,
    remote: Arc<Remote>,
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    header: Arc<Header>,
    waker: Waker,
}

/// What a waker points to.
struct Header {
    slot: usize,
    /// Stays set once the task has ended. A task that was woken just before its end gives the slot's next task one spurious poll.
    is_queued: AtomicBool,
    remote: Arc<Remote>,
}

/// Takes the wake-ups from outside the loop: from other threads, and from glommio.
struct Remote {
    state: Mutex<RemoteState>,
    /// Watched edge-triggered, so it is never read.
    event: OwnedFd,
}

#[derive(Default)]
struct RemoteState {
    woken: Vec<usize>,
    /// The loop is in `epoll_wait` or about to enter it, and nobody has written the eventfd yet.
    is_blocked: bool,
    /// The loop's own waker, while it waits in glommio. Only the core's thread clones and drops it.
    host: Option<Waker>,
    /// It was woken since the last pass. glommio queues every wake-up from another thread, and panics at 32,767 for one task.
    is_host_woken: bool,
}

impl Tasks {
    pub(super) fn new() -> io::Result<Tasks> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let remote = Arc::new(Remote { state: Mutex::default(), event });
        let (slots, free, is_closed) = Default::default();
        Ok(Tasks { slots, free, is_closed, remote })
    }

    /// Signalled by the first wake-up after [`Tasks::prepare_to_block`].
    pub(super) fn wake_fd(&self) -> BorrowedFd<'_> {
        self.remote.event.as_fd()
    }

    pub(super) fn spawn(&self, future: Pin<Box<dyn Future<Output = ()>>>) {
        if self.is_closed.get() {
            return;
        }
        let mut slots = self.slots.borrow_mut();
        let slot = self.free.borrow_mut().pop().unwrap_or_else(|| {
            slots.push(None);
            slots.len() - 1
        });
        let header = Arc::new(Header { slot, is_queued: false.into(), remote: self.remote.clone() });
        let waker = Waker::from(header.clone());
        waker.wake_by_ref();
        slots[slot] = Some(Task { future, header, waker });
    }

    /// Polls each task that is ready now, until `must_yield`. Those that are woken meanwhile wait for the next call.
    pub fn run_ready(&self, must_yield: impl Fn() -> bool) {
        self.locally(|| {
            for _ in 0..READY.with_borrow(VecDeque::len) {
                READY.with_borrow_mut(VecDeque::pop_front).into_iter().for_each(|slot| self.run(slot));
                if must_yield() {
                    break;
                }
            }
        });
    }

    fn run(&self, slot: usize) {
        let Some(mut task) = self.slots.borrow_mut().get_mut(slot).and_then(Option::take) else { return };
        // A swap, so that the poll sees the writes of a thread that found the task queued.
        task.header.is_queued.swap(false, Ordering::AcqRel);
        if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_pending() {
            self.slots.borrow_mut()[slot] = Some(task);
        } else {
            self.end(task);
        }
    }

    /// Dropping a future may spawn or wake tasks, so nothing is borrowed meanwhile.
    fn end(&self, task: Task) {
        task.header.is_queued.store(true, Ordering::Release);
        self.free.borrow_mut().push(task.header.slot);
    }

    /// Runs `call` as part of the loop: its wake-ups go straight to the run queue.
    pub(super) fn locally<T>(&self, call: impl FnOnce() -> T) -> T {
        let outer = RUNNING.replace(Arc::as_ptr(&self.remote).addr());
        let result = call();
        RUNNING.set(outer);
        result
    }

    pub fn has_ready(&self) -> bool {
        !READY.with_borrow(VecDeque::is_empty)
    }

    /// Returns false if another thread has woken a task. Either way, call [`Tasks::take_remote`] next.
    pub(super) fn prepare_to_block(&self) -> bool {
        let mut remote = self.remote.lock();
        remote.is_blocked = remote.woken.is_empty();
        remote.is_blocked
    }

    /// Queues the tasks that were woken from outside the loop.
    pub fn take_remote(&self) {
        let mut remote = self.remote.lock();
        (remote.is_blocked, remote.is_host_woken) = (false, false);
        READY.with_borrow_mut(|ready| ready.extend(remote.woken.drain(..)));
    }

    /// Sets the waker that wake-ups from outside the loop go to.
    pub fn set_host(&self, host: Option<Waker>) {
        self.remote.lock().host = host;
    }

    /// Has the loop make another pass, unless it is making one.
    pub(super) fn wake_host(&self) {
        if !self.remote.is_running_here() {
            self.remote.notify(None);
        }
    }

    /// Wakes the loop even if it was woken before.
    pub(super) fn rouser(&self) -> Waker {
        self.remote.clone().into()
    }

    pub(super) fn cancel_others(&self) {
        self.is_closed.set(true);
        let tasks: Vec<Task> = self.slots.borrow_mut().iter_mut().filter_map(Option::take).collect();
        tasks.into_iter().for_each(|task| self.end(task));
    }

    /// Whether the tasks were cancelled, and the one that did so has ended too.
    pub fn is_finished(&self) -> bool {
        self.is_closed.get() && self.free.borrow().len() == self.slots.borrow().len()
    }
}

impl Wake for Header {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let is_local = self.remote.is_running_here();
        if !is_local {
            HAS_WOKEN.set(true);
        }
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if is_local {
            READY.with_borrow_mut(|ready| ready.push_back(self.slot));
        } else {
            self.remote.notify(Some(self.slot));
        }
    }
}

/// See [`Tasks::rouser`].
impl Wake for Remote {
    fn wake(self: Arc<Self>) {
        self.lock().is_host_woken = false;
        self.notify(None);
    }
}

impl Remote {
    fn lock(&self) -> MutexGuard<'_, RemoteState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_running_here(&self) -> bool {
        RUNNING.get() == std::ptr::from_ref(self).addr()
    }

    fn notify(&self, slot: Option<usize>) {
        let mut state = self.lock();
        state.woken.extend(slot);
        if !std::mem::replace(&mut state.is_host_woken, true) {
            state.host.iter().for_each(Waker::wake_by_ref);
        }
        if std::mem::take(&mut state.is_blocked) {
            drop(state);
            // This fails only after 2^64 writes.
            let _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
        }
    }
}
