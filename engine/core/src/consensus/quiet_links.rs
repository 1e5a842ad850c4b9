//! Deciding which links no group needs, and waking them again. `peers/link/quiet.rs` has the protocol.

use logdrive_shard::{Group, VOTERS_MAX};

use super::pulses::send_pulse;
use crate::parts::Parts;

/// With fewer peers, all links that stay open are active: they cost little, and failures show sooner.
const QUIET_FROM_PEERS: usize = VOTERS_MAX;

pub(crate) fn maybe_become_idle(parts: &mut Parts, rafts: &[Group], at: usize) {
    if !parts.peers[at].poll_idle_check(parts.now) {
        return;
    }
    let link = &parts.peers[at];
    let will_close =
        link.may_close() && link.slots().is_empty() && parts.peers.demand.cores_of(link.node()).is_some();
    if (will_close || parts.peers.has_nodes(QUIET_FROM_PEERS))
        && !parts.dynamic.orphans.values().any(|orphan| orphan.links.contains(&at))
        && !link.slots().iter().rev().any(|&slot| needs_link(parts, rafts, slot, at))
    {
        parts.peers[at].become_idle();
    }
}

/// Whether a group that has a slot at both ends depends on the link. A configured group has a slot on every node.
pub(super) fn needs_link(parts: &Parts, rafts: &[Group], slot: u32, at: usize) -> bool {
    let (group, link) = (&rafts[slot as usize], &parts.peers[at]);
    parts.groups.table().is_dynamic(slot)
        || link.redirects(slot)
        || group.leader() == link.node()
        || group.membership().contains(link.node())
        || group.committed_membership().1.contains(link.node())
}

pub(crate) fn wake_link(parts: &mut Parts, at: usize) {
    if parts.peers.wake(at, parts.now) {
        send_pulse(parts, at);
    }
}

pub(crate) fn on_peer_idle(parts: &mut Parts, at: usize, is_idle: bool) {
    parts.peers[at].set_peer_idle(is_idle);
    if !is_idle {
        wake_link(parts, at);
    }
}

/// Wakes a link if its frame holds a message, and adds any change of state to the frame.
#[cold]
pub(crate) fn finish_idle_frame(parts: &mut Parts, at: usize) {
    if parts.peers[at].has_messages() {
        wake_link(parts, at);
    }
    parts.peers[at].announce_idle();
}
