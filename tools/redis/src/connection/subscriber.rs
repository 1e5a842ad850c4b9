//! A connection's subscriptions.
//!
//! A change is a barrier, so its confirmations go straight to the output, as messages do, and later commands see the new mode.

use std::collections::VecDeque;

use logdrive_shard::Moment;

use super::Connection;
use super::barrier::BarrierKind;
use super::errors::{moved, refusal};
use crate::backend::Backend;
use crate::context::{CoreContext, Owner};
use crate::pipeline::RetryReason;
use crate::pubsub::{
    Action, CHANGE_WORK, Change, ConnectionRef, Item, Kind, Publication, SUBSCRIPTION_BYTES, Subscriber,
    Table, Topic,
};
use crate::resp::reply::{Protocol, Writer};

/// The most memory that the subscriptions of a node without a memory limit may take.
const SUBSCRIPTIONS_BYTES_MAX: u64 = 2 << 30;

const NO_ROOM: &str = "OOM subscriptions would take more than a quarter of the memory for clients: \
                       unsubscribe from some, or raise clients.memory_bytes_max";

impl Connection {
    pub(crate) fn reference(&self) -> ConnectionRef {
        ConnectionRef { client: self.client, key: self.key }
    }

    /// Whether it may only subscribe, unsubscribe, ping and leave.
    pub(crate) fn is_in_subscribed_mode(&self) -> bool {
        self.subscriber.is_subscribed() && self.protocol == Protocol::Resp2
    }

