//! Computes the next configuration from a requested change (dissertation, 4.1 and 4.3).

use crate::membership::{MEMBERS_MAX, Members, VOTERS_MAX};
use crate::{InvalidMembership, LogIndex, MemberKind, Membership, NodeId};

/// One step of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberStep {
    /// Adds a member that receives the log but does not vote.
    AddLearner(NodeId),
    /// Adds a voter, or promotes the node if it is a learner.
    AddVoter(NodeId),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Makes a voter a learner.
    Demote(NodeId),
    /// Removes a member.
    Remove(NodeId),
}

/// How to get from one configuration to the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transition {
    /// Directly if at most one voter is added or removed; otherwise like [`Transition::Joint`].
    #[default]
    Auto,
    /// Through a joint configuration that the leader leaves automatically.
    Joint,
    /// Into a joint configuration that is left on request ([`MembershipChange::leave`]).
    JointUntilLeft,
}

/// A requested membership change.
///
/// Its steps apply atomically. To replace a node, remove it and add its replacement in one change, so that
/// the group is never a voter short. Add the replacement as a learner first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipChange {
    /// The expected index of the current configuration (0 for the initial one). `None` skips the check.
    pub expected: Option<LogIndex>,
    /// The steps. An empty list leaves the joint configuration.
    pub steps: Vec<MemberStep>,
    /// Whether to use a joint configuration.
    pub transition: Transition,
    /// Allows new voters whose logs are behind or unknown. The group may be unable to commit until they catch
    /// up. Meant for repairs.
    pub even_if_behind: bool,
}

impl MembershipChange {
    /// A change with these steps and no expected configuration.
    pub fn of(steps: &[MemberStep]) -> MembershipChange {
        MembershipChange { steps: steps.to_vec(), ..MembershipChange::default() }
    }

    /// A change that leaves a joint configuration.
    pub fn leave() -> MembershipChange {
        MembershipChange::default()
    }

    /// A change that replaces the voter `gone` with `by`.
    pub fn replace(gone: NodeId, by: NodeId) -> MembershipChange {
        MembershipChange::of(&[MemberStep::Remove(gone), MemberStep::AddVoter(by)])
    }
}

/// Why a change is invalid for a configuration, regardless of the group's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadChange {
    /// A step does not apply to the node's current kind.
    #[error("node {node} is {}: this step does not apply to it", kind_name(*kind))]
    WrongKind {
        /// The node.
        node: NodeId,
        /// Its current kind.
        kind: MemberKind,
    },
    /// Two steps name the same node, or a step names node 0.
    #[error("node {node} is listed twice or is not a valid node id")]
    NamedTwice {
        /// The node.
        node: NodeId,
    },
    /// No voter would remain.
    #[error("no voter would be left")]
    NoVoters,
    /// Exceeds [`VOTERS_MAX`] or [`MEMBERS_MAX`], counting the outgoing voters of the transition.
    #[error("{voters} voters and {members} members exceed the limits of {VOTERS_MAX} and {MEMBERS_MAX}")]
    TooMany {
        /// The number of voters or of outgoing voters, whichever is larger.
        voters: usize,
        /// Members.
        members: usize,
    },
    /// The configuration is joint: it has to be left first.
    #[error("the configuration is joint: leave it first")]
    Joint,
    /// Asked to leave a configuration that is not joint.
    #[error("the configuration is not joint: there is nothing to leave")]
    NotJoint,
}

fn kind_name(kind: MemberKind) -> &'static str {
    match kind {
        MemberKind::Voter => "a voter",
        MemberKind::Outgoing => "an outgoing voter",
        MemberKind::Learner => "a learner",
        MemberKind::Stranger => "not a member",
    }
}

impl Membership {
    /// The configuration to append for `change`.
    ///
    /// # Errors
    /// [`BadChange`].
    pub fn changed(&self, change: &MembershipChange) -> Result<Membership, BadChange> {
        match (self.is_joint(), change.steps.is_empty()) {
            (true, true) => return Ok(self.left()),
            (true, false) => return Err(BadChange::Joint),
            (false, true) => return Err(BadChange::NotJoint),
            (false, false) => {}
        }
        let mut next = self.to_members();
        for (at, &step) in change.steps.iter().enumerate() {
            let node = step.node();
            if !node.is_some() || change.steps[..at].iter().any(|earlier| earlier.node() == node) {
                return Err(BadChange::NamedTwice { node });
            }
            step.apply(&mut next, self.kind(node))?;
        }
        let comes = next.voters.iter().filter(|node| !self.voters().contains(node)).count();
        let goes = self.voters().iter().filter(|node| !next.voters.contains(node)).count();
        if change.transition == Transition::Auto && comes + goes <= 1 {
            return Ok(Membership::new(next)?.numbered_after(self));
        }
        // A demoted voter keeps its vote until the joint configuration is left.
        next.outgoing = self.voters().to_vec();
        (next.learners_next, next.learners) =
            next.learners.iter().partition(|node| next.outgoing.contains(node));
        next.auto_leave = change.transition != Transition::JointUntilLeft;
        Ok(Membership::new(next)?.numbered_after(self))
    }

    /// The configuration after a joint one.
    pub fn left(&self) -> Membership {
        let mut next = self.to_members();
        next.outgoing.clear();
        next.learners.append(&mut next.learners_next);
        next.auto_leave = false;
        Membership::new(next)
            .expect("the lists of a valid joint configuration, without the outgoing voters")
            .numbered_after(self)
    }
}

