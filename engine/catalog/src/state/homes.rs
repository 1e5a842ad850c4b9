//! The regions in which ranges are, beside those that their rules name.

use std::collections::BTreeSet;

use super::Catalog;
use crate::CATALOG_GROUPS;
use crate::doubt::{Disputes, mark};
use crate::operation::{Change, Operation};
use crate::record::GroupRecord;
use crate::rule::{Rule, RuleEffect, RuleMove};

/// The most groups that one query examines, and the most reasons that it gives.
const EXAMINED_MAX: usize = 1024;
const REASONS_MAX: usize = 8;

impl Catalog {
    fn regions_of(&self, nodes: &[u32]) -> BTreeSet<&String> {
        nodes.iter().filter_map(|node| self.region_of(*node)).collect()
    }

    /// The rule that a group meets where it is.
    pub(crate) fn present_rule(&self, record: &GroupRecord) -> Rule {
        let [voters, copies] =
            [&record.voters, &record.copies].map(|it| self.regions_of(it).into_iter().cloned().collect());
        Rule { voters, copies, replicas: record.voters.len() as u8, ..Rule::for_keys(&[], None, &[]) }
    }

    fn are_in(&self, nodes: &[u32], regions: &[String]) -> bool {
        nodes.iter().all(|node| self.region_of(*node).is_some_and(|region| regions.contains(region)))
    }

    /// The rule to place a group by. One that has yet to split stays with any of its keys that are at home.
    pub(crate) fn placing_rule(&self, record: &GroupRecord) -> Option<&Rule> {
        let rules = &self.rules()[self.rules.as_ref()?.overlapping(&*record.range()?)];
        rules.iter().find(|rule| self.are_in(&record.voters, &rule.voters)).or_else(|| self.rule_of(record))
    }

    /// Whether a rule or a doubt decides about a group's regions.
    #[doc(hidden)]
    pub fn is_bound(&self, record: &GroupRecord) -> bool {
        self.placing_rule(record).is_some() || self.is_held(record)
    }

    /// Whether that can be so for any group.
    #[doc(hidden)]
    pub fn binds_groups(&self) -> bool {
        !self.rules().is_empty() || self.has_doubt()
    }

    pub(crate) fn why_held(&self, record: &GroupRecord) -> Option<String> {
        self.is_held(record).then(|| "it stays in its regions until the rules are confirmed".to_owned())
    }

    /// The rule by which a group is repaired, if it is held.
    pub(crate) fn held_rule(&self, record: &GroupRecord) -> Option<Rule> {
        let present = self.is_held(record).then(|| self.present_rule(record))?;
        let wanted = self.rule_of(record).map_or_else(|| self.indexed_replicas(), |rule| rule.replicas);
        Some(Rule { replicas: present.replicas.max(wanted), ..present })
    }

    /// Whether a merge keeps the upper group's keys in their regions, or takes them where their rule wants them.
    pub(crate) fn may_join(&self, lower: &GroupRecord, upper: &GroupRecord) -> bool {
        let home = |it: &GroupRecord| (self.regions_of(&it.voters), self.regions_of(&it.copies));
        let is_at_home = |rule: &Rule| {
            self.are_in(&lower.voters, &rule.voters) && self.are_in(&lower.copies, &rule.copies)
        };
        (!self.is_held(lower) && !self.is_held(upper) && self.rule_of(upper).is_none_or(is_at_home))
            || home(lower) == home(upper)
    }

    /// False if a change would take keys to a region that nobody has chosen for them.
    pub(crate) fn keeps_home(&self, change: &Change, copies: Option<&[u32]>) -> bool {
        let Some(record) = change.group().and_then(|group| self.groups.get(&group)) else { return true };
        let stay = |new: &[u32], old: &[u32]| {
            new.iter().all(|node| old.iter().any(|it| self.region_of(*it) == self.region_of(*node)))
        };
        match change {
            Change::Merge { upper, .. } => {
                self.groups.get(upper).is_none_or(|upper| self.may_join(record, upper))
            }
            Change::Move { voters, .. } if self.is_held(record) => {
                stay(voters, &record.voters) && stay(copies.unwrap_or_default(), &record.copies)
            }
            _ => true,
        }
    }

