//! Matches answers with the tasks that wait for them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use logdrive_shard::LogIndex;

use crate::api::Error;
use crate::runtime::executor::reply::{ReplySender, reply};

/// The index and reply of one attempt, or why there are none.
pub(super) type Outcome = Result<(LogIndex, Vec<u8>), Error>;

/// The unanswered requests of a port or connection, by id.
#[derive(Default)]
pub(super) struct Pending {
    waiters: RefCell<BTreeMap<u64, ReplySender<Outcome>>>,
    sent: Cell<u64>,
}

/// Forgets a request whose task stops waiting.
struct Registration<'a>(&'a Pending, u64);

impl Pending {
    /// Calls `send` with a new id, and waits for the answer to it.
    pub(super) async fn ask(&self, send: impl FnOnce(u64)) -> Outcome {
        let (id, (sender, waiting)) = (self.sent.replace(self.sent.get() + 1), reply());
        self.waiters.borrow_mut().insert(id, sender);
        let _registration = Registration(self, id);
        send(id);
        waiting.await.unwrap_or(Err(Error::Indeterminate))
    }

    pub(super) fn answer(&self, id: u64, outcome: Outcome) {
        let waiter = self.waiters.borrow_mut().remove(&id);
        if let Some(waiter) = waiter {
            waiter.send(outcome);
        }
    }

    /// Ends all requests as `Indeterminate`.
    pub(super) fn abandon(&self) {
        self.waiters.take();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.borrow().is_empty()
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.waiters.borrow_mut().remove(&self.1);
    }
}
