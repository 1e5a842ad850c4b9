//! Operations that make no progress: saying why, and ending them.
//!
//! The catalog's leader watches the catalog's operations. A move can also outlive its operation, or be requested without one. The
//! group's own leader then calls it off, so that this needs no catalog.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_shard::Moment;

use super::{Agent, Job, Reports};
use crate::bulletin::{GroupReport, Underway};
use crate::command::Update;
use crate::operation::{Change, Operation, Phase};
use crate::state::Catalog;

/// A stall shows in the overview after this long.
const SHOWN_AFTER: Duration = Duration::from_secs(2);
/// The most stalls in the overview.
const SHOWN_MAX: usize = 64;
/// An operation ends once it has lacked a node or a leader for this long.
const STALL_MAX: Duration = Duration::from_secs(30);
/// It also ends once its group has put it off for this long.
const REFUSED_MAX: Duration = Duration::from_secs(600);
/// An obstacle that goes by itself, but may take long.
pub(super) const CATCHING_UP: &str = "the lower group's log is catching up with the upper one's";
const CATCHING_UP_MAX: Duration = Duration::from_secs(3_600);
/// The engine refuses a merge until the replica beside the lower leader knows that the upper group has arrived.
pub(super) const ARRIVING: &str = "a replica of the upper group is still catching up with its move";

/// By group.
pub(super) type Stalls = BTreeMap<u64, Stall>;

#[derive(Debug)]
pub(super) struct Stall {
    since: Moment,
    reason: String,
    /// How long it may last; `None` if the catalog cannot end it.
    patience: Option<Duration>,
    /// The operation, and whether it can be called off. A change of this, or of the patience, begins a new stall.
    operation: Option<(u64, bool)>,
}

impl Agent {
    pub(super) fn find_stalls(&self, now: Moment, catalog: &Catalog, reports: &Reports<'_>) -> Stalls {
        let mut stalls = Stalls::new();
        let mut note = |group, (reason, patience), operation| {
            let known = self.stalls.get(&group);
            let known = known.filter(|known| (known.patience, known.operation) == (patience, operation));
            let since = known.map_or(now, |known| known.since);
            stalls.insert(group, Stall { since, reason, patience, operation });
        };
        for (&group, (_, report)) in reports {
            if let Some(reason) = self.obstacle_in_group(report, reports) {
                note(group, (reason, None), None);
            }
        }
        for operation in catalog.under_way() {
            if let Some(group) = operation.change.group().or(operation.new_group)
                && let Some(obstacle) = self.obstacle(operation, reports)
            {
                note(group, obstacle, Some((operation.id, operation.can_be_cancelled())));
            }
        }
        stalls
    }

    /// Adds the stalls that have lasted too long to `update`.
    pub(super) fn end_stalls(&self, now: Moment, stalls: &Stalls, update: &mut Update) {
        let is_over =
            |stall: &&Stall| stall.patience.is_some_and(|patience| now >= stall.since.after(patience));
        for Stall { reason, operation, .. } in stalls.values().filter(is_over).take(self.records_max) {
            match *operation {
                Some((id, true)) => _ = update.stalled.insert(id, reason.clone()),
                Some((id, false)) if self.has_limits => {
                    update
                        .abandoned
                        .insert(id, format!("{reason}; if the group has begun, it may still finish"));
                }
                _ => {}
            }
        }
    }

