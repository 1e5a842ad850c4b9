//! Rules about the catalog and the number of replicas.

use logdrive_catalog::{Lack, Overview, RuleOverview};

use super::Severity::{Critical, Note, Warning};
use super::{Cluster, Finding, Node, Rule, named, waits};
use crate::base::output::{self, count, listed};
use crate::base::product::Keyspace;

/// The most groups or operations that a summary names.
pub const NAMED_MAX: usize = 10;
/// The fewest voters that survive the loss of one.
const VOTERS_MIN: usize = 3;

pub(super) const RULES: &[Rule] = &[
    unowned_keys,
    no_catalog,
    too_few_replicas,
    single_copy,
    stalled_operations,
    unmet_rules,
    rules_in_one_zone,
];

fn unowned_keys(cluster: &Cluster) -> Option<Finding> {
    let evidence =
        cluster.overview()?.unowned.iter().map(|span| format!("the catalog knows no group for the {span}"));
    let next = format!(
        "Start the nodes that are down: their groups report once they have a leader. If the data is lost, restore a backup, or serve \
         these keys again as empty with {}.",
        cluster.command(format_args!("recover {}", cluster.product().keyspace.empty_lost_flag()))
    );
    Critical.finding("keys_unowned", "Some keys belong to no group", evidence.collect(), next)
}

/// With fewer than two nodes missing, an election is about to settle it. With no group served, `no_leader` says it all.
fn no_catalog(cluster: &Cluster) -> Option<Finding> {
    if cluster.reports().any(|report| report.placement.is_some())
        || cluster.groups_without_leader() == cluster.groups()
    {
        return None;
    }
    let evidence = cluster.by_node(|report| {
        let missing = report.peers.iter().filter(|peer| !peer.in_contact).count();
        (report.has_catalog && missing >= 2)
            .then(|| format!("hears no leader of the catalog, and has no contact with {missing} nodes"))
    });
    let next = format!(
        "Data is served without it, but groups cannot be moved or split. Start the nodes that are down. If they are lost, run {}.",
        cluster.command("cluster rebuild-catalog")
    );
    Warning.finding("no_catalog", "The catalog has no leader", evidence, next)
}

/// Reported only if the nodes could hold more replicas. The catalog's goal may itself be too low: unless an operator sets it, it is
/// what most groups have. So a single voter is reported whatever the goal.
fn too_few_replicas(cluster: &Cluster) -> Option<Finding> {
    let overview = cluster.overview();
    let is_usable = |node: &&Node| {
        let is_draining =
            overview.and_then(|it| it.nodes.get(&node.node)).is_some_and(|it| it.record.draining);
        !is_draining && (node.view().is_some() || cluster.is_heard(node.node))
    };
    let usable = cluster.nodes.iter().filter(is_usable).count();
    let finding = |evidence, next: String| {
        Warning.finding("under_replicated", "Some groups lack replicas", evidence, next)
    };
    let has_nodes = overview.is_some_and(|it| usable >= it.replicas.into());
    match waits::evidence(cluster, |wait| {
        wait.lack == Lack::Voters && has_nodes && !waits::is_small_catalog(cluster, wait)
    }) {
        Some((evidence, next)) if !evidence.is_empty() => return finding(evidence, next),
        // A rule may ask for a single voter.
        Some(_) if overview.is_some_and(|it| !it.rules.is_empty()) => return None,
        _ => {}
    }
    let below_goal = overview.filter(|it| !it.under_replicated.is_empty() && usable >= it.replicas.into());
    let mut evidence = Vec::from_iter(below_goal.map(under_replicated));
    // The overview of an older leader does not list the key ranges that lack replicas.
    let goal = overview
        .filter(|it| cluster.product().keyspace == Keyspace::Ranges && it.rules.is_empty())
        .map_or(0, |it| it.replicas.into());
    for (voters, groups) in cluster.voter_sets() {
        if (2..goal).contains(&voters.len()) && usable >= goal {
            evidence.push(format!(
                "{} only on {}, instead of {goal} nodes",
                count(groups, "group"),
                named(voters)
            ));
        }
        if voters.len() == 1 && usable >= VOTERS_MIN {
            evidence.push(format!(
                "{} only on {}: one lost node stops them",
                count(groups, "group"),
                named(voters)
            ));
        }
    }
    let next = match overview {
        Some(overview) if !overview.rules.is_empty() => format!(
            "Start the nodes that are down, or add one to their region. A range with a rule then follows it; for the others, run {}.",
            cluster.command("rebalance")
        ),
        Some(overview) if overview.replicas > 1 => format!(
            "Start the nodes that are down, or restore the replicas on a spare node with {}.",
            cluster.command("rebalance")
        ),
        Some(_) => format!("Run {}.", cluster.command(format_args!("rebalance --replicas {VOTERS_MIN}"))),
        None => format!("Add voters with {}.", cluster.command("group add-voter all NODE --wait")),
    };
    finding(evidence, next)
}

