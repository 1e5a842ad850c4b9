//! The account of a node's replicas for the commands that replace, drain or remove it, and the changes that only the catalog can make.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_catalog::{
    CATALOG_GROUPS, Change, Hold, LEVEL_WITH_PROMPT_REPAIRS, Lack, Phase, ReplicaRole, Replicas, Request,
};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{count, listed, note, printable};
use logdrive_server::diagnosis::placement::stall;
use logdrive_server::diagnosis::waits::remedies;

use super::{CHANGES_MAX, CatalogClient};
use crate::admin::args::CommonArgs;
use crate::admin::cluster::Deadline;

/// Voters can change without the catalog, so it is not awaited for long.
const CATALOG_WAIT: Duration = Duration::from_secs(2);

/// What the catalog knows about the groups' replicas.
pub(crate) struct Account {
    /// Its state is empty if the catalog does not answer.
    client: CatalogClient,
    has_catalog: bool,
}

impl Account {
    pub(crate) fn read(common: &CommonArgs) -> Result<Account, Failure> {
        let mut client = CatalogClient::new(common.cluster()?, CATALOG_WAIT)?;
        let has_catalog = client.cluster.first_status()?.has_catalog;
        if has_catalog && client.try_refresh().is_ok() {
            client.patience = Duration::from_millis(common.timeout_ms) * 2;
        }
        Ok(Account { client, has_catalog })
    }

    /// The replicas of a group whose leader lists `member`. `None` if the catalog lacks the group.
    fn replicas(&self, group: u64, member: u32) -> Option<Replicas> {
        let mut replicas = self.client.catalog.groups.get(&group)?.replicas();
        replicas.learners.extend(replicas.role_of(member).is_none().then_some(member));
        Some(replicas)
    }

    pub(crate) fn role_of(&self, group: u64, member: u32) -> Option<ReplicaRole> {
        self.replicas(group, member)?.role_of(member)
    }

    /// Whether a member that does not vote could be a copy.
    pub(crate) fn may_be_copy(&self, group: u64, member: u32) -> bool {
        let has_copies = self.has_catalog && self.client.level >= logdrive::levels::REGIONS;
        has_copies && self.role_of(group, member).is_none_or(|role| role == ReplicaRole::Copy)
    }

    /// Whether a rule or a doubt places a group, or it has copies. A change that bypasses the catalog could then break its form.
    pub(crate) fn is_placed(&self, group: u64) -> bool {
        let catalog = &self.client.catalog;
        catalog.groups.get(&group).is_some_and(|record| match CATALOG_GROUPS.contains(&group) {
            true => !catalog.follows_first(),
            false => catalog.is_bound(record) || !record.copies.is_empty(),
        })
    }

    /// The catalog's own group, if rules have spread it.
    pub(crate) fn ruled_catalog(&self) -> Option<u64> {
        let catalog = &self.client.catalog;
        catalog
            .groups
            .range(CATALOG_GROUPS)
            .next_back()
            .filter(|_| !catalog.rules().is_empty())
            .map(|(id, _)| *id)
    }

    /// For example, "a voter of 3 groups, a copy of 1 group".
    pub(crate) fn roles(&self, groups: &BTreeSet<u64>, member: u32) -> String {
        let mut counts = BTreeMap::<_, u64>::new();
        groups
            .iter()
            .filter_map(|it| self.role_of(*it, member))
            .for_each(|it| *counts.entry(it).or_default() += 1);
        let said = counts.iter().map(|(role, groups)| format!("a {role:?} of {}", count(*groups, "group")));
        Vec::from_iter(said).join(", ").to_lowercase()
    }

    /// Refuses to drain a healthy node for one that shares its groups: one of the ids may be mistyped.
    pub(crate) fn check_successor(&self, old: u32, new: u32) -> Result<(), Failure> {
        let CatalogClient { catalog, overview, .. } = &self.client;
        let is_healthy = overview.nodes.get(&old).is_some_and(|it| it.is_up && !it.record.draining);
        let mut groups = catalog.groups.range(..CATALOG_GROUPS.start);
        match groups.find(|(_, it)| [old, new].iter().all(|node| it.replicas().role_of(*node).is_some())) {
            Some((group, _)) if is_healthy && catalog.binds_groups() => {
                let why = format!("nodes {old} and {new} both have a replica of group {group}");
                Err(instead_drain(Exit::Refused, &why, old))
            }
            _ => Ok(()),
        }
    }

