//! Evening out the nodes' load, and then their bytes.
//!
//! This ends, because every step shifts less than the difference between two nodes, and so lowers the sum of the squared shares. A step
//! for the load may undo some of the balance of bytes, but a step for the bytes never calls for another one for the load.
//! Balancing begins beyond the tolerance and goes on to half of it, so noise does not start it again.
//!
//! Rules make regions differ for good. So with rules, the nodes of each region are compared with their own mean, and those of different
//! regions with the cluster's.

use std::collections::BTreeMap;

use super::draft::{Draft, Figure, Host, size};
use super::regions::{may_lead, may_replace};
use super::waits::{Examined, hindrance};
use crate::account::Replicas;
use crate::index::Ranking;
use crate::operation::Operation;
use crate::policy::Policy;
use crate::record::{GroupRecord, Stage};
use crate::state::Catalog;

/// A step shifts at most this part of the difference between two nodes, so that noise does not make it worth undoing.
pub(super) const SHIFTED_MAX: f64 = 0.75;
/// How many of a node's groups are tried for their size, and how many more at random.
const BEST_MAX: usize = 8;
const RANDOM_MAX: usize = 32;
/// How many nodes are tried as the target: the emptiest of all, and as many in the same zone.
const TARGETS_MAX: usize = 4;
/// How many nodes are tried as the source in one round, besides those that give something away.
const SOURCES_MAX: usize = 16;
/// The most steps for one figure in one round.
const STEPS_MAX: usize = 8;

/// Returns whether it is still at work, by figure.
pub(super) fn balance(draft: &mut Draft<'_>, slice: &[Examined<'_>]) -> [bool; 2] {
    let catalog = draft.catalog;
    let is_moving = draft.moves_left == 0 || catalog.under_way().any(Operation::is_move);
    let mut regions = BTreeMap::<_, Vec<u32>>::new();
    for &node in draft.hosts.keys() {
        regions
            .entry(catalog.region_of(node).filter(|_| !catalog.rules().is_empty()))
            .or_default()
            .push(node);
    }
    let all =
        (regions.len() > 1).then(|| Pool { nodes: draft.hosts.keys().copied().collect(), is_across: true });
    let pools =
        Vec::from_iter(regions.into_values().map(|nodes| Pool { nodes, is_across: false }).chain(all));
    [Figure::Load, Figure::Bytes].map(|figure| {
        let (was_at_work, planned) = (draft.situation.is_balancing[figure as usize], draft.steps.len());
        for pool in &pools {
            let Some(tolerated) = pool.tolerated(draft, figure, was_at_work) else { continue };
            let tolerated_load = pool.tolerated(draft, Figure::Load, true).unwrap_or(0.0);
            Balancer { draft, slice, pool, figure, tolerated, tolerated_load, order: Vec::new() }.run();
        }
        draft.steps.len() > planned || (was_at_work && (is_moving || draft.moves_left == 0))
    })
}

/// Without a policy, nothing is measured. The groups that have a rule then spread by their number, as a requested plan spreads the others.
/// Under a policy, so do copies that are too small for their bytes to count, because they serve reads.
pub(super) fn even_counts(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) -> Option<()> {
    if !draft.may_move(group, record) {
        return None;
    }
    let cost = |host: &Host, change: i64| (2 * host.replicas + change) as f64 / host.weight();
    let is_measured = !draft.situation.only_replaces;
    let movable = record.members().filter(|node| !is_measured || !record.voters.contains(node));
    let members = movable.filter_map(|node| draft.hosts.get_key_value(&node));
    // No step for the bytes takes anything from such a node.
    let ignored = tolerated_for(&draft.situation.policy, Figure::Bytes, 0.0, true);
    let stays_small = |host: &Host| {
        record.usage.is_some()
            && (host.total(Figure::Bytes) + record.bytes() as f64) / host.weight() < ignored
    };
    let takers = draft.hosts.iter().filter(|(_, host)| !is_measured || stays_small(host));
    let pairs = members.flat_map(|(from, giver)| {
        takers.clone().map(move |(to, taker)| (cost(giver, -1) - cost(taker, 1), *from, *to))
    });
    // Sizes are unknown, so what a full node has given away could fill it again.
    let was_full = |node: u32| draft.situation.once_full.contains(&node);
    let (_, from, to) = pairs
        .filter(|&(gain, from, to)| {
            gain > 0.0 && !was_full(to) && may_replace(draft, group, record, from, to)
        })
        .max_by(|a, b| a.0.total_cmp(&b.0))?;
    let [more, less] = [from, to].map(|node| draft.hosts[&node].replicas);
    let reason = format!("node {from} has {more} replicas, and node {to} only {less}");
    draft.place_replicas(group, record.replicas().replaced(from, to)?, None, reason);
    Some(())
}

