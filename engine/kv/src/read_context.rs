//! A group as reads see it.

use std::cell::Cell;

use super::digest::mix;
use super::object::{Kind, Value};
use super::reply::Failure;
use super::table::{LiveValue, Table};

/// A group at the time of a read, which may be ahead of the group's clock.
pub(super) struct ReadContext<'a> {
    pub(super) group: &'a Table,
    /// What the group's clock would show.
    pub(super) time: u64,
    /// The read saw a key that expired between the group's clock and `time`.
    saw_expired: Cell<bool>,
    /// The random generator's state.
    pub(super) random: Cell<u64>,
    /// The read is part of an entry that is not limited, so it keeps the limits and the reply of the releases.
    pub(super) is_released: bool,
    /// See [`Table::searches_parts`].
    pub(super) searches_parts: bool,
}

impl<'a> ReadContext<'a> {
    /// `seed` is for commands that answer with a random choice.
    pub(super) fn new(group: &'a Table, time: u64, seed: u64) -> ReadContext<'a> {
        let time = group.group_clock().advanced(time).now();
        let (saw_expired, random) = (Cell::new(false), Cell::new(mix(seed ^ time)));
        let (is_released, searches_parts) = (!group.is_limited(), group.searches_parts);
        ReadContext { group, time, saw_expired, random, is_released, searches_parts }
    }

    /// For a read that is not part of an entry.
    pub(super) fn plain(group: &'a Table, time: u64, seed: u64) -> ReadContext<'a> {
        ReadContext { is_released: false, searches_parts: false, ..ReadContext::new(group, time, seed) }
    }

    pub(super) fn saw_expired(&self) -> bool {
        self.saw_expired.get()
    }

    pub(super) fn is_live(&self, end: u64) -> bool {
        let is_there = end > self.time;
        self.saw_expired.set(self.saw_expired.get() || !is_there);
        is_there
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<LiveValue<'a>> {
        self.group.find(key).filter(|present| self.is_live(present.end))
    }

    /// The collection at a key. Fails if the key has another type than `kind`.
    pub(super) fn object(&self, key: &[u8], kind: Kind) -> Result<Option<&'a Value>, Failure> {
        match self.value(key)? {
            Some(value) if value.kind() != kind => Err(Failure::WrongType),
            found => Ok(found),
        }
    }

    /// The collection at a key. Fails if the key holds a string.
    pub(super) fn value(&self, key: &[u8]) -> Result<Option<&'a Value>, Failure> {
        let Some(present) = self.find(key) else { return Ok(None) };
        present.value.object().map(|object| Some(&object.value))
    }
}

/// Draws a random number below `bound` and advances `state`.
pub(super) fn draw(state: &Cell<u64>, bound: usize) -> usize {
    let next = mix(state.get().wrapping_add(0x9E37_79B9_7F4A_7C15));
    state.set(next);
    ((u128::from(next) * bound as u128) >> 64) as usize
}
