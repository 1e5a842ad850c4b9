//! Works through a core's [inbox](crate::pubsub) in slices: delivers messages, changes subscriptions, and ends those to shard channels
//! whose slots have left the node.

use std::ops::Bound::{Excluded, Included, Unbounded};

use logdrive_port::net::socket::Presence;
use logdrive_port::security::Right;
use logdrive_shard::Moment;

use super::{ConnectionEntry, Frontend};
use crate::backend::Backend;
use crate::budget::SMALL_BYTES;
use crate::connection::{Closing, Connection};
use crate::context::Owner;
use crate::pubsub::{
    CHANGE_WORK, ConnectionRef, Deliveries, Item, Kind, Publication, Topic, match_work, matches,
};

/// The work of appending a message to an output, beyond its bytes.
const PUSH_WORK: u64 = 128;
/// The work of writing to a socket.
const FLUSH_WORK: u64 = 4_096;
/// While more messages wait, small ones collect in the outputs for this many slices, so that one write carries several.
const SLICES_PER_FLUSH: u32 = 8;

impl<B: Backend> Frontend<B> {
    /// Runs one slice. Returns whether there is more to do.
    pub(crate) fn deliver(&mut self, now: Moment) -> bool {
        self.context.channels.work = 0;
        let mut is_drained = false;
        if self.deliveries.slices_since_flush < SLICES_PER_FLUSH {
            is_drained = self.work_through_inbox(now);
            let slices = &mut self.deliveries.slices_since_flush;
            *slices = if is_drained { SLICES_PER_FLUSH } else { *slices + 1 };
        }
        if self.deliveries.slices_since_flush == SLICES_PER_FLUSH {
            self.flush_subscribers();
        }
        // Publishers get a slice of their own, or a flood from other nodes would starve them.
        self.context.channels.work = 0;
        while !self.context.channels.is_spent()
            && let Some(paused) = self.context.channels.yielded.pop_front()
        {
            self.context.channels.work += FLUSH_WORK;
            if let Some(connection) = find(&mut self.connections, paused) {
                connection.unpause(&mut self.context);
                self.touch(paused.key);
            }
        }
        !is_drained || !self.deliveries.unflushed.is_empty() || self.context.channels.is_spent()
    }

    /// Whether a tick has something to do for publish and subscribe.
    pub(super) fn deliveries_need_ticks(&self) -> bool {
        let Deliveries { reviewed_epoch, leaderless, .. } = &self.deliveries;
        !leaderless.is_empty()
            || *reviewed_epoch != Some(self.context.backend.leadership_epoch())
                && self.context.channels.first_shard_from(0).is_some()
    }

    /// Lets parked connections try again, and has the shard channels checked if leaders have changed.
    pub(super) fn tick_deliveries(&mut self, presence: impl Fn(u32) -> Presence) {
        if self.deliveries.review_from.is_none() && self.deliveries_need_ticks() {
            self.deliveries.reviewed_epoch = Some(self.context.backend.leadership_epoch());
            self.deliveries.review_from = Some(0);
            self.context.shared.hub.inbox(self.context.core).push(Item::Review);
        }
        for parked in std::mem::take(&mut self.context.channels.parked) {
            let Some(connection) = find(&mut self.connections, parked) else { continue };
            if presence(parked.key) != Presence::Connected {
                connection.hang_up(&mut self.context);
            }
            self.context.channels.yielded.push_back(parked);
            self.context.shared.hub.inbox(self.context.core).signal();
        }
    }

    /// Returns whether the inbox is empty.
    fn work_through_inbox(&mut self, now: Moment) -> bool {
        let shared = self.context.shared.clone();
        if !self.context.channels.abandoned.is_empty() {
            self.context.channels.remove_abandoned(&mut shared.hub.table_mut());
        }
        while !self.context.channels.is_spent() {
            let next =
                self.context.channels.unfinished.take().or_else(|| shared.hub.inbox(self.context.core).pop());
            let Some(item) = next else { return true };
            let is_done = match &item {
                Item::Message(publication) => self.continue_message(now, publication),
                Item::Change(changing) => self.continue_change(now, *changing),
                Item::Review => self.continue_review(now),
            };
            self.context.channels.unfinished = (!is_done).then_some(item);
        }
        false
    }

    fn continue_change(&mut self, now: Moment, changing: ConnectionRef) -> bool {
        let Some(connection) = find(&mut self.connections, changing) else { return true };
        let is_done = connection.continue_change(&mut self.context, now);
        self.context.channels.work += FLUSH_WORK;
        self.touch(changing.key);
        is_done
    }

    /// Delivers a message to the subscribers of its channel, and then to those of each pattern. Returns whether it is done.
    fn continue_message(&mut self, now: Moment, publication: &Publication) -> bool {
        let subscribers = std::mem::take(&mut self.context.channels.subscribers);
        let passed = self.deliveries.passed.take();
        let (own, patterns) = (publication.topic(), [Kind::Pattern as u8]);
        let from = passed.as_ref().map_or(own, |(topic, _)| topic.bytes());
        let by_pattern = subscribers
            .range::<[u8], _>((Included(from.max(&patterns[..])), Unbounded))
            .take_while(|_| publication.slot().is_none());
        self.context.channels.work += PUSH_WORK + own.len() as u64;
        'topics: for (topic, connections) in
            subscribers.get_key_value(own).filter(|_| from == own).into_iter().chain(by_pattern)
        {
            let first = match &passed {
                Some((passed, None)) if passed == topic => continue,
                Some((passed, Some(last))) if passed == topic => Excluded(*last),
                _ if topic.kind() == Kind::Pattern => {
                    self.context.channels.work += match_work(topic.name(), publication.channel());
                    if !matches(topic.name(), publication.channel()) {
                        if self.context.channels.is_spent() {
                            self.deliveries.passed = Some((topic.clone(), None));
                            break;
                        }
                        continue;
                    }
                    Unbounded
                }
                _ => Unbounded,
            };
            for &subscriber in connections.range((first, Unbounded)) {
                self.push(now, subscriber, topic, publication);
                if self.context.channels.is_spent() {
                    self.deliveries.passed = Some((topic.clone(), Some(subscriber)));
                    break 'topics;
                }
            }
        }
        self.context.channels.subscribers = subscribers;
        self.deliveries.passed.is_none()
    }

