//! What a connection keeps for publish and subscribe.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound::{Included, Unbounded};

use logdrive_shard::Moment;

use super::publication::{Kind, Topic};

/// A connection's part in publish and subscribe.
#[derive(Debug, Default)]
pub(crate) struct Subscriber {
    pub(crate) topics: BTreeSet<Topic>,
    /// The number of topics of each kind.
    pub(crate) counts: [u32; 3],
    /// The memory of those, and of the change.
    pub(crate) bytes: usize,
    pub(crate) change: Option<Box<Change>>,
    /// It waits for a slice or a tick.
    pub(crate) is_paused: bool,
    /// How much of its oldest request has been published.
    pub(crate) published_bytes: usize,
    /// It has messages, and is in line to be flushed.
    pub(crate) is_unflushed: bool,
}

/// What a command does to the subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Subscribe(Kind),
    Unsubscribe(Kind),
    UnsubscribeAll(Kind),
    /// RESET, which confirms none of its steps.
    Reset,
}

#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) action: Action,
    /// The named topics that are still to be done.
    pub(crate) topics: VecDeque<Topic>,
    /// Their memory at the start.
    pub(crate) bytes: usize,
    /// When it stops waiting for a leader.
    pub(crate) deadline: Moment,
    pub(crate) has_begun: bool,
}

impl Subscriber {
    pub(crate) fn is_subscribed(&self) -> bool {
        !self.topics.is_empty()
    }

    pub(crate) fn has(&self, topic: &Topic) -> bool {
        self.topics.contains(topic)
    }

    pub(crate) fn is_changing(&self) -> bool {
        self.change.is_some()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn first_of(&self, kind: Kind) -> Option<Topic> {
        let first = self.topics.range::<[u8], _>((Included(&[kind as u8][..]), Unbounded)).next();
        first.filter(|topic| topic.kind() == kind).cloned()
    }
}
