//! Giving a dynamic group a slot, and taking it back.
//!
//! The first time that a core hears of a group, it **binds** the id to the group's origin, durably and for good. A founder then has
//! the first replica; any other node waits for an invitation. A slot without a replica is **vacant**. It behaves like a configured
//! group on a node that is not a member, and shrinks to a tombstone after a while. A peer that mentions the group brings it back.
//!
//! Slots need no generations. Local work refers to a slot, so the slot is not released while any is in flight. Clients and messages
//! about replicas name the group by its id, and Raft messages carry its creation id.

use std::sync::Arc;

use logdrive_shard::{Group, GroupId, HardState, LogIndex, LogState, NodeId, ReplicaNumber, Setup};

use super::copies::maybe_hold_back;
use super::handler::LifecycleHandler;
use crate::api::{GroupCounters, StateMachine};
use crate::base::generation::Generation;
use crate::base::registry::GroupRegistry;
use crate::base::replica::LocalReplica;
use crate::base::slot::{SlotFlags, SlotState};
use crate::consensus::identity::{is_home, retired_by};
use crate::consensus::numbers::enable_replica_numbers;
use crate::consensus::schedule::{on_replica_changed, poll_dynamic_soon};
use crate::consensus::sharing::{share_with_founders, share_with_members, unshare_everywhere};
use crate::ids::CoreId;
use crate::mutant;
use crate::owners::dynamic::Dynamic;
use crate::owners::groups::Groups;
use crate::owners::groups::table::Tombstone;
use crate::owners::log::record::{decode_origin, decode_state, state_of};
use crate::owners::recovery::group::RecoveredGroup;
use crate::parts::Parts;
use crate::wire::groups::GroupOrigin;

/// The most slots released in one turn.
const RELEASES_PER_TURN: usize = 64;

