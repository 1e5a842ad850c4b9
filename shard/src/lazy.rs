//! Values that are empty in most groups, and take one word until they are first changed.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};

/// A type with a constant empty value.
pub(crate) trait Empty: Clone + 'static {
    const EMPTY: &'static Self;
}

impl<T: Clone + 'static> Empty for Vec<T> {
    const EMPTY: &'static Self = &Vec::new();
}

impl<T: Clone + 'static> Empty for VecDeque<T> {
    const EMPTY: &'static Self = &VecDeque::new();
}

/// A box that is allocated by the first mutable access. It compares, hashes and prints as its value.
#[derive(Clone, Default)]
pub(crate) struct Lazy<T>(Option<Box<T>>);

impl<T: Empty> Lazy<T> {
    pub(crate) fn new() -> Lazy<T> {
        Lazy(None)
    }

    /// Changes the value only if it is allocated. For changes that do nothing to an empty one.
    pub(crate) fn if_used(&mut self, change: impl FnOnce(&mut T)) {
        if let Some(value) = &mut self.0 {
            change(value);
        }
    }

    #[cold]
    fn allocate() -> Box<T> {
        Box::new(T::EMPTY.clone())
    }
}

impl<T: Clone + 'static> Lazy<VecDeque<T>> {
    pub(crate) fn clear(&mut self) {
        self.if_used(VecDeque::clear);
    }
}

impl<T: Empty + PartialEq> From<T> for Lazy<T> {
    fn from(value: T) -> Lazy<T> {
        Lazy((value != *T::EMPTY).then(|| Box::new(value)))
    }
}

impl<T: Clone + PartialEq + 'static> FromIterator<T> for Lazy<Vec<T>> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Vec::from_iter(items).into()
    }
}

impl<T: Empty> Deref for Lazy<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::EMPTY)
    }
}

impl<T: Empty> DerefMut for Lazy<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_with(Self::allocate)
    }
}

impl<T: Empty + PartialEq> PartialEq for Lazy<T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: Empty + Eq> Eq for Lazy<T> {}

impl<T: Empty + Ord> PartialOrd for Lazy<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T: Empty + Ord> Ord for Lazy<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        T::cmp(self, other)
    }
}

impl<T: Empty + Hash> Hash for Lazy<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        T::hash(self, state);
    }
}

impl<T: Empty + fmt::Debug> fmt::Debug for Lazy<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}
