//! Where the parts of a pack are in memory, and how much they take there. Nothing here moves an item to another part.

use std::sync::Arc;

use super::part::Part;
use super::{PART_BYTES_MAX, Pack, Place, copy_with_capacity};

/// A larger block has pages of its own, which it frees by itself.
pub(crate) const RELOCATED_BYTES_MAX: usize = 512 << 10;

impl Pack {
    /// Gives it copies of its parts. They have no room to spare, which the cost of an entry does not count.
    pub(crate) fn unshare(&mut self) {
        for index in 0..self.parts.len() {
            self.parts.update(index, |part| part.items = Arc::new(part.items.to_vec()));
        }
    }

    /// Moves a part to a new place, unless it is shared or missing. Returns the work, in bytes.
    pub(crate) fn relocate(&mut self, index: usize) -> usize {
        let is_movable =
            |part: &Part| Arc::strong_count(&part.items) == 1 && part.items.len() <= RELOCATED_BYTES_MAX;
        let bytes = self.parts.get(index).filter(|part| is_movable(part)).map(|part| part.items.len());
        bytes.inspect(|_| self.parts.update(index, copy)).unwrap_or(0).max(PART_BYTES_MAX / 4)
    }

    /// Like [`Pack::insert`], but the parts that this completes or splits keep no room to spare. A pack that is loaded from a snapshot
    /// must not take more memory than the one that was saved, which may have been [built](super::PackBuilder) without any.
    pub(crate) fn insert_tightly(&mut self, place: Place, name: [&[u8]; 2], value: &[u8]) {
        let before = self.parts.len();
        self.insert(place, name, value);
        let added = self.parts.len() - before;
        if added > 0 && !self.is_paged() {
            for index in place.part..self.parts.len().min(place.part + added + 1) {
                self.parts.update(index, |part| Arc::make_mut(&mut part.items).shrink_to_fit());
            }
        }
    }
}

fn copy(part: &mut Part) {
    part.items = Arc::new(copy_with_capacity(&part.items, part.items.capacity()));
}
