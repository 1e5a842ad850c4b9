//! Rules about what placement waits for, from the planner's own account. `placement` reports missing voters and unmet rules.

use std::collections::BTreeSet;

use logdrive_catalog::{Hold, Lack, Overview, Wait};

use super::Severity::{Note, Warning};
use super::{Cluster, Finding, Rule, named};
use crate::base::output::listed;

pub(super) const RULES: &[Rule] = &[small_catalog, blocked, unsplittable, hot, pending];

/// The waits that `is_meant`, in words, and what ends them.
pub(super) fn evidence(cluster: &Cluster, is_meant: impl Fn(&Wait) -> bool) -> Option<(Vec<String>, String)> {
    let overview = cluster.overview()?;
    let waits = Vec::from_iter(overview.waits.as_ref()?.iter().filter(|wait| is_meant(wait)));
    let next = remedies(overview, waits.iter().copied(), &|words| cluster.command(words));
    Some((waits.iter().map(ToString::to_string).collect(), next))
}

/// Whether a wait is only about a catalog that was moved to fewer voters, all of which are up.
pub(super) fn is_small_catalog(cluster: &Cluster, wait: &Wait) -> bool {
    (wait.lack, wait.hold, wait.groups) == (Lack::Voters, Hold::Command, 1)
        && cluster.overview().is_some_and(|it| {
            it.rules.is_empty()
                && it.voters.len() < usize::from(it.replicas.min(3))
                && it.voters.iter().all(|node| it.nodes.get(node).is_some_and(|node| node.is_up))
        })
}

/// An operator may have chosen that, so `status` passes.
fn small_catalog(cluster: &Cluster) -> Option<Finding> {
    let (evidence, next) = evidence(cluster, |wait| is_small_catalog(cluster, wait))?;
    Warning.finding("catalog_small", "The catalog has fewer voters than the groups", evidence, next)
}

/// A full node whose replicas have nowhere to go has a finding of its own.
fn blocked(cluster: &Cluster) -> Option<Finding> {
    let (evidence, next) = evidence(cluster, |wait| match wait.lack {
        Lack::Drain => !matches!(wait.hold, Hold::Operation | Hold::Turn),
        Lack::Room => matches!(wait.hold, Hold::Command | Hold::Paused | Hold::Failure),
        _ => false,
    })?;
    Warning.finding("placement_blocked", "Some replicas cannot leave their nodes", evidence, next)
}

fn unsplittable(cluster: &Cluster) -> Option<Finding> {
    let is_meant = |it: &Wait| it.lack == Lack::Split && matches!(it.hold, Hold::NoKey | Hold::Failure);
    let (evidence, next) = evidence(cluster, is_meant)?;
    Warning.finding("range_unsplittable", "Some ranges are too large, and cannot split", evidence, next)
}

fn hot(cluster: &Cluster) -> Option<Finding> {
    let is_meant = |it: &Wait| it.lack == Lack::Load && matches!(it.hold, Hold::NoKey | Hold::OneEnd);
    let (evidence, next) = evidence(cluster, is_meant)?;
    Note.finding("range_hot", "No split would spread the load of some ranges", evidence, next)
}

fn pending(cluster: &Cluster) -> Option<Finding> {
    let (evidence, next) = evidence(cluster, |it| match it.lack {
        Lack::Voters | Lack::Rule => false,
        Lack::Load | Lack::Balance => it.hold.ends_by_itself(),
        _ => matches!(it.hold, Hold::Operation | Hold::Turn),
    })?;
    Note.finding("placement_pending", "Placement is at work", evidence, next)
}

/// What ends these waits, each sentence once. `command` makes a command to paste.
pub fn remedies<'a>(
    overview: &Overview,
    waits: impl Iterator<Item = &'a Wait>,
    command: &dyn Fn(&str) -> String,
) -> String {
    let mut said = BTreeSet::new();
    let all = waits.map(|wait| remedy(overview, wait, command)).filter(|it| said.insert(it.clone()));
    Vec::from_iter(all).join(" ")
}

/// Below feature level 8, a recovery pauses a catalog whose rules may be outdated.
pub(super) fn unpause(overview: &Overview, command: &str) -> String {
    match overview.nodes.values().any(|node| node.record.region.is_some()) {
        true => format!("After a recovery, first set any rules that are wrong or missing. Run {command}."),
        false => format!("Run {command}."),
    }
}

fn remedy(overview: &Overview, wait: &Wait, command: &dyn Fn(&str) -> String) -> String {
    let nodes = Vec::from_iter(wait.nodes.iter().copied());
    let is_draining = |node: &&u32| overview.nodes.get(node).is_some_and(|it| it.is_up && it.record.draining);
    match wait.hold {
        Hold::NoQuorum => "Start the nodes that are down.".to_owned(),
        Hold::NodeDown | Hold::Outage if overview.rules.is_empty() && overview.doubt.is_none() => format!(
            "Start the nodes that are down, or restore the replicas on a spare node with {}.",
            command("rebalance")
        ),
        Hold::NodeDown | Hold::Outage => format!(
            "Start {}. If that cannot be done, add a node to any region that has none to spare, and move the replicas within their rules with {}.",
            named(&nodes),
            command(&format!("rebalance --drain {}", listed(&nodes)))
        ),
        Hold::NoNode => match nodes.iter().find(is_draining) {
            Some(node) => format!(
                "Add a node to the region and zone of node {node}, or end its drain with {}.",
                command(&format!("node drain {node} --undo"))
            ),
            None => {
                "Add a node to the region or zone that lacks one, or give one there more room.".to_owned()
            }
        },
        Hold::Operation if wait.lack == Lack::Voters && overview.waits_for_feed() => {
            format!("A feed holds up other moves. Put the repair first with {}.", command("rebalance"))
        }
        Hold::Command => format!("Run {}.", command("rebalance")),
        Hold::Doubt if overview.doubt.as_ref().is_some_and(|doubt| !doubt.can_confirm) => {
            format!("Give all keys their rules again with {}.", command("rule set"))
        }
        Hold::Doubt => format!("Check the rules, and run {}.", command("rule confirm")),
        Hold::Paused => unpause(overview, &command("rebalance --unpause")),
        Hold::NoKey => {
            "One hash slot or partition cannot split, nor can keys that share their first 240 bytes, \
            except in ordered rows from feature level 8 on. Spread the data over more of \
                        them, or raise the limit in `[ranges]`."
                .to_owned()
        }
        Hold::OneEnd => "To spread ascending keys, begin each with a hash or a bucket's number.".to_owned(),
        Hold::Failure => "Remove the cause of the failure; the catalog tries again by itself.".to_owned(),
        _ => "Wait for the operations that are under way.".to_owned(),
    }
}
