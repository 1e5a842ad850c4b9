//! Where the two groups of a merge see each other on one node, whichever cores they are on.
//!
//! A core puts up a [`Watch`], and the core that has the watched group keeps it up to date. Each rings the other's bell when there is
//! news. What a watch shows was committed, so it may be late but is never wrong.
//!
//! A core that needs only one look at a group asks for a [`Glimpse`] instead.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use logdrive_shard::{GroupId, LogIndex, Membership, Moment, Term};

use crate::api::MergeRefusal;
use crate::ids::CoreId;
use crate::wire::owners::Custody;

/// A group as its replica or tombstone on this node shows it.
#[derive(Clone, Debug)]
pub(crate) struct Sighting {
    pub(crate) creation_id: u32,
    pub(crate) root: GroupId,
    /// Its last committed configuration, and the index of that.
    pub(crate) members: Membership,
    pub(crate) configured_at: LogIndex,
    /// This node has applied that configuration.
    pub(crate) is_applied: bool,
    /// The term of its last committed entry.
    pub(crate) term: Term,
    pub(crate) last: LogIndex,
    /// This node's state is durable up to here.
    pub(crate) saved: LogIndex,
    /// This node has a replica, which may be empty.
    pub(crate) is_replica: bool,
    /// The latest groups that its state has absorbed. A recovery empties this list.
    pub(crate) absorbed: Vec<GroupId>,
    pub(crate) state_bytes: u64,
    /// A merge may leave its data in place.
    pub(crate) may_stay: bool,
    /// One of its quarantined members.
    pub(crate) quarantined: Option<logdrive_shard::NodeId>,
}

/// The parcel of a frozen group, or why there is none.
pub(crate) type Packed = Result<Arc<Vec<u8>>, MergeRefusal>;

/// The groups of a [`Watch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pair {
    pub(crate) watched: GroupId,
    pub(crate) watching: GroupId,
}

/// One group's interest in another.
pub(crate) struct Watch {
    pub(crate) watcher: CoreId,
    /// The core of the watched group, once this node knows it.
    pub(crate) owner: Option<CoreId>,
    pub(crate) seen: Option<Sighting>,
    pub(crate) request: Option<FreezeRequest>,
}

/// The watcher has committed the preparation of a merge.
pub(crate) struct FreezeRequest {
    pub(crate) left: Sighting,
    /// The watched group has frozen for it once. A watcher that has missed the end of the merge must not freeze it again and again.
    pub(crate) is_granted: bool,
    pub(crate) wanted: Wanted,
    pub(crate) packed: Option<Packed>,
}

/// Which parcel a watcher asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    Nothing,
    /// It gets a whole one if the machine cannot leave the data in place.
    InPlace,
    Whole,
}

/// What this node has of a group's data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Glimpse {
    pub(crate) custody: Option<Custody>,
    /// Its store has yet to catch up with the entries that were committed before the start.
    pub(crate) is_replaying: bool,
    /// Its log continues a state that the node lacks.
    pub(crate) lacks_state: bool,
    /// How far its replica has applied, unless the node has none, or knows of its removal.
    pub(crate) applied: Option<LogIndex>,
}

/// Only groups that the node knows appear here.
#[derive(Default)]
pub(crate) struct Glimpses {
    pub(crate) wanted: BTreeSet<GroupId>,
    /// Each with the time until which it counts.
    pub(crate) shown: BTreeMap<GroupId, (Glimpse, Moment)>,
}

/// Shared by the cores of a node.
pub(crate) struct Board {
    watches: Mutex<BTreeMap<Pair, Watch>>,
    glimpses: Mutex<Glimpses>,
    /// By core. Each turn reads its own.
    bells: Vec<Arc<AtomicBool>>,
    waker: OnceLock<Box<dyn Fn(CoreId) + Send + Sync>>,
}

impl Board {
    pub(crate) fn new(cores: u16) -> Board {
        let bells = (0..cores.max(1)).map(|_| Arc::default()).collect();
        Board { watches: Mutex::default(), glimpses: Mutex::default(), bells, waker: OnceLock::new() }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<Pair, Watch>> {
        self.watches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn glimpses(&self) -> MutexGuard<'_, Glimpses> {
        self.glimpses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn bell(&self, core: CoreId) -> &Arc<AtomicBool> {
        &self.bells[usize::from(core.0) % self.bells.len()]
    }

    pub(crate) fn ring(&self, core: CoreId) {
        if !self.bell(core).swap(true, Ordering::AcqRel) {
            self.waker.get().inspect(|wake| wake(core));
        }
    }

    /// Has the watches on a group follow it to another core.
    pub(crate) fn on_moved(&self, group: GroupId, to: CoreId) {
        let [first, last] = [0, u64::MAX].map(|id| Pair { watched: group, watching: GroupId(id) });
        for (_, watch) in self.lock().range_mut(first..=last) {
            watch.owner = Some(to);
            self.ring(to);
        }
    }

    /// Sets the function that makes a core take a turn. Without one, it hears its bell in its next turn.
    pub(crate) fn set_waker(&self, wake: impl Fn(CoreId) + Send + Sync + 'static) {
        self.waker.get_or_init(|| Box::new(wake));
    }
}

impl fmt::Debug for Board {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.lock().keys()).finish()
    }
}