    /// Has the catalog give `new` the role of `old` in these groups. If `old` `is_leaving` a cluster with rules, it is also drained, so the
    /// planner finds another node wherever `new` cannot serve.
    pub(crate) fn replace(
        &mut self,
        groups: &[u64],
        (old, new): (u32, u32),
        is_leaving: bool,
        deadline: Deadline,
    ) -> Result<(), Failure> {
        let (drains, mut tried) = (is_leaving && self.client.catalog.binds_groups(), BTreeSet::<u64>::new());
        if self.client.still_on(&[old], groups).is_empty() {
            return Ok(());
        }
        self.check_region(old, new)?;
        loop {
            let mut left = self.client.still_on(&[old], groups);
            left.retain(|group| !tried.contains(group));
            if left.is_empty() {
                return self.client.await_departure(&[old], groups, deadline);
            }
            let mut request = self.client.request()?;
            request
                .draining
                .extend((drains && self.client.catalog.nodes.contains_key(&old)).then_some((old, true)));
            let busy =
                BTreeSet::from_iter(self.client.catalog.under_way().filter_map(|it| it.change.group()));
            let batch =
                Vec::from_iter(left.iter().filter(|it| drains || !busy.contains(it)).take(CHANGES_MAX));
            for group in batch.iter().filter(|group| !busy.contains(group)) {
                if let Err(why) = self.add_move(&mut request, **group, old, new)
                    && !drains
                {
                    return Err(instead_drain(Exit::Refused, &why, old));
                }
            }
            match (!batch.is_empty()).then(|| self.client.offer(&request)).transpose()? {
                Some((started, None)) => {
                    tried.extend(batch);
                    let wait_s = u32::try_from(deadline.left().as_secs()).unwrap_or(u32::MAX);
                    let ended = self.client.follow(started, wait_s, |_| {})?;
                    if let Some(failed) =
                        ended.iter().find(|it| !drains && matches!(it.phase, Phase::Failed(_)))
                    {
                        return Err(instead_drain(Exit::Failed, &failed.to_string(), old));
                    }
                }
                Some((_, Some(logdrive_catalog::Refusal::Outdated { .. }))) => {}
                Some((_, Some(refusal))) if !super::is_overtaken(&refusal) => {
                    return Err(super::refused(&refusal));
                }
                // Another operation has come first.
                _ => {}
            }
            self.client.pause_and_refresh()?;
            if deadline.is_over() {
                return self.client.await_departure(&[old], groups, deadline);
            }
        }
    }

    fn add_move(&self, request: &mut Request, group: u64, old: u32, new: u32) -> Result<(), String> {
        let after = self.replicas(group, old).and_then(|replicas| replicas.replaced(old, new));
        let after = after.ok_or_else(|| format!("node {new} has a replica of group {group} already"))?;
        if after.role_of(new) == Some(ReplicaRole::Copy) {
            if self.client.level < LEVEL_WITH_PROMPT_REPAIRS {
                return Err(format!(
                    "node {old} has a copy of group {group}, and naming its successor needs feature level {LEVEL_WITH_PROMPT_REPAIRS}"
                ));
            }
            request.copies.insert(group, after.copies.into_iter().collect());
        }
        request.changes.push(Change::Move { group, voters: after.voters });
        Ok(())
    }

    /// With rules, no replacement takes data to another region. A node that has just started may not have reported its own.
    fn check_region(&mut self, old: u32, new: u32) -> Result<(), Failure> {
        let patience = Deadline::after(self.client.patience.min(super::INDEX_WAIT));
        loop {
            let CatalogClient { catalog, overview, .. } = &self.client;
            let [from, to] =
                [old, new].map(|node| catalog.nodes.get(&node).and_then(|it| it.region.as_ref()));
            let is_up = overview.nodes.get(&new).is_some_and(|node| node.is_up);
            match from.filter(|_| from != to && catalog.binds_groups()) {
                None if is_up || patience.is_over() => return Ok(()),
                Some(region) if to.is_some() || patience.is_over() => {
                    let why = format!(
                        "node {old} is in region {region}, which node {new} has not reported as its own"
                    );
                    return Err(instead_drain(Exit::Refused, &why, old));
                }
                _ => self.client.pause_and_refresh()?,
            }
        }
    }
}

fn instead_drain(exit: Exit, why: &str, old: u32) -> Failure {
    let help = format!(
        "remove the cause and repeat the command, or let the catalog choose the nodes with `logdrive node drain {old} --replicas --wait`"
    );
    Failure::with_help(exit, printable(why), help)
}

impl CatalogClient {
    /// Those of `groups` that have a voter or a copy on any of `nodes`.
    pub(super) fn still_on(&self, nodes: &[u32], groups: &[u64]) -> Vec<u64> {
        let is_there = |replicas: Replicas| nodes.iter().any(|node| replicas.role_of(*node).is_some());
        let has = |group: &u64| self.catalog.groups.get(group).is_some_and(|it| is_there(it.replicas()));
        groups.iter().copied().filter(has).collect()
    }

    /// Waits while the catalog takes groups off nodes. It fails, and says what holds them, once nothing is at work.
    pub(super) fn await_departure(
        &mut self,
        nodes: &[u32],
        groups: &[u64],
        deadline: Deadline,
    ) -> Result<(), Failure> {
        let patience = self.patience.min(super::INDEX_WAIT);
        let (mut idle, mut noted) = (Deadline::after(patience), BTreeSet::new());
        loop {
            let left = self.still_on(nodes, groups).len() as u64;
            let all = self.overview.waits.iter().flatten();
            let waits = all.filter(|wait| wait.lack <= Lack::Drain);
            if left == 0 {
                return Ok(());
            } else if self.catalog.under_way().next().is_some()
                || waits.clone().any(|it| it.hold.ends_by_itself())
            {
                idle = Deadline::after(patience);
            }
            if idle.is_over() || deadline.is_over() {
                let exit = if deadline.is_over() { Exit::TimedOut } else { Exit::Unhealthy };
                let what = format!("node {} still has replicas of {}", listed(nodes), count(left, "group"));
                let what = waits.clone().fold(what, |what, wait| format!("{what}; {wait}"));
                let help = remedies(&self.overview, waits, &|words| format!("`logdrive {words}`"));
                let help =
                    format!("{help} The catalog goes on without this command: repeat it to wait again.");
                return Err(Failure::with_help(exit, what, help.trim_start().to_owned()));
            }
            let stalls = self.overview.stalls.iter().map(|(group, reason)| stall(*group, reason));
            let failures = waits.filter(|wait| wait.hold == Hold::Failure).map(ToString::to_string);
            stalls.chain(failures).filter(|line| noted.insert(line.clone())).for_each(note);
            self.pause_and_refresh()?;
        }
    }
}
