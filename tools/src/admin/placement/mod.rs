//! The commands that work through the catalog: `rebalance`, `rule`, and those of `group`, `node` and `cluster` that place groups.

mod coverage;
mod doubt;
pub(crate) mod groups;
pub(crate) mod losses;
pub(crate) mod nodes;
pub(crate) mod rebalance;
pub(crate) mod replicas;
pub(crate) mod rules;

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_catalog::{
    Catalog, Change, Goal, Operation, Overview, Phase, PlanError, Refusal, Reply, Request,
};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::base::output::to_json;
use logdrive_server::base::product::Keyspace;
use logdrive_server::base::units;
use logdrive_server::diagnosis::placement::stall;
use serde_json::{Value, json};

use self::coverage::Unindexed;
use crate::admin::args::CommonArgs;
use crate::admin::cluster::{AdminError, ClusterClient, Deadline, words};

/// How often a command checks on its operations.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest wait for the index to catch up with the groups. It never does for a group without a leader.
const INDEX_WAIT: Duration = Duration::from_secs(10);
/// The most changes in one request, about 12 KiB.
const CHANGES_MAX: usize = 256;
/// The most plans that one command makes while automatic placement keeps changing their groups.
const PLANS_MAX: u32 = 16;
const ELECTION_WAIT: Duration = Duration::from_secs(8);

pub(crate) const NO_LEADER_HELP: &str = "start the nodes that `logdrive status` shows as down, or repair the network if they are only cut off. If they are lost, run `logdrive cluster rebuild-catalog`, or `logdrive recover` if other groups have no majority either";

/// Arguments of the commands that start operations.
#[derive(Debug, clap::Args)]
pub(crate) struct OperationArgs {
    /// How long to wait for the end; 0 returns at once. Operations go on without this command.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_value_t = 3600, default_missing_value = "3600", value_parser = units::seconds::<u32>)]
    wait: u32,
    #[command(flatten)]
    common: CommonArgs,
}

/// A connection to the catalog, with its state as last read.
pub(crate) struct CatalogClient {
    cluster: ClusterClient,
    /// How long the catalog may be without a leader.
    patience: Duration,
    keyspace: Keyspace,
    /// The number of configured groups, unless they are key ranges.
    configured: u64,
    level: u16,
    pub(crate) catalog: Catalog,
    overview: Overview,
}

impl CatalogClient {
    /// Reads the catalog, once it has caught up with the nodes and groups.
    pub(crate) fn open(common: &CommonArgs) -> Result<CatalogClient, Failure> {
        let patience = Duration::from_millis(common.timeout_ms) * 2;
        let mut client = CatalogClient::new(common.cluster()?, patience)?;
        client.refresh()?;
        client.settle()?;
        Ok(client)
    }

    /// It has not read the catalog yet.
    fn new(mut cluster: ClusterClient, patience: Duration) -> Result<CatalogClient, Failure> {
        let status = cluster.first_status()?;
        let (keyspace, configured) =
            (status.product.keyspace, status.groups.saturating_sub(status.dynamic_groups.len() as u64));
        Ok(CatalogClient {
            cluster,
            patience,
            keyspace,
            configured,
            level: status.level,
            catalog: Catalog::default(),
            overview: Overview::default(),
        })
    }

    fn refresh(&mut self) -> Result<(), Failure> {
        self.try_refresh().map_err(|failed| admin_failure(&failed))
    }

    fn try_refresh(&mut self) -> Result<(), AdminError> {
        (self.catalog, self.overview) = self.ask(&["CATALOG", "SHOW"])?;
        Ok(())
    }

    fn settle(&mut self) -> Result<(), Failure> {
        let deadline = Deadline::after(INDEX_WAIT);
        while !self.is_current() && deadline.pause() {
            self.refresh()?;
        }
        Ok(())
    }

    fn is_current(&self) -> bool {
        let has_nodes = self.cluster.nodes().iter().all(|known| self.catalog.nodes.contains_key(&known.node));
        has_nodes && self.unindexed().is_none() && self.overview.is_current
    }

    fn unindexed(&self) -> Unindexed {
        Unindexed::of(&self.catalog, self.keyspace, self.configured)
    }

    /// Every request to the catalog can be repeated safely.
    fn ask<T: serde::de::DeserializeOwned>(&mut self, request: &[&str]) -> Result<T, AdminError> {
        let deadline = Deadline::after(self.patience);
        loop {
            let failed = match self.cluster.ask_leader(&words(request, &[]), deadline) {
                Ok(answer) => return Ok(answer),
                Err(failed) => failed,
            };
            if !["INDETERMINATE", "TIMEOUT"].contains(&failed.refusal().code.as_str()) || !deadline.pause() {
                return Err(failed);
            }
        }
    }

