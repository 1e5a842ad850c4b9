//! Regions that have no contact with each other, and what that means for each rule.
//!
//! The nodes' links decide, not the catalog: it has a leader on one side at most, and its planner takes time to notice.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_catalog::{Change, Overview, RuleOverview};
use serde::Serialize;

use super::Severity::Critical;
use super::report::{REGION_OF, Report};
use super::{Answer, Cluster, Finding, Rule, named};
use crate::base::output::listed;

pub(super) const RULES: &[Rule] = &[cut_off];

/// The findings that a cut can cause, and whose remedies are for nodes, keys or consumers that are lost.
const SYMPTOMS: [&str; 9] = [
    "node_down",
    "no_catalog",
    "under_replicated",
    "rule_unmet",
    "operation_stalled",
    "placement_blocked",
    "keys_unowned",
    "feed_lagging",
    "feed_delays_move",
];

type Names<'a> = BTreeSet<&'a str>;

/// The regions, as the status page of one node shows them.
#[derive(Serialize)]
pub(crate) struct Outlook<'a> {
    nodes: BTreeMap<&'a str, Vec<u32>>,
    /// Those that the node's region does not hear.
    unheard: Names<'a>,
    /// Each rule, and what a cut does to it there.
    rules: Vec<(&'a RuleOverview, Option<Effect>)>,
}

impl Outlook<'_> {
    /// `None` without regions.
    pub(crate) fn of(cluster: &Cluster, node: u32) -> Option<Outlook<'_>> {
        let nodes = Some(regions(cluster)).filter(|regions| !regions.is_empty())?;
        let own = nodes.values().find(|own| own.contains(&node));
        let unheard = own.and_then(|own| unheard_by(cluster, &nodes, own)).unwrap_or_default();
        let rules = rules(cluster).map(|found| (found, Effect::of(found, &unheard))).collect();
        Some(Outlook { nodes, unheard, rules })
    }
}

/// A cut, as one side sees it.
struct Side<'a> {
    here: Names<'a>,
    beyond: Names<'a>,
}

/// What is beyond a cut of the ranges that follow a rule. The worst comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Effect {
    Home,
    /// It depends on where each range has its odd voters.
    SomeHomes,
    Replicas,
}

impl Effect {
    fn of(RuleOverview { rule, .. }: &RuleOverview, beyond: &Names<'_>) -> Option<Effect> {
        let is_beyond = |region: &&String| beyond.contains(region.as_str());
        rule.voters.iter().chain(&rule.copies).find(is_beyond)?;
        let (replicas, regions) = (usize::from(rule.replicas), rule.voters.len().max(1));
        let lost = rule.voters.iter().filter(is_beyond).count();
        // Each region has an equal share, and at most one odd voter. The leader's region has the first of those.
        let leader = rule.leader.iter().filter(|_| replicas % regions > 0);
        let (placed, placed_beyond) = (leader.clone().count(), leader.filter(is_beyond).count());
        let (certain, odd) = (lost * (replicas / regions) + placed_beyond, replicas % regions - placed);
        let room_here = (regions - lost).saturating_sub(placed - placed_beyond);
        Some(if 2 * (certain + odd.saturating_sub(room_here)) >= replicas {
            Effect::Home
        } else if 2 * (certain + odd.min(lost.saturating_sub(placed_beyond))) >= replicas {
            Effect::SomeHomes
        } else {
            Effect::Replicas
        })
    }
}

pub(super) fn is_cut(cluster: &Cluster) -> bool {
    !sides(cluster, &regions(cluster)).is_empty()
}

/// The number of ranges when a cut took the catalog's leader away.
pub(super) fn ranges_before_cut(cluster: &Cluster) -> Option<u64> {
    let ranges = latest_overview(cluster)?.ranges.as_ref()?;
    (cluster.overview().is_none() && is_cut(cluster)).then_some(ranges.count)
}

/// Keeps an operator from replacing what is only cut off.
pub(super) fn add_caution(cluster: &Cluster, findings: &mut [Finding]) {
    if is_cut(cluster) {
        for finding in findings.iter_mut().filter(|finding| SYMPTOMS.contains(&finding.code)) {
            finding
                .next
                .insert_str(0, "If the region is only cut off, repair the network and skip the rest. ");
        }
    }
}

fn cut_off(cluster: &Cluster) -> Option<Finding> {
    let regions = regions(cluster);
    let sides = sides(cluster, &regions);
    let nodes_of = |names: &Names<'_>| {
        Vec::from_iter(BTreeSet::from_iter(names.iter().flat_map(|name| regions[name].clone())))
    };
    let reports = |names: &Names<'_>| nodes_of(names).iter().any(|node| cluster.report_of(*node).is_some());
    let Side { here, beyond } = sides.iter().min_by_key(|side| side.here.len())?;
    let summary = match reports(beyond) {
        true => format!("{} cut off from {}", subject(here), joined(beyond)),
        false if here.len() < beyond.len() => {
            format!("{} cut off from {}, or those are down", subject(here), joined(beyond))
        }
        false => format!("{} down, or cut off from {}", subject(beyond), joined(here)),
    };
    let (mut evidence, mut effects) = (Vec::new(), Vec::new());
    for side @ Side { here, beyond } in &sides {
        evidence.push(format!(
            "no contact from {} to {} ({})",
            joined(here),
            joined(beyond),
            named(&nodes_of(beyond))
        ));
        effects.extend(rules(cluster).filter_map(|found| side.describe(found)));
    }
    evidence.extend(crossing_moves(cluster, &nodes_of(beyond)));
    if latest_overview(cluster).is_none() {
        evidence.push(
            "the rules are unknown: no node that reports has the catalog, or has heard its leader".to_owned(),
        );
    }
    effects.sort_by_key(|(effect, _)| *effect);
    evidence.extend(effects.into_iter().map(|(_, line)| line));
    let repair = "repair the network, and do not recover, replace or rebuild anything: each side takes writes for its own keys";
    let next = match reports(beyond) {
        true => format!("Both sides run, so {repair}."),
        false => format!(
            "Check from inside {} whether the nodes run. If they do, {repair}. If not, start them. If they are gone for good, \
             see \"A lost region\" in docs/operate/regions.md.",
            joined(beyond)
        ),
    };
    Critical.finding("region_cut_off", summary, evidence, next)
}

