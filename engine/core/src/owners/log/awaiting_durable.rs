//! What waits for the log to become durable: messages that vouch for a write, and writes whose groups must be notified.
//!
//! Tickets become durable in order, so both are queues in ticket order.

use std::collections::VecDeque;

use logdrive_shard::{AppendReply, HeartbeatReply, Route, Term, TermReport, VoteReply, VoteRequest};
use logdrive_wal::Ticket;

use crate::base::slot::SlotState;

/// A message that is delivered once its ticket is durable.
#[derive(Clone, Debug)]
pub(crate) enum DeferredBody {
    AppendReply(AppendReply),
    HeartbeatReply(HeartbeatReply),
    VoteRequest(VoteRequest),
    VoteReply(VoteReply),
    TermReport(TermReport),
    /// For this core itself.
    LocalNotice(LocalNotice),
}

/// A write that the core itself waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LocalNotice {
    /// The candidate's vote for itself.
    Vote(Term),
    /// A replica was created, and may now be announced.
    ReplicaCreated,
}

/// A message that a step has deferred.
#[derive(Clone, Debug)]
pub(crate) struct Deferred {
    /// The write that it waits for; `u64::MAX` until its step ends.
    pub(crate) ticket: Ticket,
    pub(crate) slot: u32,
    /// The `history` of the message's address: the group's creation id, combined with replica numbers if it uses them.
    pub(crate) history: u32,
    /// The connection it was meant for.
    pub(crate) connection: u32,
    pub(crate) to: Route,
    pub(crate) body: DeferredBody,
}

/// The maximum number of deferred messages. Further ones are dropped, as on a lossy network, and the peers retry. The limit matters while the
/// disk is full: peers keep sending, and no deferred reply can leave.
const DEFERRED_MAX: usize = 1 << 17;

impl Deferred {
    /// The vote of the candidate in `slot` for itself.
    pub(crate) fn own_vote(slot: u32, term: Term) -> Deferred {
        Deferred::own(slot, LocalNotice::Vote(term))
    }

    /// A notice to this core about the group in `slot`.
    pub(crate) fn own(slot: u32, own: LocalNotice) -> Deferred {
        let (ticket, to, body) = (Ticket(u64::MAX), Route::NONE, DeferredBody::LocalNotice(own));
        Deferred { ticket, slot, history: 0, connection: 0, to, body }
    }
}

/// A group's write that is not durable yet: entries up to `last`, of one epoch, in one ticket's batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingWrite {
    ticket: Ticket,
    pub(crate) slot: u32,
    pub(crate) epoch: u32,
    pub(crate) last: u64,
}

/// The deferred messages and pending writes of a core.
#[derive(Debug, Default)]
pub(super) struct AwaitingDurable {
    deferred: VecDeque<Deferred>,
    /// How many messages the current step has deferred. They get their ticket when it ends.
    open: usize,
    writes: VecDeque<PendingWrite>,
    /// The wrapping sequence number of the first pending write.
    base: u32,
}

