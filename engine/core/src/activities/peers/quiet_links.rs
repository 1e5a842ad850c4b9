//! Deciding which links no group needs, and waking them again. `peers/link/quiet.rs` has the protocol.

use logdrive_shard::{Group, Moment, VOTERS_MAX};

use super::pulses::send_pulse;
use crate::owners::groups::Groups;
use crate::owners::log::promise::Promises;
use crate::owners::machine::clocks::Clocks;
use crate::owners::peers::Peers;
use crate::parts::Parts;

/// With fewer peers, all links that stay open are active: they cost little, and failures show sooner.
const QUIET_FROM_PEERS: usize = VOTERS_MAX;

pub(super) fn maybe_become_idle(rafts: &[Group], groups: &Groups, peers: &mut Peers, now: Moment, at: usize) {
    if !peers[at].poll_idle_check(now) {
        return;
    }
    let link = &peers[at];
    let will_close =
        link.may_close() && link.slots().is_empty() && peers.demand.cores_of(link.node()).is_some();
    if (will_close || peers.has_nodes(QUIET_FROM_PEERS))
        && !link.slots().iter().rev().any(|&slot| needs_link(rafts, groups, peers, slot, at))
    {
        peers[at].become_idle();
    }
}

/// Whether a group that has a slot at both ends depends on the link. A configured group has a slot on every node.
pub(crate) fn needs_link(rafts: &[Group], groups: &Groups, peers: &Peers, slot: u32, at: usize) -> bool {
    let (group, link) = (&rafts[slot as usize], &peers[at]);
    groups.table().is_dynamic(slot)
        || link.redirects(slot)
        || group.leader() == link.node()
        || group.membership().contains(link.node())
        || group.committed_membership().1.contains(link.node())
}

pub(crate) fn wake_link(parts: &mut Parts, promises: &Promises, clocks: &Clocks, at: usize) {
    if parts.peers.wake(at, parts.now) {
        send_pulse(parts, promises, clocks, at);
    }
}

pub(super) fn on_peer_idle(
    parts: &mut Parts,
    promises: &Promises,
    clocks: &Clocks,
    at: usize,
    is_idle: bool,
) {
    parts.peers[at].set_peer_idle(is_idle);
    if !is_idle {
        wake_link(parts, promises, clocks, at);
    }
}

/// Wakes a link if its frame holds a message, and adds any change of state to the frame.
#[cold]
pub(super) fn finish_idle_frame(parts: &mut Parts, promises: &Promises, clocks: &Clocks, at: usize) {
    if parts.peers[at].has_messages() {
        wake_link(parts, promises, clocks, at);
    }
    parts.peers[at].announce_idle();
}