/// Nodes that are compared with each other.
struct Pool {
    /// Ascending.
    nodes: Vec<u32>,
    /// Only those of different regions are.
    is_across: bool,
}

impl Pool {
    /// The nodes that share a figure.
    fn sharing<'a>(
        &'a self,
        draft: &'a Draft<'_>,
        figure: Figure,
    ) -> impl Iterator<Item = (&'a u32, &'a Host)> + Clone {
        self.nodes
            .iter()
            .filter(move |node| draft.shares(figure, **node))
            .map(|node| (node, &draft.hosts[node]))
    }

    /// The difference between two shares that is left alone. `None` without nodes.
    fn tolerated(&self, draft: &Draft<'_>, figure: Figure, is_at_work: bool) -> Option<f64> {
        let sum = |of: &dyn Fn(&Host) -> f64| {
            self.sharing(draft, figure).map(|(_, host)| of(host)).reduce(|a, b| a + b)
        };
        let mean = (sum(&|host| host.total(figure))? / sum(&Host::weight)?).max(0.0);
        Some(tolerated_for(&draft.situation.policy, figure, mean, is_at_work))
    }
}

pub(super) fn tolerated_for(policy: &Policy, figure: Figure, mean: f64, is_at_work: bool) -> f64 {
    // In a nearly empty or idle cluster, any difference is a large part of the mean. And a load that was counted from few requests
    // is uncertain by about the root of their number.
    let (least, noise) = match figure {
        Figure::Bytes => (policy.range_bytes_max / 2, 0.0),
        Figure::Load => (policy.range_load_max / 8, (mean / policy.interval.as_secs_f64().max(0.001)).sqrt()),
    };
    let tolerated = (mean * f64::from(policy.tolerance_percent) / 100.0).max(least as f64);
    if is_at_work { tolerated / 2.0 } else { tolerated + noise / 2.0 }
}

struct Balancer<'a, 'b> {
    draft: &'a mut Draft<'b>,
    slice: &'a [Examined<'a>],
    pool: &'a Pool,
    figure: Figure,
    tolerated: f64,
    tolerated_load: f64,
    /// The nodes by ascending share.
    order: Vec<u32>,
}

impl Balancer<'_, '_> {
    fn run(&mut self) {
        let (mut tried, steps_max) = (Vec::new(), self.draft.steps.len() + STEPS_MAX);
        while self.draft.moves_left > 0 && self.draft.steps.len() < steps_max && tried.len() < SOURCES_MAX {
            let mut order: Vec<_> = self
                .pool
                .sharing(self.draft, self.figure)
                .map(|(node, host)| (host.share(self.figure), *node))
                .collect();
            order.sort_unstable_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
            let over = order.iter().rev().take_while(|(share, _)| share - order[0].0 > self.tolerated);
            let over: Vec<u32> = over.map(|(_, node)| *node).filter(|node| !tried.contains(node)).collect();
            self.order = order.into_iter().map(|(_, node)| node).collect();
            // The fullest nodes may have nothing to give, so the second half of the attempts goes to any others.
            let pick =
                if 2 * tried.len() < SOURCES_MAX { 0 } else { self.random(tried.len() as u64) as usize };
            let Some(&from) = pick.checked_rem(over.len()).map(|at| &over[at]) else { return };
            if self.relieve(from).is_none() {
                tried.push(from);
            }
        }
    }

