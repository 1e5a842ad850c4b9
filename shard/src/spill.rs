//! State for the peers that are not inline. Most groups have none, so it is allocated by the first write.

use std::ops::{Deref, DerefMut};

use crate::quorum::PEERS_MAX;

/// Peers whose progress is part of the hot state. A group of more than five voters keeps the rest in the cold
/// part.
pub(crate) const INLINE_PEERS: usize = 4;

/// One value for each position after the inline ones. As a slice it is either complete or empty.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Spill<T>(Option<Box<[T; PEERS_MAX - INLINE_PEERS]>>);

impl<T: Clone> Spill<T> {
    pub(crate) const EMPTY: Spill<T> = Spill(None);

    /// All values. If there were none, each starts as `initial`.
    #[cold]
    pub(crate) fn or_fill(&mut self, initial: T) -> &mut [T] {
        &mut self.0.get_or_insert_with(|| Box::new(std::array::from_fn(|_| initial.clone())))[..]
    }
}

impl<T: Copy + PartialEq> Spill<T> {
    /// Sets a value. Writing `initial`, which a missing value stands for, allocates nothing.
    pub(crate) fn set(&mut self, at: usize, value: T, initial: T) {
        if self.0.is_some() || value != initial {
            self.or_fill(initial)[at] = value;
        }
    }
}

impl<T> Deref for Spill<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        self.0.as_deref().map_or(&[], |values| values)
    }
}

impl<T> DerefMut for Spill<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        self.0.as_deref_mut().map_or(&mut [], |values| values)
    }
}
