//! Carrying out the operations on this node's groups.
//!
//! A node may act on an outdated overview, though never on one from an earlier term than it has seen. That is safe: the engine refuses
//! to repeat a split or to reuse an id, and a late move is an ordinary membership change, which the catalog then indexes.

use std::collections::BTreeSet;

use logdrive::kv::slots::Split;
use logdrive_formats::api::{Busy, Error, GroupOperation, MergeRefusal, Retry};
use logdrive_shard::{GroupId, NodeId};

use super::stalls::{ARRIVING, CATCHING_UP};
use super::{Agent, Job};
use crate::CATALOG_GROUPS;
use crate::bulletin::{GroupReport, Underway};
use crate::operation::{Change, Operation, Outcome, Phase};
use crate::record::GroupRecord;

/// A split that succeeds this often without showing was made before, and merged back. A catalog that a recovery
/// has taken back in time may ask for one. The repeats take 20 seconds, since a slow node's report may lag.
const REPEATS_MAX: u32 = 100;

impl Agent {
    pub(super) fn run_operations(&mut self) {
        let Some(running) = self.directory.overview.as_ref().map(|overview| overview.running.clone()) else {
            return;
        };
        let oldest = self.own.leads.range(CATALOG_GROUPS).next().map(|(group, _)| *group);
        // Its successor may still need its rules.
        let is_needed = self
            .directory
            .overview
            .iter()
            .flat_map(|it| &it.doubt)
            .any(|it| it.source.is_none() || self.own.testimony.is_none());
        if let Some(replaced) = oldest.filter(|_| oldest < self.own.catalog && !is_needed) {
            self.operate(Job::Retire, replaced, GroupOperation::Remove);
        }
        self.own.outcomes.retain(|id, _| running.iter().any(|operation| operation.id == *id));
        self.successes.retain(|id, _| running.iter().any(|operation| operation.id == *id));
        let waits = |operation: &Operation| {
            let mut led = operation.change.groups().filter_map(|group| self.own.leads.get(&group));
            led.any(|report| !has_begun(operation, report.underway.as_ref()))
        };
        self.own
            .obstacles
            .retain(|id, _| running.iter().any(|operation| operation.id == *id && waits(operation)));
        self.held_moves.add_obstacles(&running, &mut self.own.obstacles);
        for operation in &running {
            if let Some(reason) = self.objection(operation).or_else(|| self.leaves_home(operation)) {
                self.own.outcomes.entry(operation.id).or_insert(Outcome::Refused(reason));
            }
            if !self.own.outcomes.contains_key(&operation.id)
                && let Some((job, group, step)) = self.next_step(operation)
            {
                self.operate(job, group, step);
            }
        }
    }

    /// Remembers why a step has to be repeated.
    pub(super) fn note_obstacle(&mut self, job: Job, result: Result<(), Error>) {
        let Some(id) = job.operation() else { return };
        let reason = match result {
            Ok(()) | Err(Error::NotLeader { .. } | Error::NoSuchGroup) => {
                self.own.obstacles.remove(&id);
                return;
            }
            Err(Error::Busy { why: Busy::Room, .. }) => {
                "other splits and moves have taken the spare room, or a node is behind with their snapshots"
                    .to_owned()
            }
            Err(Error::Busy { why: Busy::Moving, .. }) => "the group is still moving".to_owned(),
            Err(Error::Busy { why: Busy::Splitting, .. }) => "the group is still splitting".to_owned(),
            Err(Error::Busy { why: Busy::Merging, .. }) => "the group is still merging".to_owned(),
            Err(Error::MergeRefused { why: MergeRefusal::TooFarAhead { .. } }) => CATCHING_UP.to_owned(),
            Err(Error::MergeRefused { why: MergeRefusal::OtherVoters }) => ARRIVING.to_owned(),
            Err(Error::Indeterminate) => "a node that it needs does not answer".to_owned(),
            Err(error) => error.to_string(),
        };
        self.own.obstacles.insert(id, reason);
    }