    /// Why the rules in doubt cannot be trusted, as far as the groups from `first` on show.
    pub(crate) fn disputes(&self, first: u64) -> Disputes {
        let only = |reason: &str| Disputes { reasons: vec![reason.to_owned()], ..Disputes::default() };
        let Some(doubt) = self.custody.doubt.as_ref().filter(|doubt| doubt.source.is_some()) else {
            return only("the catalog was rebuilt, and does not know which rules the old one had");
        };
        if self.lost.is_empty()
            && self.index().gaps().iter().any(|gap| !doubt.open.overlapping(gap).is_empty())
        {
            return only("some ranges have not reported to the catalog");
        }
        // A range for lost keys begins on its neighbour's nodes.
        let is_reclaim =
            |it: &&Operation| matches!(it.change, Change::Reclaim { .. } | Change::ReclaimKeys { .. });
        let new =
            BTreeSet::from_iter(self.operations.iter().filter(is_reclaim).filter_map(|it| it.new_group));
        let mut groups = self.groups.range(first.min(CATALOG_GROUPS.start)..CATALOG_GROUPS.start);
        let marks =
            groups.clone().take(EXAMINED_MAX).map(|(id, it)| mark(*id, it)).fold(0, u64::wrapping_add);
        let held =
            groups.by_ref().take(EXAMINED_MAX).filter(|(id, it)| self.is_held(it) && !new.contains(id));
        let reasons = held.filter_map(|(id, record)| Some(format!("group {id} {}", self.dispute(record)?)));
        Disputes {
            reasons: reasons.take(REASONS_MAX).collect(),
            marks,
            next: groups.next().map(|(id, _)| *id),
        }
    }

    /// What suggests that another rule has placed a group.
    fn dispute(&self, record: &GroupRecord) -> Option<String> {
        if 2 * record.voters.iter().filter(|node| self.nodes.contains_key(node)).count()
            <= record.voters.len()
        {
            return Some("has not reported since it lost its voters".to_owned());
        }
        let (now, keys) = (self.present_rule(record), record.range()?);
        if self.rules.as_ref().is_some_and(|rules| rules.bound_inside(&keys).is_some()) {
            return Some("reaches across the bound of a rule".to_owned());
        }
        let Some(rule) = self.rule_of(record) else {
            return (!record.copies.is_empty()).then(|| format!("has {now}, but no rule"));
        };
        let has_losses =
            now.replicas < rule.replicas || record.members().any(|it| self.region_of(it).is_none());
        let exists = |region: &&String| self.nodes.values().any(|node| node.region.as_ref() == Some(region));
        let is_whole = now.voters.iter().all(|region| rule.voters.contains(region))
            && rule.regions().filter(exists).all(|region| now.regions().any(|it| it == region));
        let agrees =
            now.regions().all(|region| rule.regions().any(|it| it == region)) && (has_losses || is_whole);
        (!agrees).then(|| format!("has {now}, but its rule says {rule}"))
    }

    /// What it would do to set a rule, or with `None` to confirm those in doubt. This takes the whole catalog.
    #[doc(hidden)]
    pub fn effect_of(&self, new: Option<&Rule>) -> RuleEffect {
        let mut effect = RuleEffect::default();
        for rule in new.map_or(self.rules(), std::slice::from_ref) {
            let parts = self.rules().iter().filter_map(|old| old.within(&rule.keys));
            let changed = parts.filter(|part| Some(part) != rule.within(&part.keys).as_ref());
            effect.replaces.extend(changed.map(|part| (part.span(self.has_keys), part)));
            for (_, record) in self.data_groups().filter(|(_, it)| new.is_some() || self.is_held(it)) {
                if record.range().is_some_and(|keys| rule.within(&keys).is_some()) {
                    self.count_move(&mut effect.moves, record, rule);
                }
            }
        }
        for (_, record) in self.data_groups().filter(|(_, it)| new.is_none() && self.rule_of(it).is_none()) {
            self.count_move(&mut effect.moves, record, &Rule::for_keys(&[], None, &[]));
        }
        effect
    }

    fn count_move(&self, moves: &mut Vec<RuleMove>, record: &GroupRecord, rule: &Rule) {
        let now = self.present_rule(record);
        let are_same =
            |one: &[String], other: &[String]| BTreeSet::from_iter(one) == BTreeSet::from_iter(other);
        let stays = match rule.voters.is_empty() {
            true => self.rule_of(record).is_none() && !self.is_held(record),
            false => {
                now.replicas == rule.replicas
                    && are_same(&now.voters, &rule.voters)
                    && are_same(&now.copies, &rule.copies)
            }
        };
        if stays {
            return;
        }
        let (from, to, bytes) = (now.to_string(), rule.to_string(), record.bytes());
        match moves.iter_mut().find(|known| known.from == from && known.to == to) {
            Some(known) => {
                (known.ranges, known.bytes) = (known.ranges + 1, known.bytes.saturating_add(bytes))
            }
            None => moves.push(RuleMove { from, to, ranges: 1, bytes }),
        }
    }
}
