//! Accepted peer connections that have not said who they are. Idle ones give way to new ones, so they cannot block the port.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use logdrive_shard::Moment;

use crate::runtime::executor::notify::Notify;

/// A connection that has sent something keeps its place this long. Otherwise many cores that dial at once would evict each other.
const GRACE: Duration = Duration::from_secs(1);

pub(crate) struct Unidentified {
    since: Moment,
    pub(crate) has_sent: Cell<bool>,
    pub(crate) evicted: Notify,
}

/// The oldest first.
#[derive(Default)]
pub(crate) struct UnidentifiedList(Vec<Weak<Unidentified>>);

impl UnidentifiedList {
    /// Lists a connection until the result is dropped.
    pub(crate) fn add(&mut self, now: Moment) -> Rc<Unidentified> {
        let connection =
            Rc::new(Unidentified { since: now, has_sent: Cell::new(false), evicted: Notify::default() });
        self.0.retain(|connection| connection.strong_count() > 0);
        self.0.push(Rc::downgrade(&connection));
        connection
    }

    /// Tells the oldest idle connection, if any, to close.
    pub(crate) fn evict_one(&self, now: Moment) {
        let mut all = self.0.iter().filter_map(Weak::upgrade);
        if let Some(idle) = all.find(|it| !it.has_sent.get() || now.since(it.since) >= GRACE) {
            idle.evicted.notify();
        }
    }
}
