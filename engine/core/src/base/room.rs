//! The room that a node has for more state, and what its cores have promised of it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::api::StateRoom;
use crate::ids::CoreId;

pub(crate) type Gauge = Box<dyn Fn() -> StateRoom + Send>;

/// Bytes that a split or a move takes on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Need {
    /// Where the state machine keeps its state.
    pub(crate) state: u64,
    /// On the disk of the snapshots.
    pub(crate) files: u64,
}

/// Room that looks free, but is spoken for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Claimed {
    /// For splits and moves that were admitted.
    pub(crate) leased: Need,
    /// Memory that a restart would take in addition, because it would load parents as they were before their splits.
    pub(crate) owed: u64,
}

/// Shared by the cores of a node.
#[derive(Default)]
pub(crate) struct NodeRoom(Mutex<Ledger>);

#[derive(Default)]
pub(crate) struct Ledger {
    pub(crate) gauge: Option<Gauge>,
    pub(crate) cores: BTreeMap<CoreId, Claimed>,
    /// A core that catches up has accepted an entry that exceeds its share, and has not applied it yet.
    pub(crate) is_turn_taken: bool,
}

impl NodeRoom {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ledger {
    pub(crate) fn measure(&self) -> StateRoom {
        self.gauge.as_ref().map_or(StateRoom::new(u64::MAX, u64::MAX), |gauge| gauge())
    }

    pub(crate) fn claimed(&self) -> Claimed {
        self.cores.values().fold(Claimed::default(), |sum, core| Claimed {
            leased: Need {
                state: sum.leased.state.saturating_add(core.leased.state),
                files: sum.leased.files.saturating_add(core.leased.files),
            },
            owed: sum.owed.saturating_add(core.owed),
        })
    }
}

impl fmt::Debug for NodeRoom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lock().claimed().fmt(f)
    }
}
