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
use super::identity::{is_home, retired_by};
use super::schedule::{on_replica_changed, poll_dynamic_soon};
use super::sharing::{share_with_founders, share_with_members, unshare_everywhere};
use crate::activities::lifecycle::numbers::enable_replica_numbers;
use crate::activities::lifecycle::start::start_group;
use crate::api::{GroupCounters, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::base::generation::Generation;
use crate::base::registry::GroupRegistry;
use crate::base::replica::LocalReplica;
use crate::base::slot::{SlotFlags, SlotState};
use crate::host::Host;
use crate::ids::CoreId;
use crate::mutant;
use crate::owners::apply::Backend;
use crate::owners::dynamic::Dynamic;
use crate::owners::groups::Groups;
use crate::owners::groups::table::Tombstone;
use crate::owners::log::record::{decode_origin, decode_state, state_of};
use crate::owners::log::repair::Repairs;
use crate::owners::recovery::group::RecoveredGroup;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::states::States;
use crate::wire::groups::GroupOrigin;

/// The most slots released in one turn.
const RELEASES_PER_TURN: usize = 64;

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
pub(crate) fn register_alone(host: &mut Host) {
    let registry = Arc::clone(&host.dynamic.registry);
    set_registry(&mut host.dynamic, &host.parts.groups, host.parts.core_id, registry);
}

/// The slot of the group with this id and origin. A tombstone gets a slot again, and with `may_bind` so does an unknown group.
pub(super) fn slot_for(
    host: &mut Host,
    states: &mut States,
    group: GroupId,
    origin: &GroupOrigin,
    may_bind: bool,
) -> Option<u32> {
    let table = host.parts.groups.table();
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
        let slot = add_slot(host, states, group, origin, found.generation);
        start_slot(host, states, slot, found);
        return Some(slot);
    }
    let generation = tombstone.map_or(Some(Generation::FIRST_DYNAMIC), |lost| lost.generation.next())?;
    let registry = &host.dynamic.registry;
    let binds = may_bind
        && registry.is_dynamic(group)
        && (is_home(&host.dynamic, &host.parts.groups, host.parts.core_id, origin.root(group))
            || mutant::ANY_CORE_BINDS.on())
        && states.machine.supports_dynamic_groups()
        && registry.claim(group, host.parts.core_id);
    binds.then(|| bind(host, states, group, origin, generation))
}

fn bind(
    host: &mut Host,
    states: &mut States,
    group: GroupId,
    origin: &GroupOrigin,
    generation: Generation,
) -> u32 {
    let slot = add_slot(host, states, group, origin, generation);
    let is_founder = origin.founders.contains(&host.parts.me);
    let mut found = RecoveredGroup::dynamic(generation);
    found.on_state(
        HardState::default(),
        origin.creation_id(group),
        if is_founder { LocalReplica::FIRST } else { LocalReplica::NONE },
    );
    found.on_origin(origin);
    found.fresh = true;
    let may_be_lost = generation > Generation::FIRST_DYNAMIC
        || host.parts.log.wal().is_tainted(host.parts.groups[slot].stream).is_some();
    if may_be_lost && !mutant::LOST_GROUP_IS_NEW.on() {
        // This node may have voted and acknowledged in the group before.
        found.damaged(1, u64::MAX);
        found.doubt_state();
    }
    start_slot(host, states, slot, found);
    // Votes and acknowledgements wait for this record, like for any earlier write.
    host.parts.log.write_state(&mut host.parts.groups, slot, host.rafts[slot as usize].hard_state());
    host.dynamic.binding.insert(slot, None);
    poll_dynamic_soon(&mut host.dynamic, host.parts.now);
    if is_founder {
        on_replica_changed(
            &host.config,
            &mut host.dynamic,
            &host.parts.groups,
            &host.parts.log,
            host.parts.now,
            slot,
        );
    }
    share_with_members(&host.rafts, &host.parts.groups, &mut host.parts.peers, slot);
    if origin.parent.is_some() && !mutant::CHILD_UNSHARED.on() {
        share_with_founders(&host.rafts, &host.parts.groups, &mut host.parts.peers, slot, origin);
    }
    slot
}

