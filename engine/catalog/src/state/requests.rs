//! Accepting or refusing what operators and the policy ask for.

use logdrive_api::slots::can_split;
use logdrive_shard::VOTERS_MAX;

use super::Catalog;
use crate::CATALOG_GROUPS;
use crate::command::{Refusal, Reply, Request};
use crate::operation::{Change, Operation, Phase};
use crate::record::GroupRecord;
use crate::rule::{RULES_MAX, Rule};

/// How many accepted requests are recognised when they are repeated.
const REQUESTS_MAX: usize = 64;
/// The engine's limit on the upper group of a merge. It is repeated here because it decides what an entry does.
const MERGED_BYTES_MAX: u64 = 16 << 20;

impl Catalog {
    pub(super) fn accept(&mut self, request: Request) -> Reply {
        let (token, revision) = (request.token, request.revision);
        if revision == self.revision {
            let first = self.last_operation + 1;
            let (before, lost) = (self.without_groups(), request.lost_groups.clone());
            if let Err(refusal) = self.take_request(request) {
                let (groups, derived) = (std::mem::take(&mut self.groups), std::mem::take(&mut self.derived));
                *self = Catalog { groups, derived, ..before };
                return Err(refusal);
            }
            lost.range(..CATALOG_GROUPS.start).for_each(|group| self.set_group(*group, None));
            self.requests.insert(revision, (token, first..self.last_operation + 1));
            if self.requests.len() > REQUESTS_MAX {
                self.requests.pop_first();
            }
        }
        let (_, started) = self
            .requests
            .get(&revision)
            .filter(|(known, _)| *known == token)
            .ok_or(Refusal::Outdated { expected: revision, actual: self.revision })?;
        Ok(self.operations.iter().filter(|operation| started.contains(&operation.id)).cloned().collect())
    }

    /// Changes no group, so a refusal is cheap to undo.
    fn take_request(&mut self, request: Request) -> Result<(), Refusal> {
        if request.moves_max == Some(0) || request.weights.values().any(|weight| *weight == 0) {
            return Err(Refusal::Zero);
        }
        if request.replicas.is_some_and(|replicas| !(1..=VOTERS_MAX).contains(&replicas.into())) {
            return Err(Refusal::BadVoters);
        }
        self.revision += 1;
        self.replicas = request.replicas.or(self.replicas);
        self.moves_max = request.moves_max.or(self.moves_max);
        self.is_paused = request.is_paused.unwrap_or(self.is_paused);
        for (node, weight) in request.weights {
            self.nodes.get_mut(&node).ok_or(Refusal::NoSuchNode { node })?.weight = weight;
        }
        for (node, draining) in request.draining {
            self.nodes.get_mut(&node).ok_or(Refusal::NoSuchNode { node })?.draining = draining;
        }
        self.custody.doubt.take_if(|_| request.confirms_rules);
        request.rules.into_iter().try_for_each(|rule| self.set_rule(rule))?;
        self.forget(&request.lost_groups, &request.lost_nodes);
        let mut busy = self.busy_groups();
        for change in request.changes {
            for group in change.groups() {
                if let Some(operation) = busy.insert(group, self.last_operation + 1) {
                    return Err(Refusal::InProgress { group, operation });
                }
            }
            let copies = match &change {
                Change::Move { group, .. } => request.copies.get(group).map(|nodes| (*group, nodes)),
                _ => None,
            };
            self.begin(change)?;
            if let Some((group, nodes)) = copies {
                self.name_copies(group, nodes.iter().copied().collect())?;
            }
        }
        Ok(())
    }

    /// Gives copies to the move that has just begun.
    fn name_copies(&mut self, group: u64, copies: Vec<u32>) -> Result<(), Refusal> {
        if !copies.is_empty() {
            self.check_voters(&copies, &self.record(group)?.copies)?;
        }
        if let Some(operation) = self.operations.last_mut() {
            operation.copies = Some(copies);
        }
        Ok(())
    }

    fn set_rule(&mut self, rule: Rule) -> Result<(), Refusal> {
        rule.check(self.has_keys).map_err(|why| Refusal::BadRule { why })?;
        let exists = |region: &&String| self.nodes.values().any(|node| node.region.as_ref() == Some(region));
        if let Some(region) = rule.regions().find(|region| !exists(region)) {
            return Err(Refusal::NoSuchRegion { region: region.clone() });
        }
        let open = self.decide_span(&rule.keys);
        self.rules.get_or_insert_default().set(rule);
        match self.rules().len().max(open / 2) {
            ..=RULES_MAX => Ok(()),
            _ => Err(Refusal::BadRule { why: format!("a cluster may have at most {RULES_MAX} rules") }),
        }
    }