impl AwaitingDurable {
    /// Whether the limit of deferred messages is reached.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.deferred.len() >= DEFERRED_MAX
    }

    /// The number of deferred messages.
    pub(super) fn deferred(&self) -> u64 {
        self.deferred.len() as u64
    }

    /// The upper bound of that number. Each group can add a few local notices, which bypass the limit.
    pub(super) fn deferred_max(&self, groups: u64) -> u64 {
        DEFERRED_MAX as u64 + 4 * groups
    }

    /// Defers a message until the writes of the current step are durable.
    #[inline]
    pub(super) fn defer(&mut self, deferred: Deferred) {
        self.deferred.push_back(deferred);
        self.open += 1;
    }

    /// The step ended; its writes are covered by `ticket`.
    #[inline]
    pub(super) fn seal(&mut self, ticket: Ticket) {
        while self.open > 0 {
            let at = self.deferred.len() - self.open;
            self.deferred[at].ticket = ticket;
            self.open -= 1;
        }
    }

    /// Drops the messages of a step whose write the log refused. Returns their number.
    pub(super) fn drop_open(&mut self) -> u64 {
        let dropped = self.open;
        self.deferred.truncate(self.deferred.len() - dropped);
        self.open = 0;
        dropped as u64
    }

    /// The next deferred message that may be delivered.
    #[inline]
    pub(super) fn pop_deferred(&mut self, durable: Ticket) -> Option<Deferred> {
        if self.deferred.front()?.ticket > durable {
            return None;
        }
        self.deferred.pop_front()
    }

    /// Notes that entries up to `last` were written under `ticket`.
    #[inline]
    pub(super) fn note_write(
        &mut self,
        hot: &mut SlotState,
        slot: u32,
        ticket: Ticket,
        epoch: u32,
        last: u64,
    ) {
        let at = hot.last_write.wrapping_sub(self.base) as usize;
        if let Some(write) = self.writes.get_mut(at)
            && (write.slot, write.ticket, write.epoch) == (slot, ticket, epoch)
        {
            write.last = last;
            return;
        }
        hot.last_write = self.base.wrapping_add(self.writes.len() as u32);
        self.writes.push_back(PendingWrite { ticket, slot, epoch, last });
    }

    /// The slot of the write `ahead` positions from the front.
    #[inline]
    pub(super) fn peek_write(&self, ahead: usize) -> Option<u32> {
        Some(self.writes.get(ahead)?.slot)
    }

    /// The next write that is durable.
    #[inline]
    pub(super) fn pop_durable_write(&mut self, durable: Ticket) -> Option<PendingWrite> {
        if self.writes.front()?.ticket > durable {
            return None;
        }
        self.base = self.base.wrapping_add(1);
        self.writes.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::LogIndex;
    use logdrive_wal::StreamSlot;

    use super::*;

    fn vote(slot: u32) -> Deferred {
        Deferred::own_vote(slot, Term(1))
    }

    #[test]
    fn deferred_messages_wait_for_their_steps_ticket() {
        let mut waiting = AwaitingDurable::default();
        waiting.defer(vote(1));
        waiting.defer(vote(2));
        waiting.seal(Ticket(5));
        waiting.defer(vote(3));
        waiting.seal(Ticket(6));
        assert!(waiting.pop_deferred(Ticket(4)).is_none());
        assert_eq!(waiting.pop_deferred(Ticket(5)).expect("due").slot, 1);
        assert_eq!(waiting.pop_deferred(Ticket(5)).expect("due").slot, 2);
        assert!(waiting.pop_deferred(Ticket(5)).is_none());
        waiting.defer(vote(4));
        assert_eq!(waiting.drop_open(), 1);
        assert_eq!(waiting.pop_deferred(Ticket(9)).expect("due").slot, 3);
        assert!(waiting.pop_deferred(Ticket(9)).is_none());
    }

    #[test]
    fn writes_in_one_batch_coalesce_per_slot_and_epoch() {
        let mut waiting = AwaitingDurable::default();
        let mut states: Vec<SlotState> =
            (0..2).map(|n| SlotState::new(StreamSlot(n), 1, LogIndex(0))).collect();
        for (slot, ticket, epoch, last) in
            [(0, 1, 0, 1), (1, 1, 0, 1), (0, 1, 0, 2), (0, 1, 1, 2), (0, 1, 1, 3), (1, 2, 0, 2), (0, 2, 1, 4)]
        {
            waiting.note_write(&mut states[slot as usize], slot, Ticket(ticket), epoch, last);
        }
        let mut popped = Vec::new();
        while let Some(write) = waiting.pop_durable_write(Ticket(1)) {
            popped.push((write.slot, write.epoch, write.last));
        }
        assert_eq!(popped, [(0, 0, 2), (1, 0, 1), (0, 1, 3)]);
        // The position of a completed write is not mistaken for that of a later one.
        waiting.note_write(&mut states[1], 1, Ticket(2), 0, 3);
        waiting.note_write(&mut states[1], 1, Ticket(3), 0, 4);
        let mut popped = Vec::new();
        while let Some(write) = waiting.pop_durable_write(Ticket(9)) {
            popped.push((write.slot, write.epoch, write.last));
        }
        assert_eq!(popped, [(1, 0, 3), (0, 1, 4), (1, 0, 4)]);
    }
}
