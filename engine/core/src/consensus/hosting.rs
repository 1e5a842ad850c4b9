//! What this node knows of its own replica of a group, and of the group's leader.

use std::time::Duration;

use logdrive_shard::{Config as ShardConfig, Group, GroupId, NodeId, ReplicaNumber};

use super::schedule::awaits_log_restart;
use crate::base::replica::LEVEL_WITH_REPLICAS;
use crate::base::slot::SlotFlags;
use crate::ids::Slot;
use crate::owners::groups::Groups;
use crate::owners::peers::link::Link;
use crate::parts::Parts;

/// The real slot for a [`Slot::by_id`], or `None` if this core has no replica of that dynamic group.
#[inline]
pub(crate) fn resolve(groups: &Groups, slot: Slot) -> Option<Slot> {
    match slot.id() {
        None => Some(slot),
        Some(group) => hosted_slot(groups, group).map(Slot),
    }
}

#[inline(never)]
pub(crate) fn hosted_slot(groups: &Groups, group: GroupId) -> Option<u32> {
    groups.slot_of(group).filter(|slot| !groups.is_vacant(*slot))
}

/// Notes whether a group's messages need replica numbers. They do not while all replicas are first ones.
pub(crate) fn note_numbers(parts: &mut Parts, rafts: &[Group], slot: u32) {
    let at = slot as usize;
    let is_plain = parts.groups.replica(slot).number == ReplicaNumber::FIRST
        && !rafts[at].membership().has_later_replicas()
        && !awaits_log_restart(&parts.dynamic, slot)
        && parts.peers.iter().all(|link| link.number(slot) == ReplicaNumber::FIRST);
    let flags = &mut parts.groups[slot].flags;
    flags.clear(SlotFlags::NUMBERED);
    if !is_plain {
        flags.set(SlotFlags::NUMBERED);
        parts.invitations.queue(parts.now, slot);
    }
}

/// The leader, as far as this node knows. If it has no replica, the leader announces itself. Older versions do not, and then
/// this returns a node that should know better: a voter of the configuration that retired the local replica, or else any node
/// with a replica.
pub(crate) fn known_leader(parts: &Parts, rafts: &[Group], slot: u32) -> NodeId {
    let leader = rafts[slot as usize].serving_node();
    if is_hosted(rafts, &parts.groups, slot) {
        return leader;
    }
    let links = || parts.peers.iter().filter(|link| link.is_up());
    if let Some(link) = links().find(|link| link.leads(slot)) {
        return link.node();
    }
    let tells = |link: &Link| parts.level >= LEVEL_WITH_REPLICAS && link.announces_leaders();
    let silent = || links().filter(|link| !tells(link));
    let is_silent = |voter: &&NodeId| silent().any(|link| link.node() == **voter);
    let ended = parts.groups.replica(slot).retired_by.as_ref();
    let voter = ended.and_then(|committed| committed.1.voters().iter().find(is_silent).copied());
    let hosts = |link: &&Link| {
        link.remote(slot).is_some() && link.number(slot).is_some() && !link.is_superseded(slot)
    };
    voter
        .or(Some(leader).filter(|leader| leader.is_some()))
        .or_else(|| silent().filter(hosts).map(|link| link.node()).min())
        .unwrap_or(NodeId::NONE)
}

/// Whether this node has a replica that knows a configuration.
pub(crate) fn is_hosted(rafts: &[Group], groups: &Groups, slot: u32) -> bool {
    groups.replica(slot).number.is_some() && !rafts[slot as usize].membership().is_empty()
}

/// Reports the leader again after a change that may affect [`known_leader`].
pub(crate) fn recheck_leader(rafts: &[Group], groups: &mut Groups, slot: u32) {
    if !is_hosted(rafts, groups, slot) {
        groups.queue_leader_change(slot);
    }
}

/// The replica number that may be announced to peers.
pub(super) fn announced_number(groups: &Groups, slot: u32) -> ReplicaNumber {
    match groups[slot].flags.has(SlotFlags::CREATING) {
        true => ReplicaNumber::NONE,
        false => groups.replica(slot).number,
    }
}

/// How long a removed member keeps its data.
fn retention_period(config: &ShardConfig) -> Duration {
    (config.election_base + config.election_spread) * 8
}

/// Queues a group for retirement if this node is not a member.
pub(crate) fn maybe_retire(parts: &mut Parts, rafts: &[Group], slot: u32) {
    let group = &rafts[slot as usize];
    let is_removed = !group.membership().is_empty() && !group.is_member();
    if is_removed {
        let at = parts.now.after(retention_period(&parts.config));
        parts.retirements.queue(&mut parts.groups, at, slot);
    }
}
