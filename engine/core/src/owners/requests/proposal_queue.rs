//! The unanswered proposals of each group, in index order.

use logdrive_shard::Term;

use crate::base::slot::SlotState;
use crate::base::window::NIL;
use crate::ids::PortId;

/// A proposal that is appended and not answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingProposal {
    pub(super) token: u64,
    pub(super) index: u64,
    pub(super) term: Term,
    pub(super) port: PortId,
    pub(super) bytes: u32,
    next: u32,
}

/// All proposals of a core that wait, as one queue per group in one slab; [`SlotState`] has the ends.
#[derive(Debug, Default)]
pub(super) struct ProposalQueues {
    slab: Vec<PendingProposal>,
    free: Vec<u32>,
}

impl ProposalQueues {
    /// Appends a proposal, with its index and term, to a group's queue.
    #[inline]
    pub(super) fn push(
        &mut self,
        hot: &mut SlotState,
        (port, token): (PortId, u64),
        (index, term): (u64, Term),
        bytes: u32,
    ) {
        let pending = PendingProposal { token, index, term, port, bytes, next: NIL };
        let at = match self.free.pop() {
            Some(free) => {
                self.slab[free as usize] = pending;
                free
            }
            None => {
                self.slab.push(pending);
                (self.slab.len() - 1) as u32
            }
        };
        if hot.pending_head == NIL {
            hot.pending_head = at;
        } else {
            self.slab[hot.pending_tail as usize].next = at;
        }
        hot.pending_tail = at;
    }

    /// A group's first proposal.
    pub(super) fn first(&self, hot: &SlotState) -> Option<&PendingProposal> {
        (hot.pending_head != NIL).then(|| &self.slab[hot.pending_head as usize])
    }

    /// A group's last proposal.
    pub(super) fn last(&self, hot: &SlotState) -> Option<&PendingProposal> {
        (hot.pending_head != NIL).then(|| &self.slab[hot.pending_tail as usize])
    }

    /// Takes a group's first proposal if it is the one at `index`.
    #[inline]
    pub(super) fn pop_at(&mut self, hot: &mut SlotState, index: u64) -> Option<PendingProposal> {
        let at = hot.pending_head;
        if at == NIL || self.slab[at as usize].index != index {
            return None;
        }
        let pending = self.slab[at as usize];
        hot.pending_head = pending.next;
        self.free.push(at);
        Some(pending)
    }

    /// Removes a group's proposals up to `index`, and passes each to `gone`.
    pub(super) fn cut_until(
        &mut self,
        hot: &mut SlotState,
        index: u64,
        mut gone: impl FnMut(PendingProposal),
    ) {
        while hot.pending_head != NIL && self.slab[hot.pending_head as usize].index <= index {
            let at = hot.pending_head;
            let pending = self.slab[at as usize];
            hot.pending_head = pending.next;
            self.free.push(at);
            gone(pending);
        }
    }

    /// Removes a group's proposals after `index`, and passes each to `gone`.
    pub(super) fn cut_after(
        &mut self,
        hot: &mut SlotState,
        index: u64,
        mut gone: impl FnMut(PendingProposal),
    ) {
        let mut kept = NIL;
        let mut at = hot.pending_head;
        while at != NIL && self.slab[at as usize].index <= index {
            kept = at;
            at = self.slab[at as usize].next;
        }
        if kept == NIL {
            hot.pending_head = NIL;
        } else {
            self.slab[kept as usize].next = NIL;
        }
        hot.pending_tail = kept;
        while at != NIL {
            let pending = self.slab[at as usize];
            self.free.push(at);
            gone(pending);
            at = pending.next;
        }
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::LogIndex;
    use logdrive_wal::StreamSlot;

    use super::*;

    #[test]
    fn proposals_complete_by_index_and_fail_when_truncated() {
        let mut hot = SlotState::new(StreamSlot(0), 1, LogIndex(0));
        let mut proposals = ProposalQueues::default();
        for index in [2, 3, 5, 6] {
            proposals.push(&mut hot, (PortId(0), index * 10), (index, Term(1)), 1);
        }
        assert!(proposals.pop_at(&mut hot, 1).is_none());
        assert_eq!(proposals.pop_at(&mut hot, 2).expect("first").token, 20);
        let mut gone = Vec::new();
        proposals.cut_after(&mut hot, 3, |pending| gone.push(pending.index));
        assert_eq!(gone, [5, 6]);
        proposals.push(&mut hot, (PortId(0), 77), (9, Term(1)), 1);
        assert_eq!(proposals.pop_at(&mut hot, 3).expect("kept").token, 30);
        assert_eq!(proposals.pop_at(&mut hot, 9).expect("new").token, 77);
        assert_eq!(hot.pending_head, NIL);
        proposals.push(&mut hot, (PortId(0), 1), (10, Term(1)), 1);
        gone.clear();
        proposals.cut_after(&mut hot, 0, |pending| gone.push(pending.index));
        assert_eq!(gone, [10]);
        assert_eq!((hot.pending_head, hot.pending_tail), (NIL, NIL));
        assert!(proposals.slab.len() <= 4, "the slab is used again");
    }

    #[test]
    fn proposals_covered_by_snapshot_do_not_block_later_ones() {
        let mut hot = SlotState::new(StreamSlot(0), 1, LogIndex(0));
        let mut proposals = ProposalQueues::default();
        for index in [2, 3, 5] {
            proposals.push(&mut hot, (PortId(0), index * 10), (index, Term(1)), 1);
        }
        assert!(proposals.pop_at(&mut hot, 5).is_none(), "what was proposed first is answered first");
        let mut gone = Vec::new();
        proposals.cut_until(&mut hot, 1, |pending| gone.push(pending.index));
        assert!(gone.is_empty());
        proposals.cut_until(&mut hot, 4, |pending| gone.push(pending.index));
        assert_eq!(gone, [2, 3]);
        assert_eq!(proposals.pop_at(&mut hot, 5).expect("behind the snapshot").token, 50);
        proposals.push(&mut hot, (PortId(0), 60), (6, Term(1)), 1);
        proposals.cut_until(&mut hot, 6, |pending| gone.push(pending.index));
        assert_eq!((gone.len(), hot.pending_head), (3, NIL));
        proposals.push(&mut hot, (PortId(0), 70), (7, Term(1)), 1);
        assert_eq!(proposals.pop_at(&mut hot, 7).expect("new").token, 70);
    }
}
