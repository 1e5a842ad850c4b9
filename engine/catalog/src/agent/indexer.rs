//! The work of the catalog's leader: keeping the index in step with the groups, and publishing the overview.

use std::collections::BTreeMap;

use logdrive_formats::api::GroupOperation;
use logdrive_shard::Moment;

use super::executor::node_ids;
use super::{Action, Agent, Job, Peer, Reports, stalls};
use crate::CATALOG_GROUPS;
use crate::bulletin::{GroupReport, NodeOverview, Overview};
use crate::command::{Command, Update};
use crate::operation::{Outcome, Phase};
use crate::plan::waits_of;
use crate::record::NodeRecord;
use crate::rule::{Rule, RuleOverview};
use crate::state::Catalog;

/// The most groups in one entry, about 10 KiB.
pub(super) const RECORDS_MAX: usize = 128;
/// The overview must fit into a bulletin. Operations whose long keys exceed this wait for earlier ones.
const RUNNING_LONG_BYTES_MAX: usize = 512 << 10;
/// Each rebuilt catalog allocates from a new block of ids, because it cannot know all that were given out before.
const IDS_PER_CATALOG: u64 = 1_000_000;
const IDS_PER_CATALOG_OF_KEYS: u64 = 8_000_000;

impl Agent {
    pub(super) fn lead_catalog(&mut self, now: Moment) {
        let (Some(group), Some(catalog)) = (self.led_catalog(), &self.catalog) else {
            self.own.overview = None;
            self.gaps.set(Vec::new());
            return self.stalls.clear();
        };
        let (unowned, gaps_due) = self.gaps.unowned(now, catalog, &self.options);
        let reports = self.reports();
        let mut update = self.missing_from(catalog, &reports);
        self.guard_rules(catalog, &reports, &mut update);
        let ids = if self.options.has_keys { IDS_PER_CATALOG_OF_KEYS } else { IDS_PER_CATALOG };
        let reserved = self.options.groups + (group.0 - CATALOG_GROUPS.start) * ids;
        update.last_group = if catalog.last_group < reserved { reserved } else { 0 };
        update.queues_splits = self.has_limits && !catalog.queues_splits;
        update.checks_splits = self.heir.has_level && !catalog.checks_splits;
        update.has_keys = self.options.has_keys && !catalog.has_keys;
        update.packs_removed =
            self.heir.has_level && update.outcomes.values().any(|it| *it == Outcome::Removed);
        let stalls = self.find_stalls(now, catalog, &reports);
        self.end_stalls(now, &stalls, &mut update);
        let own = &self.own.leads[&group.0];
        let followed = reports
            .get(&1)
            .map(|(_, first)| first)
            .filter(|first| first.is_settled && catalog.may_follow(&own.record.voters, &first.record.voters));
        // After a recovery, group 1 may list removed nodes until it is moved.
        let followed =
            followed.filter(|first| first.record.voters.iter().all(|node| self.nodes.contains_key(node)));
        let misplaced = followed.filter(|first| first.record.voters != own.record.voters || !own.is_settled);
        let target = misplaced.map(|first| node_ids(&first.record.voters));
        let is_indexed = update == Update::default();
        let command = self.pause_request(catalog).unwrap_or(Command::Update(update));
        let overview = Overview {
            voters: own.record.voters.clone(),
            is_current: is_indexed && own.is_settled && target.is_none(),
            stalls: stalls::shown(now, &stalls),
            unowned,
            ..self.summarise(catalog, &reports)
        };
        self.own.overview = Some(overview);
        self.due = self.due.min(stalls::next_change(now, &stalls)).min(gaps_due);
        self.stalls = stalls;
        if !is_indexed {
            self.start(Job::Update, |task| Action::Propose(task, group, command.encode()));
        }
        if let Some(voters) = target {
            self.operate(Job::Follow, group.0, GroupOperation::Move { voters });
        }
    }

    /// Those of the catalog's nodes that `is_absent` names and that have replicas, as nodes that are down.
    pub(crate) fn absent_hosts(&self, is_absent: impl Fn(u32) -> bool) -> BTreeMap<u32, Peer> {
        let down = |node: &u32, record: &NodeRecord| (*node, Peer::new(&record.address, false));
        let Some(catalog) = &self.catalog else {
            let shown = self.directory.overview.iter().flat_map(|overview| &overview.nodes);
            let hosts = shown.filter(|(node, it)| it.replicas > 0 && is_absent(**node));
            return hosts.map(|(node, it)| down(node, &it.record)).collect();
        };
        let has_replicas = |node: u32| {
            let usage = self.ranges.as_ref().and_then(|ranges| ranges.nodes.get(&node));
            usage.is_some_and(|usage| usage.replicas > 0)
                || catalog.groups.values().any(|group| group.members().any(|member| member == node))
        };
        let hosts = catalog.nodes.iter().filter(|(node, _)| is_absent(**node) && has_replicas(**node));
        hosts.map(|(node, record)| down(node, record)).collect()
    }

