//! Finding the group of a replica that has lost touch with it.
//!
//! A replica offers its slot only to the members that it knows. If the group has moved and those have left the cluster, nobody would
//! tell it. So a replica that stays without a leader offers its slot to all other nodes too. Any that has a replica or a tombstone
//! answers with a committed configuration, and only that can retire it.

use logdrive_shard::Moment;
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::state::Core;

/// Election timeouts from a change of links to the first search. The pause then doubles.
const FIRST_ELECTIONS: u32 = 2;
const PAUSE_ELECTIONS_MAX: u32 = 32;
/// A search ends early after this many offers, and the next one continues from there.
const OFFERS_MAX: usize = 4096;

pub(super) struct Search {
    pub(super) due: Moment,
    pause_elections: u32,
    next_slot: usize,
    /// Some slot before `next_slot` had no leader.
    has_found: bool,
}

impl Search {
    pub(super) const NONE: Search =
        Search { due: Moment::NEVER, pause_elections: FIRST_ELECTIONS, next_slot: 0, has_found: false };
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// A link went up or down, which may have left replicas without a leader.
    pub(in crate::core) fn schedule_search(&mut self) {
        let has_dynamic = self.raft.len() > self.parts.groups.table().configured().len();
        if has_dynamic && self.dynamic.search.due == Moment::NEVER {
            self.dynamic.search.due = self.after_elections(FIRST_ELECTIONS);
            self.dynamic.next_poll = self.dynamic.next_poll.min(self.dynamic.search.due);
        }
    }

    pub(super) fn search_when_due(&mut self) {
        if self.parts.now < self.dynamic.search.due {
            return;
        }
        let first = self.dynamic.search.next_slot.max(self.parts.groups.table().configured().len());
        let (heard, mut offers) = (self.heard_nodes(), 0);
        for at in first..self.raft.len() {
            if offers >= OFFERS_MAX {
                (self.dynamic.search.next_slot, self.dynamic.search.due) = (at, self.after_elections(1));
                return;
            }
            if self.raft[at].is_member() && !heard.contains(&self.raft[at].leader()) {
                self.dynamic.search.has_found = true;
                offers += self.offer_to_strangers(at as u32);
            }
        }
        let Search { pause_elections, has_found, .. } =
            std::mem::replace(&mut self.dynamic.search, Search::NONE);
        if has_found {
            self.dynamic.search.pause_elections = PAUSE_ELECTIONS_MAX.min(2 * pause_elections);
            self.dynamic.search.due = self.after_elections(self.dynamic.search.pause_elections);
        }
    }

    /// Returns the number of offers.
    fn offer_to_strangers(&mut self, slot: u32) -> usize {
        let mut offers = 0;
        for at in 0..self.parts.peers.len() {
            let link = &self.parts.peers[at];
            let is_stranger = !self.raft[slot as usize].membership().contains(link.node());
            if is_stranger && link.is_up() && link.has_room() && !link.shares(slot) {
                self.send_share(at, slot, false);
                offers += 1;
            }
        }
        offers
    }
}
