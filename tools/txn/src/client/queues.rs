//! Lines up the transactions of one process that have had a conflict, by key and ticket. Only the first of each key tries again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};

use super::link::Calls;
use crate::format::id::TransactionId;
use crate::format::rows::LIFETIME_MS;

/// A transaction that takes longer loses its place, as it may be paused.
const TURN_MAX: Duration = Duration::from_millis(LIFETIME_MS);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Queues(Mutex<State>);

#[derive(Default)]
struct State {
    /// None is empty.
    by_key: BTreeMap<Vec<u8>, BTreeSet<TransactionId>>,
    entries: BTreeMap<TransactionId, Entry>,
}

struct Entry {
    keys: BTreeSet<Vec<u8>>,
    /// Dropped when its turn begins.
    waiting: Option<oneshot::Sender<()>>,
    turn_began: Duration,
}

/// A transaction's place in the queues, until it is dropped.
pub(super) struct Place<'a> {
    pub(super) queues: &'a Queues,
    pub(super) calls: Calls<'a>,
    pub(super) ticket: TransactionId,
}

impl Queues {
    pub(super) fn has_any<'k>(&self, mut keys: impl Iterator<Item = &'k Vec<u8>>) -> bool {
        let state = self.state();
        keys.any(|key| state.by_key.contains_key(key))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place<'_> {
    /// Waits until no lower ticket wants any of `keys`, or until the deadline.
    pub(super) async fn wait(&self, keys: BTreeSet<Vec<u8>>) {
        let (host, (sender, mut turn)) = (&self.calls.link.host, oneshot::channel());
        let entry = Entry { keys, waiting: Some(sender), turn_began: Duration::ZERO };
        self.queues.state().replace(self.ticket, Some(entry), host.now());
        while let Some(left) = self.calls.deadline.checked_sub(host.now()).filter(|left| !left.is_zero())
            && let Either::Right(_) = select(&mut turn, host.sleep(left.min(CHECK_INTERVAL))).await
        {
            self.queues.state().remove_stalled(self.ticket, host.now());
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.queues.state().replace(self.ticket, None, self.calls.link.host.now());
    }
}

impl State {
    fn replace(&mut self, ticket: TransactionId, entry: Option<Entry>, now: Duration) {
        let mut candidates = BTreeSet::from([ticket]);
        for key in self.entries.remove(&ticket).into_iter().flat_map(|old| old.keys) {
            let Some(queue) = self.by_key.get_mut(&key) else { continue };
            queue.remove(&ticket);
            candidates.extend(queue.first());
            if queue.is_empty() {
                self.by_key.remove(&key);
            }
        }
        for key in entry.iter().flat_map(|entry| &entry.keys) {
            self.by_key.entry(key.clone()).or_default().insert(ticket);
        }
        self.entries.extend(entry.map(|entry| (ticket, entry)));
        for candidate in candidates {
            if self.ahead_of(candidate).next().is_none()
                && let Some(entry) = self.entries.get_mut(&candidate)
                && entry.waiting.take().is_some()
            {
                entry.turn_began = now;
            }
        }
    }

    /// The others that are first in a queue of this ticket.
    fn ahead_of(&self, ticket: TransactionId) -> impl Iterator<Item = TransactionId> {
        let keys = self.entries.get(&ticket).into_iter().flat_map(|entry| &entry.keys);
        keys.filter_map(|key| self.by_key.get(key)?.first().copied()).filter(move |first| *first != ticket)
    }

    fn remove_stalled(&mut self, waiter: TransactionId, now: Duration) {
        for first in BTreeSet::from_iter(self.ahead_of(waiter)) {
            if self
                .entries
                .get(&first)
                .is_some_and(|it| it.waiting.is_none() && now >= it.turn_began + TURN_MAX)
            {
                self.replace(first, None, now);
            }
        }
    }
}
