//! When the catalog's leader plans a round, and with what knowledge. A new leader starts its timers again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::Moment;

use super::draft::Situation;
use super::round::Round;
use crate::operation::{Change, Operation, Phase};
use crate::policy::Policy;
use crate::rule::{Rule, RuleOverview};
use crate::state::Catalog;

/// After an operation of the planner has failed, its groups are left alone for this many intervals.
const AVOIDED_INTERVALS: u32 = 30;
const AVOIDED_MAX: usize = 4096;

/// What the nodes say about themselves. See [`Situation`].
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    pub(crate) down: BTreeSet<u32>,
    pub(crate) room: BTreeMap<u32, u64>,
    pub(crate) followers: BTreeSet<u32>,
}

#[derive(Debug)]
pub(crate) struct Schedule {
    situation: Situation,
    replace_after: Duration,
    down_since: BTreeMap<u32, Moment>,
    /// The last round found many nodes missing. No node's time runs meanwhile, so that they may return one by one.
    is_outage: bool,
    drain_obstacle: Option<String>,
    avoided_until: BTreeMap<u64, Moment>,
    /// By upper group: how many merges have failed, and when to try again. Some can never succeed, so each failure doubles the pause.
    failed_merges: BTreeMap<u64, (u32, Moment)>,
    /// The failed operations in the catalog's history; `None` before its first state.
    failed: Option<BTreeSet<u64>>,
    /// Something has changed since the present pass over the groups began.
    has_news: bool,
    /// The nodes of each region.
    regions: BTreeMap<String, Vec<u32>>,
    rules: Vec<Rule>,
    /// What the present pass has found about the rules so far, and what the last one has.
    tally: Vec<RuleOverview>,
    pub(crate) findings: Vec<RuleOverview>,
}

impl Schedule {
    pub(crate) fn new(policy: Option<Policy>, replace_after: Duration, configured: u64) -> Schedule {
        let (only_replaces, policy) = (policy.is_none(), policy.unwrap_or_default());
        Schedule {
            situation: Situation { policy, only_replaces, configured, ..Situation::default() },
            replace_after,
            is_outage: false,
            drain_obstacle: None,
            down_since: BTreeMap::new(),
            avoided_until: BTreeMap::new(),
            failed_merges: BTreeMap::new(),
            failed: None,
            has_news: true,
            regions: BTreeMap::new(),
            rules: Vec::new(),
            tally: Vec::new(),
            findings: Vec::new(),
        }
    }

    /// Takes a new state of the catalog. Its groups do not matter.
    pub(crate) fn on_catalog(&mut self, now: Moment, catalog: &Catalog) {
        let until = now.after(self.situation.policy.interval.saturating_mul(AVOIDED_INTERVALS));
        let failed =
            catalog.operations.iter().filter(|operation| matches!(operation.phase, Phase::Failed(_)));
        let known = self.failed.take();
        let new = failed.clone().filter(|it| known.as_ref().is_none_or(|known| !known.contains(&it.id)));
        for operation in new.clone() {
            if let Change::Merge { upper, .. } = operation.change {
                let (count, retry_at) = self.failed_merges.entry(upper).or_insert((0, now));
                *count = (*count + 1).min(16);
                *retry_at = now.after(until.since(now).saturating_mul(1 << *count));
            }
        }
        while self.failed_merges.len() > AVOIDED_MAX {
            self.failed_merges.pop_first();
        }
        // A repair or a drain must not wait because of an operator's failure, or of those that a new leader finds, which may be of any age.
        let own = new.filter(|operation| known.is_some() && operation.reason.is_some());
        self.avoided_until.extend(own.flat_map(Operation::groups).map(|group| (group, until)));
        while self.avoided_until.len() > AVOIDED_MAX {
            self.avoided_until.pop_first();
        }
        self.failed = Some(failed.map(|operation| operation.id).collect());
        self.has_news = true;
        self.regions.clear();
        for (node, region) in catalog.nodes.iter().filter_map(|(node, it)| Some((*node, it.region.clone()?)))
        {
            self.regions.entry(region).or_default().push(node);
        }
        if self.rules != catalog.rules() {
            self.rules = catalog.rules().to_vec();
            self.avoided_until.clear();
        }
    }

    pub(crate) fn has_rules(&self) -> bool {
        !self.rules.is_empty()
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.has_news |= std::mem::replace(&mut self.situation.is_paused, is_paused) != is_paused;
    }

    /// The situation for a round, if one is due. In a steady cluster, none is.
    pub(crate) fn poll(
        &mut self,
        now: Moment,
        Conditions { down, room, followers }: Conditions,
    ) -> Option<&Situation> {
        if self.is_outage {
            self.down_since.clear();
        }
        let since = |node: &u32| (*node, self.down_since.get(node).copied().unwrap_or(now));
        // A silent region is more likely cut off than dead, and goes on with its own ranges. Its nodes' time begins when one returns.
        let silent = self.regions.values().filter(|nodes| nodes.iter().all(|node| down.contains(node)));
        let cut_off = BTreeSet::from_iter(silent.flatten().copied());
        if !self.situation.cut_off.is_subset(&cut_off) {
            self.avoided_until.clear();
        }
        self.down_since = down.difference(&cut_off).map(since).collect();
        let patience = self.replace_after;
        let lost =
            self.down_since.iter().filter(|(_, since)| now.since(**since) >= patience).map(|(node, _)| *node);
        self.avoided_until.retain(|_, until| *until > now);
        let avoided = self.avoided_until.keys().copied().collect();
        let unmerged =
            self.failed_merges.iter().filter(|(_, (_, retry_at))| *retry_at > now).map(|(group, _)| *group);
        let mut next = Situation {
            unmerged: unmerged.collect(),
            followers,
            down,
            cut_off,
            lost: lost.collect(),
            room,
            avoided,
            policy: self.situation.policy.clone(),
            ..self.situation
        };
        self.has_news |= next != self.situation;
        let is_due = next.cursor > 0 || std::mem::take(&mut self.has_news);
        next.seed += u64::from(is_due);
        self.situation = next;
        is_due.then_some(&self.situation)
    }

    /// Takes the result of a round; `None` if it or the proposal of its steps has failed.
    pub(crate) fn on_round(&mut self, round: Option<&Round>) {
        let Some(round) = round else { return self.has_news = true };
        if round.is_outage && !self.is_outage {
            tracing::warn!(down = ?self.situation.down, "too many nodes are missing: their replicas stay where they are");
        }
        if let Some(why) =
            round.drain_obstacle.as_ref().filter(|_| round.drain_obstacle != self.drain_obstacle)
        {
            tracing::warn!("{why}. Add a node, lower `replicas`, or end the drain");
        }
        (self.is_outage, self.drain_obstacle) = (round.is_outage, round.drain_obstacle.clone());
        if self.situation.cursor == 0 {
            self.tally.clone_from(&round.rules);
        } else {
            // A rule that has changed meanwhile waits for the next pass.
            let more = |found: &RuleOverview| round.rules.iter().find(|more| more.rule == found.rule);
            self.tally.retain_mut(|found| more(found).map(|more| found.add(more)).is_some());
        }
        if round.cursor == 0 {
            self.findings = std::mem::take(&mut self.tally);
        }
        (self.situation.cursor, self.situation.is_balancing) = (round.cursor, round.is_balancing);
    }
}