impl Side<'_> {
    fn describe(&self, found @ RuleOverview { rule, span, .. }: &RuleOverview) -> Option<(Effect, String)> {
        let used = Names::from_iter(rule.voters.iter().chain(&rule.copies).map(String::as_str));
        let (effect, here) = (Effect::of(found, &self.beyond)?, joined(&self.here));
        let what = match effect {
            Effect::Home if used.is_disjoint(&self.here) => format!("no writes or reads from {here}"),
            Effect::Home => format!("no writes from {here}, and only reads that accept old data"),
            Effect::SomeHomes => format!("some of its ranges may take no writes from {here}"),
            Effect::Replicas => format!("its replicas in {} fall behind", joined(&(&used & &self.beyond))),
        };
        Some((effect, format!("the rule for {span} (voters in {}): {what}", rule.voters.join(", "))))
    }
}

/// The groups whose voters were moving to or from these nodes.
fn crossing_moves(cluster: &Cluster, beyond: &[u32]) -> Option<String> {
    let crossing = latest_overview(cluster)?.running.iter().filter_map(|operation| {
        let Change::Move { group, voters } = &operation.change else { return None };
        let count = |voters: &[u32]| voters.iter().filter(|node| beyond.contains(node)).count();
        (count(voters) != count(&operation.before.voters)).then_some(*group)
    });
    let groups = Some(Vec::from_iter(crossing)).filter(|groups| !groups.is_empty())?;
    Some(format!(
        "these groups were moving across the cut, and may be unavailable on both sides: {}",
        listed(&groups)
    ))
}

fn latest_overview(cluster: &Cluster) -> Option<&Overview> {
    cluster.overview().or_else(|| cluster.reports().find_map(|report| report.last_placement.as_ref()))
}

fn rules(cluster: &Cluster) -> impl Iterator<Item = &RuleOverview> {
    latest_overview(cluster).into_iter().flat_map(|overview| &overview.rules)
}

/// The nodes of each region. What a node has told its peers overrides their files.
fn regions(cluster: &Cluster) -> BTreeMap<&str, Vec<u32>> {
    let settings = cluster.reports().flat_map(|report| &report.settings);
    let in_files =
        settings.filter_map(|(key, name)| Some((key.strip_prefix(REGION_OF)?.parse().ok()?, name)));
    let told = cluster.links().filter_map(|(_, peer)| Some((peer.node, peer.region.as_ref()?)));
    let (by_node, mut regions) = (BTreeMap::from_iter(in_files.chain(told)), BTreeMap::<_, Vec<u32>>::new());
    for node in &cluster.nodes {
        if let Some(&name) = by_node.get(&node.node) {
            regions.entry(name.as_str()).or_default().push(node.node);
        }
    }
    regions
}

/// The regions that none of a region's `own` nodes hears; `None` if none of them can tell.
fn unheard_by<'a>(
    cluster: &Cluster,
    regions: &BTreeMap<&'a str, Vec<u32>>,
    own: &[u32],
) -> Option<Names<'a>> {
    let reports: Vec<&Report> = own.iter().filter_map(|node| cluster.report_of(*node)).collect();
    let peers = reports.iter().flat_map(|report| &report.peers);
    let heard = BTreeSet::from_iter(peers.filter(|peer| peer.in_contact).map(|peer| peer.node));
    // A node that hears nobody does not speak for neighbours that were not asked.
    let mut unasked = cluster.nodes.iter().filter(|node| matches!(node.answer, Answer::Unasked(_)));
    if reports.is_empty() || (heard.is_empty() && unasked.any(|node| own.contains(&node.node))) {
        return None;
    }
    let is_unheard = |nodes: &[u32]| nodes != own && !nodes.iter().any(|node| heard.contains(node));
    Some(regions.iter().filter(|(_, nodes)| is_unheard(nodes)).map(|(name, _)| *name).collect())
}

/// The regions that report and miss others. Those that miss the same ones are on one side.
fn sides<'a>(cluster: &Cluster, regions: &BTreeMap<&'a str, Vec<u32>>) -> Vec<Side<'a>> {
    let mut by_unheard: BTreeMap<Names<'a>, Names<'a>> = BTreeMap::new();
    for (name, own) in regions {
        if let Some(beyond) = unheard_by(cluster, regions, own).filter(|beyond| !beyond.is_empty()) {
            by_unheard.entry(beyond).or_default().insert(name);
        }
    }
    by_unheard.into_iter().map(|(beyond, here)| Side { here, beyond }).collect()
}

/// "Region asia is", "Regions asia and europe are".
fn subject(names: &Names<'_>) -> String {
    if names.len() == 1 {
        format!("Region {} is", joined(names))
    } else {
        format!("Regions {} are", joined(names))
    }
}

fn joined(names: &Names<'_>) -> String {
    match &Vec::from_iter(names.iter().copied())[..] {
        [most @ .., last] if !most.is_empty() => format!("{} and {last}", most.join(", ")),
        single => single.concat(),
    }
}

#[cfg(test)]
#[path = "regions_tests.rs"]
mod tests;
