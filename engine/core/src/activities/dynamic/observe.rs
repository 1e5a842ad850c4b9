//! Events and per-group counters. A core keeps neither until somebody asks for them.

use logdrive_shard::Group;

use crate::api::{GroupCounters, GroupEvent, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::ids::Slot;
use crate::owners::dynamic::Dynamic;
use crate::parts::Parts;

/// Takes the events since the last call.
#[inline]
pub(crate) fn take_group_events(dynamic: &mut Dynamic) -> Vec<GroupEvent> {
    dynamic.events.replace(Vec::new()).unwrap_or_default()
}

/// A group's counters.
pub(crate) fn group_counters(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    slot: Slot,
) -> GroupCounters {
    parts.dynamic.counters.resize(rafts.len(), GroupCounters::default());
    let raft = &rafts[slot.0 as usize];
    let mut counters = parts.dynamic.counters[slot.0 as usize];
    counters.state_bytes = machine.state_bytes(slot.0);
    counters.apply_lag = raft.entries_in_lag(raft.commit().0 - parts.groups[slot.0].applied.0);
    counters.replication_lag = raft.peer_lags().map(|(_, lag)| raft.entries_in_lag(lag)).max().unwrap_or(0);
    counters
}
