//! The planner. Its parts are free of I/O, and place replicas by the rules in `sites`.
//!
//! - On request, [`plan`] gives all the moves that spread replicas and leaders evenly by their number (`layout`).
//! - Under a policy, `round` gives the next few splits, merges and moves by size and load (`draft`, `balance`). `schedule` decides when.
//!   Without one, a round just restores the replicas of lost nodes, and takes key ranges off draining ones (`repair`).
//!   Each round also says what its groups still wait for (`waits`).
//! - A range that has a rule is placed by `regions`, in the same rounds. The balance moves its voters and copies only within that rule.
//! - Each node evens out its own cores by the same rules (`cores`).

mod balance;
mod cores;
mod draft;
mod layout;
#[cfg(test)]
mod outages;
mod regions;
mod repair;
mod round;
mod schedule;
#[cfg(test)]
mod simulation;
mod sites;
mod waits;

use std::collections::BTreeMap;

use serde::Serialize;

pub(crate) use self::cores::{CorePlanner, Replica};
pub(crate) use self::draft::Situation;
pub(crate) use self::draft::size;
use self::layout::{Host, Layout};
pub(crate) use self::round::{Round, round};
pub(crate) use self::schedule::{Conditions, Schedule, waits_of};
use self::sites::Sites;
pub use self::sites::{Goal, PlanError};
use crate::CATALOG_GROUPS;
use crate::record::GroupRecord;
use crate::state::Catalog;

/// The moves that lead to an even cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Plan {
    /// At most one for each group. Those that restore lost replicas come first.
    pub moves: Vec<Move>,
    /// Groups that cannot move, because a majority of their voters is down.
    pub without_quorum: Vec<u64>,
    /// Groups that should move, but are part of another operation.
    pub busy: Vec<u64>,
    /// How many replicas each node has afterwards.
    pub replicas: BTreeMap<u32, u64>,
    /// How many groups it then leads, if all nodes have the same leader priority.
    pub leaders: BTreeMap<u32, u64>,
}

/// A change of one group's voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Move {
    /// The group.
    pub group: u64,
    /// Its voters now.
    pub from: Vec<u32>,
    /// Its voters afterwards.
    pub to: Vec<u32>,
}

/// Plans the moves after which every group has [`Catalog::replicas`] voters, all on nodes that are up and not draining, with a minority
/// in any zone. Nodes get replicas and leaders in proportion to their weights, as far as the zones allow. It leaves out the groups that
/// have a [`Rule`](crate::Rule) or whose rule is in doubt, which the catalog places by itself.
pub fn plan(catalog: &Catalog, goal: &Goal) -> Result<Plan, PlanError> {
    let replicas = usize::from(catalog.replicas());
    let (mut layout, mut plan) = (empty_layout(catalog, goal, replicas)?, Plan::default());
    let is_up = |node: &&u32| catalog.nodes.contains_key(node) && !goal.down.contains(node);
    let up = |voters: &[u32]| voters.iter().filter(is_up).count();
    for (id, GroupRecord { voters, .. }) in catalog.data_groups().filter(|(_, it)| !catalog.is_bound(it)) {
        if 2 * up(voters) > voters.len() {
            layout.add_group(id, voters)
        } else {
            plan.without_quorum.push(id)
        }
    }
    layout.complete();
    layout.relieve();
    layout.balance();
    (plan.replicas, plan.leaders) = layout.counts();
    let mut targets = layout.voters();
    if let Some((&id, own)) = catalog
        .groups
        .range(CATALOG_GROUPS)
        .next_back()
        .filter(|_| !catalog.follows_first() && catalog.rules().is_empty())
    {
        // It keeps the voters that it has beyond those of other groups, as far as the nodes and zones allow.
        let larger = (replicas + 1..=own.voters.len())
            .rev()
            .find_map(|voters| empty_layout(catalog, goal, voters).ok());
        let mut alone = larger.map_or_else(|| empty_layout(catalog, goal, replicas), Ok)?;
        alone.add_group(id, &own.voters);
        alone.complete();
        alone.relieve();
        targets.extend(alone.voters());
    }
    let moves = targets.into_iter().map(|(group, to)| Move {
        group,
        from: catalog.groups[&group].voters.clone(),
        to,
    });
    plan.moves = moves.filter(|planned| planned.from != planned.to).collect();
    let busy = catalog.busy_groups();
    plan.busy = plan
        .moves
        .extract_if(.., |planned| busy.contains_key(&planned.group))
        .map(|planned| planned.group)
        .collect();
    plan.moves.sort_by_key(|planned| up(&planned.from));
    Ok(plan)
}

/// Chooses the voters of a new group by the rules of [`plan`].
pub fn place(catalog: &Catalog, goal: &Goal) -> Result<Vec<u32>, PlanError> {
    let (mut layout, new) =
        (empty_layout(catalog, goal, catalog.replicas().into())?, catalog.last_group.saturating_add(1));
    layout.add_group(new, &[]);
    catalog.data_groups().for_each(|(id, group)| layout.add_group(id, &group.voters));
    layout.complete();
    Ok(layout.voters().swap_remove(0).1)
}

fn empty_layout(catalog: &Catalog, goal: &Goal, replicas: usize) -> Result<Layout, PlanError> {
    let Sites { sites, per_zone } = Sites::of(catalog, goal, replicas)?;
    let hosts =
        sites.iter().map(|site| Host::new(site.node, site.zone, site.weight, goal.full.contains(&site.node)));
    Ok(Layout::new(hosts.collect(), replicas, per_zone, goal.configured_groups))
}