impl LifecycleHandler<'_> {
    /// The slot of the group with this id and origin. A tombstone gets a slot again, and with `may_bind` so does an unknown group.
    pub(crate) fn slot_for(&mut self, group: GroupId, origin: &GroupOrigin, may_bind: bool) -> Option<u32> {
        let table = self.parts.groups.table();
        if let Some(slot) = table.slot_of(group) {
            if table.origin(slot) == Some(origin) || mutant::ORIGIN_IGNORED.on() {
                return Some(slot);
            }
            tracing::warn!(%group, founders = ?origin.founders, "a different group has the same id as this node's; remove one of them");
            return None;
        }
        let tombstone = table.tombstones().get(&group);
        if let Some(tombstone) = tombstone
            && let Some((known, state)) = decode_origin(&tombstone.state)
        {
            let (state, _, replica) = decode_state(state).filter(|_| known == *origin)?;
            let mut found = RecoveredGroup::dynamic(tombstone.generation);
            found.on_state(state, origin.creation_id(group), replica);
            let slot = self.add_slot(group, origin, found.generation);
            self.start_slot(slot, found);
            return Some(slot);
        }
        let generation = tombstone.map_or(Some(Generation::FIRST_DYNAMIC), |lost| lost.generation.next())?;
        let registry = &self.parts.dynamic.registry;
        let binds = may_bind
            && registry.is_dynamic(group)
            && (is_home(&self.parts.dynamic, &self.parts.groups, self.parts.core_id, origin.root(group))
                || mutant::ANY_CORE_BINDS.on())
            && self.machine.supports_dynamic_groups()
            && registry.claim(group, self.parts.core_id);
        binds.then(|| self.bind(group, origin, generation))
    }

    fn bind(&mut self, group: GroupId, origin: &GroupOrigin, generation: Generation) -> u32 {
        let slot = self.add_slot(group, origin, generation);
        let is_founder = origin.founders.contains(&self.parts.me);
        let mut found = RecoveredGroup::dynamic(generation);
        found.on_state(
            HardState::default(),
            origin.creation_id(group),
            if is_founder { LocalReplica::FIRST } else { LocalReplica::NONE },
        );
        found.on_origin(origin);
        found.fresh = true;
        let may_be_lost = generation > Generation::FIRST_DYNAMIC
            || self.parts.log.wal().is_tainted(self.parts.groups[slot].stream).is_some();
        if may_be_lost && !mutant::LOST_GROUP_IS_NEW.on() {
            // This node may have voted and acknowledged in the group before.
            found.damaged(1, u64::MAX);
            found.doubt_state();
        }
        self.start_slot(slot, found);
        // Votes and acknowledgements wait for this record, like for any earlier write.
        self.parts.log.write_state(&mut self.parts.groups, slot, self.rafts[slot as usize].hard_state());
        self.parts.dynamic.binding.insert(slot, None);
        poll_dynamic_soon(&mut self.parts.dynamic, self.parts.now);
        if is_founder {
            on_replica_changed(self.parts, slot);
        }
        share_with_members(self.parts, self.rafts, slot);
        if origin.parent.is_some() && !mutant::CHILD_UNSHARED.on() {
            share_with_founders(self.parts, self.rafts, slot, origin);
        }
        slot
    }

    fn add_slot(&mut self, group: GroupId, origin: &GroupOrigin, generation: Generation) -> u32 {
        let (slot, _) = self.parts.groups.table_mut().assign(group);
        self.parts.groups.table_mut().set_origin(slot, origin.clone());
        let stream = self.parts.log.add_slot(slot, group, generation);
        self.parts.groups.add_slot(slot, SlotState::new(stream, origin.creation_id(group), LogIndex(0)));
        self.sessions.add_slot(slot, group);
        self.snapshots.add_slot(slot);
        self.parts.problems.add_slot(slot);
        self.machine.add_group(slot, group);
        self.backend.add_slot(slot);
        self.init_dynamic_slot(slot);
        slot
    }

    /// Starts the parts of a slot that recovery knows nothing about. The slot is left without a replica.
    pub(crate) fn init_dynamic_slot(&mut self, slot: u32) {
        let preferred = self.parts.groups.table().origin(slot).map_or(NodeId::NONE, |origin| {
            let voters = self.parts.settings.most_wanted(&origin.founders);
            voters[((self.parts.groups.id(slot).0 - 1) % voters.len() as u64) as usize]
        });
        self.parts.balancer.add_slot(slot, preferred);
        self.parts.elections.add_slot(slot);
        self.parts.requests.add_slot(slot);
        self.clear_replica(slot);
    }

    fn clear_replica(&mut self, slot: u32) {
        let log = &LogState { first: LogIndex(1), ..LogState::default() };
        let setup = Setup { me: self.parts.me, log, ..Setup::default() };
        let group = Group::of_replica(
            self.parts.now,
            &self.parts.config,
            &mut self.rafts.random,
            &setup,
            ReplicaNumber::NONE,
        );
        self.rafts.put(self.parts, slot, group);
        self.parts.groups.set_replica(slot, LocalReplica::NONE);
    }

    fn start_slot(&mut self, slot: u32, found: RecoveredGroup) {
        self.start_group(slot, found, &self.parts.config.clone()).expect("an empty log need not be moved");
        enable_replica_numbers(self.parts, self.rafts, slot);
        maybe_hold_back(self.parts, self.rafts, slot);
    }

    pub(crate) fn release_vacant_slots(&mut self) {
        let durable = self.parts.log.wal().durable();
        let due = self.parts.dynamic.vacant.iter().filter(|&(&slot, &(at, ticket))| {
            at <= self.parts.now
                && ((ticket <= durable && !self.is_slot_in_use(slot)) || mutant::SLOT_REUSED_EARLY.on())
        });
        for slot in due.map(|(slot, _)| *slot).take(RELEASES_PER_TURN).collect::<Vec<_>>() {
            self.release_slot(slot);
        }
    }

    fn is_slot_in_use(&self, slot: u32) -> bool {
        !self.parts.groups[slot].flags.is_idle()
            || self.parts.dynamic.binding.contains_key(&slot)
            || self.parts.repairs.uses_slot(slot)
            || self.snapshots.uses_slot(slot)
            || self.backend.uses_slot(slot)
    }

    fn release_slot(&mut self, slot: u32) {
        unshare_everywhere(&self.parts.groups, &mut self.parts.peers, slot);
        let state = state_of(
            &self.parts.groups,
            slot,
            self.rafts[slot as usize].hard_state(),
            self.parts.groups.replica(slot),
        );
        let tombstone = Tombstone { generation: self.parts.log.generation(slot), state: state[..].into() };
        self.parts.groups.table_mut().release(slot, tombstone);
        self.clear_replica(slot);
        self.parts.log.release_slot(slot);
        self.parts.requests.release_slot(slot);
        self.parts.clocks.release_slot(slot);
        self.machine.forget(slot);
        self.parts.dynamic.vacant.remove(&slot);
        if let Some(counters) = self.parts.dynamic.counters.get_mut(slot as usize) {
            *counters = GroupCounters::default();
        }
    }
}

/// Enters this core's dynamic groups in its node's registry.
pub(crate) fn set_registry(
    dynamic: &mut Dynamic,
    groups: &Groups,
    core_id: CoreId,
    registry: Arc<GroupRegistry>,
) {
    let buried = groups.table().tombstones().keys().map(|group| (*group, false));
    for (group, is_hosted) in
        groups.table().dynamic().map(|(slot, group)| (group, !groups.is_vacant(slot))).chain(buried)
    {
        if registry.claim(group, core_id) {
            let merged_into = retired_by(groups, group).and_then(|by| by.1.merged_into());
            registry.update(group, |known| (known.is_hosted, known.merged_into) = (is_hosted, merged_into));
        }
    }
    dynamic.bell = Arc::clone(registry.board.bell(core_id));
    dynamic.registry = registry;
}

/// The same for the registry that a core has until it gets its node's.
pub(crate) fn register_alone(parts: &mut Parts) {
    let registry = Arc::clone(&parts.dynamic.registry);
    set_registry(&mut parts.dynamic, &parts.groups, parts.core_id, registry);
}

pub(crate) fn poll_bindings(parts: &mut Parts) {
    let (groups, wal) = (&parts.groups, parts.log.wal());
    parts.dynamic.binding.retain(|&slot, ticket| {
        groups[slot].flags.has(SlotFlags::UNWRITTEN)
            || *ticket.get_or_insert(wal.last_ticket()) > wal.durable()
    });
}
