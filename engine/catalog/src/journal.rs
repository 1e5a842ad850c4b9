//! The order in which groups last changed. With it, the copy of a map of groups follows the original in pieces of bounded size, from
//! nothing or from any earlier state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The most groups in one piece.
pub(crate) const PIECE_GROUPS_MAX: usize = 256;
/// A piece ends once its long keys have this many bytes.
const PIECE_LONG_BYTES_MAX: usize = 64 << 10;
/// A journal remembers this many removed groups, or as many as it has others.
const REMOVED_MAX: usize = 4096;

/// How far a copy has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(crate) struct Position {
    /// Names the journal.
    pub(crate) epoch: u64,
    /// The number of a change; 0 before the first.
    pub(crate) number: u64,
}

impl Position {
    /// The same position if it is in the journal of `epoch`, and otherwise that journal's start.
    pub(crate) fn within(self, epoch: u64) -> Position {
        if self.epoch == epoch { self } else { Position { epoch, number: 0 } }
    }
}

/// The groups whose latest change is after one position and at most at another.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Piece<T> {
    pub(crate) after: u64,
    pub(crate) last: u64,
    /// `None` for a removed group.
    pub(crate) groups: BTreeMap<u64, Option<T>>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    end: Position,
    /// By group: the number of its latest change.
    numbers: BTreeMap<u64, u64>,
    /// The reverse.
    groups: BTreeMap<u64, u64>,
}

impl Journal {
    pub(crate) fn new(epoch: u64, groups: impl Iterator<Item = u64>) -> Journal {
        let mut journal = Journal { end: Position { epoch, number: 0 }, ..Journal::default() };
        groups.for_each(|group| journal.note(group));
        journal
    }

    pub(crate) fn end(&self) -> Position {
        self.end
    }

    /// Notes that a group was added, changed or removed.
    pub(crate) fn note(&mut self, group: u64) {
        self.end.number += 1;
        if let Some(before) = self.numbers.insert(group, self.end.number) {
            self.groups.remove(&before);
        }
        self.groups.insert(self.end.number, group);
    }

    /// Whether it is time for a new journal, when the map has this many groups.
    pub(crate) fn is_bloated(&self, groups: usize) -> bool {
        self.numbers.len() > groups + groups.max(REMOVED_MAX)
    }

    /// The number of the change before the latest `count` groups.
    pub(crate) fn before_latest(&self, count: usize) -> u64 {
        self.groups.keys().nth_back(count).copied().unwrap_or(0)
    }

    /// The next piece for a copy that has the changes up to `after`.
    pub(crate) fn piece<T: Clone>(
        &self,
        after: u64,
        map: &BTreeMap<u64, T>,
        long_bytes: impl Fn(&T) -> usize,
    ) -> Piece<T> {
        let mut bytes = 0;
        let mut piece = Piece { after, last: after, groups: BTreeMap::new() };
        for (&number, &group) in self.groups.range(after.saturating_add(1)..).take(PIECE_GROUPS_MAX) {
            piece.last = number;
            piece.groups.insert(group, map.get(&group).cloned());
            bytes += map.get(&group).map_or(0, &long_bytes);
            if bytes >= PIECE_LONG_BYTES_MAX {
                break;
            }
        }
        piece
    }
}
