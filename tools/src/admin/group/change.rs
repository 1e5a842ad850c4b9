//! Membership changes. Each step is planned from the configuration just read, and is conditional on that configuration's index.

use logdrive_server::admin_json::{Changed, Configuration, GroupDetails, Refusal};
use serde::Serialize;

use super::show::leader_view;
use crate::admin::cluster::{AdminError, ClusterClient, Deadline, words};
use crate::admin::placement::replicas::Account;

/// The desired end state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// The node is a member.
    Learner(u32),
    /// The node is a voter.
    Voter(u32),
    /// An existing member is a voter.
    Promoted(u32),
    /// The node is not a member.
    Gone(u32),
    /// The node is a voter, or not a member.
    NoLearner(u32),
    /// The first node is not a member, and the second is a voter.
    Replaced(u32, u32),
    /// The same with an unchanged number of voters, even if the catalog moves the group meanwhile.
    Swapped(u32, u32),
}

/// Options for a membership change.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChangeOptions {
    /// Proceed only if the configuration has this index.
    pub(super) expected: Option<u64>,
    /// Allow new voters that are far behind.
    pub(super) force: bool,
    /// Wait until the configuration is settled and new members have caught up.
    pub(super) waits: bool,
    /// Also wait for voters that are out of contact.
    pub(super) awaits_quorum: bool,
    pub(super) deadline: Deadline,
}

/// The result of a completed change.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ChangeResult {
    pub(super) leader: u32,
    pub(super) configuration: Configuration,
}

/// The next action towards a goal.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ChangeAction {
    Send(&'static str, Vec<u64>),
    /// Another change is in progress.
    Wait,
    Done,
}

impl Goal {
    /// The next action, given a settled configuration.
    fn next_action(self, now: &Configuration) -> ChangeAction {
        let (voter, learner) = (|node| now.voters.contains(&node), |node| now.learners.contains(&node));
        let one = |word, node: u32| ChangeAction::Send(word, vec![node.into()]);
        match self {
            Goal::Learner(node) if voter(node) || learner(node) => ChangeAction::Done,
            Goal::Learner(node) => one("ADD-LEARNER", node),
            Goal::Voter(node) | Goal::Promoted(node) if voter(node) => ChangeAction::Done,
            Goal::Voter(node) if !learner(node) => one("ADD-LEARNER", node),
            // The leader rejects the promotion of a non-member.
            Goal::Voter(node) | Goal::Promoted(node) => one("PROMOTE", node),
            Goal::Gone(node) if !voter(node) && !learner(node) => ChangeAction::Done,
            Goal::NoLearner(node) if !learner(node) => ChangeAction::Done,
            Goal::Gone(node) | Goal::NoLearner(node) => one("REMOVE", node),
            Goal::Swapped(old, new) => match (voter(old), voter(new), learner(new)) {
                (true, false, _) => Goal::Replaced(old, new).next_action(now),
                // Another node has taken the old one's place.
                (false, false, true) => one("REMOVE", new),
                // If both vote, the caller finds the old node again.
                _ => ChangeAction::Done,
            },
            Goal::Replaced(old, new) => match (voter(old) || learner(old), voter(new), learner(new)) {
                (false, true, _) => ChangeAction::Done,
                (true, true, _) => one("REMOVE", old),
                (_, false, false) => one("ADD-LEARNER", new),
                (true, false, true) => ChangeAction::Send("REPLACE", vec![old.into(), new.into()]),
                (false, false, true) => one("PROMOTE", new),
            },
        }
    }

    /// A node that need not be a member yet.
    pub(super) fn added(self) -> Option<u32> {
        self.newcomer().filter(|_| !matches!(self, Goal::Promoted(_)))
    }

    /// The new member that `--wait` waits for.
    fn newcomer(self) -> Option<u32> {
        match self {
            Goal::Learner(node) | Goal::Voter(node) | Goal::Promoted(node) | Goal::Replaced(_, node) => {
                Some(node)
            }
            Goal::Gone(_) | Goal::NoLearner(_) | Goal::Swapped(..) => None,
        }
    }
}

