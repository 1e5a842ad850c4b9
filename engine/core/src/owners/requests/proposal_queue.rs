//! The unanswered proposals of each group, in index order.

use logdrive_shard::{Moment, Term};

use crate::base::slot::SlotState;
use crate::base::stages::Stamps;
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
    pub(super) stamps: Stamps,
    next: u32,
    /// In a group's last proposal, by [`Milestone`]: the latest one with that stamp, or `NIL`. It is valid if the first one has the stamp.
    stamped: [u32; 2],
}

/// What a group's entries reach in the order of their indexes.
#[derive(Clone, Copy)]
pub(crate) enum Milestone {
    Logged,
    Committed,
}

impl Milestone {
    #[inline(always)]
    fn of(self, proposal: &mut PendingProposal) -> &mut Moment {
        match self {
            Milestone::Logged => &mut proposal.stamps.logged,
            Milestone::Committed => &mut proposal.stamps.confirmed,
        }
    }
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
        stamps: Stamps,
    ) {
        let stamped = self.last(hot).map_or([NIL; 2], |last| last.stamped);
        let pending = PendingProposal { token, index, term, port, bytes, stamps, next: NIL, stamped };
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

    /// Stamps a group's proposals up to `index`. It visits each only once, however long the queue is.
    #[inline(always)]
    pub(super) fn stamp(&mut self, hot: &SlotState, milestone: Milestone, index: u64, now: Moment) {
        let (mut at, tail) = (hot.pending_head, hot.pending_tail as usize);
        let Some(first) = self.slab.get_mut(at as usize) else { return };
        let mut latest = NIL;
        if *milestone.of(first) != Moment::NEVER {
            latest = self.slab[tail].stamped[milestone as usize];
            at = self.slab.get(latest as usize).map_or(at, |latest| latest.next);
        }
        while let Some(proposal) = self.slab.get_mut(at as usize).filter(|next| next.index <= index) {
            let stamp = milestone.of(proposal);
            *stamp = now.min(*stamp);
            (latest, at) = (at, proposal.next);
        }
        self.slab[tail].stamped[milestone as usize] = latest;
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
    pub(super) fn pop_at(&mut self, hot: &mut SlotState, index: u64) -> Option<&PendingProposal> {
        let at = hot.pending_head;
        if at == NIL || self.slab[at as usize].index != index {
            return None;
        }
        let pending = &self.slab[at as usize];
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
            self.slab[kept as usize].stamped = [NIL; 2];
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
            proposals.push(&mut hot, (PortId(0), index * 10), (index, Term(1)), 1, Stamps::default());
        }
        assert!(proposals.pop_at(&mut hot, 1).is_none());
        assert_eq!(proposals.pop_at(&mut hot, 2).expect("first").token, 20);
        let mut gone = Vec::new();
        proposals.cut_after(&mut hot, 3, |pending| gone.push(pending.index));
        assert_eq!(gone, [5, 6]);
        proposals.push(&mut hot, (PortId(0), 77), (9, Term(1)), 1, Stamps::default());
        assert_eq!(proposals.pop_at(&mut hot, 3).expect("kept").token, 30);
        assert_eq!(proposals.pop_at(&mut hot, 9).expect("new").token, 77);
        assert_eq!(hot.pending_head, NIL);
        proposals.push(&mut hot, (PortId(0), 1), (10, Term(1)), 1, Stamps::default());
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
            proposals.push(&mut hot, (PortId(0), index * 10), (index, Term(1)), 1, Stamps::default());
        }
        assert!(proposals.pop_at(&mut hot, 5).is_none(), "what was proposed first is answered first");
        let mut gone = Vec::new();
        proposals.cut_until(&mut hot, 1, |pending| gone.push(pending.index));
        assert!(gone.is_empty());
        proposals.cut_until(&mut hot, 4, |pending| gone.push(pending.index));
        assert_eq!(gone, [2, 3]);
        assert_eq!(proposals.pop_at(&mut hot, 5).expect("behind the snapshot").token, 50);
        proposals.push(&mut hot, (PortId(0), 60), (6, Term(1)), 1, Stamps::default());
        proposals.cut_until(&mut hot, 6, |pending| gone.push(pending.index));
        assert_eq!((gone.len(), hot.pending_head), (3, NIL));
        proposals.push(&mut hot, (PortId(0), 70), (7, Term(1)), 1, Stamps::default());
        assert_eq!(proposals.pop_at(&mut hot, 7).expect("new").token, 70);
    }
}
