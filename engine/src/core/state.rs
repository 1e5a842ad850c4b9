//! The [`Core`] itself: its two halves, and the methods that only forward to one part.

use std::fmt;

use logdrive_shard::GroupId;
use logdrive_wal::{Disk, Wal};

use super::groups::procedures::prefetch::prefetch_leader;
use super::host::Host;
use super::scratch::Scratch;
use super::states::States;
use crate::api::{Completions, StateMachine};
use crate::ids::{PortId, Slot};

/// One core: its groups, their log and their state machine.
pub struct Core<D: Disk, M: StateMachine> {
    pub(super) host: Host<D>,
    pub(super) states: States<D, M>,
    pub(super) scratch: Scratch,
    /// The state machine has background work left.
    pub(super) machine_has_work: bool,
}

impl<D: Disk, M: StateMachine> fmt::Debug for Core<D, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Core")
            .field("core", &self.host.parts.core_id)
            .field("groups", &self.host.rafts.len())
            .finish()
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Registers a consumer of answers.
    pub fn add_port(&mut self) -> PortId {
        self.host.parts.requests.ports().add()
    }

    /// Removes a consumer. Its answers are dropped from now on, and its id may be reused once none is outstanding.
    pub fn remove_port(&mut self, port: PortId) {
        self.host.parts.requests.ports().remove(port);
    }

    /// Ports that have answers since the last call, added to `ports`.
    pub fn ports_with_answers(&mut self, ports: &mut Vec<PortId>) {
        self.host.parts.requests.ports().with_answers(ports);
    }

    /// Swaps a port's answers into `answers` (which must be empty).
    pub fn take_answers(&mut self, port: PortId, answers: &mut Completions) {
        self.host.parts.requests.ports().take(port, answers);
    }

    /// Hints that a proposal for this group follows after a few others.
    #[inline]
    pub fn prefetch(&self, slot: Slot) {
        prefetch_leader(&self.host.rafts, &self.host.parts.groups, slot.0);
        self.host.parts.log.prefetch(slot.0);
    }

    /// The slot of a group, if it lives here.
    pub fn slot_of(&self, group: GroupId) -> Option<Slot> {
        self.host.parts.groups.slot_of(group).map(Slot)
    }

    /// The id of a group.
    pub fn group_of(&self, slot: Slot) -> GroupId {
        self.host.parts.groups.id(slot.0)
    }

    /// The number of accepted requests that are not answered yet. A clean stop waits for them.
    pub fn requests_waiting(&self) -> usize {
        self.host.parts.requests.count() as usize
    }

    /// The state machine.
    pub fn machine(&self) -> &M {
        &self.states.machine
    }

    /// The log.
    pub fn wal(&mut self) -> &mut Wal<D> {
        self.host.parts.log.wal_mut()
    }
}