    /// An empty request, which holds only while no other operator changes the catalog.
    fn request(&self) -> Result<Request, Failure> {
        let mut token = [0; 8];
        rustix::rand::getrandom(&mut token, rustix::rand::GetRandomFlags::empty())
            .map_err(|error| Failure::io("random bytes for a request", &error.into()))?;
        Ok(self.catalog.request(u64::from_le_bytes(token)))
    }

    fn submit(&mut self, request: &Request) -> Result<Vec<Operation>, Failure> {
        match self.offer(request)? {
            (started, None) => Ok(started),
            (started, Some(refusal)) => Err(refused_after(started.len(), &refusal)),
        }
    }

    /// Returns the operations that have started, and why the rest has not.
    ///
    /// Many changes go in several requests, each of which names the revision after the one before.
    fn offer(&mut self, request: &Request) -> Result<(Vec<Operation>, Option<Refusal>), Failure> {
        let (mut part, mut started) = (request.clone(), Vec::new());
        let mut changes = std::mem::take(&mut part.changes).into_iter();
        loop {
            part.changes.extend(changes.by_ref().take(CHANGES_MAX));
            let reply = self.ask::<Reply>(&["CATALOG", "SUBMIT", &json!(part).to_string()]);
            match reply.map_err(|failed| interrupted(&failed, "the request may have been accepted"))? {
                Ok(operations) => started.extend(operations),
                Err(refusal) => return Ok((started, Some(refusal))),
            }
            if changes.len() == 0 {
                return Ok((started, None));
            }
            self.catalog.revision += 1;
            part = self.request()?;
        }
    }

    /// Starts operations, and waits for them.
    fn perform(&mut self, changes: Vec<Change>, wait_s: u32) -> Result<Vec<Operation>, Failure> {
        let mut request = self.request()?;
        request.changes = changes;
        let started = self.submit(&request)?;
        self.follow(started, wait_s, |_| {})
    }

    /// The same for changes that automatic placement may be in the way of. Those wait for it, and are planned again.
    ///
    /// `plan` gets the operations that are done, and returns the changes that remain.
    fn perform_planned(
        &mut self,
        wait_s: u32,
        mut plan: impl FnMut(&CatalogClient, &[Operation]) -> Result<Vec<Change>, Failure>,
    ) -> Result<Vec<Operation>, Failure> {
        let deadline = Deadline::after(Duration::from_secs(wait_s.into()));
        let (mut operations, mut plans) = (Vec::<Operation>::new(), 0);
        loop {
            plans += 1;
            let is_last = plans == PLANS_MAX || deadline.is_over();
            let mut request = self.request()?;
            request.changes = plan(self, &operations)?;
            let obstacles = if is_last { Vec::new() } else { put_off(&self.catalog, &mut request.changes) };
            let (started, refusal) = self.offer(&request)?;
            if let Some(refusal) = &refusal
                && (is_last || !is_overtaken(refusal) || meets_operator(&self.catalog, refusal))
            {
                return Err(refused_after(operations.len() + started.len(), refusal));
            }
            operations.extend(self.follow(started, seconds_left(deadline), |_| {})?);
            if refusal.is_none() && obstacles.is_empty() {
                return Ok(operations);
            }
            if operations.iter().any(|it| it.phase != Phase::Done) {
                output::note(
                    "automatic placement held up the groups that are not listed: repeat the command for them",
                );
                return Ok(operations);
            }
            output::note(
                "automatic placement is changing some of the groups: planning again once it has ended",
            );
            self.follow(obstacles, seconds_left(deadline), |_| {})?;
            self.refresh()?;
            self.settle()?;
        }
    }

    /// Waits for operations, and calls `on_end` as each ends. Returns their latest state.
    fn follow(
        &mut self,
        mut operations: Vec<Operation>,
        wait_s: u32,
        on_end: impl Fn(&Operation),
    ) -> Result<Vec<Operation>, Failure> {
        let deadline = Deadline::after(Duration::from_secs(wait_s.into()));
        let mut noted = BTreeMap::new();
        while !operations.iter().all(Operation::has_ended) {
            if deadline.is_over() {
                return Ok(operations);
            }
            self.pause_and_refresh()?;
            for operation in operations.iter_mut().filter(|operation| !operation.has_ended()) {
                operation.phase = self.catalog.phase_of(operation);
                if operation.has_ended() {
                    on_end(operation);
                } else if let Some(group) = operation.change.group().or(operation.new_group)
                    && let Some(reason) = self.overview.stalls.get(&group)
                    && noted.insert(group, reason.clone()).as_ref() != Some(reason)
                {
                    output::note(stall(group, reason));
                }
            }
        }
        // The operations have ended, even if the catalog is lost now.
        let _ = self.settle();
        Ok(operations)
    }

