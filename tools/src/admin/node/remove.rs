//! `logdrive node remove`: removes a node, provided that it is not a member of any group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive::node::LEVEL_WITH_REMOVALS;
use logdrive_catalog::{CATALOG_GROUPS, ReplicaRole};
use logdrive_server::admin_json::{LedGroups, NodeRemoved};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::base::output::to_json;
use serde::Serialize;

use super::add::name_nodes;
use crate::admin::args::CommonArgs;
use crate::admin::client::{KnownNode, NodeReport, RequestError};
use crate::admin::cluster::{ClusterClient, Deadline, OUT_OF_REACH_HELP};
use crate::admin::placement::replicas::Account;
use crate::admin::{group, placement};

/// How long to wait for elections before a group's membership counts as unknown, and for followers to learn it.
const ELECTION_WAIT: Duration = Duration::from_secs(10);
/// The maximum number of groups listed in a message.
const NAMED_MAX: usize = 5;

#[derive(Debug, Serialize)]
pub(super) struct Removed {
    node: u32,
    /// Nodes that have forgotten it.
    forgotten_by: BTreeSet<u32>,
    /// Nodes that have not, and why.
    errors: Vec<String>,
}

pub(super) fn remove(node: u32, common: &CommonArgs) -> Result<Exit, Failure> {
    let removed = try_remove(node, common)?;
    output::print(&if common.json { to_json(&removed)? } else { removed.text() })?;
    Ok(removed.exit())
}

fn status(cluster: &mut ClusterClient, common: &CommonArgs) -> Result<NodeReport, Failure> {
    let status = cluster.status(&common.addr);
    status.map_err(|error| Failure::with_help(Exit::Unhealthy, format!("{}: {error}", common.addr), ""))
}

/// Fails if the cluster cannot remove nodes yet.
pub(super) fn check_level(cluster: &mut ClusterClient, common: &CommonArgs) -> Result<(), Failure> {
    let level = status(cluster, common)?.level.max(1);
    if level < LEVEL_WITH_REMOVALS {
        let what =
            format!("the cluster is at level {level}: removing nodes requires level {LEVEL_WITH_REMOVALS}");
        return Err(Failure::with_help(Exit::Refused, what, "`logdrive cluster upgrade` raises the level"));
    }
    Ok(())
}

pub(super) fn try_remove(node: u32, common: &CommonArgs) -> Result<Removed, Failure> {
    let mut cluster = common.cluster()?;
    check_level(&mut cluster, common)?;
    // The node may be down, and its consent is not needed.
    let others: Vec<_> = cluster.nodes().iter().filter(|known| known.node != node).cloned().collect();
    check_groups(&mut cluster, node, common)?;

    let request = ["NODE", "REMOVE", &node.to_string()].map(str::to_owned);
    let mut removed = Removed { node, forgotten_by: BTreeSet::new(), errors: Vec::new() };
    let mut refused = None;
    let deadline = Deadline::after(ELECTION_WAIT);
    for KnownNode { address, .. } in others {
        let answer = loop {
            match cluster.ask::<NodeRemoved>(&address, &request) {
                // No leader lists the node, so this one's replicas are behind.
                Err(RequestError::Refused(refusal)) if refusal.code == "MEMBER" && deadline.pause() => {}
                answer => break answer,
            }
        };
        match answer {
            Ok(from) => _ = removed.forgotten_by.insert(from.node),
            // This node never knew the removed one. It learns about the removal from the others.
            Err(RequestError::Refused(refusal)) if refusal.code == "NONODE" => refused = Some(refusal),
            // The node has just been added to a group.
            Err(RequestError::Refused(refusal))
                if refusal.code == "MEMBER" && removed.forgotten_by.is_empty() =>
            {
                return Err(still_needed(refusal.message, node));
            }
            Err(error) => removed.errors.push(format!("{address}: {error}")),
        }
    }
    if let Some(refusal) = refused.filter(|_| removed.forgotten_by.is_empty()) {
        return Err(Failure::with_help(Exit::Refused, refusal.message, "`logdrive status` lists the nodes"));
    }
    Ok(removed)
}

/// Takes a drained node out of the groups that have it as a learner. No plan moves those.
pub(super) fn drop_learners(node: u32, common: &CommonArgs) -> Result<(), Failure> {
    let (mut cluster, account) = (common.cluster()?, Account::read(common)?);
    let groups = Memberships::of(&mut cluster, node, common)?.with_member;
    let is_learner = |group: &&u64| account.role_of(**group, node) == Some(ReplicaRole::Learner);
    groups.range(..CATALOG_GROUPS.start).filter(is_learner).try_for_each(|group| {
        group::drop_learner(&mut cluster, *group, node, Deadline::after(ELECTION_WAIT))
            .map_err(|failed| Failure::with_help(failed.exit(), failed.to_string(), "repeat the command"))
    })
}

/// A node's memberships, as reported by the group leaders.
pub(super) struct Memberships {
    pub(super) with_member: BTreeSet<u64>,
    /// Groups whose leader was not found.
    unknown: BTreeSet<u64>,
    /// There is a catalog, but its leader was not found.
    lacks_catalog: bool,
    /// The errors of the nodes that did not answer.
    silent: BTreeMap<u32, String>,
    /// Nodes that are known to run. Empty unless an answer is missing.
    running: BTreeSet<u32>,
}

