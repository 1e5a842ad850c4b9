//! How a core and the mesh report their bounded resources.

/// The usage of a bounded resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// The name of the resource.
    pub what: &'static str,
    /// The amount in use.
    pub held: u64,
    /// The limit, which holds after every turn.
    pub at_most: u64,
}
