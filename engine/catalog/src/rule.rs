//! Rules: the regions in which a span of keys or slots lives.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use logdrive_api::slots::SLOTS;
use logdrive_formats::api::KeyRange;
use logdrive_shard::{MEMBERS_MAX, VOTERS_MAX};
use serde::{Deserialize, Serialize};

use crate::keys::{Key, Keys};

/// Every node is told all of them with each overview.
pub(crate) const RULES_MAX: usize = 128;

/// Where the ranges of a span live. Set it with [`Request::rules`](crate::Request::rules). `docs/operate/regions.md` is the manual.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Rule {
    /// The span. A hash slot counts as a key of two bytes, big-endian.
    pub keys: Keys,
    /// The regions over which the voters are spread. With none, the span has no rule from then on.
    pub voters: Vec<String>,
    /// The number of voters. Default: 3.
    pub replicas: u8,
    /// The one of those regions that leads. It also gets any odd voter.
    pub leader: Option<String>,
    /// The regions that each hold a read-only copy.
    pub copies: Vec<String>,
}

impl Rule {
    /// A rule for the keys from `start` up to but not including `end`.
    pub fn for_keys(start: &[u8], end: Option<&[u8]>, voters: &[&str]) -> Rule {
        let keys = Keys { start: start.into(), end: end.map(Key::from) };
        let voters = voters.iter().map(|region| (*region).to_owned()).collect();
        Rule { keys, voters, replicas: 3, leader: None, copies: Vec::new() }
    }

    /// A rule for some hash slots.
    pub fn for_slots(slots: Range<u16>, voters: &[&str]) -> Rule {
        Rule::for_keys(&Key::of_slot(slots.start), Some(&Key::of_slot(slots.end)), voters)
    }

    pub(crate) fn regions(&self) -> impl Iterator<Item = &String> {
        self.voters.iter().chain(&self.copies)
    }

    /// The part of it that lies in `keys`.
    pub(crate) fn within(&self, keys: &Keys) -> Option<Rule> {
        let start = (&self.keys.start).max(&keys.start);
        let end = self.keys.end.iter().chain(&keys.end).min();
        end.is_none_or(|end| start < end)
            .then(|| Rule { keys: Keys { start: start.clone(), end: end.cloned() }, ..self.clone() })
    }

    /// Its span in words.
    pub(crate) fn span(&self, has_keys: bool) -> String {
        let slot = |key: Option<&Key>| key.and_then(Key::slot).unwrap_or(SLOTS);
        let Keys { start, end } = &self.keys;
        match has_keys {
            true => format!("keys {}", self.keys),
            false => format!("slots {}-{}", slot(Some(start)), slot(end.as_ref()).saturating_sub(1)),
        }
    }

    /// Says what is wrong with it, apart from regions that do not exist.
    pub(crate) fn check(&self, has_keys: bool) -> Result<(), String> {
        let (Keys { start, end }, replicas) = (&self.keys, usize::from(self.replicas));
        let mut bounds = std::iter::once(start).chain(end);
        let has_repeats = |regions: &[String]| BTreeSet::from_iter(regions).len() < regions.len();
        let copies_max = MEMBERS_MAX.saturating_sub(2 * replicas).min(VOTERS_MAX);
        Err(if end.as_ref().is_some_and(|end| end <= start) {
            "its span is empty: the end must come after the start".to_owned()
        } else if has_keys && bounds.clone().any(|bound| bound.len() > KeyRange::BOUND_BYTES_MAX) {
            format!("a bound may have at most {} bytes", KeyRange::BOUND_BYTES_MAX)
        } else if !has_keys && bounds.any(|bound| bound.slot().is_none_or(|slot| slot > SLOTS)) {
            format!("this cluster has no key ranges, so name hash slots from 0 to {}", SLOTS - 1)
        } else if has_repeats(&self.voters) || has_repeats(&self.copies) {
            "it names a region twice".to_owned()
        } else if !(self.voters.len().max(1)..=MEMBERS_MAX / 2).contains(&replicas) {
            format!(
                "it needs at least one replica for each region of its voters, and at most {}",
                MEMBERS_MAX / 2
            )
        } else if self.copies.len() > copies_max {
            format!("{replicas} voters leave room for only {copies_max} copies while they move")
        } else if self.leader.as_ref().is_some_and(|leader| !self.voters.contains(leader)) {
            "the leader's region must be one of the voters'".to_owned()
        } else if self.voters.is_empty() && !self.copies.is_empty() {
            "copies need voters: name their regions".to_owned()
        } else {
            return Ok(());
        })
    }
}

