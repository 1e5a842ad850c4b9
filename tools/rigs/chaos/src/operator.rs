//! An operator who splits, merges and moves groups, sets rules, and takes backups.

use std::ops::Range;

use anyhow::{Context, Result, bail};

use crate::cluster::{Admin, Group, listed};
use crate::options::{Operation, Options, name};
use crate::report::{count, counted, now};
use crate::workloads::{first_ruled_key, operator_cuts};

/// Where the backups go, relative to where admin commands run.
pub(crate) const BACKUPS: &str = "backups";

/// Beyond this many groups for each configured one, a split becomes a merge.
const GROWTH_MAX: u64 = 4;

pub(crate) struct Backup {
    pub(crate) number: u64,
    /// When its command ran.
    pub(crate) during: Range<u64>,
}

pub(crate) struct Operator {
    pub(crate) admin: Admin,
    pub(crate) backups: Vec<Backup>,
}

impl Operator {
    pub(crate) fn new(admin: Admin) -> Operator {
        Operator { admin, backups: Vec::new() }
    }

    /// Gives one command, and watches it for as long as `wait` says. Returns its line if it has succeeded.
    pub(crate) fn perform(&mut self, operation: Operation, wait: &str) -> Result<String> {
        let options = self.admin.options;
        let mut groups = if operation == Operation::Backup { Vec::new() } else { self.admin.groups()? };
        let operation = match operation {
            Operation::Split if groups.len() as u64 >= options.groups * GROWTH_MAX => Operation::Merge,
            Operation::Merge if !groups.iter().any(|group| can_merge(options, group)) => {
                self.perform(Operation::Split, wait)?;
                groups = self.admin.groups()?;
                Operation::Merge
            }
            operation => operation,
        };
        let (line, begun) = (self.choose(operation, groups, wait)?, now());
        let answer = self.admin.run(&line)?;
        count(&name(operation), if answer.code == Some(0) { "done" } else { "failed or unfinished" });
        let json = answer.success()?;
        if operation == Operation::Backup {
            let number =
                json["number"].as_u64().with_context(|| format!("the backup has no number: {json}"))?;
            self.backups.push(Backup { number, during: begun..now() });
        }
        Ok(line)
    }

    fn choose(&mut self, operation: Operation, mut groups: Vec<Group>, wait: &str) -> Result<String> {
        if operation == Operation::Backup {
            return Ok(format!("backup {BACKUPS} {wait}"));
        }
        let options = self.admin.options;
        let cuts = operator_cuts(options);
        let cuts_in =
            |group: &Group| Vec::from_iter(cuts.iter().filter(|key| group.has(key) && !group.starts_at(key)));
        groups.retain(|group| match operation {
            Operation::Split if options.has_rows() => !cuts_in(group).is_empty(),
            Operation::Split => group.slots.1 - group.slots.0 >= 64,
            Operation::Merge => can_merge(options, group),
            _ => true,
        });
        let rng = &mut self.admin.rng;
        let group =
            rng.choice(groups).with_context(|| format!("no group is fit for a {}", name(operation)))?;
        let id = group.id;
        Ok(match operation {
            Operation::Split if options.has_rows() => {
                let key = rng.choice(cuts_in(&group)).expect("the others were left out");
                format!("group split --at-key {key} {wait}")
            }
            Operation::Rule if counted("rule", "done") > 0 && rng.u32(..4) == 0 => "rule clear".to_owned(),
            Operation::Rule => {
                let mut regions = Vec::from_iter((1..=options.regions()).map(|region| format!("r{region}")));
                rng.shuffle(&mut regions);
                let (home, others) = regions.split_at(options.replicas as usize);
                let copies =
                    if others.is_empty() { String::new() } else { format!(" --copies {}", others.join(",")) };
                let (from, replicas) = (first_ruled_key(options), options.replicas);
                format!(
                    "rule set --from {from} --replicas {replicas} --voters {}{copies} {wait}",
                    home.join(",")
                )
            }
            Operation::Split => {
                let (first, last) = group.slots;
                let margin = (last - first) / 4;
                format!("group split {id} --at {} {wait}", rng.u16(first + margin..last - margin))
            }
            Operation::Merge => format!("group merge {id} {wait}"),
            Operation::Move => {
                let mut nodes = self.admin.directory.nodes();
                rng.shuffle(&mut nodes);
                if rng.u32(..4) > 0 {
                    nodes.sort_by_key(|node| *node == group.leader);
                }
                nodes.truncate(options.replicas as usize);
                format!("group move {id} --to {} {wait}", listed(&nodes))
            }
            Operation::Transfer => {
                let followers: Vec<&u32> =
                    group.voters.iter().filter(|node| **node != group.leader).collect();
                let to = rng.choice(followers).map(|node| format!(" --to {node}")).unwrap_or_default();
                format!("group transfer {id}{to} {wait}")
            }
            Operation::Snapshot => {
                format!("group snapshot {id} --node {}", rng.choice(group.voters).unwrap_or(1))
            }
            Operation::Rebalance => format!("rebalance --replicas {} {wait}", options.replicas),
            _ => bail!("`{}` is no admin command", name(operation)),
        })
    }
}

fn can_merge(options: &Options, group: &Group) -> bool {
    group.id > options.configured_groups() && !group.starts_at(&first_ruled_key(options))
}
