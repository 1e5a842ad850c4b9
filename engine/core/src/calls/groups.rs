//! The calls that find, create and observe whole groups.

use std::sync::Arc;

use logdrive_shard::{Env, GroupId, Moment, NodeId};
use logdrive_wal::Disk;

use crate::activities::dynamic::inquiry::set_removed_nodes;
use crate::activities::dynamic::observe::{group_counters, take_group_events};
use crate::activities::dynamic::room::set_state_room;
use crate::activities::leadership::pledges::{PledgedLease, take_lease};
use crate::activities::lifecycle::copies::begin_copy;
use crate::activities::lifecycle::damage::has_unknown_losses;
use crate::activities::lifecycle::forget::{retain_tombstones, set_nodes};
use crate::activities::lifecycle::slots::set_registry;
use crate::api::{Error, GroupCounters, GroupEvent, GroupOperation, StateMachine, StateRoom};
use crate::base::passage::CoreMoveError;
use crate::base::registry::GroupRegistry;
use crate::consensus::fitness::spread_leaders;
use crate::consensus::hosting::resolve;
use crate::consensus::numbers::set_level;
use crate::consensus::refusals::check_leader;
use crate::ids::{CoreId, PortId, Slot};
use crate::owners::lifecycle::forgetting::Retention;
use crate::sink::StepSink;
use crate::state::Core;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Whether the log has lost records that it cannot identify. The core then starts each dynamic group as a member in doubt.
    #[doc(hidden)]
    pub fn has_unknown_losses(&self) -> bool {
        has_unknown_losses(&self.inner.parts.dynamic)
    }

    /// Names the nodes that have left the cluster for good. It holds for all cores that share this one's registry.
    pub fn set_removed_nodes(&self, nodes: Vec<NodeId>) {
        set_removed_nodes(&self.inner.parts.dynamic, nodes);
    }

    /// Keeps all groups from electing leaders until a recovery has ended, because the disks are an outdated copy. Call it after
    /// [`Core::set_registry`] and before any event, at every start until then.
    #[doc(hidden)]
    pub fn await_recovery(&mut self) {
        begin_copy(&mut self.inner.parts, &mut self.inner.rafts);
    }

    /// Takes the events since the last call. The first call starts recording them, so call it after every turn from then on. [`GroupEvent::Leader`]
    /// is reported by [`Core::leadership_changes`] instead.
    #[inline]
    pub fn take_group_events(&mut self) -> Vec<GroupEvent> {
        take_group_events(&mut self.inner.parts.dynamic)
    }

    /// A group's counters. They run from the first call at the latest.
    pub fn group_counters(&mut self, slot: Slot) -> GroupCounters {
        group_counters(&mut self.inner.parts, &self.inner.rafts, &self.inner.machine, slot)
    }

    /// Requests an operation on a whole group. It is answered on `port`, with index 0 and no reply. As after an event, a turn must
    /// follow.
    #[inline(never)]
    pub fn operate(
        &mut self,
        now: Moment,
        port: PortId,
        token: u64,
        group: GroupId,
        operation: GroupOperation,
    ) {
        self.inner.parts.advance_clock(now);
        if let Some(slot) = self.inner.parts.groups.slot_of(group) {
            self.inner.proposal_handler().flush_waiting(slot);
        }
        self.inner.dynamic_handler().operate(port, token, group, operation);
    }

    /// See `Engine::set_state_room`. It holds for all cores that share this one's registry.
    pub fn set_state_room(&self, gauge: impl Fn() -> StateRoom + Send + 'static) {
        set_state_room(&self.inner.parts.dynamic, gauge);
    }

    /// Enters this core's dynamic groups in its node's registry. On a node with several cores, call it on all of them before any
    /// handles an event.
    pub fn set_registry(&mut self, registry: Arc<GroupRegistry>) {
        set_registry(&mut self.inner.parts, &self.inner.rafts, &self.inner.machine, registry);
    }

    /// Names all nodes of the cluster. Without them, the core keeps every tombstone.
    #[doc(hidden)]
    pub fn set_nodes(&mut self, nodes: Vec<NodeId>) {
        set_nodes(&mut self.inner.parts, nodes);
    }

    /// For tests: keeps the tombstones of so many `groups`, and all of them for so many `elections` after a node's return.
    #[doc(hidden)]
    pub fn retain_tombstones(&mut self, groups: usize, elections: u32) {
        retain_tombstones(&mut self.inner.parts, Retention { groups, elections });
    }

    /// Drops the replicas that the node's logs together give to other cores. If replicas may have moved, call it on each core once all
    /// have the registry, and before any event.
    #[doc(hidden)]
    pub fn settle_moves(&mut self) {
        self.inner.rehome_handler().settle_moves();
    }

    /// See `Engine::move_to_core`. As after an event, a turn must follow.
    #[doc(hidden)]
    pub fn move_to_core(
        &mut self,
        now: Moment,
        group: GroupId,
        to: CoreId,
        reply: impl FnOnce(Result<(), CoreMoveError>) + Send + 'static,
    ) {
        self.inner.parts.advance_clock(now);
        self.inner.rehome_handler().move_to_core(group, to, Box::new(reply));
    }

    /// Whether a group's replica is leaving this core, or arriving on it.
    #[doc(hidden)]
    pub fn is_moving(&self, group: GroupId) -> bool {
        let rehoming = &self.inner.parts.rehoming;
        rehoming.is_leaving(group)
            || rehoming.arriving.as_ref().is_some_and(|arriving| arriving.group == group)
    }

    /// The error for a call whose slot does not [resolve](Core::resolve).
    #[doc(hidden)]
    pub fn absence(&self, slot: Slot) -> Error {
        Some(self.inner.parts.dynamic.absence(slot))
            .filter(|error| !matches!(error, Error::Moved { .. }))
            .unwrap_or(Error::NoSuchGroup)
    }

    /// The real slot for a [`Slot::by_id`], or `None` if this core has no replica of that dynamic group. It is valid until the next
    /// turn. Any other slot is returned unchanged.
    #[inline]
    pub fn resolve(&self, slot: Slot) -> Option<Slot> {
        resolve(&self.inner.parts.groups, slot)
    }

    /// Whether the log refuses all proposals.
    pub fn is_log_full(&self) -> bool {
        self.inner.parts.log.is_full()
    }

    /// Fails as a proposal would if this node does not lead the group.
    #[doc(hidden)]
    pub fn check_leader(&self, slot: Slot) -> Result<(), Error> {
        check_leader(&self.inner.parts, &self.inner.rafts, slot)
    }

    /// See `Group::lease`. Without a lease, this asks for one and fails with [`Busy::Lease`](crate::api::Busy::Lease). As after an event, a
    /// turn must follow.
    pub fn take_lease(&mut self, now: Moment, slot: Slot) -> Result<PledgedLease, Error> {
        self.inner.parts.advance_clock(now);
        let slot = self.resolve(slot).ok_or(Error::NoSuchGroup)?;
        take_lease(&mut self.inner.parts, &mut self.inner.rafts, slot.0)
    }

    /// Whether this member would serve a read under its lease at `now`. For observers; it changes nothing.
    #[doc(hidden)]
    pub fn holds_lease(&mut self, now: Moment, slot: Slot) -> bool {
        let group = &mut self.inner.rafts.groups[slot.0 as usize];
        let mut sink = StepSink { parts: &mut self.inner.parts, slot: slot.0 };
        let mut env = Env {
            now,
            config: &self.inner.rafts.step_config,
            random: &mut self.inner.rafts.random,
            sink: &mut sink,
        };
        group.lease_read(&mut env).is_ok()
    }

    /// Prefers the leaders that `Placement::leader_turn` gives the `configured` groups, whatever their setups say. All nodes must do
    /// so, and a peer must learn of it before any later frame: it would otherwise hand its new leaders back.
    #[doc(hidden)]
    pub fn spread_leaders(&mut self, configured: u64) {
        spread_leaders(&mut self.inner.parts, &mut self.inner.rafts, configured);
    }

    /// Sets the feature level, which says what all nodes support. Call it after opening, and whenever the level rises. The default
    /// is 1, the level of the first release.
    #[inline(never)]
    pub fn set_level(&mut self, level: u16) {
        set_level(&mut self.inner.parts, &mut self.inner.rafts, &self.inner.backend, level);
        crate::api::StateMachine::set_level(&mut self.inner.machine, self.inner.parts.level);
    }
}