/// The cluster has too few nodes for `too_few_replicas` to speak, as after a recovery. It is a note, so that a script that waits for
/// a healthy cluster before it adds nodes goes on.
fn single_copy(cluster: &Cluster) -> Option<Finding> {
    let overview = cluster.overview()?;
    let goal = usize::from(overview.replicas);
    // A rule may ask for a single voter.
    if cluster.nodes.len() >= goal.min(VOTERS_MIN) || overview.rules.iter().any(|it| it.rule.replicas == 1) {
        return None;
    }
    let alone = cluster.voter_sets().into_iter().filter(|(voters, _)| voters.len() == 1);
    let evidence = alone.map(|(voters, groups)| {
        format!("{} only on {}, instead of {goal} nodes", count(groups, "group"), named(voters))
    });
    let next = format!(
        "One lost disk loses this data. Start nodes with new ids and `serve --join`, add each with {}, and run {}.",
        cluster.command("node add ID --peers HOST:PORT --clients HOST:PORT"),
        cluster.command("rebalance")
    );
    Note.finding("single_copy", "Some data has only a single copy", evidence.collect(), next)
}

fn stalled_operations(cluster: &Cluster) -> Option<Finding> {
    let overview = cluster.overview()?;
    let evidence = overview.stalls.iter().map(|(group, reason)| stall(*group, reason)).collect();
    let next = format!(
        "Remove the cause, or wait: an operation that lacks a node or a leader fails after 30 s. {} calls off moves and queued splits.",
        cluster.command("rebalance --stop")
    );
    Warning.finding("operation_stalled", "Some operations make no progress", evidence, next)
}

fn unmet_rules(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.overview()?.rules.iter().flat_map(rule_problems).collect();
    let next = match waits::evidence(cluster, |wait| wait.lack <= Lack::Rule && !wait.hold.ends_by_itself()) {
        Some((held, next)) if !held.is_empty() => format!("{next} Or change the rule."),
        _ => "If operations are under way, wait. Otherwise bring the nodes back, add one to the region, or change the rule.".to_owned(),
    };
    Warning.finding("rule_unmet", "Some ranges are not where their rules want them", evidence, next)
}

fn rules_in_one_zone(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.overview()?.rules.iter().filter_map(zone_majority).collect();
    let next = "The loss of that zone would stop them. Give the rule's regions nodes in three zones; the voters then spread by themselves.";
    Warning.finding("rule_in_one_zone", "Some ranges have a majority in one zone", evidence, next.to_owned())
}

/// Why a rule is not met; nothing if it is.
pub fn rule_problems(found: &RuleOverview) -> Vec<String> {
    let more = found.unmet.saturating_sub(found.problems.len() as u64);
    let rest = match (found.ranges, more) {
        (0, _) => Some("none of its ranges has been examined yet".to_owned()),
        (_, 0) => None,
        _ => Some(format!("and {}", count(more, "other range"))),
    };
    found
        .problems
        .iter()
        .chain(&rest)
        .map(|problem| output::printable(&format!("{}: {problem}", found.span)))
        .collect()
}

pub fn zone_majority(found: &RuleOverview) -> Option<String> {
    (found.in_one_zone > 0).then(|| {
        output::printable(&format!(
            "{}: {} with a majority in one zone",
            found.span,
            count(found.in_one_zone, "range")
        ))
    })
}

pub fn stall(group: u64, reason: &str) -> String {
    format!("the operation on group {group} is stalled: {}", output::printable(reason))
}

pub fn under_replicated(overview: &Overview) -> String {
    let groups = &overview.under_replicated;
    let more = if groups.len() > NAMED_MAX { ",..." } else { "" };
    format!(
        "{} with fewer than {} reachable replicas: {}{more}",
        count(groups.len() as u64, "group"),
        overview.replicas,
        listed(&groups[..groups.len().min(NAMED_MAX)])
    )
}
