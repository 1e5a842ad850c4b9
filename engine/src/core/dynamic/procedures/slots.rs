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
use logdrive_wal::Disk;

use crate::api::{GroupCounters, GroupEvent, StateMachine};
use crate::core::base::generation::Generation;
use crate::core::base::registry::GroupRegistry;
use crate::core::base::replica::LocalReplica;
use crate::core::base::slot::{SlotFlags, SlotState, put};
use crate::core::groups::table::Tombstone;
use crate::core::log::record::{decode_origin, decode_state, state_of};
use crate::core::recovery::group::RecoveredGroup;
use crate::core::state::Core;
use crate::ids::Slot;
use crate::mutant;
use crate::wire::groups::GroupOrigin;

/// How many election timeouts a vacant slot stays: enough for an invitation to arrive.
const VACANT_ELECTIONS: u32 = 2;
/// The most slots released in one turn.
const RELEASES_PER_TURN: usize = 64;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Enters this core's dynamic groups in its node's registry. On a node with several cores, call it on all of them before any
    /// handles an event.
    pub fn set_registry(&mut self, registry: Arc<GroupRegistry>) {
        let groups = &self.parts.groups;
        let buried = groups.table().tombstones().keys().map(|group| (*group, false));
        for (group, is_hosted) in
            groups.table().dynamic().map(|(slot, group)| (group, !groups.is_vacant(slot))).chain(buried)
        {
            if registry.claim(group, self.id) {
                registry.update(group, |known| known.is_hosted = is_hosted);
            }
        }
        self.dynamic.registry = registry;
    }

    /// The real slot for a [`Slot::by_id`], or `None` if this core has no replica of that dynamic group. It is valid until the next
    /// turn. Any other slot is returned unchanged.
    #[inline]
    pub fn resolve(&self, slot: Slot) -> Option<Slot> {
        match slot.id() {
            None => Some(slot),
            Some(group) => self.hosted_slot(group).map(Slot),
        }
    }

    #[inline(never)]
    pub(super) fn hosted_slot(&self, group: GroupId) -> Option<u32> {
        self.parts.groups.slot_of(group).filter(|slot| !self.parts.groups.is_vacant(*slot))
    }

    /// The slot of the group with this id and origin. A tombstone gets a slot again, and with `may_bind` so does an unknown group.
    pub(super) fn slot_for(&mut self, group: GroupId, origin: &GroupOrigin, may_bind: bool) -> Option<u32> {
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
        let registry = &self.dynamic.registry;
        let binds = may_bind
            && registry.is_dynamic(group)
            && (self.is_home(origin.root(group)) || mutant::ANY_CORE_BINDS.on())
            && self.machine.supports_dynamic_groups()
            && registry.claim(group, self.id);
        binds.then(|| self.bind(group, origin, generation))
    }

    /// Whether a group without a parent belongs on this core.
    pub(super) fn is_home(&self, root: GroupId) -> bool {
        match self.dynamic.registry.is_dynamic(root) {
            true => self.dynamic.registry.home(root) == self.id,
            false => self.parts.groups.slot_of(root).is_some(),
        }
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
        self.parts.log.write_state(&mut self.parts.groups, slot, self.raft[slot as usize].hard_state());
        self.dynamic.binding.insert(slot, None);
        self.poll_dynamic_soon();
        if is_founder {
            self.on_replica_changed(slot);
        }
        self.share_with_members(slot);
        if origin.parent.is_some() && !mutant::CHILD_UNSHARED.on() {
            self.share_with_founders(slot, origin);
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
        self.machine.add_group(slot, group);
        if let Some(disk) = &mut self.disk {
            disk.add_slot(slot);
        }
        self.init_dynamic_slot(slot);
        slot
    }

    /// Starts the parts of a slot that recovery knows nothing about. The slot is left without a replica.
    pub(in crate::core) fn init_dynamic_slot(&mut self, slot: u32) {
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
        put(
            &mut self.raft,
            slot,
            Group::of_replica(self.parts.now, &self.config, &mut self.random, &setup, ReplicaNumber::NONE),
        );
        self.parts.groups.set_replica(slot, LocalReplica::NONE);
    }

    fn start_slot(&mut self, slot: u32, found: RecoveredGroup) {
        self.start_group(slot, found, &self.config.clone()).expect("an empty log need not be moved");
        self.enable_replica_numbers(slot);
    }

    /// This node has created or discarded its replica of a group.
    pub(in crate::core) fn on_replica_changed(&mut self, slot: u32) {
        let (group, replica) = (self.parts.groups.id(slot), self.parts.groups.replica(slot));
        let is_hosted = replica.number.is_some();
        let is_removed = replica.retired_by.as_ref().is_some_and(|by| by.1.is_removal());
        self.dynamic.registry.update(group, |known| known.is_hosted = is_hosted);
        self.dynamic.emit(|| {
            if is_hosted { GroupEvent::Added { group } } else { GroupEvent::Dropped { group, is_removed } }
        });
        self.note_vacancy(slot);
    }

    /// Schedules the release of a slot if it is vacant, and cancels it otherwise.
    pub(in crate::core) fn note_vacancy(&mut self, slot: u32) {
        if self.parts.groups.is_vacant(slot) {
            self.dynamic
                .vacant
                .insert(slot, (self.after_elections(VACANT_ELECTIONS), self.parts.log.wal().last_ticket()));
            self.poll_dynamic_soon();
        } else {
            self.dynamic.vacant.remove(&slot);
        }
    }

    pub(super) fn poll_bindings(&mut self) {
        let (groups, wal) = (&self.parts.groups, self.parts.log.wal());
        self.dynamic.binding.retain(|&slot, ticket| {
            groups[slot].flags.has(SlotFlags::UNWRITTEN)
                || *ticket.get_or_insert(wal.last_ticket()) > wal.durable()
        });
    }

    pub(super) fn release_vacant_slots(&mut self) {
        let durable = self.parts.log.wal().durable();
        let due = self.dynamic.vacant.iter().filter(|&(&slot, &(at, ticket))| {
            at <= self.parts.now
                && ((ticket <= durable && !self.is_slot_in_use(slot)) || mutant::SLOT_REUSED_EARLY.on())
        });
        for slot in due.map(|(slot, _)| *slot).take(RELEASES_PER_TURN).collect::<Vec<_>>() {
            self.release_slot(slot);
        }
    }

    fn is_slot_in_use(&self, slot: u32) -> bool {
        !self.parts.groups[slot].flags.is_idle()
            || self.dynamic.binding.contains_key(&slot)
            || self.parts.repairs.uses_slot(slot)
            || self.snapshots.uses_slot(slot)
            || self.disk.as_ref().is_some_and(|disk| disk.uses_slot(slot))
    }

    fn release_slot(&mut self, slot: u32) {
        self.unshare_everywhere(slot);
        let state = state_of(
            &self.parts.groups,
            slot,
            self.raft[slot as usize].hard_state(),
            self.parts.groups.replica(slot),
        );
        let tombstone = Tombstone { generation: self.parts.log.generation(slot), state: state[..].into() };
        self.parts.groups.table_mut().release(slot, tombstone);
        self.clear_replica(slot);
        self.parts.log.release_slot(slot);
        self.parts.requests.release_slot(slot);
        self.clocks.release_slot(slot);
        self.machine.forget(slot);
        self.dynamic.vacant.remove(&slot);
        if let Some(counters) = self.dynamic.counters.get_mut(slot as usize) {
            *counters = GroupCounters::default();
        }
    }
}
