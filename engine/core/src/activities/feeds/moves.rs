//! Taking held changes along when a group moves. A new replica starts from a snapshot, so its log lacks them.
//!
//! The leader reads them as a feed would, and then follows its log. Its snapshots carry what it has read, and the new members wait for such
//! a snapshot. If the holds keep too much for that, or the core has too much for other moves, the move waits for their consumers instead
//! (`dynamic/held_moves.rs`).

use logdrive_shard::{Group, Intent, LogIndex, NodeId, SnapshotWanted};

use super::carry::HELD_BYTES_MAX;
use super::handler::FeedHandler;
use super::reach::holders;
use crate::api::LEVEL_WITH_REMOTE_FEEDS;
use crate::consensus::schedule::{STALL_ELECTIONS, after_elections, poll_again};
use crate::owners::dynamic::{Carry, HeldMove};
use crate::owners::machine::sessions::Sessions;
use crate::parts::Parts;

/// Which snapshot a member may get.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SnapshotFor {
    /// Any, also from a follower.
    Anyone,
    /// None yet: the leader still reads the held changes.
    Later,
    /// One of the leader's own, from this index on.
    NewMember(LogIndex),
}

impl SnapshotFor {
    pub(crate) fn wanted(self, wanted: SnapshotWanted) -> Option<SnapshotWanted> {
        match self {
            SnapshotFor::Anyone => Some(wanted),
            SnapshotFor::Later => None,
            SnapshotFor::NewMember(index) => {
                Some(SnapshotWanted { at_least: wanted.at_least.max(index), ..wanted })
            }
        }
    }
}

/// Whether this node leads a group that moves and has consumers.
pub(crate) fn is_held_move(parts: &Parts, raft: &Group, sessions: &Sessions, slot: u32) -> bool {
    matches!(raft.membership().intent(), Some(Intent::Move { .. }))
        && raft.is_leader()
        && parts.level >= LEVEL_WITH_REMOTE_FEEDS
        && !sessions.consumers(slot).is_empty()
}

/// Whether a leader's move brings back a replica or the group's writes, and so comes before any hold.
pub(crate) fn is_repair(parts: &Parts, raft: &Group, slot: u32) -> bool {
    let (members, peers) = (raft.membership(), raft.report().peers);
    let Some(Intent::Move { voters: to }) = members.intent() else { return false };
    let from = members.voters();
    let is_unfit = |node: &NodeId| {
        (*node != parts.me && !peers.iter().any(|peer| peer.node == *node && peer.alive))
            || parts.problems.differences.get(&slot).is_some_and(|it| it.members.contains(&(*node, true)))
    };
    from.iter().filter(|node| !to.contains(node)).any(is_unfit)
        || (to.len() > from.len() && from.iter().any(|node| to.contains(node)))
        || parts.peers.blocking_shortage((parts.me, parts.shortage), slot, members).is_some()
}

/// The notes on the move that a group is in, once a poll has begun them.
pub(crate) fn notes_of<'a>(parts: &'a Parts, raft: &Group, slot: u32) -> Option<&'a HeldMove> {
    parts.dynamic.moves.get(&slot).filter(|held| held.id == (raft.term(), raft.membership_index()))
}

/// A voter never waits, because the group may need it to commit.
pub(crate) fn snapshot_for(
    parts: &Parts,
    raft: &Group,
    sessions: &Sessions,
    slot: u32,
    to: NodeId,
) -> SnapshotFor {
    if !is_held_move(parts, raft, sessions, slot) || raft.membership().is_voter(to) {
        return SnapshotFor::Anyone;
    }
    match notes_of(parts, raft, slot) {
        Some(HeldMove { is_repair: true, .. }) if parts.problems.has_snapshot_failed(slot) => {
            SnapshotFor::Anyone
        }
        Some(HeldMove { carry: None, .. }) => SnapshotFor::NewMember(LogIndex(0)),
        Some(&HeldMove { carries_from: Some(index), .. }) if index <= parts.groups[slot].applied => {
            SnapshotFor::NewMember(index)
        }
        _ => SnapshotFor::Later,
    }
}

impl FeedHandler<'_> {
    /// Begins and ends the notes on moves, and reads on for each.
    pub(super) fn poll_moves(&mut self) {
        for slot in Vec::from_iter(self.parts.dynamic.moves.keys().copied()) {
            let raft = &self.rafts[slot as usize];
            if !is_held_move(self.parts, raft, self.sessions, slot)
                || notes_of(self.parts, raft, slot).is_none()
            {
                let carry = self.parts.dynamic.moves.remove(&slot).and_then(|held| held.carry);
                carry.and_then(|carry| self.feeds.unpark(self.parts.groups.id(slot), carry.request));
            }
        }
        for slot in self.parts.dynamic.intents.clone() {
            let raft = &self.rafts[slot as usize];
            if !is_held_move(self.parts, raft, self.sessions, slot) {
                continue;
            }
            if !self.parts.dynamic.moves.contains_key(&slot) {
                let from = holders(self.parts, raft, self.sessions, slot).map(|it| it.position).min();
                let from = from.map(|from| from.clamp(LogIndex(1), self.parts.groups[slot].applied.next()));
                let carry =
                    from.map(|from| Carry { end: LogIndex(u64::MAX), ..Carry::new(from, self.parts.now) });
                let held =
                    HeldMove { id: (raft.term(), raft.membership_index()), carry, ..HeldMove::default() };
                self.parts.dynamic.moves.insert(slot, held);
            }
            let is_repair = is_repair(self.parts, raft, slot);
            self.parts.dynamic.moves.entry(slot).and_modify(|held| held.is_repair = is_repair);
            self.follow_move(slot);
        }
    }

    /// The most bytes for one more move. Those of a core together keep at most as much as its entry cache, or as one move may.
    fn room_for_move(&self) -> u64 {
        let others = self.parts.dynamic.moves.values().filter_map(|held| held.carry.as_ref());
        let bytes_max = self.parts.settings.cache_bytes_max.max(HELD_BYTES_MAX);
        bytes_max.saturating_sub(others.map(|carry| carry.bytes).sum()).min(HELD_BYTES_MAX)
    }

    /// Takes the batches for a move that have come, and asks for the next.
    pub(super) fn follow_move(&mut self, slot: u32) {
        let Some(mut held) = self.parts.dynamic.moves.remove(&slot) else { return };
        while let Some(carry) = &mut held.carry {
            let bytes_before = carry.bytes;
            let is_readable = self.take_batch(carry);
            let is_too_large = carry.bytes > bytes_before && carry.bytes > self.room_for_move();
            if carry.dropped_because.is_some() && carry.from < carry.end {
                held.readable_from = carry.from;
            }
            let elections = if held.is_repair { 1 } else { STALL_ELECTIONS };
            let is_late = held.carries_from.is_none()
                && self.parts.now >= after_elections(&self.parts.config, carry.since, elections);
            if is_too_large || carry.from == carry.end || is_late {
                self.feeds.unpark(self.parts.groups.id(slot), carry.request);
                held.carry = None;
            } else if is_readable && carry.batch.is_none() {
                self.ask_for_batch(slot, carry);
            } else {
                if held.carries_from.is_none() && is_readable {
                    held.carries_from =
                        Some(carry.next).filter(|next| *next > self.parts.groups[slot].applied);
                    poll_again(&mut self.parts.dynamic, self.parts.now);
                }
                break;
            }
        }
        self.parts.dynamic.moves.insert(slot, held);
    }
}
