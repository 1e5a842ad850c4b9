//! When the catalog's leader plans a round, and with what knowledge. A new leader starts its timers again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::Moment;

use super::draft::Situation;
use super::round::{Round, round};
use crate::account::Wait;
use crate::operation::{Change, Operation, Phase};
use crate::policy::Policy;
use crate::record::NodeRecord;
use crate::rule::{Rule, RuleOverview};
use crate::state::Catalog;

/// After an operation of the planner has failed, its groups are left alone for at most this many intervals.
const AVOIDED_INTERVALS: u32 = 30;
/// The intervals after the first few failures. A move is planned again at once, since another node may take it.
const FIRST_PAUSES: [u32; 4] = [0, 1, 4, 16];
const AVOIDED_MAX: usize = 4096;

/// What the nodes say about themselves. See [`Situation`].
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    pub(crate) down: BTreeSet<u32>,
    pub(crate) room: BTreeMap<u32, u64>,
    pub(crate) once_full: BTreeSet<u32>,
    pub(crate) followers: BTreeSet<u32>,
    pub(crate) stalled: BTreeSet<u64>,
    pub(crate) has_level_8: bool,
}

/// What the groups wait for in a catalog that plans nothing by itself, and so has no schedule.
pub(crate) fn waits_of(catalog: &Catalog, Conditions { down, room, .. }: Conditions) -> Vec<Wait> {
    let mut situation = Situation { only_replaces: true, down, room, ..Situation::default() };
    let mut waits = Vec::new();
    loop {
        let round = round(catalog, &situation);
        round.waits.iter().for_each(|wait| wait.add_to(&mut waits));
        situation.cursor = round.cursor;
        if round.cursor == 0 {
            return waits;
        }
    }
}

