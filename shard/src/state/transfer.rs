//! A leader transfer in progress: see `transfer.rs`.

use crate::{LogIndex, Moment, NodeId};

/// A transfer in progress.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Transfer {
    /// Position of the target among the peers.
    pub(crate) peer: usize,
    pub(crate) to: NodeId,
    /// When to give up and keep leading.
    pub(crate) until: Moment,
    /// The commit index when it began.
    pub(crate) commit: LogIndex,
}