/// Its regions, without its span.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.voters.join(","), self.replicas) {
            _ if self.voters.is_empty() => f.write_str("voters in any region"),
            (regions, 1) => write!(f, "1 voter in {regions}"),
            (regions, replicas) => write!(f, "{replicas} voters in {regions}"),
        }?;
        self.leader.iter().try_for_each(|region| write!(f, " led from {region}"))?;
        if self.copies.is_empty() { Ok(()) } else { write!(f, " and copies in {}", self.copies.join(",")) }
    }
}

/// What a change of the rules would do.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RuleEffect {
    /// The parts of earlier rules that end, each with its span in words.
    pub replaces: Vec<(String, Rule)>,
    /// The ranges that change their regions, or become free to.
    pub moves: Vec<RuleMove>,
}

/// Ranges that go the same way. One that has to split first counts in full.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct RuleMove {
    /// Where they are, in words.
    pub from: String,
    /// Where they go.
    pub to: String,
    /// Their number.
    pub ranges: u64,
    /// The size of one replica of each; 0 without a policy.
    pub bytes: u64,
}

/// Invariant: ascending, disjoint, and each with voters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Rules(Vec<Rule>);

impl Rules {
    pub(crate) const NONE: &Rules = &Rules(Vec::new());

    pub(crate) fn all(&self) -> &[Rule] {
        &self.0
    }

    /// Earlier rules keep what lies outside the new one.
    pub(crate) fn set(&mut self, rule: Rule) {
        let (mut kept, Keys { start, end }) = (Vec::new(), &rule.keys);
        for old in self.0.drain(..) {
            if old.keys.start < *start {
                let end = Some(old.keys.end.as_ref().map_or(start, |own| own.min(start)).clone());
                kept.push(Rule { keys: Keys { start: old.keys.start.clone(), end }, ..old.clone() });
            }
            if let Some(end) = end.as_ref().filter(|end| old.keys.end.as_ref().is_none_or(|own| own > *end)) {
                let start = end.max(&old.keys.start).clone();
                kept.push(Rule { keys: Keys { start, end: old.keys.end.clone() }, ..old });
            }
        }
        kept.extend((!rule.voters.is_empty()).then_some(rule));
        kept.sort_by(|a, b| a.keys.start.cmp(&b.keys.start));
        self.0 = kept;
    }

    pub(crate) fn clear(&mut self, keys: &Keys) {
        self.set(Rule::for_keys(&keys.start, keys.end.as_deref(), &[]));
    }

    /// Whether each of these keys has a rule.
    pub(crate) fn cover(&self, keys: &Keys) -> bool {
        let mut next = Some(&keys.start);
        for rule in &self.0[self.overlapping(keys)] {
            if next.is_some_and(|key| rule.keys.contains(key)) {
                next = rule.keys.end.as_ref();
            }
        }
        next.is_none_or(|key| !keys.contains(key))
    }

    /// The positions of the rules that share a key with `keys`.
    pub(crate) fn overlapping(&self, keys: &Keys) -> Range<usize> {
        let first =
            self.0.partition_point(|rule| rule.keys.end.as_ref().is_some_and(|end| *end <= keys.start));
        first
            ..self
                .0
                .partition_point(|rule| keys.end.as_ref().is_none_or(|end| rule.keys.start < *end))
                .max(first)
    }

