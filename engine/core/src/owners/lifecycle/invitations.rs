//! The groups that must contact nodes that have no replica of them.

use std::collections::{BTreeSet, VecDeque};

use logdrive_shard::{Moment, NodeId};

/// Groups to check for members whose replica does not exist yet.
#[derive(Debug, Default)]
pub(crate) struct Invitations {
    queue: VecDeque<(Moment, u32)>,
    queued: BTreeSet<u32>,
    /// Groups whose hard state is in doubt, each with a former member whose term they need.
    term_queries: Vec<(u32, NodeId)>,
}

impl Invitations {
    /// Checks a group in the next turn, unless it is queued already.
    pub(crate) fn queue(&mut self, now: Moment, slot: u32) {
        if self.queued.insert(slot) {
            self.queue.push_front((now, slot));
        }
    }

    /// Queues a group again that [`Invitations::pop_due`] has just returned.
    pub(crate) fn retry_at(&mut self, at: Moment, slot: u32) {
        self.queued.insert(slot);
        self.queue.push_back((at, slot));
    }

    pub(crate) fn pop_due(&mut self, now: Moment) -> Option<u32> {
        let &(_, slot) = self.queue.front().filter(|first| first.0 <= now)?;
        self.queue.pop_front();
        self.queued.remove(&slot);
        Some(slot)
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    #[inline]
    pub(crate) fn next_deadline(&self) -> Moment {
        self.queue.front().map_or(Moment::NEVER, |first| first.0)
    }

    pub(crate) fn queue_term_query(&mut self, slot: u32, node: NodeId) {
        self.term_queries.push((slot, node));
    }

    #[inline]
    pub(crate) fn take_term_queries(&mut self) -> Vec<(u32, NodeId)> {
        std::mem::take(&mut self.term_queries)
    }
}
