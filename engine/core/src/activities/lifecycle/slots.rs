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
use super::forget::on_buried;
use super::handler::LifecycleHandler;
use super::proof::is_remnant;
use crate::api::{GroupCounters, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::base::generation::Generation;
use crate::base::registry::GroupRegistry;
use crate::base::replica::LocalReplica;
use crate::base::slot::{SlotFlags, SlotState};
use crate::base::whereabouts::{Finding, Mark, Stay};
use crate::consensus::identity::{id_status, is_home, may_bind_here, retired_by};
use crate::consensus::numbers::enable_replica_numbers;
use crate::consensus::schedule::{on_replica_changed, poll_dynamic_soon};
use crate::consensus::sharing::{share_with_founders, share_with_members, unshare_everywhere};
use crate::mutant;
use crate::owners::groups::table::Tombstone;
use crate::owners::log::record::{decode_mark, decode_origin, decode_state, state_of};
use crate::owners::recovery::group::RecoveredGroup;
use crate::owners::recovery::leftovers::Departure;
use crate::parts::Parts;
use crate::wire::groups::{GroupOrigin, IdStatus, Stage};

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
            tracing::warn!(%group, founders = ?origin.founders(), "a different group has the same id as this node's; remove one of them");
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
        let registry = &self.parts.dynamic.registry;
        let named = registry.whereabouts(group).map(|(stay, _)| Generation { life: stay.life, log: 0 });
        let lost = tombstone.map(|lost| lost.generation).or(table.departed(group)).max(named);
        let generation = lost.map_or(Some(Generation::FIRST_DYNAMIC), Generation::next)?;
        let binds = may_bind
            && registry.is_dynamic(group)
            && (may_bind_here(self.parts, group, origin) || mutant::ANY_CORE_BINDS.on())
            && self.machine.supports_dynamic_groups()
            && (registry.claim(group, self.parts.core_id) || mutant::OLD_CORE_BINDS.on());
        binds.then(|| self.bind(group, origin, generation))
    }

    fn bind(&mut self, group: GroupId, origin: &GroupOrigin, generation: Generation) -> u32 {
        let slot = self.add_slot(group, origin, generation);
        let is_founder = origin.includes(self.parts.me);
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
        self.fill_slot(slot, group, origin, generation);
        slot
    }

    /// Starts all parts of a slot that the table has just given out.
    pub(crate) fn fill_slot(
        &mut self,
        slot: u32,
        group: GroupId,
        origin: &GroupOrigin,
        generation: Generation,
    ) {
        let stream = self.parts.log.add_slot(slot, group, generation);
        self.parts.groups.add_slot(slot, SlotState::new(stream, origin.creation_id(group), LogIndex(0)));
        self.sessions.add_slot(slot, group);
        self.snapshots.add_slot(slot);
        self.parts.problems.add_slot(slot);
        self.machine.add_group(slot, group);
        self.backend.add_slot(slot);
        self.init_dynamic_slot(slot);
    }

    /// Starts the parts of a slot that recovery knows nothing about. The slot is left without a replica.
    pub(crate) fn init_dynamic_slot(&mut self, slot: u32) {
        let preferred = self.parts.groups.table().origin(slot).map_or(NodeId::NONE, |origin| {
            let voters = self.parts.settings.most_wanted(origin.founders());
            voters[((self.parts.groups.id(slot).0 - 1) % voters.len() as u64) as usize]
        });
        self.parts.balancer.add_slot(slot, preferred);
        self.parts.elections.add_slot(slot);
        self.parts.requests.add_slot(slot);
        self.clear_replica(slot);
    }

    pub(crate) fn clear_replica(&mut self, slot: u32) {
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

    pub(crate) fn start_slot(&mut self, slot: u32, found: RecoveredGroup) {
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
            || is_remnant(self.parts, slot)
            || self.parts.repairs.uses_slot(slot)
            || self.snapshots.uses_slot(slot)
            || self.backend.uses_slot(slot)
    }

    fn release_slot(&mut self, slot: u32) {
        let group = self.parts.groups.id(slot);
        if self.parts.groups.table().is_free(slot) {
            // Its group is on another core, and a machine that was replaced since does not know the slot.
            self.parts.groups.table_mut().free(slot);
        } else {
            unshare_everywhere(&self.parts.groups, &mut self.parts.peers, slot);
            let (groups, state) = (&self.parts.groups, self.rafts[slot as usize].hard_state());
            let state = state_of(groups, slot, state, groups.replica(slot))[..].into();
            self.parts.peers.demand.forget_group(group);
            let tombstone = Tombstone { generation: self.parts.log.generation(slot), state };
            self.parts.groups.table_mut().release(slot, tombstone);
            self.machine.forget(slot);
            self.parts.dynamic.registry.update(group, |known| known.is_retiring = false);
            on_buried(self.parts, group);
        }
        self.parts.rehoming.pledges.remove(&slot);
        self.clear_replica(slot);
        self.parts.log.release_slot(&mut self.parts.groups, slot);
        self.parts.requests.release_slot(slot);
        self.parts.clocks.release_slot(slot);
        self.parts.dynamic.vacant.remove(&slot);
        if let Some(counters) = self.parts.dynamic.counters.get_mut(slot as usize) {
            *counters = GroupCounters::default();
        }
    }
}