    /// The position of the rule that has `key`.
    pub(crate) fn position_of(&self, key: &[u8]) -> Option<usize> {
        let at = self.0.partition_point(|rule| *rule.keys.start <= *key).checked_sub(1)?;
        self.0[at].keys.contains(key).then_some(at)
    }

    /// The middle one of the bounds inside a range, so that both halves can be split further at once.
    pub(crate) fn bound_inside(&self, keys: &Keys) -> Option<&Key> {
        let rules = self.0[self.overlapping(keys)].iter();
        let bounds = rules.flat_map(|rule| std::iter::once(&rule.keys.start).chain(&rule.keys.end));
        let inside = Vec::from_iter(bounds.filter(|bound| keys.splits_at(bound)));
        inside.get(inside.len() / 2).copied()
    }

    /// Whether a rule begins or ends at `key`.
    pub(crate) fn has_bound(&self, key: &Key) -> bool {
        let after = self.0.partition_point(|rule| rule.keys.start <= *key);
        self.0[..after]
            .last()
            .is_some_and(|rule| rule.keys.start == *key || rule.keys.end.as_ref() == Some(key))
    }
}

/// A rule, and how far the planner's latest pass has found it to be met.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct RuleOverview {
    /// The rule.
    pub rule: Rule,
    /// Its span in words.
    pub span: String,
    /// The ranges that have any of its keys; 0 until a pass has ended.
    pub ranges: u64,
    /// Those that are not where it says, or have a replica that is down.
    pub unmet: u64,
    /// Why, for up to four of them.
    pub problems: Vec<String>,
    /// The ranges with a majority of their voters in one zone.
    pub in_one_zone: u64,
}

impl RuleOverview {
    const PROBLEMS_MAX: usize = 4;

    pub(crate) fn new(rule: &Rule, has_keys: bool) -> RuleOverview {
        let span = rule.span(has_keys);
        RuleOverview { rule: rule.clone(), span, ranges: 0, unmet: 0, problems: Vec::new(), in_one_zone: 0 }
    }

    /// Whether all its ranges are where it says, on nodes that are up.
    pub fn is_met(&self) -> bool {
        self.ranges > 0 && self.unmet == 0
    }

    pub(crate) fn note_problem(&mut self, problem: String) {
        self.unmet += 1;
        self.problems.extend((self.problems.len() < RuleOverview::PROBLEMS_MAX).then_some(problem));
    }

    /// Adds the findings of a later round.
    pub(crate) fn add(&mut self, more: &RuleOverview) {
        (self.ranges, self.unmet) = (self.ranges + more.ranges, self.unmet + more.unmet);
        self.in_one_zone += more.in_one_zone;
        self.problems.extend_from_slice(&more.problems);
        self.problems.truncate(RuleOverview::PROBLEMS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_rules_replace_only_their_own_span() {
        let (mut rules, mut model, mut random) =
            (Rules::default(), [None; 9], logdrive_shard::Random::new(1));
        for _ in 0..2_000 {
            let start = random.below(8) as u8;
            let end = Some(start + 1 + random.below(8) as u8).filter(|end| *end < 9);
            let region = [None, Some("a"), Some("b")][random.below(3) as usize];
            rules.set(Rule::for_keys(&[start], end.as_ref().map(std::slice::from_ref), region.as_slice()));
            model[start.into()..end.unwrap_or(9).into()].fill(region);
            for key in 0..9 {
                let (at, single) =
                    (rules.position_of(&[key]), Rule::for_keys(&[key], Some(&[key + 1]), &[]).keys);
                assert_eq!(at.map(|at| &*rules.all()[at].voters[0]), model[usize::from(key)]);
                assert_eq!(Vec::from_iter(rules.overlapping(&single)), Vec::from_iter(at));
                let below = key.checked_sub(1).and_then(|below| rules.position_of(&[below]));
                assert_eq!(rules.has_bound(&single.start), at != below);
            }
        }
    }
}
