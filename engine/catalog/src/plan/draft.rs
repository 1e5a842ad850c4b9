//! The steps of one round so far, and what each node will have once they and the operations under way are done.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::VOTERS_MAX;
use serde::{Deserialize, Serialize};

use super::sites::{Goal, Site, Sites};
use crate::CATALOG_GROUPS;
use crate::account::Replicas;
use crate::command::Step;
use crate::keys::Key;
use crate::operation::{Change, Operation, Phase};
use crate::policy::Policy;
use crate::record::GroupRecord;
use crate::state::Catalog;

/// The most steps of each kind in one round. It bounds the size of the entry.
const STEPS_MAX: usize = 64;

/// All that a round depends on besides the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Situation {
    pub(crate) policy: Policy,
    /// There is no policy: `policy` is the default, and only the voters on lost nodes are replaced.
    pub(crate) only_replaces: bool,
    /// The number of configured groups, which cannot be merged away.
    pub(crate) configured: u64,
    /// The nodes that are not heard, or whose disk hangs.
    pub(crate) down: BTreeSet<u32>,
    /// Those of them that have been down for `replace_after`.
    pub(crate) lost: BTreeSet<u32>,
    /// Those of them whose whole region is silent. They are never lost.
    pub(crate) cut_off: BTreeSet<u32>,
    /// The bytes that each node has room for, if it is limited.
    pub(crate) room: BTreeMap<u32, u64>,
    /// The nodes that have been full lately. Only without a policy.
    pub(crate) once_full: BTreeSet<u32>,
    /// The nodes that refuse leaders, or whose leader priority is below the highest. They get no load.
    pub(crate) followers: BTreeSet<u32>,
    /// Groups that could not be merged away, and are not to be tried yet.
    pub(crate) unmerged: BTreeSet<u64>,
    /// Groups whose last operation has just failed.
    pub(crate) avoided: BTreeSet<u64>,
    /// Groups whose operation makes no progress.
    pub(crate) stalled: BTreeSet<u64>,
    /// So steps can pass the queue, and leaders report why a range does not split.
    pub(crate) has_level_8: bool,
    /// The round only reports.
    pub(crate) is_paused: bool,
    /// The first group to examine.
    pub(crate) cursor: u64,
    /// By [`Figure`]: the last round was still evening it out.
    pub(crate) is_balancing: [bool; 2],
    /// Varies the groups that are tried for a move.
    pub(crate) seed: u64,
}

/// What nodes are balanced by.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Figure {
    Load,
    Bytes,
}

pub(super) struct Host {
    pub(super) site: Site,
    /// By [`Figure`].
    totals: [f64; 2],
    pub(super) replicas: i64,
    room: u64,
}

impl Host {
    pub(super) fn total(&self, figure: Figure) -> f64 {
        self.totals[figure as usize]
    }

    /// A node of the default weight has 1.
    pub(super) fn weight(&self) -> f64 {
        f64::from(self.site.weight.max(1)) / 100.0
    }

    /// Its total, in proportion to its weight.
    pub(super) fn share(&self, figure: Figure) -> f64 {
        self.total(figure) / self.weight()
    }
}

