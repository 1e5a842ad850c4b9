//! Events and per-group counters. A core keeps neither until somebody asks for them.

use logdrive_wal::Disk;

use super::Dynamic;
use crate::api::{GroupCounters, GroupEvent, StateMachine};
use crate::core::state::Core;
use crate::ids::Slot;

impl Dynamic {
    pub(super) fn emit(&mut self, event: impl FnOnce() -> GroupEvent) {
        if let Some(events) = &mut self.events {
            events.push(event());
        }
    }

    /// A group's counters, if they are being kept.
    #[inline(always)]
    pub(in crate::core) fn counters(&mut self, slot: u32) -> Option<&mut GroupCounters> {
        self.counters.get_mut(slot as usize)
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Takes the events since the last call. The first call starts recording them, so call it after every turn from then on. Leaders
    /// are reported by [`Core::leadership_changes`] instead.
    #[inline]
    pub fn take_group_events(&mut self) -> Vec<GroupEvent> {
        self.dynamic.events.replace(Vec::new()).unwrap_or_default()
    }

    /// A group's counters. They run from the first call at the latest.
    pub fn group_counters(&mut self, slot: Slot) -> GroupCounters {
        self.dynamic.counters.resize(self.raft.len(), GroupCounters::default());
        let raft = &self.raft[slot.0 as usize];
        GroupCounters {
            state_bytes: self.machine.state_bytes(slot.0),
            apply_lag: raft.commit().0 - self.parts.groups[slot.0].applied.0,
            replication_lag: raft.peer_lags().map(|(_, lag)| lag).max().unwrap_or(0),
            ..self.dynamic.counters[slot.0 as usize]
        }
    }
}
