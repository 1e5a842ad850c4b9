//! What a node knows about where groups are.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use logdrive_api::slots::{SLOTS, initial_slots};
use logdrive_shard::{GroupId, Moment};

use crate::bulletin::Overview;
use crate::options::Options;

/// A node's routing table. It combines the catalog's overview with what the groups' leaders report, and either is enough. It may be
/// outdated: a group refuses keys that it has given away.
///
/// With key ranges, it has only the catalog and its overview: a [`RangeClient`](crate::RangeClient) routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Directory {
    /// The group that begins at each slot. An entry stays until its group is merged or lost.
    pub first_slots: BTreeMap<u16, u64>,
    /// The groups that a recovery has found without a replica. Others have their slots.
    pub lost: BTreeSet<u64>,
    /// The groups in `first_slots` that no leader has reported yet. Their leader may not know of the split, and would send a client back
    /// to the parent. So hold their requests instead of redirecting them.
    pub unreported: BTreeSet<u64>,
    /// The groups that were created or split off.
    pub dynamic_groups: BTreeSet<u64>,
    /// The reachable leaders of the groups that this node does not vote in.
    pub remote_leaders: BTreeMap<u64, u32>,
    /// The voters of the groups that have a reachable leader, unless all nodes are voters.
    pub voters: BTreeMap<u64, Vec<u32>>,
    /// When this node last stopped leading a group, or the group that had its slots.
    pub last_led: BTreeMap<u64, Moment>,
    /// By group: how often this node has seen it take over other groups' slots.
    #[doc(hidden)]
    pub merges: BTreeMap<u64, u32>,
    /// The fewest voters of any group with slots.
    pub voters_min: Option<usize>,
    /// The catalog's group, once one is known to exist.
    pub catalog: Option<u64>,
    /// `None` while the catalog has no reachable leader.
    pub overview: Option<Overview>,
    /// The regions that this node has heard of, by node.
    pub regions: BTreeMap<u32, String>,
    /// This node, and then the others of its region. Empty without a region.
    #[doc(hidden)]
    pub near: Vec<u32>,
    /// The nodes that it does not hear. Empty without a region.
    #[doc(hidden)]
    pub unheard: Vec<u32>,
}

impl Directory {
    /// What the configuration alone tells.
    pub(crate) fn initial(options: &Options) -> Directory {
        let configured = (1..=options.groups).filter(|_| options.has_slots);
        let first_slots =
            configured.map(|group| (initial_slots(GroupId(group), options.groups).start, group)).collect();
        Directory { first_slots, ..Directory::default() }
    }

    /// The group to ask for a hash slot.
    pub fn group_of(&self, slot: u16) -> Option<u64> {
        self.first_slots.range(..=slot).next_back().map(|(_, group)| *group)
    }

    /// Stops routing to these groups, for good.
    pub(crate) fn learn_losses(&mut self, lost: &BTreeSet<u64>) {
        if !lost.is_subset(&self.lost) {
            self.lost.extend(lost);
            // The first group is a configured one, and so is never lost.
            self.first_slots.retain(|slot, group| *slot == 0 || !lost.contains(group));
            self.unreported.retain(|group| !lost.contains(group));
            self.dynamic_groups.retain(|group| !lost.contains(group));
        }
    }

    /// Stops routing to the groups whose slots `owner` has taken. A group that `is_reported` may be newer than that news.
    pub(crate) fn learn_merges(&mut self, owner: u64, slots: &Range<u16>, is_reported: impl Fn(u64) -> bool) {
        let is_merged = |_: &u16, group: &mut u64| *group != owner && !is_reported(*group);
        let inside = slots.start.saturating_add(1).min(slots.end)..slots.end;
        for (_, group) in Vec::from_iter(self.first_slots.extract_if(inside, is_merged)) {
            self.pass_on(group, owner);
        }
    }

    /// Notes that `heir` has the slots of `merged`.
    fn pass_on(&mut self, merged: u64, heir: u64) {
        self.unreported.remove(&merged);
        self.dynamic_groups.remove(&merged);
        self.merges.remove(&merged);
        let last_led = self.last_led.remove(&merged).max(self.last_led.get(&heir).copied());
        self.last_led.extend(last_led.map(|at| (heir, at)));
        let count = self.merges.entry(heir).or_default();
        *count = count.wrapping_add(1);
    }

    /// Notes that `child` was split off at slot `at`, in place of any group that began there before a merge. `leads` says whether this
    /// node leads a group.
    pub(crate) fn learn_split(&mut self, now: Moment, at: u16, child: u64, leads: impl Fn(u64) -> bool) {
        if at >= SLOTS || self.first_slots.get(&at) == Some(&child) || self.lost.contains(&child) {
            return;
        }
        let last_led = self
            .group_of(at)
            .and_then(|parent| if leads(parent) { Some(now) } else { self.last_led.get(&parent).copied() });
        self.last_led.extend(last_led.map(|at| (child, at)));
        self.first_slots.insert(at, child).into_iter().for_each(|merged| self.pass_on(merged, child));
        self.unreported.insert(child);
    }
}
