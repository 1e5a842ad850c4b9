//! The proof that a state is not the last copy of any key. Cores and recoveries both judge by it; see `docs/internals/discarding.md`.
//!
//! A key's index only rises, through splits and merges. So of two states that hold a key, the one with the higher index is the newer.

use logdrive_shard::{GroupId, Intent, LogIndex};

use super::bytes::{Put, Reader};
use super::maintenance::common::Span;

/// The first feature level at which every node says which keys its replicas hold.
pub const LEVEL_WITH_PROOFS: u16 = 8;
/// The frame version of the first build that does.
pub const VERSION_WITH_PROOFS: u16 = 9;

/// How new a state is. Only a strictly newer one vouches for it, so no two states can go on each other's word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub index: LogIndex,
    /// The index of its committed configuration, or 0 if that has removed it.
    pub configured_at: LogIndex,
}

impl Rank {
    /// Entries after a freeze change no key, and may outnumber those of the absorbing group.
    pub fn new(applied: LogIndex, configured_at: LogIndex, intent: Option<&Intent>) -> Rank {
        let index = match intent {
            Some(Intent::Freeze { .. }) => applied.min(configured_at),
            Some(Intent::Merged { frozen_at, .. }) => applied.min(*frozen_at),
            _ => applied,
        };
        Rank { index, configured_at }
    }
}

/// What a node says about the keys of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Custody {
    /// A member has these keys, and every entry of that state is durable on its node. Or the group had
    /// them when it was removed.
    Holds(Span, Rank),
    MergedInto(GroupId),
    /// The group was removed, and the node does not know with which keys.
    Removed,
    /// A sound member's machine names no keys.
    Keyless,
}

impl Custody {
    pub(super) fn kind(&self) -> u16 {
        match self {
            Custody::Holds(..) => 42,
            Custody::MergedInto(_) => 43,
            Custody::Removed => 44,
            Custody::Keyless => 45,
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Custody::Holds(span, rank) => {
                [rank.index.0, rank.configured_at.0, span.next].into_iter().for_each(|it| out.put_u64(it));
                out.put_u16(span.are_slots.into());
                for key in [&span.start[..], span.end.as_deref().unwrap_or_default()] {
                    out.put_u16(key.len() as u16);
                    out.extend(key);
                }
            }
            Custody::MergedInto(left) => out.put_u64(left.0),
            Custody::Removed | Custody::Keyless => {}
        }
    }

    pub(super) fn decode(kind: u16, from: &mut Reader<'_>) -> Option<Custody> {
        Some(match kind {
            42 => {
                let rank = Rank { index: LogIndex(from.u64()?), configured_at: LogIndex(from.u64()?) };
                let (next, are_slots) = (from.u64()?, from.u16().filter(|flag| *flag < 2)? == 1);
                let mut key = || from.u16().and_then(|len| from.bytes(len.into())).map(<[u8]>::to_vec);
                let (start, end) = (key()?, Some(key()?).filter(|end| !end.is_empty()));
                Custody::Holds(Span { start, end, next, are_slots }, rank)
            }
            43 => Custody::MergedInto(GroupId(from.u64()?)),
            44 => Custody::Removed,
            _ => Custody::Keyless,
        })
    }
}

/// The keys of a state for which no newer one is known yet. They shrink from below.
#[derive(Clone, Debug)]
pub struct Unproven {
    group: GroupId,
    rank: Rank,
    keys: Option<Span>,
}

impl Unproven {
    pub fn new(group: GroupId, keys: Span, rank: Rank) -> Unproven {
        Unproven { group, rank, keys: Some(keys) }
    }

    /// `None` once the proof is complete.
    pub fn keys(&self) -> Option<&Span> {
        self.keys.as_ref()
    }

    /// Takes a state of the same family. Returns whether it is newer, and has the lowest of the keys.
    pub fn cover(&mut self, owner: GroupId, held: &Span, rank: Rank) -> bool {
        let Some(keys) = self.keys.as_mut().filter(|_| rank > self.rank) else { return false };
        // A group keeps its first key, but one of hash slots learns it only with its first split.
        let is_reached = owner == self.group || held.start <= keys.start;
        if !is_reached || held.end.as_ref().is_some_and(|end| *end <= keys.start) {
            return false;
        }
        match held.end.as_ref().filter(|end| keys.contains(end)) {
            Some(end) => keys.start.clone_from(end),
            None => self.keys = None,
        }
        true
    }
}
