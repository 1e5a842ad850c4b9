//! What a copy does differently from other learners. It may hold the last state of its keys, so it knows how far it lags, and gives none up early.

use logdrive_shard::{Group, LogIndex, Membership, ReplicaNumber};

use crate::mutant;
use crate::parts::Parts;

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

/// Whether a copy has to put a snapshot off, because it has missed a split and the child is still empty here. The snapshot lacks the
/// child's keys. An empty copy waits too, since an ancestor that waits for it has the keys of its children.
///
/// A link offers all its groups as soon as it is up, so the children are bound before any snapshot is offered.
pub(crate) fn awaits_child(parts: &Parts, rafts: &[Group], slot: u32, offered: &Membership) -> bool {
    let (table, group) = (parts.groups.table(), parts.groups.id(slot));
    let is_empty_child = |(other, _)| {
        let (child, parent) = (&rafts[other as usize], table.origin(other).and_then(|origin| origin.parent));
        parent.is_some_and(|parent| parent.group == group)
            && child.number() == ReplicaNumber::FIRST
            && child.last_index() == LogIndex(0)
    };
    is_copy(parts, offered) && table.dynamic().any(is_empty_child) && !mutant::COPY_DROPS_CHILD.on()
}
