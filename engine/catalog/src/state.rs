//! The replicated state.

mod custody;
mod homes;
mod removed;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use logdrive_formats::api::Holdings;
use logdrive_shard::{GroupId, VOTERS_MAX};
use serde::{Deserialize, Serialize};

use crate::command::{Command, Refusal, Reply, Request, Step, Update};
use crate::doubt::Custody;
use crate::index::{Derived, Index};
use crate::operation::{Change, Operation, Outcome, Phase};
use crate::record::{GroupRecord, NodeRecord, Stage, Usage};
use crate::rule::{Rule, Rules};
use crate::{CATALOG_GROUPS, to_json};

/// How many operations are remembered after they are done, and how many after they have failed.
const HISTORY_MAX: usize = 64;
const MOVES_DEFAULT: u16 = 4;

/// The nodes, groups and operations of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Catalog {
    /// The number of accepted requests.
    pub revision: u64,
    /// By id.
    pub nodes: BTreeMap<u32, NodeRecord>,
    /// By id, the catalog's own group included.
    pub groups: BTreeMap<u64, GroupRecord>,
    /// Those under way, and the latest that have ended, in the order of their ids.
    pub operations: Vec<Operation>,
    /// An operator has placed the catalog's group. Until then, it follows the voters of group 1.
    pub is_pinned: bool,
    /// The catalog plans nothing by itself: see [`Request::is_paused`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_paused: bool,
    pub(crate) replicas: Option<u8>,
    moves_max: Option<u16>,
    pub(crate) last_group: u64,
    last_operation: u64,
    /// By the revision that they named: the tokens of the latest requests, and the ids of their operations.
    #[serde(default)]
    requests: BTreeMap<u64, (u64, Range<u64>)>,
    /// A late report must not bring these back.
    removed: BTreeSet<u64>,
    /// Nor these, from feature level 8 on: the first and the last id of each run. Ids are given out in order, so runs are few.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    removed_runs: BTreeMap<u64, u64>,
    /// The removed groups that a recovery has found without a replica. They may have had slots.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) lost: BTreeSet<u64>,
    /// Set by the first update at feature level 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) queues_splits: bool,
    /// Set by the first update at feature level 8.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) checks_splits: bool,
    /// The groups have key ranges, so there may be very many.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_keys: bool,
    /// Rises when the index may have lost reports. The leaders then send theirs again.
    #[serde(default, skip_serializing_if = "crate::is_zero")]
    pub(crate) recalls: u64,
    /// `None` until the first is set. From then on, the planner decides about all copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rules: Option<Rules>,
    #[serde(default, skip_serializing_if = "Custody::is_default")]
    pub(crate) custody: Custody,
    #[serde(skip)]
    pub(crate) derived: Derived,
}

impl Catalog {
    /// An empty request that is refused if any other is accepted first. A random `token` tells its repetitions from those others.
    pub fn request(&self, token: u64) -> Request {
        Request { token, revision: self.revision, ..Request::default() }
    }

    /// The rules, in the order of their spans.
    pub fn rules(&self) -> &[Rule] {
        self.rules.as_ref().map_or(&[], Rules::all)
    }

    /// Whether the catalog's own group takes its voters from group 1 at present. If not, plans place it.
    #[doc(hidden)]
    pub fn follows_first(&self) -> bool {
        let both = self.groups.range(CATALOG_GROUPS).next_back().zip(self.groups.get(&1));
        both.map_or(!self.is_pinned, |((_, own), first)| self.may_follow(&own.voters, &first.voters))
    }

    /// A rule may confine group 1, which stays so after the rule is cleared. That must not cost the catalog its three voters or regions.
    pub(crate) fn may_follow(&self, own: &[u32], first: &[u32]) -> bool {
        let regions = |voters: &[u32]| {
            BTreeSet::from_iter(voters.iter().filter_map(|node| self.region_of(*node))).len()
        };
        !self.is_pinned
            && (self.rules_in_use().is_none()
                || (first.len() >= own.len().min(3) && regions(first) >= regions(own).min(3)))
    }

    /// The rule that has a group's first key.
    pub fn rule_of(&self, record: &GroupRecord) -> Option<&Rule> {
        Some(&self.rules()[self.rules.as_ref()?.position_of(&record.range()?.start)?])
    }

