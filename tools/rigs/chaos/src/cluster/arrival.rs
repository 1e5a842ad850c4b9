//! Placement arrives: once all nodes are up, every group gets its voters, meets its rule, and the nodes become
//! even. Until then `doctor` says so, and only the commands that it advises are given.
//!
//! What is missing is worked out from the groups' leaders, and not taken from the catalog's own account.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use logdrive_db::lower::catalog::{RangesOverview, Rule, RuleOverview};
use serde_json::{Value, from_value};

use super::admin::Group;
use super::config::range_bytes_max;
use super::nodes::Cluster;
use crate::report::{after, count, now, sleep_ms, violation};

/// The findings by which `doctor` says that placement has not arrived.
const NOT_YET: [&str; 8] = [
    "under_replicated",
    "catalog_small",
    "rule_unmet",
    "rules_unconfirmed",
    "operation_stalled",
    "placement_blocked",
    "placement_pending",
    "no_catalog",
];

impl Cluster {
    /// No other operator may be at work.
    pub(crate) fn wait_for_arrival(&mut self) -> Result<()> {
        let (time, silence_max) = (self.options.long_patience(), self.options.long_patience() / 4);
        let mut named_by = after(silence_max);
        self.wait_for(time, |cluster| {
            let Some(lack) = cluster.find_lack()? else { return Ok(()) };
            if cluster.follow_doctor()? {
                named_by = after(silence_max);
            } else if now() > named_by {
                violation("placement", format_args!("`doctor` does not say that {lack}"));
            }
            sleep_ms(500);
            bail!(lack)
        })?;
        self.wait_for(time, Cluster::balance)?;
        count("placement", "arrivals");
        Ok(())
    }

    /// The rules in force, and whether an operator has to confirm them.
    pub(crate) fn rules(&mut self) -> Result<(Vec<Rule>, bool)> {
        if !self.options.has_rules() {
            return Ok((Vec::new(), false));
        }
        let answer = self.admin.run("rule list")?;
        let listed: Vec<RuleOverview> =
            from_value(answer.json["rules"].clone()).with_context(|| answer.to_string())?;
        Ok((listed.into_iter().map(|it| it.rule).collect(), !answer.json["doubt"].is_null()))
    }

    fn find_lack(&mut self) -> Result<Option<String>> {
        let (rules, is_in_doubt) = self.rules()?;
        if is_in_doubt {
            return Ok(Some("the rules are in doubt".to_owned()));
        }
        let catalog: Vec<u32> = from_value(self.admin.run("node list")?.success()?["voters"].take())?;
        if !self.are_enough(&catalog) {
            return Ok(Some(format!("the catalog is on {catalog:?}")));
        }
        let groups = self.admin.groups()?;
        ensure!(groups.iter().all(|group| group.leader != 0), "a group has no leader: {groups:?}");
        let is_placed = |group: &Group| {
            self.are_enough(&group.voters) && rules.iter().all(|rule| self.keeps(group, rule))
        };
        let misplaced = groups.iter().find(|group| !is_placed(group));
        Ok(misplaced.map(|group| format!("{group:?} lacks voters, or breaks one of {rules:?}")))
    }

    fn are_enough(&self, voters: &[u32]) -> bool {
        voters.len() >= self.options.replicas as usize && self.indexes(voters).len() == voters.len()
    }

    /// The operator's rules all reach to the last key.
    fn keeps(&self, group: &Group, rule: &Rule) -> bool {
        let are_in = |nodes: &[u32], regions: &[String]| {
            let found = self.indexes(nodes).into_iter().map(|at| format!("r{}", self.hosts[at].region));
            nodes.len() == regions.len() && BTreeSet::from_iter(found) == regions.iter().cloned().collect()
        };
        match group.keys.start < rule.keys.start {
            true => group.keys.end.as_ref().is_some_and(|end| *end <= rule.keys.start),
            false => are_in(&group.voters, &rule.voters) && are_in(&group.copies, &rule.copies),
        }
    }

