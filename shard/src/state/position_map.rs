//! How the positions of peers changed: see `members/positions.rs`.

use crate::quorum::PeerSet;

/// Maps each new position to the peer's old position.
pub(crate) struct PositionMap {
    pub(crate) from: Vec<Option<usize>>,
}

impl PositionMap {
    pub(crate) fn position(&self, old: usize) -> Option<usize> {
        self.from.iter().position(|&from| from == Some(old))
    }

    pub(crate) fn set(&self, old: PeerSet) -> PeerSet {
        let mut set = PeerSet::EMPTY;
        for (new, _) in
            self.from.iter().enumerate().filter(|(_, from)| from.is_some_and(|old_at| old.contains(old_at)))
        {
            set.insert(new);
        }
        set
    }
}
