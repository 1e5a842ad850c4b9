//! Which group owns each hash slot.

use std::collections::BTreeMap;
use std::ops::Range;

use logdrive::kv::slots::initial_slots;
pub(crate) use logdrive::kv::slots::slot_of;
use logdrive_catalog::Directory;
use logdrive_shard::GroupId;

/// Slots of a cluster, whatever the number of its groups.
pub(crate) const SLOTS: u32 = logdrive::kv::slots::SLOTS as u32;

/// How the slots are shared out. Configured group `g` of `G` starts with `[(g-1)*16384/G, g*16384/G)`, splits divide that, and merges undo them.
#[derive(Clone, Debug)]
pub(crate) struct SlotMap {
    configured: u32,
    /// Each group's first slot, ascending.
    starts: Vec<(u32, GroupId)>,
    /// By slot; empty until a group is split.
    owners: Vec<u32>,
    /// By group: how often it has grown.
    merges: BTreeMap<u64, u32>,
    /// How often this map has changed.
    version: u64,
}

impl SlotMap {
    /// `None` unless every group gets at least one slot.
    pub(crate) fn new(groups: u64) -> Option<SlotMap> {
        let starts =
            (1..=groups).map(GroupId).map(|group| (initial_slots(group, groups).start.into(), group));
        (1..=u64::from(SLOTS)).contains(&groups).then(|| SlotMap {
            configured: groups as u32,
            starts: starts.collect(),
            owners: Vec::new(),
            merges: BTreeMap::new(),
            version: 0,
        })
    }

    /// Adopts a list of all first slots if it differs from this map. Returns whether it does.
    pub(crate) fn refine(&mut self, directory: &Directory) -> bool {
        let first_slots = &directory.first_slots;
        let listed = first_slots.iter().map(|(slot, group)| (u32::from(*slot), GroupId(*group)));
        if !first_slots.contains_key(&0)
            || (listed.eq(self.starts.iter().copied()) && self.merges == directory.merges)
        {
            return false;
        }
        (self.merges, self.version) = (directory.merges.clone(), self.version + 1);
        self.starts = first_slots.iter().map(|(slot, group)| (u32::from(*slot), GroupId(*group))).collect();
        self.owners = self.runs().flat_map(|(slots, group)| slots.map(move |_| group.0 as u32)).collect();
        true
    }

    /// Changes with every split and merge.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// A number that changes when the owner of `slot` grows.
    pub(crate) fn merges_at(&self, slot: u32) -> u32 {
        self.merges.get(&self.run_of(slot).1.0).copied().unwrap_or(0)
    }

    /// The number of configured groups.
    pub(crate) fn configured(&self) -> u32 {
        self.configured
    }

    /// The configured group that first had a slot.
    pub(crate) fn root_of(&self, slot: u16) -> GroupId {
        // The largest g with floor((g-1) * SLOTS / G) <= slot, that is (g-1) * SLOTS < (slot + 1) * G.
        let bound = (u32::from(slot) + 1) * self.configured - 1;
        GroupId(u64::from(bound / SLOTS) + 1)
    }

    /// The owner of a slot.
    pub(crate) fn group_of(&self, slot: u16) -> GroupId {
        self.owners.get(usize::from(slot)).map_or(self.root_of(slot), |owner| GroupId(u64::from(*owner)))
    }

    /// All slots of the group that owns `slot`, and that group.
    pub(crate) fn run_of(&self, slot: u32) -> (Range<u32>, GroupId) {
        self.run(self.starts.partition_point(|(start, _)| *start <= slot) - 1)
    }

    /// The slots of each group, ascending.
    pub(crate) fn runs(&self) -> impl ExactSizeIterator<Item = (Range<u32>, GroupId)> {
        (0..self.starts.len()).map(|at| self.run(at))
    }

    fn run(&self, at: usize) -> (Range<u32>, GroupId) {
        let (start, group) = self.starts[at];
        (start..self.starts.get(at + 1).map_or(SLOTS, |next| next.0), group)
    }
}

/// The slot that all keys share, if any.
pub(crate) fn common_slot<'k>(mut keys: impl Iterator<Item = &'k [u8]>) -> Option<u16> {
    let slot = slot_of(keys.next()?);
    keys.all(|key| slot_of(key) == slot).then_some(slot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_maps_to_group_owning_its_range() {
        for groups in [1u64, 2, 3, 5, 7, 1000, 1024, 5461, 16383, 16384] {
            let map = SlotMap::new(groups).unwrap();
            let mut next = 0;
            for group in 1..=groups {
                let range = map.run(group as usize - 1).0;
                assert_eq!(range.start, next, "group {group} of {groups}");
                assert!(!range.is_empty(), "group {group} of {groups} owns nothing");
                for slot in range.clone() {
                    assert_eq!(map.group_of(slot as u16), GroupId(group), "slot {slot} of {groups} groups");
                }
                next = range.end;
            }
            assert_eq!(next, SLOTS);
        }
        assert!(SlotMap::new(0).is_none());
        assert!(SlotMap::new(16_385).is_none());
    }
}
