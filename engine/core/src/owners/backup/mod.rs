//! A core's part in a backup. `docs/internals/design.md` describes the cut.
//!
//! [`Backups`] owns the cut in progress and the reads of the log. The files and entries that a backup keeps belong to the snapshots
//! (`activities/backup/pins.rs`), and the proposals that wait during a hold to the requests.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, LogIndex, Moment, Random, Term};

use crate::ids::PortId;
use crate::wire::maintenance::backup::ReadLog;

#[derive(Default)]
pub(crate) struct Backups {
    /// The id of the node's data directory. It tells this cluster from an earlier one with the same id.
    pub(crate) incarnation: u64,
    /// Differs with each start. While a core runs, its cluster cannot have gone back to an earlier state.
    pub(crate) run: u64,
    pub(crate) hold: Option<ActiveHold>,
    pub(crate) confirmation: Option<Confirmation>,
    /// The reads of the log in flight, by token. Those of a recovery have no question.
    pub(crate) reads: BTreeMap<u64, ((PortId, u64), Option<ReadLog>)>,
}

impl Backups {
    pub(crate) fn new(seed: u64) -> Backups {
        Backups { run: Random::new(!seed).next_u64(), ..Backups::default() }
    }

    /// When a hold or a confirmation runs out.
    #[inline]
    pub(crate) fn next_deadline(&self) -> Moment {
        let hold = self.hold.as_ref().map_or(Moment::NEVER, |hold| hold.until);
        self.confirmation.as_ref().map_or(hold, |confirmation| confirmation.until.min(hold))
    }
}

pub(crate) struct ActiveHold {
    /// The backup and its attempt.
    pub(crate) id: (u64, u32),
    pub(crate) since: Moment,
    pub(crate) until: Moment,
    /// The replicas when it began, by ascending slot.
    pub(crate) marks: Vec<Mark>,
}

/// What must not change about a replica during a hold, and where its log ended.
#[derive(Clone, Copy)]
pub(crate) struct Mark {
    pub(crate) slot: u32,
    pub(crate) group: GroupId,
    pub(crate) is_blank: bool,
    /// If it leads: its term, and the index of its configuration.
    pub(crate) leads: Option<(Term, LogIndex)>,
    pub(crate) last: LogIndex,
}

/// A release that waits for its leaders.
pub(crate) struct Confirmation {
    pub(crate) from: (PortId, u64),
    pub(crate) held_micros: u64,
    pub(crate) until: Moment,
    /// Each with the round of heartbeats that it waits for.
    pub(crate) pending: Vec<(Mark, u64)>,
}