    /// Whether a rule begins or ends at the end of a group.
    pub(crate) fn ends_at_rule(&self, record: &GroupRecord) -> bool {
        let end = record.range().and_then(|keys| keys.end.clone());
        self.rules.as_ref().zip(end).is_some_and(|(rules, end)| rules.has_bound(&end))
    }

    pub(crate) fn region_of(&self, node: u32) -> Option<&String> {
        self.nodes.get(&node)?.region.as_ref()
    }

    /// All groups except the catalog's own.
    pub fn data_groups(&self) -> impl Iterator<Item = (u64, &GroupRecord)> {
        self.groups.range(..CATALOG_GROUPS.start).map(|(id, group)| (*id, group))
    }

    /// For backups: the groups that no range leads to, including those that are being created.
    pub(crate) fn holdings(&self) -> Holdings {
        let keyless =
            self.data_groups().filter(|(_, record)| record.keys.is_none() && record.slots.is_empty());
        let creations =
            self.under_way().filter(|operation| matches!(operation.change, Change::Create { .. }));
        let ids = keyless.map(|(id, _)| id).chain(creations.filter_map(|operation| operation.new_group));
        Holdings::Directory { keyless: ids.map(GroupId).collect() }
    }

    /// The operations that have not ended.
    pub fn under_way(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter().filter(|operation| !operation.has_ended())
    }

    /// The number of voters that a group should have: as last requested, or else what most groups have. Until the first group has
    /// reported, it is what the catalog's own has, or up to three.
    pub fn replicas(&self) -> u8 {
        if self.replicas.is_none() && self.data_groups().next().is_none() {
            let own = self.groups.values().next_back().map(|own| own.voters.len());
            return own.unwrap_or(self.nodes.len().min(3)).clamp(1, VOTERS_MAX) as u8;
        }
        self.replicas_by(|voters| {
            self.data_groups().filter(|(_, it)| it.voters.len() == voters).count() as u64
        })
    }

    /// The same without a pass over the groups, for a catalog whose groups only commands have changed.
    pub(crate) fn indexed_replicas(&self) -> u8 {
        self.replicas_by(|voters| self.index().voter_counts[voters])
    }

    fn replicas_by(&self, groups_with: impl Fn(usize) -> u64) -> u8 {
        let groups_with = |voters: &u8| groups_with(usize::from(*voters));
        self.replicas.unwrap_or_else(|| {
            match (1..=VOTERS_MAX as u8).filter(|voters| groups_with(voters) > 0).max_by_key(groups_with) {
                // Two voters survive no failure, so they are what is left of three.
                Some(2) if self.nodes.len() > 2 => 3,
                most => most.unwrap_or(1),
            }
        })
    }

    /// The present phase of an operation. Once it has left the history, the index tells how it ended, so that takes
    /// the whole catalog, and not the excerpt of [`RangeClient::catalog_by`](crate::RangeClient::catalog_by).
    pub fn phase_of(&self, operation: &Operation) -> Phase {
        match self.operations.binary_search_by_key(&operation.id, |known| known.id) {
            Ok(at) if self.operations[at].change == operation.change => self.operations[at].phase.clone(),
            _ if operation.shows_in(&self.groups) => operation.clash_in(&self.groups).unwrap_or(Phase::Done),
            _ => Phase::Failed("it was called off".to_owned()),
        }
    }

    /// How many moves may run at once, how many splits, and how many merges.
    pub fn moves_max(&self) -> u16 {
        self.moves_max.unwrap_or(MOVES_DEFAULT)
    }

    /// Applies an encoded [`Command`], and returns the [`Reply`] in JSON.
    pub fn apply(&mut self, payload: &[u8]) -> Vec<u8> {
        let command = Command::decode(payload);
        if let Some(Command::Request(request)) = &command
            && let Some(group) = request.unmarked_long_key()
        {
            return to_json(&Reply::Err(Refusal::BadKey { group }));
        }
        let reported: Option<Vec<u64>> = match &command {
            Some(Command::Update(update)) if update.is_report => {
                Some(update.groups.keys().copied().collect())
            }
            _ => None,
        };
        let reply = command.ok_or(Refusal::Malformed).and_then(|command| self.execute(command));
        let Some(mut missing) = reported else { return to_json(&reply) };
        missing.retain(|group| !self.groups.contains_key(group) && !self.is_removed(*group));
        to_json(&missing)
    }

