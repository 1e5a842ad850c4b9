//! Placing the groups that have a rule, and saying why one is not met.
//!
//! Each choice prefers the replicas that a group has, so a group that meets its rule stays. A replica on a node that is down stays too,
//! until that node is given up. Where a region has too few nodes, the group keeps what it has instead of leaving the region.

use std::collections::BTreeSet;

use super::draft::Draft;
use crate::CATALOG_GROUPS;
use crate::operation::{Change, Phase};
use crate::record::GroupRecord;
use crate::rule::{Rule, RuleOverview};
use crate::state::Catalog;

/// The catalog has a copy in at most this many regions.
const CATALOG_COPIES_MAX: usize = 4;

/// Plans a group's next step towards its rule, and adds it to the `findings`. Returns whether a rule decides about its replicas, and what is wrong.
/// `repair` replaces the lost voters of a group without a rule.
pub(super) fn examine(
    draft: &mut Draft<'_>,
    group: u64,
    record: &GroupRecord,
    findings: &mut [RuleOverview],
    repair: impl FnOnce(&mut Draft<'_>),
) -> (bool, Option<String>) {
    let catalog = draft.catalog;
    let (Some(rules), Some(keys)) = (catalog.rules_in_use(), record.range()) else { return (false, None) };
    let held = catalog.held_rule(record);
    let (overlapping, rule) = (rules.overlapping(&keys), held.as_ref().or(catalog.placing_rule(record)));
    let problem = if let Some(bound) = rules.bound_inside(&keys) {
        let reason = "it reaches across the bound of a rule".to_owned();
        // A split that keeps failing must not keep it from its repair.
        let needs_repair =
            record.members().any(|node| draft.is_leaving(node)) || draft.needs_repair(group, record);
        match rule.filter(|_| needs_repair) {
            Some(rule) => _ = follow(draft, group, record, rule),
            None if needs_repair && draft.is_free(group) => repair(draft),
            None => {}
        }
        if draft.is_free(group) && draft.splits_left > 0 && draft.has_quorum(&record.voters) {
            draft.split(group, record, bound, reason.clone());
        }
        Some(reason)
    } else if let Some(rule) = rule {
        follow(draft, group, record, rule)
    } else {
        drop_copies(draft, group, record);
        None
    };
    let problem = catalog.why_held(record).or(problem);
    let explained = problem.as_ref().map(|problem| explain(draft, group, problem));
    for found in &mut findings[overlapping] {
        found.ranges += 1;
        found.in_one_zone += u64::from(has_zone_majority(catalog, &record.voters));
        explained.iter().for_each(|problem| found.note_problem(problem.clone()));
    }
    let gap = keys.end.as_ref().filter(|end| !catalog.index().starts.contains_key(*end));
    let is_last_slot =
        |end: &&crate::keys::Key| !catalog.has_keys && end.slot() == Some(logdrive_api::slots::SLOTS);
    if let Some(at) = gap.filter(|end| !is_last_slot(end)).and_then(|end| rules.position_of(end)) {
        findings[at].note_problem(format!("the range after group {group} has not reported to the catalog"));
    }
    (rule.is_some(), problem)
}

/// Gives the catalog voters in as many regions as it can, and a copy in each. A region that is cut off finds its ranges there.
pub(super) fn spread_catalog(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) {
    let catalog = draft.catalog;
    let is_able =
        |node: u32| record.voters.contains(&node) || takes(draft, record, node) || draft.is_awaited(node);
    let usable = || catalog.nodes.keys().filter(|node| !draft.is_leaving(**node) && is_able(**node));
    let regions = BTreeSet::from_iter(usable().filter_map(|node| catalog.region_of(*node)));
    let wants_five = regions.len() > 3 || (catalog.is_pinned && record.voters.len() == 5);
    let replicas = if wants_five && usable().count() >= 5 { 5 } else { 3 };
    let copies = regions.iter().take(CATALOG_COPIES_MAX).map(|region| (*region).clone()).collect();
    let voters = regions.into_iter().cloned().collect();
    follow(draft, group, record, &Rule { keys: Default::default(), voters, replicas, leader: None, copies });
}

/// Takes the copies from a group whose rule is gone. Returns whether it has planned that.
pub(super) fn drop_copies(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) -> bool {
    let is_due = draft.catalog.rules.is_some() && !record.copies.is_empty() && draft.may_move(group, record);
    if is_due {
        draft.place_with(group, (record.voters.clone(), Some(Vec::new())), None, "it has no rule".to_owned());
    }
    is_due
}

/// Whether a group's rule, if it has one, lets `node` lead it. While that is in doubt, the lead stays in its region.
pub(super) fn may_lead(catalog: &Catalog, record: &GroupRecord, node: u32) -> bool {
    let region = match catalog.is_held(record) {
        true => record.leader().and_then(|leader| catalog.region_of(leader)),
        false => catalog.placing_rule(record).and_then(|rule| rule.leader.as_ref()),
    };
    region.is_none() || region == catalog.region_of(node)
}

/// Whether a group's rule and the zones let `to` take over the voter or the copy on `gone`.
pub(super) fn may_replace(draft: &Draft<'_>, group: u64, record: &GroupRecord, gone: u32, to: u32) -> bool {
    let catalog = draft.catalog;
    if record.members().any(|node| node == to) || !draft.has_room(to, record.bytes()) {
        return false;
    }
    let (rule, [left, entered]) =
        (catalog.placing_rule(record), [gone, to].map(|node| catalog.region_of(node)));
    let is_bound =
        catalog.is_bound(record) || (CATALOG_GROUPS.contains(&group) && !catalog.rules().is_empty());
    if !record.voters.contains(&gone) {
        // No copy can go before all others have caught up.
        return is_bound && left == entered && record.copies.iter().all(|node| draft.is_up(*node));
    }
    let others = record.voters.iter().copied().filter(|node| *node != gone);
    if !is_bound {
        return draft.fits(others, to, record.voters.len());
    }
    let voters_in = |region| others.clone().filter(|node| catalog.region_of(*node) == region).count();
    // An odd voter may be in any region of its rule, unless that could take the node of a copy.
    let is_odd = |rule: &Rule| {
        entered.is_some_and(|region| rule.voters.contains(region) && !rule.copies.contains(region))
            && left.is_some_and(|region| rule.voters.contains(region))
            && !catalog.is_held(record)
            && rule.leader.as_ref() != left
            && voters_in(left) >= voters_in(entered)
    };
    (left == entered || rule.is_some_and(is_odd)) && {
        let others = Vec::from_iter(others);
        in_zone_of(catalog, to, &others) <= in_zone_of(catalog, gone, &others)
    }
}

/// Plans the move that `rule` calls for, if there is one and it can begin. Returns what is wrong with the group now.
fn follow(draft: &mut Draft<'_>, group: u64, record: &GroupRecord, rule: &Rule) -> Option<String> {
    let (catalog, down) = (draft.catalog, &draft.situation.down);
    let (voters, lack) = match choose_voters(draft, group, record, rule) {
        Ok(voters) => (voters, None),
        Err(lack) => (record.voters.clone(), Some(lack)),
    };
    let (mut copies, lack_of_copy) = choose_copies(draft, group, record, rule, &voters);
    copies.extend(record.copies.iter().filter(|node| lack.is_some() && !draft.is_leaving(**node)));
    // No copy can go before all others have caught up, and no list may name a removed node. Only a repair goes on without its copies.
    let must_keep = copies.iter().any(|node| down.contains(node));
    let is_stuck = must_keep && record.copies.iter().any(|node| !catalog.nodes.contains_key(node));
    copies.extend(record.copies.iter().filter(|_| must_keep));
    let copies = Some(Vec::from_iter(copies)).filter(|copies| *copies != record.copies && !is_stuck);
    let leader = choose_leader(draft, record, rule, &voters);
    let (lack_of_leader, leader) = (leader.clone().err(), leader.unwrap_or_default());
    let gone = record.voters.iter().copied().find(|node| !voters.contains(node));
    let reason = match gone {
        Some(node) if draft.situation.lost.contains(&node) => Some(format!("node {node} is down")),
        Some(node) if draft.is_leaving(node) => Some(format!("node {node} is draining or was removed")),
        _ if voters != record.voters => {
            Some(format!("its voters {:?} are not where its rule wants them", record.voters))
        }
        _ if copies.is_some() => Some("its copies are not where its rule wants them".to_owned()),
        _ => leader.map(|_| "its leader is not bound to the region that its rule names".to_owned()),
    };
    let absent =
        record.members().find(|node| down.contains(node)).map(|node| match catalog.region_of(node) {
            Some(region) => format!("node {node} in region {region} is down or cut off"),
            None => format!("node {node} is down"),
        });
    if let Some(reason) = reason.clone()
        && draft.may_move(group, record)
        && draft.has_quorum(&voters)
        && (!is_stuck || draft.needs_repair(group, record))
    {
        draft.place_with(group, (voters, copies), leader, reason);
    }
    let problems =
        Vec::from_iter([lack.or(lack_of_copy).or(lack_of_leader), reason, absent].into_iter().flatten());
    (!problems.is_empty()).then(|| problems.join("; "))
}

/// The voters, ascending, spread over the rule's regions and then over their zones.
fn choose_voters(
    draft: &Draft<'_>,
    group: u64,
    record: &GroupRecord,
    rule: &Rule,
) -> Result<Vec<u32>, String> {
    let catalog = draft.catalog;
    let is_at_home = |node: &u32| catalog.region_of(*node).is_some_and(|region| rule.voters.contains(region));
    let is_able = |node: &u32| {
        if record.voters.contains(node) { !draft.is_leaving(*node) } else { takes(draft, record, *node) }
    };
    let (mut able, mut voters) =
        (Vec::from_iter(catalog.nodes.keys().copied().filter(is_at_home).filter(is_able)), Vec::new());
    let lack = format!(
        "it needs {} nodes in {} that are up, not draining and have room",
        rule.replicas,
        rule.voters.join(", ")
    );
    while voters.len() < rule.replicas.into() {
        let spread = |node: u32| {
            let region = catalog.region_of(node);
            let neighbours = voters.iter().filter(|voter| catalog.region_of(**voter) == region).count();
            let is_new = [&record.voters, &record.copies].map(|nodes| !nodes.contains(&node));
            (neighbours, region != rule.leader.as_ref(), in_zone_of(catalog, node, &voters), is_new)
        };
        let best = able.iter().map(|node| spread(*node)).min().ok_or_else(|| lack.clone())?;
        let equals = able.iter().copied().filter(|node| spread(*node) == best);
        let chosen = best_of(draft, group, record, equals).ok_or_else(|| lack.clone())?;
        able.retain(|node| *node != chosen);
        voters.push(chosen);
    }
    voters.sort_unstable();
    let has_voter = |region: &&String| voters.iter().any(|node| catalog.region_of(*node) == Some(region));
    match rule.voters.iter().find(|region| !has_voter(region)).filter(|_| rule.voters.len() <= voters.len()) {
        // A voter that must go is still replaced, within the other regions of the rule.
        Some(region) if voters == record.voters => {
            Err(format!("no node in region {region} can take a voter"))
        }
        _ => Ok(voters),
    }
}

/// A copy in each region that has a node for it, and what is missing.
fn choose_copies(
    draft: &Draft<'_>,
    group: u64,
    record: &GroupRecord,
    rule: &Rule,
    voters: &[u32],
) -> (BTreeSet<u32>, Option<String>) {
    let (catalog, mut copies, mut lack) = (draft.catalog, BTreeSet::new(), None);
    for region in &rule.copies {
        let nodes = catalog
            .nodes
            .keys()
            .copied()
            .filter(|node| catalog.region_of(*node) == Some(region) && !voters.contains(node));
        let present = nodes.clone().filter(|node| record.copies.contains(node));
        let kept = present
            .clone()
            .filter(|node| !draft.is_leaving(*node))
            .min_by_key(|node| draft.situation.down.contains(node));
        let chosen =
            kept.or_else(|| best_of(draft, group, record, nodes.filter(|node| takes(draft, record, *node))));
        if chosen.is_none() {
            lack = Some(format!("no node in region {region} can take a copy"));
        }
        // A region does without a copy of the catalog, rather than keep a node from leaving.
        copies.extend(chosen.or(present.min().filter(|_| !CATALOG_GROUPS.contains(&group))));
    }
    (copies, lack)
}

/// The voter to prefer as leader, if the present choice could lead elsewhere.
fn choose_leader(
    draft: &Draft<'_>,
    record: &GroupRecord,
    rule: &Rule,
    voters: &[u32],
) -> Result<Option<u32>, String> {
    let Some(region) = &rule.leader else { return Ok(None) };
    let (fit, unfit): (Vec<u32>, Vec<u32>) =
        voters.iter().partition(|node| draft.catalog.region_of(**node) == Some(region));
    let takes_leaders = |node: &u32| !draft.situation.followers.contains(node);
    if unfit.is_empty()
        || record.preferred_leader.is_some_and(|node| fit.contains(&node) && takes_leaders(&node))
    {
        return Ok(None);
    }
    let led = |node: &u32| draft.catalog.index().nodes.get(node).map_or(0, |share| share.load.groups.len());
    let best =
        fit.into_iter().filter(|node| draft.hosts.contains_key(node) && takes_leaders(node)).min_by_key(led);
    best.map(Some).ok_or_else(|| format!("no voter in region {region} is up and takes leaders"))
}

/// A node that has the data, or else the emptiest.
fn best_of(
    draft: &Draft<'_>,
    group: u64,
    record: &GroupRecord,
    nodes: impl Iterator<Item = u32>,
) -> Option<u32> {
    let (members, others): (Vec<u32>, Vec<u32>) =
        nodes.partition(|node| record.members().any(|it| it == *node));
    match members[..] {
        // Ranking visits the catalog's operations, which a group at rest must not cost.
        [only] => Some(only),
        [] => others.into_iter().min_by_key(|node| draft.rank(group, *node)),
        _ => members.into_iter().min_by_key(|node| {
            (draft.situation.down.contains(node), draft.hosts.get(node).map(|it| it.replicas))
        }),
    }
}

/// Whether a node can begin to vote in a group, or to be its copy.
fn takes(draft: &Draft<'_>, record: &GroupRecord, node: u32) -> bool {
    draft.hosts.contains_key(&node)
        && (record.members().any(|it| it == node) || draft.has_room(node, record.bytes()))
}

/// How many of `others` share a node's zone. A node without one is a zone of its own.
fn in_zone_of(catalog: &Catalog, node: u32, others: &[u32]) -> usize {
    let zone = |node: &u32| catalog.nodes.get(node).and_then(|it| Some((&it.region, it.zone.as_ref()?)));
    others.iter().filter(|other| zone(other).is_some() && zone(other) == zone(&node)).count()
}

fn has_zone_majority(catalog: &Catalog, voters: &[u32]) -> bool {
    voters.iter().any(|node| in_zone_of(catalog, *node, voters) > (voters.len() / 2).max(1))
}

/// Names the group, and what keeps the planner from it.
pub(super) fn explain(draft: &Draft<'_>, group: u64, problem: &str) -> String {
    let is_its = |change: &Change| change.groups().any(|it| it == group);
    let last = draft.catalog.operations.iter().rfind(|operation| is_its(&operation.change));
    let state = match last.map(|operation| (operation.id, &operation.phase)) {
        Some((id, Phase::Queued | Phase::Running | Phase::Cancelling(_))) => {
            format!("; operation {id} is under way")
        }
        _ if draft.situation.is_paused => "; placement is paused".to_owned(),
        Some((id, Phase::Failed(why))) => format!("; operation {id} has failed: {why}"),
        _ => String::new(),
    };
    match CATALOG_GROUPS.contains(&group) {
        true => format!("the catalog: {problem}{state}"),
        false => format!("group {group}: {problem}{state}"),
    }
}
