//! Reads of the catalog whose cost and reply do not depend on the number of ranges.

use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::journal::{Journal, Piece, Position};
use crate::keys::{Key, Keys};
use crate::plan::Situation;
use crate::record::GroupRecord;
use crate::state::Catalog;
use crate::summary::{RangeOverview, RangesOverview};
use crate::{CATALOG_GROUPS, to_json};

const PREFIX: &[u8] = b"LDCATQU1";
/// The most ranges in one reply.
pub(crate) const RANGES_MAX: usize = 256;

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Query {
    /// The last range that begins at or before `key`, or only before it, and those after that range.
    Ranges { key: Key, is_before: bool, count: usize },
    /// An [`Excerpt`].
    Excerpt,
    /// The [`Changes`] for a copy of the groups. Positions mean something only to the replica that gave them.
    Changes(Position),
    /// The [`Disputes`](crate::doubt::Disputes) from this group on.
    Disputes(u64),
    /// One [round](crate::plan::Round) of the policy.
    Plan(Box<Situation>),
}

/// The catalog without its data groups.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Excerpt {
    pub(crate) catalog: Catalog,
    pub(crate) ranges: RangesOverview,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) gaps: Vec<Keys>,
}

/// The next groups for a copy of the catalog.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Changes {
    /// If this differs from the copy's, the copy begins again.
    pub(crate) epoch: u64,
    pub(crate) piece: Piece<GroupRecord>,
    /// The rest of the catalog. It comes with the last piece.
    pub(crate) excerpt: Option<Excerpt>,
}

impl Query {
    pub(crate) fn encode(&self) -> Vec<u8> {
        [PREFIX, &to_json(self)].concat()
    }

    pub(crate) fn decode(request: &[u8]) -> Option<Query> {
        serde_json::from_slice(request.strip_prefix(PREFIX)?).ok()
    }
}

impl Catalog {
    /// Answers a read of the catalog's group, for a machine that hosts it. The reply to an empty request is [`Catalog::encode`].
    pub fn query(&self, request: &[u8]) -> Vec<u8> {
        if !request.starts_with(PREFIX) {
            return self.encode();
        }
        match Query::decode(request) {
            Some(Query::Ranges { key, is_before, count }) => {
                let bound = if is_before { Bound::Excluded(&*key) } else { Bound::Included(&*key) };
                to_json(&self.ranges_from(bound, count.min(RANGES_MAX)))
            }
            Some(Query::Excerpt) => to_json(&self.excerpt()),
            Some(Query::Changes(position)) => to_json(&self.changes(position)),
            Some(Query::Plan(situation)) => {
                let mut round = crate::plan::round(self, &situation);
                round.steps.retain(|step| self.keeps_home(&step.change, step.copies.as_deref()));
                to_json(&round)
            }
            Some(Query::Disputes(first)) => to_json(&self.disputes(first)),
            None => Vec::new(),
        }
    }

    fn ranges_from(&self, bound: Bound<&[u8]>, count: usize) -> Vec<RangeOverview> {
        let index = self.index();
        let first = index.last_within(bound).map(|(start, _)| start.clone()).unwrap_or_default();
        index.starts.range(first..).take(count).filter_map(|(_, group)| self.range_overview(*group)).collect()
    }

    fn changes(&self, position: Position) -> Changes {
        // A replica's state may be replaced between two queries.
        static EPOCHS: AtomicU64 = AtomicU64::new(1);
        let new = || Journal::new(EPOCHS.fetch_add(1, Ordering::Relaxed), self.groups.keys().copied());
        let journal = self.derived.journal.get_or_init(new);
        let end = journal.end();
        let piece = journal.piece(position.within(end.epoch).number, &self.groups, GroupRecord::long_bytes);
        Changes { epoch: end.epoch, excerpt: (piece.last >= end.number).then(|| self.excerpt()), piece }
    }

    fn excerpt(&self) -> Excerpt {
        let mut catalog = self.without_groups();
        catalog.groups.extend(self.groups.range(CATALOG_GROUPS).map(|(id, record)| (*id, record.clone())));
        catalog.replicas = Some(self.indexed_replicas());
        Excerpt { catalog, ranges: self.ranges_overview(), gaps: self.index().gaps() }
    }
}