pub(super) struct Draft<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) situation: &'a Situation,
    /// The nodes that may get replicas. Empty if they are too few, and there are no rules.
    pub(super) hosts: BTreeMap<u32, Host>,
    per_zone: usize,
    /// By the size of a group: the fewest voters per zone that the cluster allows while all its nodes are up.
    least_per_zone: [usize; VOTERS_MAX + 1],
    /// The voters that a group without a rule should have.
    replicas: usize,
    pub(super) busy: BTreeSet<u64>,
    /// How many more may begin. Repairs count as moves, but other moves do not count as repairs.
    pub(super) moves_left: usize,
    repairs_left: usize,
    pub(super) splits_left: usize,
    pub(super) merges_left: usize,
    pub(super) steps: Vec<Step>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(catalog: &'a Catalog, situation: &'a Situation) -> Draft<'a> {
        let replicas = catalog.indexed_replicas().into();
        // Where the zones never suffice, the groups do without already.
        let allows_zone_majority = Sites::of(catalog, &Goal::default(), replicas).is_err();
        let goal = Goal { down: situation.down.clone(), allows_zone_majority, ..Goal::default() };
        let Sites { sites, per_zone } = Sites::of(catalog, &goal, replicas).unwrap_or_else(|_| {
            // Rules have their own numbers of replicas.
            let any = Sites::of(catalog, &goal, 1).ok().filter(|_| catalog.rules_in_use().is_some());
            Sites { sites: any.map(|any| any.sites).unwrap_or_default(), per_zone: 0 }
        });
        let host = |site: Site| {
            let share = catalog.index().nodes.get(&site.node);
            let totals = share.map_or([0; 2], |share| [share.load.total, share.bytes.total]);
            let room = situation.room.get(&site.node).copied().unwrap_or(u64::MAX);
            let replicas = share.map_or(0, |share| share.bytes.groups.len() as i64);
            (site.node, Host { site, totals: totals.map(|total| total as f64), replicas, room })
        };
        let all_up = Goal { allows_zone_majority: true, ..Goal::default() };
        let least = |size| if size > replicas { Sites::of(catalog, &all_up, size).ok() } else { None };
        let mut draft = Draft {
            catalog,
            situation,
            hosts: sites.into_iter().map(host).collect(),
            per_zone,
            least_per_zone: std::array::from_fn(|size| least(size).map_or(0, |sites| sites.per_zone)),
            busy: catalog.under_way().flat_map(Operation::groups).collect(),
            replicas,
            moves_left: 0,
            repairs_left: 0,
            splits_left: 0,
            merges_left: 0,
            steps: Vec::new(),
        };
        [draft.moves_left, draft.splits_left, draft.merges_left] =
            [Operation::is_move, Operation::is_split, Operation::is_merge].map(|kind| draft.slots(kind));
        draft.repairs_left = draft.slots(|it| {
            let is_behind_others = it.phase == Phase::Queued && it.reason.is_none();
            matches!(it.change, Change::Move { group, .. } if !is_behind_others && draft.needs_repair(group, &it.before))
        });
        catalog.under_way().for_each(|operation| {
            draft.anticipate(&operation.change, operation.leader, operation.copies.as_deref())
        });
        draft
    }

    /// How many more operations of a kind may begin. A stalled move copies nothing, so as many of those again take no slot.
    fn slots(&self, is_of_kind: impl Fn(&Operation) -> bool) -> usize {
        let (Situation { stalled, has_level_8, is_paused, .. }, max) =
            (self.situation, usize::from(self.catalog.moves_max()));
        let begun = || self.catalog.under_way().filter(|it| is_of_kind(it));
        let is_idle =
            |it: &&Operation| *has_level_8 && it.is_move() && it.groups().any(|it| stalled.contains(&it));
        let slots = if *is_paused { 0 } else { max + begun().filter(is_idle).count().min(max) };
        slots.saturating_sub(begun().count()).min(STEPS_MAX)
    }

    pub(super) fn is_up(&self, node: u32) -> bool {
        self.catalog.nodes.contains_key(&node) && !self.situation.down.contains(&node)
    }

    /// Whether a node is given up or removed.
    pub(super) fn is_gone(&self, node: u32) -> bool {
        self.situation.lost.contains(&node) || !self.catalog.nodes.contains_key(&node)
    }

    /// Whether a node is down, and may return.
    pub(super) fn is_awaited(&self, node: u32) -> bool {
        self.situation.down.contains(&node) && !self.is_gone(node)
    }

    /// Whether a node should hold no replicas.
    pub(super) fn is_leaving(&self, node: u32) -> bool {
        self.situation.lost.contains(&node) || self.catalog.nodes.get(&node).is_none_or(|it| it.draining)
    }

    /// Whether the planner takes the groups without a rule off a node by itself. Otherwise the operator's command plans the moves.
    pub(super) fn clears(&self, node: u32) -> bool {
        let Situation { lost, only_replaces, .. } = self.situation;
        let drains_keys = || self.catalog.has_keys && self.catalog.nodes.contains_key(&node);
        self.is_leaving(node) && (!only_replaces || lost.contains(&node) || drains_keys())
    }

    pub(super) fn is_full(&self, node: u32) -> bool {
        self.situation.room.get(&node).is_some_and(|room| self.situation.policy.is_full(*room))
    }

    pub(super) fn has_quorum(&self, voters: &[u32]) -> bool {
        2 * voters.iter().filter(|node| self.is_up(**node)).count() > voters.len()
    }

    /// The fewest voters that a group should have.
    pub(super) fn voters_wanted(&self, group: u64, record: &GroupRecord) -> usize {
        match CATALOG_GROUPS.contains(&group) {
            true if self.catalog.rules().is_empty() => self.replicas.min(3),
            true => self.catalog.nodes.len().min(3),
            false if let Some(held) = self.catalog.held_rule(record) => held.replicas.into(),
            false => self.catalog.placing_rule(record).map_or(self.replicas, |rule| rule.replicas.into()),
        }
    }

    /// Whether a group lacks a voter, or a majority with room for its writes.
    pub(super) fn needs_repair(&self, group: u64, record: &GroupRecord) -> bool {
        let voters = &record.voters;
        voters.iter().any(|node| self.is_gone(*node))
            || voters.len() < self.voters_wanted(group, record)
            || 2 * voters.iter().filter(|node| self.is_full(**node)).count() >= voters.len()
    }

    pub(super) fn has_slot(&self, group: u64, record: &GroupRecord) -> bool {
        self.moves_left > 0 || (self.repairs_left > 0 && self.needs_repair(group, record))
    }

    pub(super) fn may_move(&self, group: u64, record: &GroupRecord) -> bool {
        self.is_free(group) && self.has_slot(group, record) && self.has_quorum(&record.voters)
    }

    pub(super) fn shares(&self, figure: Figure, node: u32) -> bool {
        figure == Figure::Bytes || !self.situation.followers.contains(&node)
    }

    pub(super) fn is_free(&self, group: u64) -> bool {
        !self.busy.contains(&group) && !self.situation.avoided.contains(&group)
    }

    /// Whether the zones let `node` vote beside `others`, in a group of `size` voters.
    pub(super) fn fits(&self, others: impl Iterator<Item = u32>, node: u32, size: usize) -> bool {
        let zone = |node| self.hosts.get(&node).map(|host| host.site.zone);
        let least = self.least_per_zone.get(size).copied().unwrap_or(0).max(size / 2);
        let per_zone = if size > self.replicas { self.per_zone.max(least) } else { self.per_zone };
        zone(node).is_some() && others.filter(|other| zone(*other) == zone(node)).count() < per_zone
    }

    /// Whether a node can take this many bytes. It keeps the room to split a range, without which it could not pass any on.
    pub(super) fn has_room(&self, node: u32, bytes: u64) -> bool {
        let needed = bytes.saturating_add(self.situation.policy.range_bytes_max);
        self.hosts.get(&node).is_some_and(|host| needed <= host.room)
    }

    /// Orders the nodes that could take a replica of `group`, the best first.
    pub(super) fn rank(&self, group: u64, node: u32) -> impl Ord + use<> {
        // A node that has refused the group, perhaps for lack of room, comes last.
        let has_refused = |it: &&Operation| {
            let names = |nodes: &Vec<u32>| nodes.contains(&node);
            matches!((&it.phase, &it.change), (Phase::Failed(_), Change::Move { group: of, voters })
                if *of == group && (names(voters) || it.copies.iter().any(names)))
        };
        // Sizes are measured only under a policy. Floats that are not negative have the order of their bits.
        let shares = self.hosts.get(&node).map(|host| {
            [host.share(Figure::Bytes), host.replicas as f64 / host.weight()]
                .map(|share| share.max(0.0).to_bits())
        });
        (self.catalog.operations.iter().filter(has_refused).count(), shares)
    }

    pub(super) fn split(&mut self, group: u64, record: &GroupRecord, key: &Key, reason: String) {
        let change = match key.slot().filter(|_| record.keys.is_none()) {
            Some(at) => Change::Split { group, at },
            None => Change::SplitAt { group, key: key.clone() },
        };
        self.splits_left -= 1;
        self.add(Step {
            change,
            version: record.version,
            leader: None,
            copies: None,
            starts_now: false,
            reason,
        });
    }

    pub(super) fn merge(&mut self, group: u64, record: &GroupRecord, upper: u64, reason: String) {
        self.merges_left -= 1;
        self.add(Step {
            change: Change::Merge { group, upper },
            version: record.version,
            leader: None,
            copies: None,
            starts_now: false,
            reason,
        });
    }

    pub(super) fn place(&mut self, group: u64, voters: Vec<u32>, leader: Option<u32>, reason: String) {
        self.place_with(group, (voters, None), leader, reason);
    }

    /// The same with new copies, which must be ascending.
    pub(super) fn place_with(
        &mut self,
        group: u64,
        (mut voters, copies): (Vec<u32>, Option<Vec<u32>>),
        leader: Option<u32>,
        reason: String,
    ) {
        voters.sort_unstable();
        let (record, starts_now) = (&self.catalog.groups[&group], self.situation.has_level_8);
        self.moves_left = self.moves_left.saturating_sub(1);
        self.repairs_left = self.repairs_left.saturating_sub(self.needs_repair(group, record).into());
        let (change, version) = (Change::Move { group, voters }, record.version);
        self.add(Step { change, version, leader, copies, starts_now, reason });
    }

    /// Moves a group to these voters and copies.
    pub(super) fn place_replicas(
        &mut self,
        group: u64,
        after: Replicas,
        leader: Option<u32>,
        reason: String,
    ) {
        let copies = Some(after.copies).filter(|it| *it != self.catalog.groups[&group].replicas().copies);
        self.place_with(group, (after.voters, copies), leader, reason);
    }

    fn add(&mut self, step: Step) {
        self.busy.extend(step.change.groups());
        self.anticipate(&step.change, step.leader, step.copies.as_deref());
        self.steps.push(step);
    }

    /// Counts a change as done, as far as the index does not show it yet.
    fn anticipate(&mut self, change: &Change, leader: Option<u32>, copies: Option<&[u32]>) {
        let groups = &self.catalog.groups;
        let (record, voters, leader) = match change {
            Change::Move { group, voters } => (groups.get(group), voters, leader),
            Change::Merge { group, upper } => {
                let Some(lower) = groups.get(group) else { return };
                (groups.get(upper), &lower.voters, lower.leader())
            }
            _ => return,
        };
        let Some(record) = record else { return };
        let before = BTreeSet::from_iter(record.members());
        let after = BTreeSet::from_iter(voters.iter().chain(copies.unwrap_or(&record.copies)).copied());
        for node in before.difference(&after) {
            self.shift(Some(*node), Figure::Bytes, -(record.bytes() as f64));
            self.hosts.entry(*node).and_modify(|host| host.replicas -= 1);
        }
        for node in after.difference(&before) {
            self.shift(Some(*node), Figure::Bytes, record.bytes() as f64);
            if let Some(host) = self.hosts.get_mut(node) {
                (host.replicas, host.room) = (host.replicas + 1, host.room.saturating_sub(record.bytes()));
            }
        }
        self.shift(record.leader(), Figure::Load, -(record.load() as f64));
        self.shift(leader.or(record.leader()), Figure::Load, record.load() as f64);
    }

    fn shift(&mut self, node: Option<u32>, figure: Figure, amount: f64) {
        if let Some(host) = node.and_then(|node| self.hosts.get_mut(&node)) {
            host.totals[figure as usize] += amount;
        }
    }
}

/// A size for the reason of a step.
pub(crate) fn size(bytes: u64) -> String {
    let Some(power) = bytes.checked_ilog(1024).filter(|power| *power > 0) else {
        return format!("{bytes} B");
    };
    let unit = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize - 1];
    format!("{:.1} {unit}", bytes as f64 / 1024f64.powi(power as i32))
}
