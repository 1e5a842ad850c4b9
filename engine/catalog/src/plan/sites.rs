//! The nodes that may hold replicas, and the rule for zones. Every plan follows it.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::Catalog;

/// What a plan must take into account besides the catalog.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Goal {
    /// The nodes whose replicas must be restored elsewhere.
    pub down: BTreeSet<u32>,
    /// The nodes without room. Each gives up half of its replicas, and more until every group has a majority elsewhere.
    pub full: BTreeSet<u32>,
    /// Accept that the loss of one zone can cost a group its quorum, if there is no other way.
    pub allows_zone_majority: bool,
    /// From feature level 7 on, set it to the number of configured groups: the engine derives their leaders from that.
    pub configured_groups: u64,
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

/// A node that is up and not draining.
#[derive(Clone, Copy)]
pub(super) struct Site {
    pub(super) node: u32,
    /// A zone is named by its first node. A node without one is a zone of its own.
    pub(super) zone: u32,
    pub(super) weight: u16,
}

pub(super) struct Sites {
    /// In the order of their nodes.
    pub(super) sites: Vec<Site>,
    /// The most voters of a group in one zone.
    pub(super) per_zone: usize,
}

impl Sites {
    pub(super) fn of(catalog: &Catalog, goal: &Goal, replicas: usize) -> Result<Sites, PlanError> {
        // A node that was never heard has not told its zone.
        let told = catalog.nodes.iter().filter(|(id, node)| node.zone.is_some() || !goal.down.contains(id));
        let has_zones = told
            .map(|(_, node)| node.zone.as_ref().map(|zone| (&node.region, zone)))
            .collect::<BTreeSet<_>>()
            .len()
            > 1;
        let (mut sites, mut firsts, mut sizes) = (Vec::new(), BTreeMap::new(), BTreeMap::<u32, usize>::new());
        for (&id, node) in &catalog.nodes {
            let named = node.zone.as_ref().filter(|_| has_zones);
            let zone = named.map_or(id, |name| *firsts.entry((&node.region, name)).or_insert(id));
            if !node.draining && !goal.down.contains(&id) {
                *sizes.entry(zone).or_default() += 1;
                sites.push(Site { node: id, zone, weight: node.weight });
            }
        }
        let fits = |each: &usize| sizes.values().map(|size| size.min(each)).sum::<usize>() >= replicas;
        let per_zone =
            (1..=replicas).find(fits).ok_or(PlanError::TooFewNodes { replicas, nodes: sites.len() })?;
        let minority = ((replicas - 1) / 2).max(1);
        if per_zone > minority && !goal.allows_zone_majority {
            return Err(PlanError::TooFewZones { replicas, zones: sizes.len(), each: minority });
        }
        Ok(Sites { sites, per_zone })
    }
}
