//! A leader's election for a new term: see `renewal.rs`.

use crate::{LogIndex, Moment, NodeId};

/// A renewal in progress, on the candidate or on one of its followers.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Renewal {
    /// The leader of the old term.
    pub(crate) leader: NodeId,
    /// When the candidate gives up.
    pub(crate) until: Moment,
    /// The end of this log when the renewal began.
    pub(crate) last: LogIndex,
}
