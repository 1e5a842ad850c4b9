//! What a copy does differently from other learners. It may hold the last state of its keys, so it knows how far it lags, and gives none up early.

use logdrive_shard::{Group, GroupId, LogIndex, Membership, NodeId, ReplicaNumber};

use super::identity::root_of;
use super::schedule::after_elections;
use crate::mutant;
use crate::owners::lifecycle::proofs::HeirWait;
use crate::parts::Parts;
use crate::wire::groups::GroupOrigin;

/// After this many election timeouts, a copy's wait for another is reported. One that is not noted for as long has ended.
const LONG_WAIT_ELECTIONS: u32 = 32;

pub(crate) fn is_copy(parts: &Parts, membership: &Membership) -> bool {
    membership.learning_copies().any(|node| node == parts.me)
}

/// Notes that the group has committed up to `commit`, and that this replica may lack some of that.
#[cold]
pub(crate) fn note_lag(parts: &mut Parts, rafts: &[Group], slot: u32, commit: LogIndex) {
    if is_copy(parts, rafts[slot as usize].membership()) {
        let mark = (parts.groups.id(slot), commit.max(heard_commit(parts, slot)));
        parts.dynamic.heard_commits.insert(slot, mark);
    }
}

/// The highest index that [`note_lag`] has seen since the start, or 0.
pub(crate) fn heard_commit(parts: &Parts, slot: u32) -> LogIndex {
    let mark = parts.dynamic.heard_commits.get(&slot).filter(|mark| mark.0 == parts.groups.id(slot));
    mark.map_or(LogIndex(0), |mark| mark.1)
}

/// Notes that a copy is held back until this node's copy of `heir` has caught up. A long wait is logged once.
pub(crate) fn note_heir_wait(parts: &mut Parts, slot: u32, heir: GroupId) {
    let (now, state) = (parts.now, (parts.groups.id(slot), parts.groups[slot].applied));
    let known = parts.retirements.heir_waits.get(&slot).filter(|it| it.state == state && now < it.until);
    let (since, was_long) = known.map_or((now, false), |it| (it.since, it.is_long));
    let [overdue, until] = [since, now].map(|at| after_elections(&parts.config, at, LONG_WAIT_ELECTIONS));
    let wait = HeirWait { state, heir, since, until, is_long: overdue <= now };
    if wait.is_long && !was_long {
        tracing::warn!(group = %state.0, %heir, "{}", describe_wait(&wait));
    }
    parts.retirements.heir_waits.insert(slot, wait);
}

/// Describes the copies that have long been held back.
pub(crate) fn long_heir_waits(parts: &Parts) -> Vec<String> {
    let lasts = |(slot, wait): &(&u32, &HeirWait)| {
        wait.is_long
            && parts.now < wait.until
            && wait.state == (parts.groups.id(**slot), parts.groups[**slot].applied)
    };
    parts.retirements.heir_waits.iter().filter(lasts).map(|(_, wait)| describe_wait(wait)).collect()
}

fn describe_wait(wait: &HeirWait) -> String {
    let (group, heir) = (wait.state.0, wait.heir);
    format!(
        "the copy of group {group} waits until this node's copy of group {heir} has caught up: check that group {heir} has a leader \
         in reach, and that this node has room for both, or drain the node"
    )
}

/// The group for which a copy has to put a snapshot off: it has missed that one's split, and the snapshot lacks its keys. An empty copy
/// waits too, since an ancestor that waits for it has the keys of its children.
///
/// A link offers all its groups as soon as it is up, so the children are bound before any snapshot is offered.
pub(crate) fn awaited_child(
    parts: &Parts,
    rafts: &[Group],
    slot: u32,
    offered: &Membership,
) -> Option<GroupId> {
    if !is_copy(parts, offered) || mutant::COPY_DROPS_CHILD.on() {
        return None;
    }
    let (table, group, root) = (parts.groups.table(), parts.groups.id(slot), root_of(&parts.groups, slot));
    let is_empty = |slot: u32| rafts[slot as usize].last_index() == LogIndex(0);
    let was_voter =
        |node: &NodeId| offered.is_voter(*node) || rafts[slot as usize].membership().is_voter(*node);
    // A group between them may have been merged since. Only a copy with data waits for such an orphan, so no two wait for each other.
    // One that was founded in another home is no descendant, and may be cut off for long.
    let may_descend = |origin: &GroupOrigin| {
        origin.parent.is_some_and(|parent| {
            let is_orphan = parent.root == root && !parts.dynamic.registry.may_host(parent.group);
            parent.group == group || (is_orphan && !is_empty(slot) && origin.founders().iter().any(was_voter))
        })
    };
    let is_awaited = |other: u32| {
        is_empty(other)
            && parts.retirements.reported_removal(other).is_none()
            && rafts[other as usize].number() == ReplicaNumber::FIRST
            && table.origin(other).is_some_and(may_descend)
    };
    table.dynamic().find(|(other, _)| is_awaited(*other)).map(|(_, child)| child)
}