    fn pause_and_refresh(&mut self) -> Result<(), Failure> {
        // Each read copies the whole catalog on a core that serves data.
        std::thread::sleep(POLL_INTERVAL * (1 + self.catalog.groups.len() as u32 / 512));
        self.try_refresh().map_err(|failed| interrupted(&failed, "the operations go on without this command"))
    }

    fn goal(&self) -> Goal {
        let mut goal = Goal::default();
        // Key ranges begin as one group, which leads as it would without this.
        if self.level >= logdrive::levels::LEADER_SPREAD && self.keyspace != Keyspace::Ranges {
            goal.configured_groups = self.configured;
        }
        goal.down.extend(
            self.catalog
                .nodes
                .keys()
                .filter(|node| self.overview.nodes.get(node).is_none_or(|node| !node.is_up)),
        );
        goal.full.extend(self.overview.nodes.iter().filter(|(_, node)| node.is_full).map(|(id, _)| id));
        goal
    }
}

/// `logdrive cluster rebuild-catalog`.
pub(crate) fn rebuild(force: bool, common: &CommonArgs) -> Result<Exit, Failure> {
    let mut cluster = common.cluster()?;
    if has_leader(&mut cluster) {
        return Err(Failure::with_help(
            Exit::Refused,
            "the catalog has a leader",
            "it keeps itself in step with the groups",
        ));
    }
    let request = words(if force { &["CATALOG", "REBUILD", "FORCE"] } else { &["CATALOG", "REBUILD"] }, &[]);
    let asked = cluster.ask_leader::<Value>(&request, Deadline::after(Duration::ZERO));
    asked.map_err(|failed| admin_failure(&failed))?;
    let client = CatalogClient::open(common)?;
    let (groups, missing) = (client.catalog.data_groups().count(), client.unindexed());
    let text = format!("the new catalog has {groups} groups; {missing} belong to groups without a leader\n");
    let mut report = json!(missing);
    (report["groups"], report["rules"]) = (json!(groups), json!(client.catalog.rules()));
    report["rules_in_doubt"] = json!(client.overview.doubt.is_some());
    let text = text + &doubt::aftermath(&client.catalog, &client.overview, common);
    output::print(&if common.json { to_json(&report)? } else { text })?;
    Ok(if missing.is_none() { Exit::Done } else { Exit::Unhealthy })
}

/// Whether any node leads the catalog. Waits out an election.
pub(crate) fn has_leader(cluster: &mut ClusterClient) -> bool {
    cluster
        .ask_leader::<serde::de::IgnoredAny>(
            &words(&["CATALOG", "SHOW"], &[]),
            Deadline::after(ELECTION_WAIT),
        )
        .is_ok()
}

/// Gives the catalog time to follow group 1 to these voters, so that the operator may switch the old ones off.
pub(crate) fn let_catalog_follow(cluster: &mut ClusterClient, voters: &[u32]) {
    let deadline = Deadline::after(INDEX_WAIT);
    if !cluster
        .search_stack(deadline)
        .last()
        .is_some_and(|address| cluster.status(address).is_ok_and(|status| status.has_catalog))
    {
        return;
    }
    let is_behind = |(catalog, overview): (Catalog, Overview)| {
        catalog.follows_first() && !(overview.is_current && overview.voters == voters)
    };
    while cluster.ask_leader(&words(&["CATALOG", "SHOW"], &[]), deadline).is_ok_and(is_behind)
        && deadline.pause()
    {}
}

fn exit_of(operations: &[Operation], wait_s: u32) -> Exit {
    if operations.iter().any(|operation| matches!(operation.phase, Phase::Failed(_))) {
        Exit::Failed
    } else if wait_s == 0 || operations.iter().all(Operation::has_ended) {
        Exit::Done
    } else {
        Exit::TimedOut
    }
}

fn print_operations(operations: &[Operation], common: &CommonArgs) -> Result<(), Failure> {
    let text = operations.iter().map(|operation| format!("{operation}\n")).collect();
    output::print(&if common.json { to_json(&json!({ "operations": operations }))? } else { text })
}

fn admin_failure(failed: &AdminError) -> Failure {
    match failed.refusal().code.as_str() {
        "NOCATALOG" | "HASCATALOG" | "MINORITY" => Failure::with_help(Exit::Refused, failed.to_string(), ""),
        "NOTLEADER" | "UNREACHABLE" => {
            Failure::with_help(Exit::Unhealthy, "the catalog has no reachable leader", NO_LEADER_HELP)
        }
        _ => Failure::with_help(
            failed.exit(),
            format!("the catalog: {failed}"),
            "`logdrive status` shows the operations under way",
        ),
    }
}

