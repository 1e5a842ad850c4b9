//! Events and per-group counters. A core keeps neither until somebody asks for them.

use logdrive_shard::Group;

use crate::api::{GroupCounters, GroupEvent, StateMachine};
use crate::core::base::erased_machine::ErasedMachine;
use crate::core::dynamic::Dynamic;
use crate::core::groups::Groups;
use crate::ids::Slot;

/// Takes the events since the last call.
#[inline]
pub(in crate::core) fn take_group_events(dynamic: &mut Dynamic) -> Vec<GroupEvent> {
    dynamic.events.replace(Vec::new()).unwrap_or_default()
}

/// A group's counters.
pub(in crate::core) fn group_counters(
    rafts: &[Group],
    dynamic: &mut Dynamic,
    groups: &Groups,
    machine: &ErasedMachine,
    slot: Slot,
) -> GroupCounters {
    dynamic.counters.resize(rafts.len(), GroupCounters::default());
    let raft = &rafts[slot.0 as usize];
    GroupCounters {
        state_bytes: machine.state_bytes(slot.0),
        apply_lag: raft.commit().0 - groups[slot.0].applied.0,
        replication_lag: raft.peer_lags().map(|(_, lag)| lag).max().unwrap_or(0),
        ..dynamic.counters[slot.0 as usize]
    }
}