    /// Applies a command. On a copy, this previews its effect.
    pub fn execute(&mut self, command: Command) -> Reply {
        let mut started = Vec::new();
        self.derived.replaced.clear();
        match command {
            Command::Request(request) => started = self.accept(request)?,
            Command::Stop => {
                self.operations.iter_mut().for_each(|operation| operation.cancel("an operator stopped it"))
            }
            Command::Update(update) => self.update(update),
            Command::Restored => self.forget_cluster(),
            Command::RestoredWithRules => self.restore_with_rules(),
        }
        self.advance();
        Ok(started)
    }

    /// Whether only builds with feature level 6 will read it.
    pub(crate) fn has_level_6(&self) -> bool {
        self.queues_splits || self.has_keys
    }

    pub(crate) fn index(&self) -> &Index {
        self.derived.index.get_or_init(|| Index::of(&self.groups))
    }

    /// A copy of all that does not grow with the number of groups.
    pub(crate) fn without_groups(&self) -> Catalog {
        Catalog {
            nodes: self.nodes.clone(),
            groups: BTreeMap::new(),
            operations: self.operations.clone(),
            requests: self.requests.clone(),
            removed: self.removed.clone(),
            removed_runs: self.removed_runs.clone(),
            lost: self.lost.clone(),
            rules: self.rules.clone(),
            custody: self.custody.clone(),
            derived: Derived::default(),
            ..*self
        }
    }

    /// The only way in which a command changes a group.
    pub(crate) fn set_group(&mut self, group: u64, record: Option<GroupRecord>) {
        if self.has_level_6() {
            // It grows with the groups, instead of being built in one long turn.
            self.index();
        }
        if let Some(index) = self.derived.index.get_mut() {
            self.groups.get(&group).iter().for_each(|before| index.count(group, before, false));
            record.iter().for_each(|record| index.count(group, record, true));
        }
        let before = match record {
            Some(record) => self.groups.insert(group, record),
            None => self.groups.remove(&group),
        };
        if let Some(journal) = self.derived.journal.get_mut() {
            journal.note(group);
            if journal.is_bloated(self.groups.len()) {
                self.derived.journal.take();
            }
        }
        self.derived.replaced.push((group, before));
    }

    /// Whether a report would change the index.
    pub(crate) fn lacks(&self, group: u64, report: &GroupRecord) -> bool {
        if report.keys.as_ref().is_some_and(|keys| !keys.contains(&keys.start)) {
            return false;
        }
        let Some(known) = self.groups.get(&group) else {
            return !self.is_removed(group) && self.taken_by(group, report).is_none();
        };
        let differs = !known.has_range_of(report)
            || known.voters != report.voters
            || known.copies != report.copies
            || known.preferred_leader != report.preferred_leader;
        known.version <= report.version && (differs || report.usage.is_some())
    }

    /// The group that has the first key of an unknown one. Either that one was merged and its report is late, or it was split off
    /// without the catalog, and has to wait for its parent's report.
    fn taken_by(&self, group: u64, report: &GroupRecord) -> Option<u64> {
        let keys = report.range().filter(|_| self.queues_splits && self.creator_of(group).is_none())?;
        let (_, lower) = self.index().last_within(Bound::Included(&keys.start))?;
        self.groups.get(&lower)?.range()?.contains(&keys.start).then_some(lower)
    }

    /// The record with the first slot of an unknown and later group, ended there. It stands in for the report of a parent that is lost.
    pub(crate) fn trimmed_for(&self, group: u64, report: &GroupRecord) -> Option<(u64, GroupRecord)> {
        let is_unknown = !self.groups.contains_key(&group) && !self.is_removed(group);
        let lower = is_unknown.then(|| self.taken_by(group, report))??;
        let known = &self.groups[&lower];
        let slots = known.slots.start..report.slots.start;
        (!slots.is_empty() && known.version.1 < report.version.1)
            .then(|| (lower, GroupRecord { slots, usage: None, ..known.clone() }))
    }

    fn creator_of(&self, group: u64) -> Option<&Operation> {
        self.under_way().find(|operation| operation.new_group == Some(group))
    }

