//! How a core and the mesh report their bounded resources.

/// Something that a core holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// What.
    pub what: &'static str,
    /// So much of it now.
    pub held: u64,
    /// Never more than this after a turn.
    pub at_most: u64,
}
