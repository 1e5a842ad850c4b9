//! Planning the moves that spread replicas and leaders evenly over nodes and zones.

mod layout;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use self::layout::{Host, Layout};
use crate::CATALOG_GROUPS;
use crate::record::GroupRecord;
use crate::state::Catalog;

/// What a plan must take into account besides the catalog.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Goal {
    /// The nodes whose replicas must be restored elsewhere.
    pub down: BTreeSet<u32>,
    /// Accept that the loss of one zone can cost a group its quorum, if there is no other way.
    pub allows_zone_majority: bool,
}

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

/// Why there is no plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum PlanError {
    #[error("{replicas} replicas need as many nodes, but only {nodes} are up and not draining")]
    TooFewNodes { replicas: usize, nodes: usize },
    #[error(
        "the {zones} usable zones cannot hold {replicas} replicas with at most {each} in each, so losing one zone could stop a group"
    )]
    TooFewZones { replicas: usize, zones: usize, each: usize },
}

/// Plans the moves after which every group has [`Catalog::replicas`] voters, all on nodes that are up and not draining, with a minority
/// in any zone. Nodes get replicas and leaders in proportion to their weights, as far as the zones allow.
pub fn plan(catalog: &Catalog, goal: &Goal) -> Result<Plan, PlanError> {
    let replicas = usize::from(catalog.replicas());
    let (mut layout, mut plan) = (empty_layout(catalog, goal, replicas)?, Plan::default());
    let up = |voters: &[u32]| voters.iter().filter(|node| !goal.down.contains(node)).count();
    for (id, GroupRecord { voters, .. }) in catalog.data_groups() {
        if 2 * up(voters) > voters.len() {
            layout.add_group(id, voters)
        } else {
            plan.without_quorum.push(id)
        }
    }
    layout.complete();
    layout.balance();
    (plan.replicas, plan.leaders) = layout.counts();
    let mut targets = layout.voters();
    if let Some((&id, own)) = catalog.groups.range(CATALOG_GROUPS).next_back().filter(|_| catalog.is_pinned) {
        // It keeps the voters that it has beyond those of other groups, as far as the nodes and zones allow.
        let larger = (replicas + 1..=own.voters.len())
            .rev()
            .find_map(|voters| empty_layout(catalog, goal, voters).ok());
        let mut alone = larger.map_or_else(|| empty_layout(catalog, goal, replicas), Ok)?;
        alone.add_group(id, &own.voters);
        alone.complete();
        targets.extend(alone.voters());
    }
    let moves = targets.into_iter().map(|(group, to)| Move {
        group,
        from: catalog.groups[&group].voters.clone(),
        to,
    });
    plan.moves = moves.filter(|planned| planned.from != planned.to).collect();
    let busy: BTreeSet<u64> = catalog
        .under_way()
        .flat_map(|operation| [operation.change.group(), operation.new_group])
        .flatten()
        .collect();
    plan.busy = plan
        .moves
        .extract_if(.., |planned| busy.contains(&planned.group))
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
    // A node that was never heard has not told its zone.
    let told = catalog.nodes.iter().filter(|(id, node)| node.zone.is_some() || !goal.down.contains(id));
    let has_zones = told.map(|(_, node)| &node.zone).collect::<BTreeSet<_>>().len() > 1;
    let (mut hosts, mut sizes) = (Vec::new(), BTreeMap::<u32, usize>::new());
    for (&id, node) in catalog.nodes.iter().filter(|(id, node)| !node.draining && !goal.down.contains(id)) {
        // A zone is named by its first node. A node without one is a zone of its own.
        let first = catalog
            .nodes
            .iter()
            .find(|(_, other)| has_zones && node.zone.is_some() && other.zone == node.zone);
        let zone = first.map_or(id, |(first, _)| *first);
        *sizes.entry(zone).or_default() += 1;
        hosts.push(Host::new(id, zone, node.weight));
    }
    let fits = |each: &usize| sizes.values().map(|size| size.min(each)).sum::<usize>() >= replicas;
    let per_zone =
        (1..=replicas).find(fits).ok_or(PlanError::TooFewNodes { replicas, nodes: hosts.len() })?;
    let minority = ((replicas - 1) / 2).max(1);
    if per_zone > minority && !goal.allows_zone_majority {
        return Err(PlanError::TooFewZones { replicas, zones: sizes.len(), each: minority });
    }
    Ok(Layout::new(hosts, replicas, per_zone))
}