    /// Enters a report. From feature level 6 on, it drops the groups whose keys the group has gained.
    fn enter(&mut self, group: u64, mut record: GroupRecord) {
        let known = self.groups.get(&group);
        let is_reshaped = known.is_none_or(|known| !known.has_range_of(&record));
        let mut absorbed = Vec::new();
        if let Some(keys) = record.range().filter(|_| is_reshaped && self.queues_splits) {
            let had = known.and_then(GroupRecord::range);
            let inside = self.index().starts.range::<[u8], _>(keys.bounds());
            let gained = inside.filter(|(start, _)| had.as_ref().is_none_or(|had| !had.contains(start)));
            absorbed.extend(gained.map(|(_, other)| *other));
        }
        // Until the leader has measured, the old figures stand in. Each half of a split gets half of them.
        let earlier =
            known.or_else(|| Some(&self.creator_of(group)?.before)).and_then(|it| it.usage.as_ref());
        let parts = if is_reshaped && absorbed.is_empty() { 2 } else { 1 };
        match (&mut record.usage, earlier) {
            (Some(usage), Some(earlier)) if usage.stage == Stage::New => usage.load = earlier.load / parts,
            (None, Some(earlier)) if !is_reshaped => record.usage = Some(earlier.clone()),
            (None, Some(&Usage { leader, bytes, load, .. })) => {
                record.usage =
                    Some(Usage { leader, bytes: bytes / parts, load: load / parts, ..Usage::default() })
            }
            _ => {}
        }
        for upper in absorbed {
            let is_expected = self.under_way().any(|it| it.change == Change::Merge { group, upper });
            self.recalls += u64::from(!is_expected);
            self.set_group(upper, None);
        }
        self.set_group(group, Some(record));
    }

    /// The operation that each group is part of.
    pub(crate) fn busy_groups(&self) -> BTreeMap<u64, u64> {
        self.under_way().flat_map(|operation| operation.groups().map(|group| (group, operation.id))).collect()
    }

    /// The policy's steps leave the revision alone, or no operator would get a request through.
    fn take_steps(&mut self, steps: Vec<Step>) {
        let mut busy = self.busy_groups();
        for Step { change, version, leader, copies, starts_now, reason } in steps {
            let known = change.group().and_then(|group| self.groups.get(&group));
            if known.is_some_and(|known| known.version == version)
                && !self.is_paused
                && !change.groups().any(|group| busy.contains_key(&group))
                && self.begin(change).is_ok()
                && let Some(operation) = self.operations.last_mut()
            {
                (operation.leader, operation.copies, operation.reason) = (leader, copies, Some(reason));
                if starts_now {
                    operation.phase = Phase::Running;
                }
                busy.extend(operation.groups().map(|group| (group, operation.id)));
            }
        }
    }

    /// Notes the groups that a recovery has given up, and ends the operations that need them or the lost nodes.
    fn forget(&mut self, groups: &BTreeSet<u64>, nodes: &BTreeSet<u32>) {
        for &group in groups.range(..CATALOG_GROUPS.start) {
            self.removed.insert(group);
            self.lost.insert(group);
            self.last_group = self.last_group.max(group);
        }
        for operation in self.operations.iter_mut().filter(|operation| !operation.has_ended()) {
            if let Some(group) = operation.groups().find(|group| groups.contains(group)) {
                operation.phase = Phase::Failed(format!("group {group} was lost"));
            } else if let Change::Create { voters } | Change::Move { voters, .. } = &operation.change
                && let Some(node) = voters.iter().find(|node| nodes.contains(node))
            {
                operation.cancel(&format!("node {node} was lost"));
            } else if operation.is_merge()
                && let Some(node) = operation.before.voters.iter().find(|node| nodes.contains(node))
            {
                // Its groups would have to meet on that node. If they have, the index shows the result later.
                operation.phase = Phase::Failed(format!(
                    "node {node} was lost; if the groups have begun, they may still merge"
                ));
            }
        }
    }

    /// Keeps what does not depend on the nodes. The leaders report the groups again, with their new voters.
    fn forget_cluster(&mut self) {
        self.revision += 1;
        self.nodes.clear();
        Vec::from_iter(self.groups.keys().copied()).into_iter().for_each(|group| self.set_group(group, None));
        self.recalls += 1;
        self.requests.clear();
        (self.is_pinned, self.is_paused, self.replicas, self.rules) = (false, false, None, None);
        self.custody.doubt = None;
        // The slots or keys of a lost group need an owner in the new cluster too.
        self.operations.retain(|operation| {
            !operation.has_ended()
                && matches!(operation.change, Change::Reclaim { .. } | Change::ReclaimKeys { .. })
        });
    }

