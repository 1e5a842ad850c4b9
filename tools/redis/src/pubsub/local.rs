//! One core's subscribers, and the work that it has spent on publish and subscribe since it last let other tasks run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Included, Unbounded};

use logdrive_shard::{GroupId, Moment};

use super::hub::Table;
use super::inbox::{ConnectionRef, Item};
use super::publication::{Kind, Topic};

/// The work after which a core lets other tasks run: a few milliseconds.
pub(crate) const SLICE_WORK: u64 = 1 << 20;
/// The work of adding or removing a subscription, beyond the bytes of its name.
pub(crate) const CHANGE_WORK: u64 = 1_024;

#[derive(Debug, Default)]
pub(crate) struct LocalChannels {
    core: usize,
    /// No set is empty.
    pub(crate) subscribers: BTreeMap<Topic, BTreeSet<ConnectionRef>>,
    /// The subscriptions of closed connections, which are removed in slices.
    pub(crate) abandoned: Vec<(ConnectionRef, BTreeSet<Topic>)>,
    /// The item that the last slice did not finish.
    pub(crate) unfinished: Option<Item>,
    pub(crate) work: u64,
    /// Connections that wait for the next slice. None is here or in `parked` twice.
    pub(crate) yielded: VecDeque<ConnectionRef>,
    /// Connections that wait for a leader or for room in an inbox, and try again at the next tick.
    pub(crate) parked: Vec<ConnectionRef>,
}

/// What a core's slices remember.
#[derive(Debug, Default)]
pub(crate) struct Deliveries {
    /// The last subscription that the current message has passed; without a subscriber, the whole topic.
    pub(crate) passed: Option<(Topic, Option<ConnectionRef>)>,
    /// The subscribers with messages that no write has been tried for.
    pub(crate) unflushed: VecDeque<ConnectionRef>,
    pub(crate) slices_since_flush: u32,
    /// The leadership epoch that the shard channels were last checked for.
    pub(crate) reviewed_epoch: Option<u64>,
    /// The next slot of the review that is queued or running.
    pub(crate) review_from: Option<u16>,
    /// Since when groups with subscribers have had no leader: as of the last review, and of the running one.
    pub(crate) leaderless: BTreeMap<GroupId, Moment>,
    pub(crate) still_leaderless: BTreeMap<GroupId, Moment>,
}

impl LocalChannels {
    pub(crate) fn new(core: usize) -> LocalChannels {
        LocalChannels { core, ..LocalChannels::default() }
    }

    /// Whether the current slice is used up.
    pub(crate) fn is_spent(&self) -> bool {
        self.work >= SLICE_WORK
    }

    /// Adds a subscription that the connection does not have. Returns the copy of the topic to keep.
    pub(crate) fn add(&mut self, table: &mut Table, topic: &Topic, connection: ConnectionRef) -> Topic {
        let topic = table.add(self.core, topic);
        self.subscribers.entry(topic.clone()).or_default().insert(connection);
        topic
    }

    pub(crate) fn remove(&mut self, table: &mut Table, topic: &Topic, connection: ConnectionRef) {
        let Some(subscribers) = self.subscribers.get_mut(topic) else { return };
        if subscribers.remove(&connection) {
            table.remove(self.core, topic);
        }
        if subscribers.is_empty() {
            self.subscribers.remove(topic);
        }
    }

    /// Removes abandoned subscriptions until the slice is used up.
    pub(crate) fn remove_abandoned(&mut self, table: &mut Table) {
        while !self.is_spent()
            && let Some((connection, topics)) = self.abandoned.last_mut()
        {
            match (*connection, topics.pop_first()) {
                (connection, Some(topic)) => {
                    self.work += CHANGE_WORK + topic.name().len() as u64;
                    self.remove(table, &topic, connection);
                }
                (_, None) => _ = self.abandoned.pop(),
            }
        }
    }

    /// The first shard channel from `slot` on, and one of its subscribers.
    pub(crate) fn first_shard_from(&self, slot: u16) -> Option<(Topic, ConnectionRef)> {
        let from = Kind::Shard.prefix(slot);
        let (topic, subscribers) =
            self.subscribers.range::<[u8], _>((Included(&from[..]), Unbounded)).next()?;
        subscribers.first().filter(|_| topic.kind() == Kind::Shard).map(|first| (topic.clone(), *first))
    }
}
