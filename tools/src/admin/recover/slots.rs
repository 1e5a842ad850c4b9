//! Which hash slots the survivors hold, and which belong to groups without a survivor.
//!
//! A group's first slot never changes, so any replica can tell it. Its end depends on the splits that a replica has applied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use logdrive::kv::slots::{SLOTS, Split, initial_slots};
use logdrive::maintenance::RecoverError;
use logdrive_server::admin_json::NodeSlots;
use logdrive_server::base::product::{Keyspace, Product};
use logdrive_shard::{GroupId, NodeId};

use crate::admin::client::{KnownNode, RequestError};
use crate::admin::cluster::{ClusterClient, words};

/// The answers of all survivors.
#[derive(Clone, Debug, Default)]
pub(super) struct Survey {
    nodes: BTreeMap<u32, NodeSlots>,
    /// Only the Redis server has slots. The maps of any other are empty.
    pub(super) product: Product,
    configured: u64,
    /// Of the groups that were split off.
    first_slots: BTreeMap<u64, u16>,
    /// The groups of which a survivor has a replica, if only an empty one. That includes all configured groups.
    pub(super) replicated: BTreeSet<u64>,
}

/// Hash slots between two groups, which none of them holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) slots: Range<u16>,
    /// The lost group that began there.
    pub(super) group: u64,
    /// The group that ends there.
    pub(super) below: u64,
    /// The group that was split off at the gap's end.
    pub(super) above: Option<u64>,
}

/// The slots of the groups, without overlaps.
#[derive(Debug, Default)]
pub(super) struct SlotMap {
    pub(super) owners: BTreeMap<u64, Range<u16>>,
    pub(super) gaps: Vec<Gap>,
    /// Pairs of groups whose replicas claim the same slots. `owners` gives them to the second, as a cut would.
    pub(super) overlaps: Vec<(u64, u64)>,
}

impl Survey {
    /// Asks every node that is not lost, twice. A group has replicas before anything mentions it. So one that is mentioned the first
    /// time and has no replica either time is lost, whatever splits and moves meanwhile.
    pub(super) fn take(
        cluster: &mut ClusterClient,
        product: &Product,
        lost: &[u32],
    ) -> Result<Survey, RecoverError> {
        let survivors: Vec<_> =
            cluster.nodes().iter().filter(|known| !lost.contains(&known.node)).cloned().collect();
        let mut ask = |KnownNode { node, address }: &KnownNode| match cluster
            .ask(address, &words(&["GROUP", "SLOTS"], &[]))
        {
            Ok(slots) => Ok((*node, slots)),
            // The node runs, so it must not be named as lost.
            Err(error @ (RequestError::Refused(_) | RequestError::Denied(_))) => {
                Err(RecoverError::NoNodes(format!("{address}: {error}").into()))
            }
            Err(error) => Err(RecoverError::Unreachable {
                node: NodeId(*node),
                error: format!("{address}: {error}").into(),
            }),
        };
        let mut once = || survivors.iter().map(&mut ask).collect::<Result<_, _>>().map(Survey::new);
        let mut survey = once()?;
        survey.replicated.extend(once()?.replicated);
        Ok(Survey { product: product.clone(), ..survey })
    }

    fn new(nodes: BTreeMap<u32, NodeSlots>) -> Survey {
        let configured = nodes.values().map(|node| node.groups).max().unwrap_or(0);
        let heard = nodes.values().flat_map(|node| &node.heard_of);
        let heard = heard.filter_map(|(group, first)| Some((*group, (*first)?)));
        let held = nodes.values().flat_map(|node| &node.split);
        let held = held.flat_map(|(&group, &(first, end, next))| [(group, first), (next, end)]);
        let first_slots = heard.chain(held).filter(|(group, _)| *group > configured).collect();
        let replicated = nodes.values().flat_map(|node| node.applied.keys()).copied().collect();
        Survey { nodes, product: Product::default(), configured, first_slots, replicated }
    }

    pub(super) fn is_configured(&self, group: u64) -> bool {
        (1..=self.configured).contains(&group)
    }

    pub(super) fn first_slot(&self, group: u64) -> Option<u16> {
        match self.is_configured(group) {
            _ if self.product.keyspace != Keyspace::Slots => None,
            true => Some(initial_slots(GroupId(group), self.configured).start),
            false => self.first_slots.get(&group).copied(),
        }
    }