    /// Remembers the number of replicas before a recovery shrinks the groups, so that the next plan restores it. Only a recovery
    /// removes a node that still votes. `queues_splits` stands for feature level 6.
    fn keep_replicas(&mut self, Update { nodes, queues_splits, .. }: &Update) {
        let votes = |node| self.index().nodes.get(node).is_some_and(|share| !share.bytes.groups.is_empty());
        if (self.queues_splits || *queues_splits)
            && nodes.iter().any(|(node, record)| record.is_none() && votes(node))
        {
            self.replicas = Some(self.indexed_replicas());
            // The catalog may have been recovered too, from an older state.
            self.recalls += 1;
        }
    }

    fn update(&mut self, update: Update) {
        self.keep_replicas(&update);
        self.has_keys |= update.has_keys;
        for (node, record) in update.nodes {
            if let Some(NodeRecord { address, zone, region, .. }) = record {
                let known = self.nodes.entry(node).or_default();
                (known.address, known.zone, known.region) = (address, zone, region);
            } else {
                self.nodes.remove(&node);
            }
        }
        for (group, record) in update.groups {
            if self.lacks(group, &record) {
                self.enter(group, record);
            }
        }
        update.custody.into_iter().for_each(|step| self.take_custody_step(step));
        let indexed = self.groups.range(..CATALOG_GROUPS.start).next_back().map_or(0, |(id, _)| *id);
        self.last_group = self.last_group.max(update.last_group).max(indexed);
        self.queues_splits |= update.queues_splits;
        self.checks_splits |= update.checks_splits;
        self.end_indexed_operations();
        let mut removed = Vec::new();
        for operation in self.operations.iter_mut().filter(|operation| !operation.has_ended()) {
            match (update.outcomes.get(&operation.id), &operation.phase, &operation.change) {
                (Some(Outcome::Refused(reason)), ..)
                | (Some(Outcome::Cancelled), Phase::Cancelling(reason), _) => {
                    operation.phase = Phase::Failed(reason.clone());
                }
                (Some(Outcome::Arrived), ..) => operation.phase = Phase::Done,
                (Some(Outcome::Removed), _, Change::Remove { group }) => {
                    removed.push(*group);
                    operation.phase = Phase::Done;
                }
                _ => {}
            }
            if let Some(reason) = update.stalled.get(&operation.id) {
                operation.cancel(reason);
            }
            if let Some(reason) = update.abandoned.get(&operation.id).filter(|_| !operation.has_ended()) {
                operation.phase = Phase::Failed(reason.clone());
            }
        }
        for group in removed {
            self.set_group(group, None);
            self.removed.insert(group);
        }
        if update.packs_removed {
            self.pack_removed();
        }
        self.take_steps(update.steps);
    }

    /// A cancellation that comes too late takes the group back, so only the group's leader can tell how it ends.
    fn end_indexed_operations(&mut self) {
        for operation in &mut self.operations {
            if matches!(operation.phase, Phase::Queued | Phase::Running) && operation.shows_in(&self.groups) {
                let clash = operation.clash_in(&self.groups).filter(|_| self.checks_splits);
                operation.phase = clash.unwrap_or(Phase::Done);
            }
        }
    }

    /// Starts as many moves, splits and merges as may run, and trims the history.
    fn advance(&mut self) {
        self.end_indexed_operations();
        for is_of_kind in [Operation::is_move, Operation::is_split, Operation::is_merge] {
            let is_in = |operation: &Operation, phase| is_of_kind(operation) && operation.phase == phase;
            let running = self.operations.iter().filter(|operation| is_in(operation, Phase::Running)).count();
            let room = usize::from(self.moves_max()).saturating_sub(running);
            let queued = self.operations.iter_mut().filter(|operation| is_in(operation, Phase::Queued));
            queued.take(room).for_each(|operation| operation.phase = Phase::Running);
        }
        for is_done in [true, false] {
            let counts =
                |operation: &Operation| operation.has_ended() && (operation.phase == Phase::Done) == is_done;
            let first_kept = self
                .operations
                .iter()
                .filter(|operation| counts(operation))
                .nth_back(HISTORY_MAX - 1)
                .map_or(0, |operation| operation.id);
            self.operations.retain(|operation| operation.id >= first_kept || !counts(operation));
        }
    }
}
