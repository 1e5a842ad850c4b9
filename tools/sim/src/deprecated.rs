//! Deprecated names of public methods.

use logdrive_shard::{GroupId, NodeId};

use crate::check::CheckResult;
use crate::clock::Nanos;
use crate::cluster::buggify::CoreBuggify;
use crate::cluster::disk::WatchedDisk;
use crate::faults::apply::apply_fault;
use crate::oracle::convergence::why_unsettled;
use crate::plan::fault::Fault;
use crate::trace::{Trace, TraceEvent};
use crate::workload::ops::ClientHistory;
use crate::world::state::World;

impl Trace {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `record`")]
    pub fn tell(&mut self, at: Nanos, node: NodeId, group: Option<GroupId>, event: TraceEvent) {
        self.record(at, node, group, event)
    }
}

impl WatchedDisk {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `with_buggify`")]
    pub fn with_whims(self, buggify: CoreBuggify) -> WatchedDisk {
        self.with_buggify(buggify)
    }
}

impl World {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `apply_fault`")]
    pub fn strike(&mut self, fault: Fault) -> CheckResult {
        apply_fault(self, fault)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `client_history`")]
    pub fn history(&self) -> &ClientHistory {
        self.client_history()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `has_lost_data`")]
    pub fn is_spoiled(&self, node: usize) -> bool {
        self.cluster.has_lost_data(node)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `why_unsettled`")]
    pub fn unrest(&self) -> Option<(Option<GroupId>, String)> {
        why_unsettled(
            &self.setup,
            self.timeline.now(),
            &self.cluster,
            &self.mesh,
            &self.history,
            &Default::default(),
        )
    }
}