    /// Queues a change of the subscriptions.
    pub(crate) fn submit_change<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        action: Action,
        topics: VecDeque<Topic>,
    ) {
        let bytes = topics.iter().map(|topic| topic.name().len() + SUBSCRIPTION_BYTES).sum();
        let deadline = now.after(context.limits.park());
        self.subscriber.bytes += bytes;
        self.subscriber.change = Some(Box::new(Change { action, topics, bytes, deadline, has_begun: false }));
        self.submit_barrier(context, BarrierKind::Subscriptions);
    }

    /// The change has become the oldest request. It takes effect after the messages that have arrived so far.
    pub(super) fn start_change<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        if self.subscriber.is_paused {
            return;
        }
        let is_next = !context.channels.is_spent()
            && context.channels.unfinished.is_none()
            && context.shared.hub.inbox(context.core).is_empty();
        if !(is_next && self.continue_change(context, context.now)) {
            context.shared.hub.inbox(context.core).push(Item::Change(self.reference()));
        }
        context.spend(0);
    }

    /// Carries out the change, as far as the slice lasts. Returns whether the inbox is done with it.
    pub(crate) fn continue_change<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) -> bool {
        let Some(mut change) = self.subscriber.change.take() else { return true };
        let shared = context.shared.clone();
        let mut table = shared.hub.table_mut();
        let refused =
            if change.has_begun { Ok(None) } else { self.refusal_of(context, &table, now, &change) };
        let Ok(refused) = refused else {
            self.subscriber.change = Some(change);
            self.park(context);
            return true;
        };
        while refused.is_none() && self.take_step(context, &mut table, &mut change) {
            if context.channels.is_spent() {
                self.subscriber.change = Some(change);
                return false;
            }
        }
        drop(table);
        self.subscriber.bytes -= change.bytes;
        self.barrier = None;
        if change.action == Action::Reset {
            self.reset(context, now);
        }
        self.answer(context, self.pipeline.first(), true, |writer| match refused {
            Some(text) => writer.error(text),
            None if change.action == Action::Reset => writer.simple("RESET"),
            None => {}
        });
        self.advance(context);
        true
    }

    /// The error that a change gets instead, if any.
    fn refusal_of<B: Backend>(
        &self,
        context: &CoreContext<B>,
        table: &Table,
        now: Moment,
        change: &Change,
    ) -> Result<Option<String>, AwaitsLeader> {
        let is_subscribing = matches!(change.action, Action::Subscribe(_));
        if let Some(slot) = change.topics.front().filter(|it| it.kind() == Kind::Shard).map(Topic::slot) {
            // What has not left with its slot yet can still be given up here.
            let is_for_leader = is_subscribing || !change.topics.iter().any(|it| self.subscriber.has(it));
            match context.owner_of_slot(slot) {
                Owner::There(leader) if is_for_leader => return Ok(Some(moved(context, slot, leader))),
                Owner::Unknown if is_subscribing && now < change.deadline && !self.has_hung_up => {
                    return Err(AwaitsLeader);
                }
                Owner::Unknown if is_subscribing => return Ok(Some(refusal(context, RetryReason::NoLeader))),
                _ => {}
            }
        }
        let bytes_max = (context.budget.size() / 4).min(SUBSCRIPTIONS_BYTES_MAX);
        let is_refused = is_subscribing && table.bytes() + change.bytes as u64 > bytes_max;
        context.counters().out_of_memory.add(is_refused.into());
        Ok(is_refused.then(|| NO_ROOM.to_owned()))
    }

    /// Adds or removes one subscription. Returns false if there is none left to do.
    fn take_step<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        table: &mut Table,
        change: &mut Change,
    ) -> bool {
        let is_first = !std::mem::replace(&mut change.has_begun, true);
        let topic = match change.action {
            Action::Subscribe(_) | Action::Unsubscribe(_) => change.topics.pop_front(),
            Action::UnsubscribeAll(kind) => self.subscriber.first_of(kind),
            Action::Reset => self.subscriber.topics.first().cloned(),
        };
        context.channels.work += CHANGE_WORK + topic.as_ref().map_or(0, |topic| topic.name().len() as u64);
        match (change.action, &topic) {
            (Action::Subscribe(kind), Some(topic)) => {
                if !self.subscriber.has(topic) {
                    let topic = context.channels.add(table, topic, self.reference());
                    self.count_topic(context, &topic, 1);
                    self.subscriber.topics.insert(topic);
                }
                self.confirm(["subscribe", "ssubscribe", "psubscribe"], kind, Some(topic));
            }
            (action, Some(topic)) => self.unsubscribe(context, table, topic, action != Action::Reset),
            (Action::UnsubscribeAll(kind), None) if is_first => self.confirm(UNSUBSCRIBED, kind, None),
            (_, None) => {}
        }
        topic.is_some()
    }

    /// Ends a subscription, if there is one.
    pub(crate) fn unsubscribe<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        table: &mut Table,
        topic: &Topic,
        is_confirmed: bool,
    ) {
        if self.subscriber.topics.remove(topic) {
            context.channels.remove(table, topic, self.reference());
            self.count_topic(context, topic, -1);
        }
        if is_confirmed {
            self.confirm(UNSUBSCRIBED, topic.kind(), Some(topic));
        }
    }

    fn count_topic<B: Backend>(&mut self, context: &CoreContext<B>, topic: &Topic, change: i32) {
        let Subscriber { counts, bytes, .. } = &mut self.subscriber;
        context.counters().subscribers.sub((*counts != [0; 3]).into());
        counts[topic.kind() as usize] = counts[topic.kind() as usize].saturating_add_signed(change);
        context.counters().subscribers.add((*counts != [0; 3]).into());
        *bytes =
            bytes.saturating_add_signed(change as isize * (topic.name().len() + SUBSCRIPTION_BYTES) as isize);
        self.info.set_subscriptions(*counts);
    }

    /// Reports a change with the word for its kind. Shard channels are counted apart from the others.
    fn confirm(&mut self, words: [&str; 3], kind: Kind, topic: Option<&Topic>) {
        let [channels, shards, patterns] = self.subscriber.counts;
        let mut writer = Writer::new(self.output.buffer(), self.protocol);
        writer.push(3);
        writer.bulk(words[kind as usize]);
        match topic {
            Some(topic) => writer.bulk(topic.name()),
            None => writer.null(),
        }
        writer.integer(if kind == Kind::Shard { shards } else { channels + patterns }.into());
    }

    /// Appends a message that matches one of its topics to the output.
    pub(crate) fn write_message(&mut self, topic: &Topic, publication: &Publication) {
        let is_pattern = topic.kind() == Kind::Pattern;
        let mut writer = Writer::new(self.output.buffer(), self.protocol);
        writer.push(3 + usize::from(is_pattern));
        writer.bulk(["message", "smessage", "pmessage"][topic.kind() as usize]);
        if is_pattern {
            writer.bulk(topic.name());
        }
        writer.bulk(publication.channel());
        writer.bulk(publication.message());
    }

    /// The rest of RESET, once all earlier requests are answered.
    fn reset<B>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        (self.protocol, self.readonly, self.has_tracked) = (Protocol::Resp2, self.to_replica, false);
        self.name = Vec::new();
        self.info.set_name(b"");
        self.log_out(context, now);
    }

    /// The connection is gone.
    pub(super) fn abandon_subscriptions<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        let topics = std::mem::take(&mut self.subscriber).topics;
        if !topics.is_empty() {
            context.counters().subscribers.sub(1);
            context.channels.abandoned.push((self.reference(), topics));
            context.shared.hub.inbox(context.core).signal();
        }
    }
}

/// The words that end a subscription, by [`Kind`].
const UNSUBSCRIBED: [&str; 3] = ["unsubscribe", "sunsubscribe", "punsubscribe"];

/// The slot of a change has no leader, and it may wait for one.
struct AwaitsLeader;