    /// Plans one step that takes something off a node.
    fn relieve(&mut self, from: u32) -> Option<()> {
        let (candidates, targets) = (self.candidates(from)?, self.targets(from));
        let Catalog { groups, .. } = self.draft.catalog;
        let records = candidates.iter().filter_map(|group| Some((*group, groups.get(group)?)));
        // A new leader costs less than a new replica.
        let handed_over =
            records.clone().filter(|_| self.figure == Figure::Load).find_map(|(group, record)| {
                let able = record.voters.iter().copied().filter(|to| {
                    self.helps(from, *to, record.load()) && may_lead(self.draft.catalog, record, *to)
                });
                let to = able.min_by(|a, b| self.share(*a).total_cmp(&self.share(*b)))?;
                Some((group, to, (record.replicas(), Some(to))))
            });
        let (group, to, (after, leader)) = handed_over.or_else(|| {
            // Each move of the catalog's companion would move the catalog too.
            records.filter(|(group, _)| *group != 1 || !self.draft.catalog.follows_first()).find_map(
                |(group, record)| {
                    targets.iter().find_map(|to| Some((group, *to, self.moved(group, record, from, *to)?)))
                },
            )
        })?;
        let [more, less] = [from, to].map(|node| self.draft.hosts[&node].total(self.figure) as u64);
        let reason = match self.figure {
            Figure::Bytes => format!("node {from} holds {}, and node {to} only {}", size(more), size(less)),
            Figure::Load => format!("node {from} serves {more} requests/s, and node {to} only {less}"),
        };
        self.draft.place_replicas(group, after, leader, reason);
        Some(())
    }

    /// The replicas and the leader of a group once `to` has joined it, if that helps.
    fn moved(&self, group: u64, record: &GroupRecord, from: u32, to: u32) -> Option<(Replicas, Option<u32>)> {
        let (amount, leavers) = match self.figure {
            Figure::Bytes => (record.bytes(), std::slice::from_ref(&from)),
            Figure::Load => (record.load(), &record.voters[..]),
        };
        if !self.helps(from, to, amount) {
            return None;
        }
        let fullness =
            |node: &u32| self.draft.hosts.get(node).map_or(f64::MAX, |host| host.share(Figure::Bytes));
        let gone = (leavers.iter().copied())
            .filter(|gone| may_replace(self.draft, group, record, *gone, to))
            .max_by(|a, b| fullness(a).total_cmp(&fullness(b)))?;
        let leader = match self.figure {
            Figure::Load => Some(to),
            Figure::Bytes if !record.voters.contains(&gone) => None,
            Figure::Bytes if record.load() == 0 || !self.draft.shares(Figure::Load, record.leader()?) => None,
            // Other voters would make the engine prefer another leader.
            Figure::Bytes if record.leader() != Some(from) => record.leader(),
            Figure::Bytes
                if self.draft.shares(Figure::Load, to)
                    && self.keeps_load_even(from, to, record.load() as f64) =>
            {
                Some(to)
            }
            Figure::Bytes => return None,
        };
        let may_lead = leader.is_none_or(|leader| may_lead(self.draft.catalog, record, leader));
        may_lead.then_some((record.replicas().replaced(gone, to)?, leader))
    }

    /// Whether shifting this load narrows the difference between two nodes, or leaves all within the tolerance.
    fn keeps_load_even(&self, from: u32, to: u32, load: f64) -> bool {
        let hosts = &self.draft.hosts;
        let after = |node: u32, host: &Host| {
            let change = f64::from(i8::from(node == to) - i8::from(node == from)) * load;
            (host.total(Figure::Load) + change) / host.weight()
        };
        after(to, &hosts[&to]) <= after(from, &hosts[&from]) || {
            let shares = self.pool.sharing(self.draft, Figure::Load).map(|(node, host)| after(*node, host));
            shares.clone().fold(0.0, f64::max) - shares.fold(f64::MAX, f64::min) <= self.tolerated_load
        }
    }

