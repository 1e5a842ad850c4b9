//! What it takes to replace or delete a string without reading it.

/// The row of a string, without its value. With it, the key count, the group's size and the expiry rows stay exact.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outline {
    /// The expiry time, or all ones.
    pub end: u64,
    /// The length of the value.
    pub value_bytes: usize,
}
