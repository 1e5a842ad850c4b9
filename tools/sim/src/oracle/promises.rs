//! Votes, acknowledgements, answers and leadership must be backed by the member's durable state.

use logdrive::core::Slot;
use logdrive::wire::FrameView;
use logdrive_shard::{AppendOutcome, GroupId, LogIndex, Membership, NodeId, Term};

use super::durable_member::DurableMember;
use crate::check::{CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::world::state::World;

/// Checks an outgoing vote, or the self-vote implied by a vote request.
pub(super) fn vote(member: &DurableMember, term: Term, candidate: NodeId) -> CheckResult {
    ensure(member.voted(term, candidate) || member.in_doubt, "a vote is durable before it is sent", || {
        format!("for node {candidate} in term {term}; durable: {:?} in {}", member, member.term())
    })
}

/// Checks an outgoing acknowledgement of `index` in `term`. `own` is that entry's term in the member's
/// memory; `leaders` is its term at the recipient, if that still leads.
pub(super) fn matched(
    member: &DurableMember,
    term: Term,
    index: LogIndex,
    own: Option<Term>,
    leaders: Option<Option<Term>>,
) -> CheckResult {
    let last = member.last();
    ensure(last >= index, "entries are durable before they are acknowledged", || {
        format!("acknowledged index {index}, durable index {last}")
    })?;
    ensure(member.term() >= term, "an acknowledgement's term is durable", || {
        format!("{index} is acknowledged in term {term}, but the durable term is {}", member.term())
    })?;
    let same = |other: Option<Term>| other.is_none_or(|term| member.holds(index, term));
    ensure(same(own), "acknowledged entries match the disk", || {
        format!(
            "{index} is acknowledged, of term {own:?} in memory and {:?} on the disk",
            member.entry(index)
        )
    })?;
    let Some(leaders) = leaders else { return Ok(()) };
    ensure(index == LogIndex(0) || leaders.is_some(), "acknowledged entries exist at the leader", || {
        format!("{index} is acknowledged, which the leader does not have")
    })?;
    ensure(same(leaders), "acknowledged entries match the leader's", || {
        format!("{index} is {:?} here and of term {leaders:?} at the leader", member.entry(index))
    })
}

/// Checks the member's belief that its log is durable up to `index`, whose in-memory term is `term`.
pub(super) fn durable(member: &DurableMember, index: LogIndex, term: Option<Term>) -> CheckResult {
    let holds = index <= member.last() && term.is_none_or(|term| member.holds(index, term));
    ensure(holds, "a member's durable index matches its disk", || {
        format!("{index} of term {term:?}; on the disk it is {:?} of {}", member.entry(index), member.last())
    })
}

/// Whether the voters that satisfy `has` form a quorum.
pub(super) fn is_quorum(membership: &Membership, has: impl Fn(NodeId) -> bool) -> bool {
    let majority = |voters: &[NodeId]| {
        voters.is_empty() || voters.iter().filter(|voter| has(**voter)).count() > voters.len() / 2
    };
    majority(membership.voters()) && majority(membership.outgoing())
}

/// The acknowledgements in a frame: group, sender's slot, term and matched index.
pub(super) fn acknowledged(
    world: &World,
    (from, to): (CoreAt, CoreAt),
    frame: &FrameView<'_>,
) -> impl Iterator<Item = (GroupId, Slot, Term, LogIndex)> {
    frame.append_replies().filter_map(move |(address, reply)| {
        let AppendOutcome::Matched(index) = reply.outcome else { return None };
        let group = world.addressee(to, address)?;
        let (_, slot) = world.replica(world.node_of(from), group)?;
        Some((group, slot, reply.term, index))
    })
}

#[cfg(test)]
mod tests {
    use super::super::durable_member::tests::member;
    use super::super::log_agreement::AgreedLog;
    use super::*;

    #[test]
    fn detects_non_durable_vote() {
        let broken = vote(&DurableMember::default(), Term(1), NodeId(2)).unwrap_err();
        assert_eq!(broken.assertion, "a vote is durable before it is sent");
        let later = member(&mut AgreedLog::default(), &[2]);
        vote(&later, Term(1), NodeId(2)).unwrap();
    }

    #[test]
    fn detects_unfounded_acknowledgement() {
        let member = member(&mut AgreedLog::default(), &[1, 1, 2]);
        let (two, three, four) = (LogIndex(2), LogIndex(3), LogIndex(4));
        let assertion = |verdict: CheckResult| verdict.unwrap_err().assertion;
        matched(&member, Term(2), three, Some(Term(2)), Some(Some(Term(2)))).unwrap();
        matched(&member, Term(2), two, Some(Term(1)), None).unwrap();
        assert_eq!(
            assertion(matched(&member, Term(2), four, None, None)),
            "entries are durable before they are acknowledged"
        );
        assert_eq!(
            assertion(matched(&member, Term(3), three, None, None)),
            "an acknowledgement's term is durable"
        );
        assert_eq!(
            assertion(matched(&member, Term(2), two, Some(Term(2)), None)),
            "acknowledged entries match the disk"
        );
        assert_eq!(
            assertion(matched(&member, Term(2), three, None, Some(None))),
            "acknowledged entries exist at the leader"
        );
        assert_eq!(
            assertion(matched(&member, Term(2), two, None, Some(Some(Term(2))))),
            "acknowledged entries match the leader's"
        );
    }

    #[test]
    fn detects_false_durable_index() {
        let member = member(&mut AgreedLog::default(), &[1, 1, 2]);
        durable(&member, LogIndex(0), None).unwrap();
        durable(&member, LogIndex(3), Some(Term(2))).unwrap();
        for (index, term) in [(4, 2), (3, 3)] {
            let broken = durable(&member, LogIndex(index), Some(Term(term))).unwrap_err();
            assert_eq!(broken.assertion, "a member's durable index matches its disk");
        }
    }

    #[test]
    fn joint_quorum_needs_both_configurations() {
        let nodes = [1, 2, 3].map(NodeId);
        let membership = Membership::founding(&nodes).unwrap();
        assert!(is_quorum(&membership, |node| node.0 < 3));
        assert!(!is_quorum(&membership, |node| node.0 < 2));
    }
}