/// Enters this core's dynamic groups in its node's registry.
pub(crate) fn set_registry(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    registry: Arc<GroupRegistry>,
) {
    parts.peers.demand.configured_groups = registry.configured;
    parts.dynamic.bell = Arc::clone(registry.board.bell(parts.core_id));
    parts.dynamic.registry = registry;
    let (registry, groups, core) = (&parts.dynamic.registry, &parts.groups, parts.core_id);
    let table = groups.table();
    parts.log.ended_ids.0.iter().for_each(|(block, bits)| registry.note_ended(*block, bits));
    for group in table.dynamic().map(|(_, group)| group).chain(table.tombstones().keys().copied()) {
        let finding = match (table.slot_of(group), table.tombstones().get(&group)) {
            (Some(slot), _) => Finding {
                stay: Stay { core, life: parts.log.generation(slot).life },
                mark: table.unconfirmed(slot).map(Mark::Copied),
                is_in_doubt: rafts[slot as usize].lost().state,
                has_state: groups[slot].applied > LogIndex(0),
            },
            (None, tombstone) => Finding {
                stay: Stay { core, life: tombstone.map_or(0, |it| it.generation.life) },
                mark: None,
                is_in_doubt: tombstone
                    .and_then(|it| decode_state(&it.state))
                    .is_none_or(|it| it.0.lost.state),
                has_state: false,
            },
        };
        let is_hosted = table.slot_of(group).is_some_and(|slot| !groups.is_vacant(slot));
        registry.register(
            group,
            finding,
            is_hosted,
            retired_by(groups, group).and_then(|by| by.1.merged_into()),
        );
        if table.slot_of(group).is_some() && !is_hosted {
            registry.update(group, |known| known.is_retiring = known.core == core);
        }
        if let Some(IdStatus::Used(origin, stage)) = id_status(parts, rafts, machine, group) {
            registry.note_origin(group, &origin, stage);
            if !is_home(&parts.dynamic, groups, core, origin.root(group)) {
                registry.note_moves();
            }
        }
    }
    for Departure { group, generation, state } in &parts.rehoming.departures {
        let stay = Stay { core, life: generation.life };
        let finding = Finding { stay, mark: decode_mark(state), is_in_doubt: false, has_state: false };
        registry.register(*group, finding, false, None);
        decode_origin(state).inspect(|(origin, _)| registry.note_origin(*group, origin, Stage::Established));
    }
}

/// The same for the registry that a core has until it gets its node's.
pub(crate) fn register_alone(parts: &mut Parts, rafts: &[Group], machine: &ErasedMachine) {
    let registry = Arc::clone(&parts.dynamic.registry);
    set_registry(parts, rafts, machine, registry);
}

pub(crate) fn poll_bindings(parts: &mut Parts) {
    let (groups, wal, registry) = (&parts.groups, parts.log.wal(), &parts.dynamic.registry);
    parts.dynamic.binding.retain(|&slot, ticket| {
        let waits = groups[slot].flags.has(SlotFlags::UNWRITTEN)
            || *ticket.get_or_insert(wal.last_ticket()) > wal.durable();
        if let Some(origin) = groups.table().origin(slot).filter(|_| !waits) {
            registry.note_origin(groups.id(slot), origin, Stage::Bound);
        }
        waits
    });
}