impl MemberStep {
    /// The node that the step applies to.
    pub fn node(self) -> NodeId {
        match self {
            MemberStep::AddLearner(node)
            | MemberStep::AddVoter(node)
            | MemberStep::Promote(node)
            | MemberStep::Demote(node)
            | MemberStep::Remove(node) => node,
        }
    }

    fn apply(self, next: &mut Members, kind: MemberKind) -> Result<(), BadChange> {
        use MemberKind::{Learner, Stranger, Voter};
        let node = self.node();
        next.voters.retain(|&voter| voter != node);
        next.learners.retain(|&learner| learner != node);
        match (self, kind) {
            (MemberStep::AddLearner(_), Stranger) | (MemberStep::Demote(_), Voter) => {
                next.learners.push(node)
            }
            (MemberStep::AddVoter(_), Stranger | Learner) | (MemberStep::Promote(_), Learner) => {
                next.voters.push(node);
            }
            (MemberStep::Remove(_), Voter | Learner) => {}
            _ => return Err(BadChange::WrongKind { node, kind }),
        }
        Ok(())
    }
}

impl From<InvalidMembership> for BadChange {
    fn from(invalid: InvalidMembership) -> BadChange {
        match invalid {
            InvalidMembership::NoVoters => BadChange::NoVoters,
            InvalidMembership::TooMany { voters, members } => BadChange::TooMany { voters, members },
            InvalidMembership::Contradiction { node } => BadChange::NamedTwice { node },
            InvalidMembership::NotJoint
            | InvalidMembership::Version { .. }
            | InvalidMembership::Garbage { .. } => BadChange::NotJoint,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start() -> Membership {
        let nodes = |ids: &[u32]| ids.iter().copied().map(NodeId).collect();
        Membership::new(Members { voters: nodes(&[1, 2, 3]), learners: nodes(&[4]), ..Members::default() })
            .unwrap()
    }

    fn changed(steps: &[MemberStep]) -> Result<String, BadChange> {
        start().changed(&MembershipChange::of(steps)).map(|next| next.to_string())
    }

    #[test]
    fn single_voter_change_takes_one_step() {
        use MemberStep::{AddLearner, AddVoter, Demote, Promote, Remove};
        let ok = |step, text: &str| assert_eq!(changed(&[step]), Ok(text.to_owned()));
        ok(AddLearner(NodeId(5)), "voters 1 2 3, learners 4 5");
        ok(AddVoter(NodeId(5)), "voters 1 2 3 5, learners 4");
        ok(AddVoter(NodeId(4)), "voters 1 2 3 4");
        ok(Promote(NodeId(4)), "voters 1 2 3 4");
        ok(Demote(NodeId(2)), "voters 1 3, learners 2 4");
        ok(Remove(NodeId(1)), "voters 2 3, learners 4");
        ok(Remove(NodeId(4)), "voters 1 2 3");
    }

    #[test]
    fn multi_voter_change_uses_joint_configuration() {
        let replace = MembershipChange::replace(NodeId(3), NodeId(4));
        let joint = start().changed(&replace).unwrap();
        assert_eq!(joint.to_string(), "voters 1 2 4, outgoing 1 2 3, leaves by itself");
        assert_eq!(joint.left().to_string(), "voters 1 2 4");
        assert_eq!(joint.changed(&replace), Err(BadChange::Joint));
        assert_eq!(joint.changed(&MembershipChange::leave()).unwrap(), joint.left());
        assert_eq!(start().changed(&MembershipChange::leave()), Err(BadChange::NotJoint));
    }

    #[test]
    fn demoted_voter_votes_until_joint_configuration_ends() {
        let mut change =
            MembershipChange::of(&[MemberStep::Demote(NodeId(1)), MemberStep::AddVoter(NodeId(5))]);
        change.transition = Transition::JointUntilLeft;
        let joint = start().changed(&change).unwrap();
        assert_eq!(joint.to_string(), "voters 2 3 5, outgoing 1 2 3, learners 4, learners to be 1");
        assert_eq!(joint.left().to_string(), "voters 2 3 5, learners 1 4");
    }

    #[test]
    fn invalid_steps_are_refused_with_reason() {
        use MemberStep::{AddLearner, AddVoter, Demote, Promote, Remove};
        let wrong = |step: MemberStep, kind| {
            assert_eq!(changed(&[step]), Err(BadChange::WrongKind { node: step.node(), kind }));
        };
        wrong(AddLearner(NodeId(1)), MemberKind::Voter);
        wrong(AddVoter(NodeId(1)), MemberKind::Voter);
        wrong(Promote(NodeId(1)), MemberKind::Voter);
        wrong(Promote(NodeId(9)), MemberKind::Stranger);
        wrong(Demote(NodeId(4)), MemberKind::Learner);
        wrong(Remove(NodeId(9)), MemberKind::Stranger);
        let twice = [Remove(NodeId(1)), AddVoter(NodeId(1))];
        assert_eq!(changed(&twice), Err(BadChange::NamedTwice { node: NodeId(1) }));
        assert_eq!(changed(&[AddVoter(NodeId(0))]), Err(BadChange::NamedTwice { node: NodeId(0) }));
        assert_eq!(changed(&[1, 2, 3].map(|id| Remove(NodeId(id)))), Err(BadChange::NoVoters));
        let many: Vec<_> = (11..18).map(|id| AddVoter(NodeId(id))).collect();
        assert_eq!(changed(&many), Err(BadChange::TooMany { voters: 10, members: 11 }));
    }
}