    /// Why an operation on a group that this node leads cannot happen, where the engine would not say so.
    fn objection(&self, operation: &Operation) -> Option<String> {
        let (group, before) = (operation.change.group()?, &operation.before);
        let led = self
            .own
            .leads
            .get(&group)
            .filter(|led| led.is_settled && led.record.version >= before.version)?;
        if self.successes.get(&operation.id) >= Some(&REPEATS_MAX)
            && let Some((_, _, GroupOperation::Split { child, .. })) = self.next_step(operation)
        {
            return Some(format!(
                "group {child} was split off, but does not show; if it has been merged back, split again"
            ));
        }
        let is_outdated = match &operation.change {
            Change::Move { voters, .. } if led.record.voters == *voters => {
                // A move that has changed the voters is worth finishing.
                let is_only_for_leader =
                    before.voters == *voters && led.record.preferred_leader != operation.leader;
                let node = operation.leader.filter(|_| is_only_for_leader)?;
                return self.bulletin(node)?.refuses_leaders.then(|| format!("node {node} takes no leaders"));
            }
            Change::Split { .. } if has_regained_slots(led, before) => {
                return Some(format!(
                    "group {group} has more slots than when the split was asked for; split again"
                ));
            }
            // A catalog that a recovery has taken back may give out the id of a child that began at another slot.
            Change::Split { at, .. } => led.next == operation.new_group && led.record.slots.end > *at,
            Change::SplitAt { key, .. } => {
                led.next != operation.new_group && !led.record.range()?.contains(key)
            }
            Change::Merge { upper, .. } if self.passes_stale_link(operation, led, *upper) => false,
            Change::Merge { upper, .. } if *upper > self.options.groups => {
                if let Some(next) = led.next.filter(|next| next != upper)
                    && led.record.range()?.end == before.range()?.end
                {
                    return Some(format!(
                        "group {group} names group {next} as its upper neighbour, as it may after a recovery, so it cannot absorb \
                         group {upper}. Both go on serving: leave them apart, or merge each with its other neighbour"
                    ));
                }
                led.next != Some(*upper) && !led.record.range()?.contains(before.range()?.end.as_ref()?)
            }
            _ => false,
        };
        is_outdated.then(|| format!("another split has changed group {group} meanwhile"))
    }

    /// Whether the engine lets a range absorb `upper`, although a recovery has left it naming an earlier group at that key. That takes
    /// ordered rows and feature level 8.
    fn passes_stale_link(&self, merge: &Operation, lower: &GroupReport, upper: u64) -> bool {
        let end = |record: &GroupRecord| record.range().and_then(|keys| keys.end.clone());
        self.heir.has_level
            && lower.record.merges_in_place
            && lower.next.is_some_and(|next| next < upper)
            && end(&lower.record) == end(&merge.before)
    }

    /// A recovered catalog may run a merge that it planned under older rules, and cannot call that off. Below
    /// feature level 8, a pause stands in for its doubt.
    fn leaves_home(&self, operation: &Operation) -> Option<String> {
        let overview = self.directory.overview.as_ref().filter(|_| operation.reason.is_some())?;
        if overview.doubt.is_none() && (self.heir.has_level || !overview.is_paused) {
            return None;
        }
        let (Job::Gather(_), upper, step) = self.next_step(operation)? else { return None };
        let record = &self.own.leads.get(&upper)?.record;
        let (new, old) = match step {
            GroupOperation::Move { voters } => (voters, &record.voters),
            GroupOperation::SetCopies { nodes } => (nodes, &record.copies),
            _ => return None,
        };
        let region = |node: &u32| self.directory.regions.get(node);
        let stays = new.iter().all(|node| old.iter().any(|it| region(it) == region(&node.0)));
        (!stays).then(|| format!("group {upper} would leave its regions, and its rule may be outdated"))
    }

