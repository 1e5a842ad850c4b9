//! Awkwardly timed membership changes: a second one before the first completes, one sent to a stale or newly
//! elected leader, or one whose leader crashes. Also checks that a change is answered only when complete.

use logdrive::api::Error;
use logdrive::core::Event as CoreEvent;
use logdrive_shard::{GroupId, LogIndex, MemberStep, MembershipChange};

use crate::check::{ChangedSlot, CheckResult, ensure, took_over};
use crate::clock::{MICROSECOND, Nanos};
use crate::cluster::crashes::schedule_crash;
use crate::cluster::node::CoreAt;
use crate::cluster::state::Cluster;
use crate::counts::{Counts, Tally};
use crate::plan::fault::{Stop, TurnPoint};
use crate::plan::setup::Setup;

/// Marks the token of a membership change. The other bits hold the group.
const CHANGE: u64 = 1 << 63;

/// Maximum number of changes waiting for a new leader.
const WAITING_MAX: usize = 64;

/// Outstanding membership changes.
#[derive(Debug, Default)]
pub(crate) struct Operators {
    /// Changes for a group's next leader, each with its random choice.
    waiting: Vec<(GroupId, u32)>,
    /// Changes given to a core and not answered.
    open: Vec<(CoreAt, GroupId)>,
    /// Those that were outstanding when their core's level rose. The leader appends the result again, with replica numbers.
    upgraded: Vec<(CoreAt, GroupId)>,
}

/// What follows a membership change request.
enum FollowUp {
    /// Nothing; the operator waits for the answer.
    Patient,
    /// A second change after this delay.
    Again(Nanos),
    /// A change at every other node that believes it leads.
    Everywhere,
    /// The leader crashes after sending frames on this many links.
    Dies { frames: u8 },
    /// A change at the next leader, as soon as it is elected.
    NextLeader,
}

impl Operators {
    /// Requests one of the membership changes that leave at least three voters, or all nodes in a smaller
    /// cluster.
    pub(crate) fn change(
        &mut self,
        now: Nanos,
        cluster: &mut Cluster,
        group: GroupId,
        leader: usize,
        choice: u32,
    ) {
        let Some((at, slot)) = cluster.live_home(leader, group) else { return };
        let Some(live) = &cluster.cores[at.0].live else { return };
        let (port, status) = (live.port, live.core.group_status(slot));
        let membership = &status.raft.membership;
        let change = if membership.is_joint() {
            MembershipChange::leave()
        } else {
            let voters = membership.voters();
            let outsiders = cluster.nodes.iter().filter(|node| !node.has_lost_data).map(|node| node.id);
            let mut changes: Vec<Vec<MemberStep>> = Vec::new();
            for outsider in outsiders.filter(|&node| !membership.contains(node)) {
                changes.push(vec![MemberStep::AddLearner(outsider)]);
                changes.push(vec![MemberStep::AddVoter(outsider)]);
                changes.extend(
                    voters.iter().map(|&out| vec![MemberStep::AddVoter(outsider), MemberStep::Remove(out)]),
                );
            }
            for &learner in membership.learners() {
                changes.push(vec![MemberStep::Promote(learner)]);
                // A joint change; it is refused if the new voter's log is behind.
                changes.extend(
                    voters.iter().map(|&out| vec![MemberStep::Promote(learner), MemberStep::Remove(out)]),
                );
                changes.push(vec![MemberStep::Remove(learner)]);
            }
            if voters.len() > 3 {
                changes.extend(voters.iter().map(|&voter| vec![MemberStep::Remove(voter)]));
                changes.extend(voters.iter().map(|&voter| vec![MemberStep::Demote(voter)]));
            }
            if changes.is_empty() {
                return;
            }
            MembershipChange::of(&changes[choice as usize % changes.len()])
        };
        let (_, slot) = cluster.request_target(leader, group);
        self.change_asked(at, group);
        cluster.input(now, at, CoreEvent::Change { port, token: change_token(group), slot, change: &change });
    }

    /// Requests a specific membership change.
    pub(crate) fn order_steps(
        &mut self,
        now: Nanos,
        cluster: &mut Cluster,
        group: GroupId,
        leader: usize,
        steps: &[MemberStep],
    ) {
        let (at, slot) = cluster.request_target(leader, group);
        let Some(port) = cluster.cores[at.0].live.as_ref().map(|live| live.port) else { return };
        let change = MembershipChange::of(steps);
        self.change_asked(at, group);
        cluster.input(now, at, CoreEvent::Change { port, token: change_token(group), slot, change: &change });
    }

    /// A change was handed to a core.
    fn change_asked(&mut self, at: CoreAt, group: GroupId) {
        self.open.push((at, group));
    }

    /// Forgets the changes outstanding at a stopped core.
    pub(crate) fn forget_changes(&mut self, at: CoreAt) {
        self.open.retain(|open| open.0 != at);
        self.upgraded.retain(|open| open.0 != at);
    }

    pub(crate) fn has_open_change(&self, at: CoreAt) -> bool {
        self.open.iter().any(|open| open.0 == at)
    }

    /// Notes the changes outstanding at a core whose level rises.
    pub(super) fn note_upgraded_changes(&mut self, at: CoreAt) {
        self.upgraded.extend(self.open.iter().filter(|open| open.0 == at));
    }
}