    /// Gives a subscriber a message, or disconnects it: it must never miss one unnoticed.
    fn push(&mut self, now: Moment, subscriber: ConnectionRef, topic: &Topic, publication: &Publication) {
        let context = &mut self.context;
        context.channels.work += PUSH_WORK;
        let Some(connection) = find(&mut self.connections, subscriber) else { return };
        if connection.closing != Closing::Open {
            return;
        }
        if !connection.access.has(Right::Read) {
            connection.note_refusal(context, now, "it is subscribed, and no longer has the read right");
            connection.closing = Closing::AfterReplies;
            return self.touch(subscriber.key);
        }
        let (backlog, bytes) = (connection.output.bytes().len(), publication.bytes());
        let (bytes_max, budget) = (context.resources.subscriber_bytes_max, &context.budget);
        // A subscriber that keeps up is spared, unless a large message to very many would take far more than the budget.
        let is_far_over = bytes > SMALL_BYTES && budget.taken() > budget.size() / 2 * 3;
        if backlog > 0 && (backlog + bytes) as u64 > bytes_max {
            return self.disconnect_subscriber(subscriber.key, "clients.subscriber_bytes_max");
        } else if is_far_over || backlog > SMALL_BYTES && context.is_short() {
            return self.disconnect_subscriber(subscriber.key, self.limit_reached());
        }
        if backlog == 0 {
            // Until now it had nothing to read.
            connection.active_at = now;
        }
        connection.write_message(topic, publication);
        context.channels.work += bytes as u64 / 2;
        if (backlog + bytes) as u64 >= (SMALL_BYTES as u64).min(bytes_max / 4) {
            self.touch(subscriber.key);
        } else {
            self.flush_subscriber_later(subscriber);
        }
    }

    fn disconnect_subscriber(&mut self, key: u32, setting: &'static str) {
        self.context.counters().slow_subscribers.add(1);
        self.context.channels.work += FLUSH_WORK;
        self.disconnect(key, setting);
    }

    fn flush_subscriber_later(&mut self, subscriber: ConnectionRef) {
        if let Some(connection) = find(&mut self.connections, subscriber)
            && !std::mem::replace(&mut connection.subscriber.is_unflushed, true)
        {
            self.deliveries.unflushed.push_back(subscriber);
        }
        self.count_memory(subscriber.key);
    }

    /// Has as many subscribers flushed as a slice allows.
    fn flush_subscribers(&mut self) {
        self.context.channels.work = 0;
        while !self.context.channels.is_spent()
            && let Some(subscriber) = self.deliveries.unflushed.pop_front()
        {
            self.context.channels.work += FLUSH_WORK;
            if let Some(connection) = find(&mut self.connections, subscriber) {
                connection.subscriber.is_unflushed = false;
                self.flush_later(subscriber.key);
            }
        }
        if self.deliveries.unflushed.is_empty() {
            self.deliveries.slices_since_flush = 0;
        }
    }

    /// Ends the subscriptions to shard channels that another node serves. Returns whether it is done.
    ///
    /// A client asks for the slot map at once, so it is told only when the new leader is known, or if there has long been none.
    fn continue_review(&mut self, now: Moment) -> bool {
        let shared = self.context.shared.clone();
        let mut table = shared.hub.table_mut();
        while let Some((topic, subscriber)) =
            self.deliveries.review_from.and_then(|slot| self.context.channels.first_shard_from(slot))
        {
            if self.context.channels.is_spent() {
                return false;
            }
            self.context.channels.work += CHANGE_WORK + topic.name().len() as u64;
            let (slots, group) = self.context.topology.slots().run_of(topic.slot().into());
            let has_left = match self.context.owner_of(group) {
                Owner::Here => false,
                Owner::There(_) => true,
                Owner::Unknown => {
                    let since = self.deliveries.leaderless.get(&group).copied().unwrap_or(now);
                    self.deliveries.still_leaderless.insert(group, since);
                    now >= since.after(self.context.limits.park())
                }
            };
            match find(&mut self.connections, subscriber) {
                _ if !has_left => self.deliveries.review_from = Some(slots.end as u16),
                Some(connection) => {
                    let is_told = connection.closing == Closing::Open;
                    connection.unsubscribe(&mut self.context, &mut table, &topic, is_told);
                    self.flush_subscriber_later(subscriber);
                }
                None => self.context.channels.remove(&mut table, &topic, subscriber),
            }
        }
        self.deliveries.leaderless = std::mem::take(&mut self.deliveries.still_leaderless);
        self.deliveries.review_from = None;
        true
    }
}

/// A connection, unless it is gone.
fn find(connections: &mut [Option<Box<ConnectionEntry>>], wanted: ConnectionRef) -> Option<&mut Connection> {
    let connection = &mut connections[wanted.key as usize].as_deref_mut()?.connection;
    (connection.client == wanted.client && connection.closing != Closing::Gone).then_some(connection)
}