    fn helps(&self, from: u32, to: u32, amount: u64) -> bool {
        let hosts = &self.draft.hosts;
        self.compares(from, to)
            && self.draft.shares(self.figure, to)
            && amount > 0
            && self.gap(from, to) > self.tolerated
            && {
                let shifted =
                    amount as f64 * (1.0 / hosts[&from].weight()).midpoint(1.0 / hosts[&to].weight());
                shifted <= SHIFTED_MAX * self.gap(from, to)
            }
    }

    fn compares(&self, from: u32, to: u32) -> bool {
        let region = |node| self.draft.catalog.region_of(node);
        self.pool.nodes.binary_search(&to).is_ok() && (!self.pool.is_across || region(from) != region(to))
    }

    fn targets(&self, from: u32) -> Vec<u32> {
        let zone = |node: &u32| self.draft.hosts[node].site.zone;
        let open =
            self.order.iter().copied().filter(|to| self.compares(from, *to) && self.draft.has_room(*to, 0));
        let near = open.clone().filter(|node| zone(node) == zone(&from));
        open.take(TARGETS_MAX).chain(near.take(TARGETS_MAX)).collect()
    }

    /// Some groups of a node: those that would about halve its lead over the emptiest node, and others in case those cannot move.
    fn candidates(&self, from: u32) -> Option<Vec<u64>> {
        let catalog = self.draft.catalog;
        let share = catalog.index().nodes.get(&from)?;
        let Ranking { groups, .. } = if self.figure == Figure::Bytes { &share.bytes } else { &share.load };
        let ideal =
            ((self.gap(from, self.order[0]) * self.draft.hosts[&from].weight() / 2.0) as u64, u64::MAX);
        let best = groups.range(..=ideal).rev().take(BEST_MAX).chain(groups.range(ideal..).take(BEST_MAX));
        let id = self.random(from.into()) % catalog.last_group.max(1);
        let (any, record) = catalog.groups.range(id..).next()?;
        let start = (if self.figure == Figure::Bytes { record.bytes() } else { record.load() }.max(1), *any);
        let others = groups.range(start..).chain(groups.range((1, 0)..start)).take(RANDOM_MAX);
        let is_steady = |record: &GroupRecord| {
            record.usage.as_ref().is_some_and(|usage| {
                usage.stage != Stage::New
                    && (usage.split_key.is_none() || hindrance(self.draft, record).is_some())
            })
        };
        // If the largest are about to be split or measured, they will do more than many small ones could now.
        let awaited = groups.iter().rev().take(BEST_MAX).filter(|(_, group)| {
            !self.draft.situation.avoided.contains(group) && !catalog.groups.get(group).is_some_and(is_steady)
        });
        if awaited.map(|(figure, _)| *figure as f64).sum::<f64>() > ideal.0 as f64 {
            return None;
        }
        // A few copies may be all that can move, among many voters that the zones or rules hold.
        let has_copies = self.figure == Figure::Bytes && !self.pool.is_across && share.copies > 0;
        let copies = self
            .slice
            .iter()
            .take_while(|_| has_copies)
            .filter(|it| it.record.copies.contains(&from) && (1..=ideal.0).contains(&it.record.bytes()));
        let all = best.chain(others).map(|(_, group)| *group).chain(copies.take(BEST_MAX).map(|it| it.group));
        let is_fit =
            |record: &GroupRecord| is_steady(record) && record.voters.iter().all(|it| self.draft.is_up(*it));
        Some(
            all.filter(|group| self.draft.is_free(*group) && catalog.groups.get(group).is_some_and(is_fit))
                .collect(),
        )
    }

    fn random(&self, salt: u64) -> u64 {
        let mixed = (self.draft.situation.seed ^ salt << 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed ^ mixed >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
    }

    fn share(&self, node: u32) -> f64 {
        self.draft.hosts[&node].share(self.figure)
    }

    fn gap(&self, from: u32, to: u32) -> f64 {
        self.share(from) - self.share(to)
    }
}
