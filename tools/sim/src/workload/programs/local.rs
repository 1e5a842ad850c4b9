//! What built-in programs have asked of their own nodes: leases and batches of change feeds.

use std::sync::{Arc, Mutex};

use logdrive::api::{Change, ChangesError};
use logdrive::core::ChangeBatch;
use logdrive_shard::{GroupId, LogIndex, Moment, Term};

use crate::clock::Nanos;
use crate::cluster::node::{CoreAt, SimNode};

/// A lease that a core has handed out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldLease {
    pub(crate) group: GroupId,
    /// The holder, from 0.
    pub(crate) node: usize,
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
    /// On the holder's clock.
    pub(crate) end: Moment,
}

impl HeldLease {
    /// Whether its holder still relies on it.
    pub(crate) fn runs(&self, now: Nanos, holder: &SimNode) -> bool {
        Moment(holder.clock.shows(now)) < self.end
    }
}

/// A feed's request, and its answer.
#[doc(hidden)]
pub struct FeedBatch {
    pub(crate) at: CoreAt,
    pub(crate) group: GroupId,
    pub(crate) from: LogIndex,
    /// The changes, and the index after them.
    pub(crate) result: Result<(Vec<Change>, LogIndex), ChangesError>,
}

/// A feed's request that may still wait for its entry.
pub(crate) struct OpenFeed {
    pub(crate) at: CoreAt,
    pub(crate) group: GroupId,
    pub(crate) id: u64,
}

/// An attempt of a call that reads changes, while its node waits for them.
pub(crate) struct ChangesPoll {
    pub(crate) call: usize,
    pub(crate) feed: OpenFeed,
    pub(crate) boot: u64,
    pub(crate) from: LogIndex,
    pub(crate) bytes_max: u32,
    pub(crate) end: Nanos,
    pub(crate) batch: Arc<Mutex<Option<ChangeBatch>>>,
}

#[derive(Default)]
pub(crate) struct LocalCalls {
    /// Those that may still run. They end with the process of their holder.
    pub(crate) leases: Vec<HeldLease>,
    /// Oldest first.
    pub(crate) feeds: Vec<OpenFeed>,
    /// The batches that wait for the checks.
    pub(crate) batches: Arc<Mutex<Vec<FeedBatch>>>,
}
