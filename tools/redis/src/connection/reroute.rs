//! Requests whose group has split or merged, or has no replica on this node.

use logdrive::api::Error;
use logdrive_shard::{LogIndex, Moment};

use super::Connection;
use super::errors::moved;
use crate::backend::Backend;
use crate::context::{CoreContext, Owner};
use crate::pipeline::{RequestKind, RequestState, RetryReason, Seq};
use crate::slots::SlotMap;

impl Connection {
    /// Addresses the pending requests by a new map.
    ///
    /// Requests in flight to the parent may come back, and later ones must not overtake them at the child. So each queue takes a kind
    /// that none of its requests has, which holds them until nothing is in flight.
    pub(crate) fn on_split(&mut self, slots: &SlotMap) {
        self.pipeline.iter_mut().for_each(|pending| pending.group = slots.group_of(pending.slot));
        self.queues.iter_mut().for_each(|queue| queue.kind = RequestKind::Barrier);
    }

    /// Whether the requests that overtook a returned one belong to the other half of a split or a merge, and so concerned other keys.
    pub(super) fn was_overtaken_by_other_half(&self, seq: Seq) -> bool {
        let Some(pending) = self.pipeline.get(seq) else { return false };
        let has_new_map = self.queues[usize::from(pending.queue)].kind == RequestKind::Barrier;
        match pending.reason {
            RetryReason::Split => true,
            // The new map has one group for both halves. But it may show some other change, while this merge was called off.
            RetryReason::Merge if has_new_map => {
                let mut later = self.pipeline.newest_first().take_while(|(other, _)| *other != seq);
                !later.any(|(_, later)| {
                    (later.slot, later.state) == (pending.slot, RequestState::Done(true))
                        && matches!(later.kind, RequestKind::Write | RequestKind::Read)
                })
            }
            _ => false,
        }
    }

    /// Whether an earlier read of the same group was returned to wait for a leader. During a transfer, a leader still answers
    /// reads, except those that need a time entry.
    pub(super) fn follows_read_without_leader(&self, queue: usize, seq: Seq) -> bool {
        self.queues[queue].returned > 0 && {
            let group = self.pipeline.get(seq).map(|pending| pending.group);
            let mut earlier = self.pipeline.newest_first().rev().take_while(|(other, _)| *other != seq);
            earlier.any(|(_, earlier)| {
                earlier.state == RequestState::Returned
                    && matches!(earlier.reason, RetryReason::NoLeader | RetryReason::LogFull)
                    && Some(earlier.group) == group
            })
        }
    }

    /// Whether a later request may write to the same slot.
    pub(super) fn has_later_request(&self, seq: Seq) -> bool {
        let slot = self.pipeline.get(seq).map(|pending| pending.slot);
        let mut later = self.pipeline.newest_first().take_while(|(other, _)| *other != seq);
        later.any(|(_, later)| {
            Some(later.slot) == slot && matches!(later.kind, RequestKind::Write | RequestKind::Read)
        })
    }

    /// Completes a read of the local replica. If that replica does not have the key's slot, the leader must answer.
    pub(super) fn on_stale_read<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        let is_overtaken = result.is_err() && self.has_later_request(seq);
        let pending = self.pipeline.expect(seq);
        if (is_overtaken || matches!(result, Err(Error::NotLeader { .. })))
            && let Owner::There(leader) = context.owner_of(pending.group)
        {
            let text = moved(context, pending.slot, leader);
            self.answer(context, seq, false, |writer| writer.error(text));
        } else if result
            .is_err_and(|error| matches!(error, Error::Moved { .. }) || context.is_dynamic(pending.group))
        {
            if is_overtaken {
                // A second attempt could see the connection's later writes.
                return self.answer(context, seq, false, |writer| {
                    writer.error("TRYAGAIN the slot is moving to another group")
                });
            }
            pending.kind = RequestKind::Read;
            let queue = usize::from(pending.queue);
            self.hold_again(context, seq);
            self.release(context, now, queue);
        } else {
            self.finish(context, now, seq, result, reply);
        }
    }
}
