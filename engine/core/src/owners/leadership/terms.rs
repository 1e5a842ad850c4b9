//! Which leaders and terms the program has been told of.

use logdrive_shard::{Group, GroupId, LogIndex, NodeId, Term};

use crate::api::GroupEvent;
use crate::mutant;

#[derive(Clone, Copy, Debug, Default)]
struct Told {
    leader: NodeId,
    term: Term,
    is_ready: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Terms {
    /// The slots that may have news in this turn.
    touched: Vec<u32>,
    /// By slot.
    told: Vec<Told>,
}

impl Terms {
    #[cold]
    pub(crate) fn touch(&mut self, slot: u32) {
        self.touched.push(slot);
    }

    #[inline]
    pub(crate) fn take_touched(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.touched)
    }

    /// The slot has a new replica.
    pub(crate) fn forget(&mut self, slot: u32) {
        if let Some(told) = self.told.get_mut(slot as usize) {
            *told = Told::default();
        }
    }

    /// The events that the program has not had yet.
    pub(crate) fn news(
        &mut self,
        slot: u32,
        group: GroupId,
        raft: &Group,
        applied: LogIndex,
    ) -> [Option<GroupEvent>; 2] {
        self.told.resize(self.told.len().max(slot as usize + 1), Told::default());
        let (told, leader, term) = (&mut self.told[slot as usize], raft.leader(), raft.term());
        let is_new = leader != told.leader || (leader.is_some() && term != told.term);
        if is_new {
            *told = Told { leader, term, is_ready: false };
        }
        // A term that begins after a freeze may also be one of the group that takes the keys.
        let is_frozen = raft.closed_by().is_some_and(|intent| intent.merge_partner().is_some());
        let gets_ready =
            is_ready(raft, applied) && !is_frozen && !std::mem::replace(&mut told.is_ready, true);
        [
            is_new.then_some(GroupEvent::leader_in_term(group, leader, term)),
            gets_ready.then_some(GroupEvent::leader_ready(group, term, applied)),
        ]
    }
}

/// Whether this member leads, and has applied all entries of earlier terms.
pub(crate) fn is_ready(raft: &Group, applied: LogIndex) -> bool {
    raft.is_leader() && (applied >= raft.last_term_start() || mutant::READY_WHEN_ELECTED.on())
}