/// Times membership changes awkwardly, and checks their answers.
pub(crate) struct Changes<'a> {
    pub(crate) setup: &'a Setup,
    pub(crate) now: Nanos,
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) operators: &'a mut Operators,
    pub(crate) reached: &'a mut Counts,
}

impl Changes<'_> {
    /// Requests a membership change. Returns the delay before a second request, if any.
    pub(crate) fn order_change(&mut self, group: GroupId, leader: usize, choice: u32) -> Option<Nanos> {
        self.operators.change(self.now, self.cluster, group, leader, choice);
        match follow_up(choice) {
            FollowUp::Patient => {}
            FollowUp::Again(after) => return Some(after),
            FollowUp::Everywhere => {
                for node in (0..self.cluster.nodes.len()).filter(|&node| node != leader) {
                    let believes = self.cluster.live_home(node, group).is_some_and(|(at, slot)| {
                        self.cluster.core(at).is_some_and(|core| core.is_leader(slot))
                    });
                    if believes {
                        self.reached.tally("changes ordered from a leader of the past");
                        self.operators.change(self.now, self.cluster, group, node, choice / 3);
                    }
                }
            }
            FollowUp::Dies { frames } => {
                self.reached.tally("leaders lost with a change that few have");
                schedule_crash(
                    self.cluster,
                    leader,
                    TurnPoint::AfterFrames(frames),
                    Stop::Kill,
                    4 * self.setup.election_base(),
                );
            }
            FollowUp::NextLeader if self.operators.waiting.len() < WAITING_MAX => {
                self.operators.waiting.push((group, choice / 3));
            }
            FollowUp::NextLeader => {}
        }
        None
    }

    /// Submits waiting changes to newly elected leaders.
    pub(crate) fn orders_for_new_leaders(&mut self, at: CoreAt, changed: &[ChangedSlot]) {
        if self.operators.waiting.is_empty() {
            return;
        }
        let node = self.cluster.node_of(at);
        for changed in changed.iter().filter(|changed| took_over(changed)) {
            let group = changed.now.id;
            let Some(place) = self.operators.waiting.iter().position(|waiting| waiting.0 == group) else {
                continue;
            };
            let (_, choice) = self.operators.waiting.swap_remove(place);
            self.reached.tally("changes ordered from a new leader");
            self.operators.change(self.now, self.cluster, group, node, choice);
        }
    }

    /// Checks the answer to a change.
    pub(crate) fn change_answered(
        &mut self,
        at: CoreAt,
        token: u64,
        result: Result<LogIndex, Error>,
    ) -> CheckResult {
        let group = GroupId(token & !CHANGE);
        if let Some(place) = self.operators.open.iter().position(|open| *open == (at, group)) {
            self.operators.open.swap_remove(place);
        }
        let Ok(index) = result else {
            self.reached.tally("changes refused");
            return Ok(());
        };
        self.reached.tally("changes answered");
        let is_renumbered = self.operators.upgraded.extract_if(.., |open| *open == (at, group)).count() > 0;
        let others = is_renumbered || self.operators.open.contains(&(at, group));
        let Some((core, slot)) = self.cluster.replica(self.cluster.node_of(at), group) else { return Ok(()) };
        let (_, in_force) = core.membership(slot);
        // An operation on the group may have followed this change, and got far while a store was still applying.
        let commit = core.group_status(slot).raft.commit;
        let is_complete = index <= commit && !core.committed_membership(slot).0.is_joint();
        let prefers_leader = is_complete && self.cluster.directory[group].is_leader_requested;
        let others = others || ((self.setup.shape.is_dynamic || prefers_leader) && in_force > index);
        ensure(others || in_force <= commit, "a membership change is answered only when complete", || {
            format!("answered with {index}; {in_force} is in force, {commit} is committed")
        })
        .map_err(|broken| broken.in_group(group).on_node(self.cluster.node_id(at)))
    }
}

/// The token of a change in a group.
fn change_token(group: GroupId) -> u64 {
    CHANGE | group.0
}

/// Whether a token belongs to a membership change.
pub(crate) fn is_change(token: u64) -> bool {
    token & CHANGE != 0
}

fn follow_up(choice: u32) -> FollowUp {
    match choice >> 24 & 7 {
        0 | 1 => FollowUp::Again(MICROSECOND * Nanos::from(choice >> 27) * 20),
        2 => FollowUp::Everywhere,
        3 | 4 => FollowUp::NextLeader,
        5 => FollowUp::Dies { frames: 1 + (choice >> 27 & 1) as u8 },
        _ => FollowUp::Patient,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_tokens_are_recognised_and_follow_ups_vary() {
        let token = change_token(GroupId(7));
        assert!(is_change(token) && !is_change(12));
        let hurried = |follow_up| !matches!(follow_up, FollowUp::Patient);
        let count = (0..256_u32).filter(|drawn| hurried(follow_up(drawn << 24))).count();
        assert_eq!(count, 192, "six of eight");
        assert!(matches!(follow_up(3 << 27), FollowUp::Again(after) if after == 60 * MICROSECOND));
    }
}