fn add_slot(
    host: &mut Host,
    states: &mut States,
    group: GroupId,
    origin: &GroupOrigin,
    generation: Generation,
) -> u32 {
    let (slot, _) = host.parts.groups.table_mut().assign(group);
    host.parts.groups.table_mut().set_origin(slot, origin.clone());
    let stream = host.parts.log.add_slot(slot, group, generation);
    host.parts.groups.add_slot(slot, SlotState::new(stream, origin.creation_id(group), LogIndex(0)));
    states.sessions.add_slot(slot, group);
    states.snapshots.add_slot(slot);
    host.parts.problems.add_slot(slot);
    states.machine.add_group(slot, group);
    states.backend.add_slot(slot);
    init_dynamic_slot(host, slot);
    slot
}

/// Starts the parts of a slot that recovery knows nothing about. The slot is left without a replica.
pub(crate) fn init_dynamic_slot(host: &mut Host, slot: u32) {
    let preferred = host.parts.groups.table().origin(slot).map_or(NodeId::NONE, |origin| {
        let voters = host.parts.settings.most_wanted(&origin.founders);
        voters[((host.parts.groups.id(slot).0 - 1) % voters.len() as u64) as usize]
    });
    host.parts.balancer.add_slot(slot, preferred);
    host.parts.elections.add_slot(slot);
    host.parts.requests.add_slot(slot);
    clear_replica(host, slot);
}

fn clear_replica(host: &mut Host, slot: u32) {
    let log = &LogState { first: LogIndex(1), ..LogState::default() };
    let setup = Setup { me: host.parts.me, log, ..Setup::default() };
    let group =
        Group::of_replica(host.parts.now, &host.config, &mut host.random, &setup, ReplicaNumber::NONE);
    host.put_group(slot, group);
    host.parts.groups.set_replica(slot, LocalReplica::NONE);
}

fn start_slot(host: &mut Host, states: &mut States, slot: u32, found: RecoveredGroup) {
    start_group(host, states, slot, found, &host.config.clone()).expect("an empty log need not be moved");
    enable_replica_numbers(host, slot);
    maybe_hold_back(host, slot);
}

pub(super) fn poll_bindings(parts: &Parts, dynamic: &mut Dynamic) {
    let (groups, wal) = (&parts.groups, parts.log.wal());
    dynamic.binding.retain(|&slot, ticket| {
        groups[slot].flags.has(SlotFlags::UNWRITTEN)
            || *ticket.get_or_insert(wal.last_ticket()) > wal.durable()
    });
}

pub(super) fn release_vacant_slots(
    host: &mut Host,
    machine: &mut ErasedMachine,
    backend: &Backend,
    snapshots: &Snapshots,
) {
    let durable = host.parts.log.wal().durable();
    let due = host.dynamic.vacant.iter().filter(|&(&slot, &(at, ticket))| {
        at <= host.parts.now
            && ((ticket <= durable
                && !is_slot_in_use(
                    &host.dynamic,
                    &host.parts.groups,
                    &host.parts.repairs,
                    backend,
                    snapshots,
                    slot,
                ))
                || mutant::SLOT_REUSED_EARLY.on())
    });
    for slot in due.map(|(slot, _)| *slot).take(RELEASES_PER_TURN).collect::<Vec<_>>() {
        release_slot(host, machine, slot);
    }
}

fn is_slot_in_use(
    dynamic: &Dynamic,
    groups: &Groups,
    repairs: &Repairs,
    backend: &Backend,
    snapshots: &Snapshots,
    slot: u32,
) -> bool {
    !groups[slot].flags.is_idle()
        || dynamic.binding.contains_key(&slot)
        || repairs.uses_slot(slot)
        || snapshots.uses_slot(slot)
        || backend.uses_slot(slot)
}

fn release_slot(host: &mut Host, machine: &mut ErasedMachine, slot: u32) {
    unshare_everywhere(&host.parts.groups, &mut host.parts.peers, slot);
    let state = state_of(
        &host.parts.groups,
        slot,
        host.rafts[slot as usize].hard_state(),
        host.parts.groups.replica(slot),
    );
    let tombstone = Tombstone { generation: host.parts.log.generation(slot), state: state[..].into() };
    host.parts.groups.table_mut().release(slot, tombstone);
    clear_replica(host, slot);
    host.parts.log.release_slot(slot);
    host.parts.requests.release_slot(slot);
    host.clocks.release_slot(slot);
    machine.forget(slot);
    host.dynamic.vacant.remove(&slot);
    if let Some(counters) = host.dynamic.counters.get_mut(slot as usize) {
        *counters = GroupCounters::default();
    }
}
