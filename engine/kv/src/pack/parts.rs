//! The parts of a pack, in memory or in a store.

use std::collections::VecDeque;
use std::rc::Rc;

use super::pages::Pages;
use super::{Unpacked, read, unpack};

/// Some items, back to back.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    pub(super) items: Rc<Vec<u8>>,
    pub(super) count: u32,
}

impl Part {
    /// `None` unless the bytes are items whose names are long enough.
    pub(super) fn checked(items: Vec<u8>, name_bytes_min: usize) -> Option<Part> {
        let (mut rest, mut count) = (&items[..], 0);
        while count == 0 || !rest.is_empty() {
            match unpack(rest) {
                Unpacked::Item(item, len) if item.name.len() >= name_bytes_min => rest = &rest[len..],
                _ => return None,
            }
            count += 1;
        }
        Some(Part { items: Rc::new(items), count })
    }

    pub(super) fn first_name(&self) -> &[u8] {
        read(&self.items).0.name
    }
}

/// A sequence of parts.
#[derive(Clone, Debug)]
pub(super) enum Parts {
    Flat(VecDeque<Part>),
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
            Parts::Paged(pages) => pages.len(),
        }
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&Part> {
        match self {
            Parts::Flat(parts) => parts.get(index),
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
            Parts::Paged(pages) => pages.update(index, change),
        }
    }

    pub(super) fn insert(&mut self, index: usize, part: Part) {
        match self {
            Parts::Flat(parts) => parts.insert(index, part),
            Parts::Paged(pages) => pages.insert(index, part),
        }
    }

    pub(super) fn remove(&mut self, index: usize) {
        match self {
            Parts::Flat(parts) => drop(parts.remove(index)),
            Parts::Paged(pages) => pages.remove(index),
        }
    }

    /// The number of leading parts whose first name satisfies `is_before`.
    #[inline]
    pub(super) fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        match self {
            Parts::Flat(parts) => parts.partition_point(|part| is_before(part.first_name())),
            Parts::Paged(pages) => pages.partition_point(&is_before),
        }
    }

    /// How many of all `len` items come before a part.
    pub(super) fn items_before(&self, index: usize, len: usize) -> usize {
        let count = |part: &Part| part.count as usize;
        match self {
            Parts::Flat(parts) if index <= parts.len() / 2 => parts.range(..index).map(count).sum(),
            Parts::Flat(parts) => len - parts.range(index..).map(count).sum::<usize>(),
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