/// Checks that the node is not a member of any group. Waits for elections in progress.
fn check_groups(cluster: &mut ClusterClient, node: u32, common: &CommonArgs) -> Result<(), Failure> {
    let deadline = Deadline::after(ELECTION_WAIT);
    loop {
        let mut memberships = Memberships::of(cluster, node, common)?;
        // The catalog may be on its way after group 1.
        let has_only_catalog =
            memberships.with_member.first().is_some_and(|group| CATALOG_GROUPS.contains(group));
        if !has_only_catalog {
            memberships.with_member.retain(|group| !CATALOG_GROUPS.contains(group));
        }
        if (memberships.is_complete() && !has_only_catalog) || !deadline.pause() {
            return memberships.verdict(node, common);
        }
    }
}

impl Memberships {
    pub(super) fn of(
        cluster: &mut ClusterClient,
        node: u32,
        common: &CommonArgs,
    ) -> Result<Memberships, Failure> {
        let status = status(cluster, common)?;
        let (unknown, lacks_catalog) = (cluster.group_ids(&status), status.has_catalog);
        let (itself, others): (Vec<_>, Vec<_>) =
            cluster.nodes().iter().cloned().partition(|known| known.node == node);
        let mut memberships = Memberships {
            with_member: BTreeSet::new(),
            unknown,
            lacks_catalog,
            silent: BTreeMap::new(),
            running: BTreeSet::new(),
        };
        memberships.ask(cluster, node, &others);
        if !memberships.is_complete() {
            // The node may be down, so contact it only if it might lead the remaining groups.
            memberships.ask(cluster, node, &itself);
        }
        if !memberships.is_complete() && !memberships.silent.is_empty() {
            memberships.running = cluster.running(&common.addr);
        }
        Ok(memberships)
    }

    /// Whether every group's leader has answered, the catalog's included.
    pub(super) fn is_complete(&self) -> bool {
        self.unknown.is_empty() && !self.lacks_catalog
    }

    fn ask(&mut self, cluster: &mut ClusterClient, node: u32, nodes: &[KnownNode]) {
        let request = ["NODE", "GROUPS", &node.to_string()].map(str::to_owned);
        for KnownNode { node: asked, address } in nodes {
            match cluster.ask::<LedGroups>(address, &request) {
                Ok(LedGroups { led, with_member, .. }) => {
                    led.iter().for_each(|group| _ = self.unknown.remove(group));
                    self.lacks_catalog &= !led.iter().any(|group| CATALOG_GROUPS.contains(group));
                    self.with_member.extend(with_member);
                }
                Err(error) => _ = self.silent.insert(*asked, format!("{address}: {error}")),
            }
        }
    }

    pub(super) fn verdict(&self, node: u32, common: &CommonArgs) -> Result<(), Failure> {
        if !self.with_member.is_empty() {
            let what = format!("node {node} is still a member of {}", name_groups(&self.with_member));
            let roles = Account::read(common).map(|it| it.roles(&self.with_member, node)).unwrap_or_default();
            return Err(still_needed(if roles.is_empty() { what } else { format!("{what}: {roles}") }, node));
        }
        if self.is_complete() {
            return Ok(());
        }
        if let Some((other, error)) = self.silent.iter().find(|(other, _)| self.running.contains(*other)) {
            let what = format!(
                "node {other} runs, but is unreachable from this machine ({error}), so node {node} may still be a member of its groups"
            );
            return Err(Failure::with_help(Exit::Unhealthy, what, OUT_OF_REACH_HELP));
        }
        if self.unknown.is_empty() {
            let what = format!("the catalog has no leader, and may need node {node}");
            return Err(Failure::with_help(Exit::Unhealthy, what, placement::NO_LEADER_HELP));
        }
        let unknown = name_groups(&self.unknown);
        let what = format!("no reachable node leads {unknown}, so node {node} may still be a member");
        let help = match self.silent.is_empty() {
            true => {
                "try again when all groups have leaders; if they elect none, run `logdrive doctor`".to_owned()
            }
            false => format!(
                "start the nodes that are down. If they are gone for good, run `logdrive recover --lost {}`. Unreachable: {}",
                output::listed(&self.silent.keys().collect::<Vec<_>>()),
                self.silent.values().cloned().collect::<Vec<_>>().join("; ")
            ),
        };
        Err(Failure::with_help(Exit::Unhealthy, what, help))
    }
}

fn still_needed(what: String, node: u32) -> Failure {
    let help = format!(
        "move its replicas with `logdrive node drain {node} --replicas --wait`, \
         replace it with `logdrive group replace all {node} NEW --wait`, or shrink the groups with `logdrive group \
         remove all {node} --wait`"
    );
    Failure::with_help(Exit::Refused, what, help)
}

fn name_groups(groups: &BTreeSet<u64>) -> String {
    if groups.iter().all(|group| CATALOG_GROUPS.contains(group)) {
        return "the catalog's group".to_owned();
    }
    let named: Vec<String> = groups.iter().take(NAMED_MAX).map(u64::to_string).collect();
    let more = match groups.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("group {}{more}", named.join(", "))
}

impl Removed {
    pub(super) fn exit(&self) -> Exit {
        if self.errors.is_empty() { Exit::Done } else { Exit::Unhealthy }
    }

    pub(super) fn text(&self) -> String {
        let mut text =
            format!("node {} was removed; confirmed by {}\n", self.node, name_nodes(&self.forgotten_by));
        for error in &self.errors {
            text += &format!("not notified (it will learn from the other nodes): {error}\n");
        }
        text
    }
}
