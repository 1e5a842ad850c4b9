//! Accepted peer connections that have not said who they are. Idle ones give way to new ones, so they cannot block the port.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use logdrive_shard::Moment;

use super::notify::Notify;

/// A connection that has sent something keeps its place this long. Otherwise many cores that dial at once would evict each other.
const GRACE: Duration = Duration::from_secs(1);

pub(super) struct Stranger {
    since: Moment,
    pub(super) has_spoken: Cell<bool>,
    pub(super) evicted: Notify,
}

/// The oldest first.
#[derive(Default)]
pub(super) struct Strangers(Vec<Weak<Stranger>>);

impl Strangers {
    /// Lists a connection until the result is dropped.
    pub(super) fn add(&mut self, now: Moment) -> Rc<Stranger> {
        let stranger =
            Rc::new(Stranger { since: now, has_spoken: Cell::new(false), evicted: Notify::default() });
        self.0.retain(|stranger| stranger.strong_count() > 0);
        self.0.push(Rc::downgrade(&stranger));
        stranger
    }

    /// Tells the oldest idle connection, if any, to close.
    pub(super) fn evict_one(&self, now: Moment) {
        let mut all = self.0.iter().filter_map(Weak::upgrade);
        if let Some(idle) = all.find(|it| !it.has_spoken.get() || now.since(it.since) >= GRACE) {
            idle.evicted.notify();
        }
    }
}
