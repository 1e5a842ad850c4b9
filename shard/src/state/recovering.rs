//! What a member has lost, and how far it has recovered: see `lost.rs`.

use crate::lazy::Empty;
use crate::{LogIndex, Lost, NodeId, Term};

/// The recovery progress of a member that lost data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Recovering {
    pub(crate) lost: Lost,
    /// The log is complete once it is durable up to this index.
    pub(crate) complete_at: Option<LogIndex>,
    /// The nodes that reported a term, and the highest term reported.
    pub(crate) reported: Vec<NodeId>,
    pub(crate) reported_term: Term,
    /// The voters listed in those reports.
    pub(crate) named: Vec<NodeId>,
}

impl Empty for Recovering {
    const EMPTY: &Recovering = &Recovering {
        lost: Lost::NOTHING,
        complete_at: None,
        reported: Vec::new(),
        reported_term: Term(0),
        named: Vec::new(),
    };
}

impl Recovering {
    pub(crate) fn new(lost: Lost) -> Recovering {
        Recovering { lost, ..Recovering::default() }
    }
}