    /// What this node has to do for an operation, if anything.
    fn next_step(&self, operation: &Operation) -> Option<(Job, u64, GroupOperation)> {
        let (id, me) = (operation.id, self.options.node);
        let group = operation.change.group().or(operation.new_group)?;
        let (led, exists) = (self.own.leads.get(&group), |node| self.nodes.contains_key(&node));
        let (job, step) = match &operation.change {
            Change::Create { voters } if voters.contains(&me) => {
                (Job::Run(id), GroupOperation::Create { voters: node_ids(voters) })
            }
            // A removed group has no leader, but its last members can confirm the removal.
            Change::Remove { .. } if led.is_some() || operation.before.voters.contains(&me) => {
                (Job::Remove(id), GroupOperation::Remove)
            }
            Change::Move { voters, .. } if matches!(operation.phase, Phase::Cancelling(_)) => {
                if self.is_in_flight(Job::Cancel(id)) || self.is_in_flight(Job::Confirm(id)) {
                    return None;
                }
                let present = &led?.record.voters;
                let job = if present == voters { Job::Confirm(id) } else { Job::Cancel(id) };
                (job, self.stay(&led?.record))
            }
            Change::Move { voters, .. }
                if let Some(step) =
                    step_towards(&led?.record, voters, operation.copies.as_deref(), exists) =>
            {
                (if matches!(step, GroupOperation::Move { .. }) { Job::Run(id) } else { Job::Copy(id) }, step)
            }
            Change::Move { .. }
                if operation.leader.is_some() && led?.record.preferred_leader != operation.leader =>
            {
                (Job::Prefer(id), GroupOperation::PreferLeader { node: NodeId(operation.leader?) })
            }
            Change::Merge { upper, .. } => return self.next_merge_step(operation, group, *upper),
            Change::SplitAt { key, .. } if led?.record.keys.as_ref()?.contains(key) => (
                Job::Run(id),
                GroupOperation::Split { child: GroupId(operation.new_group?), argument: key.to_vec() },
            ),
            Change::Split { .. } if has_regained_slots(led?, &operation.before) => return None,
            Change::Split { at, .. } if led?.next != operation.new_group => {
                let argument = Split::new(operation.before.slots.clone(), *at)?.encode();
                (Job::Run(id), GroupOperation::Split { child: GroupId(operation.new_group?), argument })
            }
            Change::Reclaim { lost, end, next, .. } if led?.next != operation.new_group => {
                let slots = operation.before.slots.clone();
                let argument = Split::reclaim(slots, GroupId(*lost), *end, next.map(GroupId))?.encode();
                (Job::Run(id), GroupOperation::Split { child: GroupId(operation.new_group?), argument })
            }
            Change::ReclaimKeys { .. } if led?.next != operation.new_group => {
                let argument = operation.change.reclaim_argument()?;
                (Job::Run(id), GroupOperation::Split { child: GroupId(operation.new_group?), argument })
            }
            _ => return None,
        };
        Some((job, group, step))
    }

    /// The step that calls off any move of a group. It drops the voters that were removed from the cluster, since no step may name one.
    pub(super) fn stay(&self, record: &GroupRecord) -> GroupOperation {
        // This node may only be late to hear of a new one.
        let listed = self.directory.overview.as_ref().map(|overview| &overview.nodes);
        let exists =
            |node: &&u32| self.nodes.contains_key(node) || listed.is_none_or(|it| it.contains_key(node));
        GroupOperation::Move { voters: record.voters.iter().filter(exists).copied().map(NodeId).collect() }
    }

    /// The upper group's leader moves it, and then the lower group's leader merges.
    fn next_merge_step(
        &self,
        operation: &Operation,
        lower: u64,
        upper: u64,
    ) -> Option<(Job, u64, GroupOperation)> {
        // A program may have moved the lower group since the merge began.
        let mut reports = self.nodes.keys().filter_map(|node| self.bulletin(*node)?.leads.get(&lower));
        let present = self.own.leads.get(&lower).or_else(|| reports.next()).filter(|it| it.is_settled);
        let GroupRecord { voters, copies, .. } = present.map_or(&operation.before, |report| &report.record);
        let merge = (Job::Run(operation.id), lower, GroupOperation::Merge { right: GroupId(upper) });
        if upper <= self.options.groups
            || self.own.leads.get(&upper).or(self.own.leads.get(&lower)).is_some_and(|led| !led.merges)
        {
            // The engine refuses this, so nothing should move first.
            return self.own.leads.contains_key(&lower).then_some(merge);
        }
        // A copy merges its own replicas, as a voter does.
        let exists = |node| self.nodes.contains_key(&node);
        let next = |report: &GroupReport| step_towards(&report.record, voters, Some(copies), exists);
        if let Some(step) = self.own.leads.get(&upper).and_then(next) {
            return Some((Job::Gather(operation.id), upper, step));
        }
        let led = self.own.leads.get(&lower)?;
        if led.next != Some(upper) && !self.passes_stale_link(operation, led, upper) {
            return None;
        }
        let mut reports = self.nodes.keys().filter_map(|node| self.bulletin(*node)?.leads.get(&upper));
        let has_arrived = reports.any(|report| report.is_settled && next(report).is_none());
        has_arrived.then_some(merge)
    }
}

