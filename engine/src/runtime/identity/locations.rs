//! The core and slot of each configured group.

use logdrive_shard::GroupId;

use crate::ids::{CoreId, GroupLocation, Slot};
use crate::node::Placement;

/// The locations of groups `1 ..= len`.
#[derive(Debug)]
pub(crate) enum Locations {
    /// Every request asks. With many groups, a division is much cheaper than the cache miss in a table.
    RoundRobin { groups: u32, cores: u16 },
    /// Indexed by group id minus 1.
    Table(Vec<GroupLocation>),
}

impl Locations {
    pub(crate) fn new(placement: &Placement) -> Locations {
        let (groups, cores) = (placement.groups(), placement.cores());
        match u32::try_from(groups) {
            Ok(count) if *placement == Placement::round_robin(groups, cores) => {
                Locations::RoundRobin { groups: count, cores }
            }
            _ => Locations::table((1..=groups).filter_map(|id| placement.core_of(GroupId(id))), cores),
        }
    }

    /// Each group gets the next slot of its core.
    fn table(homes: impl Iterator<Item = CoreId>, cores: u16) -> Locations {
        let mut used = vec![0; usize::from(cores)];
        let locate = |core: CoreId| {
            let used = &mut used[usize::from(core.0)];
            GroupLocation { core, slot: Slot(std::mem::replace(used, *used + 1)) }
        };
        Locations::Table(homes.map(locate).collect())
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Locations::RoundRobin { groups, .. } => *groups as usize,
            Locations::Table(table) => table.len(),
        }
    }

    #[inline]
    pub(crate) fn get(&self, group: GroupId) -> Option<GroupLocation> {
        let index = u32::try_from(group.0.checked_sub(1)?).ok()?;
        match *self {
            Locations::RoundRobin { groups, cores } => (index < groups).then(|| GroupLocation {
                core: CoreId((index % u32::from(cores)) as u16),
                slot: Slot(index / u32::from(cores)),
            }),
            Locations::Table(ref table) => table.get(index as usize).copied(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_robin_location_is_computed() {
        for (groups, cores) in [(0, 1), (1, 4), (7, 3), (100, 1), (1_000, 16)] {
            let placement = Placement::round_robin(groups, cores);
            let locations = Locations::new(&placement);
            assert!(matches!(locations, Locations::RoundRobin { .. }));
            for core in (0..cores).map(CoreId) {
                for (slot, group) in (0..).map(Slot).zip(placement.groups_of(core)) {
                    assert_eq!(locations.get(group), Some(GroupLocation { core, slot }));
                }
            }
            for unknown in [0, groups + 1, (1 << 32) + 1, u64::MAX] {
                assert_eq!(locations.get(GroupId(unknown)), None);
            }
        }
    }

    #[test]
    fn custom_placement_uses_lookup_table() {
        let locations = Locations::table([1, 1, 0, 1].map(CoreId).into_iter(), 2);
        let found = [1, 2, 3, 4, 5].map(|id| locations.get(GroupId(id)).map(|at| (at.core.0, at.slot.0)));
        assert_eq!(found, [Some((1, 0)), Some((1, 1)), Some((0, 0)), Some((1, 2)), None]);
    }
}
