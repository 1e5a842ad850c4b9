//! Finding the group of a replica that has lost touch with it.
//!
//! A replica offers its slot only to the members that it knows. If the group has moved and those have left the cluster, nobody would
//! tell it. So a replica that stays without a leader offers its slot to all other nodes too. Any that has a replica or a tombstone
//! answers with a committed configuration, and only that can retire it.

use logdrive_shard::{Config as ShardConfig, Group, Moment};

use super::schedule::after_elections;
use super::sharing::send_share;
use crate::activities::peers::pulses::heard_nodes;
use crate::owners::dynamic::{Dynamic, FIRST_ELECTIONS, Search};
use crate::owners::groups::Groups;
use crate::owners::peers::Peers;
use crate::parts::Parts;

const PAUSE_ELECTIONS_MAX: u32 = 32;
/// A search ends early after this many offers, and the next one continues from there.
const OFFERS_MAX: usize = 4096;

/// A link went up or down, which may have left replicas without a leader.
pub(crate) fn schedule_search(
    rafts: &[Group],
    config: &ShardConfig,
    dynamic: &mut Dynamic,
    groups: &Groups,
    now: Moment,
) {
    let has_dynamic = rafts.len() > groups.table().configured().len();
    if has_dynamic && dynamic.search.due == Moment::NEVER {
        dynamic.search.due = after_elections(config, now, FIRST_ELECTIONS);
        dynamic.next_poll = dynamic.next_poll.min(dynamic.search.due);
    }
}

pub(super) fn search_when_due(
    parts: &mut Parts,
    rafts: &[Group],
    config: &ShardConfig,
    dynamic: &mut Dynamic,
) {
    if parts.now < dynamic.search.due {
        return;
    }
    let first = dynamic.search.next_slot.max(parts.groups.table().configured().len());
    let (heard, mut offers) = (heard_nodes(&parts.peers, parts.me, parts.now), 0);
    for (at, raft) in rafts.iter().enumerate().skip(first) {
        if offers >= OFFERS_MAX {
            (dynamic.search.next_slot, dynamic.search.due) = (at, after_elections(config, parts.now, 1));
            return;
        }
        if raft.is_member() && !heard.contains(&raft.leader()) {
            dynamic.search.has_found = true;
            offers += offer_to_strangers(rafts, &parts.groups, &mut parts.peers, at as u32);
        }
    }
    let Search { pause_elections, has_found, .. } = std::mem::replace(&mut dynamic.search, Search::NONE);
    if has_found {
        dynamic.search.pause_elections = PAUSE_ELECTIONS_MAX.min(2 * pause_elections);
        dynamic.search.due = after_elections(config, parts.now, dynamic.search.pause_elections);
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