impl Job {
    /// The operation that it is a step of.
    fn operation(self) -> Option<u64> {
        match self {
            Job::Run(id)
            | Job::Gather(id)
            | Job::Copy(id)
            | Job::Prefer(id)
            | Job::Remove(id)
            | Job::Cancel(id)
            | Job::Confirm(id) => Some(id),
            Job::Found | Job::Update | Job::Follow | Job::Retire | Job::Stay(_) => None,
        }
    }
}

/// The next step that brings a group to these voters and copies. New copies come first, so that a voter can stay as one.
fn step_towards(
    now: &GroupRecord,
    voters: &[u32],
    copies: Option<&[u32]>,
    exists: impl Fn(u32) -> bool,
) -> Option<GroupOperation> {
    let copies = copies.unwrap_or(&now.copies);
    if now.voters == voters {
        return (now.copies != copies).then(|| GroupOperation::SetCopies { nodes: node_ids(copies) });
    }
    if copies.iter().all(|node| now.copies.contains(node)) {
        return Some(GroupOperation::Move { voters: node_ids(voters) });
    }
    // No list may name a removed node. Dropping one waits for all that stay, so the other old copies go with it: they may be down.
    let is_whole = now.copies.iter().all(|node| exists(*node));
    let kept = now.copies.iter().filter(|node| is_whole || voters.contains(node));
    let both = Vec::from_iter(BTreeSet::from_iter(kept.chain(copies).copied()));
    Some(GroupOperation::SetCopies { nodes: node_ids(&both) })
}

/// Whether a group may be back before its first split, as after a recovery. It would then believe the slots that a split names, and
/// those above them would be nobody's.
fn has_regained_slots(led: &GroupReport, before: &GroupRecord) -> bool {
    led.next.is_none() && led.record.slots.end > before.slots.end
}

fn has_begun(operation: &Operation, underway: Option<&Underway>) -> bool {
    match (&operation.change, underway) {
        (Change::Move { voters, .. }, Some(Underway::Move { voters: declared })) => {
            voters == declared && operation.phase == Phase::Running
        }
        (
            Change::Split { .. }
            | Change::SplitAt { .. }
            | Change::Reclaim { .. }
            | Change::ReclaimKeys { .. },
            Some(Underway::Split { child }),
        ) => operation.new_group == Some(*child),
        _ => false,
    }
}

/// What to tell the catalog about a result. Other successes show in the index, and other errors lead to a retry.
pub(super) fn outcome(job: Job, result: Result<(), Error>) -> Option<(u64, Outcome)> {
    match (job, result) {
        (Job::Remove(id), Ok(())) => Some((id, Outcome::Removed)),
        (Job::Cancel(id), Ok(())) => Some((id, Outcome::Cancelled)),
        (Job::Confirm(id), Ok(())) => Some((id, Outcome::Arrived)),
        (
            _,
            Err(
                Error::NoSuchGroup
                | Error::NoSuchNode { .. }
                | Error::MoveSuperseded
                | Error::MergeRefused { why: MergeRefusal::Stalled | MergeRefusal::OtherVoters }
                | Error::NeedsLevel { .. }
                | Error::Stopped,
            ),
        ) => None,
        (_, Err(error)) if error.retry() == Retry::Never => {
            Some((job.operation()?, Outcome::Refused(error.to_string())))
        }
        _ => None,
    }
}