    /// What the nodes report and the catalog does not have yet.
    fn missing_from(&self, catalog: &Catalog, reports: &Reports<'_>) -> Update {
        let mut update = Update::default();
        for (&node, peer) in &self.nodes {
            let known = catalog.nodes.get(&node);
            let mut record =
                NodeRecord { address: peer.address.clone(), ..known.cloned().unwrap_or_default() };
            if let Some(bulletin) = self.bulletin(node) {
                record.zone.clone_from(&bulletin.zone);
                // A node that has not heard of the new level yet says nothing about it.
                record.region = bulletin.region.clone().or(record.region);
                let is_awaited = |id| {
                    bulletin.catalog == self.own.catalog
                        && catalog.under_way().any(|operation| operation.id == id)
                };
                update
                    .outcomes
                    .extend(bulletin.outcomes.clone().into_iter().filter(|(id, _)| is_awaited(*id)));
            }
            // A rebuilt catalog has never heard the nodes that are down.
            record.region = record.region.or_else(|| self.directory.regions.get(&node).cloned());
            if known != Some(&record) {
                update.nodes.insert(node, Some(record));
            }
        }
        update.nodes.extend(
            catalog.nodes.keys().filter(|node| !self.nodes.contains_key(node)).map(|node| (*node, None)),
        );
        // A change that is under way may take long. A rebuilt catalog must not lack the group meanwhile.
        let is_fit = |group: &u64, report: &GroupReport| {
            report.is_settled || (report.underway.is_some() && !catalog.groups.contains_key(group))
        };
        // The leaders of key ranges report to the index themselves.
        let changed = reports
            .range(if self.options.has_keys { CATALOG_GROUPS.start } else { 0 }..)
            .filter(|(group, (_, report))| is_fit(group, report) && catalog.lacks(**group, &report.record));
        update.groups = changed
            .take(self.records_max)
            .map(|(group, (_, report))| (*group, report.record.clone()))
            .collect();
        let settled = reports.iter().filter(|(_, (_, report))| report.is_settled && !self.options.has_keys);
        let trimmed = settled.filter_map(|(group, (_, report))| catalog.trimmed_for(*group, &report.record));
        update.groups.extend(trimmed.filter(|(lower, _)| !reports.contains_key(lower)).take(1));
        update
    }

    fn summarise(&self, catalog: &Catalog, reports: &Reports<'_>) -> Overview {
        let mut overview =
            Overview { leader: self.options.node, replicas: catalog.replicas(), ..Overview::default() };
        for (&node, record) in &catalog.nodes {
            let bulletin = self.bulletin(node);
            let transfer_bytes_per_s = bulletin.map_or(0, |bulletin| bulletin.transfer_bytes_per_s);
            overview.nodes.insert(
                node,
                NodeOverview {
                    record: record.clone(),
                    is_up: !self.is_down(node),
                    replicas: 0,
                    copies: 0,
                    is_full: bulletin.and_then(|it| it.room_bytes).is_some_and(|it| self.options.is_full(it)),
                    leaders: 0,
                    transfer_bytes_per_s,
                },
            );
        }
        for (id, group) in catalog.data_groups() {
            let (leader, mut up) = (reports.get(&id).map(|(leader, _)| leader), 0);
            for voter in &group.voters {
                let Some(node) = overview.nodes.get_mut(voter) else { continue };
                node.replicas += 1;
                node.leaders += u64::from(leader == Some(voter));
                up += usize::from(node.is_up);
            }
            for copy in group.members().skip(group.voters.len()) {
                overview
                    .nodes
                    .entry(copy)
                    .and_modify(|it| (it.replicas, it.copies) = (it.replicas + 1, it.copies + 1));
            }
            if up < catalog.rule_of(group).map_or(overview.replicas, |rule| rule.replicas).into() {
                overview.under_replicated.push(id);
            }
            if id > self.options.groups {
                overview.dynamic_groups.insert(id, group.slots.clone());
            }
        }
        for (node, usage) in self.ranges.iter().filter(|_| self.options.has_keys).flat_map(|it| &it.nodes) {
            if let Some(node) = overview.nodes.get_mut(node) {
                (node.replicas, node.copies, node.leaders) = (usage.replicas, usage.copies, usage.leaders);
            }
        }
        (overview.ranges, overview.recalls) = (self.ranges.clone(), catalog.recalls);
        let mut long_bytes = 0;
        for operation in catalog.under_way().filter(|operation| operation.phase != Phase::Queued) {
            let bytes = operation.change.long_bytes() + operation.before.long_bytes();
            if long_bytes + bytes <= RUNNING_LONG_BYTES_MAX {
                long_bytes += bytes;
                overview.running.push(operation.clone());
            }
        }
        overview.queued = (catalog.under_way().count() - overview.running.len()) as u64;
        let plans =
            self.options.patience().is_some() || self.options.has_keys || catalog.rules_in_use().is_some();
        let unplanned = || (self.has_limits && !plans).then(|| waits_of(catalog, self.node_conditions()));
        overview.waits = self.waits.clone().or_else(unplanned);
        overview.lost.clone_from(&catalog.lost);
        overview.is_paused = catalog.is_paused;
        let found = |rule: &Rule| self.findings.iter().find(|found| found.rule == *rule).cloned();
        let shown = |rule| found(rule).unwrap_or_else(|| RuleOverview::new(rule, catalog.has_keys));
        overview.rules = catalog.rules().iter().map(shown).collect();
        overview
    }
}
