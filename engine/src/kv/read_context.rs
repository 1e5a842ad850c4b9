//! A group as reads see it.

use std::cell::Cell;

use super::digest::mix;
use super::object::{Kind, Value};
use super::reply::Failure;
use super::table::{LiveValue, Table};

/// A group at a moment that its entries may not have brought yet.
pub(super) struct ReadContext<'a> {
    pub(super) group: &'a Table,
    pub(super) time: u64,
    /// Something was met that has ended since the group's own time.
    saw_expired: Cell<bool>,
    /// The state of random choices.
    pub(super) random: Cell<u64>,
}

impl<'a> ReadContext<'a> {
    /// `seed` is for commands that answer with a random choice.
    pub(super) fn new(group: &'a Table, time: u64, seed: u64) -> ReadContext<'a> {
        let time = time.max(group.clock());
        ReadContext { group, time, saw_expired: Cell::new(false), random: Cell::new(mix(seed ^ time)) }
    }

    pub(super) fn saw_expired(&self) -> bool {
        self.saw_expired.get()
    }

    pub(super) fn is_there(&self, end: u64) -> bool {
        let is_there = end > self.time;
        self.saw_expired.set(self.saw_expired.get() || !is_there);
        is_there
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<LiveValue<'a>> {
        self.group.find(key).filter(|present| self.is_there(present.end))
    }

    /// What a key holds that is no string; an error if it does not hold this kind.
    pub(super) fn object(&self, key: &[u8], kind: Kind) -> Result<Option<&'a Value>, Failure> {
        match self.value(key)? {
            Some(value) if value.kind() != kind => Err(Failure::WrongType),
            found => Ok(found),
        }
    }

    /// What a key holds, if that is no string.
    pub(super) fn value(&self, key: &[u8]) -> Result<Option<&'a Value>, Failure> {
        let Some(present) = self.find(key) else { return Ok(None) };
        present.value.object().map(|object| Some(&object.value))
    }
}

/// A number below `bound`, from a state that changes with each.
pub(super) fn draw(state: &Cell<u64>, bound: usize) -> usize {
    let next = mix(state.get().wrapping_add(0x9E37_79B9_7F4A_7C15));
    state.set(next);
    ((u128::from(next) * bound as u128) >> 64) as usize
}
