//! Requests whose group has split, or has no replica on this node.

use logdrive::api::Error;
use logdrive_shard::{LogIndex, Moment};

use super::Connection;
use super::errors::moved;
use super::pipeline::{RequestKind, Seq};
use crate::redis::backend::Backend;
use crate::redis::context::{CoreContext, Owner};
use crate::redis::slots::SlotMap;

impl Connection {
    /// Addresses the pending requests by a new map.
    ///
    /// Requests in flight to the parent may come back, and later ones must not overtake them at the child. So each queue takes a kind
    /// that none of its requests has, which holds them until nothing is in flight.
    pub(crate) fn on_split(&mut self, slots: &SlotMap) {
        self.pipeline.iter_mut().for_each(|pending| pending.group = slots.group_of(pending.slot));
        self.queues.iter_mut().for_each(|queue| queue.kind = RequestKind::Barrier);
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
        let pending = self.pipeline.expect(seq);
        if let Err(Error::NotLeader { .. }) = result
            && let Owner::There(leader) = context.owner_of(pending.group)
        {
            let text = moved(context, pending.slot, leader);
            self.answer(context, seq, false, |writer| writer.error(text));
        } else if result
            .is_err_and(|error| matches!(error, Error::Moved { .. }) || context.is_dynamic(pending.group))
        {
            pending.kind = RequestKind::Read;
            let queue = usize::from(pending.queue);
            self.hold_again(context, seq);
            self.release(context, now, queue);
        } else {
            self.finish(context, now, seq, result, reply);
        }
    }
}