    /// Whether a group stays only for a feed, and has no slots. One replica that says so is not enough: if a recovery undoes a merge,
    /// the other replicas stay merged until they are replaced.
    pub(super) fn is_merged(&self, group: u64) -> bool {
        let mut hosts = self.nodes.values().filter(|node| node.applied.contains_key(&group)).peekable();
        hosts.peek().is_some() && hosts.all(|node| node.merged.contains(&group))
    }

    /// Whether no report will take the record of a merged group, which began at `first`, out of the catalog. The catalog drops one only
    /// when a group that begins lower gains that slot. `is_listed` says whether it has a group with these slots.
    pub(super) fn is_replaced(
        &self,
        first: u16,
        map: &SlotMap,
        is_listed: impl Fn(u64, &Range<u16>) -> bool,
    ) -> bool {
        let owner = map.owners.iter().find(|(_, slots)| slots.contains(&first));
        owner.is_some_and(|(&owner, slots)| {
            self.end(owner, None).is_some() && (slots.start == first || is_listed(owner, slots))
        })
    }

    /// The dynamic groups that a survivor routes to, or passes keys on to.
    pub(super) fn mentioned(&self) -> BTreeSet<u64> {
        let heard = self.nodes.values().flat_map(|node| node.heard_of.keys());
        heard.chain(self.first_slots.keys()).copied().collect()
    }

    /// The newest catalog that a survivor has heard of.
    pub(super) fn catalog(&self) -> Option<u64> {
        self.nodes.values().filter_map(|node| node.catalog).max()
    }

    /// The last index of a group that a node has applied.
    pub(super) fn applied(&self, node: u32, group: u64) -> u64 {
        self.nodes.get(&node).and_then(|node| node.applied.get(&group)).copied().unwrap_or(0)
    }

    /// The argument that takes a child's slots out of a parent that missed the split. `crc` is that of the original argument.
    pub(super) fn cut(&self, parent: u64, child: u64, crc: u32) -> Option<Vec<u8>> {
        let first = self.first_slot(parent)?;
        let at = self.first_slot(child).or_else(|| split_slot(first, crc))?;
        Some(Split::cut(first, at)?.encode())
    }

    /// The same from where the two states begin, as two bytes each. A configured group may not know that of itself.
    pub(super) fn cut_at(&self, parent: u64, first: &[u8], at: &[u8]) -> Option<Vec<u8>> {
        let slot = |key: &[u8]| key.try_into().ok().map(u16::from_be_bytes);
        Some(Split::cut(self.first_slot(parent).or(slot(first))?, slot(at)?)?.encode())
    }

    /// The map of the configured groups and the `living` ones. Each of those comes with the node that it continues from, unless the
    /// replica that has applied most counts.
    pub(super) fn map(&self, living: &BTreeMap<u64, Option<u32>>) -> SlotMap {
        let groups = (1..=self.configured).chain(living.keys().copied());
        let by_slot: BTreeMap<u16, u64> =
            groups.filter_map(|group| Some((self.first_slot(group)?, group))).collect();
        let mut map = SlotMap::default();
        for (&first, &group) in &by_slot {
            let above = by_slot.range(first + 1..).next().map(|(slot, group)| (*slot, *group));
            let limit = above.map_or(SLOTS, |above| above.0);
            let (end, next) =
                living.get(&group).and_then(|node| self.end(group, *node)).unwrap_or((limit, 0));
            map.owners.insert(group, first..end.min(limit));
            let above = above.map(|above| above.1);
            if end < limit {
                let above = above.filter(|above| !self.is_configured(*above));
                map.gaps.push(Gap { slots: end..limit, group: next, below: group, above });
            } else if end > limit {
                map.overlaps.extend(above.map(|above| (group, above)));
            }
        }
        map
    }

    /// Where a group ends, and the group that begins there or 0. `None` if it has no state yet.
    fn end(&self, group: u64, node: Option<u32>) -> Option<(u16, u64)> {
        let most_applied = || self.nodes.values().max_by_key(|node| node.applied.get(&group));
        let node = node.and_then(|node| self.nodes.get(&node)).or_else(most_applied)?;
        let is_whole =
            self.is_configured(group) && node.applied.get(&group).is_some_and(|applied| *applied > 0);
        let whole = is_whole.then(|| (initial_slots(GroupId(group), self.configured).end, 0));
        node.split.get(&group).map(|&(_, end, next)| (end, next)).or(whole)
    }
}

