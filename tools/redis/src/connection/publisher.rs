//! A connection's publications.
//!
//! One leaves when it is the connection's oldest request, so it follows every earlier write and publication. Later requests do not
//! wait for it. It may wait for a slice, for room in an inbox or for its slot's leader, but never for another node.

use logdrive_shard::Moment;

use super::Connection;
use super::errors::{moved, refusal};
use crate::backend::Backend;
use crate::context::{CoreContext, Owner};
use crate::pipeline::{Pending, RequestKind, RequestState, RetryReason};
use crate::pubsub::{Kind, Publication, SLICE_WORK};

/// The work of a publication, beyond its bytes and patterns.
const PUBLISH_WORK: u64 = 256;
/// The work between two slices beyond which the reply to PUBLISH leaves out patterns. They still get the message.
const COUNT_WORK_MAX: u64 = 8 * SLICE_WORK;

impl<B: Backend> CoreContext<B> {
    /// Sends a message on its way at once. Returns how many subscriptions on this node it matches.
    fn publish(&mut self, publication: &Publication) -> i64 {
        if Kind::Channel.refusal_of(publication.channel()).is_some() {
            return 0;
        }
        let (hub, me) = (&self.shared.hub, self.topology.my_id());
        let receivers = {
            let table = hub.table();
            hub.distribute(&table, publication);
            table.receivers(publication, &mut self.channels.work, COUNT_WORK_MAX)
        };
        let mut copies = 1;
        if publication.slot().is_none() {
            for other in self.topology.nodes().iter().filter(|other| other.node != me) {
                self.backend.send_publication(other.node, publication.encoded());
                copies += 1;
            }
        }
        self.counters().published.add(1);
        self.spend(copies * (PUBLISH_WORK + publication.bytes() as u64 / 2));
        receivers
    }

    /// Counts work outside a slice. Only a slice resets the count.
    pub(crate) fn spend(&mut self, work: u64) {
        self.channels.work += work;
        if self.channels.is_spent() {
            self.shared.hub.inbox(self.core).signal();
        }
    }
}

impl Connection {
    /// Queues one encoded publication whose count the client gets, or any number that have no reply.
    pub(crate) fn queue_publications<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        encoded: &[u8],
        has_reply: bool,
    ) {
        let mut pending = Pending::plain(RequestKind::Publish { has_reply }, self.protocol);
        pending.deadline = now.after(context.limits.park());
        self.pipeline.push_encoded(pending, |out| out.extend_from_slice(encoded));
    }

    /// Publications have become the oldest request, or try again after a wait.
    pub(super) fn start_publishing<B: Backend>(&mut self, context: &mut CoreContext<B>, has_reply: bool) {
        let seq = self.pipeline.first();
        let pending = self.pipeline.expect(seq);
        pending.state = RequestState::InFlight;
        let is_late = pending.deadline <= context.now;
        loop {
            let mut rest = &self.pipeline.body_mut(seq)[self.subscriber.published_bytes..];
            if !rest.is_empty() && context.channels.is_spent() {
                return self.yield_slice(context);
            }
            let is_crowded = !rest.is_empty() && context.shared.hub.is_crowded();
            if is_crowded && !is_late {
                return self.park(context);
            }
            let Some(publication) = Publication::decode(&mut rest) else { break };
            if !has_reply {
                context.publish(&publication);
                self.subscriber.published_bytes += publication.bytes();
                continue;
            }
            let text = match publication.slot().map(|slot| (slot, context.owner_of_slot(slot))) {
                Some((slot, Owner::There(leader))) => moved(context, slot, leader),
                Some((_, Owner::Unknown)) if !is_late && !self.has_hung_up => return self.park(context),
                Some((_, Owner::Unknown)) => refusal(context, RetryReason::NoLeader),
                _ if is_crowded => refusal(context, RetryReason::Busy),
                _ => {
                    let receivers = context.publish(&publication);
                    return self.answer(context, seq, true, |writer| writer.integer(receivers));
                }
            };
            return self.answer(context, seq, false, |writer| writer.error(text));
        }
        self.subscriber.published_bytes = 0;
        self.pipeline.pop();
    }

    /// Accepts no request until the connection's turn in a later slice.
    pub(crate) fn yield_slice<B>(&mut self, context: &mut CoreContext<B>) {
        if !std::mem::replace(&mut self.subscriber.is_paused, true) {
            context.channels.yielded.push_back(self.reference());
            context.shared.hub.inbox(context.core).signal();
        }
    }

    /// Accepts no request until the next tick.
    pub(super) fn park<B>(&mut self, context: &mut CoreContext<B>) {
        if !std::mem::replace(&mut self.subscriber.is_paused, true) {
            context.channels.parked.push(self.reference());
        }
    }

    /// Ends the pause of [`Connection::yield_slice`] or [`Connection::park`].
    pub(crate) fn unpause<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        self.subscriber.is_paused = false;
        let is_changing = self.subscriber.is_changing();
        if let Some(oldest) = self.pipeline.get_mut(self.pipeline.first())
            && (is_changing || matches!(oldest.kind, RequestKind::Publish { .. }))
            && matches!(oldest.kind, RequestKind::Publish { .. } | RequestKind::Barrier)
        {
            oldest.state = RequestState::Held;
        }
        self.advance(context);
    }
}