    /// Returns whether `doctor` has a finding about placement.
    fn follow_doctor(&mut self) -> Result<bool> {
        let answer = self.admin.run("doctor --digest-seconds 0")?;
        let findings = answer.json["findings"].as_array().with_context(|| answer.to_string())?;
        let named =
            Vec::from_iter(findings.iter().filter(|it| NOT_YET.iter().any(|code| it["code"] == *code)));
        for line in BTreeSet::from_iter(named.iter().filter_map(|finding| advice(finding))) {
            let is_done = self.admin.run(line)?.code == Some(0);
            count("placement", if is_done { "advised commands" } else { "advised commands that failed" });
        }
        Ok(!named.is_empty())
    }

    /// Without a policy, the nodes are evened out on request.
    fn balance(&mut self) -> Result<()> {
        if self.options.automatic {
            return self.check_bytes();
        }
        self.admin.run(&format!("rebalance {}", self.admin.wait()))?.success()?;
        let groups = self.admin.groups()?;
        let held = |node| groups.iter().filter(|group| group.voters.contains(&node)).count();
        let counts = Vec::from_iter(self.hosts.iter().map(|host| held(host.node.id)));
        let is_even = counts.iter().all(|one| counts.iter().all(|other| one.abs_diff(*other) <= 1));
        let rules = self.rules()?.0;
        ensure!(is_even || !rules.is_empty(), "the nodes have {counts:?} voters");
        // Under a rule, a replica may go to any node of its region.
        let is_on = |group: &Group, node| group.voters.contains(&node) || group.copies.contains(&node);
        let replicas = |node| groups.iter().filter(|group| is_on(group, node)).count();
        for (from, to) in self.neighbours().filter(|(from, to)| replicas(*from) > replicas(*to) + 1) {
            let mut ruled =
                groups.iter().filter(|group| rules.iter().any(|rule| rule.keys.start <= group.keys.start));
            let movable = ruled.find(|group| is_on(group, from) && !is_on(group, to));
            ensure!(movable.is_none(), "node {from} should give {movable:?} to node {to}");
        }
        let waits = self.admin.run("node list")?.success()?["waits"].take();
        ensure!(waits.as_array().is_some_and(Vec::is_empty), "the catalog still waits: {waits}");
        Ok(())
    }

    /// A policy evens out the bytes, as far as whole ranges and its tolerance allow. Only the catalog has their sizes.
    fn check_bytes(&mut self) -> Result<()> {
        let ranges: RangesOverview = from_value(self.admin.run("node list")?.success()?["ranges"].take())?;
        let bytes = |node| ranges.nodes.get(&node).map_or(0, |it| it.bytes);
        let step = ranges.largest.iter().map(|it| it.bytes).fold(range_bytes_max(self.options) / 2, u64::max);
        let groups = self.admin.groups()?;
        let is_even = |(from, to): (u32, u32)| {
            // Group 1 stays with the catalog, and a leader stays if its move would upset the load.
            let extra = groups.iter().filter(|it| it.voters.contains(&from) && !it.voters.contains(&to));
            let fixed = extra.filter(|it| it.id == 1 || it.leader == from).count() as u64;
            bytes(from) <= bytes(to) + (bytes(from) / 4).max(fixed.max(2) * step)
        };
        ensure!(self.neighbours().all(is_even), "the nodes are uneven: {:?}", ranges.nodes);
        Ok(())
    }

    /// The pairs of nodes in one region.
    fn neighbours(&self) -> impl Iterator<Item = (u32, u32)> {
        let pairs = self.hosts.iter().flat_map(|one| self.hosts.iter().map(move |other| (one, other)));
        pairs
            .filter(|(one, other)| !self.options.has_rules() || one.region == other.region)
            .map(|(one, other)| (one.node.id, other.node.id))
    }
}

/// The first command in a finding that changes placement, and has no placeholder. It comes without its
/// `--addr`, which must not be given twice.
fn advice(finding: &Value) -> Option<&str> {
    let quoted = finding["next"].as_str()?.split('`').skip(1).step_by(2);
    quoted.filter_map(|text| text.strip_prefix("logdrive ")?.split(" --addr ").next()).find(|line| {
        ["rebalance", "rule confirm"].iter().any(|verb| line.starts_with(verb))
            && !line.contains(char::is_uppercase)
    })
}
