//! Puts ranges of rows where a fault needs them. Each call repeats its command until the catalog shows the result.

use anyhow::{Context, Result, bail, ensure};

use super::admin::Group;
use super::health::ask;
use super::nodes::Cluster;
use crate::client::command;

impl Cluster {
    /// Waits until every key has exactly one range, with a leader. Returns them in order.
    pub(crate) fn ranges(&mut self) -> Result<Vec<Group>> {
        self.wait_for(self.options.long_patience(), |cluster| {
            let mut ranges = cluster.admin.groups()?;
            ranges.sort_by(|one, other| one.keys.start.cmp(&other.keys.start));
            let mut next = Some(Default::default());
            for range in &ranges {
                ensure!(range.leader != 0, "group {} has no leader", range.id);
                ensure!(next.as_ref() == Some(&range.keys.start), "a gap or overlap at {next:?}: {ranges:?}");
                next = range.keys.end.clone();
            }
            ensure!(next.is_none(), "the keys from {next:?} on have no range");
            Ok(ranges)
        })
    }

    pub(crate) fn range_of(&mut self, key: &str) -> Result<Group> {
        self.ranges()?.into_iter().find(|range| range.has(key)).context("a key has no range")
    }

    /// Returns the ranges once all their members have applied every write that was acknowledged before this call.
    pub(crate) fn wait_for_members(&mut self) -> Result<Vec<Group>> {
        let mut ranges = Vec::new();
        self.wait_for(self.options.long_patience(), |cluster| {
            // An idle range that changes its leader may never reach the first index, and a busy one always lags behind the latest.
            let earlier: Vec<Group> = std::mem::replace(&mut ranges, cluster.ranges()?);
            for range in &mut ranges {
                range.last = earlier
                    .iter()
                    .filter(|it| it.id == range.id)
                    .fold(range.last, |last, it| last.min(it.last));
            }
            for host in &cluster.hosts {
                let (id, list) = (host.node.id, ask(host, command!["LOGDRIVE", "GROUP", "LIST"])?);
                for range in ranges.iter().filter(|range| range.is_on(id)) {
                    let row =
                        list["groups"].as_array().into_iter().flatten().find(|row| row["group"] == range.id);
                    let applied = row.and_then(|row| row["applied"].as_u64());
                    ensure!(applied >= Some(range.last), "node {id} has applied {applied:?} of {range:?}");
                }
            }
            Ok(())
        })?;
        Ok(ranges)
    }

    /// Makes `key` the first of a range, which it returns.
    pub(crate) fn split(&mut self, key: &str) -> Result<Group> {
        self.change(key, |range| (!range.starts_at(key)).then(|| format!("group split --at-key {key}")))
    }

    /// Joins the ranges that meet at `key`, if any do.
    pub(crate) fn merge(&mut self, key: &str) -> Result<Group> {
        self.change(key, |range| range.starts_at(key).then(|| format!("group merge {}", range.id)))
    }

    pub(crate) fn move_range(&mut self, key: &str, voters: &[u32]) -> Result<Group> {
        self.change(key, |range| {
            let is_there =
                range.voters.len() == voters.len() && voters.iter().all(|it| range.voters.contains(it));
            (!is_there).then(|| format!("group move {} --to {}", range.id, listed(voters)))
        })
    }

    fn change(&mut self, key: &str, needed: impl Fn(&Group) -> Option<String>) -> Result<Group> {
        self.wait_for(self.options.long_patience(), |cluster| {
            let range = cluster.range_of(key)?;
            let Some(line) = needed(&range) else { return Ok(range) };
            bail!("{}", cluster.admin.run(&format!("{line} --wait 30"))?)
        })
    }
}

/// Node ids as a command takes them.
pub(crate) fn listed(nodes: &[u32]) -> String {
    Vec::from_iter(nodes.iter().map(u32::to_string)).join(",")
}
