//! The version of the file format. See FORMAT.md.

/// The version that is written, and the only one that is read.
pub(super) const VERSION: u32 = 1;