/// Takes steps until the goal is reached.
pub(super) fn reach(
    cluster: &mut ClusterClient,
    group: u64,
    goal: Goal,
    options: ChangeOptions,
) -> Result<ChangeResult, AdminError> {
    let mut expected = options.expected;
    loop {
        let shown = leader_view(cluster, group, options.deadline)?;
        let next_action = match shown.configuration.settled && shown.leader == shown.node {
            true => goal.next_action(&shown.configuration),
            // A change is in progress, most likely an earlier step of this one.
            false => ChangeAction::Wait,
        };
        let failed = match next_action {
            ChangeAction::Done if !options.waits || is_caught_up(&shown, goal) => {
                return Ok(ChangeResult { leader: shown.leader, configuration: shown.configuration });
            }
            ChangeAction::Done => timed_out(&shown, "its new member has not caught up"),
            ChangeAction::Wait => {
                timed_out(&shown, "its configuration is being changed, or it has no leader")
            }
            ChangeAction::Send(word, nodes) => {
                let index = expected.unwrap_or(shown.configuration.index);
                match ask(cluster, group, (word, &nodes), index, options) {
                    Ok(changed) => {
                        // From now on, expect the configuration that this step created.
                        expected = expected.map(|_| changed.index);
                        continue;
                    }
                    Err(failed) => failed,
                }
            }
        };
        let code = failed.refusal().code;
        let is_transient = match code.as_str() {
            "BEHIND" | "BUSY" | "NOTLEADER" | "INDETERMINATE" | "TIMEOUT" | "UNREACHABLE" => true,
            // A concurrent change. Retry, unless the operator passed `--expect` to detect exactly that.
            "MISMATCH" => options.expected.is_none(),
            "NOQUORUM" => options.awaits_quorum,
            _ => false,
        };
        if !is_transient || !options.deadline.pause() {
            return Err(with_partial_result(failed, group, &shown.configuration, goal));
        }
    }
}

/// Gives `new` the place of `old` in these groups, as a voter or as a learner. It catches up in all of them at once. A copy stays.
pub(crate) fn replace_member(
    cluster: &mut ClusterClient,
    account: &Account,
    groups: &[u64],
    (old, new): (u32, u32),
    deadline: Deadline,
) -> Result<(), AdminError> {
    let mut goals = Vec::new();
    for &group in groups {
        let Configuration { voters, outgoing, learners, .. } =
            leader_view(cluster, group, deadline)?.configuration;
        if voters.contains(&old) && voters.contains(&new) {
            let message =
                format!("nodes {old} and {new} both vote in group {group}, which would lose a replica");
            let refusal = Refusal { code: "BOTHVOTE".to_owned(), message, ..Refusal::default() };
            return Err(AdminError::Refused(Box::new(refusal)));
        }
        let votes = voters.contains(&old) || outgoing.contains(&old);
        if votes {
            goals.push((group, Goal::Swapped(old, new)));
        } else if learners.contains(&old) && !account.may_be_copy(group, old) {
            goals.push((group, Goal::NoLearner(old)));
        }
    }
    let options = ChangeOptions { expected: None, force: false, waits: false, awaits_quorum: true, deadline };
    goals.iter().try_for_each(|(group, _)| reach(cluster, *group, Goal::Learner(new), options).map(drop))?;
    goals.into_iter().try_for_each(|(group, goal)| reach(cluster, group, goal, options).map(drop))
}

/// Removes a learner, unless it has become a voter meanwhile.
pub(crate) fn drop_learner(
    cluster: &mut ClusterClient,
    group: u64,
    node: u32,
    deadline: Deadline,
) -> Result<(), AdminError> {
    let options = ChangeOptions { expected: None, force: false, waits: false, awaits_quorum: true, deadline };
    reach(cluster, group, Goal::NoLearner(node), options).map(drop)
}

/// What `group replace` still has to do in a group. It never makes a voter of a copy's successor.
pub(super) fn replacement(
    cluster: &mut ClusterClient,
    account: &Account,
    group: u64,
    (old, new): (u32, u32),
    deadline: Deadline,
) -> Result<Goal, AdminError> {
    if !account.is_placed(group) && !account.may_be_copy(group, old) {
        return Ok(Goal::Replaced(old, new));
    }
    let now = leader_view(cluster, group, deadline)?.configuration;
    if now.learners.contains(&old) && account.may_be_copy(group, old) {
        let message = format!(
            "node {old} may be a copy of group {group}, which only the catalog replaces: repeat the command once that has a leader, and without --expect"
        );
        return Err(AdminError::Refused(Box::new(Refusal {
            code: "COPY".to_owned(),
            message,
            ..Refusal::default()
        })));
    }
    let gives_vote = now.voters.contains(&old) || !account.is_placed(group);
    Ok(if gives_vote { Goal::Replaced(old, new) } else { Goal::NoLearner(old) })
}

