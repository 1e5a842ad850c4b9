//! Finds the blocking commands that have something to do. [`Frontend::resume`] then drives them.

use logdrive_shard::Moment;

use super::Frontend;
use crate::backend::Backend;
use crate::blocking::waits::Epochs;
use crate::context::Owner;
use crate::pipeline::Seq;

/// Waiters that are served at once. Thousands that time out or are redirected together must not hold up the core.
pub(crate) const WAITERS_PER_SLICE: usize = 128;

impl<B: Backend> Frontend<B> {
    /// Schedules a flush for some of the waiters that were woken or whose time has come. Returns their number.
    pub(crate) fn serve_waiters(&mut self, now: Moment) -> usize {
        let context = &mut self.context;
        context.waits.on_news(context.shared.room.take_news(context.core));
        let keys = context.waits.next_due(now, WAITERS_PER_SLICE);
        for &key in &keys {
            if self.is_blocked(key) {
                self.flush_later(key);
            } else {
                self.context.waits.attend(key);
                self.resume_script(now, key);
            }
        }
        keys.len()
    }

    /// Whether a connection has a blocking command and is not closing, so that a hang-up must be noticed without reading.
    pub(crate) fn awaits_hang_up(&self, key: u32) -> bool {
        let entry = self.connections[key as usize].as_deref();
        entry.is_some_and(|entry| entry.connection.waiting.is_some() && !entry.connection.has_hung_up)
    }

    /// Ends all waits, now and from now on, because the node is stopping.
    pub(crate) fn stop_waiters(&mut self) {
        self.context.waits.is_stopping = true;
        self.context.waits.call_all();
    }

    pub(super) fn on_fence(&mut self, key: u32, fence: Seq) {
        if let Some(entry) = self.connections[key as usize].as_deref() {
            entry.connection.on_fence(&self.context, fence);
        }
    }

    pub(super) fn waiters_need_review(&self) -> bool {
        self.context.waits.needs_review(self.context.now, || self.epochs())
    }

    /// Follows elections, moves, splits and merges.
    pub(super) fn review_waiters(&mut self, now: Moment) {
        if !self.waiters_need_review() {
            return;
        }
        let mut waits = std::mem::take(&mut self.context.waits);
        waits.review(now, self.epochs(), |group| match self.context.owner_of(group) {
            Owner::Unknown => None,
            owner => Some(owner == Owner::Here),
        });
        self.context.waits = waits;
    }

    /// Runs a script whose turn has come, without waiting for a tick.
    fn resume_script(&mut self, now: Moment, key: u32) {
        if let Some(entry) = self.connections[key as usize].as_deref_mut() {
            entry.connection.resume_script(&mut self.context, now);
            self.flush_later(key);
        }
    }

    fn is_blocked(&self, key: u32) -> bool {
        self.connections[key as usize].as_deref().is_some_and(|entry| entry.connection.waiting.is_some())
    }

    fn epochs(&self) -> Epochs {
        (self.context.backend.leadership_epoch(), self.context.topology.slots().version())
    }
}