/// The slot at which a group that begins at `first` was split, from the checksum of the split's argument. That has only two unknown
/// numbers, and a CRC is linear, so each can be tried by itself.
fn split_slot(first: u16, crc: u32) -> Option<u16> {
    let argument = Split::new(first..SLOTS, first + 1)?.encode();
    let crc_of =
        |at: u16, end: u16| crc32c::crc32c(&[&argument[..3], &at.to_le_bytes(), &end.to_le_bytes()].concat());
    let ends: BTreeMap<u32, u16> = (first..=SLOTS).map(|end| (crc_of(0, end) ^ crc_of(0, 0), end)).collect();
    (first + 1..SLOTS).find(|at| ends.get(&(crc ^ crc_of(*at, 0))).is_some_and(|end| at < end))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node of a cluster with two configured groups.
    fn node(split: &[(u64, (u16, u16, u64))]) -> NodeSlots {
        let applied = split.iter().map(|(group, _)| (*group, 9)).chain([(1, 9), (2, 9)]).collect();
        NodeSlots { groups: 2, split: split.iter().copied().collect(), applied, ..NodeSlots::default() }
    }

    #[test]
    fn slots_between_living_groups_are_a_gap() {
        let survey = Survey::new([(1, node(&[(1, (0, 100, 3)), (5, (200, 300, 4))]))].into());
        let map = survey.map(&[(1, None), (2, None), (5, None)].into());
        let gap = |slots, group, below, above| Gap { slots, group, below, above };
        assert_eq!(map.gaps, [gap(100..200, 3, 1, Some(5)), gap(300..8192, 4, 5, None)]);
        assert_eq!(survey.mentioned(), [3, 4, 5].into());
    }

    #[test]
    fn parent_that_missed_a_split_overlaps_until_it_is_cut() {
        let survey = Survey::new([(1, node(&[])), (2, node(&[(3, (100, 8192, 0))]))].into());
        let map = survey.map(&[(1, Some(1)), (2, None), (3, Some(2))].into());
        assert_eq!((map.overlaps, &map.owners[&1]), (vec![(1, 3)], &(0..100)));
        assert_eq!(survey.cut(1, 3, 0), Split::cut(0, 100).map(Split::encode));
        assert_eq!(survey.cut(2, 3, 0), None);
        assert_eq!(survey.cut_at(2, &[0, 0], &[40, 0]), Split::cut(8192, 10_240).map(Split::encode));
        assert_eq!(survey.cut_at(9, &[1, 0], &[2, 0]), Split::cut(256, 512).map(Split::encode));
    }

    #[test]
    fn group_is_merged_only_if_all_its_replicas_say_so() {
        let (mut merged, mut unreadable) = (node(&[]), node(&[]));
        [&mut merged, &mut unreadable].into_iter().for_each(|node| _ = node.applied.insert(6, 0));
        merged.merged.insert(6);
        let is_merged = |other| Survey::new([(1, merged.clone()), (2, other)].into()).is_merged(6);
        assert!(is_merged(merged.clone()) && is_merged(node(&[])));
        assert!(!is_merged(unreadable) && !is_merged(node(&[(6, (100, 8192, 0))])));
        assert!(!Survey::new([(1, merged)].into()).is_merged(7), "it has no replica");
    }

    #[test]
    fn merged_group_is_replaced_only_if_no_report_will_drop_it() {
        let is_replaced = |split: &[(u64, (u16, u16, u64))], living: &[u64], is_listed: bool| {
            let survey = Survey::new([(1, node(split))].into());
            let map = survey.map(&living.iter().map(|group| (*group, None)).collect());
            survey.is_replaced(100, &map, |_, _| is_listed)
        };
        let (parent, child) = ((1, (0, 100, 9)), (9, (100, 8192, 0)));
        assert!(is_replaced(&[parent, child], &[1, 9], false));
        assert!(!is_replaced(&[parent], &[1, 9], true), "the child has no state");
        assert!(!is_replaced(&[parent], &[1], true), "the child is lost");
        assert!(!is_replaced(&[], &[1], false), "the parent's next report drops it");
        assert!(is_replaced(&[], &[1], true), "the catalog has missed that the parent was split");
    }

    #[test]
    fn split_slot_is_found_from_the_checksum() {
        let crc = crc32c::crc32c(&Split::new(8192..12_000, 9001).unwrap().encode());
        assert_eq!(
            Survey::new([(1, node(&[]))].into()).cut(2, 7, crc),
            Split::cut(8192, 9001).map(Split::encode)
        );
    }
}