/// Adds the partial result to the error: a node that was added as a learner remains one until it is removed.
fn with_partial_result(failed: AdminError, group: u64, now: &Configuration, goal: Goal) -> AdminError {
    let Some(node) = goal.added().filter(|node| now.learners.contains(node)) else {
        return failed;
    };
    let mut refusal = failed.refusal();
    refusal.message += &format!(
        "; node {node} stays a learner of the group: repeat the command to continue, or run `logdrive group remove \
         {group} {node}` to undo it"
    );
    AdminError::Refused(Box::new(refusal))
}

fn ask(
    cluster: &mut ClusterClient,
    group: u64,
    (word, nodes): (&str, &[u64]),
    expected: u64,
    options: ChangeOptions,
) -> Result<Changed, AdminError> {
    let mut request = words(&["GROUP", word], &[&[group], nodes].concat());
    request.extend(words(&["EXPECT"], &[expected]));
    request.extend(options.force.then(|| "FORCE".to_owned()));
    cluster.ask_leader(&request, options.deadline)
}

fn timed_out(shown: &GroupDetails, why: &str) -> AdminError {
    let message = format!("group {}: {why}", shown.group);
    let refusal = Refusal { code: "TIMEOUT".to_owned(), message, ..Default::default() };
    AdminError::Refused(Box::new(refusal))
}

/// Whether the new member, if any, has every entry that was committed when the leader was queried.
fn is_caught_up(shown: &GroupDetails, goal: Goal) -> bool {
    goal.newcomer().is_none_or(|node| {
        let peer = shown.peers.iter().find(|peer| peer.node == node);
        shown.node == node || peer.is_some_and(|peer| peer.matched >= shown.commit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configuration(voters: &[u32], learners: &[u32]) -> Configuration {
        Configuration {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            settled: true,
            ..Default::default()
        }
    }

    #[test]
    fn partial_failure_lists_remaining_groups() {
        let now = configuration(&[1, 2, 3], &[4]);
        let late = || AdminError::Unreachable("late".to_owned());
        let said = |goal| with_partial_result(late(), 7, &now, goal).refusal();
        let refusal = said(Goal::Replaced(3, 4));
        assert_eq!(refusal.code, "UNREACHABLE");
        assert!(refusal.message.contains("late; node 4 stays a learner of the group"), "{refusal}");
        assert!(refusal.message.contains("`logdrive group remove 7 4`"), "{refusal}");
        assert_eq!(said(Goal::Replaced(3, 5)), late().refusal());
        assert_eq!(said(Goal::Gone(4)), late().refusal());
    }

    #[test]
    fn each_goal_is_reached_in_steps_and_is_idempotent() {
        let ask = |word, nodes: &[u64]| ChangeAction::Send(word, nodes.to_vec());
        let founding = configuration(&[1, 2, 3], &[]);
        let learning = configuration(&[1, 2, 3], &[4]);
        let four = configuration(&[1, 2, 3, 4], &[]);
        let replaced = configuration(&[1, 2, 4], &[]);
        assert_eq!(Goal::Learner(4).next_action(&founding), ask("ADD-LEARNER", &[4]));
        assert_eq!(Goal::Learner(4).next_action(&learning), ChangeAction::Done);
        assert_eq!(Goal::Voter(4).next_action(&founding), ask("ADD-LEARNER", &[4]));
        assert_eq!(Goal::Voter(4).next_action(&learning), ask("PROMOTE", &[4]));
        assert_eq!(Goal::Voter(4).next_action(&four), ChangeAction::Done);
        assert_eq!(Goal::Promoted(4).next_action(&founding), ask("PROMOTE", &[4]));
        assert_eq!(Goal::Gone(3).next_action(&four), ask("REMOVE", &[3]));
        assert_eq!(Goal::Gone(3).next_action(&replaced), ChangeAction::Done);
        assert_eq!(Goal::Replaced(3, 4).next_action(&founding), ask("ADD-LEARNER", &[4]));
        assert_eq!(Goal::Replaced(3, 4).next_action(&learning), ask("REPLACE", &[3, 4]));
        assert_eq!(Goal::Replaced(3, 4).next_action(&four), ask("REMOVE", &[3]));
        assert_eq!(Goal::Replaced(3, 4).next_action(&replaced), ChangeAction::Done);
        assert_eq!(Goal::Swapped(3, 4).next_action(&learning), ask("REPLACE", &[3, 4]));
        assert_eq!(Goal::Swapped(3, 4).next_action(&configuration(&[2, 3, 4], &[])), ChangeAction::Done);
        assert_eq!(Goal::Swapped(3, 4).next_action(&configuration(&[1, 2, 5], &[4])), ask("REMOVE", &[4]));
    }
}
