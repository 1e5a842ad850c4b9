//! What a node can run out of.

use std::fmt;

/// A resource that a node has too little of to let its state grow.
///
/// All replicas hold the same data, so they would run out together. Each node therefore reports a shortage early, and leaders then refuse
/// the entries that [may grow](super::StateMachine::may_grow) the state with `Error::NoRoom`. Reads and
/// other entries continue, so deleting data ends the shortage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Shortage {
    /// A group stops growing if any of its replicas is short of memory, because that replica would have to apply the entries too.
    Memory,
    /// A group stops growing unless a quorum of its voters has disk space. A full minority falls behind, and catches up later.
    Disk,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Shortage::Memory => "memory",
            Shortage::Disk => "disk space",
        })
    }
}
