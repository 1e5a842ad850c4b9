//! Finding the group of a replica that has lost touch with it.
//!
//! A replica offers its slot only to the members that it knows. If the group has moved and those have left the cluster, nobody would
//! tell it. So a replica that stays without a leader offers its slot to all other nodes too. Any that has a replica or a tombstone
//! answers with a committed configuration, and only that can retire it.

use logdrive_shard::{Group, Moment};

use crate::consensus::pulses::heard_nodes;
use crate::consensus::schedule::after_elections;
use crate::consensus::sharing::send_share;
use crate::owners::dynamic::{FIRST_ELECTIONS, Search};
use crate::owners::groups::Groups;
use crate::owners::peers::Peers;
use crate::parts::Parts;

const PAUSE_ELECTIONS_MAX: u32 = 32;
/// A search ends early after this many offers, and the next one continues from there.
const OFFERS_MAX: usize = 4096;

/// A link went up or down, which may have left replicas without a leader.
pub(crate) fn schedule_search(parts: &mut Parts, rafts: &[Group]) {
    let has_dynamic = rafts.len() > parts.groups.table().configured().len();
    if has_dynamic && parts.dynamic.search.due == Moment::NEVER {
        parts.dynamic.search.due = after_elections(&parts.config, parts.now, FIRST_ELECTIONS);
        parts.dynamic.next_poll = parts.dynamic.next_poll.min(parts.dynamic.search.due);
    }
}

pub(super) fn search_when_due(parts: &mut Parts, rafts: &[Group]) {
    if parts.now < parts.dynamic.search.due {
        return;
    }
    let first = parts.dynamic.search.next_slot.max(parts.groups.table().configured().len());
    let (heard, mut offers) = (heard_nodes(parts), 0);
    for (at, raft) in rafts.iter().enumerate().skip(first) {
        if offers >= OFFERS_MAX {
            (parts.dynamic.search.next_slot, parts.dynamic.search.due) =
                (at, after_elections(&parts.config, parts.now, 1));
            return;
        }
        if raft.is_member() && !heard.contains(&raft.leader()) {
            parts.dynamic.search.has_found = true;
            offers += offer_to_strangers(rafts, &parts.groups, &mut parts.peers, at as u32);
        }
    }
    let Search { pause_elections, has_found, .. } =
        std::mem::replace(&mut parts.dynamic.search, Search::NONE);
    if has_found {
        parts.dynamic.search.pause_elections = PAUSE_ELECTIONS_MAX.min(2 * pause_elections);
        parts.dynamic.search.due =
            after_elections(&parts.config, parts.now, parts.dynamic.search.pause_elections);
    }
}

/// Returns the number of offers.
fn offer_to_strangers(rafts: &[Group], groups: &Groups, peers: &mut Peers, slot: u32) -> usize {
    let mut offers = 0;
    for at in 0..peers.len() {
        let link = &peers[at];
        let is_stranger = !rafts[slot as usize].membership().contains(link.node());
        if is_stranger && link.is_up() && link.has_room() && !link.shares(slot) {
            send_share(groups, peers, at, slot, false);
            offers += 1;
        }
    }
    offers
}
