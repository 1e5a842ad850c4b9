//! Tracks the tasks of one core.
//!
//! When an executor ends, glommio silently drops detached tasks, or leaks them if they are waiting. Tracking
//! every task lets shutdown cancel them all and release what they hold.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use glommio::{Task, TaskQueueHandle};

#[derive(Default)]
pub(crate) struct TaskSet {
    slots: RefCell<Slots>,
    closed: Cell<bool>,
}

#[derive(Default)]
struct Slots {
    tasks: Vec<Option<Task<()>>>,
    free: Vec<usize>,
}

impl TaskSet {
    /// Schedules a task on this executor. It never runs immediately, so callers may hold borrows. Does
    /// nothing once the set is cancelled.
    pub(crate) fn spawn(self: &Rc<Self>, future: impl Future<Output = ()> + 'static) {
        self.spawn_boxed(Box::pin(future));
    }

    /// The executor's code for a task is large, and would be compiled again for each type of future.
    fn spawn_boxed(self: &Rc<Self>, future: Pin<Box<dyn Future<Output = ()>>>) {
        if self.closed.get() {
            return;
        }
        let mut slots = self.slots.borrow_mut();
        let slot = slots.free.pop().unwrap_or_else(|| {
            slots.tasks.push(None);
            slots.tasks.len() - 1
        });
        let set = Rc::downgrade(self);
        let task = async move {
            future.await;
            if let Some(set) = set.upgrade() {
                set.finished(slot);
            }
        };
        // The default queue exists as long as its executor does.
        slots.tasks[slot] = glommio::spawn_local_into(task, TaskQueueHandle::default()).ok();
    }

    fn finished(&self, slot: usize) {
        let mut slots = self.slots.borrow_mut();
        if let Some(task) = slots.tasks[slot].take() {
            task.detach();
        }
        slots.free.push(slot);
    }

    /// Cancels every task and waits until all are dropped. Do not call it from a task in the set.
    pub(crate) async fn cancel_all(&self) {
        self.closed.set(true);
        loop {
            let tasks: Vec<Task<()>> =
                self.slots.borrow_mut().tasks.iter_mut().filter_map(Option::take).collect();
            if tasks.is_empty() {
                return;
            }
            for task in tasks {
                task.cancel().await;
            }
        }
    }
}