    /// Why an operation cannot make progress, and for how long it may wait.
    fn obstacle(&self, operation: &Operation, reports: &Reports<'_>) -> Option<(String, Option<Duration>)> {
        let absent = match (&operation.change, &operation.phase) {
            (Change::Move { group, voters }, Phase::Queued | Phase::Running) => {
                // A replacement may have taken a dead voter out since the operation began.
                let present = reports.get(group).map_or(&operation.before, |(_, report)| &report.record);
                let mut named = voters
                    .iter()
                    .filter(|_| *voters != present.voters)
                    .chain(operation.copies.iter().flatten());
                if let Some(node) = named.find(|node| !self.nodes.contains_key(node)) {
                    return Some((format!("node {node} was removed"), Some(SHOWN_AFTER)));
                }
                let copies = operation.copies.as_deref().unwrap_or(&present.copies);
                self.absent_node(&present.voters, voters).or(self.absent_copy(&present.copies, copies))
            }
            (Change::Create { voters }, _) => self.absent_node(voters, voters),
            (Change::Merge { group, upper }, _) => {
                // The upper group has to move to all voters of the lower one, which may have moved since.
                let [lower, upper] = [group, upper]
                    .map(|id| reports.get(id).map_or(&operation.before, |(_, report)| &report.record));
                self.absent_node(&upper.voters, &lower.voters)
                    .or(self.absent_copy(&upper.copies, &lower.copies))
            }
            _ => None,
        };
        if let Some(node) = absent {
            return Some((format!("node {node} is down"), Some(STALL_MAX)));
        }
        // The leaders of key ranges speak up only once the operation runs.
        if self.options.has_keys && operation.phase == Phase::Queued {
            return None;
        }
        let mut obstacle = None;
        for group in operation.change.groups() {
            let Some((leader, _)) = reports.get(&group) else {
                let which =
                    if operation.is_merge() { format!("group {group}") } else { "the group".to_owned() };
                return Some((format!("{which} has no leader"), Some(STALL_MAX)));
            };
            obstacle = obstacle.or_else(|| self.bulletin(*leader)?.obstacles.get(&operation.id));
        }
        // A long merge must not hold up the repair of its groups.
        let present = operation.change.group().and_then(|group| reports.get(&group));
        let is_whole =
            self.absent_node(&[], &present.map_or(&operation.before, |it| &it.1.record).voters).is_none();
        let patience = match obstacle?.as_str() {
            CATCHING_UP if is_whole => CATCHING_UP_MAX,
            CATCHING_UP | ARRIVING => STALL_MAX,
            _ => REFUSED_MAX,
        };
        Some((obstacle?.clone(), Some(patience)))
    }

    /// Why what a group has begun cannot finish.
    fn obstacle_in_group(&self, report: &GroupReport, reports: &Reports<'_>) -> Option<String> {
        match report.underway.as_ref()? {
            Underway::Move { voters } => {
                let node = self.absent_node(&report.record.voters, voters)?;
                Some(format!("it is moving to nodes {voters:?}, and node {node} is down"))
            }
            Underway::Split { child } => (!reports.contains_key(child)).then(|| {
                format!(
                    "its split waits for a majority of the voters to store group {child}; if this lasts, check their disks"
                )
            }),
        }
    }

    /// A node that is down, and that a group needs to get from one set of voters to another.
    fn absent_node(&self, from: &[u32], to: &[u32]) -> Option<u32> {
        let down: Vec<u32> = to.iter().copied().filter(|node| self.is_down(*node)).collect();
        down.iter().copied().find(|node| !from.contains(node) || 2 * down.len() >= to.len())
    }

    /// The same for its copies. None goes before all others have caught up.
    fn absent_copy(&self, from: &[u32], to: &[u32]) -> Option<u32> {
        let drops = from.iter().any(|node| !to.contains(node));
        to.iter().copied().find(|node| self.is_down(*node) && (drops || !from.contains(node)))
    }

    /// Calls off the moves of this node's groups that lack a node and belong to no operation.
    pub(super) fn end_unowned_moves(&mut self, now: Moment) {
        let running = self.directory.overview.as_ref().map_or(&[][..], |overview| &overview.running);
        let is_stuck = |(group, report): &(&u64, &GroupReport)| {
            let Some(Underway::Move { voters }) = &report.underway else { return false };
            let change = Change::Move { group: **group, voters: voters.clone() };
            self.absent_node(&report.record.voters, voters).is_some()
                && !running.iter().any(|operation| operation.change == change)
        };
        let since = |group: &u64| self.unowned_moves.get(group).copied().unwrap_or(now);
        self.unowned_moves =
            self.own.leads.iter().filter(is_stuck).map(|(group, _)| (*group, since(group))).collect();
        for (group, since) in self.unowned_moves.clone() {
            if now < since.after(STALL_MAX) {
                self.due = self.due.min(since.after(STALL_MAX));
            } else {
                self.operate(Job::Stay(group), group, self.stay(&self.own.leads[&group].record));
            }
        }
    }
}

/// The reasons to show, by group.
pub(super) fn shown(now: Moment, stalls: &Stalls) -> BTreeMap<u64, String> {
    let lasting = stalls.iter().filter(|(_, stall)| now >= stall.since.after(SHOWN_AFTER));
    lasting.take(SHOWN_MAX).map(|(group, stall)| (*group, stall.reason.clone())).collect()
}

/// When a stall will next be shown or ended.
pub(super) fn next_change(now: Moment, stalls: &Stalls) -> Moment {
    let times = stalls.values().flat_map(|stall| {
        [Some(SHOWN_AFTER), stall.patience].into_iter().flatten().map(|after| stall.since.after(after))
    });
    times.filter(|at| *at > now).min().unwrap_or(Moment::NEVER)
}