/// A failure after a request was sent. To repeat the command could do its work twice.
fn interrupted(failed: &AdminError, state: &str) -> Failure {
    if !["NOTLEADER", "UNREACHABLE", "INDETERMINATE", "TIMEOUT", "BUSY"]
        .contains(&failed.refusal().code.as_str())
    {
        return admin_failure(failed);
    }
    Failure::with_help(
        Exit::TimedOut,
        format!("the catalog stopped answering ({failed}); {state}"),
        "once it has a leader, check `logdrive status` and `logdrive group list` before you repeat the command",
    )
}

/// Whether a group of a plan has become busy or is gone. The policy does that without changing the revision.
fn is_overtaken(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::InProgress { .. } | Refusal::NoSuchGroup { .. })
}

/// Whether the group is busy with what an operator has asked for.
fn meets_operator(catalog: &Catalog, refusal: &Refusal) -> bool {
    let Refusal::InProgress { operation, .. } = refusal else { return false };
    catalog.under_way().any(|it| it.id == *operation && it.reason.is_none())
}

/// What automatic placement is doing to these groups.
fn policy_operations(catalog: &Catalog, groups: &[u64]) -> Vec<Operation> {
    let touches =
        |it: &Operation| groups_of(&it.change).chain(it.new_group).any(|group| groups.contains(&group));
    catalog.under_way().filter(|it| it.reason.is_some() && touches(it)).cloned().collect()
}

/// Drops the changes to groups that automatic placement is busy with. Returns the operations to wait for.
fn put_off(catalog: &Catalog, changes: &mut Vec<Change>) -> Vec<Operation> {
    let obstacles = policy_operations(catalog, &Vec::from_iter(changes.iter().flat_map(groups_of)));
    let busy = Vec::from_iter(obstacles.iter().flat_map(|it| groups_of(&it.change).chain(it.new_group)));
    changes.retain(|change| groups_of(change).all(|group| !busy.contains(&group)));
    obstacles
}

/// The existing groups that a change needs.
fn groups_of(change: &Change) -> impl Iterator<Item = u64> + use<> {
    let upper = if let Change::Merge { upper, .. } = *change { Some(upper) } else { None };
    change.group().into_iter().chain(upper)
}

fn seconds_left(deadline: Deadline) -> u32 {
    u32::try_from(deadline.left().as_millis().div_ceil(1000)).unwrap_or(u32::MAX)
}

fn refused_after(started: usize, refusal: &Refusal) -> Failure {
    if started == 0 {
        return refused(refusal);
    }
    let help = format!("the first {started} operations go on: repeat the command for the rest");
    Failure::with_help(Exit::Mismatch, refusal.to_string(), help)
}

fn refused(refusal: &Refusal) -> Failure {
    let (exit, help) = match refusal {
        Refusal::Outdated { .. } | Refusal::InProgress { .. } => {
            (Exit::Mismatch, "`logdrive status` shows the operations under way")
        }
        _ => (Exit::Refused, "`logdrive group list` and `logdrive node list` show the catalog"),
    };
    Failure::with_help(exit, refusal.to_string(), format!("nothing was changed; {help}"))
}

fn no_plan(error: &PlanError) -> Failure {
    let help = match error {
        PlanError::TooFewZones { .. } => {
            "add a node in another zone, or accept the risk with `logdrive rebalance --allow-zone-majority`"
        }
        _ => "start or add nodes, or ask for fewer with `logdrive rebalance --replicas N`",
    };
    Failure::with_help(Exit::Refused, error.to_string(), help)
}

#[cfg(test)]
mod tests {
    use logdrive_catalog::{Command, GroupRecord, NodeRecord};

    use super::*;

    #[test]
    fn changes_wait_for_automatic_placement_but_not_for_an_operator() {
        let (mut catalog, mut record) = (Catalog::default(), GroupRecord::default());
        record.voters = vec![1, 2, 3];
        catalog.nodes.extend((1..=4).map(|node| (node, NodeRecord::default())));
        catalog.groups.extend((1..=3).map(|group| (group, record.clone())));
        let move_of = |group| Change::Move { group, voters: vec![1, 2, 4] };
        let mut request = catalog.request(1);
        request.changes = vec![move_of(2), move_of(3)];
        catalog.execute(Command::Request(request)).unwrap();
        catalog.operations[0].reason = Some("node 3 is full".to_owned());

        let mut changes = vec![move_of(1), move_of(2), move_of(3), Change::Merge { group: 1, upper: 2 }];
        assert_eq!(put_off(&catalog, &mut changes), catalog.operations[..1]);
        assert_eq!(changes, [move_of(1), move_of(3)]);
        for (group, is_operators) in [(2, false), (3, true)] {
            let mut request = catalog.request(2);
            request.changes.push(move_of(group));
            let refusal = catalog.execute(Command::Request(request)).unwrap_err();
            assert_eq!(meets_operator(&catalog, &refusal), is_operators);
        }
    }
}