#[derive(Debug)]
pub(crate) struct Schedule {
    situation: Situation,
    replace_after: Duration,
    down_since: BTreeMap<u32, Moment>,
    /// The last round found many nodes missing. No node's time runs meanwhile, so that they may return one by one.
    is_outage: bool,
    drain_obstacle: Option<String>,
    /// By group: how many of its operations have failed lately, and when to try again.
    pauses: BTreeMap<u64, (usize, Moment)>,
    last_operation: u64,
    /// The operations up to this one were planned for other nodes or rules. Their failure says nothing about the next attempt.
    last_outdated: u64,
    nodes: BTreeMap<u32, NodeRecord>,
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
    /// The same about all groups.
    waits_so_far: Vec<Wait>,
    pub(crate) waits: Option<Vec<Wait>>,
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
            pauses: BTreeMap::new(),
            last_operation: 0,
            last_outdated: 0,
            nodes: BTreeMap::new(),
            failed_merges: BTreeMap::new(),
            failed: None,
            has_news: true,
            regions: BTreeMap::new(),
            rules: Vec::new(),
            tally: Vec::new(),
            findings: Vec::new(),
            waits_so_far: Vec::new(),
            waits: None,
        }
    }

    /// The time that a node has been down still counts.
    pub(crate) fn retune(&mut self, policy: Option<Policy>, replace_after: Duration) {
        self.situation.only_replaces = policy.is_none();
        self.situation.policy = policy.unwrap_or_default();
        (self.replace_after, self.has_news) = (replace_after, true);
        // These last for multiples of the old interval.
        self.failed_merges.clear();
        self.end_pauses();
    }

    /// Takes a new state of the catalog. Its groups do not matter.
    pub(crate) fn on_catalog(&mut self, now: Moment, catalog: &Catalog) {
        let failed =
            catalog.operations.iter().filter(|operation| matches!(operation.phase, Phase::Failed(_)));
        let known = self.failed.replace(failed.clone().map(|operation| operation.id).collect());
        for operation in failed.filter(|it| known.as_ref().is_none_or(|known| !known.contains(&it.id))) {
            self.on_failure(now, operation, known.is_some());
        }
        self.last_operation = catalog.operations.last().map_or(0, |operation| operation.id);
        self.has_news = true;
        self.regions.clear();
        for (node, region) in catalog.nodes.iter().filter_map(|(node, it)| Some((*node, it.region.clone()?)))
        {
            self.regions.entry(region).or_default().push(node);
        }
        if self.rules != catalog.rules() || self.nodes != catalog.nodes {
            (self.rules, self.nodes) = (catalog.rules().to_vec(), catalog.nodes.clone());
            self.end_pauses();
        }
    }

    /// A repair or a drain must not wait because of an operator's failure, or of one that a new leader finds, which may be of any age.
    fn on_failure(&mut self, now: Moment, operation: &Operation, is_recent: bool) {
        if operation.id <= self.last_outdated {
            return;
        }
        let after = |intervals: u32| now.after(self.situation.policy.interval.saturating_mul(intervals));
        if let Change::Merge { upper, .. } = operation.change {
            let (count, retry_at) = self.failed_merges.entry(upper).or_insert((0, now));
            *count = (*count + 1).min(16);
            *retry_at = after(AVOIDED_INTERVALS << *count);
        }
        for group in operation.groups().filter(|_| is_recent && operation.reason.is_some()) {
            let (count, retry_at) =
                self.pauses.entry(group).or_insert((usize::from(!operation.is_move()), now));
            *retry_at = after(FIRST_PAUSES.get(*count).copied().unwrap_or(AVOIDED_INTERVALS));
            *count += 1;
        }
        while self.failed_merges.len() > AVOIDED_MAX {
            self.failed_merges.pop_first();
        }
        while self.pauses.len() > AVOIDED_MAX {
            self.pauses.pop_first();
        }
    }

    /// Whatever made operations fail may have gone, or a repair may be due.
    fn end_pauses(&mut self) {
        self.pauses.clear();
        self.last_outdated = self.last_operation;
    }

    /// Whether a node has become full, or has much more room than it had.
    fn has_other_room(&self, room: &BTreeMap<u32, u64>) -> bool {
        let Situation { policy, room: before, .. } = &self.situation;
        before.keys().chain(room.keys()).any(|node| {
            let [before, now] = [before, room].map(|room| room.get(node).copied().unwrap_or(u64::MAX));
            policy.is_full(before) != policy.is_full(now) || now / 2 > before
        })
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.has_news |= std::mem::replace(&mut self.situation.is_paused, is_paused) != is_paused;
    }

    /// The situation for a round, if one is due. In a steady cluster, none is.
    pub(crate) fn poll(
        &mut self,
        now: Moment,
        Conditions { down, room, once_full, followers, stalled, has_level_8 }: Conditions,
    ) -> Option<&Situation> {
        if self.is_outage {
            self.down_since.clear();
        }
        let since = |node: &u32| (*node, self.down_since.get(node).copied().unwrap_or(now));
        // A silent region is more likely cut off than dead, and goes on with its own ranges. Its nodes' time begins when one returns.
        let silent = self.regions.values().filter(|nodes| nodes.iter().all(|node| down.contains(node)));
        let cut_off = BTreeSet::from_iter(silent.flatten().copied());
        self.down_since = down.difference(&cut_off).map(since).collect();
        let patience = self.replace_after;
        let overdue = self.down_since.iter().filter(|(_, since)| now.since(**since) >= patience);
        let (lost, before) = (BTreeSet::from_iter(overdue.map(|(node, _)| *node)), &self.situation);
        if [&down, &lost, &followers] != [&before.down, &before.lost, &before.followers]
            || self.has_other_room(&room)
        {
            self.end_pauses();
        }
        // An attempt may itself take long to fail.
        let remembered = self.situation.policy.interval.saturating_mul(4 * AVOIDED_INTERVALS);
        self.pauses.retain(|_, (_, retry_at)| retry_at.after(remembered) > now);
        let avoided = self
            .pauses
            .iter()
            .filter(|(_, (_, retry_at))| *retry_at > now)
            .map(|(group, _)| *group)
            .collect();
        let unmerged =
            self.failed_merges.iter().filter(|(_, (_, retry_at))| *retry_at > now).map(|(group, _)| *group);
        let mut next = Situation {
            unmerged: unmerged.collect(),
            followers,
            down,
            cut_off,
            lost,
            stalled,
            has_level_8,
            room,
            once_full,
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
        round.waits.iter().for_each(|wait| wait.add_to(&mut self.waits_so_far));
        if round.cursor == 0 {
            self.waits = Some(std::mem::take(&mut self.waits_so_far));
            self.findings = std::mem::take(&mut self.tally);
        }
        (self.situation.cursor, self.situation.is_balancing) = (round.cursor, round.is_balancing);
    }
}
