//! Which group has which slot. The configured groups keep the first slots; dynamic groups take and release the others.

use std::collections::BTreeMap;

use logdrive_shard::GroupId;

use crate::base::generation::Generation;
use crate::base::slot::put;
use crate::base::whereabouts::Stay;
use crate::wire::groups::GroupOrigin;

/// The id in a slot that is free, or reserved.
const FREE: GroupId = GroupId(0);

/// All that a core keeps of a dynamic group without a slot.
#[derive(Debug)]
pub(crate) struct Tombstone {
    pub(crate) generation: Generation,
    /// The group's last state record. Empty if the disk lost all of them.
    pub(crate) state: Box<[u8]>,
}

/// The slots of a core. Invariant: no group has both a slot and a tombstone.
#[derive(Debug)]
pub(crate) struct SlotTable {
    /// By slot.
    ids: Vec<GroupId>,
    /// Ids and slots, sorted by id.
    sorted: Vec<(GroupId, u32)>,
    configured: u32,
    /// By slot; `None` for configured groups and free slots.
    origins: Vec<Option<Box<GroupOrigin>>>,
    free: Vec<u32>,
    tombstones: BTreeMap<GroupId, Tombstone>,
    /// The groups that are on another core, each with its last generation here. They have neither a slot nor a tombstone.
    departed: BTreeMap<GroupId, Generation>,
    /// By slot, until the node has decided about them at its start: the copies of moves, each with its original.
    unconfirmed: BTreeMap<u32, Stay>,
}

impl SlotTable {
    pub(crate) fn new(ids: Vec<GroupId>) -> SlotTable {
        let mut sorted: Vec<(GroupId, u32)> = ids.iter().copied().zip(0..).collect();
        sorted.sort_unstable();
        assert!(sorted.windows(2).all(|pair| pair[0].0 != pair[1].0), "a group is named twice");
        let (configured, origins) = (ids.len() as u32, vec![None; ids.len()]);
        SlotTable {
            ids,
            sorted,
            configured,
            origins,
            free: Vec::new(),
            tombstones: BTreeMap::new(),
            departed: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
        }
    }

    /// All ids, by slot.
    #[inline]
    pub(crate) fn ids(&self) -> &[GroupId] {
        &self.ids
    }

    pub(crate) fn sorted(&self) -> &[(GroupId, u32)] {
        &self.sorted
    }

    #[inline]
    pub(crate) fn slot_of(&self, group: GroupId) -> Option<u32> {
        find_slot(&self.sorted, group)
    }

    /// The ids of the configured groups, by slot.
    pub(crate) fn configured(&self) -> &[GroupId] {
        &self.ids[..self.configured as usize]
    }

    /// The dynamic groups that have a slot.
    pub(crate) fn dynamic(&self) -> impl Iterator<Item = (u32, GroupId)> {
        (self.configured..self.ids.len() as u32)
            .map(|slot| (slot, self.ids[slot as usize]))
            .filter(|(_, id)| *id != FREE)
    }

    #[inline]
    pub(crate) fn is_dynamic(&self, slot: u32) -> bool {
        slot >= self.configured
    }

    pub(crate) fn is_free(&self, slot: u32) -> bool {
        self.is_dynamic(slot) && self.ids[slot as usize] == FREE
    }

    pub(crate) fn origin(&self, slot: u32) -> Option<&GroupOrigin> {
        self.origins[slot as usize].as_deref()
    }

    pub(crate) fn set_origin(&mut self, slot: u32, origin: GroupOrigin) {
        self.origins[slot as usize] = Some(Box::new(origin));
    }

    pub(crate) fn tombstones(&self) -> &BTreeMap<GroupId, Tombstone> {
        &self.tombstones
    }

    /// The groups that have a tombstone, or are on another core.
    pub(crate) fn without_slot(&self) -> impl Iterator<Item = GroupId> {
        self.tombstones.keys().chain(self.departed.keys()).copied()
    }

    /// Whether a group is one of those.
    pub(crate) fn has_record(&self, group: GroupId) -> bool {
        self.tombstones.contains_key(&group) || self.departed.contains_key(&group)
    }

    pub(crate) fn forget(&mut self, group: GroupId) {
        self.tombstones.remove(&group);
        self.departed.remove(&group);
    }

    /// Gives a slot to a group that has none, in exchange for its tombstone.
    pub(crate) fn assign(&mut self, group: GroupId) -> (u32, Option<Tombstone>) {
        let slot = self.reserve();
        self.set_id(slot, group);
        (slot, self.tombstones.remove(&group))
    }

    /// Takes a slot that counts as free until it gets a name, but is not given out again.
    pub(crate) fn reserve(&mut self) -> u32 {
        let slot = self.free.pop().unwrap_or(self.ids.len() as u32);
        put(&mut self.ids, slot, FREE);
        put(&mut self.origins, slot, None);
        slot
    }

    /// Gives a reserved slot to a group that has come from another core.
    pub(crate) fn name(&mut self, slot: u32, group: GroupId, origin: GroupOrigin) {
        self.set_id(slot, group);
        self.set_origin(slot, origin);
    }

    fn set_id(&mut self, slot: u32, group: GroupId) {
        self.ids[slot as usize] = group;
        self.sorted.insert(self.sorted.partition_point(|known| known.0 < group), (group, slot));
        self.departed.remove(&group);
    }

    /// Takes a slot from its group, and keeps it reserved.
    pub(crate) fn unname(&mut self, slot: u32) -> GroupId {
        let group = std::mem::replace(&mut self.ids[slot as usize], FREE);
        self.origins[slot as usize] = None;
        self.sorted.remove(self.sorted.partition_point(|known| known.0 < group));
        group
    }

    /// Ends a reservation.
    pub(crate) fn free(&mut self, slot: u32) {
        self.free.push(slot);
    }

    pub(crate) fn release(&mut self, slot: u32, tombstone: Tombstone) {
        let group = self.unname(slot);
        self.free(slot);
        if !crate::mutant::GROUP_FORGOTTEN.on() {
            self.tombstones.insert(group, tombstone);
        }
    }

    /// Notes that a group without a slot is on another core.
    pub(crate) fn depart(&mut self, group: GroupId, generation: Generation) {
        self.tombstones.remove(&group);
        self.departed.insert(group, generation);
    }

    /// The last generation on this core of a group that is on another.
    pub(crate) fn departed(&self, group: GroupId) -> Option<Generation> {
        self.departed.get(&group).copied()
    }

    pub(crate) fn set_unconfirmed(&mut self, slot: u32, original: Stay) {
        self.unconfirmed.insert(slot, original);
    }

    /// The original of a copy that may not count.
    #[inline]
    pub(crate) fn unconfirmed(&self, slot: u32) -> Option<Stay> {
        self.unconfirmed.get(&slot).copied()
    }

    /// The node has decided about a slot. Returns whether it was a copy.
    pub(crate) fn confirm(&mut self, slot: u32) -> bool {
        self.unconfirmed.remove(&slot).is_some()
    }
}

/// The slot of `group` in a table sorted by id.
pub(crate) fn find_slot(sorted: &[(GroupId, u32)], group: GroupId) -> Option<u32> {
    // Ids are usually dense, so the position is known without a search.
    let first = sorted.first()?.0;
    let guess = group.0.checked_sub(first.0)? as usize;
    if let Some(&(id, slot)) = sorted.get(guess)
        && id == group
    {
        return Some(slot);
    }
    let at = sorted.binary_search_by_key(&group, |&(id, _)| id).ok()?;
    Some(sorted[at].1)
}