    fn record(&self, group: u64) -> Result<&GroupRecord, Refusal> {
        self.groups.get(&group).filter(|_| !self.is_removed(group)).ok_or(Refusal::NoSuchGroup { group })
    }

    pub(super) fn begin(&mut self, mut change: Change) -> Result<(), Refusal> {
        let before = match change.group() {
            Some(group) => self.record(group)?.clone(),
            None => GroupRecord::default(),
        };
        let (slots, is_catalog) = (before.slots.clone(), change.group() >= Some(CATALOG_GROUPS.start));
        match change {
            Change::Create { ref mut voters } | Change::Move { ref mut voters, .. } => {
                voters.sort_unstable();
                self.check_voters(voters, &before.voters)?;
            }
            Change::Split { group, .. } if slots.len() < 2 => {
                return Err(Refusal::TooSmall { group, slots: slots.len() as u16 });
            }
            Change::Split { group, at } if !can_split(&slots, at) => {
                return Err(Refusal::BadSlot { group, at, lowest: slots.start + 1, highest: slots.end - 1 });
            }
            Change::Remove { group } if is_catalog || before.range().is_some() => {
                return Err(Refusal::Needed { group });
            }
            Change::Reclaim { lost, .. } | Change::ReclaimKeys { lost, .. } if !self.lost.contains(&lost) => {
                return Err(Refusal::Needed { group: lost });
            }
            Change::Reclaim { end, .. } if !can_split(&(slots.start..end), slots.end) => {
                return Err(Refusal::Malformed);
            }
            Change::ReclaimKeys { group, lost, ref from, .. }
                if before.keys.as_ref().and_then(|keys| keys.end.as_ref()) != Some(from) =>
            {
                return Err(Refusal::NotNeighbours { group, upper: lost });
            }
            Change::ReclaimKeys { .. } if change.reclaim_argument().is_none() => {
                return Err(Refusal::Malformed);
            }
            // Only ordered rows merge in place, and only they have long bounds.
            Change::SplitAt { group, ref key } if key.long_bytes() > 0 && !before.merges_in_place => {
                return Err(Refusal::BadKey { group });
            }
            Change::SplitAt { group, ref key }
                if !before.keys.as_ref().is_some_and(|it| it.splits_at(key)) =>
            {
                return Err(Refusal::BadKey { group });
            }
            Change::Merge { upper, .. } if self.record(upper)?.copied_bytes() > MERGED_BYTES_MAX => {
                return Err(Refusal::TooLarge { group: upper, bytes: self.record(upper)?.bytes() });
            }
            Change::Merge { group, upper } if !before.adjoins(self.record(upper)?) => {
                return Err(Refusal::NotNeighbours { group, upper });
            }
            Change::Merge { group, upper } if self.ends_at_rule(&before) => {
                return Err(Refusal::AcrossRules { group, upper });
            }
            Change::Merge { group, upper }
                if self.custody.doubt.is_some() && !self.may_join(&before, self.record(upper)?) =>
            {
                return Err(Refusal::AcrossHomes { group, upper });
            }
            _ => {}
        }
        let new_group =
            (!matches!(change, Change::Move { .. } | Change::Remove { .. } | Change::Merge { .. }))
                .then_some(self.last_group.saturating_add(1));
        if new_group >= Some(CATALOG_GROUPS.start) {
            return Err(Refusal::OutOfIds);
        }
        self.last_group = new_group.unwrap_or(self.last_group);
        self.last_operation += 1;
        self.is_pinned |= is_catalog;
        let is_queued = matches!(change, Change::Move { .. } | Change::SplitAt { .. } | Change::Merge { .. })
            || (self.queues_splits && matches!(change, Change::Split { .. }));
        let phase = if is_queued { Phase::Queued } else { Phase::Running };
        let id = self.last_operation;
        self.operations.push(Operation {
            id,
            change,
            new_group,
            before,
            phase,
            leader: None,
            copies: None,
            reason: None,
        });
        Ok(())
    }

    fn check_voters(&self, voters: &[u32], before: &[u32]) -> Result<(), Refusal> {
        if !(1..=VOTERS_MAX).contains(&voters.len()) || !voters.is_sorted_by(|a, b| a < b) {
            return Err(Refusal::BadVoters);
        }
        for &node in voters.iter().filter(|node| !before.contains(node)) {
            if self.nodes.get(&node).ok_or(Refusal::NoSuchNode { node })?.draining {
                return Err(Refusal::Draining { node });
            }
        }
        Ok(())
    }
}
