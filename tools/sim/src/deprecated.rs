//! Deprecated names of public methods.

use logdrive_shard::{GroupId, NodeId};

use super::buggify::CoreBuggify;
use super::clock::Nanos;
use super::disk::WatchedDisk;
use super::faults::Fault;
use super::observer::CheckResult;
use super::ops::ClientHistory;
use super::trace::{Trace, TraceEvent};
use super::world::World;

impl World {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `apply_fault`")]
    pub fn strike(&mut self, fault: Fault) -> CheckResult {
        self.apply_fault(fault)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `client_history`")]
    pub fn history(&self) -> &ClientHistory {
        self.client_history()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `has_lost_data`")]
    pub fn is_spoiled(&self, node: usize) -> bool {
        self.has_lost_data(node)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `why_unsettled`")]
    pub fn unrest(&self) -> Option<(Option<GroupId>, String)> {
        self.why_unsettled()
    }
}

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
