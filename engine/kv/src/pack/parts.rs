//! The parts of a pack, in memory or in a store.

use std::collections::VecDeque;
use std::ops::Range;

use logdrive_api::RecordWrite;

use super::Pack;
use super::blocks::Blocks;
use super::counted::{BLOCK_PARTS, Counted};
use super::pages::{Pages, Root, Walk};
use super::part::Part;

/// No release has a larger pack, so the layout of one is free.
const CONTIGUOUS_BYTES_MAX: usize = 64 << 20;

/// A sequence of parts.
#[derive(Clone, Debug)]
pub(super) enum Parts {
    Flat(VecDeque<Part>),
    /// What a flat sequence becomes when it grows long.
    Counted(Box<Counted>),
    /// What either becomes beyond [`CONTIGUOUS_BYTES_MAX`].
    Blocks(Box<Blocks>),
    /// Each is read from the store when it is first used.
    Paged(Box<Pages>),
}

impl Default for Parts {
    fn default() -> Parts {
        Parts::Flat(VecDeque::new())
    }
}

impl Parts {
    #[inline]
    pub(super) fn len(&self) -> usize {
        match self {
            Parts::Flat(parts) => parts.len(),
            Parts::Counted(counted) => counted.parts().len(),
            Parts::Blocks(blocks) => blocks.len(),
            Parts::Paged(pages) => pages.len(),
        }
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&Part> {
        match self {
            Parts::Flat(parts) => parts.get(index),
            Parts::Counted(counted) => counted.parts().get(index),
            Parts::Blocks(blocks) => blocks.get(index),
            Parts::Paged(pages) => pages.get(index),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Part> {
        (0..).map_while(|index| self.get(index))
    }

    /// Changes a part, which must not end up empty.
    #[inline]
    pub(super) fn update<R>(&mut self, index: usize, change: impl FnOnce(&mut Part) -> R) -> R {
        match self {
            Parts::Flat(parts) => change(&mut parts[index]),
            Parts::Counted(counted) => counted.update(index, change),
            Parts::Blocks(blocks) => blocks.update(index, change),
            Parts::Paged(pages) => pages.update(index, change),
        }
    }

    pub(super) fn insert(&mut self, index: usize, part: Part) {
        if let Parts::Flat(parts) = self
            && parts.len() >= 2 * BLOCK_PARTS
        {
            *self = Parts::Counted(Box::new(Counted::new(std::mem::take(parts))));
        }
        match self {
            Parts::Flat(parts) => parts.insert(index, part),
            Parts::Counted(counted) => counted.insert(index, part),
            Parts::Blocks(blocks) => blocks.insert(index, part),
            Parts::Paged(pages) => pages.insert(index, part),
        }
    }

    /// Unlike an insertion, this does not wrap an empty `VecDeque` around.
    pub(super) fn push(&mut self, part: Part) {
        match self {
            Parts::Flat(parts) if parts.is_empty() => parts.push_back(part),
            _ => self.insert(self.len(), part),
        }
    }

    pub(super) fn remove(&mut self, index: usize) {
        match self {
            Parts::Flat(parts) => drop(parts.remove(index)),
            Parts::Counted(counted) => counted.remove(index),
            Parts::Blocks(blocks) => blocks.remove(index),
            Parts::Paged(pages) => pages.remove(index),
        }
    }

    /// Removes many whole parts among `items_max` items from `index` onwards, if that is quicker than one by one. Returns their items and
    /// bytes.
    pub(super) fn remove_run(&mut self, index: usize, items_max: usize) -> Option<(usize, usize)> {
        match self {
            Parts::Counted(counted) => counted.remove_run(index, items_max),
            Parts::Blocks(blocks) => blocks.remove_run(index, items_max),
            Parts::Flat(_) | Parts::Paged(_) => None,
        }
    }

    /// Call this when they have grown to `bytes`.
    #[inline]
    pub(super) fn adapt_to(&mut self, bytes: usize) {
        if bytes > CONTIGUOUS_BYTES_MAX && matches!(self, Parts::Flat(_) | Parts::Counted(_)) {
            *self = Parts::Blocks(Box::new(Blocks::new(self.iter().cloned())));
        }
    }

    /// The number of leading parts whose first name satisfies `is_before`.
    #[inline]
    pub(super) fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        match self {
            Parts::Flat(parts) => parts.partition_point(|part| is_before(part.first_name())),
            Parts::Counted(counted) => counted.parts().partition_point(|part| is_before(part.first_name())),
            Parts::Blocks(blocks) => blocks.partition_point(|part| is_before(part.first_name())),
            Parts::Paged(pages) => pages.partition_point(&is_before),
        }
    }

    /// How many of all `len` items come before a part.
    pub(super) fn items_before(&self, index: usize, len: usize) -> usize {
        let count = |part: &Part| part.count as usize;
        match self {
            Parts::Flat(parts) if index <= parts.len() / 2 => parts.range(..index).map(count).sum(),
            Parts::Flat(parts) => len - parts.range(index..).map(count).sum::<usize>(),
            Parts::Counted(counted) => counted.items_before(index),
            Parts::Blocks(blocks) => blocks.items_before(index),
            Parts::Paged(pages) => pages.items_before(index),
        }
    }

    /// The part that holds the item at `position`, which is below `len`, and the number of items before it there.
    pub(super) fn locate(&self, position: usize, len: usize) -> (usize, usize) {
        match self {
            Parts::Flat(parts) if position <= len / 2 => {
                let (mut index, mut left) = (0, position);
                while left >= parts[index].count as usize {
                    left -= parts[index].count as usize;
                    index += 1;
                }
                (index, left)
            }
            Parts::Flat(parts) => {
                let (mut end, mut index) = (len, parts.len());
                while end > position {
                    index -= 1;
                    end -= parts[index].count as usize;
                }
                (index, position - end)
            }
            Parts::Counted(counted) => counted.locate(position, len),
            Parts::Blocks(blocks) => blocks.locate(position),
            Parts::Paged(pages) => pages.locate(position),
        }
    }
}

impl std::ops::Index<usize> for Parts {
    type Output = Part;

    #[inline]
    fn index(&self, index: usize) -> &Part {
        self.get(index).expect("the pack has this part")
    }
}

impl Root {
    /// The pack, with none of its pages read yet. `None` if the root is invalid.
    pub(crate) fn open(&self, prefix: Vec<u8>, name_bytes_min: usize) -> Option<Pack> {
        let (pages, len) = Pages::open(self, prefix, name_bytes_min)?;
        Some(Pack { parts: Parts::Paged(Box::new(pages)), len, bytes: self.bytes as usize })
    }
}

impl Pack {
    /// Whether it was opened from a [`Root`].
    pub(crate) fn is_paged(&self) -> bool {
        matches!(self.parts, Parts::Paged(_))
    }

    /// The keys of its pages, and a walk through them. `None` unless it is paged.
    pub(crate) fn walk(&self) -> Option<(Range<Vec<u8>>, Walk)> {
        if let Parts::Paged(pages) = &self.parts { Some(pages.walk()) } else { None }
    }

    /// A copy that needs no store.
    pub(crate) fn loaded(&self) -> Pack {
        let mut parts = Parts::default();
        self.parts.iter().enumerate().for_each(|(index, part)| parts.insert(index, part.clone()));
        Pack { parts, ..*self }
    }

    /// Passes `stage` the rows that have changed since the pack was opened. Any other pack becomes a new tree whose ids begin at
    /// `first_id`.
    pub(crate) fn store(&self, prefix: &[u8], first_id: u64, stage: &mut dyn FnMut(RecordWrite)) -> Root {
        match &self.parts {
            Parts::Paged(pages) => pages.store(prefix, self.bytes as u64, stage),
            parts => Pages::build(parts.iter(), first_id).store(prefix, self.bytes as u64, stage),
        }
    }
}