pub(super) fn node_ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use logdrive_shard::Moment;

    use super::*;
    use crate::agent::Peer;
    use crate::bulletin::Overview;
    use crate::command::Update;
    use crate::{Catalog, Command, Options, Request};

    #[test]
    fn move_that_names_a_removed_node_is_called_off_without_naming_it() {
        let record = GroupRecord { voters: vec![1, 2, 3], ..GroupRecord::default() };
        let mut catalog = Catalog::default();
        catalog.nodes.extend((1..=4).map(|node| (node, crate::NodeRecord::default())));
        catalog.set_group(1, Some(record.clone()));
        let changes = vec![Change::Move { group: 1, voters: vec![1, 3, 4] }];
        catalog.execute(Command::Request(Request { changes, ..catalog.request(1) })).unwrap();
        let mut agent = Agent::new(Options { node: 1, ..Options::default() });
        agent.set_nodes([1, 2, 4].map(|node| (node, Peer { address: String::new(), is_up: true })).into());
        agent.directory.overview = Some(Overview::default());
        let report = GroupReport { record, next: None, is_settled: false, underway: None, merges: false };
        agent.own.leads.insert(1, report);

        let (stalls, mut update) =
            (agent.find_stalls(Moment(0), &catalog, &agent.reports()), Update::default());
        agent.end_stalls(Moment(0).after(Duration::from_secs(2)), &stalls, &mut update);
        catalog.execute(Command::Update(update)).unwrap();
        assert_eq!(catalog.operations[0].phase, Phase::Cancelling("node 3 was removed".to_owned()));
        let step = agent.next_step(&catalog.operations[0]);
        assert!(
            matches!(step, Some((Job::Cancel(_), 1, GroupOperation::Move { voters })) if voters == node_ids(&[1, 2]))
        );
    }

    #[test]
    fn merge_from_before_a_doubt_gathers_only_within_a_region() {
        let mut catalog = Catalog::default();
        catalog.nodes.extend((1..=2).map(|node| (node, crate::NodeRecord::default())));
        let on = |node, slots| GroupRecord { voters: vec![node], slots, ..GroupRecord::default() };
        catalog.set_group(1, Some(on(1, 0..10)));
        catalog.set_group(2, Some(on(2, 10..20)));
        let changes = vec![Change::Merge { group: 1, upper: 2 }];
        catalog.execute(Command::Request(Request { changes, ..catalog.request(1) })).unwrap();
        let merge = Operation { reason: Some("both are cold".to_owned()), ..catalog.operations[0].clone() };
        for (region, has_doubt, is_refused) in [("b", true, true), ("a", true, false), ("b", false, false)] {
            let mut agent = Agent::new(Options { node: 2, groups: 1, ..Options::default() });
            agent.set_nodes([1, 2].map(|node| (node, Peer { address: String::new(), is_up: true })).into());
            agent.directory.regions = [(1, "a".to_owned()), (2, region.to_owned())].into();
            let (running, doubt) = (vec![merge.clone()], has_doubt.then(Default::default));
            agent.directory.overview = Some(Overview { running, doubt, ..Overview::default() });
            let record = on(2, 10..20);
            let report = GroupReport { record, next: None, is_settled: true, underway: None, merges: true };
            agent.own.leads.insert(2, report);
            agent.run_operations();
            assert_eq!(agent.own.outcomes.contains_key(&merge.id), is_refused);
            assert_eq!(agent.is_in_flight(Job::Gather(merge.id)), !is_refused);
        }
    }

    #[test]
    fn merge_waits_for_a_replica_that_lags_behind_the_move() {
        let mut agent = Agent::new(Options { node: 1, ..Options::default() });
        let task = crate::agent::Task { catalog: None, job: Job::Run(7) };
        agent.on_done(Moment(0), task, Err(Error::MergeRefused { why: MergeRefusal::OtherVoters }));
        assert!(agent.own.outcomes.is_empty() && agent.own.obstacles[&7].contains("catching up"));
        agent.on_done(Moment(0), task, Err(Error::MergeRefused { why: MergeRefusal::OtherRoot }));
        assert!(matches!(agent.own.outcomes[&7], Outcome::Refused(_)));
    }

    #[test]
    fn split_ends_if_a_recovery_has_given_its_group_more_slots() {
        let mut catalog = Catalog::default();
        let with = |slots| GroupRecord { voters: vec![1], slots, ..GroupRecord::default() };
        catalog.nodes.insert(1, crate::NodeRecord::default());
        catalog.set_group(1, Some(with(0..10)));
        let changes = vec![Change::Split { group: 1, at: 5 }];
        catalog.execute(Command::Request(Request { changes, ..catalog.request(1) })).unwrap();
        for (end, is_settled, expected) in
            [(10, true, (true, false)), (20, false, (false, false)), (20, true, (false, true))]
        {
            let mut agent = Agent::new(Options { node: 1, groups: 1, ..Options::default() });
            let report =
                GroupReport { record: with(0..end), next: None, is_settled, underway: None, merges: true };
            agent.own.leads.insert(1, report);
            let split = &catalog.operations[0];
            assert_eq!((agent.next_step(split).is_some(), agent.objection(split).is_some()), expected);
        }
    }

    #[test]
    fn refused_merge_tells_a_stale_link_from_a_split() {
        let mut catalog = Catalog::default();
        let with = |slots| GroupRecord { voters: vec![1], slots, ..GroupRecord::default() };
        catalog.nodes.insert(1, crate::NodeRecord::default());
        catalog.set_group(1, Some(with(0..10)));
        catalog.set_group(3, Some(with(10..20)));
        let changes = vec![Change::Merge { group: 1, upper: 3 }];
        catalog.execute(Command::Request(Request { changes, ..catalog.request(1) })).unwrap();
        let objection = |end: u16, next: u64| {
            let mut agent = Agent::new(Options { node: 1, groups: 1, ..Options::default() });
            let (record, next) = (with(0..end), Some(next));
            let report = GroupReport { record, next, is_settled: true, underway: None, merges: true };
            agent.own.leads.insert(1, report);
            agent.objection(&catalog.operations[0])
        };
        assert_eq!(objection(10, 3), None);
        assert!(objection(10, 2).unwrap().starts_with("group 1 names group 2 as its upper neighbour"));
        assert!(objection(5, 4).unwrap().starts_with("another split"));
    }

    #[test]
    fn merge_of_rows_passes_a_stale_link_from_level_8() {
        let mut catalog = Catalog::default();
        let with = |slots| GroupRecord { voters: vec![1], slots, ..GroupRecord::default() };
        catalog.nodes.insert(1, crate::NodeRecord::default());
        catalog.set_group(1, Some(with(0..10)));
        catalog.set_group(3, Some(with(10..20)));
        let changes = vec![Change::Merge { group: 1, upper: 3 }];
        catalog.execute(Command::Request(Request { changes, ..catalog.request(1) })).unwrap();
        let report =
            |record, next| GroupReport { record, next, is_settled: true, underway: None, merges: true };
        for (level, merges_in_place, end, next, goes_on) in [
            (8, true, 10, 2, true),
            (7, true, 10, 2, false),
            (8, false, 10, 2, false),
            (8, true, 10, 4, false),
            (8, true, 5, 2, false),
        ] {
            let mut agent = Agent::new(Options { node: 1, groups: 1, ..Options::default() });
            agent.set_nodes([(1, Peer { address: String::new(), is_up: true })].into());
            agent.set_level(level);
            agent.own.leads.insert(1, report(GroupRecord { merges_in_place, ..with(0..end) }, Some(next)));
            agent.own.leads.insert(3, report(with(10..20), None));
            let merge = &catalog.operations[0];
            assert_eq!(agent.objection(merge).is_none(), goes_on);
            assert_eq!(matches!(agent.next_step(merge), Some((Job::Run(_), 1, _))), goes_on);
        }
    }

    #[test]
    fn move_does_not_ask_for_copy_on_removed_node() {
        let now = GroupRecord { voters: vec![1, 4, 7], copies: vec![2, 5], ..GroupRecord::default() };
        let step = step_towards(&now, &[4, 5, 7], Some(&[6]), |node| node > 3);
        assert!(matches!(step, Some(GroupOperation::SetCopies { nodes }) if nodes == node_ids(&[5, 6])));
    }
}
